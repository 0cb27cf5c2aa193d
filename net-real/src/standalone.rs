//! A node without an application, for other nodes to join through: what `smalti node` runs.

use std::io;

use smalti_core::network::Network;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Runs a node until Ctrl-C or SIGTERM, and then has it leave the network; a second signal ends it at once.
///
/// It catches the signals from this call on, before the future is polled. Call it before you tell others that the node runs: an earlier signal ends the
/// process, and other nodes then count it for as long as a silent peer.
///
/// ```no_run
/// use smalti::{Network, standalone};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let network = Network::new("my-app").await?;
/// let running = standalone::run(&network);
/// // What other nodes take for their bootstrap peer.
/// println!("{}", network.local().addr());
/// running.await?;
/// # Ok(()) }
/// ```
///
/// # Errors
/// Where signals cannot be waited for.
///
/// # Panics
/// Outside of a tokio runtime.
pub fn run(network: &Network) -> impl Future<Output = io::Result<()>> {
    let signals = Signals::new();
    async move {
        let mut signals = signals?;
        smalti_core::select! {
            () = signals.next() => (),
            () = stopped(network) => (),
        }
        tracing::info!("leaving the network");
        smalti_core::select! {
            () = network.shutdown() => tracing::info!("left the network"),
            () = signals.next() => tracing::warn!("received a second signal; exiting immediately"),
        }
        Ok(())
    }
}

/// Waits until the node has shut down, which ends its discovery events.
async fn stopped(network: &Network) {
    let mut events = network.discovery().events();
    while events.recv().await.is_some() {}
}

/// Ctrl-C and SIGTERM.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    fn new() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    /// The next of either.
    async fn next(&mut self) {
        smalti_core::select! {
            _ = self.interrupt.recv() => (),
            _ = self.terminate.recv() => (),
        }
    }
}
