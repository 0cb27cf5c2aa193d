//! A conformance suite for transports, which uses only the traits of `smalti-core`.
//!
//! The suite checks that a transport provides every behaviour that the core relies on.
//! [`transport_suite!`](macro@crate::transport_suite) generates a test for each case.
//!
//! Cases wait for conditions, and use the clock only for timeouts.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

pub mod closing;
pub mod connecting;
pub mod limits;
pub mod streams;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use smalti_base::id::SecretKey;
use smalti_base::time::Duration;
use smalti_base::wire::Alpn;
use smalti_core::runtime::{
    BiStream, BoxFuture, Connection, DialError, Endpoint, EndpointConfig, RecvStream, Runtime,
    SendStream, StreamError, Tuning,
};

/// Generates a test for each case of the suite. `$run` is a `fn(Case)` that runs a case in some
/// environment.
#[macro_export]
macro_rules! transport_suite {
    ($run:path) => {
        $crate::transport_suite! { $run:
            connecting::both_ends_know_each_other_and_the_protocol
            connecting::keying_material_is_unique_to_the_connection
            connecting::dial_rejects_wrong_peer
            connecting::dial_without_peer_id_reports_the_peer
            connecting::an_unknown_protocol_is_refused_and_others_are_served
            connecting::dial_to_dead_address_fails
            connecting::dial_without_addresses_fails_immediately
            connecting::a_dial_finds_the_one_address_that_answers
            connecting::many_protocols_share_one_socket
            connecting::simultaneous_dials_both_succeed
            connecting::concurrent_dials_are_all_accepted
            connecting::an_abandoned_accept_loses_no_connection
            connecting::datagrams_arrive_intact_and_oversized_ones_are_rejected
            connecting::addresses_are_dialable_and_stable
            connecting::the_clock_runs_and_wakes
            connecting::seeds_differ
            streams::bytes_arrive_in_order_and_end
            streams::partial_write_consumes_a_prefix
            streams::read_respects_its_limit
            streams::a_finished_stream_is_delivered_after_its_sender_is_dropped
            streams::a_reset_is_seen_by_the_reader
            streams::a_stop_is_seen_by_the_writer
            streams::a_sender_dropped_unfinished_resets_the_stream
            streams::a_dropped_receiver_stops_the_stream
            streams::closed_half_rejects_reads_and_writes
            streams::backpressure_blocks_only_the_unread_stream
            streams::many_streams_run_concurrently_in_both_directions
            streams::a_hundred_streams_may_be_open_at_once
            limits::long_streams_open_after_short_ones
            limits::streams_open_while_only_their_opener_holds_earlier_ones
            limits::ended_streams_are_replaced_at_the_maximum
            limits::a_stop_ends_a_write_that_waits_for_the_connection
            limits::unread_resets_do_not_enlarge_the_window
            limits::the_largest_datagram_arrives_before_admission
            closing::the_code_and_the_reason_of_a_close_are_seen_by_the_peer
            closing::close_fails_pending_operations
            closing::an_acknowledged_stream_can_be_read_after_the_close
            closing::dropping_all_handles_closes_the_connection
            closing::closed_endpoint_notifies_peers_and_rejects_operations
            closing::node_is_reachable_after_rebinding
        }
    };
    ($run:path: $($module:ident::$name:ident)*) => {
        $(
            #[test]
            fn $name() {
                $run(|world| Box::pin($crate::transport_suite::$module::$name(world)));
            }
        )*
    };
}

/// A test case of the suite.
pub type Case = fn(TransportEnv) -> BoxFuture<'static, ()>;

/// The environment in which the suite runs.
#[derive(Clone)]
pub struct TransportEnv {
    /// Creates the runtime for a new node.
    pub runtime: Arc<dyn Fn() -> Arc<dyn Runtime> + Send + Sync>,
    /// The addresses to which nodes bind. The port must be available.
    pub listen: Vec<SocketAddr>,
    /// An address without a listener.
    pub dead_address: SocketAddr,
    /// A lower bound of the round-trip time between two nodes.
    pub rtt_min: Duration,
}

/// The timeout of each step, measured by the runtime's clock.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A protocol that all nodes of the suite support.
pub const ECHO: Alpn = Alpn::new("/suite/echo/1");
/// A second protocol that all nodes support.
pub const OTHER: Alpn = Alpn::new("/suite/other/1");
/// A protocol that no node supports.
pub const UNKNOWN: Alpn = Alpn::new("/suite/unknown/1");

/// An endpoint with its runtime and key.
struct TestEndpoint {
    runtime: Arc<dyn Runtime>,
    endpoint: Arc<dyn Endpoint>,
    key: SecretKey,
}

impl TestEndpoint {
    async fn start(world: &TransportEnv, name: &str) -> Self {
        Self::start_at(world, name, world.listen.clone()).await
    }

    async fn start_at(world: &TransportEnv, name: &str, addresses: Vec<SocketAddr>) -> Self {
        let runtime = (world.runtime)();
        let key = SecretKey::from(name);
        let config = EndpointConfig {
            secret_key: key.clone(),
            addresses,
            protocols: vec![ECHO, OTHER],
            tuning: Tuning::default(),
        };
        let endpoint = runtime.bind(config).await.expect("the address is free");
        Self {
            runtime,
            endpoint,
            key,
        }
    }

    async fn dial(&self, to: &Self, protocol: Alpn) -> Result<Arc<dyn Connection>, DialError> {
        let peer = to.key.peer_id();
        let addresses = to.endpoint.addresses();
        self.endpoint.dial(Some(peer), addresses, protocol).await
    }

