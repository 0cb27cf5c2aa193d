//! A test peer that sends raw protocol messages to a node.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use smalti::backend::QuicRuntime;
use smalti_base::id::{Incarnation, NetworkId, PeerId, SecretKey};
use smalti_base::wire::{Alpn, ChannelBinding, EXPORTER_LABEL, Hello, encode_frame};
use smalti_core::Network;
use smalti_core::discovery::PeerAddr;
use smalti_core::runtime::{
    BiStream, Connection, DialError, Endpoint, EndpointConfig, SendStream, Transport, Tuning,
};

/// The network to which the test peer is admitted.
pub(crate) const NETWORK: &str = "the network";

pub(crate) fn loopback() -> [SocketAddr; 1] {
    [([127, 0, 0, 1], 0).into()]
}

/// Dials a node from a plain endpoint.
pub(crate) struct Dialer {
    endpoint: Arc<dyn Endpoint>,
    target: PeerAddr,
}

impl Dialer {
    pub(crate) async fn new(target: &Network) -> Self {
        let secret_key = SecretKey::from("by hand");
        let config = EndpointConfig {
            secret_key,
            addresses: loopback().into(),
            protocols: vec![],
            tuning: Tuning::default(),
        };
        let endpoint = QuicRuntime::new()
            .bind(config)
            .await
            .expect("loopback has a free port");
        Self {
            endpoint,
            target: target.local().addr(),
        }
    }

    pub(crate) async fn dial(&self, protocol: Alpn) -> Result<Arc<dyn Connection>, DialError> {
        self.endpoint
            .dial(
                Some(self.target.id),
                self.target.addresses.clone(),
                protocol,
            )
            .await
    }

    /// Dials and writes `bytes` on the first stream.
    pub(crate) async fn dial_and_write(
        &self,
        protocol: Alpn,
        bytes: &[u8],
    ) -> (Arc<dyn Connection>, BiStream) {
        let connection = self.dial(protocol).await.expect("the node can be dialled");
        let mut stream = connection.open().await.expect("a stream can be opened");
        write(&mut stream.0, bytes).await;
        (connection, stream)
    }

    /// Dials and sends the hello of `network`.
    pub(crate) async fn dial_and_send_hello(
        &self,
        protocol: Alpn,
        network: &str,
    ) -> (Arc<dyn Connection>, BiStream) {
        let connection = self.dial(protocol).await.expect("the node can be dialled");
        let mut stream = connection.open().await.expect("a stream can be opened");
        let local = SecretKey::from("by hand").peer_id();
        write(&mut stream.0, &hello(&*connection, local, network)).await;
        (connection, stream)
    }

    /// Dials the node and completes admission.
    pub(crate) async fn dial_admitted(&self, protocol: Alpn) -> Arc<dyn Connection> {
        let (connection, (_send, mut recv)) = self.dial_and_send_hello(protocol, NETWORK).await;
        let mut chunks = Vec::new();
        while poll_fn(|cx| recv.poll_read(cx, &mut chunks, 1_024))
            .await
            .expect("the node sends its hello")
            .is_some()
        {}
        assert!(!chunks.is_empty(), "the node sends its hello");
        connection
    }
}

pub(crate) async fn write(send: &mut Box<dyn SendStream>, bytes: &[u8]) {
    let mut chunk = [Bytes::copy_from_slice(bytes)];
    while !chunk[0].is_empty() {
        // The node may have closed the connection already. The test checks the close code.
        if poll_fn(|cx| send.poll_write(cx, &mut chunk)).await.is_err() {
            return;
        }
    }
}

/// Returns the hello that the node `local` sends on `connection` in a network without a secret.
pub(crate) fn hello(connection: &dyn Connection, local: PeerId, network: &str) -> Vec<u8> {
    let network = NetworkId::from(network);
    let exporter = connection.export_keying_material(EXPORTER_LABEL, b"");
    let binding = ChannelBinding {
        local,
        peer: connection.peer(),
        exporter: exporter.expect("the connection is open"),
    };
    let hello = Hello::new(&binding, network, None, Incarnation::from_bytes([9; 16]));
    let mut frame = BytesMut::new();
    encode_frame(&hello, 4_096, &mut frame).expect("a hello fits");
    frame.to_vec()
}
