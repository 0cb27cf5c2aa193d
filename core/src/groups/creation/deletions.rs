//! Checks the tickets of nodes that report a deletion.

use smalti_base::id::{GroupId, PeerId};
use smalti_consensus::creation::GroupInput;
use smalti_consensus::entries::Deletions;

use super::Creation;
use crate::task::{Tasks, warn_limited};
use crate::tickets::Gate;

/// Reports the claims of each tombstone as verified once `gate` has admitted its author.
///
/// The bootstrap peers that store a tombstone verify only the group's keys, not its tickets.
/// Without this check, a peer without a valid ticket could destroy the data of all members. If the
/// author is unreachable, its ticket cannot be checked, and the tombstone has no effect until it
/// returns.
pub(super) async fn authorize(
    mut pending: Vec<(PeerId, Deletions)>,
    group: GroupId,
    gate: Gate,
    tasks: Tasks,
    creation: Creation,
) {
    let mut decisions = gate.decisions();
    while !pending.is_empty() {
        pending.retain(|&(author, deletions)| {
            match gate.decision(&author) {
                None => return true,
                Some(true) => creation.send(group, GroupInput::Verified(Box::new(deletions))),
                Some(false) => warn_limited!(
                    tasks,
                    group = %gate.name(),
                    peer = %author.short(),
                    "ignored a deletion by a peer without a valid ticket"
                ),
            }
            false
        });
        if decisions.changed().await.is_err() {
            return;
        }
    }
}
