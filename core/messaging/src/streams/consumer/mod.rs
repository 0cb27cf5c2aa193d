//! The consumer's state machine, which selects producers and schedules retries.
//!
//! The worker reports the producers in the catalog, whether the application's predicates accept
//! each of them, and the result of each attempt to subscribe. The state machine maintains one
//! subscription to each listed and accepted producer, or only to the best ones if there is a limit.
//! Each producer goes through these states:
//!
//! ```text
//!                             +--> Waiting --+
//!                    selected |              | Subscribed
//!   listed --> Standby --> Connecting -------+------> Subscribed --> Leaving
//!                ^  ^         |                           |   a better one |
//!        backoff |  |         | Refused, Lost        Lost |  is subscribed |
//!        expired |  |         v                           |                |
//!                |  +-------------------------------------|----------------+
//!                +------- BackingOff <--------------------+       Lost
//! ```
//!
//! A consumer with a producer limit selects the producers with the lowest [`Cost`]. It reviews the
//! costs periodically, and switches to another producer only if that producer was better by a
//! margin in two consecutive reviews, or when its round-trip time is first known. It subscribes to
//! the new producer first, and then lets the old producer send its queued messages. If a producer
//! is lost or puts the consumer on its waiting list, the consumer replaces it immediately.
//!
//! If the predicates no longer accept a producer, the consumer unsubscribes immediately. If the
//! catalog no longer lists a producer, the producer is closing, and may still have messages to
//! deliver. The consumer therefore leaves its subscription or pending request open until the
//! producer ends it, and does not retry afterwards.
//!
//! The consumer remembers its position in each producer's sequence, and the next subscription
//! resumes there. Messages that are no longer available are reported as missing, even if the
//! producer has restarted. A position belongs to one *run* of the producer, which lasts from the
//! producer's creation until it closes or crashes. When a producer accepts a subscription, it names
//! its run. If that is not the run of the requested position, the consumer reports that the history
//! is lost.

mod cost;
mod invitations;
mod positions;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub use cost::{Cost, CostComponent};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::{Digest, PeerId};
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};
use smalti_base::value::DecodeError;
use smalti_base::wire::CloseCode;
use smalti_discovery::EntryVersion;

use self::invitations::PendingInvitation;
use super::history::Start;
use super::message::UnsubscribeReason;
use super::{Backoff, ProducerInstance, ProducerPosition, StartAt, SubscriptionRefusal};

/// The limit on stored positions. Above it, the positions of departed producers are evicted.
const POSITIONS_MAX: usize = 4_096;
/// The interval at which a consumer with a producer limit checks for better producers.
pub const REVIEW_INTERVAL: Duration = Duration::from_secs(5);
/// The time that a replaced producer has to send its queued messages.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time after which a producer that has not answered no longer delays a settled consumer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The configuration of a consumer.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Config {
    /// The retry delays after a producer has failed or refused the subscription.
    pub backoff: Backoff,
    /// The maximum number of producers to subscribe to. The default, `None`, means all. Zero is
    /// treated as one.
    pub max_producers: Option<usize>,
    /// The start position for a producer for which the consumer has no stored position. Defaults to
    /// [`Start::Now`].
    pub start: Start,
    /// The digest of the folded state's type name, if the consumer belongs to a view.
    pub state: Option<Digest>,
    /// The time at which the consumer was created.
    pub created_at: Instant,
    /// The deliberate bug to enable.
    #[cfg(feature = "testing")]
    pub mutant: Option<smalti_base::Mutant>,
}

/// A producer of the stream that is listed in the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The peer.
    pub peer: PeerId,
    /// The version of the catalog entry that lists the stream.
    pub version: EntryVersion,
    /// Whether the application's predicates accept the producer.
    pub accepted: bool,
    /// Whether the producer's node has ever completed a handshake. Any other node may not exist.
    pub is_reached: bool,
    /// The cost of the producer.
    pub cost: Cost,
}

/// The id of an attempt to subscribe, and of the resulting subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AttemptId(pub u64);

/// The part of a producer's sequence that a subscription has received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The start of the subscription.
    pub accepted: ProducerPosition,
    /// The next expected sequence number when the subscription ended.
    pub next: u64,
}

