//! The handshake in which both ends of a connection exchange hellos.

use std::sync::Arc;

use bytes::BytesMut;
use smalti_base::id::{Incarnation, NetworkId, PeerId};
use smalti_base::wire::{
    ChannelBinding, CloseCode, EXPORTER_LABEL, HELLO_LEN_MAX, Hello, HelloError, NetworkSecret,
    Side, VersionRange, WireVersion, decode, encode_frame,
};

use super::LinkError;
use super::scope::Scope;
use crate::connections::framed::{FrameReadError, FrameReader, write_all};
use crate::runtime::{BiStream, Connection, ConnectionError, SendStream, StreamError};

/// The identity that this node proves to its peers, and the secrets with which it admits them.
pub(crate) struct LocalIdentity {
    pub(crate) peer: PeerId,
    pub(crate) network: NetworkId,
    pub(crate) incarnation: Incarnation,
    /// The newest wire version that this node offers.
    pub(crate) wire_version: WireVersion,
    /// The secrets that this node accepts from peers. When this node dials, it proves that it knows
    /// the first secret.
    pub(crate) secrets: Vec<NetworkSecret>,
    pub(crate) scope: Scope,
}

/// The content of a peer's validated hello, and the connection for which it is valid.
#[derive(Clone, Copy)]
pub(super) struct PeerHello {
    pub(super) incarnation: Incarnation,
    pub(super) binding: ChannelBinding,
    /// The newest version that both ends support.
    pub(super) wire_version: WireVersion,
}

/// Sends a hello on the first stream of a connection, and validates the peer's hello.
///
/// The dialer sends first. It considers itself admitted only after the acceptor's response, because
/// the TLS 1.3 handshake alone does not confirm that. The acceptor responds only to a valid hello.
pub(super) async fn exchange(
    connection: &Arc<dyn Connection>,
    local: &LocalIdentity,
) -> Result<PeerHello, LinkError> {
    match run(connection, local).await {
        Err(LinkError::Stream(StreamError::Connection(ConnectionError::ClosedByPeer {
            code,
            reason,
        }))) if code != CloseCode::GRACEFUL_SHUTDOWN => Err(LinkError::Refused {
            peer: connection.peer(),
            code,
            reason: reason.to_string(),
        }),
        result => result,
    }
}

async fn run(
    connection: &Arc<dyn Connection>,
    local: &LocalIdentity,
) -> Result<PeerHello, LinkError> {
    let side = connection.side();
    let binding = ChannelBinding {
        local: local.peer,
        peer: connection.peer(),
        exporter: connection.export_keying_material(EXPORTER_LABEL, b"")?,
    };
    let stream = match side {
        Side::Dialer => connection.open().await,
        Side::Acceptor => connection.accept().await,
    };
    let (mut send, recv): BiStream = stream.map_err(StreamError::from)?;
    let mut frames = FrameReader::new(recv, HELLO_LEN_MAX);
    match side {
        Side::Dialer => {
            send_hello(&mut send, &binding, local, local.secrets.first()).await?;
            let (peer_hello, _) = receive_hello(&mut frames, &binding, local).await?;
            connection.admit();
            Ok(peer_hello)
        }
        Side::Acceptor => {
            let (peer_hello, proved) = receive_hello(&mut frames, &binding, local).await?;
            // The new transport limits are sent with the hello, so the dialer need not wait for
            // them.
            connection.admit();
            // Respond with the secret that the dialer proved, because it may not know the other
            // secrets yet.
            send_hello(&mut send, &binding, local, proved).await?;
            Ok(peer_hello)
        }
    }
}

async fn send_hello(
    send: &mut Box<dyn SendStream>,
    binding: &ChannelBinding,
    local: &LocalIdentity,
    secret: Option<&NetworkSecret>,
) -> Result<(), LinkError> {
    let hello = Hello {
        versions: VersionRange::up_to(local.wire_version),
        ..Hello::new(binding, local.network, secret, local.incarnation)
    };
    let mut frame = BytesMut::new();
    encode_frame(&hello, HELLO_LEN_MAX, &mut frame)?;
    write_all(send, &mut frame.freeze()).await?;
    send.finish();
    Ok(())
}

async fn receive_hello<'a>(
    frames: &mut FrameReader,
    binding: &ChannelBinding,
    local: &'a LocalIdentity,
) -> Result<(PeerHello, Option<&'a NetworkSecret>), LinkError> {
    let frame = match frames.next().await {
        Ok(Some(frame)) => frame,
        Ok(None) | Err(FrameReadError::Truncated) => return Err(LinkError::Truncated),
        Err(FrameReadError::Stream(error)) => return Err(error.into()),
        Err(FrameReadError::Frame(error)) => return Err(error.into()),
    };
    let hello: Hello = decode(&frame)?;
    let refused = |error: HelloError| LinkError::Hello {
        peer: binding.peer,
        error: error.into(),
    };
    let proved = hello
        .verify(binding, local.network, &local.secrets)
        .map_err(refused)?;
    let wire_version = hello
        .negotiate(VersionRange::up_to(local.wire_version))
        .map_err(refused)?;
    let peer_hello = PeerHello {
        incarnation: hello.incarnation,
        binding: *binding,
        wire_version,
    };
    Ok((peer_hello, proved))
}
