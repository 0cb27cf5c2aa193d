//! The state machine that selects the member that serves a client, which is called its *gateway*.
//!
//! Any node can announce members that do not exist or never answer. Requests are therefore hedged
//! (Dean and Barroso, *The Tail at Scale*, 2013), and the first member that accepts one is used.
//!
//! ```text
//!  Waiting <--> Searching <--> Serving
//! ```
//!
//! While it is served, a client can move to a better gateway. It sends a request to that member,
//! and switches once the member has accepted and the commands in flight have drained.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use smalti_base::backoff::Backoff;
use smalti_base::id::{Digest, PeerId};
use smalti_base::time::{Duration, Instant};
use smalti_base::{Machine, mutant};

use super::protocol::FollowEnd;

/// The delay before a member that has failed is tried again.
const RETRY_BACKOFF: Backoff =
    Backoff::exponential(Duration::from_millis(50), Duration::from_secs(1));

/// The time within which a member must accept a request. The failure detector usually reports a
/// failed member much earlier.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// The interval at which the number of concurrent requests doubles until a member accepts one.
const HEDGE_INTERVAL: Duration = Duration::from_millis(250);

/// The maximum number of concurrent requests. The members that are known to exist have as many
/// again.
const REQUESTS_MAX: usize = 64;

/// The interval at which a client reports that it knows no member.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The time without a received byte after which a client first leaves a member. It spans more than
/// two [idle intervals](super::IDLE_INTERVAL), and doubles with each failure, so that a very slow
/// disk or link still makes progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest time for which a move waits for the commands in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A member that the catalog lists.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    /// The member's node.
    pub peer: PeerId,
    /// The round-trip time, if it has been measured.
    pub rtt: Option<Duration>,
    /// Whether the node has neither a connection nor a recent announcement.
    pub is_stale: bool,
}

/// An input of a [`MemberSelection`].
#[derive(Clone, Debug)]
pub enum SelectionInput {
    /// The current members, which the driver lists on request.
    Candidates(Vec<Candidate>),
    /// The peers that the failure detector now suspects.
    Suspects(Arc<BTreeSet<PeerId>>),
    /// A member has accepted its request, and has proved its credentials.
    Accepted(PeerId),
    /// A request or the gateway's stream has failed.
    Failed(PeerId, FollowEnd),
    /// The gateway has sent a reply, or a part of one.
    Received,
    /// The gateway has proved useful, so the other requests are no longer needed.
    Served,
    /// The client has made progress, so the earlier failures no longer count.
    Progressed,
    /// The gateway still sends, but does not receive or answer requests.
    Unheard,
    /// The client prefers this gateway.
    Prefer(PeerId),
    /// The client prefers its first choice among the candidates.
    PreferFirstChoice,
    /// No command is in flight.
    Drained,
}

/// The reason for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestPurpose {
    /// The client has no gateway.
    Search,
    /// The client prefers this member to its gateway.
    Move,
}

/// An output of a [`MemberSelection`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SelectionOutput {
    /// Pass in the [candidates](SelectionInput::Candidates).
    ListCandidates,
    /// Send a request to a member, instead of any earlier one.
    Request(PeerId, RequestPurpose),
    /// Drop the request to a member, or the stream on which the member has accepted it.
    Cancel(PeerId),
    /// Make a member that has accepted its request the gateway, instead of any earlier one.
    Use(PeerId),
    /// Drop the stream to the gateway, which has failed.
    Leave(PeerId, FollowEnd),
    /// Report that a request has failed while the client has no gateway.
    ReportFailure(PeerId, FollowEnd),
    /// Report that the catalog has listed no member for a long time.
    ReportNoMember,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestState {
    /// The request is sent at its timeout.
    Delayed,
    /// The request fails at its timeout.
    Sent,
    /// The member has accepted while another one is the gateway. A move completes at its timeout.
    Accepted,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    purpose: RequestPurpose,
    state: RequestState,
    timeout: Instant,
}

impl Request {
    fn is_draining(&self) -> bool {
        self.purpose == RequestPurpose::Move && self.state == RequestState::Accepted
    }
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// The catalog lists no member.
    Waiting,
    Searching {
        since: Instant,
    },
    Serving(Gateway),
}

#[derive(Clone, Copy, Debug)]
struct Gateway {
    peer: PeerId,
    /// Whether the client leaves the gateway if the next candidates include another member.
    is_unheard: bool,
    /// Whether the client moves to the first of the next candidates.
    seeks_first_choice: bool,
}

