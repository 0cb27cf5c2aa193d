//! Sends a group's events to consumers.

use std::sync::Arc;

use smalti_base::id::GroupId;
use smalti_base::mutant;
use smalti_collections::log::split_key;
use smalti_consensus::clients::{
    FRAGMENT_LEN, GatewayRefusal, IDLE_INTERVAL, KeyFilter, OFFLINE_TIMEOUT,
};
use smalti_consensus::event_log::{EventBatch, EventPosition, EventStart, EventStatus};
use smalti_consensus::events::{EventReply, FilteredEvents, ScanReports, SelectedEvent};
use smalti_consensus::ids::Index;

use crate::connections::LinkError;
use crate::connections::link::LinkSender;
use crate::groups::Groups;
use crate::groups::node::client_links::{ClientProtocol, queue};
use crate::groups::operations::backups::catch_up;
use crate::runtime::coop::yield_now;
use crate::store::events::reader::{EventRead, EventStore, StoreView};

/// Returns whether this member's generation of `group` is sealed.
///
/// Safety: the events of a sealed generation conflict with those of the active one, to which all
/// producers append. A consumer that received them would have to stop.
fn is_sealed(groups: &Groups, store: &EventStore, group: GroupId) -> bool {
    // A sealed member is never current, so a healthy member avoids the lookup of its status.
    let is_current = store.view.borrow().is_current;
    let status = || groups.table().find(group).and_then(|it| it.live_status());
    !is_current
        && status().is_some_and(|status| status.is_sealed())
        && !mutant!(groups.default_config(), SealedMemberServesEvents)
}

/// Returns the position at which the subscription starts, and the status that it belongs to.
async fn resolve(
    groups: &Groups,
    store: &EventStore,
    group: GroupId,
    mut start: EventStart,
) -> Result<(EventPosition, EventStatus), GatewayRefusal> {
    // Safety: only the epoch shows that a recovery or a restore has reused the offsets.
    if let EventStart::At(position) = &mut start
        && mutant!(groups.default_config(), EventEpochIgnored)
    {
        position.epoch = smalti_consensus::event_log::EventEpoch::NONE;
    }
    // A linearizable read ensures that this member is not merely behind the reader.
    let mut is_confirmed = false;
    loop {
        let status = store.status();
        // Each further read from a stalled disk would block another thread.
        let is_stalled = store
            .reads
            .stall(smalti_base::time::Instant::ZERO)
            .is_some();
        // A passive member lacks the events after its snapshot.
        let is_absent = status.generation.is_none()
            || groups.table().find(group).is_some_and(|it| it.is_passive);
        if is_absent || is_stalled || is_sealed(groups, store, group) {
            return Err(GatewayRefusal::Unavailable);
        }
        match (status.lineage.resolve(start, status.first), start) {
            (Ok(position), EventStart::At(_) | EventStart::Oldest) => {
                return Ok((position, status));
            }
            (resolved, _) if is_confirmed => {
                return Ok((resolved.map_err(GatewayRefusal::Invalid)?, status));
            }
            _ => {}
        }
        let is_current = store.view.borrow().is_current;
        is_confirmed = is_current && catch_up(groups.table(), group).await;
        if !is_confirmed {
            return Err(GatewayRefusal::Unavailable);
        }
    }
}

/// Splits a read into the batches of each reply. A consumer decodes only whole replies, so large
/// ones would delay its first message on a slow link.
fn fragments(batches: &[EventBatch]) -> impl Iterator<Item = &[EventBatch]> {
    let mut len = 0;
    batches.split_inclusive(move |batch| {
        len += batch.bytes.len();
        let is_full = len >= FRAGMENT_LEN;
        if is_full {
            len = 0;
        }
        is_full
    })
}

/// Applies `filter` to contiguous `batches`. Returns `None` if there are none.
fn select(batches: &[EventBatch], filter: &KeyFilter) -> Option<FilteredEvents> {
    let first = batches.first()?;
    let last = batches.last()?;
    let mut selected = Vec::new();
    for batch in batches {
        let events = batch.iter().filter_map(|(offset, event)| {
            let (key, message) = split_key(&event);
            filter.matches(key?).then(|| SelectedEvent {
                offset,
                time: batch.time.wall,
                message: event.slice_ref(message),
            })
        });
        let limit = if mutant!(FilterSkipsMatch) {
            1
        } else {
            usize::MAX
        };
        selected.extend(events.take(limit));
    }
    Some(FilteredEvents {
        first: first.first,
        end: last.position(),
        before: first.digests.before,
        after: last.digests.after,
        selected,
    })
}

