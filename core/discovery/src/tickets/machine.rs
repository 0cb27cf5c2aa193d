//! The state machine that tracks peers' tickets and the admission decisions of this node's gates.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use smalti_base::backoff::Backoff;
use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant, WallTime};

use super::{Expiration, TicketClass, TicketVersionTag, TicketVersionTags};

/// The minimum interval between two requests for a peer's tickets of one class, even if they change
/// more often.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The maximum backoff for requesting the tickets of a peer that has not responded. It equals that
/// of a group's dials, so that tickets do not delay the return of a member.
const UNREACHABLE_BACKOFF_MAX: Duration = Duration::from_secs(5);
/// The maximum backoff for requesting the tickets of a peer that has withheld them.
const WITHHELD_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// How long the decisions on a peer are retained while the peer is not in the catalog.
const ABSENT_PEER_TTL: Duration = Duration::from_secs(600);
/// The maximum number of tracked peers that are not in the catalog. The oldest is evicted first.
const ABSENT_PEERS_MAX: usize = 4_096;
/// The maximum interval between two readings of the wall clock. Tickets expire by the wall clock,
/// so a jump of that clock must be noticed.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The initial delay before rejected tickets are validated again. The delay doubles after each
/// rejection. Validation is repeated because a ticket may become valid later, or the clock may have
/// been wrong.
const REVALIDATE_BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The maximum backoff for validating rejected tickets again.
const REVALIDATE_BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The id of a gate of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GateId(pub u64);

/// The tickets that a peer has presented, by class.
pub type PresentedTickets = BTreeMap<TicketClass, Arc<[Bytes]>>;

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
        version_tags: Option<TicketVersionTags>,
    },
    /// A peer's ticket versions in the catalog have changed.
    VersionsChanged {
        /// The peer.
        peer: PeerId,
        /// The new ticket versions, or `None` if the peer is not in the catalog.
        version_tags: Option<TicketVersionTags>,
    },
    /// The result of [`Output::Fetch`].
    Fetched {
        /// The peer whose tickets were requested.
        peer: PeerId,
        /// The requested class.
        class: TicketClass,
        /// The version for which the tickets were requested.
        version_tag: TicketVersionTag,
        /// The presented tickets, or `None` if the peer is unreachable or did not respond.
        tickets: Option<Arc<[Bytes]>>,
    },
    /// The validation keys of the gate have changed.
    KeysChanged(GateId),
    /// The result of [`Output::Validate`].
    Validated {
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
    /// Request a peer's tickets, and report the result with [`Input::Fetched`].
    Fetch {
        /// The peer.
        peer: PeerId,
        /// The class to request.
        class: TicketClass,
        /// The version of the tickets according to the catalog.
        version_tag: TicketVersionTag,
    },
    /// Validate a peer's tickets, and immediately report the result with [`Input::Validated`].
    Validate {
        /// The gate whose validators must be used.
        gate: GateId,
        /// The peer.
        peer: PeerId,
        /// The peer's tickets of all classes that the gate requires.
        tickets: PresentedTickets,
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
    peers: BTreeMap<PeerId, PeerAdmission>,
}

#[derive(Clone, Copy, Debug)]
struct PeerAdmission {
    decision: Decision,
    /// The expiry of the admission, if the peer is admitted.
    expires: Expiration,
    /// The number of consecutive rejections.
    refusals: u32,
    /// The time at which the same tickets are validated again.
    revalidate_at: Option<Instant>,
}

impl PeerAdmission {
    const UNDECIDED: Self = Self {
        decision: Decision::Undecided,
        expires: Expiration::Never,
        refusals: 0,
        revalidate_at: None,
    };
}

/// The ticket state of one peer.
#[derive(Debug)]
struct Holder {
    version_tags: Option<TicketVersionTags>,
    /// The time since which the peer has been absent from the catalog.
    absent_since: Option<Instant>,
    gates: BTreeSet<GateId>,
    classes: BTreeMap<TicketClass, ClassTickets>,
}

/// The state of a peer's tickets of one class.
#[derive(Debug)]
struct ClassTickets {
    /// The most recently presented tickets, and the version for which they were requested.
    presented: Option<(TicketVersionTag, Arc<[Bytes]>)>,
    /// The version for which a request is in flight.
    in_flight: Option<TicketVersionTag>,
    /// The earliest time of the next request.
    fetch_at: Instant,
    failures: u32,
    last: Option<Attempt>,
}

/// A completed request for the tickets of a peer.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    version_tag: TicketVersionTag,
    ended: Instant,
    is_success: bool,
}

impl ClassTickets {
    const fn new() -> Self {
        Self {
            presented: None,
            in_flight: None,
            fetch_at: Instant::ZERO,
            failures: 0,
            last: None,
        }
    }
}

