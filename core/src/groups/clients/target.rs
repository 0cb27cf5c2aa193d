//! Lists the members of a group, sends requests to them, and checks their credentials.

use smalti_base::error::{Error, ErrorKind};
use smalti_base::id::{GroupId, PeerId};
use smalti_base::liveness::Traffic;
use smalti_consensus::clients::{
    Candidate, ClientOpening, ClientRequest, FollowEnd, GatewayAccepted, GatewayMessage,
    GatewayRefusal, RESULT_STREAMS, Service,
};
use smalti_consensus::config::{LeadershipPreference, Storage};
use smalti_consensus::event_log::EventStart;
use smalti_consensus::keys::{OperatorKeys, OperatorProof};

use crate::connections::link::{LinkReceiver, LinkSender};
use crate::connections::{LinkError, PeerWatch};
use crate::groups::credentials;
use crate::groups::node::client_links::{
    ClientProtocol, ExpectedStreams, GatewayOpened, RequestAnswer, proof_scope, queue, receive,
};
use crate::groups::{Difference, GroupBuilder, GroupCredentials, Groups, NoOp};
use crate::tickets::Gate;

/// The streams to a member that has accepted a request.
pub(super) struct MemberLink {
    pub(super) peer: PeerId,
    pub(super) accepted: GatewayAccepted,
    /// Dropping the sender resets the stream.
    pub(super) sender: LinkSender<ClientProtocol>,
    pub(super) receiver: LinkReceiver<ClientProtocol>,
    /// The stream for reads, if the member is a gateway.
    pub(super) reads: Option<LinkSender<ClientProtocol>>,
    /// The streams on which a gateway sends results. The first one has the short results.
    pub(super) results: Vec<LinkReceiver<ClientProtocol>>,
    /// Makes the failure detector probe the member.
    pub(super) watch: Option<PeerWatch>,
}

impl MemberLink {
    /// Waits for the streams that a gateway opens.
    async fn accept_streams(&mut self, mut expected: ExpectedStreams<'_>) -> Result<(), FollowEnd> {
        while self.results.len() < 1 + RESULT_STREAMS {
            let opened = crate::select! {
                opened = expected.opened.recv() => opened.ok_or(FollowEnd::Lost)?,
                message = receive(&mut self.receiver) => match message {
                    Ok(GatewayMessage::Refused(refusal)) => return Err(FollowEnd::Refused(refusal)),
                    // A gateway sends only heartbeats until its client has attached.
                    Ok(_) => continue,
                    Err(_) => return Err(FollowEnd::Lost),
                },
            };
            match opened {
                GatewayOpened::Reads(stream) => {
                    let (sender, receiver) = stream.split();
                    self.reads = Some(sender);
                    self.results.insert(0, receiver);
                }
                GatewayOpened::Results(stream) => self.results.push(stream.split().1),
            }
        }
        let missing = FollowEnd::Violation("it has opened no stream for reads");
        self.reads.as_ref().map(drop).ok_or(missing)
    }
}

/// A group, and the credentials for it.
#[derive(Clone)]
pub(super) struct ClientTarget {
    pub(super) groups: Groups,
    group: GroupId,
    keys: OperatorKeys,
    gate: Option<Gate>,
}

impl ClientTarget {
    pub(super) fn new(groups: Groups, credentials: GroupCredentials) -> Self {
        let group = credentials.group();
        let (keys, gate) = credentials::complete(groups.table(), credentials);
        Self {
            groups,
            group,
            keys,
            gate,
        }
    }

    /// Returns the members that hold the group's log.
    pub(super) fn members(&self) -> Vec<Candidate> {
        let node = self.groups.context();
        let catalog = node.discovery.catalog();
        let now = node.tasks.runtime().now();
        let listed = catalog.iter().filter(|entry| {
            let info = entry.groups().get(&self.group);
            info.is_some_and(|info| info.generation.is_some())
        });
        let candidates = listed.map(|entry| Candidate {
            peer: *entry.id(),
            rtt: catalog.rtt(entry.id()),
            is_stale: node.connections.is_stale(&catalog, now, entry.id()),
        });
        candidates.collect()
    }

    /// Returns the likely reason why the catalog lists no member.
    pub(super) fn explain_no_member(groups: &Groups) -> String {
        match groups.context().discovery.explain_isolation() {
            Some(cause) => format!("this node knows no peer: {cause}"),
            // The id of a group is derived from its name, its kind and its secret.
            None => "no peer has a group with this name, kind and group secret; check them, and \
                     that a node has opened the group and has had a leader since its last crash"
                .to_owned(),
        }
    }

    /// Returns whether `peer` still has the tickets that this client requires.
    pub(super) fn admits(&self, peer: &PeerId) -> bool {
        self.gate.as_ref().is_none_or(|gate| gate.admits(peer))
    }

    /// Makes the failure detector probe `peer` until the result is dropped.
    pub(super) fn watch(&self, peer: PeerId) -> Option<PeerWatch> {
        let liveness = self.groups.context().connections.liveness();
        liveness.watch(peer, Traffic::Probes)
    }

    /// Requests `service` from `peer`.
    pub(super) async fn connect(
        self,
        peer: PeerId,
        service: Service,
    ) -> Result<MemberLink, FollowEnd> {
        let watch = self.watch(peer);
        let answer = self.request(peer, service, watch).await;
        answer.unwrap_or(Err(FollowEnd::Lost))
    }

