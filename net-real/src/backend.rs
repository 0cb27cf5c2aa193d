//! The production backend, and the traits that a backend implements.
//!
//! Nodes run on [`QuicRuntime`] by default. It implements the [`runtime`] traits with QUIC, the
//! operating system's clocks and randomness, and a data directory. Applications need this module
//! only to change the transport's [`Tuning`] or to provide their own socket.

pub use smalti_core::network::Backend;
pub use smalti_core::runtime;

pub use crate::quic_runtime::QuicRuntime;
#[doc(hidden)]
pub use crate::storage::{OsDisk, RedbStorage, open_directory};
#[doc(no_inline)]
pub use crate::transport::{AsyncUdpSocket, UdpPoller, udp};
pub use crate::transport::{EndpointParts, QuicEndpoint, Tuning};
