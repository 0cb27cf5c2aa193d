//! The production QUIC stack on the simulated network.
//!
//! The production endpoint is assembled from simulated parts: a socket that uses the fault layer,
//! the executor and clock of the host, and seeded cryptography. The key exchange is replaced,
//! because ring takes its randomness from the operating system. Encryption and Ed25519 signatures
//! are deterministic and need no replacement. The simulated parts exist only in this crate, so
//! production code cannot use them.

mod crypto;
mod quinn_runtime;
mod socket;

use std::sync::Arc;

pub(super) use crypto::CryptoStreams;
use smalti::backend::{EndpointParts, QuicEndpoint, Tuning};
use smalti_core::runtime::{BindError, Endpoint, EndpointConfig};
use tokio::runtime::Handle;

use super::Simulation;
use super::socket::Socket;
use super::state::{BootId, Run};

impl Simulation {
    /// Sets the QUIC settings of all hosts. The default is [`Tuning::default`].
    ///
    /// [BBR](smalti::backend::CongestionControl::Bbr) uses the randomness of the operating system,
    /// so the seed does not determine such a run. [`run`](Self::run) accepts BBR, for example to
    /// measure throughput. [`run_twice`](Self::run_twice), [`check`](crate::check()) and campaigns
    /// replay runs, and fail with [`Cause::Setup`](super::Cause::Setup) instead.
    #[must_use]
    pub const fn with_tuning(mut self, tuning: Tuning) -> Self {
        self.tuning = tuning;
        self
    }
}

/// Opens a QUIC endpoint on a host.
pub(super) fn bind(
    run: &Run,
    boot: BootId,
    executor: &Handle,
    config: EndpointConfig,
) -> Result<Arc<dyn Endpoint>, BindError> {
    let socket = Socket::bind_first(run, boot, &config.addresses)?;
    let runtime = quinn_runtime::HostRuntime::new(run, boot, executor);
    let tuning = run.lock().tuning.clone();
    let parts = EndpointParts {
        crypto: Arc::new(crypto::provider()),
        time: Arc::new(crypto::WallClock {
            run: run.clone(),
            boot,
        }),
        socket: Arc::new(socket),
        runtime,
        interfaces: {
            let run = run.clone();
            Arc::new(move || vec![run.lock().addresses.address_of(boot.node)])
        },
        tuning,
    };
    Ok(QuicEndpoint::new(
        parts,
        &config.secret_key,
        config.protocols,
    )?)
}