/// An input of the consumer's state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// The catalog entries of some peers have changed.
    CatalogChanged {
        /// Peers that produce the stream now.
        listed: Vec<Candidate>,
        /// Peers that no longer produce the stream.
        unlisted: Vec<PeerId>,
        /// Peers that are out of range, whether or not they produce the stream.
        far: Vec<PeerId>,
    },
    /// The current cost of each producer, in response to [`Output::Review`].
    Reviewed(BTreeMap<PeerId, Cost>),
    /// The peers that the failure detector suspects now. A suspected producer stays subscribed, but
    /// does not count towards [`max_producers`](Config::max_producers), so a standby takes over.
    Suspects(BTreeSet<PeerId>),
    /// The local catalog entry has changed, so a producer that rejected this node may accept it
    /// now.
    LocalChanged,
    /// A new producer waits for this consumer. The catalog must have been reported before.
    Invited {
        /// The producer.
        peer: PeerId,
        /// The producer's new run.
        instance: ProducerInstance,
    },
    /// The node of a producer has accepted the connection for an attempt.
    Connected(AttemptId),
    /// A producer is at capacity, and has put the consumer on its waiting list.
    Waiting {
        /// The attempt.
        attempt: AttemptId,
        /// The producer's maximum number of consumers.
        max: u64,
    },
    /// A producer has accepted the subscription.
    Subscribed {
        /// The attempt.
        attempt: AttemptId,
        /// The start position of the subscription.
        accepted: ProducerPosition,
        /// The age of the producer.
        age: Duration,
    },
    /// The subscription has caught up with the producer's history.
    Live(AttemptId),
    /// A producer has refused the subscription.
    Refused {
        /// The attempt.
        attempt: AttemptId,
        /// The reason for the refusal.
        refusal: SubscriptionRefusal,
    },
    /// An attempt has failed, or its subscription has ended. The worker must also answer each
    /// [`Output::Unsubscribe`] with this input, before it sends any other input.
    Lost {
        /// The attempt.
        attempt: AttemptId,
        /// The range that the subscription received, even if its start has not been reported yet.
        /// `None` if the subscription never started.
        span: Option<Span>,
        /// The close code, if the producer ended the subscription.
        code: Option<CloseCode>,
    },
    /// Messages are missing within a subscription.
    Missing {
        /// The attempt.
        attempt: AttemptId,
        /// The number of missing messages.
        messages: u64,
    },
    /// The application has dropped the consumer, or the node is shutting down.
    Close,
}

/// An action for the consumer's worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Subscribe to a producer.
    Subscribe {
        /// The unique id of the attempt.
        attempt: AttemptId,
        /// The producer.
        peer: PeerId,
        /// The requested start position.
        start_at: StartAt,
    },
    /// Cancel an attempt, or end its subscription.
    Unsubscribe(AttemptId),
    /// Ask the producer to send its queued messages and then end the subscription.
    Leave(AttemptId),
    /// Receive the remaining messages of a subscription even if the application's buffer is full,
    /// because the next run of its producer is waiting.
    Drain(AttemptId),
    /// Report the current cost of each producer with [`Input::Reviewed`].
    Review,
    /// The consumer has subscribed to the producer that has invited it, or has declined.
    Answer(PeerId),
    /// The [`State`] of the subscription to this producer has changed.
    Changed(PeerId),
    /// Report an event to the application.
    Event(Event),
}

/// An event in the subscriptions of a consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The consumer has subscribed to a producer.
    Subscribed {
        /// The producer.
        peer: PeerId,
    },
    /// The consumer has caught up with the producer's history, or the producer has no history.
    ///
    /// All later messages are live, but some earlier ones may still be in the consumer's buffer.
    /// This event follows every subscription that requests past messages. With [`Start::Now`], that
    /// is every subscription to a producer except the first.
    Live {
        /// The producer.
        peer: PeerId,
    },
    /// The subscription to a producer has ended. The consumer may subscribe again later.
    Unsubscribed {
        /// The producer.
        peer: PeerId,
        /// The reason, or `None` if the consumer left or the connection was lost.
        reason: Option<UnsubscribeReason>,
    },
    /// A producer is at capacity. The consumer waits for a free slot in FIFO order.
    Waiting {
        /// The producer.
        peer: PeerId,
        /// The producer's maximum number of consumers.
        max: u64,
    },
    /// A producer has refused the subscription. The consumer retries with exponential backoff.
    Refused {
        /// The producer.
        peer: PeerId,
        /// The reason for the refusal.
        refusal: SubscriptionRefusal,
    },
    /// The consumer has skipped a message that it cannot decode. A [`Lagged`](Self::Lagged) event
    /// for that message follows.
    ///
    /// A view also reports a snapshot that it cannot decode. In both cases, it requests a new
    /// snapshot instead of skipping anything, and no `Lagged` event follows.
    Undecodable {
        /// The producer.
        peer: PeerId,
        /// The sequence number of the message, or of the first message after the snapshot.
        sequence: u64,
        /// The cause.
        error: DecodeError,
    },
    /// The consumer has missed messages, because it was not subscribed, was too slow, or could not
    /// decode them.
    ///
    /// The event is emitted before the consumer returns the message that follows the gap.
    ///
    /// A consumer without a producer limit also counts the messages that a producer which was
    /// created after the consumer has sent before the first subscription.
    ///
    /// If the producer has restarted, the count includes the messages sent since the restart, but
    /// not those missed at the end of the previous run.
    ///
    /// Messages that the consumer's criteria filter out are not counted, with two exceptions.
    /// First, all messages sent while the consumer was not subscribed are counted, because the
    /// criteria were not evaluated. Second, messages that were filtered out just before a
    /// subscription ended are counted. A producer reports filtered messages only together with the
    /// next matching message, so the consumer never learns that these were filtered out.
    Lagged {
        /// The producer.
        peer: PeerId,
        /// The number of missed messages.
        messages: u64,
    },
    /// The consumer's position belongs to a history that the producer no longer has.
    ///
    /// The producer was restarted or rebuilt. Any messages that followed the position in the old
    /// history are lost, and their number is unknown. The consumer continues with the oldest
    /// message that the producer retains, and receives no message twice.
    HistoryLost {
        /// The producer.
        peer: PeerId,
    },
}

