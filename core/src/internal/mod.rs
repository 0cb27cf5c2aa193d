//! Items for the other packages of Smalti and for its tests. The `smalti` crate does not re-export
//! this module, and it may change in any release.

pub mod raw;

use std::collections::BTreeMap;

use smalti_base::id::{PeerId, SecretKey};
use smalti_base::wire::Alpn;
pub use smalti_base::wire::WireVersion;
pub use smalti_consensus::bonds::InternalBondSettings;
pub use smalti_consensus::config::InternalSettings;
pub use smalti_consensus::driver::TransferError;

pub use crate::connections::link::Access;
pub use crate::connections::{LinkError, PeerPath};
pub use crate::discovery::cli::{CLI_TAG, lasting_peers};
pub use crate::groups::admin::backup::BackupError;
pub use crate::groups::admin::operation::OperationRefused;
pub use crate::groups::commands::{AdvisedCommand, complete_commands};
use crate::network::{Clock, KeyOrigin};
use crate::runtime::BoxFuture;
use crate::streams::ProducerBuilder;
use crate::{Datum, Network, NetworkBuilder};

/// The length in bytes below which a network secret causes a warning.
pub const RECOMMENDED_SECRET_LEN: usize = NetworkBuilder::RECOMMENDED_SECRET_LEN;

/// Sets a stable key that no node has used before, so that the node may skip the bootstrap wait.
pub fn with_unused_key(builder: NetworkBuilder, key: impl Into<SecretKey>) -> NetworkBuilder {
    builder.with_key_of(KeyOrigin::Unused, key.into())
}

/// Sets a key that is known in advance. The node starts as if it had generated that key.
pub fn with_generated_key(builder: NetworkBuilder, key: impl Into<SecretKey>) -> NetworkBuilder {
    builder.with_key_of(KeyOrigin::Generated, key.into())
}

/// Makes the node offer no wire version after `newest`, so that a test can emulate an older node.
pub const fn with_wire_version(mut builder: NetworkBuilder, newest: WireVersion) -> NetworkBuilder {
    builder.wire_version = newest;
    builder
}

/// Returns whether the node's key was generated at startup and exists only in memory.
#[must_use]
pub fn has_fresh_key(network: &Network) -> bool {
    network.local().has_fresh_key()
}

/// Runs `work` like [`crate::runtime::run_blocking`], on the runtime of the node that owns `clock`.
pub fn run_blocking<T: Send + 'static>(
    clock: &Clock,
    name: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> BoxFuture<'static, Option<T>> {
    crate::runtime::run_blocking(clock.runtime(), name, work)
}

/// Returns whether the connection to `peer` is direct or relayed, or `None` if there is none.
#[must_use]
pub fn path_to(network: &Network, peer: PeerId) -> Option<PeerPath> {
    network.path_to(peer)
}

/// Lowers the maximum number of consumers that wait for a slot of a producer.
pub const fn with_max_waiting<D: Datum>(
    builder: ProducerBuilder<D>,
    max: usize,
) -> ProducerBuilder<D> {
    builder.with_max_waiting(max)
}

/// Returns the protocols that the node accepts, and the peers that may use each.
#[must_use]
pub fn protocols(network: &Network) -> BTreeMap<Alpn, Access> {
    network.metrics().connections.protocols()
}