fn queue_scan(
    sender: &mut LinkSender<ClientProtocol>,
    report: Option<FilteredEvents>,
) -> Result<(), LinkError> {
    report.map_or(Ok(()), |it| queue(sender, &EventReply::Filtered(it)))
}

/// Sends events until this member cannot continue, and returns the reason. `charge` receives the
/// number of buffered bytes.
pub(super) async fn send_events(
    groups: &Groups,
    store: Arc<EventStore>,
    group: GroupId,
    start: EventStart,
    filter: Option<&KeyFilter>,
    sender: &mut LinkSender<ClientProtocol>,
    charge: impl Fn(usize),
) -> Result<GatewayRefusal, LinkError> {
    sender.flush().await?;
    let (start, started) = match resolve(groups, &store, group, start).await {
        Ok(resolved) => resolved,
        Err(refusal) => return Ok(refusal),
    };
    queue(sender, &EventReply::Started(start))?;
    let mut next = start.next;
    let mut is_live = false;
    let mut view = store.view.subscribe();
    // The commit index at the time of the last heartbeat.
    let mut committed = Index::ZERO;
    let share = store.budget.share();
    let runtime = store.tasks.runtime();
    let mut scan = ScanReports::new(runtime.now());
    loop {
        sender.flush().await?;
        charge(0);
        let read = store.read(next..u64::MAX, share.read_len()).await;
        // The position may be invalid in another generation, so the reader must subscribe again.
        let status = store.status();
        if status.generation != started.generation || is_sealed(groups, &store, group) {
            return Ok(GatewayRefusal::Unavailable);
        }
        let now = runtime.now();
        match read {
            EventRead::Events(batches) => {
                charge(batches.iter().map(|batch| batch.bytes.len()).sum());
                if let Some(filter) = filter {
                    for events in fragments(&batches).filter_map(|it| select(it, filter)) {
                        next = events.end.next;
                        queue_scan(sender, scan.push(now, events))?;
                    }
                    drop(batches);
                    // Flow control does not interrupt a scan that selects little, which would delay
                    // the group's task on this thread.
                    yield_now().await;
                    continue;
                }
                for batch in batches {
                    next = batch.end();
                    queue(sender, &EventReply::Events(batch))?;
                }
            }
            EventRead::Trimmed(first) => {
                next = first;
                queue_scan(sender, scan.flush(now))?;
                queue(sender, &EventReply::Trimmed(status.lineage.position(first)))?;
            }
            EventRead::Damaged(_) => return Ok(GatewayRefusal::Damaged),
            EventRead::Failed | EventRead::Stopped => return Ok(GatewayRefusal::Unavailable),
            EventRead::End if !is_live && view.borrow().is_current => {
                is_live = true;
                queue_scan(sender, scan.flush(now))?;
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
                    let wait = scan
                        .poll_timeout()
                        .map_or(IDLE_INTERVAL, |at| at.since(now));
                    let changed = store.tasks.timeout(wait, "new events", changed);
                    if changed.await.is_some() {
                        continue;
                    }
                    if let Some(events) = scan.flush(runtime.now()) {
                        queue(sender, &EventReply::Filtered(events))?;
                        continue;
                    }
                    // A member that is slow to apply must not claim that there are no events.
                    let Some(status) = groups.table().find(group).and_then(|it| it.live_status())
                    else {
                        return Ok(GatewayRefusal::Unavailable);
                    };
                    if status.applied < std::mem::replace(&mut committed, status.committed) {
                        return Ok(GatewayRefusal::Unavailable);
                    }
                    queue(sender, &EventReply::Idle)?;
                } else {
                    let changed = store.tasks.timeout(OFFLINE_TIMEOUT, "leader", changed);
                    if changed.await.is_none() {
                        return Ok(GatewayRefusal::Unavailable);
                    }
                }
            }
        }
    }
}
