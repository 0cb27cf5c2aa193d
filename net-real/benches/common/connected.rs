//! A raw quinn connection on loopback, with Smalti's transport settings.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use smalti::internal::QuicEndpoint;
use smalti_base::id::SecretKey;
use smalti_base::wire::Alpn;
use smalti_core::runtime::{Endpoint, EndpointConfig, Tuning};

const PROTOCOL: Alpn = Alpn::new("/bench/1");

/// Two endpoints, and a connection between them.
pub(crate) struct Connected {
    pub(crate) dialer: quinn::Connection,
    pub(crate) acceptor: quinn::Connection,
    _endpoints: [Arc<QuicEndpoint>; 2],
}

fn bind(name: &str) -> (SecretKey, Arc<QuicEndpoint>) {
    let secret_key = SecretKey::from(name);
    let config = EndpointConfig {
        secret_key: secret_key.clone(),
        addresses: vec![SocketAddr::from((Ipv4Addr::LOCALHOST, 0))],
        protocols: vec![PROTOCOL],
        tuning: Tuning::default(),
    };
    let endpoint = smalti::internal::bind_quic(config);
    (secret_key, endpoint.expect("failed to bind on loopback"))
}

impl Connected {
    pub(crate) async fn new() -> Self {
        let (_, a) = bind("a");
        let (key, b) = bind("b");
        let accepting = async {
            let quinn = b.quinn().expect("open");
            quinn.accept().await.expect("open").await.expect("dialled")
        };
        let connecting = a.connect_quinn(key.peer_id(), b.addresses()[0], PROTOCOL);
        let connecting = async {
            connecting
                .expect("address")
                .await
                .expect("the peer should respond")
        };
        let (dialer, acceptor) = futures_util::future::join(connecting, accepting).await;
        Self {
            dialer,
            acceptor,
            _endpoints: [a, b],
        }
    }
}
