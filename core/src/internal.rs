//! Items for the other packages of Smalti and for its tests. The `smalti` crate does not re-export
//! this module, and it may change in any release.

use std::collections::BTreeMap;

use smalti_base::wire::Alpn;
pub use smalti_consensus::TransferError;

use crate::Network;
pub use crate::connections::LinkError;
pub use crate::connections::link::Access;
pub use crate::groups::admin::backup::BackupError;
pub use crate::groups::admin::operation::OperationRefused;

/// Returns the protocols that the node accepts, and the peers that may use each.
#[must_use]
pub fn protocols(network: &Network) -> BTreeMap<Alpn, Access> {
    network.metrics().connections.protocols()
}
