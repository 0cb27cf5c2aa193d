//! Finds a member of a group that accepts a request, and checks its credentials.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use smalti_base::id::{Digest, GroupId, PeerId};
use smalti_base::liveness::Traffic;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};
use smalti_consensus::clients::{
    ClientRequest, GatewayAccepted, GatewayRefusal, MemberSelection, Service,
};
use smalti_consensus::events::FollowEnd;
use smalti_consensus::keys::{OperatorKeys, OperatorProof};

use super::server::{ClientProtocol, RequestAnswer, receive, session};
use crate::connections::link::{LinkReceiver, LinkSender};
use crate::connections::{LinkError, PeerWatch};
use crate::groups::{GroupCredentials, Groups};
use crate::task::future_set::FutureSet;
use crate::task::warn_limited;
use crate::tickets::Gate;

/// The time within which a member must accept a request. The failure detector usually reports a
/// failed member much earlier.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// The interval at which the number of concurrent requests doubles until a member accepts one.
const HEDGE_INTERVAL: Duration = Duration::from_millis(250);

/// The maximum number of concurrent requests.
const REQUESTS_MAX: usize = 64;

/// The time without a member after which a warning is logged.
const SEARCH_WARNING: Duration = Duration::from_secs(10);

/// The stream to a member that has accepted a request.
pub(super) struct MemberLink {
    pub(super) peer: PeerId,
    pub(super) accepted: GatewayAccepted,
    /// Dropping the sender resets the stream.
    pub(super) sender: LinkSender<ClientProtocol>,
    pub(super) receiver: LinkReceiver<ClientProtocol>,
    _watch: Option<PeerWatch>,
}

/// A group, and the credentials for it.
#[derive(Clone)]
pub(super) struct ClientTarget {
    pub(super) groups: Groups,
    group: GroupId,
    keys: OperatorKeys,
    gate: Option<Gate>,
}

/// The requests that members have not answered yet.
#[derive(Default)]
struct PendingRequests {
    peers: BTreeSet<PeerId>,
    answers: FutureSet<(PeerId, Result<MemberLink, FollowEnd>)>,
    /// The time at which the current search for a member began.
    since: Option<Instant>,
}

/// The driver of a [`MemberSelection`].
pub(super) struct MemberSearch {
    /// The name of the group, for logs.
    name: Arc<str>,
    pub(super) target: ClientTarget,
    pub(super) selection: MemberSelection,
    requests: PendingRequests,
}

impl MemberSearch {
    pub(super) fn new(groups: Groups, name: Arc<str>, credentials: GroupCredentials) -> Self {
        let group = credentials.group();
        let (keys, gate) = groups.complete(credentials);
        Self {
            name,
            target: ClientTarget {
                groups,
                group,
                keys,
                gate,
            },
            selection: MemberSelection::default(),
            requests: PendingRequests::default(),
        }
    }

    /// Ends the remaining requests. Call this only once a member has proved useful. Otherwise, a
    /// fast member that always fails could starve a slow one.
    pub(super) fn cancel_requests(&mut self) {
        if !self.requests.peers.is_empty() {
            self.requests = PendingRequests::default();
        }
    }

    /// Waits until a member accepts or fails a request for `service`. Cancel safe.
    pub(super) async fn next(
        &mut self,
        service: Service,
    ) -> Result<MemberLink, (PeerId, FollowEnd)> {
        loop {
            if let Some((peer, answer)) = self.step(service).await {
                self.requests.peers.remove(&peer);
                match answer {
                    Ok(_) => self.requests.since = None,
                    Err(_) => self.selection.failed(peer),
                }
                return answer.map_err(|end| (peer, end));
            }
        }
    }

    /// Starts the requests that are due, and waits briefly for an answer.
    ///
    /// Any node can announce members that do not exist or never answer. The requests are therefore
    /// hedged, and the first member with a valid proof is used.
    async fn step(&mut self, service: Service) -> Option<(PeerId, Result<MemberLink, FollowEnd>)> {
        let groups = self.target.groups.clone();
        let (node, mut catalog) = (&groups.0, groups.0.discovery.catalog_watch());
        catalog.mark_seen();
        let members = self.target.members();
        let now = node.tasks.runtime().now();
        let searched = now.since(*self.requests.since.get_or_insert(now));
        let doublings = searched.as_millis() / HEDGE_INTERVAL.as_millis();
        let requests_max = 1 << doublings.min(REQUESTS_MAX.ilog2().into());
        while self.requests.peers.len() < requests_max
            && let Some((peer, delay)) = self.selection.select(&members, &self.requests.peers)
        {
            let answer = self.target.clone().connect(peer, service, delay);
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
                    group = %self.name,
                    "found no member of the group; check that one is running, and its name and keys"
                ),
            }
            return None;
        }
        let answer = self.requests.answers.next();
        node.tasks
            .timeout(HEDGE_INTERVAL, "hedged request", answer)
            .await
    }
}