/// The state machine that fetches tickets and tracks admission. See the [module
/// documentation](super).
pub struct Machine {
    rng: ChaCha8Rng,
    /// The monotonic time and the value of the last wall clock reading.
    wall: (Instant, WallTime),
    gates: BTreeMap<GateId, Gate>,
    holders: BTreeMap<PeerId, Holder>,
    /// The peers that are absent from the catalog, ordered by the start of their absence.
    absent: BTreeSet<(Instant, PeerId)>,
    /// The admitted peers, ordered by the expiry of their admission.
    expirations: BTreeSet<(WallTime, GateId, PeerId)>,
    /// The times at which a peer may need a request, a validation or eviction.
    deadlines: BTreeSet<(Instant, PeerId)>,
    outputs: VecDeque<Output>,
}

impl Machine {
    /// Creates a state machine without gates.
    #[must_use]
    pub fn new(rng: ChaCha8Rng) -> Self {
        Self {
            rng,
            wall: (Instant::ZERO, WallTime::default()),
            gates: BTreeMap::new(),
            holders: BTreeMap::new(),
            absent: BTreeSet::new(),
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
        let Some(version_tags) = &holder.version_tags else {
            return false;
        };
        gate.classes.iter().all(|class| {
            let last = holder.classes.get(class).and_then(|known| known.last);
            let is_fetched =
                |version_tag| last.is_some_and(|it| it.is_success && it.version_tag == version_tag);
            version_tags.get(*class).is_none_or(is_fetched)
        })
    }

    fn want(
        &mut self,
        now: Instant,
        gate: GateId,
        peer: PeerId,
        version_tags: Option<TicketVersionTags>,
    ) {
        let is_new_absent = version_tags.is_none() && !self.holders.contains_key(&peer);
        if is_new_absent
            && self.absent.len() >= ABSENT_PEERS_MAX
            && let Some(&(_, oldest)) = self.absent.first()
        {
            self.forget(oldest);
        }
        let Some(state) = self.gates.get_mut(&gate) else {
            return;
        };
        state.peers.entry(peer).or_insert(PeerAdmission::UNDECIDED);
        let holder = self.holders.entry(peer).or_insert_with(|| Holder {
            version_tags: None,
            absent_since: None,
            gates: BTreeSet::new(),
            classes: BTreeMap::new(),
        });
        for class in &state.classes {
            holder
                .classes
                .entry(*class)
                .or_insert_with(ClassTickets::new);
        }
        self.update_version_tags(now, peer, version_tags);
        let holder = self.holders.get_mut(&peer);
        if holder.is_some_and(|holder| holder.gates.insert(gate)) {
            self.validate(gate, peer);
        }
    }

    fn update_version_tags(
        &mut self,
        now: Instant,
        peer: PeerId,
        version_tags: Option<TicketVersionTags>,
    ) {
        let Some(holder) = self.holders.get_mut(&peer) else {
            return;
        };
        let is_back = holder.version_tags.is_none();
        holder.version_tags = version_tags;
        if holder.version_tags.is_some() {
            if let Some(since) = holder.absent_since.take() {
                self.absent.remove(&(since, peer));
            }
        } else if holder.absent_since.is_none() {
            holder.absent_since = Some(now);
            self.absent.insert((now, peer));
            self.deadlines.insert((now + ABSENT_PEER_TTL, peer));
        }
        self.fetch_changed(now, peer);
        if is_back {
            // Gates could not validate the peer while it was absent from the catalog, so validate
            // it now. Skip gates that have already admitted the peer, so that a peer that
            // repeatedly leaves and re-enters the catalog is not validated each time.
            self.validate_if(peer, |it| {
                it.decision != Decision::Admitted && it.revalidate_at.is_none_or(|at| at <= now)
            });
        }
    }

    /// Requests validation of `peer` by each gate whose state satisfies `is_due`.
    fn validate_if(&mut self, peer: PeerId, is_due: impl Fn(&PeerAdmission) -> bool) {
        let gates = self.holders.get(&peer).map(|it| it.gates.iter().copied());
        let gates: Vec<GateId> = gates.into_iter().flatten().collect();
        for gate in gates {
            let admission = self.gates.get(&gate).and_then(|it| it.peers.get(&peer));
            if admission.is_some_and(&is_due) {
                self.validate(gate, peer);
            }
        }
    }

    /// Requests the peer's changed tickets, and validates the peer again if it has removed tickets.
    fn fetch_changed(&mut self, now: Instant, peer: PeerId) {
        let Some(holder) = self.holders.get_mut(&peer) else {
            return;
        };
        let Some(version_tags) = &holder.version_tags else {
            return;
        };
        let mut removed = BTreeSet::<TicketClass>::new();
        for (class, known) in &mut holder.classes {
            let Some(version_tag) = version_tags.get(*class) else {
                // A node that announces no tickets of this class has none, so no request is needed.
                let had_any = known
                    .presented
                    .take()
                    .is_none_or(|(_, presented)| !presented.is_empty());
                known.presented = Some((TicketVersionTag::default(), Arc::default()));
                if had_any {
                    removed.insert(*class);
                }
                continue;
            };
            let is_known = known
                .presented
                .as_ref()
                .is_some_and(|(of, _)| *of == version_tag);
            if is_known || known.in_flight.is_some() {
                continue;
            }
            // The peer has new tickets, so reset the backoff that failed requests for its earlier
            // tickets have built up.
            if let Some(last) = known.last.filter(|last| last.version_tag != version_tag) {
                known.fetch_at = last.ended + FETCH_INTERVAL_MIN;
            }
            if now < known.fetch_at {
                self.deadlines.insert((known.fetch_at, peer));
                continue;
            }
            known.in_flight = Some(version_tag);
            let class = *class;
            self.outputs.push_back(Output::Fetch {
                peer,
                class,
                version_tag,
            });
        }
        self.validate_classes(peer, &removed);
    }

    /// Requests validation of `peer` by each gate that requires one of `classes`.
    fn validate_classes(&mut self, peer: PeerId, classes: &BTreeSet<TicketClass>) {
        let Some(holder) = self.holders.get(&peer) else {
            return;
        };
        let gates = holder.gates.iter().filter(|gate| {
            let gate = self.gates.get(gate);
            gate.is_some_and(|gate| !gate.classes.is_disjoint(classes))
        });
        let gates: Vec<GateId> = gates.copied().collect();
        for gate in gates {
            self.validate(gate, peer);
        }
    }

    /// Requests validation of `peer` by `gate`, if the peer's tickets of all required classes are
    /// known.
    fn validate(&mut self, gate: GateId, peer: PeerId) {
        let (Some(state), Some(holder)) = (self.gates.get(&gate), self.holders.get(&peer)) else {
            return;
        };
        let presented = state.classes.iter().map(|class| {
            let (_, tickets) = holder.classes.get(class)?.presented.as_ref()?;
            Some((*class, tickets.clone()))
        });
        if let Some(tickets) = presented.collect::<Option<PresentedTickets>>() {
            let output = Output::Validate {
                gate,
                peer,
                tickets,
            };
            self.outputs.push_back(output);
        }
    }

    fn fetched(
        &mut self,
        now: Instant,
        peer: PeerId,
        class: TicketClass,
        version_tag: TicketVersionTag,
        tickets: Option<Arc<[Bytes]>>,
    ) {
        let known = self.holders.get_mut(&peer);
        let Some(known) = known.and_then(|holder| holder.classes.get_mut(&class)) else {
            return;
        };
        // The response to an earlier request does not describe the peer's current tickets.
        if known.in_flight != Some(version_tag) {
            return;
        }
        known.in_flight = None;
        known.last = Some(Attempt {
            version_tag,
            ended: now,
            is_success: tickets.is_some(),
        });
        let has_any = tickets.as_ref().is_some_and(|tickets| !tickets.is_empty());
        if has_any {
            known.failures = 0;
            known.fetch_at = now + FETCH_INTERVAL_MIN;
        } else {
            known.failures = known.failures.saturating_add(1);
            let max = match tickets {
                Some(_) => WITHHELD_BACKOFF_MAX,
                None => UNREACHABLE_BACKOFF_MAX,
            };
            let backoff =
                Backoff::new(FETCH_INTERVAL_MIN, max, 0.5).expect("the minimum is the lowest");
            known.fetch_at = now + backoff.delay(known.failures, &mut self.rng);
        }
        if let Some(tickets) = tickets {
            // A peer that withholds its tickets from this node may present them later. For an empty
            // response, store the default version tag. It differs from the announced tag, so the
            // tickets are requested again.
            let version_tag = if has_any {
                version_tag
            } else {
                TicketVersionTag::default()
            };
            known.presented = Some((version_tag, tickets));
            self.validate_classes(peer, &BTreeSet::from([class]));
        }
        self.fetch_changed(now, peer);
    }

    fn decide(&mut self, gate: GateId, peer: PeerId, decision: Decision, expires: Expiration) {
        let admission = self.gates.get_mut(&gate);
        let Some(admission) = admission.and_then(|gate| gate.peers.get_mut(&peer)) else {
            return;
        };
        if let Expiration::At(at) = admission.expires {
            self.expirations.remove(&(at, gate, peer));
        }
        let before = admission.decision;
        *admission = PeerAdmission {
            decision,
            expires,
            ..*admission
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
    fn validated(
        &mut self,
        now: Instant,
        gate: GateId,
        peer: PeerId,
        admitted: Option<Expiration>,
    ) {
        let admission = self.gates.get_mut(&gate);
        let Some(admission) = admission.and_then(|gate| gate.peers.get_mut(&peer)) else {
            return;
        };
        if let Some(until) = admitted.filter(|until| !until.is_expired(self.wall.1)) {
            admission.refusals = 0;
            admission.revalidate_at = None;
            self.decide(gate, peer, Decision::Admitted, until);
            return;
        }
        let presented = self.holders.get(&peer).map(|it| it.classes.values());
        let mut presented = presented.into_iter().flatten().flat_map(|it| &it.presented);
        if presented.any(|(_, tickets)| !tickets.is_empty()) {
            let backoff = Backoff::exponential(REVALIDATE_BACKOFF_MIN, REVALIDATE_BACKOFF_MAX);
            let revalidate_at = now + backoff.nth(admission.refusals);
            admission.refusals = admission.refusals.saturating_add(1);
            admission.revalidate_at = Some(revalidate_at);
            self.deadlines.insert((revalidate_at, peer));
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
            self.validate(gate, peer);
        }
    }

    fn close(&mut self, gate: GateId) {
        let Some(closed) = self.gates.remove(&gate) else {
            return;
        };
        for (peer, admission) in closed.peers {
            if let Expiration::At(at) = admission.expires {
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
        if let Some(since) = holder.absent_since {
            self.absent.remove(&(since, peer));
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
            Input::Wanted {
                gate,
                peer,
                version_tags,
            } => self.want(now, gate, peer, version_tags),
            Input::VersionsChanged { peer, version_tags } => {
                self.update_version_tags(now, peer, version_tags);
            }
            Input::Fetched {
                peer,
                class,
                version_tag,
                tickets,
            } => self.fetched(now, peer, class, version_tag, tickets),
            Input::KeysChanged(gate) => {
                let peers = self.gates.get(&gate).into_iter();
                let peers: Vec<PeerId> = peers.flat_map(|it| it.peers.keys()).copied().collect();
                for peer in peers {
                    let holder = self.holders.get(&peer);
                    if holder.is_some_and(|holder| holder.version_tags.is_some()) {
                        self.validate(gate, peer);
                    } else {
                        // The peer cannot be validated until it is back in the catalog. Reset the
                        // decision, so that an admission that was based on the old keys does not
                        // remain in effect.
                        self.decide(gate, peer, Decision::Undecided, Expiration::Never);
                    }
                }
            }
            Input::Validated {
                gate,
                peer,
                admitted,
            } => self.validated(now, gate, peer, admitted),
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        while let Some(&(at, peer)) = self.deadlines.first()
            && at <= now
        {
            self.deadlines.remove(&(at, peer));
            let since = self.holders.get(&peer).and_then(|it| it.absent_since);
            match since {
                Some(since) if now.since(since) >= ABSENT_PEER_TTL => self.forget(peer),
                Some(_) => {}
                None => {
                    self.fetch_changed(now, peer);
                    self.validate_if(peer, |it| it.revalidate_at.is_some_and(|at| at <= now));
                }
            }
        }
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let (at, wall) = self.wall;
        let expiration = self.expirations.first().map(|(expires, _, _)| {
            let left = expires.since(wall).min(CLOCK_CHECK_INTERVAL);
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
            for (peer, admission) in &gate.peers {
                let holder = self.holders.get(peer);
                assert!(
                    holder.is_some_and(|holder| holder.gates.contains(id)),
                    "a gate has a decision on an untracked peer"
                );
                let is_admitted = admission.decision == Decision::Admitted;
                assert!(
                    is_admitted || admission.expires == Expiration::Never,
                    "only admissions have an expiry"
                );
                assert!(
                    !admission.expires.is_expired(self.wall.1),
                    "a peer is admitted by a ticket that has expired"
                );
                if let Expiration::At(at) = admission.expires {
                    let expiration = (at, *id, *peer);
                    assert!(
                        self.expirations.contains(&expiration),
                        "an admission is missing from the expiry index"
                    );
                }
            }
        }
        let absent = self.holders.values().filter(|it| it.version_tags.is_none());
        assert_eq!(
            absent.count(),
            self.absent.len(),
            "the index of absent peers is stale"
        );
        let known = self.gates.values().flat_map(|gate| gate.peers.values());
        let expiring = known.filter(|it| it.expires != Expiration::Never).count();
        assert_eq!(expiring, self.expirations.len(), "a stale expiration");
    }
}
