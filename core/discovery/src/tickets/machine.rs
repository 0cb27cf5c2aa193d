//! The state machine that tracks peers' tickets and the admission decisions of this node's gates.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use smalti_base::backoff::Backoff;
use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant, WallTime};

use super::{Expiration, Mark, Marks, TicketClass};

/// The minimum interval between two requests for a peer's tickets of one class, even if they change
/// more often.
const ASK_AT_MOST_EVERY: Duration = Duration::from_secs(1);
/// How long the decisions on a peer are retained while the peer is not in the catalog.
const STRANGER_FOR: Duration = Duration::from_secs(600);
/// The maximum number of tracked peers that are not in the catalog. The oldest is evicted first.
const STRANGERS_MAX: usize = 4_096;
/// The maximum interval between two readings of the wall clock, which determines expiry and can
/// jump.
const LOOK_AT_CLOCK_EVERY: Duration = Duration::from_secs(60);
/// The initial backoff for validating rejected tickets again, which doubles each time. A ticket may
/// become valid later, or the clock may have been wrong.
const JUDGE_AGAIN_FIRST: Duration = Duration::from_secs(1);
/// The maximum backoff for validating rejected tickets again.
const JUDGE_AGAIN_MAX: Duration = Duration::from_secs(60);

/// The id of a gate of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GateId(pub u64);

/// The tickets that a peer has presented, by class.
pub type Shown = BTreeMap<TicketClass, Arc<[Bytes]>>;

/// An input of the ticket state machine.
#[derive(Clone, Debug)]
pub enum Input {
    /// The current wall time. The driver provides it before all other inputs of an instant.
    Wall(WallTime),
    /// A gate has been opened.
    Opened {
        /// The id of the gate, which has not been used before.
        gate: GateId,
        /// The ticket classes that the gate requires. A peer needs a ticket of each.
        classes: BTreeSet<TicketClass>,
    },
    /// The gate has been closed.
    Closed(GateId),
    /// A gate needs a decision on a peer, which is kept up to date from now on.
    Wanted {
        /// The gate.
        gate: GateId,
        /// The peer.
        peer: PeerId,
        /// The peer's ticket versions from the catalog, or `None` if the peer is not in the
        /// catalog.
        marks: Option<Marks>,
    },
    /// A peer's ticket versions in the catalog have changed.
    Marked {
        /// The peer.
        peer: PeerId,
        /// The new ticket versions, or `None` if the peer is not in the catalog.
        marks: Option<Marks>,
    },
    /// The result of [`Output::Ask`].
    Answered {
        /// The peer whose tickets were requested.
        peer: PeerId,
        /// The requested class.
        class: TicketClass,
        /// The version for which the tickets were requested.
        mark: Mark,
        /// The presented tickets, or `None` if the peer is unreachable or did not respond.
        tickets: Option<Arc<[Bytes]>>,
    },
    /// The validation keys of the gate have changed.
    KeysChanged(GateId),
    /// The result of [`Output::Judge`].
    Judged {
        /// The gate.
        gate: GateId,
        /// The peer.
        peer: PeerId,
        /// The expiry of the peer's admission, or `None` if the peer is rejected.
        admitted: Option<Expiration>,
    },
}

/// An output of the ticket state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Request a peer's tickets, and report the result with [`Input::Answered`].
    Ask {
        /// The peer.
        peer: PeerId,
        /// The class to request.
        class: TicketClass,
        /// The version of the tickets according to the catalog.
        mark: Mark,
    },
    /// Validate a peer's tickets, and immediately report the result with [`Input::Judged`].
    Judge {
        /// The gate whose validators must be used.
        gate: GateId,
        /// The peer.
        peer: PeerId,
        /// The peer's tickets of all classes that the gate requires.
        tickets: Shown,
    },
    /// A gate's decision on a peer has changed.
    Decided {
        /// The gate.
        gate: GateId,
        /// The peer.
        peer: PeerId,
        /// The new decision.
        decision: Decision,
    },
}

/// A gate's admission decision on a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The peer is not in the catalog or has not presented its tickets yet.
    Undecided,
    /// The peer is admitted.
    Admitted,
    /// The peer has no ticket that the gate currently accepts.
    Refused,
}

#[derive(Debug)]
struct Gate {
    classes: BTreeSet<TicketClass>,
    peers: BTreeMap<PeerId, Standing>,
}

