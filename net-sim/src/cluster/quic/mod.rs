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
use smalti::internal::{EndpointParts, QuicEndpoint};
use smalti::network::{CongestionControl, Tuning};
use smalti_core::runtime::{BindError, Endpoint, EndpointConfig};
use tokio::runtime::Handle;

use super::Simulation;
use super::socket::Socket;
use super::state::{BootId, Run};

impl Simulation {
    /// Overrides the [QUIC settings](smalti::NetworkBuilder::with_tuning) of all nodes.
    ///
    /// [BBR](CongestionControl::Bbr) uses the randomness of the operating system,
    /// so the seed does not determine such a run. [`run`](Self::run) accepts BBR, for example to
    /// measure throughput. [`run_twice`](Self::run_twice), [`check`](crate::check()) and campaigns
    /// replay runs, and fail with [`Cause::Setup`](super::Cause::Setup) instead. A node whose
    /// builder selects BBR fails to start unless this method is called.
    #[must_use]
    pub const fn with_tuning(mut self, tuning: Tuning) -> Self {
        self.tuning = Some(tuning);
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
    let tuning = run.lock().tuning;
    // Whether a run can be replayed is decided before it starts, from the simulation's settings.
    if tuning.is_none() && config.tuning.congestion_control == CongestionControl::Bbr {
        let reason = "the seed does not determine a run with BBR; select the congestion control \
                      with `Simulation::with_tuning`";
        return Err(BindError::Configuration(reason.into()));
    }
    let socket = Socket::bind_first(run, boot, &config.addresses)?;
    let host = run.lock().host(boot.node).name.clone();
    let id = config.secret_key.peer_id();
    run.lock().host_names.insert(id, &host);
    let runtime = quinn_runtime::HostRuntime::new(run, boot, executor);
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
        settings: tuning.unwrap_or(config.tuning).into(),
    };
    Ok(QuicEndpoint::new(
        parts,
        &config.secret_key,
        config.protocols,
    )?)
}