    /// Connects to `to` and returns both ends of the connection.
    async fn connect(
        &self,
        to: &Self,
        protocol: Alpn,
    ) -> (Arc<dyn Connection>, Arc<dyn Connection>) {
        let dial = self.dial(to, protocol);
        let (dialled, accepted) = futures_util::future::join(dial, to.endpoint.accept()).await;
        (
            dialled.expect("the peer listens"),
            accepted.expect("the endpoint is open"),
        )
    }

    /// Returns the output of `future`, or panics after the suite's timeout.
    async fn within<T>(&self, description: &str, future: impl Future<Output = T>) -> T {
        within(&*self.runtime, description, future).await
    }
}

/// Two nodes and a connection from the first to the second.
struct ConnectedPair {
    a: TestEndpoint,
    b: TestEndpoint,
    a_to_b: Arc<dyn Connection>,
    b_to_a: Arc<dyn Connection>,
}

impl ConnectedPair {
    async fn start(world: &TransportEnv) -> Self {
        let a = TestEndpoint::start(world, "a").await;
        Self::connect(a, TestEndpoint::start(world, "b").await).await
    }

    /// Connects to a node that requires admission, and does not admit the connection.
    async fn start_unadmitted(world: &TransportEnv) -> Self {
        let b = TestEndpoint::start(world, "b").await;
        b.endpoint.require_admission();
        Self::connect(TestEndpoint::start(world, "a").await, b).await
    }

    async fn connect(a: TestEndpoint, b: TestEndpoint) -> Self {
        let (a_to_b, b_to_a) = a.within("connect", a.connect(&b, ECHO)).await;
        Self {
            a,
            b,
            a_to_b,
            b_to_a,
        }
    }

    /// Opens a stream and returns both ends. The acceptor sees a stream only once it carries data,
    /// so this function also sends and reads one byte.
    async fn stream(&self) -> (BiStream, BiStream) {
        open_stream(&*self.a_to_b, &*self.b_to_a).await
    }
}

/// Opens a stream like [`ConnectedPair::stream`], at either end of the connection.
async fn open_stream(opener: &dyn Connection, acceptor: &dyn Connection) -> (BiStream, BiStream) {
    futures_util::future::join(open_and_write(opener), accept_and_read(acceptor)).await
}

async fn open_and_write(connection: &dyn Connection) -> BiStream {
    let mut stream = connection.open().await.expect("the connection is open");
    write(&mut *stream.0, Bytes::from_static(b"!")).await;
    stream
}

async fn accept_and_read(connection: &dyn Connection) -> BiStream {
    let mut stream = connection.accept().await.expect("the connection is open");
    assert_eq!(read(&mut *stream.1, 1).await, b"!");
    stream
}

async fn nap(node: &TestEndpoint) {
    let deadline = node.runtime.now() + Duration::from_millis(1);
    node.runtime.sleep_until(deadline, "nap").await;
}

async fn within<T>(clock: &dyn Runtime, description: &str, future: impl Future<Output = T>) -> T {
    let deadline = clock.now() + TIMEOUT;
    smalti_core::select! {
        output = future => output,
        () = clock.sleep_until(deadline, "bound of the suite") => panic!("timed out waiting for {description}"),
    }
}

async fn try_write(stream: &mut dyn SendStream, bytes: Bytes) -> Result<(), StreamError> {
    let mut chunks = [bytes];
    while !chunks[0].is_empty() {
        poll_fn(|cx| stream.poll_write(cx, &mut chunks)).await?;
    }
    Ok(())
}

async fn write(stream: &mut dyn SendStream, bytes: Bytes) {
    try_write(stream, bytes).await.expect("the peer reads");
}

/// Reads the rest of the stream.
async fn try_read_to_end(stream: &mut dyn RecvStream) -> Result<Vec<u8>, StreamError> {
    let mut bytes = Vec::new();
    loop {
        let mut chunks = Vec::new();
        if poll_fn(|cx| stream.poll_read(cx, &mut chunks, 64 * 1_024))
            .await?
            .is_none()
        {
            return Ok(bytes);
        }
        bytes.extend(chunks.concat());
    }
}

async fn read_to_end(stream: &mut dyn RecvStream) -> Vec<u8> {
    try_read_to_end(stream)
        .await
        .expect("the peer writes and ends")
}

/// Reads exactly `len` bytes.
async fn read(stream: &mut dyn RecvStream, len: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while bytes.len() < len {
        let mut chunks = Vec::new();
        let limit = len - bytes.len();
        poll_fn(|cx| stream.poll_read(cx, &mut chunks, limit))
            .await
            .expect("the peer writes")
            .expect("the peer writes more");
        bytes.extend(chunks.concat());
    }
    bytes
}

/// Returns whether `stream` accepts any of `bytes` without blocking. The accepted prefix is removed
/// from `bytes`.
async fn write_now(stream: &mut dyn SendStream, bytes: &mut Bytes) -> bool {
    let chunks = std::slice::from_mut(bytes);
    poll_fn(|cx| match stream.poll_write(cx, chunks) {
        Poll::Ready(taken) => Poll::Ready(taken.expect("the stream is open") > 0),
        Poll::Pending => Poll::Ready(false),
    })
    .await
}

/// Returns `len` bytes of a non-repeating pattern.
fn pattern(len: usize) -> Bytes {
    (0..len).map(|i| (i ^ (i >> 8) ^ (i >> 16)) as u8).collect()
}
