//! Node configuration, and nodes that can be crashed.

use smalti::discovery::PeerAddr;
use smalti::{Network, NetworkBuilder};
use tokio::runtime::Runtime;

use crate::Result;

/// Returns the builder for a node that listens on a free loopback port.
pub(crate) fn builder() -> NetworkBuilder {
    Network::builder("quickstart")
        // Disable local discovery, so that two quickstarts on one machine do not join each other.
        .no_auto_bootstrap()
        .with_addresses([([127, 0, 0, 1], 0).into()])
}

/// A node that runs on a dedicated tokio runtime, so that all its tasks can be stopped together.
pub(crate) struct Node {
    pub(crate) number: usize,
    pub(crate) network: Network,
    runtime: Executor,
}

impl Node {
    /// Starts a node that joins the cluster through `bootstrap`.
    pub(crate) async fn start(number: usize, bootstrap: &PeerAddr) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let starting = runtime.spawn(builder().with_bootstrap(bootstrap.clone()).build());
        let runtime = Executor(Some(runtime));
        Ok(Self {
            number,
            network: starting.await??,
            runtime,
        })
    }

    /// Stops the node without notifying its peers, as if its process had been killed.
    pub(crate) async fn crash(&mut self) -> Result<()> {
        // Dropping the runtime waits for its thread. After `shutdown_background`, the node could
        // still serve a request.
        let runtime = self.runtime.0.take();
        Ok(tokio::task::spawn_blocking(|| drop(runtime)).await?)
    }
}

/// A wrapper that stops a runtime when dropped. Dropping a [`Runtime`] directly would panic in
/// async code.
struct Executor(Option<Runtime>);

impl Drop for Executor {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
