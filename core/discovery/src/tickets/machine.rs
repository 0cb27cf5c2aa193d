//! Which peers the gates of this node judge, and by what.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use smalti_base::backoff::Backoff;
use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant, WallTime};

use super::{Expiration, Mark, Marks, TicketClass};

/// A peer is asked for the tickets of a class no more often than this, however often it changes them.
const ASK_AT_MOST_EVERY: Duration = Duration::from_secs(1);
/// A peer that is not in the catalog is remembered for this long, with what was decided on it.
const STRANGER_FOR: Duration = Duration::from_secs(600);
/// The most peers that are remembered while they are not in the catalog. A further one takes the place of the oldest.
const STRANGERS_MAX: usize = 4_096;
/// Expirations are by the wall clock, which may be set: it is looked at so often, at least.
const LOOK_AT_CLOCK_EVERY: Duration = Duration::from_secs(60);
/// Tickets that let nobody in are judged again after this at first, and then after twice as long each time: some begin to count later, and the clock may have been wrong.
const JUDGE_AGAIN_FIRST: Duration = Duration::from_secs(1);
/// The same at most.
const JUDGE_AGAIN_MAX: Duration = Duration::from_secs(60);

/// Names a gate of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GateId(pub u64);

/// The tickets that a peer has shown, by their class.
pub type Shown = BTreeMap<TicketClass, Arc<[Bytes]>>;

/// Everything that can happen around tickets.
#[derive(Clone, Debug)]
pub enum Input {
    /// The wall clock reads this. Given before anything else that happens at a moment.
    Wall(WallTime),
    /// There is a gate that judges by tickets of these classes, all of which it asks for.
    Opened {
        /// Its name, which no other has had.
        gate: GateId,
        /// The classes.
        classes: BTreeSet<TicketClass>,
    },
    /// The gate is gone.
    Closed(GateId),
    /// The gate is to decide on a peer, and to go on doing so.
    Wanted {
        /// Which.
        gate: GateId,
        /// On whom.
        peer: PeerId,
        /// The peer's tickets as the catalog names them; `None` where it does not know the peer.
        marks: Option<Marks>,
    },
    /// The catalog says something else of a peer's tickets.
    Marked {
        /// Whose.
        peer: PeerId,
        /// As in [`Wanted`](Self::Wanted).
        marks: Option<Marks>,
    },
    /// The answer to [`Output::Ask`].
    Answered {
        /// The peer that was asked.
        peer: PeerId,
        /// For which tickets.
        class: TicketClass,
        /// The mark that they had by then.
        mark: Mark,
        /// What it has shown; `None` where it cannot be reached or does not answer.
        tickets: Option<Arc<[Bytes]>>,
    },
    /// The gate judges by other keys than before.
    KeysChanged(GateId),
    /// The answer to [`Output::Judge`].
    Judged {
        /// By which gate.
        gate: GateId,
        /// Who.
        peer: PeerId,
        /// Until when it is admitted; `None` where it is refused.
        admitted: Option<Expiration>,
    },
}

/// Everything that is to be done about tickets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Ask a peer for its tickets. Answered by [`Input::Answered`].
    Ask {
        /// Whom.
        peer: PeerId,
        /// For which.
        class: TicketClass,
        /// Their mark.
        mark: Mark,
    },
    /// Let a gate judge the tickets of a peer. Answered at once by [`Input::Judged`].
    Judge {
        /// Which gate.
        gate: GateId,
        /// Whose tickets.
        peer: PeerId,
        /// The tickets, of all classes that the gate asks for.
        tickets: Shown,
    },
    /// A gate has decided otherwise on a peer.
    Decided {
        /// Which gate.
        gate: GateId,
        /// On whom.
        peer: PeerId,
        /// What it has decided.
        decision: Decision,
    },
}

/// What a gate has decided on a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Nothing: the peer is not in the catalog, or has not answered.
    Undecided,
    /// It is let in.
    Admitted,
    /// It has no ticket that the gate takes, or none any more.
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
    /// Where it is admitted: until when.
    expires: Expiration,
    /// How often it was refused in a row.
    refusals: u32,
    /// When the same tickets are judged again.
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

/// What is known of one peer's tickets.
#[derive(Debug)]
struct Holder {
    marks: Option<Marks>,
    /// Since when the catalog does not know it.
    stranger_since: Option<Instant>,
    gates: BTreeSet<GateId>,
    classes: BTreeMap<TicketClass, Known>,
}

