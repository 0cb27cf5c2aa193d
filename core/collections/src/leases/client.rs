//! The leases and waiters of one node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

#[cfg(feature = "testing")]
use smalti_base::Mutant;
use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};
use smalti_consensus::ids::Generation;

use super::table::{
    ClaimId, Header, LeaseOperation, LeaseRequest, RELEASES_MAX, Update, UpdateReply,
};
use crate::sessions::{Moment, SessionId, SessionKeeper};

/// The maximum size of the requests in one command, in bytes, unless there is only one.
pub(super) const REQUEST_BYTES_MAX: usize = 256 << 10;

/// The settings of a [`Client`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// This node.
    pub local: PeerId,
    /// The TTL of the node's sessions.
    pub ttl: Duration,
    /// The lowest fencing token that the node's requests may receive.
    pub min_token: u64,
}

/// An event for the application. All events must be delivered before the next command is submitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The claim holds its key with this fencing token, until [`Client::deadline`].
    Granted(ClaimId, u64),
    /// The key is held, and the request may not wait.
    Denied(ClaimId),
    /// The request has failed, because its command has failed or the client has closed.
    Failed(ClaimId),
    /// The claim no longer holds its key.
    Lost(ClaimId),
    /// The first attempt to release the claim has completed.
    Released(ClaimId),
}

/// The failure of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Whether the group may have applied the command, or may still apply it.
    pub may_have_applied: bool,
}

/// The command that is being executed.
struct InFlight {
    sent: Moment,
    header: Header,
    /// The requests that fail if the command fails.
    requests: Vec<ClaimId>,
}

/// A request and its encoded size.
type SizedRequest = (LeaseRequest, usize);

/// The lease state machine of one node. See the [module documentation](super).
///
/// The client has at most one command in flight, which orders its updates and batches its requests.
pub struct Client {
    min_token: u64,
    session: SessionKeeper,
    /// The generation that has opened the session.
    generation: Option<Generation>,
    unsent: BTreeMap<ClaimId, SizedRequest>,
    /// The requests that are in flight or queued in the table.
    waiting: BTreeMap<ClaimId, SizedRequest>,
    held: BTreeSet<ClaimId>,
    /// The claims that must be removed from the table.
    releases: BTreeSet<ClaimId>,
    in_flight: Option<InFlight>,
    /// Whether the previous update has failed.
    has_failed: bool,
    /// The number of consecutive replies of the session that have left too little of the TTL.
    late_replies: u32,
    is_closed: bool,
    events: VecDeque<Event>,
    #[cfg(feature = "testing")]
    pub(super) mutant: Option<Mutant>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("session", &self.session.current)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Creates a client, whose session identifiers are derived from `random`.
    #[must_use]
    pub fn new(settings: Settings, random: u64) -> Self {
        Self {
            min_token: settings.min_token,
            session: SessionKeeper::new(settings.local, settings.ttl, random),
            generation: None,
            unsent: BTreeMap::new(),
            waiting: BTreeMap::new(),
            held: BTreeSet::new(),
            releases: BTreeSet::new(),
            in_flight: None,
            has_failed: false,
            late_replies: 0,
            is_closed: false,
            events: VecDeque::new(),
            #[cfg(feature = "testing")]
            mutant: None,
        }
    }

    /// Returns the time until which the held leases are valid.
    #[must_use]
    pub const fn deadline(&self) -> Moment {
        self.session.deadline
    }

    /// Returns the session to which the held leases belong.
    #[must_use]
    pub const fn session(&self) -> SessionId {
        self.session.last_session
    }

    /// Returns whether the client has closed and has nothing left to release.
    #[must_use]
    pub const fn is_finished(&self) -> bool {
        self.is_closed && self.session.current.is_none()
    }

    /// Requests a key. `len` is the encoded size of the request.
    pub fn acquire(&mut self, request: LeaseRequest, len: usize) {
        if self.is_closed {
            self.events.push_back(Event::Failed(request.id));
        } else {
            drop(self.unsent.insert(request.id, (request, len)));
        }
    }

    /// Releases a lease, or withdraws a request.
    pub fn release(&mut self, claim: ClaimId) {
        self.unsent.remove(&claim);
        if self.held.remove(&claim) || self.waiting.remove(&claim).is_some() {
            self.releases.insert(claim);
        }
    }

