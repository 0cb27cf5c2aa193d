//! A peer that uses the wire protocol directly.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the peer uses tokio's clock, which is simulated"
)]

use std::error::Error;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use smalti_base::id::{Incarnation, NetworkId, PeerId};
use smalti_base::wire::{
    Alpn, ChannelBinding, EXPORTER_LABEL, FrameBuffer, HELLO_LEN_MAX, Hello, append_frame, decode,
    encode_frame,
};
use smalti_core::discovery::{PeerAddr, SignedPeerEntry};
use smalti_core::runtime::{
    BiStream, Connection, Endpoint, EndpointConfig, RecvStream, SendStream, StreamError, Tuning,
};
use smalti_discovery::{MESSAGE_BYTES_MAX, Message, Priority};
use smalti_sim::{AppResult, Simulation};
use tokio::time::{Instant, timeout};

pub(super) const GOSSIP: Alpn = Alpn::new("/smalti/gossip/1");
pub(super) const CATALOG: Alpn = Alpn::new("/smalti/catalog/1");

pub(super) type Failure = Box<dyn Error + Send + Sync>;
pub(super) type Received = Message<SignedPeerEntry>;

/// A scripted peer that uses the wire protocol directly.
pub(super) struct ScriptedPeer {
    endpoint: Arc<dyn Endpoint>,
    id: PeerId,
    pub(super) node: PeerAddr,
}

impl ScriptedPeer {
    /// Runs `simulation` with a peer that executes `script` against the host `node`.
    pub(super) fn run<F>(simulation: Simulation, script: impl Fn(Self) -> F + Copy + 'static)
    where
        F: Future<Output = AppResult> + 'static,
    {
        let node = PeerAddr::new(simulation.peer_id("node"), simulation.address("node"));
        let own = simulation.secret_key("peer");
        simulation
            .host_on_runtime("peer", move |runtime| {
                let own = own.clone();
                let node = node.clone();
                async move {
                    let config = EndpointConfig {
                        secret_key: own.clone(),
                        addresses: vec![],
                        protocols: vec![GOSSIP, CATALOG],
                        tuning: Tuning::default(),
                    };
                    let endpoint = runtime.bind(config).await?;
                    let id = own.peer_id();
                    script(Self { endpoint, id, node }).await
                }
            })
            .run()
            .expect("the simulation should succeed");
    }

    /// Dials the node for `protocol`, and sends no hello.
    pub(super) async fn dial(&self, protocol: Alpn) -> Result<Arc<dyn Connection>, Failure> {
        let addresses = self.node.addresses.clone();
        Ok(self
            .endpoint
            .dial(Some(self.node.id), addresses, protocol)
            .await?)
    }

    /// Dials the node for `protocol` and completes the hello exchange.
    pub(super) async fn connect(&self, protocol: Alpn) -> Result<Arc<dyn Connection>, Failure> {
        let connection = self.dial(protocol).await?;
        let network = NetworkId::from("simulation");
        let binding = binding(self.id, &*connection)?;
        let hello = Hello::new(&binding, network, None, Incarnation::from_bytes([9; 16]));
        let mut frame = BytesMut::new();
        encode_frame(&hello, HELLO_LEN_MAX, &mut frame)?;
        let mut stream = FramedStream::from(connection.open().await?);
        write(&mut stream.send, frame.freeze()).await?;
        stream
            .next()
            .await?
            .ok_or("expected a hello from the node")?;
        Ok(connection)
    }

    /// Opens a gossip link and becomes a neighbour of the node.
    pub(super) async fn become_neighbour(
        &self,
    ) -> Result<(Arc<dyn Connection>, FramedStream), Failure> {
        let connection = self.connect(GOSSIP).await?;
        let mut link = FramedStream::from(connection.open().await?);
        let priority = Priority::High;
        let sender = PeerAddr::new(self.id, self.endpoint.addresses());
        link.send_message(&Message::Neighbor { priority, sender })
            .await?;
        loop {
            let frame = link.next().await?.ok_or("expected a reply from the node")?;
            if let Received::NeighborReply { accepted, .. } = decode(&frame)? {
                assert!(accepted);
                return Ok((connection, link));
            }
        }
    }
}

/// Returns `connection` as its end `local` sees it.
pub(super) fn binding(
    local: PeerId,
    connection: &dyn Connection,
) -> Result<ChannelBinding, Failure> {
    Ok(ChannelBinding {
        local,
        peer: connection.peer(),
        exporter: connection.export_keying_material(EXPORTER_LABEL, b"")?,
    })
}

/// A stream of frames.
pub(super) struct FramedStream {
    send: Box<dyn SendStream>,
    recv: Box<dyn RecvStream>,
    frames: FrameBuffer,
}

impl From<BiStream> for FramedStream {
    fn from((send, recv): BiStream) -> Self {
        let frames = FrameBuffer::new(MESSAGE_BYTES_MAX);
        Self { send, recv, frames }
    }
}

impl FramedStream {
    pub(super) async fn send_message(&mut self, message: &Message) -> Result<(), StreamError> {
        self.write_frame(&message.encode()).await
    }

    /// Requests the entries of `peers` in a catalog sync session.
    pub(super) async fn request_entries(&mut self, peers: &[PeerId]) -> Result<(), StreamError> {
        // Build one turn of the sync protocol. The fields are the questions, the wanted peers, the
        // records, and whether the turn continues.
        let turn = ([(); 0].as_slice(), peers, [(); 0].as_slice(), false);
        let message = postcard::to_stdvec(&turn).expect("the turn is serializable");
        self.write_frame(&message).await
    }

    pub(super) async fn write_frame(&mut self, message: &[u8]) -> Result<(), StreamError> {
        let mut frame = BytesMut::new();
        append_frame(message, MESSAGE_BYTES_MAX, &mut frame).expect("a message fits");
        write(&mut self.send, frame.freeze()).await
    }

    /// Returns the next frame, or `None` at the end of the stream.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        let mut chunks = Vec::new();
        loop {
            if let Some(frame) = self.frames.next_frame()? {
                return Ok(Some(frame));
            }
            let read = poll_fn(|cx| self.recv.poll_read(cx, &mut chunks, 65_536));
            if read.await?.is_none() {
                return Ok(None);
            }
            chunks.drain(..).for_each(|chunk| self.frames.push(chunk));
        }
    }

    /// Waits, without reading, until the node stops the stream. Returns the elapsed time.
    pub(super) async fn wait_until_stopped(&mut self) -> Result<Duration, Failure> {
        let begun = Instant::now();
        let stopped = poll_fn(|cx| self.send.poll_stopped(cx));
        let code = timeout(Duration::from_secs(60), stopped).await??;
        code.ok_or("the node should stop the unfinished stream")?;
        Ok(begun.elapsed())
    }
}

pub(super) async fn write(send: &mut Box<dyn SendStream>, bytes: Bytes) -> Result<(), StreamError> {
    let mut chunk = [bytes];
    while !chunk[0].is_empty() {
        poll_fn(|cx| send.poll_write(cx, &mut chunk)).await?;
    }
    Ok(())
}