    /// Sends the request, and checks the credentials of `peer`.
    async fn request(
        &self,
        peer: PeerId,
        service: Service,
        watch: Option<PeerWatch>,
    ) -> Result<Result<MemberLink, FollowEnd>, LinkError> {
        let groups = &self.groups;
        let group = self.group;
        let link = groups
            .context()
            .connections
            .open::<ClientProtocol>(peer)
            .await?;
        let scope = proof_scope(&link, group);
        let (mut sender, mut receiver) = link.split();
        let expected = groups.requested_links().expect(sender.connection().clone());
        let request = ClientRequest {
            group,
            proof: OperatorProof::new(&scope, &self.keys),
            service: service.public(),
        };
        let opening = ClientOpening::Request(expected.number, Box::new(request));
        sender.send(&opening).await?;
        Ok(match receive::<RequestAnswer>(&mut receiver).await? {
            // Safety: any node can claim to be a member, so no key or value is sent or accepted
            // before a proof.
            Ok(accepted) if accepted.proof.is_valid(&scope, &self.keys) => {
                match credentials::decide_tickets(groups.tasks(), self.gate.as_ref(), peer).await {
                    Some(true) => {
                        if let Service::Events(_, Some(filter)) = &service {
                            queue(&mut sender, filter)?;
                            sender.flush().await?;
                        }
                        let mut link = MemberLink {
                            peer,
                            accepted,
                            sender,
                            receiver,
                            reads: None,
                            results: Vec::new(),
                            watch,
                        };
                        match service {
                            Service::Gateway { .. } => {
                                link.accept_streams(expected).await.map(|()| link)
                            }
                            Service::Events(..) => Ok(link),
                        }
                    }
                    Some(false) => Err(FollowEnd::InvalidTicket),
                    None => Err(FollowEnd::Stalled),
                }
            }
            Ok(_)
            | Err(
                GatewayRefusal::Damaged | GatewayRefusal::Invalid(_) | GatewayRefusal::Deleted(_),
            ) => Err(FollowEnd::Violation(
                "it has not proved that it is a writer with these keys",
            )),
            Err(refusal) => Err(FollowEnd::Refused(refusal)),
        })
    }
}

/// Checks that the peers which list a group have its keys and the required tickets.
#[derive(Clone)]
pub(crate) struct MemberVerifier {
    groups: Groups,
    /// All groups share the gate, so that the tickets of each peer are validated only once.
    gate: Option<Gate>,
    /// The storage that the members must have, unless this node adopts theirs.
    storage: Option<Storage>,
}

impl MemberVerifier {
    /// Creates a verifier for groups that have the tickets and the storage of the one of `builder`,
    /// and that this node joins with `preference`.
    pub(crate) fn new(
        name: &str,
        builder: GroupBuilder<NoOp>,
        preference: Option<LeadershipPreference>,
    ) -> Self {
        let adopts_storage = builder.options.adopts_storage(preference);
        let storage = (!adopts_storage).then(|| builder.options.storage());
        let groups = builder.groups;
        let gate = groups
            .context()
            .gates
            .open(name, builder.options.validators);
        Self {
            groups,
            gate,
            storage,
        }
    }

    /// Checks that `peer` is a member of the group of `builder`, and would admit this node.
    ///
    /// This is the handshake of a consumer of events, which requires no leader. The future has no
    /// timeout.
    pub(crate) async fn verify(
        self,
        peer: PeerId,
        builder: GroupBuilder<NoOp>,
    ) -> Result<(), Error> {
        let failed = |end| Error::new(ErrorKind::Unavailable, end);
        let (_, _, credentials) = builder.into_reader()?;
        // A peer without a ticket then causes no traffic, however many groups it lists.
        if !credentials::has_tickets(self.groups.tasks(), self.gate.as_ref(), peer).await {
            let decision = self.gate.as_ref().and_then(|it| it.known_decision(&peer));
            return Err(failed(match decision {
                Some(false) => FollowEnd::InvalidTicket,
                _ => FollowEnd::Stalled,
            }));
        }
        let ours = self.gate.is_some();
        let target = ClientTarget {
            groups: self.groups,
            group: credentials.group,
            keys: credentials.keys,
            gate: self.gate,
        };
        let link = target.connect(peer, Service::Events(EventStart::Last(0), None));
        let accepted = link.await.map_err(failed)?.accepted;
        let theirs = if accepted.is_durable {
            Storage::Durable
        } else {
            Storage::InMemory
        };
        let difference = if accepted.requires_tickets != ours {
            Difference::Tickets { ours }
        } else if let Some(ours) = self.storage.filter(|ours| *ours != theirs) {
            Difference::Storage { ours, theirs }
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::Incompatible, difference.to_string()))
    }
}

/// Requests the events of a group from `peer`, as a client does once it has selected that peer.
///
/// # Errors
/// Fails if `peer` is unreachable, refuses the request, or does not prove that it is a writer.
#[cfg(feature = "testing")]
pub async fn request_events(
    groups: &Groups,
    peer: PeerId,
    credentials: GroupCredentials,
    filter: Option<smalti_consensus::clients::KeyFilter>,
) -> Result<(), FollowEnd> {
    let service = Service::Events(EventStart::Oldest, filter);
    let target = ClientTarget::new(groups.clone(), credentials);
    target.connect(peer, service).await.map(drop)
}
