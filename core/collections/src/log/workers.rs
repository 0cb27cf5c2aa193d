//! The state machine of the consumers that one node runs for one log.
//!
//! The client has at most one command in flight. That command renews the node's
//! [session](crate::sessions), returns deliveries and claims messages for all waiting consumers.
//! Acknowledgements and retries do not pass through the client.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::commands::{
    BATCH_MAX, CLAIMS_MAX, ClaimRequest, Claimant, Claimed, ConsumerId, Grant, LogControl,
    QUEUES_MAX, Queue, QueueName, Release, UpdateId, WorkerCommand, WorkerOperation, WorkerReply,
    WorkerUpdate, to_reason,
};
use crate::sessions::{Moment, Renewal, SessionKeeper};

/// The TTL of a session. The members expire the session of a crashed node after 12.5 s.
const SESSION_TTL: Duration = Duration::from_secs(10);

/// The time for which a consumer keeps its messages after the application has stopped waiting.
///
/// A loop that cancels `recv` on each tick would otherwise never receive a message.
const GRACE: Duration = Duration::from_millis(250);

/// A message that a consumer has claimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Granted {
    /// The delivery.
    pub claimed: Claimed,
    /// The number of deliveries of the message, including this one.
    pub attempt: u32,
    /// The earliest time at which the delivery can time out.
    deadline: Instant,
    ack_timeout: Duration,
}

/// Returns the part of a timeout that a worker can rely on, if the leader's clock runs faster.
fn reliable(timeout: Duration) -> Duration {
    timeout - timeout / 50
}

/// A message that the application has received and not dropped yet.
#[derive(Debug)]
pub struct HeldDelivery {
    granted: Granted,
    /// Whether the application has acknowledged the message or requested a retry.
    is_decided: bool,
    /// Whether the application has learned that the session may have expired.
    has_lapsed: bool,
}

impl HeldDelivery {
    /// Creates the state of a message that the application has received.
    #[must_use]
    pub const fn new(granted: Granted) -> Self {
        Self {
            granted,
            is_decided: false,
            has_lapsed: false,
        }
    }

    /// Records that the application has begun to end the delivery.
    pub const fn decide(&mut self) {
        self.is_decided = true;
    }

    /// Records that an extension, which was sent at `sent`, has restarted the `timeout`.
    pub fn extended(&mut self, sent: Instant, timeout: Duration) {
        self.granted.deadline = self.granted.deadline.max(sent + reliable(timeout));
    }
}

/// The reason why a consumer's wait ends without a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WorkerFailure<E> {
    /// The consumer group has skipped this many messages.
    Missed(u64),
    /// The consumer group does not exist.
    UnknownGroup,
    /// An error that the driver has reported.
    Driver(E),
}

#[derive(Debug)]
struct LocalConsumer<E> {
    group: Arc<str>,
    queue: Queue,
    /// The number of messages for which the application waits, and its position in the line.
    wanted: Option<(u32, u64)>,
    /// The time at which the unreceived messages return, unless the application waits again.
    returns_at: Option<Instant>,
    /// Whether the application has dropped the consumer and all of its deliveries.
    is_dropped: bool,
    /// The messages that the application has not received yet.
    granted: VecDeque<Granted>,
    failure: Option<WorkerFailure<E>>,
}

/// The consumers of one log on one node. `E` is the type of the driver's errors.
#[derive(Debug)]
pub struct WorkerClient<E> {
    local: PeerId,
    session: SessionKeeper,
    /// The opening of the session, until an update has succeeded.
    opens: Option<(PeerId, u64)>,
    consumers: BTreeMap<ConsumerId, LocalConsumer<E>>,
    /// The source of consumer ids and of positions in the line.
    counter: u64,
    releases: Vec<Release>,
    /// The [availability](super::LogState::available) that a replica has reported since the last
    /// command.
    available: BTreeMap<QueueName, Option<u64>>,
    /// The update in flight, with the time at which it was sent.
    in_flight: Option<(Moment, WorkerUpdate)>,
    /// The error for all further requests, once the node has begun to shut down.
    stopping: Option<E>,
    is_closed: bool,
    /// Whether a command has been sent since the client was closed.
    has_sent_closing: bool,
    woken: Vec<ConsumerId>,
}