#[derive(Clone, Copy, Debug)]
struct Standing {
    decision: Decision,
    /// The expiry of the admission, if the peer is admitted.
    expires: Expiration,
    /// The number of consecutive rejections.
    refusals: u32,
    /// The time at which the same tickets are validated again.
    again_at: Option<Instant>,
}

impl Standing {
    const UNDECIDED: Self = Self {
        decision: Decision::Undecided,
        expires: Expiration::Never,
        refusals: 0,
        again_at: None,
    };
}

/// The ticket state of one peer.
#[derive(Debug)]
struct Holder {
    marks: Option<Marks>,
    /// The time since which the peer has been absent from the catalog.
    stranger_since: Option<Instant>,
    gates: BTreeSet<GateId>,
    classes: BTreeMap<TicketClass, Known>,
}

/// The state of a peer's tickets of one class.
#[derive(Debug)]
struct Known {
    /// The most recently presented tickets, and the version for which they were requested.
    shown: Option<(Mark, Arc<[Bytes]>)>,
    /// The version for which a request is in flight.
    asked: Option<Mark>,
    /// The earliest time of the next request.
    ask_at: Instant,
    failures: u32,
    last: Option<Attempt>,
}

/// A completed request for the tickets of a peer.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    mark: Mark,
    ended: Instant,
    is_answered: bool,
}

impl Known {
    const fn new() -> Self {
        Self {
            shown: None,
            asked: None,
            ask_at: Instant::ZERO,
            failures: 0,
            last: None,
        }
    }
}

/// The state machine that fetches tickets and tracks admission. See the [module
/// documentation](super).
pub struct Machine {
    rng: ChaCha8Rng,
    backoff: Backoff,
    /// The monotonic time and the value of the last wall clock reading.
    wall: (Instant, WallTime),
    gates: BTreeMap<GateId, Gate>,
    holders: BTreeMap<PeerId, Holder>,
    /// The peers that are absent from the catalog, ordered by the start of their absence.
    strangers: BTreeSet<(Instant, PeerId)>,
    /// The admitted peers, ordered by the expiry of their admission.
    expirations: BTreeSet<(WallTime, GateId, PeerId)>,
    /// The times at which a peer may need a request, a validation or eviction.
    deadlines: BTreeSet<(Instant, PeerId)>,
    outputs: VecDeque<Output>,
}

impl Machine {
    /// Creates a state machine without gates.
    ///
    /// # Panics
    /// Never panics, because the backoff parameters are valid constants.
    #[must_use]
    pub fn new(rng: ChaCha8Rng) -> Self {
        let (first, max) = (Duration::from_secs(1), Duration::from_secs(30));
        Self {
            rng,
            backoff: Backoff::new(first, max, 0.5).expect("1 s is below 30 s"),
            wall: (Instant::ZERO, WallTime::default()),
            gates: BTreeMap::new(),
            holders: BTreeMap::new(),
            strangers: BTreeSet::new(),
            expirations: BTreeSet::new(),
            deadlines: BTreeSet::new(),
            outputs: VecDeque::new(),
        }
    }

    /// Returns whether the decision of `gate` on `peer` is based on the peer's current tickets,
    /// according to the catalog.
    #[must_use]
    pub fn is_current(&self, gate: GateId, peer: &PeerId) -> bool {
        let (Some(gate), Some(holder)) = (self.gates.get(&gate), self.holders.get(peer)) else {
            return false;
        };
        let Some(marks) = &holder.marks else {
            return false;
        };
        gate.classes.iter().all(|class| {
            let last = holder.classes.get(class).and_then(|known| known.last);
            let is_fetched = |mark| last.is_some_and(|it| it.is_answered && it.mark == mark);
            marks.get(*class).is_none_or(is_fetched)
        })
    }

    fn want(&mut self, now: Instant, gate: GateId, peer: PeerId, marks: Option<Marks>) {
        let is_new_stranger = marks.is_none() && !self.holders.contains_key(&peer);
        if is_new_stranger
            && self.strangers.len() >= STRANGERS_MAX
            && let Some(&(_, oldest)) = self.strangers.first()
        {
            self.forget(oldest);
        }
        let Some(state) = self.gates.get_mut(&gate) else {
            return;
        };
        state.peers.entry(peer).or_insert(Standing::UNDECIDED);
        let holder = self.holders.entry(peer).or_insert_with(|| Holder {
            marks: None,
            stranger_since: None,
            gates: BTreeSet::new(),
            classes: BTreeMap::new(),
        });
        for class in &state.classes {
            holder.classes.entry(*class).or_insert_with(Known::new);
        }
        self.update_version_tags(now, peer, marks);
        let holder = self.holders.get_mut(&peer);
        if holder.is_some_and(|holder| holder.gates.insert(gate)) {
            self.judge(gate, peer);
        }
    }

