//! Items for `smalti-sim`, the `smalti` command and Smalti's own tests. This module is not part of
//! the public API, and may change in any release.

use std::sync::Arc;

pub use quinn::{AsyncUdpSocket, UdpPoller, udp};
use smalti_core::runtime::{BindError, EndpointConfig};

pub use crate::os_disk::OsDisk;
use crate::quic_runtime::{AnySocket, QuicRuntime};
pub use crate::transport::{EndpointParts, QuicEndpoint, Settings};

#[cfg(feature = "prometheus")]
pub mod http;

/// Creates a backend that passes each UDP socket through `wrap`, for example to simulate a NAT.
pub fn runtime_with_socket(
    wrap: impl Fn(AnySocket) -> AnySocket + Send + Sync + 'static,
) -> QuicRuntime {
    QuicRuntime::new().with_socket(wrap)
}

/// Binds a QUIC endpoint without a node, on the current tokio runtime.
///
/// # Errors
/// Fails if none of the addresses can be bound.
pub fn bind_quic(config: EndpointConfig) -> Result<Arc<QuicEndpoint>, BindError> {
    QuicRuntime::new().bind_quic(config)
}