impl<E: Clone> WorkerClient<E> {
    /// Creates a client, whose session identifiers are derived from `random`.
    #[must_use]
    pub fn new(local: PeerId, random: u64) -> Self {
        Self {
            local,
            session: SessionKeeper::new(local, SESSION_TTL, random),
            opens: None,
            consumers: BTreeMap::new(),
            counter: 0,
            releases: Vec::new(),
            available: BTreeMap::new(),
            in_flight: None,
            stopping: None,
            is_closed: false,
            has_sent_closing: false,
            woken: Vec::new(),
        }
    }

    // ---- The application ----

    /// Adds a member of the consumer group `group`.
    pub fn add(&mut self, group: Arc<str>, queue: Queue) -> ConsumerId {
        self.counter += 1;
        let consumer = LocalConsumer {
            group,
            queue,
            wanted: None,
            returns_at: None,
            is_dropped: false,
            granted: VecDeque::new(),
            failure: None,
        };
        self.consumers.insert(self.counter, consumer);
        self.counter
    }

    /// Records that the application waits for up to `limit` messages, which is clamped to between 1
    /// and [`BATCH_MAX`].
    pub fn request(&mut self, id: ConsumerId, limit: u32) {
        let limit = limit.clamp(1, BATCH_MAX as u32);
        self.counter += 1;
        if let Some(consumer) = self.consumers.get_mut(&id)
            && self.stopping.is_none()
        {
            let position = consumer
                .wanted
                .map_or(self.counter, |(_, position)| position);
            consumer.wanted = Some((limit, position));
            consumer.returns_at = None;
        }
    }

    /// Records that the application has stopped waiting before it received a message.
    pub fn cancel(&mut self, now: Instant, id: ConsumerId) {
        if let Some(consumer) = self.consumers.get_mut(&id) {
            consumer.returns_at = Some(now + GRACE);
        }
    }

    /// Returns the messages that the application may receive next, or why there are none.
    ///
    /// # Errors
    /// Returns each failure once, and fails permanently once the node shuts down.
    pub fn granted(
        &mut self,
        now: Instant,
        id: ConsumerId,
    ) -> Result<Vec<Granted>, WorkerFailure<E>> {
        if let Some(error) = &self.stopping {
            return Err(WorkerFailure::Driver(error.clone()));
        }
        // Safety: after a pause of this process, the session may have expired.
        if now >= self.session.deadline.monotonic && !mutant!(PausedWorkerReceives) {
            self.return_unreceived(id);
        }
        let Some(consumer) = self.consumers.get_mut(&id) else {
            return Ok(Vec::new());
        };
        // Another member may already have processed an expired message and its successors.
        let is_current = |it: &Granted| Some(it.claimed.update.session) == self.session.current;
        consumer
            .granted
            .retain(|it| is_current(it) && now < it.deadline);
        let limit = consumer.wanted.map_or(0, |(limit, _)| limit as usize);
        match consumer.failure.take_if(|_| consumer.granted.is_empty()) {
            Some(failure) => {
                consumer.wanted = None;
                Err(failure)
            }
            None => Ok(consumer.granted.iter().take(limit).copied().collect()),
        }
    }

    /// Records that the application has received the first `count` granted messages, which ends its
    /// wait.
    pub fn received(&mut self, now: Instant, id: ConsumerId, count: usize) {
        if let Some(consumer) = self.consumers.get_mut(&id) {
            consumer.granted.drain(..count.min(consumer.granted.len()));
            consumer.wanted = None;
            consumer.returns_at = (!consumer.granted.is_empty()).then_some(now + GRACE);
        }
    }

    /// Fails the attempt of a granted message that this node cannot decode or read.
    pub fn unreadable(&mut self, id: ConsumerId, granted: Granted, reason: &str) {
        if let Some(consumer) = self.consumers.get_mut(&id)
            && let Some(index) = consumer.granted.iter().position(|it| *it == granted)
        {
            consumer.granted.remove(index);
            let group = consumer.group.clone();
            self.releases.push(Release::Unreadable(
                group,
                granted.claimed,
                to_reason(reason),
            ));
        }
    }