/// The gateway of one client, its pending requests, and the recent failures of the members.
#[derive(Debug)]
pub struct MemberSelection {
    local: PeerId,
    state: State,
    /// The time of the next warning, of the next hedge, or at which the gateway has stalled.
    timeout: Instant,
    requests: BTreeMap<PeerId, Request>,
    suspects: Arc<BTreeSet<PeerId>>,
    /// The number of times that each member has failed since the last progress.
    failures: BTreeMap<PeerId, u32>,
    /// The members that have failed before the last progress.
    avoided: BTreeSet<PeerId>,
    outputs: VecDeque<SelectionOutput>,
}

impl MemberSelection {
    /// Creates the state of a client on the node `local`. Its first output lists the candidates.
    #[must_use]
    pub fn new(local: PeerId, suspects: Arc<BTreeSet<PeerId>>) -> Self {
        Self {
            local,
            state: State::Waiting,
            timeout: Instant::FAR_FUTURE,
            requests: BTreeMap::new(),
            suspects,
            failures: BTreeMap::new(),
            avoided: BTreeSet::new(),
            outputs: [SelectionOutput::ListCandidates].into(),
        }
    }

    /// Returns whether the driver must pass in the candidates whenever the catalog changes.
    #[must_use]
    pub fn awaits_members(&self) -> bool {
        match self.state {
            State::Waiting => true,
            State::Searching { .. } => false,
            State::Serving(gateway) => self.suspects.contains(&gateway.peer),
        }
    }