    fn update_version_tags(&mut self, now: Instant, peer: PeerId, marks: Option<Marks>) {
        let Some(holder) = self.holders.get_mut(&peer) else {
            return;
        };
        let is_back = holder.marks.is_none();
        holder.marks = marks;
        if holder.marks.is_some() {
            if let Some(since) = holder.stranger_since.take() {
                self.strangers.remove(&(since, peer));
            }
        } else if holder.stranger_since.is_none() {
            holder.stranger_since = Some(now);
            self.strangers.insert((now, peer));
            self.deadlines.insert((now + STRANGER_FOR, peer));
        }
        self.pursue(now, peer);
        if is_back {
            // Gates could not validate the peer while it was absent from the catalog. An admitted
            // peer is not validated again, regardless of how often it leaves and re-enters the
            // catalog.
            self.judge_if(peer, |it| {
                it.decision != Decision::Admitted && it.again_at.is_none_or(|at| at <= now)
            });
        }
    }

    /// Requests validation of `peer` by each gate whose state satisfies `is_due`.
    fn judge_if(&mut self, peer: PeerId, is_due: impl Fn(&Standing) -> bool) {
        let gates = self.holders.get(&peer).map(|it| it.gates.iter().copied());
        let gates: Vec<GateId> = gates.into_iter().flatten().collect();
        for gate in gates {
            let standing = self.gates.get(&gate).and_then(|it| it.peers.get(&peer));
            if standing.is_some_and(&is_due) {
                self.judge(gate, peer);
            }
        }
    }

    /// Requests the peer's changed tickets, and validates the peer again if it has removed tickets.
    fn pursue(&mut self, now: Instant, peer: PeerId) {
        let Some(holder) = self.holders.get_mut(&peer) else {
            return;
        };
        let Some(marks) = &holder.marks else {
            return;
        };
        let mut given_up = BTreeSet::<TicketClass>::new();
        for (class, known) in &mut holder.classes {
            let Some(mark) = marks.get(*class) else {
                // A node that announces no tickets of this class has none, so no request is needed.
                let had_any = known
                    .shown
                    .take()
                    .is_none_or(|(_, shown)| !shown.is_empty());
                known.shown = Some((Mark::default(), Arc::default()));
                if had_any {
                    given_up.insert(*class);
                }
                continue;
            };
            let is_known = known.shown.as_ref().is_some_and(|(of, _)| *of == mark);
            if is_known || known.asked.is_some() {
                continue;
            }
            // The backoff for earlier tickets must not delay a request that depends on a new one.
            if let Some(last) = known.last.filter(|last| last.mark != mark) {
                known.ask_at = last.ended + ASK_AT_MOST_EVERY;
            }
            if now < known.ask_at {
                self.deadlines.insert((known.ask_at, peer));
                continue;
            }
            known.asked = Some(mark);
            let class = *class;
            self.outputs.push_back(Output::Ask { peer, class, mark });
        }
        self.judge_by(peer, &given_up);
    }

    /// Requests validation of `peer` by each gate that requires one of `classes`.
    fn judge_by(&mut self, peer: PeerId, classes: &BTreeSet<TicketClass>) {
        let Some(holder) = self.holders.get(&peer) else {
            return;
        };
        let gates = holder.gates.iter().filter(|gate| {
            let gate = self.gates.get(gate);
            gate.is_some_and(|gate| !gate.classes.is_disjoint(classes))
        });
        let gates: Vec<GateId> = gates.copied().collect();
        for gate in gates {
            self.judge(gate, peer);
        }
    }

    /// Requests validation of `peer` by `gate`, if the peer's tickets of all required classes are
    /// known.
    fn judge(&mut self, gate: GateId, peer: PeerId) {
        let (Some(state), Some(holder)) = (self.gates.get(&gate), self.holders.get(&peer)) else {
            return;
        };
        let shown = state.classes.iter().map(|class| {
            let (_, tickets) = holder.classes.get(class)?.shown.as_ref()?;
            Some((*class, tickets.clone()))
        });
        if let Some(tickets) = shown.collect::<Option<Shown>>() {
            let output = Output::Judge {
                gate,
                peer,
                tickets,
            };
            self.outputs.push_back(output);
        }
    }