    /// Ends all leases and requests, and makes one attempt to remove the session.
    pub fn close(&mut self) {
        self.is_closed = true;
        self.session.skip_delay();
        // Safety: the application must learn of the loss before the next holder is granted the key.
        if !mutant!(self, ReleasedWhileHeld) {
            self.lose_leases();
        }
        let requests = [&mut self.waiting, &mut self.unsent].map(std::mem::take);
        self.events.extend(
            requests
                .iter()
                .flat_map(BTreeMap::keys)
                .copied()
                .map(Event::Failed),
        );
    }

    /// Returns the next event.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Returns the session and the claims that wait for a grant, if there are any.
    #[must_use]
    pub fn waiting(&self) -> Option<(SessionId, Vec<ClaimId>)> {
        let session = self.session.current.filter(|_| !self.waiting.is_empty())?;
        Some((session, self.waiting.keys().copied().collect()))
    }

    /// Takes the grants that a replica of the table has shown. `granted` returns the token of a
    /// claim that holds its key. Call this whenever there are new grants or a timer fires.
    pub fn observe(&mut self, now: Moment, granted: impl Fn(SessionId, ClaimId) -> Option<u64>) {
        if self.has_lapsed(now) {
            self.lose_leases();
        } else if self.session.is_ending(now.monotonic) && !self.is_slow() {
            // Liveness: a new lease could be lost before its first renewal, for example if the
            // request has waited for the group's creation. The grant waits for that renewal.
        } else if let Some(session) = self.session.current {
            // A lagging replica cannot report a grant that has already ended. A grant ends only if
            // this client releases it, or after the deadline of the last renewal that has found it
            // intact, and a lapsed session was handled above.
            self.waiting.retain(|id, _| {
                let token = granted(session, *id);
                self.events
                    .extend(token.map(|token| Event::Granted(*id, token)));
                self.held.extend(token.map(|_| *id));
                token.is_none()
            });
        }
    }

    /// Returns the next command, whose result must be passed to [`completed`](Self::completed).
    pub fn poll_command(&mut self, now: Moment) -> Option<LeaseOperation> {
        if self.in_flight.is_some() || self.is_finished() {
            return None;
        }
        let must_close = self.is_closed && self.session.current.is_some();
        let is_urgent = self.session.must_renew(now) || must_close;
        let may_update = self.session.may_update(now.monotonic);
        let has_work = is_urgent || !self.unsent.is_empty() || !self.releases.is_empty();
        (has_work && may_update).then(|| LeaseOperation::Update(self.next_update(now)))
    }

