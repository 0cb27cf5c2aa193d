//! Applies the commands of a log.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::text::Name;
use smalti_base::time::{Duration, Instant};
use smalti_consensus::application::ApplyContext;

use super::commands::{
    CHORE_LEN_MAX, CONSUMER_GROUPS_MAX, ClaimRequest, Claimant, Claimed, Grant, LogControl,
    LogRefusal, NAME_LEN_MAX, PRODUCERS_MAX, Queue, Release, StoredMessage, UpdateId,
    WorkerCommand, WorkerOperation, WorkerReply, WorkerUpdate,
};
use super::consumer_group::{ConsumerGroup, DeliveryEnd, DeliveryOwner, Recipient};
use super::ids::{IdHash, IdTable};
use super::keys::{MessageKey, split_key};
use super::producers::{Appended, Deduplication, ProducerProgress, ProducerSequence};
use super::status::{ConsumerStatus, DeadLetter, LogStats};
use crate::sessions::{Renewal, Session, SessionExpiry, SessionId};

/// The total size of the copied dead letters in bytes at which no further one is copied.
const COPIES_LEN_MAX: usize = 64 << 20;

/// The maximum size of a message in bytes. Its copy must fit into a command too.
const MESSAGE_LEN_MAX: usize = (8 << 20) - 1_024;

/// The number of messages that may wait for their keys, in all consumer groups together.
const WAITING_MAX: u64 = 1_000_000;

const QUEUES: [Queue; 2] = [Queue::Messages, Queue::DeadLetters];

/// The minimum time between two searches for expired producers.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// A part of the messages that the state needs. Only a node can read messages, so a node must
/// provide it in a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogChore {
    /// The keys at these offsets, for [`LogControl::Admit`]. The consumer group has room for the
    /// given numbers of pending messages and of messages that [wait](LogState::would_wait).
    Admit(Range<u64>, [u64; 2]),
    /// The dead letters at these offsets, for [`LogControl::Store`].
    Store(Vec<u64>),
}

/// The producers, recent ids, consumer groups and worker sessions of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogState {
    producers: BTreeMap<String, ProducerProgress>,
    /// Whether any producer has ever expired.
    has_expired_producers: bool,
    sweep_at: Duration,
    pub(super) ids: IdTable,
    groups: BTreeMap<String, ConsumerGroup>,
    /// The consumer groups record which deliveries each session holds.
    pub(super) sessions: BTreeMap<SessionId, Session<()>>,
    next_timer: u64,
    /// The offset after the last message with a key.
    keyed_until: u64,
}

fn check_name(name: &str) -> Result<(), LogRefusal> {
    let is_valid = (1..=NAME_LEN_MAX).contains(&name.len());
    is_valid.then_some(()).ok_or(LogRefusal::InvalidName)
}

impl LogState {
    // ---- Producers ----

    /// Appends the encoded `event`, unless the log has already seen its id or sequence number.
    ///
    /// # Errors
    /// Fails if the sequence number skips ahead or continues an expired producer, or if a limit is
    /// exceeded.
    pub fn append(
        &mut self,
        id: Option<Deduplication>,
        event: &[u8],
        context: ApplyContext,
    ) -> Result<Appended, LogRefusal> {
        self.ids.expire(context);
        let producer = match &id {
            Some(Deduplication::Sequence(sequence)) => Some(&*sequence.producer),
            Some(Deduplication::Id(_)) | None => None,
        };
        self.expire_producers(producer, context);
        match id {
            None => self.emit(event, context).map(Appended::New),
            Some(Deduplication::Id(id)) => self.append_with_id(id, event, context),
            Some(Deduplication::Sequence(it)) => self.append_in_sequence(it, event, context),
        }
    }

    fn append_with_id(
        &mut self,
        id: IdHash,
        event: &[u8],
        context: ApplyContext,
    ) -> Result<Appended, LogRefusal> {
        if let Some(offset) = self.ids.find(id, context) {
            return Ok(Appended::Duplicate(Some(offset)));
        }
        // Evicting an id instead would silently shorten the window.
        if self.ids.is_full() {
            return Err(LogRefusal::TooManyIds);
        }
        let offset = self.emit(event, context)?;
        self.ids.insert(id, offset, context);
        Ok(Appended::New(offset))
    }