    fn answered(
        &mut self,
        now: Instant,
        peer: PeerId,
        (class, mark): (TicketClass, Mark),
        tickets: Option<Arc<[Bytes]>>,
    ) {
        let known = self.holders.get_mut(&peer);
        let Some(known) = known.and_then(|holder| holder.classes.get_mut(&class)) else {
            return;
        };
        // The response to an earlier request does not describe the peer's current tickets.
        if known.asked != Some(mark) {
            return;
        }
        known.asked = None;
        known.last = Some(Attempt {
            mark,
            ended: now,
            is_answered: tickets.is_some(),
        });
        let has_any = tickets.as_ref().is_some_and(|tickets| !tickets.is_empty());
        if has_any {
            known.failures = 0;
            known.ask_at = now + ASK_AT_MOST_EVERY;
        } else {
            known.failures = known.failures.saturating_add(1);
            known.ask_at = now + self.backoff.delay(known.failures, &mut self.rng);
        }
        if let Some(tickets) = tickets {
            // If the peer withholds its tickets from this node, it may present them later. Storing
            // the default version causes another request.
            let mark = if has_any { mark } else { Mark::default() };
            known.shown = Some((mark, tickets));
            self.judge_by(peer, &BTreeSet::from([class]));
        }
        self.pursue(now, peer);
    }

    fn decide(&mut self, gate: GateId, peer: PeerId, decision: Decision, expires: Expiration) {
        let standing = self.gates.get_mut(&gate);
        let Some(standing) = standing.and_then(|gate| gate.peers.get_mut(&peer)) else {
            return;
        };
        if let Expiration::At(at) = standing.expires {
            self.expirations.remove(&(at, gate, peer));
        }
        let before = standing.decision;
        *standing = Standing {
            decision,
            expires,
            ..*standing
        };
        if let Expiration::At(at) = expires {
            self.expirations.insert((at, gate, peer));
        }
        if decision != before {
            let decided = Output::Decided {
                gate,
                peer,
                decision,
            };
            self.outputs.push_back(decided);
        }
    }

    /// Records the result of a validation.
    fn judged(&mut self, now: Instant, gate: GateId, peer: PeerId, admitted: Option<Expiration>) {
        let standing = self.gates.get_mut(&gate);
        let Some(standing) = standing.and_then(|gate| gate.peers.get_mut(&peer)) else {
            return;
        };
        if let Some(until) = admitted.filter(|until| !until.is_over(self.wall.1)) {
            (standing.refusals, standing.again_at) = (0, None);
            self.decide(gate, peer, Decision::Admitted, until);
            return;
        }
        let shown = self.holders.get(&peer).map(|it| it.classes.values());
        let mut shown = shown.into_iter().flatten().flat_map(|it| &it.shown);
        if shown.any(|(_, tickets)| !tickets.is_empty()) {
            let backoff = Backoff::exponential(JUDGE_AGAIN_FIRST, JUDGE_AGAIN_MAX);
            let again_at = now + backoff.nth(standing.refusals);
            standing.refusals = standing.refusals.saturating_add(1);
            standing.again_at = Some(again_at);
            self.deadlines.insert((again_at, peer));
        }
        self.decide(gate, peer, Decision::Refused, Expiration::Never);
    }

    /// Revokes expired admissions, and validates the peers again in case another ticket has become
    /// valid.
    ///
    /// Safety: a ticket never admits its holder after it has expired, even if the holder cannot be
    /// reached for a new one.
    fn expire(&mut self) {
        let (_, wall) = self.wall;
        while let Some(&(at, gate, peer)) = self.expirations.first()
            && at <= wall
        {
            self.expirations.pop_first();
            self.decide(gate, peer, Decision::Refused, Expiration::Never);
            self.judge(gate, peer);
        }
    }

    fn close(&mut self, gate: GateId) {
        let Some(closed) = self.gates.remove(&gate) else {
            return;
        };
        for (peer, standing) in closed.peers {
            if let Expiration::At(at) = standing.expires {
                self.expirations.remove(&(at, gate, peer));
            }
            let Some(holder) = self.holders.get_mut(&peer) else {
                continue;
            };
            holder.gates.remove(&gate);
            if holder.gates.is_empty() {
                self.remove(peer);
            }
        }
    }