    /// Returns whether a move waits for the commands in flight. New commands must then wait too,
    /// because the output of a command that is resent to another gateway may have been evicted.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.requests.values().any(Request::is_draining)
    }

    fn gateway(&self) -> Option<PeerId> {
        match self.state {
            State::Serving(gateway) => Some(gateway.peer),
            State::Waiting | State::Searching { .. } => None,
        }
    }

    fn failures(&self, peer: &PeerId) -> u32 {
        self.failures.get(peer).copied().unwrap_or(0)
    }

    fn list_candidates(&mut self) {
        if !self.outputs.contains(&SelectionOutput::ListCandidates) {
            self.outputs.push_back(SelectionOutput::ListCandidates);
        }
    }

    fn handle_candidates(&mut self, now: Instant, mut candidates: Vec<Candidate>) {
        candidates.sort_by_cached_key(|it| self.rank(it));
        let is_listed = |peer: &PeerId| candidates.iter().any(|it| it.peer == *peer);
        self.failures.retain(|peer, _| is_listed(peer));
        self.avoided.retain(is_listed);
        // Liveness: a suspicion can be wrong, so it never ends the use of the only member.
        let has_other = |peer: &PeerId| {
            candidates.iter().any(|it| it.peer != *peer) || mutant!(OnlyMemberAbandoned)
        };
        let sent = self
            .requests
            .iter()
            .filter(|(_, it)| it.state != RequestState::Delayed);
        let used = sent.map(|(peer, _)| *peer).chain(self.gateway());
        for peer in Vec::from_iter(used.filter(|it| self.suspects.contains(it) && has_other(it))) {
            self.fail(now, peer, FollowEnd::Lost);
        }
        let State::Serving(gateway) = &mut self.state else {
            return self.search(now, &candidates);
        };
        let peer = gateway.peer;
        let seeks_first_choice = std::mem::take(&mut gateway.seeks_first_choice);
        if std::mem::take(&mut gateway.is_unheard) && has_other(&peer) {
            self.fail(now, peer, FollowEnd::Stalled);
        } else if seeks_first_choice && let Some(first) = candidates.first() {
            self.start_move(now, first.peer);
        }
    }

    /// Returns the order of preference.
    fn rank(&self, candidate: &Candidate) -> impl Ord + use<> {
        let Candidate { peer, rtt, .. } = candidate;
        // A member without a measured distance may not exist.
        let distance = rtt.map_or(u32::MAX, |rtt| (rtt.as_millis() / 5 + 1).ilog2());
        // The digest spreads the clients over members at about the same distance.
        let spread = Digest::of("event source", &[self.local.as_bytes(), peer.as_bytes()]);
        let is_suspected = self.suspects.contains(peer);
        let is_remote = *peer != self.local;
        (
            is_remote,
            is_suspected,
            candidate.is_stale,
            distance,
            spread,
        )
    }

    /// Starts the requests that are due. `candidates` are in order of preference.
    fn search(&mut self, now: Instant, candidates: &[Candidate]) {
        if candidates.is_empty() && self.requests.is_empty() {
            if !matches!(self.state, State::Waiting) || self.timeout == Instant::FAR_FUTURE {
                self.state = State::Waiting;
                self.timeout = now + WARNING_INTERVAL;
            }
            return;
        }
        let since = match self.state {
            State::Searching { since } => since,
            State::Waiting | State::Serving(_) => now,
        };
        self.state = State::Searching { since };
        let hedges = now.since(since).as_millis() / HEDGE_INTERVAL.as_millis();
        self.timeout = now + HEDGE_INTERVAL;
        let limit = 1 << hedges.min(REQUESTS_MAX.ilog2().into());
        self.start_requests(now, candidates, limit, |_| true);
        // Liveness: after one failure, a real member ranks behind any number of made-up ones. From
        // the first hedge on, the members that are known to exist compete only with each other.
        let exists = |it: &&Candidate| it.rtt.is_some() || it.peer == self.local;
        let existing = Vec::from_iter(candidates.iter().filter(exists).copied());
        let competes = |peer: &PeerId| existing.iter().any(|it| it.peer == *peer);
        self.start_requests(now, &existing, limit / 2, competes);
    }

    /// Starts requests to the best `candidates`, until `limit` promising requests are pending. Only
    /// the requests to the peers that satisfy `competes` count.
    fn start_requests(
        &mut self,
        now: Instant,
        candidates: &[Candidate],
        limit: usize,
        competes: impl Fn(&PeerId) -> bool,
    ) {
        let pending = Vec::from_iter(self.requests.keys().copied().filter(competes));
        // A request to a suspected member only tests whether it has recovered.
        let is_promising = |peer: &&PeerId| !self.suspects.contains(*peer);
        let mut promising = pending.iter().filter(is_promising).count();
        for _ in pending.len()..REQUESTS_MAX {
            if promising >= limit {
                return;
            }
            let idle = candidates
                .iter()
                .filter(|it| !self.requests.contains_key(&it.peer));
            let rank = |it: &&Candidate| {
                let is_avoided = self.avoided.contains(&it.peer);
                (self.failures(&it.peer), it.is_stale, is_avoided)
            };
            let Some(&Candidate { peer, .. }) = idle.min_by_key(rank) else {
                return;
            };
            promising += usize::from(!self.suspects.contains(&peer));
            let Some(retries) = self.failures(&peer).checked_sub(1) else {
                self.send(now, peer, RequestPurpose::Search);
                continue;
            };
            let request = Request {
                purpose: RequestPurpose::Search,
                state: RequestState::Delayed,
                timeout: now + RETRY_BACKOFF.nth(retries),
            };
            self.requests.insert(peer, request);
        }
    }

    fn send(&mut self, now: Instant, peer: PeerId, purpose: RequestPurpose) {
        let request = Request {
            purpose,
            state: RequestState::Sent,
            timeout: now + REQUEST_TIMEOUT,
        };
        self.requests.insert(peer, request);
        self.outputs
            .push_back(SelectionOutput::Request(peer, purpose));
    }

    fn start_move(&mut self, now: Instant, target: PeerId) {
        // The target of an earlier move may be a leader that has failed.
        self.requests.retain(|peer, request| {
            let is_outdated = request.purpose == RequestPurpose::Move && *peer != target;
            if is_outdated {
                self.outputs.push_back(SelectionOutput::Cancel(*peer));
            }
            !is_outdated
        });
        let is_moving = self
            .requests
            .values()
            .any(|it| it.purpose == RequestPurpose::Move);
        if !is_moving && self.gateway().is_some_and(|gateway| gateway != target) {
            self.send(now, target, RequestPurpose::Move);
        }
    }

    fn accept(&mut self, now: Instant, peer: PeerId) {
        let has_gateway = self.gateway().is_some();
        let Some(request) = self.requests.get_mut(&peer) else {
            return;
        };
        request.state = RequestState::Accepted;
        // Liveness: new commands wait during the move, and one in flight may never complete.
        request.timeout = match request.purpose {
            RequestPurpose::Move if !mutant!(MoveDrainsForever) => now + DRAIN_TIMEOUT,
            _ => Instant::FAR_FUTURE,
        };
        if !has_gateway {
            self.serve(now, peer);
        }
    }

    fn serve(&mut self, now: Instant, peer: PeerId) {
        self.requests.remove(&peer);
        self.state = State::Serving(Gateway {
            peer,
            is_unheard: false,
            seeks_first_choice: false,
        });
        self.restart_progress_timeout(now);
        self.outputs.push_back(SelectionOutput::Use(peer));
        // Liveness: the other requests continue until the gateway has proved useful. A fast member
        // that always fails could otherwise starve a slow one.
        if mutant!(SlowMemberStarved) {
            self.cancel_searches();
        }
    }

    fn restart_progress_timeout(&mut self, now: Instant) {
        if let Some(peer) = self.gateway() {
            self.timeout = now + PROGRESS_TIMEOUT * (1 << self.failures(&peer).min(4));
        }
    }

    fn cancel_searches(&mut self) {
        self.requests.retain(|peer, request| {
            let is_move = request.purpose == RequestPurpose::Move;
            if !is_move {
                self.outputs.push_back(SelectionOutput::Cancel(*peer));
            }
            is_move
        });
    }

    fn fail(&mut self, now: Instant, peer: PeerId, end: FollowEnd) {
        if self.gateway() == Some(peer) {
            self.count_failure(peer);
            self.outputs.push_back(SelectionOutput::Leave(peer, end));
            let mut requests = self.requests.iter();
            if let Some((&next, _)) = requests.find(|(_, it)| it.state == RequestState::Accepted) {
                return self.serve(now, next);
            }
            self.state = State::Searching { since: now };
            self.timeout = now + HEDGE_INTERVAL;
            return self.list_candidates();
        }
        let Some(request) = self.requests.remove(&peer) else {
            return;
        };
        self.outputs.push_back(SelectionOutput::Cancel(peer));
        if request.purpose == RequestPurpose::Search {
            self.count_failure(peer);
        }
        if self.gateway().is_none() {
            self.outputs
                .push_back(SelectionOutput::ReportFailure(peer, end));
            self.list_candidates();
        }
    }

    fn count_failure(&mut self, peer: PeerId) {
        let failures = self.failures.entry(peer).or_default();
        *failures = failures.saturating_add(1);
    }

    /// Changes the gateway's state, which takes effect with the next candidates.
    fn reconsider(&mut self, change: impl FnOnce(&mut Gateway)) {
        if let State::Serving(gateway) = &mut self.state {
            change(gateway);
            self.list_candidates();
        }
    }
}

