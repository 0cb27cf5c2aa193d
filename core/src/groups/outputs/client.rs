//! Reads a group's events from its members, and fails over between them.

use std::collections::BTreeSet;

use smalti_base::id::{Digest, GroupId, PeerId};
use smalti_base::liveness::Traffic;
use smalti_base::time::{Duration, Instant};
use smalti_base::{mutant, wire};
use smalti_consensus::events::EventRefusal::{ReadOnly, Unauthorized, Unavailable};
use smalti_consensus::events::{
    EventBatch, EventEpoch, EventFollower, EventLineage, EventPosition, EventReply, EventRequest,
    EventStart, FollowEnd, FollowStep,
};
use smalti_consensus::keys::{OperatorKeys, OperatorProof};

use super::server::{EventProtocol, REPLY_LEN_MAX, session};
use crate::connections::link::{LinkReceiver, LinkSender};
use crate::connections::{LinkError, PeerWatch};
use crate::groups::{GroupCredentials, Groups};
use crate::task::future_set::FutureSet;
use crate::task::warn_limited;
use crate::tickets::Gate;

/// The time within which a member must accept a request. The failure detector usually reports a
/// failed member much earlier.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// The time without a received byte after which the read of a single event fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval at which the number of concurrent requests doubles until a member accepts one.
const HEDGE_INTERVAL: Duration = Duration::from_millis(250);

/// The maximum number of concurrent requests.
const REQUESTS_MAX: usize = 64;

/// The time without a member after which a warning is logged.
const SEARCH_WARNING: Duration = Duration::from_secs(10);

/// The result of [`EventClient::next`].
pub(crate) enum Followed {
    Step(PeerId, FollowStep),
    Ended(PeerId, FollowEnd),
}

/// An active subscription.
struct EventSubscription {
    peer: PeerId,
    /// Dropping the sender would reset the stream.
    _sender: LinkSender<EventProtocol>,
    receiver: LinkReceiver<EventProtocol>,
    _watch: Option<PeerWatch>,
}

/// The group to read from, and the credentials for it.
#[derive(Clone)]
struct EventTarget {
    groups: Groups,
    group: GroupId,
    keys: OperatorKeys,
    gate: Option<Gate>,
}

/// The requests for a subscription that members have not answered yet.
#[derive(Default)]
struct PendingRequests {
    peers: BTreeSet<PeerId>,
    answers: FutureSet<(PeerId, Result<EventSubscription, FollowEnd>)>,
    /// The time at which the current search for a member began.
    since: Option<Instant>,
}

/// The driver of an [`EventFollower`].
pub(crate) struct EventClient {
    target: EventTarget,
    follower: EventFollower,
    source: Option<EventSubscription>,
    requests: PendingRequests,
}

impl EventClient {
    pub(crate) fn new(groups: Groups, credentials: GroupCredentials, start: EventStart) -> Self {
        let group = credentials.group();
        let (keys, gate) = groups.complete(credentials);
        Self {
            target: EventTarget {
                groups,
                group,
                keys,
                gate,
            },
            follower: EventFollower::new(start),
            source: None,
            requests: PendingRequests::default(),
        }
    }

    /// Reads the batch that starts at `offset` from another member, because this member's copy is
    /// damaged. `lineage` is this member's history. Returns `None` if no member provides the batch.
    pub(crate) async fn fetch(
        groups: &Groups,
        group: GroupId,
        lineage: &EventLineage,
        offset: u64,
    ) -> Option<EventBatch> {
        let (epoch, next) = (EventEpoch::NONE, offset);
        let start = EventStart::At(EventPosition { epoch, next });
        let mut client = Self::new(groups.clone(), GroupCredentials::new(group), start);
        if client
            .target
            .members()
            .iter()
            .all(|peer| *peer == groups.0.local)
        {
            return None;
        }
        let FollowStep::Events(batch) = client.next_unless_stalled().await? else {
            return None;
        };
        // The events may belong to another history.
        batch.slice(offset, lineage.valid_until(batch.epoch, offset))
    }

    /// Waits for the next received or missed events. Returns `None` if the transfer has stalled.
    ///
    /// A partly received batch counts as progress, because one large event can take longer than
    /// any fixed timeout on a slow link.
    async fn next_unless_stalled(&mut self) -> Option<FollowStep> {
        let tasks = self.target.groups.0.tasks.clone();
        let mut received = 0;
        loop {
            let step = async {
                loop {
                    if let Followed::Step(_, step) = self.next().await
                        && matches!(step, FollowStep::Events(_) | FollowStep::Missed(..))
                    {
                        return step;
                    }
                }
            };
            let step = tasks
                .timeout(STALL_TIMEOUT, "read from another member", step)
                .await;
            let buffered = self.source.as_ref().map_or(0, |it| it.receiver.buffered());
            if step.is_some() || buffered == 0 || buffered == received {
                return step;
            }
            received = buffered;
        }
    }