/// The state of a consumer's subscription to one producer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// The producer is not used, because the consumer has enough other producers.
    Standby,
    /// The consumer is requesting a subscription.
    Connecting,
    /// The producer is at capacity, and the consumer is waiting for a slot.
    Waiting,
    /// The subscription is active.
    Subscribed,
    /// A better producer has replaced this one, which is sending its last messages.
    Leaving,
    /// The producer was unreachable, ended the subscription or refused it.
    BackingOff {
        /// The time of the next attempt.
        until: Instant,
        /// The reason, if the producer refused the subscription.
        refusal: Option<SubscriptionRefusal>,
    },
}

#[derive(Debug)]
struct Producer {
    version: EntryVersion,
    /// Whether the catalog lists the producer. If not, it is forgotten when its attempt ends.
    listed: bool,
    /// `None` if the producer is listed but not accepted.
    link: Option<ProducerLink>,
    failures: u32,
    /// See [`Candidate::is_reached`].
    is_reached: bool,
    cost: Cost,
    /// A random tie-breaker, which spreads consumers over producers of equal cost.
    tie_breaker: u64,
}

#[derive(Debug)]
enum ProducerLink {
    Standby,
    Connecting(AttemptId),
    Waiting(AttemptId),
    Subscribed {
        attempt: AttemptId,
        since: Instant,
    },
    Leaving {
        attempt: AttemptId,
        until: Instant,
    },
    BackingOff {
        until: Instant,
        refusal: Option<SubscriptionRefusal>,
    },
}

/// The state machine of one consumer. See the [module](self).
#[derive(Debug)]
pub struct ConsumerMachine {
    config: Config,
    rng: ChaCha8Rng,
    producers: BTreeMap<PeerId, Producer>,
    /// The producers on standby.
    standby: BTreeSet<PeerId>,
    suspects: BTreeSet<PeerId>,
    attempts: BTreeMap<AttemptId, PeerId>,
    /// Cancelled attempts whose final position has not been reported yet.
    leaving: BTreeMap<AttemptId, PeerId>,
    /// The position in each producer's sequence, including departed producers, which may return.
    /// The number orders the entries by recency.
    positions: BTreeMap<PeerId, (ProducerPosition, u64)>,
    /// For each unanswered attempt to resume, the producer run that the attempt requested.
    resuming: BTreeMap<AttemptId, ProducerInstance>,
    /// The time at which each backoff ends, and the deadline by which each replaced producer must
    /// have sent its queued messages.
    deadlines: BTreeSet<(Instant, PeerId)>,
    /// The time of the next review, if there are alternative producers.
    review_at: Option<Instant>,
    /// The switch that the last review proposed: the best standby producer, and the active producer
    /// that it would replace.
    better: Option<(PeerId, PeerId)>,
    /// Whether the active producers were chosen before some round-trip time was known.
    is_provisional: bool,
    /// The selected producers that have not answered yet, each with its [`ANSWER_TIMEOUT`].
    unanswered: BTreeMap<PeerId, Instant>,
    invitations: BTreeMap<PeerId, PendingInvitation>,
    next_attempt: u64,
    closed: bool,
    outputs: VecDeque<Output>,
}

impl ConsumerMachine {
    /// Creates a consumer without any producers.
    #[must_use]
    pub fn new(config: Config, rng: ChaCha8Rng) -> Self {
        let positions = match &config.start {
            Start::After(position) => {
                let by_producer = position.by_producer().iter();
                by_producer
                    .map(|(peer, position)| (*peer, (*position, 0)))
                    .collect()
            }
            Start::Now | Start::Last(_) | Start::Oldest | Start::Offset(_) => BTreeMap::new(),
        };
        Self {
            config,
            rng,
            producers: BTreeMap::new(),
            standby: BTreeSet::new(),
            suspects: BTreeSet::new(),
            attempts: BTreeMap::new(),
            leaving: BTreeMap::new(),
            positions,
            resuming: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            review_at: None,
            better: None,
            is_provisional: false,
            unanswered: BTreeMap::new(),
            invitations: BTreeMap::new(),
            next_attempt: 0,
            closed: false,
            outputs: VecDeque::new(),
        }
    }

