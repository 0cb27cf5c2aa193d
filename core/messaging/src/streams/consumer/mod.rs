//! The consumer's side: which producers to subscribe to, and when to try again.
//!
//! The worker hands in the producers that the catalog names, each with the verdict of the application's
//! predicates, and what becomes of each attempt. The machine keeps one subscription to each producer that
//! is named and accepted, or to the best so many of them, and none to any other. For each producer:
//!
//! ```text
//!                            +--> Waiting --+
//!               it is wanted |              | Subscribed
//!   named --> Standby --> Connecting -------+------> Subscribed --> Leaving
//!               ^  ^         |                           |   a better one |
//!      the time |  |         | Refused, Lost        Lost |  is subscribed |
//!      has come |  |         v                           |                |
//!               |  +-------------------------------------|----------------+
//!               +------- BackingOff <--------------------+       Lost
//! ```
//!
//! Where a consumer wants no more than so many producers, it takes those of the lowest [`Cost`]. It goes over to
//! another one only where that has been better by a margin twice in a row, when it looks from time to time; it
//! subscribes there before it leaves the one it had, and lets that send what it has taken in by then. A producer that
//! is lost, or lets it wait, is replaced at once.
//!
//! If the predicates no longer accept a producer, the consumer unsubscribes immediately. If the
//! catalog no longer lists a producer, the producer is closing. A subscription to it, or a request
//! that it may already have accepted, then continues until the producer ends it, and is not
//! retried.
//!
//! The consumer remembers its position in each producer's sequence. The next subscription resumes
//! at that position, and messages that are no longer available are reported as missing, even if
//! the producer has restarted. A producer that knows the position accepts the subscription in the
//! same run. If it accepts in another run, the consumer reports that the history is lost.

mod cost;
mod positions;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub use cost::{Cost, Part};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::{Digest, PeerId};
use smalti_base::mutant;
use smalti_base::schema::Difference;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::CloseCode;
use smalti_discovery::EntryVersion;

use super::history::Start;
use super::{Backoff, Beginning, Place, ProducerInstance, SubscriptionRefusal};

/// The most producers whose place in the sequence is kept after they are gone.
const SEEN_MAX: usize = 4_096;
/// How often a consumer that wants only some of the producers looks for better ones.
pub const REVIEW_EVERY: Duration = Duration::from_secs(5);
/// How long a producer that is left is given to send what it has taken in.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// How a consumer chooses and asks.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Config {
    /// When a producer that has failed or refused is asked again.
    pub backoff: Backoff,
    /// The most producers to subscribe to; `None`, which is the default, for all. Zero counts as one.
    pub max_producers: Option<usize>,
    /// Where to begin with a producer that is met for the first time. Default: now.
    pub start: Start,
    /// The state to ask for, by the fingerprint of its type, where it is that which is wanted.
    pub state: Option<Digest>,
    /// The rule that it breaks.
    #[cfg(feature = "testing")]
    pub mutant: Option<smalti_base::Mutant>,
}

/// A peer that produces the stream, as the catalog has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The peer.
    pub peer: PeerId,
    /// Which of its entries names the stream.
    pub version: EntryVersion,
    /// Whether the application's predicates accept it.
    pub accepted: bool,
    /// What speaks against it.
    pub cost: Cost,
}

/// Names one attempt to subscribe, and the subscription that comes of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AttemptId(pub u64);

/// The part of a producer's sequence that a subscription has received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The run in which the producer accepted the subscription.
    pub first_run: ProducerInstance,
    /// The start of the subscription within its latest run.
    pub accepted: Place,
    /// The message that was due when it ended.
    pub next: u64,
}

