//! Runs a node without an application, typically as a bootstrap peer for other nodes.
//!
//! The command `smalti node` is built on this module. On Ctrl-C or SIGTERM, the node leaves the
//! network gracefully, so its peers do not have to wait for a timeout.
//!
//! # Examples
//! ```no_run
//! # async fn example(network: smalti::Network) -> std::io::Result<()> {
//! smalti::standalone::run(&network).await?;
//! # Ok(()) }
//! ```
//!
//! # Guarantees
//! After [`run`] has been called, the first signal starts a graceful shutdown instead of killing
//! the process. A second signal ends the wait for that shutdown.

use std::io;

use smalti_core::network::Network;
#[cfg(unix)]
use tokio::signal::unix::{Signal, SignalKind, signal};
#[cfg(windows)]
use tokio::signal::windows::{CtrlC, CtrlClose, ctrl_c, ctrl_close};

/// Waits for Ctrl-C or SIGTERM, and then shuts the node down gracefully.
///
/// A second signal completes the future immediately. The future also completes if the node is shut
/// down by other means. On Windows, closing the console has the effect of SIGTERM.
///
/// This call installs the signal handlers immediately, before the future is polled. Call it before
/// you announce that the node is running. A signal that arrives before the call kills the process,
/// and the other nodes then list the node until their failure detection times out.
///
/// # Errors
/// Fails if the signal handlers cannot be installed. The node is not shut down in that case.
///
/// # Panics
/// Panics if called outside a tokio runtime.
///
/// # Cancel safety
/// Dropping the future before a signal arrives does not shut the node down. The default signal
/// handlers are not restored.
///
/// # Examples
/// ```no_run
/// use smalti::{Network, standalone};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let network = Network::new("my-app").await?;
/// let running = standalone::run(&network);
/// // Other nodes use this address as their bootstrap peer.
/// println!("{}", network.local().addr());
/// running.await?;
/// # Ok(()) }
/// ```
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

/// Listeners for Ctrl-C, and for SIGTERM or the closing of the console.
struct Signals {
    #[cfg(unix)]
    interrupt: Signal,
    #[cfg(unix)]
    terminate: Signal,
    #[cfg(windows)]
    interrupt: CtrlC,
    #[cfg(windows)]
    terminate: CtrlClose,
}

impl Signals {
    #[cfg(unix)]
    fn new() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    #[cfg(windows)]
    fn new() -> io::Result<Self> {
        Ok(Self {
            interrupt: ctrl_c()?,
            terminate: ctrl_close()?,
        })
    }

    /// Waits for either signal.
    async fn next(&mut self) {
        smalti_core::select! {
            _ = self.interrupt.recv() => (),
            _ = self.terminate.recv() => (),
        }
    }
}
