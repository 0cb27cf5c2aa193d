//! Completes and checks the credentials for a group.

use smalti_base::id::{GroupId, PeerId};
use smalti_base::time::Duration;
use smalti_consensus::keys::{OperatorKeys, WriteAccess};

use super::stored::GroupDescriptor;
use super::table::MemberTable;
use crate::groups::admin::authorization::{GroupCredentials, Keyring, WriterRequirements};
use crate::task::Tasks;
use crate::tickets::Gate;

/// How long a peer has to present valid tickets. A rejection is not final before this timeout,
/// because a ticket that the peer has just added may not have been announced yet.
const TICKET_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the keys that this node must prove, and the gate that validates the peer's tickets.
/// If `credentials` lack keys or validators and this node has joined the group, the keys or the
/// gate of its member are used.
pub(crate) fn complete(
    table: &MemberTable,
    credentials: GroupCredentials,
) -> (OperatorKeys, Option<Gate>) {
    let GroupCredentials {
        group,
        mut keys,
        validators,
    } = credentials;
    let gate = table.context().gates.open(group.short(), validators);
    let Some(own) = table.find(group).map(|it| it.keyring.clone()) else {
        return (keys, gate);
    };
    if keys.candidates.is_empty() {
        keys.candidates.push(own.key);
    }
    if let WriteAccess::Writer(key) = own.access {
        keys.write_key.get_or_insert(key);
    }
    (keys, gate.or(own.gate))
}

/// Returns the credentials that `group` requires of its writers, if this node has joined the
/// group or stores it.
pub(crate) fn writer_requirements(
    table: &MemberTable,
    group: GroupId,
) -> Option<WriterRequirements> {
    // The stored copy takes precedence, because an open with other settings may be pending.
    let stored = table
        .lock()
        .stored
        .existing(group)
        .map(GroupDescriptor::writer_requirements);
    stored.or_else(|| {
        let Keyring { key, access, gate } = table.find(group)?.keyring.clone();
        Some(WriterRequirements {
            key,
            verifier: access.verifier(),
            requires_tickets: gate.is_some(),
        })
    })
}

/// Returns whether `gate` admits `peer` within [`TICKET_TIMEOUT`], or `true` without a gate.
pub(crate) async fn has_tickets(tasks: &Tasks, gate: Option<&Gate>, peer: PeerId) -> bool {
    let Some(gate) = gate else { return true };
    gate.request_decision(&peer);
    let mut decisions = gate.decisions();
    let admitted = async {
        let admitted = decisions.wait_for(|it| it.get(&peer) == Some(&true));
        admitted.await.is_ok()
    };
    let admitted = tasks.timeout(TICKET_TIMEOUT, "admin tickets", admitted);
    admitted.await == Some(true)
}

/// Like [`has_tickets`], but returns `None` if the current tickets of `peer`
/// remain unknown, for example because `peer` has become unreachable.
pub(crate) async fn decide_tickets(
    tasks: &Tasks,
    gate: Option<&Gate>,
    peer: PeerId,
) -> Option<bool> {
    if has_tickets(tasks, gate, peer).await {
        return Some(true);
    }
    let decision = gate?.authorize(&peer, None);
    tasks
        .timeout(TICKET_TIMEOUT, "current tickets", decision)
        .await
}