/// What is known of a peer's tickets of one class.
#[derive(Debug)]
struct Known {
    /// What it has shown last, and the mark that it was asked for.
    shown: Option<(Mark, Arc<[Bytes]>)>,
    /// It is being asked, for the tickets of this mark.
    asked: Option<Mark>,
    /// Not before this.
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

/// See the [module](super).
pub struct Machine {
    rng: ChaCha8Rng,
    backoff: Backoff,
    /// What the wall clock has read last, and when.
    wall: (Instant, WallTime),
    gates: BTreeMap<GateId, Gate>,
    holders: BTreeMap<PeerId, Holder>,
    /// Those that the catalog does not know, by when it did last.
    strangers: BTreeSet<(Instant, PeerId)>,
    /// Those that are admitted, by the end of that.
    expirations: BTreeSet<(WallTime, GateId, PeerId)>,
    /// When there may be something to do about whom.
    deadlines: BTreeSet<(Instant, PeerId)>,
    outputs: VecDeque<Output>,
}

impl Machine {
    /// There is no gate yet.
    ///
    /// # Panics
    /// Never: the delays are in order.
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
        let Some(judge) = self.gates.get_mut(&gate) else {
            return;
        };
        judge.peers.entry(peer).or_insert(Standing::UNDECIDED);
        let holder = self.holders.entry(peer).or_insert_with(|| Holder {
            marks: None,
            stranger_since: None,
            gates: BTreeSet::new(),
            classes: BTreeMap::new(),
        });
        for class in &judge.classes {
            holder.classes.entry(*class).or_insert_with(Known::new);
        }
        self.mark(now, peer, marks);
        let holder = self.holders.get_mut(&peer);
        if holder.is_some_and(|holder| holder.gates.insert(gate)) {
            self.judge(gate, peer);
        }
    }

    fn mark(&mut self, now: Instant, peer: PeerId, marks: Option<Marks>) {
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
            // Gates could not judge the peer while it was not in the catalog. A peer that is let in is not judged again, however often it leaves the catalog and comes back.
            self.judge_if(peer, |it| {
                it.decision != Decision::Admitted && it.again_at.is_none_or(|at| at <= now)
            });
        }
    }

    /// Lets those gates judge the peer of whose decision `is_due` says so.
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

    /// Asks the peer for the tickets that it has changed, and lets gates judge those that it has no longer.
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
                // A node that names none has none: nobody asks it.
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

    /// Lets all gates judge the peer that ask for tickets of one of `classes`.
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

    /// Lets the gate judge the peer, once it has shown all that the gate asks for.
    fn judge(&mut self, gate: GateId, peer: PeerId) {
        let (Some(judge), Some(holder)) = (self.gates.get(&gate), self.holders.get(&peer)) else {
            return;
        };
        let shown = judge.classes.iter().map(|class| {
            let (_, tickets) = holder.classes.get(class)?.shown.as_ref()?;
            Some((*class, tickets.clone()))
        });
        if let Some(tickets) = shown.collect::<Option<Shown>>() {
            let judge = Output::Judge {
                gate,
                peer,
                tickets,
            };
            self.outputs.push_back(judge);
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
        // An answer to an earlier question says nothing of the tickets that it has now.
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
            // It has some that it does not show to this node. It may do so later, so that it is asked again.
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

    /// Takes note of what the gate says of the peer's tickets.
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

    /// Ends what has expired, unless another ticket has begun to count.
    ///
    /// Safety: a ticket lets in until it expires and no longer, whether or not its holder can be asked for another.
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

    /// Forgets a peer that the catalog has not known for long.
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
            Input::Marked { peer, marks } => self.mark(now, peer, marks),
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
                        // Nobody judges it before it is back in the catalog, and by the former keys nobody is let in.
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
                    "a gate decides on a peer that is not in mind"
                );
                let is_admitted = standing.decision == Decision::Admitted;
                assert!(
                    is_admitted || standing.expires == Expiration::Never,
                    "what is not admitted does not expire"
                );
                assert!(
                    !standing.expires.is_over(self.wall.1),
                    "a peer is admitted by a ticket that has expired"
                );
                if let Expiration::At(at) = standing.expires {
                    let expiration = (at, *id, *peer);
                    assert!(self.expirations.contains(&expiration), "it never expires");
                }
            }
        }
        let strangers = self.holders.values().filter(|it| it.marks.is_none());
        assert_eq!(strangers.count(), self.strangers.len(), "a stale stranger");
        let known = self.gates.values().flat_map(|gate| gate.peers.values());
        let expiring = known.filter(|it| it.expires != Expiration::Never).count();
        assert_eq!(expiring, self.expirations.len(), "a stale expiration");
    }
}