    /// Returns the command that ends a `delivery` that the application has dropped, if it needs
    /// one.
    #[must_use]
    pub fn dropped(&self, delivery: &HeldDelivery) -> Option<LogControl> {
        // Liveness: if the session has survived, the message would wait for its timeout.
        let claimed = delivery.granted.claimed;
        let is_held = self.session.current == Some(claimed.update.session) && !self.is_closed;
        let must_end = delivery.has_lapsed && !delivery.is_decided && is_held;
        (must_end && !mutant!(LapsedDeliveryKept))
            .then_some(LogControl::Retry(claimed, Some(Duration::ZERO)))
    }

    /// Returns the unreceived messages of a consumer that the application has dropped.
    pub fn stop(&mut self, now: Instant, id: ConsumerId) {
        if let Some(consumer) = self.consumers.get_mut(&id) {
            consumer.wanted = None;
            consumer.returns_at = Some(now);
        }
    }

    /// Removes a stopped consumer, of which the application has dropped all deliveries too.
    pub fn remove(&mut self, now: Instant, id: ConsumerId) {
        self.return_unreceived(id);
        if let Some(consumer) = self.consumers.get_mut(&id) {
            consumer.is_dropped = true;
            consumer.returns_at = Some(now);
        }
    }

    /// Returns the time until which no other member can receive the message of `delivery`, or
    /// `None` if that time has passed. A delivery that has lapsed stays invalid if the session
    /// survives.
    pub fn valid_until(&self, now: Moment, delivery: &mut HeldDelivery) -> Option<Instant> {
        let Granted {
            claimed, deadline, ..
        } = delivery.granted;
        if now.monotonic >= deadline {
            return None;
        }
        let is_current = self.session.current == Some(claimed.update.session) && !self.is_closed;
        delivery.has_lapsed |= !is_current || now.has_reached(self.session.deadline);
        (!delivery.has_lapsed).then_some(deadline.min(self.session.deadline.monotonic))
    }

    // ---- The driver ----

    /// Stops claiming messages, because the node has begun to shut down. Requests fail with
    /// `error`.
    pub fn drain(&mut self, now: Instant, error: E) {
        self.stopping.get_or_insert(error);
        for id in Vec::from_iter(self.consumers.keys().copied()) {
            self.stop(now, id);
            self.woken.push(id);
        }
    }

    /// Makes one attempt to end all deliveries and to remove the session. The deliveries that the
    /// application has received count as failed attempts.
    pub fn close(&mut self, now: Instant, error: E) {
        self.drain(now, error);
        self.is_closed = true;
        self.session.skip_delay();
    }

    /// Returns all messages that the application has not received. In another generation, their
    /// offsets may denote other messages.
    pub fn discard_granted(&mut self) {
        for id in Vec::from_iter(self.consumers.keys().copied()) {
            self.return_unreceived(id);
        }
    }

