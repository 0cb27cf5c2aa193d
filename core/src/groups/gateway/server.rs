//! Accepts the streams of clients, and checks their credentials.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_consensus::clients::{
    ClientId, ClientOpening, ClientRequest, GatewayAccepted, GatewayMessage, GatewayRefusal,
    KeyFilter, LinkNumber, Service,
};
use smalti_consensus::events::EventReply;
use smalti_consensus::keys::{MemberProof, ProofScope};

use super::event_server::send_events;
use super::stream::{AcceptedClient, GatewayStream, GatewayStreams, StreamHalves, check_health};
use crate::connections::link::{Link, Protocol};
use crate::connections::{LinkError, Listener, Permit};
use crate::groups::credentials;
use crate::groups::node::client_links::{
    ClientProtocol, GatewayOpened, RequestAnswer, proof_scope, queue, receive_within,
};
use crate::groups::{Groups, Keyring, Stopped};
use crate::tickets::{Gate, while_admitted};

/// The approximate memory of an idle stream in bytes.
const STREAM_OVERHEAD: usize = 4 << 10;

/// The time for which the member waits until the client has received a refusal.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts a task that serves requests until the node shuts down.
pub(crate) fn serve(groups: Groups, listener: Listener<ClientProtocol>) {
    let tasks = groups.context().tasks.clone();
    let streams = Arc::new(AtomicU64::new(0));
    let respond = |link, opening, permit| async move {
        let links = groups.requested_links();
        match opening {
            ClientOpening::Request(number, request) => {
                let id = ClientId(streams.fetch_add(1, Ordering::Relaxed));
                if let Err(error) = respond(&groups, id, number, link, &request, permit).await {
                    tracing::debug!(%error, "link of a client ended");
                }
            }
            ClientOpening::Reads(number) => links.deliver(number, GatewayOpened::Reads(link)),
            ClientOpening::Results(number) => links.deliver(number, GatewayOpened::Results(link)),
        }
    };
    let accept = listener.serve(tasks.clone(), "serve a client", respond);
    tasks.spawn("accept clients", accept);
}

/// Checks the credentials of `peer`. Returns this node's proof, and the group's ticket gate.
async fn authorize(
    groups: &Groups,
    peer: PeerId,
    scope: &ProofScope,
    request: &ClientRequest,
) -> Result<(GatewayAccepted, Option<Gate>), GatewayRefusal> {
    let keyring = groups
        .table()
        .find(request.group)
        .map(|it| it.keyring.clone());
    let Keyring { key, access, gate } = keyring.ok_or(GatewayRefusal::Unavailable)?;
    if !request.proof.proves_group_key(scope, &key) {
        return Err(GatewayRefusal::MissingGroupKey);
    }
    let has_tickets = credentials::decide_tickets(groups.tasks(), gate.as_ref(), peer).await;
    if !has_tickets.ok_or(GatewayRefusal::Unavailable)? {
        return Err(GatewayRefusal::MissingTicket);
    }
    let is_writer = access
        .verifier()
        .is_none_or(|it| request.proof.proves_write_key(scope, &it));
    let accepted = GatewayAccepted {
        proof: MemberProof::new(scope, &key, &access),
        may_write: is_writer,
        is_durable: groups
            .table()
            .find(request.group)
            .is_some_and(|it| it.storage.is_durable()),
        requires_tickets: gate.is_some(),
    };
    if let Service::Gateway { allows_stale } = request.service {
        check_health(groups, request.group, allows_stale)?;
    }
    Ok((accepted, gate))
}

async fn respond(
    groups: &Groups,
    id: ClientId,
    number: LinkNumber,
    link: Link<ClientProtocol>,
    request: &ClientRequest,
    permit: Permit,
) -> Result<(), LinkError> {
    let peer = link.peer();
    let group = request.group;
    let scope = proof_scope(&link, group);
    let guard = link.guard().clone();
    let (mut sender, mut receiver) = link.split();
    let authorized = authorize(groups, peer, &scope, request).await;
    let answer: RequestAnswer = authorized.clone().map(|(accepted, _)| accepted);
    queue(&mut sender, &answer)?;
    if let Ok((accepted, gate)) = authorized {
        let filter = match request.service {
            Service::Events(_, Some(_)) => {
                sender.flush().await?;
                Some(
                    receive_within::<KeyFilter>(&mut receiver, ClientProtocol::MESSAGE_LEN_MAX)
                        .await?,
                )
            }
            _ => None,
        };
        let streams = match request.service {
            Service::Gateway { .. } => {
                sender.flush().await?;
                Some(GatewayStreams::open(&guard, number).await?)
            }
            Service::Events(..) => None,
        };
        // An idle stream for long results has neither a task nor a buffer.
        let overhead = STREAM_OVERHEAD * (1 + usize::from(streams.is_some()));
        // The node disconnects the oldest clients if their buffers exceed its budget.
        let reservation = permit.without_deadline();
        let charge = |bytes| {
            if let Some(reservation) = &reservation {
                reservation.set_cost(overhead + bytes);
            }
        };
        let status = groups.table().find(group).map(|it| it.status.subscribe());
        // The status of a deleted member has no generation.
        let generation = status.as_ref().and_then(|it| it.borrow().generation);
        let serving = async {
            let member = groups.table().find(group);
            let store = member.as_ref().and_then(|it| it.event_store.get().cloned());
            let service =
                member.and_then(|it| Some((it.inbox.clone(), it.feature?.service(&it.member)?)));
            match (&request.service, store, service.zip(streams)) {
                (Service::Events(start, _), Some(store), _) => crate::select! {
                    // The reader sends nothing more, so this completes when it leaves.
                    _ = receiver.recv() => Err(LinkError::Truncated),
                    end = send_events(
                        groups, store, group, *start, filter.as_ref(), &mut sender, charge,
                    ) => end,
                },
                (Service::Gateway { allows_stale }, _, Some(((inbox, service), streams))) => {
                    let client = AcceptedClient {
                        id,
                        peer,
                        group,
                        may_write: accepted.may_write,
                        allows_stale: *allows_stale,
                    };
                    let stream =
                        GatewayStream::new(groups, inbox, service, client, streams.results);
                    let commands = StreamHalves {
                        sender: &mut sender,
                        receiver: &mut receiver,
                    };
                    stream.run(commands, streams.reads, charge).await
                }
                _ => Ok(GatewayRefusal::Unavailable),
            }
        };
        let end = while_admitted(gate.as_ref(), &peer, serving).await;
        let refusal = end.unwrap_or(Ok(GatewayRefusal::MissingTicket))?;
        // The client could not distinguish a deleted group from unreachable members.
        let refusal = match (
            status.and_then(|it| it.borrow().stopped.clone()),
            generation,
        ) {
            (Some(Stopped::Deleted), Some(generation)) => GatewayRefusal::Deleted(generation),
            _ => refusal,
        };
        match request.service {
            Service::Events(..) => queue(&mut sender, &EventReply::Refused(refusal))?,
            Service::Gateway { .. } => queue(&mut sender, &GatewayMessage::Refused(refusal))?,
        }
    }
    let close = async {
        sender.flush().await?;
        sender.finish();
        sender.stopped().await.map(drop)
    };
    let closed = groups
        .context()
        .tasks
        .timeout(CLOSE_TIMEOUT, "end of a client", close);
    closed.await.unwrap_or(Ok(()))
}
