//! Sends a group's events to consumers.

use std::sync::Arc;

use smalti_base::id::GroupId;
use smalti_base::mutant;
use smalti_base::time::Duration;
use smalti_base::wire::{self, Alpn};
use smalti_consensus::Index;
use smalti_consensus::events::EventStatus;
use smalti_consensus::events::{
    EVENT_LEN_MAX, EVENTS_ALPN, EventPosition, EventRefusal, EventReply, EventRequest, EventStart,
    IDLE_INTERVAL,
};
use smalti_consensus::keys::{AdminSession, MemberProof};

use crate::connections::link::{Access, Link, LinkSender, Protocol};
use crate::connections::{LinkError, Listener, Permit};
use crate::groups::{Groups, Keyring};
use crate::runtime::Connection;
use crate::store::events::reader::{EventRead, EventStore, StoreView};
use crate::tickets::while_admitted;

/// The maximum size of a reply in bytes, which is a full batch plus an event of the maximum size.
pub(super) const REPLY_LEN_MAX: usize = EVENT_LEN_MAX + (128 << 10);

/// The approximate memory of an idle reader in bytes.
const READER_OVERHEAD: usize = 4 << 10;

/// The time after which a member without a leader makes its readers try another member.
const OFFLINE_TIMEOUT: Duration = Duration::from_millis(500);

/// The time for which the member waits until the reader has received a refusal.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The protocol with which nodes read the events of groups. Replies are sent as payloads.
pub(crate) struct EventProtocol;

impl Protocol for EventProtocol {
    const ALPN: Alpn = EVENTS_ALPN;
    const ACCESS: Access = Access::GroupKeys;
    const MESSAGE_LEN_MAX: usize = 4_096;
    type Message = EventRequest;
}

/// Returns the session that binds the proofs for `group` to `connection`.
pub(super) fn session(
    groups: &Groups,
    connection: &dyn Connection,
    group: GroupId,
) -> Result<AdminSession, LinkError> {
    // A node's connection to itself has no keys, and its proofs never leave the process.
    let exporter = match connection.peer() == groups.0.local {
        true => [0; 32],
        false => connection.export_keying_material(b"smalti events 1", b"")?,
    };
    Ok(AdminSession { group, exporter })
}

/// Starts a task that serves requests until the node shuts down.
pub(crate) fn serve(groups: Groups, listener: Listener<EventProtocol>) {
    let tasks = groups.0.tasks.clone();
    let respond = |link, request, permit| async move {
        if let Err(error) = respond(&groups, link, &request, permit).await {
            tracing::debug!(%error, "failed to send events");
        }
    };
    let accept = listener.serve(tasks.clone(), "send events", respond);
    tasks.spawn("accept readers of events", accept);
}

async fn respond(
    groups: &Groups,
    link: Link<EventProtocol>,
    request: &EventRequest,
    permit: Permit,
) -> Result<(), LinkError> {
    let peer = link.peer();
    let (mut sender, mut receiver) = link.split();
    let session = session(groups, &**sender.connection(), request.group)?;
    let refusal = match groups
        .keyring(request.group)
        .zip(groups.event_store(request.group))
    {
        None => EventRefusal::Unavailable,
        Some((Keyring { key, access, gate }, store)) => {
            let is_authorized = request.proof.proves_group_key(&session, &key)
                && groups.has_tickets(gate.as_ref(), peer).await;
            match MemberProof::new(&session, &key, &access) {
                _ if !is_authorized => EventRefusal::Unauthorized,
                None => EventRefusal::ReadOnly,
                Some(proof) => {
                    // The node disconnects the oldest readers if their buffers exceed its budget.
                    let reservation = permit.without_deadline();
                    let charge = |bytes| {
                        if let Some(reservation) = &reservation {
                            reservation.set_cost(READER_OVERHEAD + bytes);
                        }
                    };
                    queue(&mut sender, &EventReply::Proof(proof))?;
                    let sending = send_events(groups, store, request, &mut sender, charge);
                    crate::select! {
                        // The reader sends nothing more, so this completes when it leaves.
                        _ = receiver.recv() => return Ok(()),
                        end = while_admitted(gate.as_ref(), &peer, sending) => {
                            end.unwrap_or(Ok(EventRefusal::Unauthorized))?
                        },
                    }
                }
            }
        }
    };
    queue(&mut sender, &EventReply::Refused(refusal))?;
    let close = async {
        sender.flush().await?;
        sender.finish();
        sender.stopped().await.map(drop)
    };
    let closed = groups
        .0
        .tasks
        .timeout(CLOSE_TIMEOUT, "end of events", close);
    closed.await.unwrap_or(Ok(()))
}

fn queue(sender: &mut LinkSender<EventProtocol>, reply: &EventReply) -> Result<(), LinkError> {
    let encoded = wire::encode(reply).expect("numbers and bytes can always be encoded");
    sender.queue_payload(&encoded, REPLY_LEN_MAX)
}