    /// Returns whether the client has no session, and has closed or has no consumers.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.session.current.is_none() && (self.is_closed || self.consumers.is_empty())
    }

    /// Returns the consumers that have new messages or a failure.
    pub fn take_woken(&mut self) -> Vec<ConsumerId> {
        std::mem::take(&mut self.woken)
    }

    /// Returns the node and its session, if it has one.
    #[must_use]
    pub const fn claimant(&self) -> Claimant {
        let node = self.local;
        let session = self.session.current;
        Claimant { node, session }
    }

    /// Returns the queues that the driver must watch until they have messages, each with the
    /// largest number of messages for which a consumer waits.
    #[must_use]
    pub fn watched(&self) -> BTreeMap<QueueName, u32> {
        let consumers = self.consumers.values();
        let mut queues = BTreeMap::new();
        for it in consumers.filter(|it| it.is_waiting() && self.in_flight.is_none()) {
            let largest: &mut u32 = queues.entry((it.group.clone(), it.queue)).or_default();
            *largest = it.wanted.map_or(0, |(limit, _)| limit).max(*largest);
        }
        queues.retain(|queue, _| !self.available.contains_key(queue));
        queues.into_iter().take(QUEUES_MAX).collect()
    }

    /// Records the number of messages that a replica has [shown](super::LogState::available) for a
    /// watched queue.
    pub fn observe(&mut self, queue: QueueName, available: Option<u64>) {
        if available != Some(0) {
            self.available.insert(queue, available);
        }
    }

    /// Ends the wait of the consumers of `group` with `failure`.
    pub fn fail(&mut self, group: &str, failure: &WorkerFailure<E>) {
        let waiting = self.consumers.iter_mut().filter(|(_, it)| it.is_waiting());
        for (id, consumer) in waiting.filter(|(_, it)| *it.group == *group) {
            consumer.failure = Some(failure.clone());
            self.woken.push(*id);
        }
    }

    /// Returns the next command, whose result must be passed to [`completed`](Self::completed).
    pub fn poll_command(&mut self, now: Moment) -> Option<WorkerCommand> {
        self.end_grace_periods(now.monotonic);
        if self.session.current.is_none() {
            self.releases.clear();
        }
        let is_busy = self.in_flight.is_some();
        if is_busy || self.is_finished() || !self.session.may_update(now.monotonic) {
            return None;
        }
        if self.is_closed {
            self.has_sent_closing = true;
            for id in Vec::from_iter(self.consumers.keys().copied()) {
                self.abandon(id);
            }
        }
        let must_renew = self.session.must_renew(now) || self.is_closed;
        let requests = self.next_requests();
        if !must_renew && requests.is_empty() && self.releases.is_empty() {
            return None;
        }
        let releases = self.next_releases();
        // The end of the session would return the remaining deliveries without counting them.
        let closes = self.is_closed && self.releases.is_empty();
        let mut renewal = self.session.next_renewal(closes);
        // An opening update whose outcome is unknown may have claimed messages. Only an update of
        // the same session can return them without counting an attempt.
        self.opens = renewal.opens.or(self.opens);
        renewal.opens = self.opens;
        let update = WorkerUpdate {
            renewal,
            releases,
            requests,
        };
        self.available.clear();
        self.in_flight = Some((now, update.clone()));
        Some(WorkerCommand(WorkerOperation::Update(update)))
    }

    /// Returns the next time at which the client must be polled.
    #[must_use]
    pub fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        let times = self.consumers.values().map(LocalConsumer::next_return);
        let times = times.chain([self.session.poll_timeout(now)]).flatten();
        times.filter(|at| *at > now).min()
    }

    /// Handles the result of the last command. After an error, the command may have been applied.
    /// The error is `None` if it is temporary, so that the consumers continue to wait.
    pub fn completed(&mut self, now: Instant, result: Result<WorkerReply, Option<E>>) {
        let Some((sent, update)) = self.in_flight.take() else {
            return;
        };
        let WorkerUpdate {
            renewal,
            releases,
            requests,
        } = update;
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => {
                self.releases.splice(..0, releases);
                if !requests.is_empty() {
                    self.releases.push(Release::Unanswered(renewal.sequence));
                }
                if let Some(failure) = error.map(WorkerFailure::Driver) {
                    requests
                        .iter()
                        .for_each(|it| self.fail(&it.group, &failure));
                }
                if self.has_sent_closing {
                    self.session.end();
                }
                return self.session.failed(now);
            }
        };
        self.opens = None;
        if reply.is_open {
            self.session.renewed(sent);
        } else {
            self.session.end();
        }
        let Renewal {
            session, sequence, ..
        } = renewal;
        for (request, grant) in requests.iter().zip(reply.grants) {
            self.add_grant(
                now,
                request,
                grant,
                UpdateId { session, sequence },
                sent.monotonic,
            );
        }
    }

    fn add_grant(
        &mut self,
        now: Instant,
        request: &ClaimRequest,
        grant: Grant,
        update: UpdateId,
        sent: Instant,
    ) {
        let Some(consumer) = self.consumers.get_mut(&request.consumer) else {
            return;
        };
        match grant {
            Grant::Messages {
                messages,
                ack_timeout,
                moves,
            } => {
                let ack_timeout = reliable(ack_timeout);
                let granted = messages.into_iter().map(|(offset, attempt)| Granted {
                    claimed: Claimed {
                        offset,
                        update,
                        moves,
                    },
                    attempt,
                    deadline: sent + ack_timeout,
                    ack_timeout,
                });
                consumer.granted.extend(granted);
            }
            Grant::Missed(messages) => consumer.failure = Some(WorkerFailure::Missed(messages)),
            Grant::UnknownGroup => consumer.failure = Some(WorkerFailure::UnknownGroup),
        }
        self.woken.push(request.consumer);
        if consumer.is_dropped {
            self.return_unreceived(request.consumer);
        } else if consumer.wanted.is_none() {
            consumer.returns_at.get_or_insert(now);
        }
    }

    fn return_unreceived(&mut self, id: ConsumerId) {
        // Liveness: the messages and their keys would otherwise wait for their timeouts.
        if let Some(consumer) = self.consumers.get_mut(&id)
            && !consumer.granted.is_empty()
            && !mutant!(CancelledDeliveryKept)
        {
            let deliveries = consumer.granted.drain(..).map(|it| it.claimed).collect();
            self.releases
                .push(Release::Unreceived(consumer.group.clone(), deliveries));
        }
    }

    /// Returns the messages for which the application no longer waits.
    fn end_grace_periods(&mut self, now: Instant) {
        let due = self
            .consumers
            .iter()
            .filter(|(_, it)| it.next_return().is_some_and(|at| at <= now));
        for id in Vec::from_iter(due.map(|(id, _)| *id)) {
            self.return_unreceived(id);
            let mut requests = self.in_flight.iter().flat_map(|(_, it)| &it.requests);
            let is_claiming = requests.any(|request| request.consumer == id);
            let Some(consumer) = self.consumers.get_mut(&id) else {
                continue;
            };
            consumer.wanted = None;
            if !consumer.is_dropped {
                consumer.returns_at = None;
            } else if !is_claiming {
                self.abandon(id);
            }
        }
    }

    /// Removes a consumer that has no claim in flight, and fails the deliveries that the
    /// application has received from it.
    fn abandon(&mut self, id: ConsumerId) {
        // The second release fails all deliveries that the first one has not returned.
        self.return_unreceived(id);
        self.consumers.remove(&id);
        // Liveness: a message at which the process exits would otherwise always be the first
        // delivery after the restart, without a backoff or a limit.
        if self.stopping.is_none() || !mutant!(ShutdownCountsNoAttempt) {
            self.releases.push(Release::Abandoned(id));
        }
    }

    /// Takes the oldest releases that fit into one command.
    fn next_releases(&mut self) -> Vec<Release> {
        let mut total = 0;
        let fitting = self.releases.iter().take_while(|release| {
            total += release.weight();
            total <= CLAIMS_MAX
        });
        let count = fitting.count();
        self.releases.drain(..count).collect()
    }

    /// Returns the requests of the consumers that have waited longest. Claiming is a write, so
    /// together they request no more messages than a replica has shown.
    fn next_requests(&self) -> Vec<ClaimRequest> {
        let waiting = self.consumers.iter().filter(|(_, it)| it.is_waiting());
        let mut waiting: Vec<_> = waiting.collect();
        waiting.sort_by_key(|(_, consumer)| consumer.wanted.map(|(_, position)| position));
        let mut requests = Vec::new();
        let mut total = 0;
        let mut requested: BTreeMap<QueueName, u64> = BTreeMap::new();
        for (id, consumer) in waiting {
            let group = consumer.group.clone();
            let queue = consumer.queue;
            let requested = requested.entry((group.clone(), queue)).or_default();
            // A claim reports that the consumer group does not exist.
            let Some(&available) = self.available.get(&(group.clone(), queue)) else {
                continue;
            };
            if available.is_some_and(|available| available <= *requested) || total >= CLAIMS_MAX {
                continue;
            }
            let limit = consumer.wanted.map_or(0, |(limit, _)| limit);
            *requested += u64::from(limit);
            total += limit as usize;
            let consumer = *id;
            requests.push(ClaimRequest {
                consumer,
                group,
                queue,
                limit,
            });
        }
        requests
    }
}

impl<E> LocalConsumer<E> {
    /// Returns when the unreceived messages return. If their node cannot read them, that happens
    /// before their timeout, which would count as an attempt.
    fn next_return(&self) -> Option<Instant> {
        let late = self
            .granted
            .front()
            .map(|it| it.deadline - it.ack_timeout / 4);
        self.returns_at
            .or(late.filter(|_| !mutant!(UnreadableMessageKept)))
    }

    fn is_waiting(&self) -> bool {
        self.wanted.is_some() && self.granted.is_empty() && self.failure.is_none()
    }
}