    fn append_in_sequence(
        &mut self,
        ProducerSequence { producer, sequence }: ProducerSequence,
        event: &[u8],
        context: ApplyContext,
    ) -> Result<Appended, LogRefusal> {
        check_name(&producer)?;
        let is_full = self.producers.len() >= PRODUCERS_MAX;
        match self.producers.get_mut(&producer) {
            // Safety: the retry of a producer must not append the message twice.
            Some(progress) if sequence < progress.next && !mutant!(ProducerSequenceIgnored) => {
                progress.active_at = context.elapsed;
                return Ok(Appended::Duplicate(progress.offset_of(sequence)));
            }
            None if sequence > 0 && self.has_expired_producers => {
                return Err(LogRefusal::ProducerExpired);
            }
            None if is_full && sequence == 0 => return Err(LogRefusal::TooManyProducers),
            _ => {}
        }
        // If this message were accepted, a retry of the missing one would count as a duplicate.
        let expected = self.next_sequence(&producer);
        if sequence > expected {
            return Err(LogRefusal::OutOfSequence { expected });
        }
        let offset = self.emit(event, context)?;
        let progress = self.producers.entry(producer).or_default();
        progress.push(offset);
        progress.active_at = context.elapsed;
        Ok(Appended::New(offset))
    }

    /// Periodically forgets the expired producers, except the one that appends. Appends do this
    /// instead of a timer, so that an idle log causes no writes.
    fn expire_producers(&mut self, name: Option<&str>, context: ApplyContext) {
        let before = self.producers.len();
        let needs_room =
            before >= PRODUCERS_MAX && name.is_some_and(|it| !self.producers.contains_key(it));
        if context.elapsed >= self.sweep_at || needs_room {
            self.sweep_at = context.elapsed.saturating_add(SWEEP_INTERVAL);
            self.producers
                .retain(|other, progress| Some(&**other) == name || !progress.has_expired(context));
        }
        self.has_expired_producers |= self.producers.len() < before;
    }

    fn emit(&mut self, event: &[u8], context: ApplyContext) -> Result<u64, LogRefusal> {
        // Liveness: a dead letter can be copied only if the message fits into a command.
        if event.len() > MESSAGE_LEN_MAX && !mutant!(UncopyableMessageAccepted) {
            return Err(LogRefusal::TooLarge);
        }
        let offset = context
            .emit_encoded(event)
            .map_err(|_| LogRefusal::TooLarge)?;
        if let (Some(key), _) = split_key(event) {
            // A consumer group that keeps up learns the key here, without a further command. One
            // without workers must not use up the log's limit of waiting messages.
            let keys = [Some(MessageKey::new(key))];
            let mut spare = self.spare_waiting();
            let groups = self.groups.values_mut();
            for group in groups.filter(|it| it.is_in_use() || it.keys.waiting() == 0) {
                admit(group, self.keyed_until, &mut spare, offset, &keys);
            }
            self.keyed_until = offset + 1;
        }
        Ok(offset)
    }

    // ---- Consumer groups ----