/// What can happen to a consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// What the catalog says of some peers has changed.
    CatalogChanged {
        /// Peers that produce the stream now.
        named: Vec<Candidate>,
        /// Peers that do not, any more.
        gone: Vec<PeerId>,
        /// Peers that are too far away, whatever they produce.
        far: Vec<PeerId>,
    },
    /// What speaks against each producer now: the answer to [`Output::Review`].
    Reviewed(BTreeMap<PeerId, Cost>),
    /// The peers that the failure detector suspects now. A suspected producer stays subscribed, but
    /// does not count towards [`max_producers`](Config::max_producers), so a standby takes over.
    Suspects(BTreeSet<PeerId>),
    /// This node's own entry has changed: a producer that refused it may accept it now.
    LocalChanged,
    /// A producer has no place free, and lets the consumer wait for one.
    Waiting {
        /// The attempt.
        attempt: AttemptId,
        /// The most consumers that it may have.
        max: u64,
    },
    /// A producer has accepted.
    Subscribed {
        /// The attempt.
        attempt: AttemptId,
        /// Where the subscription begins.
        accepted: Place,
    },
    /// All that a producer had kept for the consumer has arrived.
    Live(AttemptId),
    /// The messages that follow are of another life of the producer. What is missing before them is told apart.
    Entered {
        /// The attempt.
        attempt: AttemptId,
        /// Where it goes on.
        place: Place,
    },
    /// A producer has refused.
    Refused {
        /// The attempt.
        attempt: AttemptId,
        /// Why.
        refusal: SubscriptionRefusal,
    },
    /// The producer's messages are of a type that cannot be read here. The attempt goes on, so that the producer knows of this
    /// consumer, until it is lost or given up.
    Unreadable {
        /// The attempt.
        attempt: AttemptId,
        /// Where the types differ.
        difference: Difference,
    },
    /// Some of the producer's messages cannot be read here. The attempt goes on.
    Differs {
        /// The attempt.
        attempt: AttemptId,
        /// Where the types differ.
        difference: Difference,
    },
    /// An attempt has failed, or its subscription has ended. A subscription that was given up
    /// ([`Output::Unsubscribe`]) ends with this too, before any other input.
    Lost {
        /// The attempt.
        attempt: AttemptId,
        /// Where the subscription began and ended, whether or not it was told that it has begun;
        /// `None` where it had not.
        span: Option<Span>,
        /// The producer's code, where it has ended the subscription.
        code: Option<CloseCode>,
    },
    /// Messages are missing within a subscription.
    Missing {
        /// The attempt.
        attempt: AttemptId,
        /// How many.
        messages: u64,
    },
    /// The application has dropped the consumer, or the node shuts down.
    Close,
}

/// What a consumer wants done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Subscribe to a producer.
    Subscribe {
        /// The name of the attempt, never used before.
        attempt: AttemptId,
        /// The producer.
        peer: PeerId,
        /// Where the subscription is to begin.
        beginning: Beginning,
    },
    /// Give up an attempt, or end its subscription.
    Unsubscribe(AttemptId),
    /// Ask the producer to end a subscription once it has sent what it has taken in so far.
    Leave(AttemptId),
    /// Say what speaks against each producer, with [`Input::Reviewed`].
    Review,
    /// Where the consumer stands with this producer is not what it was.
    Changed(PeerId),
    /// Tell the application.
    Event(Event),
}

/// What an application may want to know of its consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// Messages of a producer will arrive.
    Subscribed {
        /// The producer.
        peer: PeerId,
    },
    /// All that the producer had kept for this consumer has arrived at this node, or it keeps nothing: what comes now is new. Some of it may still wait to be taken. It is told after each
    /// subscription that was to begin in the past: all but the first to a producer, where the consumer starts with `Now`.
    Live {
        /// The producer.
        peer: PeerId,
    },
    /// No more messages of a producer will arrive, for now at least.
    Unsubscribed {
        /// The producer.
        peer: PeerId,
        /// The producer's code, where it has ended the subscription.
        code: Option<CloseCode>,
    },
    /// A producer has no place free. The consumer waits for one there, in turn with others.
    Waiting {
        /// The producer.
        peer: PeerId,
        /// The most consumers that it may have.
        max: u64,
    },
    /// A producer has refused this consumer. It will be asked again, later and later.
    Refused {
        /// The producer.
        peer: PeerId,
        /// Why.
        refusal: SubscriptionRefusal,
    },
    /// The producer's messages are of another type, of which this consumer can read a part. Others are passed over, and counted as
    /// missing.
    SchemaDiffers {
        /// The producer.
        peer: PeerId,
        /// The schema difference. `remote` describes the producer's type.
        difference: Difference,
    },
    /// Messages of a producer are missing: it has sent them while this consumer was not subscribed, or was too
    /// slow, or they cannot be decoded. Where a producer has restarted, what it sent since is counted, and what was
    /// missing of its earlier life when that ended cannot be.
    ///
    /// Messages that the consumer's criteria pass over are not missing. What was sent while it was not subscribed is
    /// counted whether or not its criteria would have chosen it: nobody has asked them. So is what they passed over
    /// right before a subscription ended, since a producer says that something was passed over with the next message that
    /// is not.
    Lagged {
        /// The producer.
        peer: PeerId,
        /// How many messages are missing.
        messages: u64,
    },
    /// The consumer's position belongs to a history that the producer no longer has.
    ///
    /// The producer was restarted or rebuilt without a durable history, or the durable history was
    /// deleted or has expired. Any messages that followed the position in that history are lost,
    /// and their number is unknown. The consumer continues with the oldest message that the
    /// producer retains, and receives no message twice.
    HistoryLost {
        /// The producer.
        peer: PeerId,
    },
}

