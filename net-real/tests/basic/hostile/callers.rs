//! Tests a handler against a peer that writes raw frames to a shared stream of calls.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use smalti::Network;
use smalti::functions::{Handler, Never};
use smalti::streams::Datum;
use smalti_base::id::Digest;
use smalti_base::wire::{FrameBuffer, decode, encode_frame};
use smalti_core::runtime::{BiStream, Connection};
use smalti_messaging::functions::{
    CALL_LEN_MAX, Call, CallRefusal, FUNCTIONS_ALPN, Message, Response, SHARED_LEN_MAX,
};

use crate::hostile::raw_peer::{Dialer, NETWORK, loopback, write};

/// The encoding of the number 7.
const SEVEN: &[u8] = &[7];

/// Starts a node that echoes numbers.
async fn node() -> (Network, Handler) {
    let node = Network::builder(NETWORK)
        .no_auto_bootstrap()
        .with_addresses(loopback());
    let node = node.build().await.expect("loopback has a free port");
    let handler = node.functions().handler::<u8, u8, Never>("echo");
    let handler = handler.serve(|number, _| std::future::ready(Ok(number)));
    (node, handler.expect("the function is not served yet"))
}

fn start(id: u64, request: &[u8], change: fn(&mut Call)) -> Message {
    let schema = u8::schema();
    let mut call = Box::new(Call {
        function: "echo".into(),
        schema: Digest::of("types of a function 1", &[&schema.as_bytes()[..]; 3]),
        len: request.len() as u32,
        left: Duration::MAX,
        attempt: 0,
        tickets: None,
        may_wait: true,
        metadata: [].into(),
    });
    change(&mut call);
    let request = Bytes::copy_from_slice(request);
    Message::Start { id, call, request }
}

/// Opens a shared stream, and writes `messages` to it.
async fn share(node: &Network, messages: &[Message]) -> (Dialer, Arc<dyn Connection>, BiStream) {
    let dialer = Dialer::new(node).await;
    let connection = dialer.dial_admitted(FUNCTIONS_ALPN).await;
    let mut stream = connection.open().await.expect("a stream");
    let mut frames = BytesMut::new();
    for message in [&Message::Share].into_iter().chain(messages) {
        encode_frame(message, CALL_LEN_MAX, &mut frames).expect("the message fits");
    }
    write(&mut stream.0, &frames).await;
    (dialer, connection, stream)
}

#[tokio::test]
async fn a_bad_call_ends_only_itself() {
    let (node, _handler) = node().await;
    let calls = [
        start(0, &[0xc1], |_| ()),
        start(1, SEVEN, |it| it.function = "other".into()),
        start(2, SEVEN, |it| {
            it.metadata.insert("key".into(), "v".repeat(8 << 10));
        }),
        Message::Cancel(99),
        start(3, SEVEN, |_| ()),
    ];
    let (_dialer, _connection, (_send, mut recv)) = share(&node, &calls).await;
    let mut frames = FrameBuffer::new(CALL_LEN_MAX);
    let mut chunks = Vec::new();
    let mut answers = std::collections::BTreeMap::new();
    while answers.len() < 4 {
        let read = poll_fn(|cx| recv.poll_read(cx, &mut chunks, 1_024)).await;
        assert!(matches!(read, Ok(Some(_))), "{read:?}");
        chunks.drain(..).for_each(|chunk| frames.push(chunk));
        while let Some(frame) = frames.next_frame().expect("a frame") {
            let Ok(Message::Answer { id, response, .. }) = decode(&frame) else {
                panic!("expected an answer");
            };
            answers.insert(id, response);
        }
    }
    assert!(matches!(
        answers[&0],
        Response::Refused(CallRefusal::Undecodable(_))
    ));
    assert_eq!(answers[&1], Response::Refused(CallRefusal::UnknownFunction));
    assert_eq!(
        answers[&2],
        Response::Refused(CallRefusal::MetadataTooLarge)
    );
    assert_eq!(answers[&3], Response::Last);
}

#[tokio::test]
async fn a_protocol_violation_closes_only_its_connection() {
    let (node, _handler) = node().await;
    let violations = [
        vec![start(1, SEVEN, |_| ()), start(1, SEVEN, |_| ())],
        vec![start(u64::MAX, SEVEN, |_| ())],
        vec![start(0, SEVEN, |it| {
            it.metadata
                .extend((0..300).map(|key| (key.to_string(), String::new())));
        })],
        vec![start(0, &[0; 1_000], |it| it.len = 0)],
        vec![start(0, &[0; SHARED_LEN_MAX + 1], |_| ())],
        vec![Message::GoAway],
    ];
    for (count, messages) in (1..).zip(violations) {
        let (_dialer, connection, _stream) = share(&node, &messages).await;
        connection.closed().await;
        assert_eq!(node.metrics().read().violations, count);
    }
    let caller = node.functions().caller::<u8, u8, Never>("echo").build();
    assert_eq!(caller.call(7).await, Ok(7));
}