impl Machine for MemberSelection {
    type Input = SelectionInput;
    type Output = SelectionOutput;

    fn handle(&mut self, now: Instant, input: SelectionInput) {
        match input {
            SelectionInput::Candidates(candidates) => self.handle_candidates(now, candidates),
            SelectionInput::Suspects(suspects) => {
                let mut used = self.requests.keys().copied().chain(self.gateway());
                if used.any(|peer| suspects.contains(&peer)) {
                    self.list_candidates();
                }
                self.suspects = suspects;
            }
            SelectionInput::Accepted(peer) => self.accept(now, peer),
            SelectionInput::Failed(peer, end) => self.fail(now, peer, end),
            SelectionInput::Received => self.restart_progress_timeout(now),
            SelectionInput::Served => self.cancel_searches(),
            SelectionInput::Progressed => {
                let failures = std::mem::take(&mut self.failures);
                self.avoided.extend(failures.into_keys());
                self.restart_progress_timeout(now);
            }
            SelectionInput::Unheard => self.reconsider(|it| it.is_unheard = true),
            SelectionInput::Prefer(peer) => self.start_move(now, peer),
            SelectionInput::PreferFirstChoice => self.reconsider(|it| it.seeks_first_choice = true),
            SelectionInput::Drained => {
                if let Some((&peer, _)) = self.requests.iter().find(|(_, it)| it.is_draining()) {
                    self.serve(now, peer);
                }
            }
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        while let Some((&peer, &request)) = self.requests.iter().find(|(_, it)| it.timeout <= now) {
            match request.state {
                RequestState::Delayed => self.send(now, peer, request.purpose),
                RequestState::Sent => self.fail(now, peer, FollowEnd::Lost),
                RequestState::Accepted => self.serve(now, peer),
            }
        }
        if now < self.timeout {
            return;
        }
        match self.state {
            State::Waiting => {
                self.timeout = now + WARNING_INTERVAL;
                self.outputs.push_back(SelectionOutput::ReportNoMember);
            }
            State::Searching { .. } => {
                self.timeout = now + HEDGE_INTERVAL;
                self.list_candidates();
            }
            State::Serving(_) if mutant!(HangingSourceRetained) => {
                self.restart_progress_timeout(now);
            }
            // Liveness: a member whose disk hangs still answers the failure detector, and would
            // block its clients. A healthy member sends a reply even while it is idle.
            State::Serving(gateway) => self.fail(now, gateway.peer, FollowEnd::Stalled),
        }
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let requests = self.requests.values().map(|request| request.timeout);
        let timeout = requests.fold(self.timeout, Instant::min);
        (timeout < Instant::FAR_FUTURE).then_some((timeout, "selection of a member"))
    }

    fn poll_output(&mut self) -> Option<SelectionOutput> {
        self.outputs.pop_front()
    }

    fn check_invariants(&self) {
        let requests = || self.requests.values();
        let moves = requests().filter(|it| it.purpose == RequestPurpose::Move);
        assert!(moves.count() <= 1, "the client moves to two members");
        match self.gateway() {
            Some(peer) => assert!(!self.requests.contains_key(&peer), "a second request"),
            None => assert!(
                requests().all(|it| it.state != RequestState::Accepted),
                "a member that has accepted is not used"
            ),
        }
    }
}

#[cfg(all(test, feature = "testing"))]
mod tests;