    /// Returns the next time at which the client must be polled.
    #[must_use]
    pub fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        let loss = self.held.first().map(|_| self.session.deadline.monotonic);
        let times = [loss, self.session.poll_timeout(now)];
        times.into_iter().flatten().filter(|at| *at > now).min()
    }

    /// Handles the reply to the command in flight, with the generation that has applied the
    /// command.
    pub fn completed(&mut self, now: Moment, reply: Result<(Generation, UpdateReply), Failure>) {
        let Some(InFlight {
            sent,
            header,
            requests,
        }) = self.in_flight.take()
        else {
            return;
        };
        // A lease that has lapsed stays lost, even if this renewal has succeeded.
        if self.has_lapsed(now) {
            self.lose_leases();
        }
        self.events
            .extend(header.releases.iter().copied().map(Event::Released));
        self.has_failed = reply.is_err();
        let (generation, reply) = match reply {
            Ok(applied) => applied,
            Err(failure) => return self.failed(now.monotonic, header, requests, failure),
        };
        // Liveness: a new generation may lack acknowledged updates of the session. If the client
        // kept renewing it, a lost release would block its key forever, and a lost request would
        // never be granted. The abandoned session expires.
        if *self.generation.get_or_insert(generation) != generation
            && !mutant!(self, LeaseOutlivesGeneration)
        {
            return self.end_session();
        }
        let outcome = reply.unwrap_or_default();
        for id in outcome.denied {
            self.events
                .extend(self.waiting.remove(&id).map(|_| Event::Denied(id)));
        }
        if !outcome.is_open {
            return self.end_session();
        }
        // Safety: the renewal must not extend a revoked lease, whose key is about to pass on.
        if !mutant!(self, RevokedLeaseRenewed) {
            self.lose_revoked(outcome.revoked);
        }
        // Safety: the lease is timed from when the renewal was sent, not from the reply. Other
        // nodes may have observed the renewal and restarted their expiry timers at any time after
        // it was sent.
        let start = if mutant!(self, LeaseTimedFromReply) {
            now
        } else {
            sent
        };
        self.session.renewed(start);
        self.late_replies = if self.session.is_ending(now.monotonic) {
            self.late_replies.saturating_add(1)
        } else {
            0
        };
        // Liveness: a node whose renewals always lapse takes no grant, but would retain the key in
        // the table for as long as it renews. Its requests are queued again behind the others.
        if self.is_slow() && self.has_lapsed(now) {
            self.end_session();
        }
    }

    /// Returns whether the renewal after a late reply was late too, so that waiting does not help.
    const fn is_slow(&self) -> bool {
        self.late_replies > 1
    }

    fn failed(&mut self, now: Instant, header: Header, requests: Vec<ClaimId>, failure: Failure) {
        for id in requests {
            if self.waiting.remove(&id).is_some() {
                self.events.push_back(Event::Failed(id));
                self.releases.insert(id);
            } else if self.unsent.remove(&id).is_some() {
                self.events.push_back(Event::Failed(id));
            }
        }
        // Liveness: retry the releases of the failed update. Otherwise their claims would stay in
        // the table for as long as this node renews its session.
        if !mutant!(self, FailedReleaseForgotten) {
            self.releases.extend(header.releases);
        }
        // Liveness: keep a session that the failed update may have opened, so that the next update
        // releases its requests. Only the first update opens the session, so the client continues
        // with it only if that update has been applied. A late opening therefore cannot recreate a
        // session that is in use.
        let was_never_opened = header.renewal.opens.is_some() && !failure.may_have_applied;
        if was_never_opened || self.is_closed {
            self.end_session();
        }
        self.session.failed(now);
    }

    fn has_lapsed(&self, now: Moment) -> bool {
        // Safety: the monotonic clock stops while the machine is suspended, and the wall clock can
        // be set back, so both clocks count.
        if mutant!(self, SuspendIgnored) {
            now.monotonic >= self.session.deadline.monotonic
        } else {
            now.has_reached(self.session.deadline)
        }
    }

    fn lose_leases(&mut self) {
        self.events
            .extend(self.held.iter().copied().map(Event::Lost));
        self.releases.append(&mut self.held);
    }

    /// Ends the `revoked` claims. Their release confirms that to the table.
    fn lose_revoked(&mut self, revoked: Vec<(ClaimId, u64)>) {
        for (id, token) in revoked {
            // The replica may not have shown the grant yet, and may never do so.
            if self.waiting.remove(&id).is_some() {
                self.events.push_back(Event::Granted(id, token));
                self.held.insert(id);
            }
            if self.held.remove(&id) {
                self.events.push_back(Event::Lost(id));
                self.releases.insert(id);
            }
        }
    }

    /// Forgets the session. Its waiting requests are queued again in the next session.
    fn end_session(&mut self) {
        self.lose_leases();
        self.events.extend(
            std::mem::take(&mut self.releases)
                .into_iter()
                .map(Event::Released),
        );
        self.unsent.append(&mut self.waiting);
        self.session.end();
        self.late_replies = 0;
        self.generation = None;
    }

    fn next_update(&mut self, now: Moment) -> Update {
        let renewal = self.session.next_renewal(self.is_closed);
        let releases = std::iter::from_fn(|| self.releases.pop_first());
        let header = Header {
            renewal,
            min_token: self.min_token,
            releases: releases.take(RELEASES_MAX).collect(),
        };
        let mut requests = Vec::new();
        let mut bytes = 0;
        // Liveness: after a failed update, renew the session without any requests. Otherwise, a
        // request that the group always rejects would make every renewal fail.
        let is_renewal_only = self.has_failed && renewal.opens.is_none();
        while let Some(next) = self.unsent.first_entry().filter(|_| !is_renewal_only) {
            bytes += next.get().1;
            if bytes > REQUEST_BYTES_MAX
                && !requests.is_empty()
                && !mutant!(self, LeaseCommandUnbounded)
            {
                break;
            }
            let (id, sized) = next.remove_entry();
            requests.push(sized.0.clone());
            self.waiting.insert(id, sized);
        }
        // Liveness: without a quorum, the withheld requests would otherwise wait indefinitely.
        let withheld = self.unsent.keys().copied().filter(|_| is_renewal_only);
        self.in_flight = Some(InFlight {
            sent: now,
            header: header.clone(),
            requests: requests.iter().map(|it| it.id).chain(withheld).collect(),
        });
        Update { header, requests }
    }
}