    /// Returns the state of each producer that is listed and accepted, or still subscribed.
    pub fn producers(&self) -> impl Iterator<Item = (PeerId, State)> + '_ {
        let peers = self.producers.keys().copied();
        peers.filter_map(|peer| Some((peer, self.state(&peer)?)))
    }

    /// Returns the state of `peer`, or `None` if it is unknown or not accepted.
    #[must_use]
    pub fn state(&self, peer: &PeerId) -> Option<State> {
        Some(match self.producers.get(peer)?.link.as_ref()? {
            ProducerLink::Standby => State::Standby,
            ProducerLink::Connecting(_) => State::Connecting,
            ProducerLink::Waiting(_) => State::Waiting,
            ProducerLink::Subscribed { .. } => State::Subscribed,
            ProducerLink::Leaving { .. } => State::Leaving,
            ProducerLink::BackingOff { until, refusal } => State::BackingOff {
                until: *until,
                refusal: refusal.clone(),
            },
        })
    }

    /// Returns whether a selected producer that is not among `suspects` is still expected to
    /// answer.
    #[must_use]
    pub fn awaits_answer(&self, suspects: &BTreeSet<PeerId>) -> bool {
        self.unanswered.keys().any(|peer| !suspects.contains(peer))
    }

    /// Returns the producers that the failure detector must watch. Watching an idle subscription
    /// costs traffic, so the set is empty unless a spare producer could replace a failed one.
    #[must_use]
    pub fn watched(&self) -> BTreeSet<PeerId> {
        if self.producers.len() > self.max_producers() {
            self.attempts.values().copied().collect()
        } else {
            BTreeSet::new()
        }
    }

    /// Handles a producer that the catalog no longer lists.
    fn unlisted(&mut self, peer: PeerId) {
        let Some(producer) = self.producers.get_mut(&peer) else {
            return;
        };
        producer.listed = false;
        // Safety: do not cancel an attempt that may still deliver messages. Gossip and
        // subscriptions use different connections, so the catalog update can overtake the
        // producer's reply and the messages that follow it. Only the subscription's own stream
        // shows whether the producer accepted the request and what it sent.
        let may_deliver = if mutant!(self.config, PendingSubscriptionCancelled) {
            matches!(
                producer.link,
                Some(ProducerLink::Subscribed { .. } | ProducerLink::Leaving { .. })
            )
        } else {
            producer
                .link
                .as_ref()
                .is_some_and(ProducerLink::may_deliver)
        };
        if !may_deliver {
            self.forget(peer);
        }
    }

    /// Cancels any attempt with `peer` and removes the producer.
    fn forget(&mut self, peer: PeerId) {
        self.leave(peer);
        self.producers.remove(&peer);
    }

    fn listed(&mut self, candidate: Candidate) {
        let Candidate {
            peer,
            version,
            accepted,
            is_reached,
            cost,
        } = candidate;
        let tie_breaker = &mut self.rng;
        let producer = self.producers.entry(peer).or_insert_with(|| Producer {
            version,
            listed: true,
            link: None,
            failures: 0,
            is_reached,
            cost: Cost::default(),
            tie_breaker: tie_breaker.random(),
        });
        let restarted = producer.version.run != version.run;
        producer.version = version;
        producer.listed = true;
        producer.is_reached = is_reached;
        self.is_provisional |= cost.is_measured() && !producer.cost.is_measured();
        producer.cost = cost;
        if !accepted {
            self.leave(peer);
        } else if self.should_try(peer, restarted) {
            self.set_link(peer, Some(ProducerLink::Standby));
        }
    }

    /// Returns whether the consumer should subscribe to an accepted producer now. This is the case
    /// if the producer is new, or if it has restarted while the consumer was backing off.
    fn should_try(&self, peer: PeerId, restarted: bool) -> bool {
        match self.producers.get(&peer).map(|producer| &producer.link) {
            Some(None) => true,
            Some(Some(ProducerLink::BackingOff { .. })) => restarted,
            Some(Some(
                ProducerLink::Standby
                | ProducerLink::Connecting(_)
                | ProducerLink::Waiting(_)
                | ProducerLink::Subscribed { .. }
                | ProducerLink::Leaving { .. },
            ))
            | None => false,
        }
    }

    fn max_producers(&self) -> usize {
        self.config
            .max_producers
            .map_or(usize::MAX, |max| max.max(1))
    }

    /// Subscribes to the best standby producers until the producer limit is reached.
    fn fill(&mut self, now: Instant) {
        let wanted = match self.config.max_producers {
            // Avoid counting the producers, which takes linear time.
            None => Some(usize::MAX),
            Some(_) => self.max_producers().checked_sub(self.used().count()),
        };
        let Some(mut wanted) = wanted else {
            return;
        };
        // Skip producers whose previous subscription has not reported its final position yet,
        // because the new subscription must resume at that position.
        let standby = self.standby.iter().copied();
        let mut standby: Vec<PeerId> = standby.filter(|peer| !self.is_leaving(peer)).collect();
        if wanted > 0 && standby.len() > wanted {
            standby.sort_by(|one, other| self.prefer(one, other));
            // Liveness: any member can announce producers that do not exist. Once one such producer
            // has failed, the others must not precede a producer that is known to exist.
            let is_false = |(peer, it): (&PeerId, &Producer)| {
                !it.is_reached && (it.failures > 0 || self.suspects.contains(peer))
            };
            if self.producers.iter().any(is_false) {
                let is_reached = |peer| self.producers.get(&peer).is_some_and(|it| it.is_reached);
                standby.sort_by_key(|peer| (self.suspects.contains(peer), !is_reached(*peer)));
            }
        }
        for peer in standby {
            if wanted == 0 {
                break;
            }
            wanted -= usize::from(!self.suspects.contains(&peer));
            self.connect(now, peer);
        }
        let has_cost = |peer| {
            let producer: Option<&Producer> = self.producers.get(peer);
            producer.is_some_and(|producer| !producer.cost.0.is_empty())
        };
        let can_choose = !self.attempts.is_empty() && self.standby.iter().any(has_cost);
        self.review_at = match self.review_at {
            _ if !can_choose => None,
            None => Some(now + REVIEW_INTERVAL),
            at => at,
        };
    }

    /// Returns whether a cancelled subscription to `peer` has not reported its final position yet.
    fn is_leaving(&self, peer: &PeerId) -> bool {
        self.leaving.values().any(|leaving| leaving == peer)
    }

    /// Returns the producers that count towards the limit. Waiting, closing and suspected producers
    /// do not count.
    fn used(&self) -> impl Iterator<Item = PeerId> {
        self.attempts.values().copied().filter(|peer| {
            self.producers.get(peer).is_some_and(|producer| {
                let link = producer.link.as_ref();
                producer.listed
                    && !self.suspects.contains(peer)
                    && matches!(
                        link,
                        Some(ProducerLink::Connecting(_) | ProducerLink::Subscribed { .. })
                    )
            })
        })
    }

    fn prefer(&self, one: &PeerId, other: &PeerId) -> std::cmp::Ordering {
        match (self.producers.get(one), self.producers.get(other)) {
            (Some(first), Some(second)) => {
                let order = self
                    .suspects
                    .contains(one)
                    .cmp(&self.suspects.contains(other));
                let order = order.then_with(|| first.cost.compare(&second.cost));
                order.then(first.tie_breaker.cmp(&second.tie_breaker))
            }
            _ => one.cmp(other),
        }
    }

    /// Updates the costs of the producers. Switches to a standby producer if it has clearly beaten
    /// the same active producer in both this review and the previous one.
    fn reviewed(&mut self, now: Instant, costs: BTreeMap<PeerId, Cost>) {
        for (peer, cost) in costs {
            if let Some(producer) = self.producers.get_mut(&peer) {
                producer.cost = cost;
            }
        }
        let before = self.better.take();
        match self.improvement().filter(|_| !self.is_connecting()) {
            // The limit is exceeded by one until the new subscription is accepted.
            Some((best, worst)) if before == Some((best, worst)) => self.connect(now, best),
            better => self.better = better,
        }
    }

    /// Replaces the producers that were chosen without measurements, one at a time.
    fn replace_provisional(&mut self, now: Instant) {
        if self.is_provisional && !self.is_connecting() {
            match self.improvement() {
                Some((best, _)) if self.is_leaving(&best) => {}
                Some((best, _)) => self.connect(now, best),
                None => self.is_provisional = false,
            }
        }
    }

    /// Returns the best standby producer and the worst active one, if a switch is justified.
    fn improvement(&self) -> Option<(PeerId, PeerId)> {
        let worst = self.used().max_by(|one, other| self.prefer(one, other))?;
        let standby = self.standby.iter().filter(|it| !self.suspects.contains(it));
        let best = *standby.min_by(|one, other| self.prefer(one, other))?;
        let cost = |peer| self.producers.get(&peer).map(|producer| &producer.cost);
        cost(best)?
            .is_clearly_below(cost(worst)?)
            .then_some((best, worst))
    }

    fn is_connecting(&self) -> bool {
        self.used().any(|peer| !self.is_subscribed(&peer))
    }

    fn is_subscribed(&self, peer: &PeerId) -> bool {
        let link = self
            .producers
            .get(peer)
            .and_then(|producer| producer.link.as_ref());
        matches!(link, Some(ProducerLink::Subscribed { .. }))
    }

    /// Leaves the worst producers if there are more subscriptions than the limit.
    fn leave_surplus(&mut self, now: Instant) {
        if self.config.max_producers.is_none() {
            return;
        }
        let mut subscribed: Vec<PeerId> = self
            .used()
            .filter(|peer| self.is_subscribed(peer))
            .collect();
        let max = self.max_producers();
        if subscribed.len() <= max {
            return;
        }
        subscribed.sort_by(|one, other| self.prefer(one, other));
        for peer in subscribed.split_off(max) {
            let link = self
                .producers
                .get(&peer)
                .and_then(|producer| producer.link.as_ref());
            if let Some(attempt) = link.and_then(ProducerLink::attempt) {
                let until = now + LEAVE_TIMEOUT;
                self.set_link(peer, Some(ProducerLink::Leaving { attempt, until }));
                self.outputs.push_back(Output::Leave(attempt));
            }
        }
    }

    fn connect(&mut self, now: Instant, peer: PeerId) {
        // A retry is not awaited, because the producer has already had its time.
        if self.producers.get(&peer).is_some_and(|it| it.failures == 0) {
            self.unanswered.insert(peer, now + ANSWER_TIMEOUT);
        }
        if let Some(invitation) = self.invitations.get_mut(&peer) {
            invitation.is_attempted = true;
        }
        let attempt = AttemptId(self.next_attempt);
        self.next_attempt += 1;
        self.set_link(peer, Some(ProducerLink::Connecting(attempt)));
        // Resume after the previous subscription regardless of the configured start, so that the
        // messages in between are not lost.
        let start_at = match (self.config.state, self.positions.get(&peer)) {
            (Some(state), _) => StartAt::State(state),
            (None, Some(&(position, _))) => StartAt::At(position),
            (None, None) => self.config.start.initial_position(),
        };
        if let StartAt::At(position) = start_at {
            self.resuming.insert(attempt, position.instance);
        }
        self.outputs.push_back(Output::Subscribe {
            attempt,
            peer,
            start_at,
        });
    }

    /// Cancels any attempt or subscription with `peer`.
    fn leave(&mut self, peer: PeerId) {
        match self.set_link(peer, None) {
            Some(ProducerLink::Connecting(attempt) | ProducerLink::Waiting(attempt)) => {
                // Wait for the worker to report the final position, even though the attempt is not
                // known to be subscribed. The subscription may have started without the worker
                // having reported it yet.
                self.leaving.insert(attempt, peer);
                self.outputs.push_back(Output::Unsubscribe(attempt));
            }
            Some(
                ProducerLink::Subscribed { attempt, .. } | ProducerLink::Leaving { attempt, .. },
            ) => {
                self.leaving.insert(attempt, peer);
                self.outputs.push_back(Output::Unsubscribe(attempt));
                self.outputs
                    .push_back(Output::Event(Event::Unsubscribed { peer, reason: None }));
            }
            Some(ProducerLink::Standby | ProducerLink::BackingOff { .. }) | None => {}
        }
    }

    /// Schedules a retry after an attempt has ended, unless the catalog no longer lists `peer`.
    fn back_off(&mut self, now: Instant, peer: PeerId, refusal: Option<SubscriptionRefusal>) {
        let Some(producer) = self.producers.get_mut(&peer) else {
            return;
        };
        if !producer.listed {
            self.set_link(peer, None);
            self.producers.remove(&peer);
            return;
        }
        producer.failures = match refusal {
            // A mismatch of the schemas or types is not transient, so use the maximum delay.
            Some(
                SubscriptionRefusal::IncompatibleSchema | SubscriptionRefusal::TypeDiffers { .. },
            ) => u32::MAX,
            _ => producer.failures.saturating_add(1),
        };
        let until = now + self.config.backoff.delay(producer.failures, &mut self.rng);
        self.set_link(peer, Some(ProducerLink::BackingOff { until, refusal }));
    }

    /// Replaces the link to `peer` and updates the indexes. All link changes must use this method.
    fn set_link(&mut self, peer: PeerId, link: Option<ProducerLink>) -> Option<ProducerLink> {
        let producer = self.producers.get_mut(&peer)?;
        let previous = std::mem::replace(&mut producer.link, link);
        if let Some(previous) = &previous {
            if let Some(attempt) = previous.attempt() {
                self.attempts.remove(&attempt);
            }
            if let Some(deadline) = previous.deadline() {
                self.deadlines.remove(&(deadline, peer));
            }
            if matches!(previous, ProducerLink::Standby) {
                self.standby.remove(&peer);
            }
        }
        if let Some(link) = &producer.link {
            if let Some(attempt) = link.attempt() {
                self.attempts.insert(attempt, peer);
            }
            if let Some(deadline) = link.deadline() {
                self.deadlines.insert((deadline, peer));
            }
            if matches!(link, ProducerLink::Standby) {
                self.standby.insert(peer);
            }
        }
        // An attempt that has failed without an answer is retried, and is therefore still awaited.
        if !matches!(
            producer.link,
            Some(
                ProducerLink::Standby
                    | ProducerLink::Connecting(_)
                    | ProducerLink::BackingOff { refusal: None, .. }
            )
        ) {
            self.unanswered.remove(&peer);
        }
        self.outputs.push_back(Output::Changed(peer));
        previous
    }

    fn waiting(&mut self, attempt: AttemptId, max: u64) {
        if let Some(&peer) = self.attempts.get(&attempt) {
            self.set_link(peer, Some(ProducerLink::Waiting(attempt)));
            self.outputs
                .push_back(Output::Event(Event::Waiting { peer, max }));
        }
    }

    fn subscribed(
        &mut self,
        now: Instant,
        attempt: AttemptId,
        accepted: ProducerPosition,
        age: Duration,
    ) {
        let Some(&peer) = self.attempts.get(&attempt) else {
            return;
        };
        // A consumer of all producers expects every message that is sent after its creation. A view
        // receives the earlier messages in a snapshot.
        let expects_all = self.config.max_producers.is_none() && self.config.state.is_none();
        if expects_all && age <= now.since(self.config.created_at) {
            let first = ProducerPosition {
                next: 0,
                ..accepted
            };
            self.positions.entry(peer).or_insert((first, 0));
        }
        let missing = self.record_start(peer, accepted);
        self.set_link(
            peer,
            Some(ProducerLink::Subscribed {
                attempt,
                since: now,
            }),
        );
        self.outputs
            .push_back(Output::Event(Event::Subscribed { peer }));
        self.check_history(attempt, peer, Some(accepted.instance));
        self.missing(peer, missing);
    }

    fn lost(
        &mut self,
        now: Instant,
        attempt: AttemptId,
        span: Option<Span>,
        code: Option<CloseCode>,
    ) {
        if let Some(&peer) = self.leaving.get(&attempt).or(self.attempts.get(&attempt)) {
            self.check_history(attempt, peer, span.map(|span| span.accepted.instance));
        }
        if let Some(peer) = self.leaving.remove(&attempt) {
            self.record_end(peer, span);
            return;
        }
        let Some(&peer) = self.attempts.get(&attempt) else {
            return;
        };
        self.record_end(peer, span);
        let Some(producer) = self.producers.get_mut(&peer) else {
            return;
        };
        let listed = producer.listed;
        let mut failed = true;
        match producer.link {
            Some(ProducerLink::Subscribed { since, .. }) => {
                // Reset the backoff only after a long-lived subscription. Otherwise a producer that
                // repeatedly accepts and disconnects would be retried at the shortest delay.
                if now.since(since) >= self.config.backoff.max() {
                    producer.failures = 0;
                }
                let reason = code.map(UnsubscribeReason::of);
                self.outputs
                    .push_back(Output::Event(Event::Unsubscribed { peer, reason }));
            }
            Some(ProducerLink::Leaving { .. }) => {
                // The consumer requested the end.
                failed = false;
                let reason = None;
                self.outputs
                    .push_back(Output::Event(Event::Unsubscribed { peer, reason }));
            }
            _ => {}
        }
        if failed || !listed {
            self.back_off(now, peer, None);
        } else {
            self.set_link(peer, Some(ProducerLink::Standby));
        }
    }
}

