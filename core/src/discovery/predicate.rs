//! The application's predicates that select peers.

use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_discovery::{Catalog, PeerInfo};

/// A predicate that was passed to `require`.
pub(crate) type PeerPredicate = Arc<dyn Fn(&PeerInfo<'_>) -> bool + Send + Sync>;

/// Returns `true` if `peer` is in the catalog and satisfies all `predicates`.
pub(crate) fn satisfies(catalog: &Catalog, peer: &PeerId, predicates: &[PeerPredicate]) -> bool {
    let info = catalog.info(peer);
    info.is_some_and(|info| predicates.iter().all(|predicate| predicate(&info)))
}
