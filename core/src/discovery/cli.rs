//! The temporary nodes of the `smalti` command, which are not counted or logged as peers.

use smalti_base::id::Tag;
use smalti_discovery::{Catalog, PeerEntry};

/// The tag of a node that the `smalti` command has started to query or manage a network.
pub const CLI_TAG: Tag = smalti_base::tag!("smalti.cli");

/// Returns the peers in `catalog`, except those of the `smalti` command.
pub fn lasting_peers(catalog: &Catalog) -> impl Iterator<Item = &PeerEntry> {
    catalog.peers().filter(|entry| !entry.has_tag(&CLI_TAG))
}