impl ProducerLink {
    /// Returns whether messages can still arrive on this link without a new request.
    const fn may_deliver(&self) -> bool {
        match self {
            Self::Connecting(_)
            | Self::Waiting(_)
            | Self::Subscribed { .. }
            | Self::Leaving { .. } => true,
            Self::Standby | Self::BackingOff { .. } => false,
        }
    }

    const fn attempt(&self) -> Option<AttemptId> {
        match self {
            Self::Connecting(attempt)
            | Self::Waiting(attempt)
            | Self::Subscribed { attempt, .. }
            | Self::Leaving { attempt, .. } => Some(*attempt),
            Self::Standby | Self::BackingOff { .. } => None,
        }
    }

    const fn deadline(&self) -> Option<Instant> {
        match self {
            Self::BackingOff { until, .. } | Self::Leaving { until, .. } => Some(*until),
            Self::Standby | Self::Connecting(_) | Self::Waiting(_) | Self::Subscribed { .. } => {
                None
            }
        }
    }
}

impl smalti_base::Machine for ConsumerMachine {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        if self.closed {
            return;
        }
        match input {
            Input::CatalogChanged {
                listed,
                unlisted,
                far,
            } => {
                unlisted.into_iter().for_each(|peer| self.unlisted(peer));
                far.into_iter().for_each(|peer| self.forget(peer));
                listed
                    .into_iter()
                    .for_each(|candidate| self.listed(candidate));
            }
            Input::Reviewed(costs) => self.reviewed(now, costs),
            Input::Suspects(suspects) => self.suspects = suspects,
            Input::LocalChanged => {
                let refused: Vec<PeerId> = self
                    .producers
                    .iter()
                    .filter(|(_, producer)| {
                        matches!(
                            producer.link,
                            Some(ProducerLink::BackingOff {
                                refusal: Some(SubscriptionRefusal::Rejected),
                                ..
                            })
                        )
                    })
                    .map(|(&peer, _)| peer)
                    .collect();
                for peer in refused {
                    self.set_link(peer, Some(ProducerLink::Standby));
                }
            }
            Input::Invited { peer, instance } => {
                let invitation = PendingInvitation {
                    instance,
                    is_attempted: false,
                    drained: None,
                };
                self.invitations.insert(peer, invitation);
            }
            Input::Connected(attempt) => {
                // A distant producer needs several round trips, but is not unresponsive.
                let peer = self.attempts.get(&attempt);
                if let Some(until) = peer.and_then(|peer| self.unanswered.get_mut(peer)) {
                    *until = now + ANSWER_TIMEOUT;
                }
            }
            Input::Waiting { attempt, max } => self.waiting(attempt, max),
            Input::Subscribed {
                attempt,
                accepted,
                age,
            } => self.subscribed(now, attempt, accepted, age),
            Input::Live(attempt) => {
                if let Some(&peer) = self.attempts.get(&attempt) {
                    self.outputs.push_back(Output::Event(Event::Live { peer }));
                }
            }
            Input::Refused { attempt, refusal } => {
                if let Some(&peer) = self.attempts.get(&attempt) {
                    self.resuming.remove(&attempt);
                    let event = Event::Refused {
                        peer,
                        refusal: refusal.clone(),
                    };
                    self.outputs.push_back(Output::Event(event));
                    self.back_off(now, peer, Some(refusal));
                }
            }
            Input::Lost {
                attempt,
                span,
                code,
            } => self.lost(now, attempt, span, code),
            Input::Missing { attempt, messages } => {
                if let Some(&peer) = self.attempts.get(&attempt) {
                    self.missing(peer, messages);
                }
            }
            Input::Close => {
                self.closed = true;
                let all: Vec<PeerId> = self.producers.keys().copied().collect();
                for peer in all {
                    self.leave(peer);
                }
                self.producers.clear();
                self.review_at = None;
                return;
            }
        }
        // The limit can be exceeded even without a new subscription, because a closing producer
        // counts again if the catalog lists it again.
        self.leave_surplus(now);
        self.follow_invitations();
        self.fill(now);
        self.replace_provisional(now);
        self.answer_invitations();
    }

    fn handle_timeout(&mut self, now: Instant) {
        // The loop terminates because each iteration removes a deadline and adds none.
        while let Some(&(until, peer)) = self.deadlines.first()
            && until <= now
        {
            let link = self
                .producers
                .get(&peer)
                .and_then(|producer| producer.link.as_ref());
            if matches!(link, Some(ProducerLink::Leaving { .. })) {
                self.leave(peer);
            }
            if self
                .producers
                .get(&peer)
                .is_some_and(|producer| producer.listed)
            {
                self.set_link(peer, Some(ProducerLink::Standby));
            } else {
                self.producers.remove(&peer);
            }
        }
        let expired = self.unanswered.iter().filter(|(_, until)| **until <= now);
        self.outputs
            .extend(expired.map(|(peer, _)| Output::Changed(*peer)));
        self.unanswered.retain(|_, until| *until > now);
        if self.review_at.is_some_and(|at| at <= now) {
            self.review_at = Some(now + REVIEW_INTERVAL);
            self.outputs.push_back(Output::Review);
        }
        self.fill(now);
        self.answer_invitations();
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let deadline = self.deadlines.first().map(|&(until, _)| until);
        let deadline = deadline.map(|until| (until, "subscribe again"));
        let review = self.review_at.map(|at| (at, "look for better producers"));
        let answers = self.unanswered.values().map(|until| (*until, "answer"));
        deadline.into_iter().chain(review).chain(answers).min()
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn check_invariants(&self) {
        let links = || {
            self.producers
                .iter()
                .filter_map(|(peer, p)| Some((*peer, p.link.as_ref()?)))
        };
        let attempts: BTreeMap<AttemptId, PeerId> = links()
            .filter_map(|(peer, link)| Some((link.attempt()?, peer)))
            .collect();
        assert_eq!(
            attempts, self.attempts,
            "each attempt belongs to one producer"
        );
        let deadlines: BTreeSet<(Instant, PeerId)> = links()
            .filter_map(|(peer, link)| Some((link.deadline()?, peer)))
            .collect();
        assert_eq!(deadlines, self.deadlines, "each backoff has a deadline");
        assert!(
            self.positions.len() <= POSITIONS_MAX.max(self.producers.len() + 1),
            "memory is bounded"
        );
        assert!(
            self.producers
                .values()
                .all(|it| it.listed || it.link.as_ref().is_some_and(ProducerLink::may_deliver)),
            "an unlisted producer is retained only while it can deliver messages"
        );
        assert!(
            links()
                .filter(|(_, link)| matches!(link, ProducerLink::Standby))
                .map(|(peer, _)| peer)
                .eq(self.standby.iter().copied()),
            "the standby index matches the links"
        );
        let subscribed = self.used().filter(|peer| self.is_subscribed(peer)).count();
        assert!(
            subscribed <= self.max_producers(),
            "subscriptions do not exceed the producer limit"
        );
        assert!(
            self.standby.iter().all(|peer| self.is_leaving(peer))
                || self.used().count() >= self.max_producers(),
            "no producer is on standby while the consumer is below its limit"
        );
        assert!(
            !self.closed || self.producers.is_empty(),
            "a closed consumer has no producers"
        );
    }
}