    fn remove(&mut self, peer: PeerId) -> Option<Holder> {
        let holder = self.holders.remove(&peer)?;
        if let Some(since) = holder.stranger_since {
            self.strangers.remove(&(since, peer));
        }
        Some(holder)
    }

    /// Evicts a peer that is absent from the catalog.
    fn forget(&mut self, peer: PeerId) {
        let Some(holder) = self.remove(peer) else {
            return;
        };
        for gate in holder.gates {
            self.decide(gate, peer, Decision::Undecided, Expiration::Never);
            if let Some(gate) = self.gates.get_mut(&gate) {
                gate.peers.remove(&peer);
            }
        }
    }
}

impl smalti_base::Machine for Machine {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::Wall(wall) => {
                self.wall = (now, wall);
                self.expire();
            }
            Input::Opened { gate, classes } => {
                let peers = BTreeMap::new();
                self.gates.insert(gate, Gate { classes, peers });
            }
            Input::Closed(gate) => self.close(gate),
            Input::Wanted { gate, peer, marks } => self.want(now, gate, peer, marks),
            Input::Marked { peer, marks } => self.update_version_tags(now, peer, marks),
            Input::Answered {
                peer,
                class,
                mark,
                tickets,
            } => self.answered(now, peer, (class, mark), tickets),
            Input::KeysChanged(gate) => {
                let peers = self.gates.get(&gate).into_iter();
                let peers: Vec<PeerId> = peers.flat_map(|it| it.peers.keys()).copied().collect();
                for peer in peers {
                    let holder = self.holders.get(&peer);
                    if holder.is_some_and(|holder| holder.marks.is_some()) {
                        self.judge(gate, peer);
                    } else {
                        // The peer cannot be validated until it is back in the catalog, and the old
                        // keys must not admit it.
                        self.decide(gate, peer, Decision::Undecided, Expiration::Never);
                    }
                }
            }
            Input::Judged {
                gate,
                peer,
                admitted,
            } => self.judged(now, gate, peer, admitted),
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        while let Some(&(at, peer)) = self.deadlines.first()
            && at <= now
        {
            self.deadlines.remove(&(at, peer));
            let since = self.holders.get(&peer).and_then(|it| it.stranger_since);
            match since {
                Some(since) if now.since(since) >= STRANGER_FOR => self.forget(peer),
                Some(_) => {}
                None => {
                    self.pursue(now, peer);
                    self.judge_if(peer, |it| it.again_at.is_some_and(|at| at <= now));
                }
            }
        }
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let (at, wall) = self.wall;
        let expiration = self.expirations.first().map(|(expires, _, _)| {
            let left = expires.since(wall).min(LOOK_AT_CLOCK_EVERY);
            (at + left, "expiration of a ticket")
        });
        let deadline = self.deadlines.first().map(|(at, _)| (*at, "tickets"));
        expiration.into_iter().chain(deadline).min()
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn check_invariants(&self) {
        for (id, gate) in &self.gates {
            for (peer, standing) in &gate.peers {
                let holder = self.holders.get(peer);
                assert!(
                    holder.is_some_and(|holder| holder.gates.contains(id)),
                    "a gate has a decision on an untracked peer"
                );
                let is_admitted = standing.decision == Decision::Admitted;
                assert!(
                    is_admitted || standing.expires == Expiration::Never,
                    "only admissions have an expiry"
                );
                assert!(
                    !standing.expires.is_over(self.wall.1),
                    "a peer is admitted by a ticket that has expired"
                );
                if let Expiration::At(at) = standing.expires {
                    let expiration = (at, *id, *peer);
                    assert!(
                        self.expirations.contains(&expiration),
                        "an admission is missing from the expiry index"
                    );
                }
            }
        }
        let strangers = self.holders.values().filter(|it| it.marks.is_none());
        assert_eq!(
            strangers.count(),
            self.strangers.len(),
            "the index of absent peers is stale"
        );
        let known = self.gates.values().flat_map(|gate| gate.peers.values());
        let expiring = known.filter(|it| it.expires != Expiration::Never).count();
        assert_eq!(expiring, self.expirations.len(), "a stale expiration");
    }
}