    /// Waits for progress, or for the end of a subscription. Cancel safe.
    pub(crate) async fn next(&mut self) -> Followed {
        loop {
            let Some(source) = &mut self.source else {
                match self.subscribe().await {
                    Some(followed) => return followed,
                    None => continue,
                }
            };
            let (peer, receiver) = (source.peer, &mut source.receiver);
            let timeout = self.follower.progress_timeout(peer);
            let reply = self.target.receive_within(timeout, receiver);
            let reply = self.target.unless_suspected(peer, reply).await;
            let is_admitted = self
                .target
                .gate
                .as_ref()
                .is_none_or(|gate| gate.admits(&peer));
            let reply = reply
                .filter(|_| is_admitted)
                .unwrap_or(Err(FollowEnd::Lost));
            let start = self.follower.start();
            match reply.and_then(|reply| self.follower.handle(reply)) {
                Ok(step) => {
                    // The other requests remain pending until this member has proved useful.
                    // Otherwise, a fast member that always fails could starve a slow one.
                    let has_progressed = step == FollowStep::Live || self.follower.start() != start;
                    if has_progressed && !self.requests.peers.is_empty() {
                        self.requests = PendingRequests::default();
                    }
                    return Followed::Step(peer, step);
                }
                Err(end) => {
                    if let FollowEnd::Violation(reason) = end {
                        (source.receiver).violation(LinkError::Violation(reason.to_owned()));
                    }
                    return self.ended(peer, end);
                }
            }
        }
    }

    fn ended(&mut self, peer: PeerId, end: FollowEnd) -> Followed {
        self.follower.ended(peer);
        self.source = None;
        Followed::Ended(peer, end)
    }

    /// Subscribes to the next member. Returns `None` if there is nothing to report.
    ///
    /// Any node can announce members that do not exist or never answer. The requests are therefore
    /// hedged, and the first member with a valid proof becomes the source.
    async fn subscribe(&mut self) -> Option<Followed> {
        let groups = self.target.groups.clone();
        let (node, mut catalog) = (&groups.0, groups.0.discovery.catalog_watch());
        catalog.mark_seen();
        let members = self.target.members();
        let now = node.tasks.runtime().now();
        let searched = now.since(*self.requests.since.get_or_insert(now));
        let doublings = searched.as_millis() / HEDGE_INTERVAL.as_millis();
        let requests_max = 1 << doublings.min(REQUESTS_MAX.ilog2().into());
        while self.requests.peers.len() < requests_max
            && let Some((peer, delay)) = self.follower.select(&members, &self.requests.peers)
        {
            let answer = self
                .target
                .clone()
                .subscribe(peer, self.follower.start(), delay);
            self.requests.peers.insert(peer);
            self.requests
                .answers
                .push(Box::pin(async move { (peer, answer.await) }));
        }
        if self.requests.peers.is_empty() {
            self.requests.since = None;
            let changed =
                node.tasks
                    .timeout(SEARCH_WARNING, "members of a group", catalog.changed());
            match changed.await {
                Some(Ok(_)) => {}
                Some(Err(_)) => std::future::pending().await,
                None => warn_limited!(
                    node.tasks,
                    group = %self.target.group.short(),
                    "consumer found no member of the group; check the name and the keys"
                ),
            }
            return None;
        }
        let answer = self.requests.answers.next();
        let (peer, answer) = node
            .tasks
            .timeout(HEDGE_INTERVAL, "hedged request", answer)
            .await?;
        self.requests.peers.remove(&peer);
        match answer {
            Ok(source) => {
                self.source = Some(source);
                self.requests.since = None;
                None
            }
            Err(end) => Some(self.ended(peer, end)),
        }
    }
}

impl EventTarget {
    /// Requests a subscription from `peer` after `delay`.
    async fn subscribe(
        self,
        peer: PeerId,
        start: EventStart,
        delay: Duration,
    ) -> Result<EventSubscription, FollowEnd> {
        let node = &self.groups.0;
        if !delay.is_zero() {
            let runtime = node.tasks.runtime();
            runtime
                .sleep_until(runtime.now() + delay, "retry for events")
                .await;
        }
        let watch = node.connections.liveness().watch(peer, Traffic::Probes);
        let request = self.request(peer, start, watch);
        let request = node
            .tasks
            .timeout(REQUEST_TIMEOUT, "request for events", request);
        let answer = self.unless_suspected(peer, request).await.flatten();
        answer.and_then(Result::ok).unwrap_or(Err(FollowEnd::Lost))
    }