    /// Applies a command for the producer or consumer group `name`. Returns the number of messages
    /// that the command has requeued or dropped, or the microseconds of an extension.
    ///
    /// # Errors
    /// Fails if the consumer group, the delivery or the message does not exist, or if a limit is
    /// exceeded.
    pub fn control(
        &mut self,
        name: String,
        control: LogControl,
        context: ApplyContext,
    ) -> Result<u64, LogRefusal> {
        check_name(&name)?;
        let mut spare = self.spare_waiting();
        let mut count = 0;
        let is_full = self.groups.len() >= CONSUMER_GROUPS_MAX;
        let mut copies_len = matches!(control, LogControl::Store(_)).then(|| self.copies_len());
        match (control, self.groups.get_mut(&name)) {
            (LogControl::ForgetProducer, _) => drop(self.producers.remove(&name)),
            (LogControl::Join(_, settings), Some(group)) => group.configure(settings),
            (LogControl::Join(..), None) if is_full => {
                return Err(LogRefusal::TooManyConsumerGroups);
            }
            (LogControl::Join(start, settings), None) => {
                let end = context.next_offset();
                let start = start.map_or_else(|| context.first_retained(0), |it| it.min(end));
                let mut group = ConsumerGroup::new(self.next_timer, start);
                group.configure(settings);
                self.next_timer += 1;
                self.groups.insert(name, group);
            }
            (_, None) => return Err(LogRefusal::UnknownConsumerGroup),
            (LogControl::Delete, Some(group)) => {
                context.cancel_timer(group.timer);
                self.groups.remove(&name);
            }
            (LogControl::Acknowledge(deliveries), Some(group)) => {
                deliveries.into_iter().for_each(|it| group.acknowledge(it));
            }
            (LogControl::DiscardWaiting(key), Some(group)) => {
                if !group.keys.is_blocked(&key) {
                    return Err(LogRefusal::KeyNotPending);
                }
                count = group.discard_waiting(key, self.keyed_until);
            }
            (LogControl::Retry(claimed, delay), Some(group)) => {
                let end = DeliveryEnd::Failed("the worker requested a retry", delay);
                end_delivery(group, claimed, end, context);
            }
            (LogControl::Reject(claimed, reason), Some(group)) => {
                end_delivery(group, claimed, DeliveryEnd::Rejected(&reason), context);
            }
            (LogControl::Extend(claimed), Some(group)) => {
                if !is_in_flight(group, claimed) {
                    return Err(LogRefusal::DeliveryEnded);
                }
                group.extend(claimed.offset, context.elapsed);
                count = u64::try_from(group.ack_timeout.as_micros()).unwrap_or(u64::MAX);
            }
            (LogControl::Admit(first, mut keys), Some(group)) => {
                let existing = context.next_offset().saturating_sub(first);
                keys.truncate(existing.try_into().unwrap_or(usize::MAX));
                admit(
                    group,
                    self.keyed_until,
                    &mut spare,
                    first.min(context.next_offset()),
                    &keys,
                );
            }
            (LogControl::Store(copies), Some(group)) => {
                // Liveness: a dead letter that can never be copied would retain all later messages.
                group.release_lost(CHORE_LEN_MAX, context);
                for (offset, copy) in copies {
                    let len = copy.event.len();
                    if let Some(total) = copies_len.as_mut().filter(|it| **it < COPIES_LEN_MAX) {
                        *total += len * usize::from(group.store(offset, copy));
                    }
                }
            }
            (LogControl::RequeueDeadLetters(offsets), Some(group)) => {
                count = for_dead_letters(group, offsets, ConsumerGroup::requeue);
            }
            (LogControl::DropDeadLetters(offsets), Some(group)) => {
                count = for_dead_letters(group, offsets, ConsumerGroup::complete);
            }
            (LogControl::RejectPending(offset), Some(group)) => {
                if !group.is_pending(offset) {
                    return Err(LogRefusal::NotPending);
                }
                group.reject(offset, context);
            }
            (LogControl::Move(offset), Some(group)) => {
                let first = context.first_retained(0);
                let end = context.next_offset();
                if !(first..=end).contains(&offset) {
                    return Err(LogRefusal::OffsetOutOfRange { first, end });
                }
                group.move_to(offset);
            }
            (LogControl::UnsetMaxDeliveries, Some(group)) => group.max_deliveries = None,
        }
        self.finish(context);
        Ok(count)
    }

    /// Sets the timers and the first offset that retention must not remove.
    fn finish(&mut self, context: ApplyContext) {
        self.groups
            .values_mut()
            .for_each(|group| group.arm(context));
        context.retain_from(self.groups.values().map(ConsumerGroup::first_needed).min());
    }

    /// Ends the deliveries and backoffs that are due in the consumer group with the timer `id`.
    pub fn on_timer(&mut self, id: u64, context: ApplyContext) {
        if let Some(group) = self.groups.values_mut().find(|group| group.timer == id) {
            group.expire(context);
        }
        self.finish(context);
    }

    // ---- Workers ----

    /// Applies a command of a node's workers.
    pub fn work(&mut self, command: WorkerCommand, context: ApplyContext) -> WorkerReply {
        let reply = match command.0 {
            WorkerOperation::Update(update) => self.update(update, context),
            WorkerOperation::Expire(sessions) => {
                for (id, sequence) in sessions {
                    let is_due = self
                        .sessions
                        .get(&id)
                        .is_some_and(|it| it.may_expire(sequence));
                    // Liveness: the messages and their keys would otherwise wait for their
                    // timeouts.
                    if is_due && !mutant!(DeliveryOutlivesSession) {
                        let end = DeliveryEnd::Lost("the worker's node failed or was unreachable");
                        self.release_all(id, end, context, |_| true);
                        self.sessions.remove(&id);
                    }
                }
                None
            }
        };
        self.finish(context);
        reply.unwrap_or_default()
    }