/// Where a consumer stands with one producer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// It is not asked, since there are enough others.
    Standby,
    /// It is being asked.
    Connecting,
    /// It has no place free, and has let the consumer wait for one.
    Waiting,
    /// Its messages arrive.
    Subscribed,
    /// Its last messages arrive: it was asked to end the subscription, since there are better ones.
    Leaving,
    /// It could not be reached, has ended the subscription, or has refused: it is asked again at `until`.
    BackingOff {
        /// When it is asked again.
        until: Instant,
        /// Why it has refused, where it has.
        refusal: Option<SubscriptionRefusal>,
    },
    /// Its messages are of a type that cannot be read here.
    Incompatible(Difference),
}

#[derive(Debug)]
struct Producer {
    version: EntryVersion,
    /// Whether the catalog lists the producer. If not, it is forgotten when its attempt ends.
    named: bool,
    /// `None` where it is named, but not accepted.
    link: Option<Link>,
    failures: u32,
    cost: Cost,
    /// Drawn at random, so that consumers to whom producers are equal do not all choose the same.
    lot: u64,
}

#[derive(Debug)]
enum Link {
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
    Incompatible {
        attempt: AttemptId,
        difference: Difference,
    },
}

/// The machine of one consumer. See the [module](self).
#[derive(Debug)]
pub struct Machine {
    config: Config,
    rng: ChaCha8Rng,
    producers: BTreeMap<PeerId, Producer>,
    /// Those on standby.
    standby: BTreeSet<PeerId>,
    suspects: BTreeSet<PeerId>,
    attempts: BTreeMap<AttemptId, PeerId>,
    /// Subscriptions that were given up, and where they ended is not known yet.
    leaving: BTreeMap<AttemptId, PeerId>,
    /// What was received of whom, also of producers that are gone: they may come back.
    /// The number says which was met last.
    seen: BTreeMap<PeerId, (Place, u64)>,
    /// The requested run of each resuming attempt that the producer has not answered yet.
    resuming: BTreeMap<AttemptId, ProducerInstance>,
    /// The ends of all back-offs, and when those who are left have to have ended.
    deadlines: BTreeSet<(Instant, PeerId)>,
    /// When to look for better producers, where there are any to choose from.
    review_at: Option<Instant>,
    /// Which peer was found to be better than which in the last review.
    better: Option<(PeerId, PeerId)>,
    next_attempt: u64,
    closed: bool,
    outputs: VecDeque<Output>,
}

impl Machine {
    /// A consumer which knows of no producer yet.
    #[must_use]
    pub fn new(config: Config, rng: ChaCha8Rng) -> Self {
        let seen = match &config.start {
            Start::After(position) => {
                let places = position.places().iter();
                places.map(|(peer, place)| (*peer, (*place, 0))).collect()
            }
            Start::Now | Start::Last(_) | Start::Oldest => BTreeMap::new(),
        };
        Self {
            config,
            rng,
            producers: BTreeMap::new(),
            standby: BTreeSet::new(),
            suspects: BTreeSet::new(),
            attempts: BTreeMap::new(),
            leaving: BTreeMap::new(),
            seen,
            resuming: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            review_at: None,
            better: None,
            next_attempt: 0,
            closed: false,
            outputs: VecDeque::new(),
        }
    }

