//! Tests of MTU discovery and address announcement, using a socket that emulates Ethernet.

use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};
use rustls::time_provider::DefaultTimeProvider;
use smalti_base::id::SecretKey;
use smalti_base::wire::Alpn;
use smalti_core::runtime::Endpoint;

use super::{EndpointParts, QuicEndpoint, Settings, socket};
use crate::quic_runtime::crypto_provider;

const PROTOCOL: Alpn = Alpn::new("/test/1");

/// The maximum UDP payload in a 1,500-byte frame with IPv4.
const PAYLOAD_LEN_MAX: usize = 1_472;

/// The address at which all peers appear to the endpoint.
const REMOTE_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// A loopback socket that appears to be bound to all interfaces. All packets appear to be sent from
/// another host to `local_ip`. Packets that exceed the Ethernet MTU are dropped.
struct Ethernet {
    inner: Arc<dyn AsyncUdpSocket>,
    local_ip: IpAddr,
}

impl fmt::Debug for Ethernet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ethernet({})", self.local_ip)
    }
}

impl AsyncUdpSocket for Ethernet {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if transmit.contents.len() > PAYLOAD_LEN_MAX {
            return Ok(());
        }
        self.inner.try_send(&Transmit {
            destination: (Ipv4Addr::LOCALHOST, transmit.destination.port()).into(),
            ecn: transmit.ecn,
            contents: transmit.contents,
            segment_size: None,
            src_ip: None,
        })
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let received = self.inner.poll_recv(cx, buffers, metas);
        if let Poll::Ready(Ok(count)) = &received {
            for meta in &mut metas[..*count] {
                meta.addr.set_ip(REMOTE_IP);
                meta.dst_ip = Some(self.local_ip);
            }
        }
        received
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        let port = self.inner.local_addr()?.port();
        Ok((Ipv4Addr::UNSPECIFIED, port).into())
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

/// Returns the addresses of many container bridges, followed by that of the external interface.
fn interfaces(local_ip: IpAddr) -> Vec<IpAddr> {
    let bridges = (17..37).map(|n| Ipv4Addr::new(172, n, 0, 1).into());
    bridges.chain([local_ip]).collect()
}

fn bind(name: &str, local_ip: Option<IpAddr>) -> Arc<QuicEndpoint> {
    let runtime = Arc::new(TokioRuntime);
    let bound = socket::bind((Ipv4Addr::LOCALHOST, 0).into(), 1 << 20).unwrap();
    let inner = runtime.wrap_udp_socket(bound).unwrap();
    let socket = match local_ip {
        Some(local_ip) => Arc::new(Ethernet { inner, local_ip }),
        None => inner,
    };
    let parts = EndpointParts {
        crypto: Arc::new(crypto_provider()),
        time: Arc::new(DefaultTimeProvider),
        runtime,
        socket,
        interfaces: Arc::new(move || local_ip.map(interfaces).unwrap_or_default()),
        settings: Settings::from(smalti_core::runtime::Tuning::default()),
    };
    QuicEndpoint::new(parts, &SecretKey::from(name), vec![PROTOCOL]).unwrap()
}

fn port_of(endpoint: &QuicEndpoint) -> u16 {
    endpoint.addresses()[0].port()
}

/// Exchanges datagrams until the MTU reaches `expected` in both directions.
async fn assert_mtu_reaches(
    a: &QuicEndpoint,
    b: &QuicEndpoint,
    address: SocketAddr,
    expected: u16,
) {
    let connecting = a.connect_quinn(SecretKey::from("b").peer_id(), address, PROTOCOL);
    let quinn = b.quinn().unwrap();
    let accept = async {
        let incoming = quinn.accept().await.unwrap();
        b.accept_incoming(incoming).unwrap().await.unwrap()
    };
    let (dialled, accepted) =
        futures_util::future::join(async { connecting.unwrap().await.unwrap() }, accept).await;
    let ends = [&dialled, &accepted];
    let grow = async {
        while ends
            .iter()
            .any(|end| end.stats().path.current_mtu < expected)
        {
            for (from, to) in [(&dialled, &accepted), (&accepted, &dialled)] {
                from.send_datagram(vec![0; 100].into()).unwrap();
                to.read_datagram().await.unwrap();
            }
        }
    };
    let grown = tokio::time::timeout(Duration::from_secs(30), grow).await;
    let found = ends.map(|end| end.stats().path);
    assert!(grown.is_ok(), "{found:?}");
    for path in found {
        assert_eq!((path.current_mtu, path.lost_plpmtud_probes), (expected, 0));
    }
}

#[tokio::test]
async fn mtu_reaches_the_ethernet_limit_without_lost_probes() {
    let local_ip = IpAddr::V4(Ipv4Addr::new(10, 9, 0, 2));
    let a = bind("a", Some(local_ip));
    let b = bind("b", Some(local_ip));
    assert_mtu_reaches(&a, &b, (REMOTE_IP, port_of(&b)).into(), 1_452).await;
}

#[tokio::test]
async fn mtu_is_larger_on_loopback() {
    let a = bind("a", None);
    let b = bind("b", None);
    assert_mtu_reaches(&a, &b, b.addresses()[0], 6_500).await;
}

#[tokio::test]
async fn address_that_received_packets_is_announced_first() {
    let local_ip = IpAddr::V4(Ipv4Addr::new(10, 9, 0, 2));
    let a = bind("a", Some(local_ip));
    let b = bind("b", Some(local_ip));
    let address = SocketAddr::from((local_ip, port_of(&a)));
    assert!(
        !a.addresses().contains(&address),
        "the address should be omitted because there are too many"
    );
    let changed = a.addresses_changed();
    let b_at = vec![(REMOTE_IP, port_of(&b)).into()];
    let dial = a.dial(Some(SecretKey::from("b").peer_id()), b_at, PROTOCOL);
    let (dialled, _accepted, ()) = futures_util::future::join3(dial, b.accept(), changed).await;
    dialled.unwrap();
    assert_eq!(a.addresses()[0], address);
}