/// Returns whether this member's generation of the requested group is sealed.
///
/// Safety: the events of a sealed generation conflict with those of the active one, to which all
/// producers append. A consumer that received them would have to stop.
fn is_sealed(groups: &Groups, store: &EventStore, request: &EventRequest) -> bool {
    // A sealed member is never current, so a healthy member avoids the lookup of its status.
    let is_current = store.view.borrow().is_current;
    let status = || groups.status_and_access(request.group);
    !is_current
        && status().is_some_and(|(status, _)| status.is_sealed())
        && !mutant!(groups.default_config(), SealedMemberServesEvents)
}

/// Returns the position at which the subscription starts, and the status that it belongs to.
async fn resolve(
    groups: &Groups,
    store: &EventStore,
    request: &EventRequest,
) -> Result<(EventPosition, EventStatus), EventRefusal> {
    let mut start = request.start;
    if let EventStart::At(position) = &mut start
        && mutant!(groups.default_config(), EventEpochIgnored)
    {
        position.epoch = smalti_consensus::events::EventEpoch::NONE;
    }
    // A linearizable read ensures that this member is not merely behind the reader.
    let mut is_confirmed = false;
    loop {
        let status = store.status();
        // Each further read from a stalled disk would block another thread.
        let is_stalled = store.reads.stall().is_some();
        // A passive member lacks the events after its snapshot.
        let is_absent = status.generation.is_none() || groups.is_passive(request.group);
        if is_absent || is_stalled || is_sealed(groups, store, request) {
            return Err(EventRefusal::Unavailable);
        }
        match (status.lineage.resolve(start, status.first), start) {
            (Ok(position), EventStart::At(_) | EventStart::Oldest) => {
                return Ok((position, status));
            }
            (resolved, _) if is_confirmed => {
                return Ok((resolved.map_err(EventRefusal::Invalid)?, status));
            }
            _ => {}
        }
        let is_current = store.view.borrow().is_current;
        is_confirmed = is_current && groups.catch_up(request.group).await;
        if !is_confirmed {
            return Err(EventRefusal::Unavailable);
        }
    }
}

/// Sends events until this member cannot continue, and returns the reason. `charge` receives the
/// number of buffered bytes.
async fn send_events(
    groups: &Groups,
    store: Arc<EventStore>,
    request: &EventRequest,
    sender: &mut LinkSender<EventProtocol>,
    charge: impl Fn(usize),
) -> Result<EventRefusal, LinkError> {
    sender.flush().await?;
    let (start, started) = match resolve(groups, &store, request).await {
        Ok(resolved) => resolved,
        Err(refusal) => return Ok(refusal),
    };
    queue(sender, &EventReply::Started(start))?;
    let (mut next, mut is_live) = (start.next, false);
    let mut view = store.view.subscribe();
    // The commit index at the time of the last heartbeat.
    let mut committed = Index::ZERO;
    let share = store.budget.share();
    loop {
        sender.flush().await?;
        charge(0);
        let read = store.read(next..u64::MAX, share.read_len()).await;
        // The position may be invalid in another generation, so the reader must subscribe again.
        let status = store.status();
        if status.generation != started.generation || is_sealed(groups, &store, request) {
            return Ok(EventRefusal::Unavailable);
        }
        match read {
            EventRead::Events(batches) => {
                charge(batches.iter().map(|batch| batch.bytes.len()).sum());
                for batch in batches {
                    next = batch.end();
                    queue(sender, &EventReply::Events(batch))?;
                }
            }
            EventRead::Trimmed(first) => {
                next = first;
                queue(sender, &EventReply::Trimmed(status.lineage.position(first)))?;
            }
            EventRead::Damaged(_) => return Ok(EventRefusal::Damaged),
            EventRead::Failed | EventRead::Stopped => return Ok(EventRefusal::Unavailable),
            EventRead::End if !is_live && view.borrow().is_current => {
                is_live = true;
                queue(sender, &EventReply::Live)?;
            }
            EventRead::End => {
                let was_current = view.borrow().is_current;
                let has_changed = |it: &StoreView| {
                    it.status.lineage.end() > next
                        || it.status.generation != started.generation
                        || it.is_current != was_current
                        || it.is_stopped
                };
                let changed = async { drop(view.wait_for(has_changed).await) };
                // A partitioned member would otherwise keep its readers waiting while the other
                // members commit further events.
                if was_current || mutant!(groups.default_config(), StaleSourceRetained) {
                    let changed = store.tasks.timeout(IDLE_INTERVAL, "new events", changed);
                    if changed.await.is_some() {
                        continue;
                    }
                    // A member that is slow to apply must not claim that there are no events.
                    let Some((status, _)) = groups.status_and_access(request.group) else {
                        return Ok(EventRefusal::Unavailable);
                    };
                    if status.applied < std::mem::replace(&mut committed, status.committed) {
                        return Ok(EventRefusal::Unavailable);
                    }
                    queue(sender, &EventReply::Idle)?;
                } else {
                    let changed = store.tasks.timeout(OFFLINE_TIMEOUT, "leader", changed);
                    if changed.await.is_none() {
                        return Ok(EventRefusal::Unavailable);
                    }
                }
            }
        }
    }
}