    fn update(&mut self, update: WorkerUpdate, context: ApplyContext) -> Option<WorkerReply> {
        let WorkerUpdate {
            renewal,
            releases,
            requests,
        } = update;
        let Renewal {
            session, sequence, ..
        } = renewal;
        if let Some(opened) = Session::opened_by(renewal) {
            self.sessions.entry(session).or_insert(opened);
        }
        let known = self.sessions.get_mut(&session)?;
        let node = known.renew(renewal).then_some(known.owner)?;
        // If unreceived deliveries counted as attempts, rollouts would use up a limit on them.
        let unreceived = if mutant!(UnreceivedDeliveryCounted) {
            DeliveryEnd::Failed("", Some(Duration::ZERO))
        } else {
            DeliveryEnd::Returned
        };
        for release in releases {
            match release {
                Release::Unreceived(name, deliveries) => {
                    if let Some(group) = self.groups.get_mut(&*name) {
                        for claimed in deliveries {
                            end_delivery(group, claimed, unreceived, context);
                        }
                    }
                }
                Release::Unreadable(name, claimed, reason) => {
                    if let Some(group) = self.groups.get_mut(&*name) {
                        group.unreadable += u64::from(is_in_flight(group, claimed));
                        let end = DeliveryEnd::Failed(&reason, None);
                        end_delivery(group, claimed, end, context);
                    }
                }
                Release::Unanswered(sequence) => {
                    let is_lost = |it: DeliveryOwner| it.update.sequence == sequence;
                    self.release_all(session, unreceived, context, is_lost);
                }
                Release::Abandoned(consumer) => {
                    let is_own = |it: DeliveryOwner| it.consumer == consumer;
                    let end = DeliveryEnd::Failed("the worker was dropped", None);
                    self.release_all(session, end, context, is_own);
                }
            }
        }
        let update = UpdateId { session, sequence };
        let grant = |request| self.grant(update, node, &request, context);
        let grants = requests.into_iter().map(grant).collect();
        if renewal.closes {
            // A node of 0.1.0 does not abandon its consumers first.
            self.release_all(session, DeliveryEnd::Returned, context, |_| true);
        }
        let holds_delivery = |group: &ConsumerGroup| {
            let mut owned = QUEUES.iter().flat_map(|it| group.owned_by(session, *it));
            owned.next().is_some()
        };
        let is_open = self.groups.values().any(holds_delivery);
        if !is_open {
            self.sessions.remove(&session);
        }
        Some(WorkerReply { is_open, grants })
    }

    fn grant(
        &mut self,
        update: UpdateId,
        node: PeerId,
        request: &ClaimRequest,
        context: ApplyContext,
    ) -> Grant {
        let accepts_suspect = self.accepts_suspect(Some(update.session));
        let Some(group) = self.groups.get_mut(&*request.group) else {
            return Grant::UnknownGroup;
        };
        if let missed @ 1.. = group.skip_missing(context) {
            return Grant::Missed(missed);
        }
        let owner = DeliveryOwner {
            update,
            consumer: request.consumer,
            node,
            moves: group.moves,
        };
        let recipient = Recipient {
            node,
            accepts_suspect,
        };
        let unkeyed = self.keyed_until..context.next_offset();
        Grant::Messages {
            messages: group.claim(owner, request, recipient, unkeyed, context),
            ack_timeout: group.ack_timeout,
            moves: group.moves,
        }
    }

    /// Liveness: a node holds one suspect message at a time. A message that crashes its node would
    /// otherwise turn the messages that were in flight with it into dead letters.
    fn accepts_suspect(&self, session: Option<SessionId>) -> bool {
        session.is_none_or(|id| !self.groups.values().any(|it| it.has_suspect_in(id)))
    }

    /// Ends the deliveries of a session whose owner satisfies `is_affected`.
    fn release_all(
        &mut self,
        session: SessionId,
        end: DeliveryEnd<'_>,
        context: ApplyContext,
        is_affected: impl Fn(DeliveryOwner) -> bool,
    ) {
        for group in self.groups.values_mut() {
            let owned = QUEUES
                .into_iter()
                .flat_map(|it| group.owned_by(session, it));
            let owned = owned.filter(|offset| group.owner(*offset).is_some_and(&is_affected));
            for offset in owned.collect::<Vec<_>>() {
                group.release(offset, end, context);
            }
        }
    }

    // ---- Reading ----

