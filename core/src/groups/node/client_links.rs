//! The protocol between clients and gateways, and the links that a node's clients have requested.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::id::GroupId;
use smalti_base::mutant;
use smalti_base::sync::IgnorePoison;
use smalti_base::wire::{self, Alpn, FrameError};
use smalti_consensus::clients::{
    CLIENTS_ALPN, ClientOpening, GatewayAccepted, GatewayRefusal, LinkNumber, MESSAGE_LEN_MAX,
    RESULT_STREAMS,
};
use smalti_consensus::keys::{ProofProtocol, ProofScope};
use tokio::sync::mpsc;

use crate::connections::LinkError;
use crate::connections::link::{Access, Link, LinkReceiver, LinkSender, Protocol};
use crate::runtime::Connection;

/// The protocol for nodes that are not members. All messages after the first one are payloads.
pub(crate) struct ClientProtocol;

impl Protocol for ClientProtocol {
    const ALPN: Alpn = CLIENTS_ALPN;
    const ACCESS: Access = Access::GroupKeys;
    const MESSAGE_LEN_MAX: usize = 4_096;
    type Message = ClientOpening;
}

/// The member's answer to a request.
pub(in crate::groups) type RequestAnswer = Result<GatewayAccepted, GatewayRefusal>;

/// Returns the scope of the proofs on `link`.
pub(in crate::groups) fn proof_scope(link: &Link<ClientProtocol>, group: GroupId) -> ProofScope {
    ProofScope {
        kind: ProofProtocol::Client,
        group,
        binding: link.guard().binding(),
    }
}

pub(in crate::groups) fn queue(
    sender: &mut LinkSender<ClientProtocol>,
    message: &impl Serialize,
) -> Result<(), LinkError> {
    sender.queue_payload(
        &wire::encode(message).map_err(FrameError::from)?,
        MESSAGE_LEN_MAX,
    )
}

/// Receives the next message. Cancel safe.
pub(in crate::groups) async fn receive<T: DeserializeOwned>(
    receiver: &mut LinkReceiver<ClientProtocol>,
) -> Result<T, LinkError> {
    receive_within(receiver, MESSAGE_LEN_MAX).await
}

/// Receives the next message, which may have at most `len_max` bytes. Cancel safe.
pub(in crate::groups) async fn receive_within<T: DeserializeOwned>(
    receiver: &mut LinkReceiver<ClientProtocol>,
    len_max: usize,
) -> Result<T, LinkError> {
    let payload = receiver.recv_payload(len_max).await?;
    wire::decode(&payload.ok_or(LinkError::Truncated)?).map_err(|it| receiver.violation(it.into()))
}

/// A stream that a gateway has opened.
pub(in crate::groups) enum GatewayOpened {
    Reads(Link<ClientProtocol>),
    Results(Link<ClientProtocol>),
}

struct RequestedLink {
    connection: Arc<dyn Connection>,
    streams: mpsc::Sender<GatewayOpened>,
}

/// The links that this node is requesting.
#[derive(Default)]
pub(in crate::groups) struct RequestedLinks {
    next: AtomicU64,
    links: Mutex<BTreeMap<LinkNumber, RequestedLink>>,
}

impl RequestedLinks {
    /// Numbers a link on `connection`, and collects its streams until the result is dropped.
    pub(in crate::groups) fn expect(&self, connection: Arc<dyn Connection>) -> ExpectedStreams<'_> {
        let number = LinkNumber(self.next.fetch_add(1, Ordering::Relaxed));
        let (streams, opened) = mpsc::channel(1 + RESULT_STREAMS);
        let link = RequestedLink {
            connection,
            streams,
        };
        self.links.lock().ignore_poison().insert(number, link);
        ExpectedStreams {
            links: self,
            number,
            opened,
        }
    }

    /// Passes on a stream. It is reset if its link has ended, or already has all streams.
    pub(in crate::groups) fn deliver(&self, number: LinkNumber, opened: GatewayOpened) {
        let (GatewayOpened::Reads(stream) | GatewayOpened::Results(stream)) = &opened;
        let connection = stream.guard().connection();
        // Safety: a member's proof covers only its own connection. Any other node could guess the
        // number, and would then forge the results of reads.
        let is_proven = |link: &&RequestedLink| {
            Arc::ptr_eq(&link.connection, connection) || mutant!(ForeignStreamJoinsLink)
        };
        let links = self.links.lock().ignore_poison();
        if let Some(link) = links.get(&number).filter(is_proven) {
            let _ = link.streams.try_send(opened);
        }
    }
}

/// The streams of one link.
pub(in crate::groups) struct ExpectedStreams<'a> {
    links: &'a RequestedLinks,
    pub(in crate::groups) number: LinkNumber,
    pub(in crate::groups) opened: mpsc::Receiver<GatewayOpened>,
}

impl Drop for ExpectedStreams<'_> {
    fn drop(&mut self) {
        self.links.links.lock().ignore_poison().remove(&self.number);
    }
}
