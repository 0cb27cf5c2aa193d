//! Checks the tickets of nodes that delete a group.

use smalti_base::id::PeerId;
use smalti_consensus::Generation;
use smalti_consensus::creation::GroupOutput;

use super::OutputSink;
use crate::task::{Tasks, warn_limited};
use crate::tickets::Gate;

/// Forwards each deletion to the group's `worker` once `gate` has admitted its author.
///
/// The bootstrap peers that store a deletion verify only the group's keys, not its tickets. Without
/// this check, a peer without a valid ticket could destroy the data of all members. If the author
/// is unreachable, its ticket cannot be checked. The deletion then stays pending, and the member
/// retains its data.
pub(super) async fn authorize(
    mut pending: Vec<(PeerId, Generation)>,
    gate: Gate,
    tasks: Tasks,
    worker: OutputSink,
) {
    let mut decisions = gate.decisions();
    let mut authorized = Vec::new();
    while !pending.is_empty() {
        let before = authorized.len();
        pending.retain(|&(author, generation)| {
            match gate.decision(&author) {
                None => return true,
                Some(true) => authorized.push((author, generation)),
                Some(false) => warn_limited!(
                    tasks,
                    group = %gate.name(),
                    peer = %author.short(),
                    "ignored a deletion by a peer without a valid ticket"
                ),
            }
            false
        });
        if authorized.len() > before {
            worker(GroupOutput::Deleted(authorized.clone()));
        }
        if decisions.changed().await.is_err() {
            return;
        }
    }
}