impl ClientTarget {
    /// Requests `service` from `peer` after `delay`.
    pub(super) async fn connect(
        self,
        peer: PeerId,
        service: Service,
        delay: Duration,
    ) -> Result<MemberLink, FollowEnd> {
        let node = &self.groups.0;
        if !delay.is_zero() {
            let runtime = node.tasks.runtime();
            runtime
                .sleep_until(runtime.now() + delay, "retry of a client")
                .await;
        }
        let watch = node.connections.liveness().watch(peer, Traffic::Probes);
        let request = self.request(peer, service, watch);
        let request = node
            .tasks
            .timeout(REQUEST_TIMEOUT, "request of a client", request);
        let answer = self.unless_suspected(peer, request).await.flatten();
        answer.and_then(Result::ok).unwrap_or(Err(FollowEnd::Lost))
    }

    /// Receives the next message, unless the member fails or loses its ticket. Cancel safe.
    pub(super) async fn receive<T: DeserializeOwned>(
        &self,
        timeout: Duration,
        receiver: &mut LinkReceiver<ClientProtocol>,
    ) -> Result<T, FollowEnd> {
        let peer = receiver.peer();
        let message = self
            .unless_suspected(peer, self.receive_within(timeout, receiver))
            .await;
        let is_admitted = self.gate.as_ref().is_none_or(|gate| gate.admits(&peer));
        message
            .filter(|_| is_admitted)
            .unwrap_or(Err(FollowEnd::Lost))
    }

    /// Receives the next reply, unless no byte arrives for `timeout`.
    ///
    /// Safety: a member whose disk hangs still answers the failure detector, and would keep its
    /// clients waiting forever. A healthy member sends a reply even while it is idle. A part of a
    /// reply counts too, because one large event can take longer than any timeout on a slow link.
    async fn receive_within<T: DeserializeOwned>(
        &self,
        timeout: Duration,
        receiver: &mut LinkReceiver<ClientProtocol>,
    ) -> Result<T, FollowEnd> {
        let tasks = &self.groups.0.tasks;
        loop {
            let buffered = receiver.buffered();
            if let Some(reply) = tasks
                .timeout(timeout, "reply of a member", receive(receiver))
                .await
            {
                return reply.map_err(|_| FollowEnd::Lost);
            }
            // Liveness: a member whose disk hangs would otherwise block its consumers.
            if receiver.buffered() == buffered
                && !mutant!(self.groups.default_config(), HangingSourceRetained)
            {
                return Err(FollowEnd::Stalled);
            }
        }
    }

    /// Returns the members that hold the group's log, in order of preference.
    pub(super) fn members(&self) -> Vec<PeerId> {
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
            // The digest spreads the clients over members at about the same distance. A member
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
        service: Service,
        watch: Option<PeerWatch>,
    ) -> Result<Result<MemberLink, FollowEnd>, LinkError> {
        let (groups, group) = (&self.groups, self.group);
        let (mut sender, mut receiver) = groups
            .0
            .connections
            .open::<ClientProtocol>(peer)
            .await?
            .split();
        let session = session(groups, &**sender.connection(), group)?;
        let proof = OperatorProof::new(&session, &self.keys);
        sender
            .send(&ClientRequest {
                group,
                proof,
                service,
            })
            .await?;
        Ok(match receive::<RequestAnswer>(&mut receiver).await? {
            // Safety: any node can claim to be a member, so nothing is sent or accepted before a
            // proof.
            Ok(accepted) if accepted.proof.is_valid(&session, &self.keys) => {
                match groups.has_tickets(self.gate.as_ref(), peer).await {
                    true => Ok(MemberLink {
                        peer,
                        accepted,
                        sender,
                        receiver,
                        _watch: watch,
                    }),
                    false => Err(FollowEnd::Refused(GatewayRefusal::MissingTicket)),
                }
            }
            Ok(_)
            | Err(GatewayRefusal::Damaged | GatewayRefusal::Invalid(_) | GatewayRefusal::Deleted) => {
                Err(FollowEnd::Violation(
                    "it has not proved that it is a writer with these keys",
                ))
            }
            Err(refusal) => Err(FollowEnd::Refused(refusal)),
        })
    }
}