    /// Passes the sessions to `expiry`, and returns whether there are any. No node can renew its
    /// session without a quorum, so the time in which the replica is not online does not count.
    pub fn observe(&self, now: Instant, is_online: bool, expiry: &mut SessionExpiry) -> bool {
        expiry.observe(now, self.sessions.iter().filter(|_| is_online));
        !self.sessions.is_empty()
    }

    /// Returns the next sequence number of `producer`.
    #[must_use]
    pub fn next_sequence(&self, producer: &str) -> u64 {
        self.producers.get(producer).map_or(0, |it| it.next)
    }

    /// Returns the name and the next sequence number of each producer.
    pub fn producers(&self) -> impl ExactSizeIterator<Item = (&str, u64)> {
        self.producers.iter().map(|(name, it)| (&**name, it.next))
    }

    /// Returns the statistics of a copy that retains `offsets` in `bytes` bytes.
    #[must_use]
    pub fn stats(&self, offsets: Range<u64>, bytes: u64) -> LogStats {
        let groups = self.groups.iter();
        LogStats {
            consumer_groups: groups
                .map(|(name, it)| (name.as_str().into(), it.status(offsets.end)))
                .collect(),
            blocking_consumer_group: self.blocking_consumer_group(),
            producers: self.producers().len() as u64,
            offsets,
            bytes,
        }
    }

    /// Returns the number of further messages that may wait for their keys.
    fn spare_waiting(&self) -> u64 {
        WAITING_MAX.saturating_sub(self.groups.values().map(|it| it.keys.waiting()).sum())
    }

    /// See [`LogStats::blocking_consumer_group`].
    #[must_use]
    pub fn blocking_consumer_group(&self) -> Option<Name> {
        let groups = (self.spare_waiting() == 0).then_some(&self.groups)?.iter();
        let longest_queue = |it: &ConsumerGroup| it.keys.iter().map(|(_, waiting)| waiting).max();
        let (name, _) = groups.max_by_key(|(_, it)| longest_queue(it))?;
        Some(name.as_str().into())
    }

    /// Returns the key for which the most messages wait in the consumer group `name`.
    ///
    /// # Errors
    /// [`LogRefusal::UnknownConsumerGroup`] if the consumer group does not exist.
    pub fn blocking_key(&self, name: &str) -> Result<Option<MessageKey>, LogRefusal> {
        let group = self.groups.get(name);
        let keys = group.ok_or(LogRefusal::UnknownConsumerGroup)?.keys.iter();
        let blocking = keys.filter(|(_, waiting)| *waiting > 0);
        let longest = blocking.max_by_key(|(_, waiting)| *waiting);
        Ok(longest.map(|(key, _)| key.clone()))
    }

    /// Returns the keys that have a pending message in the consumer group `name`.
    pub fn pending_keys(&self, name: &str) -> impl Iterator<Item = &MessageKey> {
        let group = self.groups.get(name).into_iter();
        group.flat_map(|it| it.keys.iter().map(|(key, _)| key))
    }

    /// Returns whether the message at `offset` is pending in the consumer group `name`.
    #[must_use]
    pub fn is_pending(&self, name: &str, offset: u64) -> bool {
        let group = self.groups.get(name);
        group.is_some_and(|group| group.is_pending(offset))
    }

    /// Returns whether the consumer group `name` would admit a message without making it pending.
    #[must_use]
    pub fn would_wait(&self, name: &str, key: &MessageKey, offset: u64) -> bool {
        let keys = self.groups.get(name).map(|group| &group.keys);
        keys.is_some_and(|keys| keys.is_blocked(key) || keys.is_discarded(key, offset))
    }

    /// Returns the progress of the consumer group `name`, if the log's next offset is `end`.
    #[must_use]
    pub fn status(&self, name: &str, end: u64) -> Option<ConsumerStatus> {
        Some(self.groups.get(name)?.status(end))
    }

    /// Returns the dead letters of the consumer group `name`.
    #[must_use]
    pub fn dead_letters(&self, name: &str) -> Option<Vec<DeadLetter>> {
        Some(self.groups.get(name)?.dead_letters(0..u64::MAX).collect())
    }

    /// Returns the copy of the message at `offset`, if it is or was a dead letter.
    #[must_use]
    pub fn copy(&self, offset: u64) -> Option<StoredMessage> {
        self.groups
            .values()
            .find_map(|group| group.copies.get(&offset).cloned())
    }