    /// Receives the next reply, unless no byte arrives for `timeout`.
    ///
    /// Safety: a member whose disk hangs still answers the failure detector, and would keep its
    /// readers waiting forever. A healthy member sends a reply even while it is idle. A part of a
    /// reply counts too, because one large event can take longer than any timeout on a slow link.
    async fn receive_within(
        &self,
        timeout: Duration,
        receiver: &mut LinkReceiver<EventProtocol>,
    ) -> Result<EventReply, FollowEnd> {
        let tasks = &self.groups.0.tasks;
        loop {
            let buffered = receiver.buffered();
            if let Some(reply) = tasks.timeout(timeout, "events", receive(receiver)).await {
                return reply.map_err(|_| FollowEnd::Lost);
            }
            if receiver.buffered() == buffered
                && !mutant!(self.groups.default_config(), HangingSourceRetained)
            {
                return Err(FollowEnd::Stalled);
            }
        }
    }

    /// Returns the members that hold the group's log, in order of preference.
    fn members(&self) -> Vec<PeerId> {
        let node = &self.groups.0;
        let (catalog, suspects) = (
            node.discovery.catalog(),
            node.connections.liveness().suspects(),
        );
        let listed = catalog.iter().filter(|entry| {
            let info = entry.groups().get(&self.group);
            info.is_some_and(|info| info.generation.is_some())
        });
        let mut members: Vec<PeerId> = listed.map(|entry| *entry.id()).collect();
        members.sort_by_cached_key(|peer| {
            // The digest spreads the readers over members at about the same distance. A member
            // without a measured distance may not exist.
            let distance = catalog
                .rtt(peer)
                .map_or(u32::MAX, |rtt| (rtt.as_millis() / 5 + 1).ilog2());
            let spread = Digest::of("event source", &[node.local.as_bytes(), peer.as_bytes()]);
            (
                *peer != node.local,
                suspects.contains(peer),
                distance,
                spread,
            )
        });
        members
    }

    /// Runs `future`, unless `peer` becomes unresponsive while another member is available.
    async fn unless_suspected<F: Future>(&self, peer: PeerId, future: F) -> Option<F::Output> {
        let suspected = async {
            let mut suspects = self.groups.0.connections.liveness().subscribe();
            let mut catalog = self.groups.0.discovery.catalog_watch();
            loop {
                drop(suspects.wait_for(|it| it.contains(&peer)).await);
                if self.members().iter().any(|member| *member != peer) {
                    return;
                }
                if catalog.changed().await.is_err() {
                    return std::future::pending().await;
                }
            }
        };
        crate::select! {
            output = future => Some(output),
            () = suspected => None,
        }
    }

    /// Sends the request, and checks the credentials of `peer`.
    async fn request(
        &self,
        peer: PeerId,
        start: EventStart,
        watch: Option<PeerWatch>,
    ) -> Result<Result<EventSubscription, FollowEnd>, LinkError> {
        let link = self
            .groups
            .0
            .connections
            .open::<EventProtocol>(peer)
            .await?;
        let (mut sender, mut receiver) = link.split();
        let session = session(&self.groups, &**sender.connection(), self.group)?;
        let request = EventRequest {
            group: self.group,
            proof: OperatorProof::new(&session, &self.keys),
            start,
        };
        sender.send(&request).await?;
        let refusal = match receive(&mut receiver).await? {
            // Safety: any node can claim to be a member, so events are accepted only after a proof.
            EventReply::Proof(proof) if proof.is_valid(&session, &self.keys) => {
                if self.groups.has_tickets(self.gate.as_ref(), peer).await {
                    return Ok(Ok(EventSubscription {
                        peer,
                        _sender: sender,
                        receiver,
                        _watch: watch,
                    }));
                }
                Unauthorized
            }
            EventReply::Refused(refusal @ (ReadOnly | Unauthorized | Unavailable)) => refusal,
            _ => return Ok(Err(FollowEnd::Violation("the peer has no valid proof"))),
        };
        Ok(Err(FollowEnd::Refused(refusal)))
    }
}

async fn receive(receiver: &mut LinkReceiver<EventProtocol>) -> Result<EventReply, LinkError> {
    let payload = receiver.recv_payload(REPLY_LEN_MAX).await?;
    wire::decode(&payload.ok_or(LinkError::Truncated)?).map_err(|it| receiver.violation(it.into()))
}