    /// The producers that are named and accepted, or subscribed to, and where the consumer stands with each.
    pub fn producers(&self) -> impl Iterator<Item = (PeerId, State)> + '_ {
        let peers = self.producers.keys().copied();
        peers.filter_map(|peer| Some((peer, self.state(&peer)?)))
    }

    /// Where the consumer stands with `peer`; `None` where it has nothing to do with it.
    #[must_use]
    pub fn state(&self, peer: &PeerId) -> Option<State> {
        Some(match self.producers.get(peer)?.link.as_ref()? {
            Link::Standby => State::Standby,
            Link::Connecting(_) => State::Connecting,
            Link::Waiting(_) => State::Waiting,
            Link::Subscribed { .. } => State::Subscribed,
            Link::Leaving { .. } => State::Leaving,
            Link::BackingOff { until, refusal } => State::BackingOff {
                until: *until,
                refusal: refusal.clone(),
            },
            Link::Incompatible { difference, .. } => State::Incompatible(difference.clone()),
        })
    }

    /// Returns the producers that the failure detector must watch. There are none unless another
    /// producer could replace them, because watching an idle subscription costs traffic.
    #[must_use]
    pub fn watched(&self) -> BTreeSet<PeerId> {
        match self.producers.len() > self.max_producers() {
            true => self.attempts.values().copied().collect(),
            false => BTreeSet::new(),
        }
    }

    /// Handles a producer that the catalog no longer lists.
    fn gone(&mut self, peer: PeerId) {
        let Some(producer) = self.producers.get_mut(&peer) else {
            return;
        };
        producer.named = false;
        // Safety: gossip and subscriptions use different connections, so the catalog update can
        // overtake the producer's reply and the messages behind it. Only the subscription's own
        // stream shows whether the producer accepted the request and what it sent.
        let may_deliver = if mutant!(self.config, PendingSubscriptionCancelled) {
            matches!(
                producer.link,
                Some(Link::Subscribed { .. } | Link::Leaving { .. })
            )
        } else {
            producer.link.as_ref().is_some_and(Link::may_deliver)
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

    fn named(&mut self, candidate: Candidate) {
        let Candidate {
            peer,
            version,
            accepted,
            cost,
        } = candidate;
        let lot = &mut self.rng;
        let producer = self.producers.entry(peer).or_insert_with(|| Producer {
            version,
            named: true,
            link: None,
            failures: 0,
            cost: Cost::default(),
            lot: lot.random(),
        });
        let restarted = producer.version.run != version.run;
        producer.version = version;
        producer.named = true;
        producer.cost = cost;
        if !accepted {
            self.leave(peer);
        } else if self.is_worth_asking(peer, restarted) {
            self.set_link(peer, Some(Link::Standby));
        }
    }

    /// Whether a producer that is accepted now can be asked: it is new, or has restarted and is not what failed before.
    fn is_worth_asking(&self, peer: PeerId, restarted: bool) -> bool {
        match self.producers.get(&peer).map(|producer| &producer.link) {
            Some(None) => true,
            Some(Some(Link::BackingOff { .. })) => restarted,
            Some(Some(
                Link::Standby
                | Link::Connecting(_)
                | Link::Waiting(_)
                | Link::Subscribed { .. }
                | Link::Leaving { .. }
                | Link::Incompatible { .. },
            ))
            | None => false,
        }
    }

    fn max_producers(&self) -> usize {
        self.config
            .max_producers
            .map_or(usize::MAX, |max| max.max(1))
    }

    /// Asks as many of those on standby as are wanted, the best first.
    fn fill(&mut self, now: Instant) {
        let wanted = match self.config.max_producers {
            // Counting takes time in proportion to them.
            None => Some(usize::MAX),
            Some(_) => self.max_producers().checked_sub(self.used().count()),
        };
        let Some(mut wanted) = wanted else {
            return;
        };
        // Where the last subscription has ended is known first: the next one begins there.
        let standby = self.standby.iter().copied();
        let mut standby: Vec<PeerId> = standby.filter(|peer| !self.is_leaving(peer)).collect();
        if standby.len() > wanted {
            standby.sort_by(|one, other| self.prefer(one, other));
        }
        for peer in standby {
            if wanted == 0 {
                break;
            }
            wanted -= usize::from(!self.suspects.contains(&peer));
            self.connect(peer);
        }
        let has_cost = |peer| {
            let producer: Option<&Producer> = self.producers.get(peer);
            producer.is_some_and(|producer| !producer.cost.0.is_empty())
        };
        let can_choose = !self.attempts.is_empty() && self.standby.iter().any(has_cost);
        self.review_at = match self.review_at {
            _ if !can_choose => None,
            None => Some(now + REVIEW_EVERY),
            at => at,
        };
    }

    /// Whether it is not known yet where a subscription to `peer` has ended that was given up.
    fn is_leaving(&self, peer: &PeerId) -> bool {
        self.leaving.values().any(|leaving| leaving == peer)
    }

    /// The producers that count among those that are wanted. One that lets the consumer wait does not, nor one that is about to
    /// end.
    fn used(&self) -> impl Iterator<Item = PeerId> {
        self.attempts.values().copied().filter(|peer| {
            self.producers.get(peer).is_some_and(|producer| {
                let link = producer.link.as_ref();
                producer.named
                    && !self.suspects.contains(peer)
                    && matches!(link, Some(Link::Connecting(_) | Link::Subscribed { .. }))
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
                order.then(first.lot.cmp(&second.lot))
            }
            _ => one.cmp(other),
        }
    }

    /// Goes over to a better producer, if the last review has found the same.
    fn reviewed(&mut self, costs: BTreeMap<PeerId, Cost>) {
        for (peer, cost) in costs {
            if let Some(producer) = self.producers.get_mut(&peer) {
                producer.cost = cost;
            }
        }
        let before = self.better.take();
        let used: Vec<PeerId> = self.used().collect();
        let is_settled = used.iter().all(|peer| self.is_subscribed(peer));
        let worst = used.iter().max_by(|one, other| self.prefer(one, other));
        let best = self
            .standby
            .iter()
            .min_by(|one, other| self.prefer(one, other));
        let (Some(&worst), Some(&best)) = (worst, best) else {
            return;
        };
        let cost = |peer| self.producers.get(&peer).map(|producer| &producer.cost);
        let is_better = match (cost(best), cost(worst)) {
            (Some(best), Some(worst)) => best.is_clearly_below(worst),
            _ => false,
        };
        if !is_better || !is_settled {
            return;
        }
        if before == Some((best, worst)) {
            // One more than is wanted, until it is subscribed.
            self.connect(best);
        } else {
            self.better = Some((best, worst));
        }
    }

    fn is_subscribed(&self, peer: &PeerId) -> bool {
        let link = self
            .producers
            .get(peer)
            .and_then(|producer| producer.link.as_ref());
        matches!(link, Some(Link::Subscribed { .. }))
    }

    /// Leaves those that are not wanted any more, now that there are others.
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
            if let Some(attempt) = link.and_then(Link::attempt) {
                let until = now + LEAVE_TIMEOUT;
                self.set_link(peer, Some(Link::Leaving { attempt, until }));
                self.outputs.push_back(Output::Leave(attempt));
            }
        }
    }

    /// The producer's messages cannot be read. The attempt stays, without being counted among those that are wanted.
    fn unreadable(&mut self, attempt: AttemptId, difference: Difference) {
        if let Some(&peer) = self.attempts.get(&attempt) {
            let refusal = SubscriptionRefusal::IncompatibleSchema(difference.clone());
            let link = Link::Incompatible {
                attempt,
                difference,
            };
            self.set_link(peer, Some(link));
            self.outputs
                .push_back(Output::Event(Event::Refused { peer, refusal }));
            if self.producers.get(&peer).is_some_and(|it| !it.named) {
                self.forget(peer);
            }
        }
    }

    fn connect(&mut self, peer: PeerId) {
        let attempt = AttemptId(self.next_attempt);
        self.next_attempt += 1;
        self.set_link(peer, Some(Link::Connecting(attempt)));
        // What was sent since the last subscription ended is not to be lost, whatever the consumer has started with.
        let beginning = match (self.config.state, self.seen.get(&peer)) {
            (Some(state), _) => Beginning::State(state),
            (None, Some(&(place, _))) => Beginning::At(place),
            (None, None) => self.config.start.beginning(),
        };
        if let Beginning::At(place) = beginning {
            self.resuming.insert(attempt, place.instance);
        }
        self.outputs.push_back(Output::Subscribe {
            attempt,
            peer,
            beginning,
        });
    }

    /// Ends whatever there is with `peer`.
    fn leave(&mut self, peer: PeerId) {
        match self.set_link(peer, None) {
            Some(
                Link::Connecting(attempt)
                | Link::Waiting(attempt)
                | Link::Incompatible { attempt, .. },
            ) => {
                // It may have begun, and the news of it be on the way.
                self.leaving.insert(attempt, peer);
                self.outputs.push_back(Output::Unsubscribe(attempt));
            }
            Some(Link::Subscribed { attempt, .. } | Link::Leaving { attempt, .. }) => {
                self.leaving.insert(attempt, peer);
                self.outputs.push_back(Output::Unsubscribe(attempt));
                self.outputs
                    .push_back(Output::Event(Event::Unsubscribed { peer, code: None }));
            }
            Some(Link::Standby | Link::BackingOff { .. }) | None => {}
        }
    }

    /// Schedules a retry after an attempt has ended, unless the catalog no longer lists `peer`.
    fn back_off(&mut self, now: Instant, peer: PeerId, refusal: Option<SubscriptionRefusal>) {
        let Some(producer) = self.producers.get_mut(&peer) else {
            return;
        };
        if !producer.named {
            self.set_link(peer, None);
            self.producers.remove(&peer);
            return;
        }
        producer.failures = match refusal {
            // A difference of types does not go away by asking soon.
            Some(SubscriptionRefusal::IncompatibleSchema(_)) => u32::MAX,
            _ => producer.failures.saturating_add(1),
        };
        let until = now + self.config.backoff.delay(producer.failures, &mut self.rng);
        self.set_link(peer, Some(Link::BackingOff { until, refusal }));
    }

    /// The only place where a link changes, so that the indexes follow.
    fn set_link(&mut self, peer: PeerId, link: Option<Link>) -> Option<Link> {
        let producer = self.producers.get_mut(&peer)?;
        let former = std::mem::replace(&mut producer.link, link);
        if let Some(former) = &former {
            if let Some(attempt) = former.attempt() {
                self.attempts.remove(&attempt);
            }
            if let Some(deadline) = former.deadline() {
                self.deadlines.remove(&(deadline, peer));
            }
            if matches!(former, Link::Standby) {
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
            if matches!(link, Link::Standby) {
                self.standby.insert(peer);
            }
        }
        self.outputs.push_back(Output::Changed(peer));
        former
    }

    fn waiting(&mut self, attempt: AttemptId, max: u64) {
        if let Some(&peer) = self.attempts.get(&attempt) {
            self.set_link(peer, Some(Link::Waiting(attempt)));
            self.outputs
                .push_back(Output::Event(Event::Waiting { peer, max }));
        }
    }

    fn subscribed(&mut self, now: Instant, attempt: AttemptId, accepted: Place) {
        let Some(&peer) = self.attempts.get(&attempt) else {
            return;
        };
        let missing = self.began_at(peer, accepted);
        self.set_link(
            peer,
            Some(Link::Subscribed {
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
            self.check_history(attempt, peer, span.map(|span| span.first_run));
        }
        if let Some(peer) = self.leaving.remove(&attempt) {
            self.ended_at(peer, span);
            return;
        }
        let Some(&peer) = self.attempts.get(&attempt) else {
            return;
        };
        self.ended_at(peer, span);
        let Some(producer) = self.producers.get_mut(&peer) else {
            return;
        };
        let named = producer.named;
        let mut failed = true;
        match producer.link {
            Some(Link::Subscribed { since, .. }) => {
                // A producer that accepts and drops at once, time after time, is asked less and less often.
                if now.since(since) >= self.config.backoff.max() {
                    producer.failures = 0;
                }
                self.outputs
                    .push_back(Output::Event(Event::Unsubscribed { peer, code }));
            }
            Some(Link::Leaving { .. }) => {
                // This side has ended it.
                failed = false;
                let code = None;
                self.outputs
                    .push_back(Output::Event(Event::Unsubscribed { peer, code }));
            }
            _ => {}
        }
        if failed || !named {
            self.back_off(now, peer, None);
        } else {
            self.set_link(peer, Some(Link::Standby));
        }
    }
}

impl Link {
    /// Returns whether messages can still arrive on this link without a new request.
    const fn may_deliver(&self) -> bool {
        match self {
            Self::Connecting(_)
            | Self::Waiting(_)
            | Self::Subscribed { .. }
            | Self::Leaving { .. } => true,
            Self::Standby | Self::BackingOff { .. } | Self::Incompatible { .. } => false,
        }
    }

    const fn attempt(&self) -> Option<AttemptId> {
        match self {
            Self::Connecting(attempt)
            | Self::Waiting(attempt)
            | Self::Subscribed { attempt, .. }
            | Self::Leaving { attempt, .. }
            | Self::Incompatible { attempt, .. } => Some(*attempt),
            Self::Standby | Self::BackingOff { .. } => None,
        }
    }

    const fn deadline(&self) -> Option<Instant> {
        match self {
            Self::BackingOff { until, .. } | Self::Leaving { until, .. } => Some(*until),
            Self::Standby
            | Self::Connecting(_)
            | Self::Waiting(_)
            | Self::Subscribed { .. }
            | Self::Incompatible { .. } => None,
        }
    }
}

impl smalti_base::Machine for Machine {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        if self.closed {
            return;
        }
        match input {
            Input::CatalogChanged { named, gone, far } => {
                gone.into_iter().for_each(|peer| self.gone(peer));
                far.into_iter().for_each(|peer| self.forget(peer));
                named
                    .into_iter()
                    .for_each(|candidate| self.named(candidate));
            }
            Input::Reviewed(costs) => self.reviewed(costs),
            Input::Suspects(suspects) => self.suspects = suspects,
            Input::LocalChanged => {
                let refused: Vec<PeerId> = self
                    .producers
                    .iter()
                    .filter(|(_, producer)| {
                        matches!(
                            producer.link,
                            Some(Link::BackingOff {
                                refusal: Some(SubscriptionRefusal::Rejected),
                                ..
                            })
                        )
                    })
                    .map(|(&peer, _)| peer)
                    .collect();
                for peer in refused {
                    self.set_link(peer, Some(Link::Standby));
                }
            }
            Input::Waiting { attempt, max } => self.waiting(attempt, max),
            Input::Subscribed { attempt, accepted } => self.subscribed(now, attempt, accepted),
            Input::Entered { attempt, place } => {
                let peer = self.attempts.get(&attempt).or(self.leaving.get(&attempt));
                if let Some(&peer) = peer {
                    self.seen.insert(peer, (place, self.next_attempt));
                }
            }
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
            Input::Unreadable {
                attempt,
                difference,
            } => self.unreadable(attempt, difference),
            Input::Differs {
                attempt,
                difference,
            } => {
                if let Some(&peer) = self.attempts.get(&attempt) {
                    let event = Event::SchemaDiffers { peer, difference };
                    self.outputs.push_back(Output::Event(event));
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
        // A producer that was about to end may have stayed, so that there is one too many without a new one.
        self.leave_surplus(now);
        self.fill(now);
    }

    fn handle_timeout(&mut self, now: Instant) {
        // Each turn takes one deadline away: no link that is set here has one.
        while let Some(&(until, peer)) = self.deadlines.first()
            && until <= now
        {
            let link = self
                .producers
                .get(&peer)
                .and_then(|producer| producer.link.as_ref());
            if matches!(link, Some(Link::Leaving { .. })) {
                self.leave(peer);
            }
            if self
                .producers
                .get(&peer)
                .is_some_and(|producer| producer.named)
            {
                self.set_link(peer, Some(Link::Standby));
            } else {
                self.producers.remove(&peer);
            }
        }
        if self.review_at.is_some_and(|at| at <= now) {
            self.review_at = Some(now + REVIEW_EVERY);
            self.outputs.push_back(Output::Review);
        }
        self.fill(now);
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let deadline = self.deadlines.first().map(|&(until, _)| until);
        let deadline = deadline.map(|until| (until, "subscribe again"));
        let review = self.review_at.map(|at| (at, "look for better producers"));
        deadline.into_iter().chain(review).min()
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
        assert_eq!(deadlines, self.deadlines, "each back-off has its deadline");
        assert!(
            self.seen.len() <= SEEN_MAX.max(self.producers.len() + 1),
            "memory is bounded"
        );
        assert!(
            (self.producers.values())
                .all(|it| it.named || it.link.as_ref().is_some_and(Link::may_deliver)),
            "an unlisted producer is retained only while it can deliver messages"
        );
        assert!(
            links()
                .filter(|(_, link)| matches!(link, Link::Standby))
                .map(|(peer, _)| peer)
                .eq(self.standby.iter().copied()),
            "those on standby are known"
        );
        let subscribed = self.used().filter(|peer| self.is_subscribed(peer)).count();
        assert!(
            subscribed <= self.max_producers(),
            "no more are subscribed to than are wanted"
        );
        assert!(
            self.standby.iter().all(|peer| self.is_leaving(peer))
                || self.used().count() >= self.max_producers(),
            "nobody is on standby who is wanted"
        );
        assert!(
            !self.closed || self.producers.is_empty(),
            "a closed consumer has no producers"
        );
    }
}