    fn copies_len(&self) -> usize {
        let copies = self.groups.values().flat_map(|group| group.copies.values());
        copies.map(|copy| copy.event.len()).sum()
    }

    /// Returns the number of messages that a node should claim, or `None` if the consumer group
    /// does not exist.
    #[must_use]
    pub fn available(
        &self,
        name: &str,
        queue: Queue,
        Claimant { node, session }: Claimant,
        end: u64,
    ) -> Option<u64> {
        let group = self.groups.get(name)?;
        let recipient = Recipient {
            node,
            accepts_suspect: self.accepts_suspect(session),
        };
        Some(group.available(queue, recipient, self.keyed_until..end))
    }

    /// Returns whether a node should start an [admission](Self::admission) for a worker that wants
    /// `batch` messages, of which `available` are ready.
    ///
    /// Liveness: neither the next message of a busy key nor the messages that always fail must hide
    /// the other keys.
    #[must_use]
    pub fn is_starved(&self, name: &str, available: Option<u64>, batch: u32) -> bool {
        let group = self
            .groups
            .get(name)
            .filter(|_| !mutant!(DeferredHidesKeys));
        available < Some(batch.into()) || group.is_some_and(ConsumerGroup::has_deferred)
    }

    /// Returns the messages that the consumer group `name` cannot deliver without their keys.
    #[must_use]
    pub fn admission(&self, name: &str) -> Option<LogChore> {
        let group = self.groups.get(name)?;
        let spare = self.spare_waiting();
        let room = room_for_keys(group, spare);
        let len = CHORE_LEN_MAX as u64;
        let offsets = group.next..self.keyed_until.min(group.next.saturating_add(len));
        (room > 0 && !offsets.is_empty()).then_some(LogChore::Admit(offsets, [room, spare.max(1)]))
    }

    /// Returns a consumer group whose dead letters still limit the retention.
    #[must_use]
    pub fn uncopied(&self) -> Option<(&str, LogChore)> {
        let mut groups = self.groups.iter();
        let (name, group) = groups.find(|(_, group)| group.uncopied().next().is_some())?;
        let chore = || LogChore::Store(group.uncopied().take(CHORE_LEN_MAX).collect());
        (self.copies_len() < COPIES_LEN_MAX).then(|| (&**name, chore()))
    }
}

/// Returns the room of a consumer group, if `spare` further messages may wait in the log.
fn room_for_keys(group: &ConsumerGroup, spare: u64) -> u64 {
    // Liveness: the waiting messages of other consumer groups must not stop this one.
    group.room() * u64::from(spare > 0 || group.keys.waiting() == 0)
}

/// Admits the messages up to the end of `keys`, which start at the offset `first`, while the group
/// has room. The messages from `keyed_until` up to `first` have no key.
fn admit(
    group: &mut ConsumerGroup,
    keyed_until: u64,
    spare: &mut u64,
    first: u64,
    keys: &[Option<MessageKey>],
) {
    while room_for_keys(group, *spare) > 0 {
        let key = match group.next.checked_sub(first) {
            Some(index) => usize::try_from(index)
                .ok()
                .and_then(|it| keys.get(it).cloned()),
            None => (group.next >= keyed_until).then_some(None),
        };
        let Some(key) = key else { break };
        let before = group.keys.waiting();
        group.admit(key);
        *spare = spare.saturating_sub(group.keys.waiting() - before);
    }
    group.keys.advance(group.next);
}

/// Calls `change` for the dead letters at `offsets`, and returns their number.
fn for_dead_letters(
    group: &mut ConsumerGroup,
    offsets: Range<u64>,
    change: fn(&mut ConsumerGroup, u64),
) -> u64 {
    let letters = Vec::from_iter(group.dead_letters(offsets).map(|it| it.offset));
    letters.iter().for_each(|offset| change(group, *offset));
    letters.len() as u64
}

/// Ends a delivery, unless it has already ended.
fn end_delivery(
    group: &mut ConsumerGroup,
    claimed: Claimed,
    end: DeliveryEnd<'_>,
    context: ApplyContext,
) {
    if is_in_flight(group, claimed) {
        group.release(claimed.offset, end, context);
    }
}

fn is_in_flight(group: &ConsumerGroup, claimed: Claimed) -> bool {
    // A slow member must not end the later delivery to another member, which would use up one of
    // the message's deliveries.
    let owner = group.owner(claimed.offset);
    owner.is_some_and(|it| it.update == claimed.update || mutant!(StaleRetryAccepted))
}
