//! Tests the close codes with which a producer refuses or ends subscriptions. A regular consumer
//! cannot trigger these codes reliably, so a test peer sends raw requests over QUIC on loopback.
//! The stream tests in `basic` cover the other codes.

use std::future::poll_fn;
use std::sync::Arc;

use bytes::BytesMut;
use smalti::streams::{Criteria, Datum, Raw};
use smalti::{Network, Producer};
use smalti_base::wire::CloseCode;
use smalti_base::wire::{FrameBuffer, encode_frame};
use smalti_core::runtime::{BiStream, Connection};
use smalti_messaging::streams::segment::parse_marker;
use smalti_messaging::streams::sharing::{ChannelId, Request};
use smalti_messaging::streams::{
    ConsumerNumber, HANDSHAKE_LEN_MAX, Marker, Reply, STREAMS_ALPN, StartAt, Subscribe,
    SubscribeFrom, SubscriptionRefusal,
};

use crate::hostile::raw_peer::{Dialer, NETWORK, loopback, write};
use crate::nodes::soon;

async fn node() -> Network {
    let node = Network::builder(NETWORK)
        .no_auto_bootstrap()
        .with_addresses(loopback());
    node.build().await.expect("loopback has a free port")
}

/// A peer of the producer's node that sends raw subscription requests.
struct Peer {
    connection: Arc<dyn Connection>,
    request: Subscribe,
}

/// One subscription of the peer, with a single channel.
struct Subscription {
    stream: BiStream,
    frames: FrameBuffer,
}

impl Peer {
    async fn new(network: &Network, producer: &Producer<Raw>) -> Self {
        let dialer = Dialer::new(network).await;
        let connection = dialer.dial_admitted(STREAMS_ALPN).await;
        let request = Subscribe {
            stream: producer.stream_id(),
            schema: Raw::schema(),
            consumer: ConsumerNumber(1),
            criteria: None,
            is_best_effort: false,
        };
        Self {
            connection,
            request,
        }
    }

    /// Subscribes with the given consumer number.
    async fn subscribe(&self, consumer: u64, criteria: Option<Criteria>) -> (Subscription, Reply) {
        let request = Subscribe {
            consumer: ConsumerNumber(consumer),
            criteria,
            ..self.request.clone()
        };
        let mut frame = BytesMut::new();
        let request = SubscribeFrom {
            subscribe: request,
            start_at: StartAt::Now,
            tickets: None,
        };
        let request = Request::Open(ChannelId(0), Box::new(request));
        encode_frame(&request, HANDSHAKE_LEN_MAX, &mut frame).expect("the request fits in a frame");
        let mut stream = self
            .connection
            .open()
            .await
            .expect("the node accepts streams");
        write(&mut stream.0, &frame).await;
        let mut subscription = Subscription {
            stream,
            frames: FrameBuffer::new(HANDSHAKE_LEN_MAX),
        };
        let reply = soon("a reply", subscription.reply()).await;
        (subscription, reply)
    }
}

impl Subscription {
    /// Returns the next marker of the channel.
    async fn marker(&mut self) -> Marker {
        loop {
            while let Some(frame) = self.frames.next_frame().expect("a frame") {
                match parse_marker(&frame)
                    .expect("a valid frame")
                    .expect("a marker")
                {
                    (_, Marker::Recipients(ids)) => assert_eq!(ids, [ChannelId(0)].into()),
                    (_, marker) => return marker,
                }
            }
            let mut chunks = Vec::new();
            let read = poll_fn(|cx| self.stream.1.poll_read(cx, &mut chunks, 1_024)).await;
            assert!(read.expect("the stream is open").is_some(), "no marker");
            chunks.into_iter().for_each(|chunk| self.frames.push(chunk));
        }
    }

    async fn reply(&mut self) -> Reply {
        match self.marker().await {
            Marker::Reply(reply) => reply,
            other => panic!("expected a reply: {other:?}"),
        }
    }

    /// Waits for the channel to end, and returns its close code.
    async fn code(&mut self) -> CloseCode {
        match soon("the end of a channel", self.marker()).await {
            Marker::End(code) => code,
            other => panic!("expected the end: {other:?}"),
        }
    }
}

#[tokio::test]
async fn a_later_subscription_of_one_consumer_replaces_the_earlier() {
    let network = node().await;
    let producer = network.streams().produce::<Raw>();
    let peer = Peer::new(&network, &producer).await;
    let (mut first, reply) = peer.subscribe(1, None).await;
    assert!(matches!(reply, Reply::Accepted(..)), "{reply:?}");
    let (_another, reply) = peer.subscribe(2, None).await;
    assert!(matches!(reply, Reply::Accepted(..)), "{reply:?}");
    let (_second, reply) = peer.subscribe(1, None).await;
    assert!(matches!(reply, Reply::Accepted(..)), "{reply:?}");
    assert_eq!(first.code().await, CloseCode::REPLACED);
    assert_eq!(producer.stats().len(), 2);
}

#[tokio::test]
async fn new_criteria_beyond_the_limit_are_refused_but_known_ones_are_accepted() {
    let network = node().await;
    let producer = network.streams().produce::<Raw>();
    let peer = Peer::new(&network, &producer).await;
    let criteria = |above: u64| Some(Criteria::field("").above(above));
    let mut subscriptions = Vec::new();
    let max = loop {
        let number = subscriptions.len() as u64;
        assert!(number < 1_000, "the limit was not enforced");
        let (mut subscription, reply) = peer.subscribe(number, criteria(number)).await;
        match reply {
            Reply::Accepted(..) => subscriptions.push(subscription),
            Reply::Refused(SubscriptionRefusal::TooManyCriteria { max }) => {
                assert_eq!(subscription.code().await, CloseCode::STREAM_ENDED);
                break max;
            }
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(subscriptions.len() as u64, max);
    let (_subscription, reply) = peer.subscribe(max, criteria(0)).await;
    assert!(matches!(reply, Reply::Accepted(..)), "{reply:?}");
}

#[tokio::test]
async fn waiting_consumer_is_notified_when_the_producer_shuts_down() {
    let network = node().await;
    let producer = network.streams().producer::<Raw>();
    let producer = smalti_core::internal::with_max_waiting(producer.with_max_consumers(1), 1);
    let producer = producer.build().unwrap();
    let peer = Peer::new(&network, &producer).await;
    let (mut first, reply) = peer.subscribe(1, None).await;
    assert!(matches!(reply, Reply::Accepted(..)), "{reply:?}");
    let (mut second, reply) = peer.subscribe(2, None).await;
    assert_eq!(reply, Reply::Waiting { max: 1 });
    drop(producer);
    let reply = soon("another reply", second.reply()).await;
    assert_eq!(reply, Reply::Refused(SubscriptionRefusal::ShuttingDown));
    assert_eq!(second.code().await, CloseCode::STREAM_ENDED);
    assert_eq!(first.code().await, CloseCode::STREAM_ENDED);
    let (_, reply) = peer.subscribe(3, None).await;
    assert_eq!(reply, Reply::Refused(SubscriptionRefusal::UnknownStream));
}
