//! The limits of a connection, at which a transport's accounting can differ from the core's.

use std::future::poll_fn;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use smalti_base::wire::CloseCode;
use smalti_core::runtime::limits::STREAMS_MAX;
use smalti_core::runtime::{BiStream, SendDatagramError, SendStream, StreamError};

use super::{
    ConnectedPair, TransportEnv, accept_and_read, nap, open_and_write, open_stream, pattern, read,
    read_to_end, try_write, write, write_now,
};

/// The bytes that exceed the window of a connection that is not admitted.
const BEYOND_UNADMITTED_WINDOW: usize = 8 << 10;

/// Opens `count` streams without a round trip for each, and returns both ends of each.
async fn open_many(pair: &ConnectedPair, count: u32) -> Vec<(BiStream, BiStream)> {
    let (mut opened, mut accepted) = (Vec::new(), Vec::new());
    let opening = async {
        for _ in 0..count {
            opened.push(open_and_write(&*pair.a_to_b).await);
        }
    };
    let accepting = async {
        for _ in 0..count {
            accepted.push(accept_and_read(&*pair.b_to_a).await);
        }
    };
    pair.a.within("the streams", join(opening, accepting)).await;
    opened.into_iter().zip(accepted).collect()
}

/// Ends a stream in both directions, and waits for the acknowledgement of the acceptor's end.
async fn end((mut opened, mut accepted): (BiStream, BiStream)) {
    opened.0.finish();
    accepted.0.finish();
    read_to_end(&mut *accepted.1).await;
    read_to_end(&mut *opened.1).await;
    assert_eq!(poll_fn(|cx| accepted.0.poll_stopped(cx)).await, Ok(None));
}

/// Writes until `send` would block, and returns the number of bytes.
async fn fill(send: &mut dyn SendStream) -> usize {
    let mut rest = pattern(BEYOND_UNADMITTED_WINDOW);
    while !rest.is_empty() && write_now(send, &mut rest).await {}
    BEYOND_UNADMITTED_WINDOW - rest.len()
}

/// The credit of ended streams may be withheld, and the acceptor of a running call holds only its
/// sending half. Neither may block further calls.
pub async fn long_streams_open_after_short_ones(world: TransportEnv) {
    for short in 0..=6 {
        let pair = ConnectedPair::start(&world).await;
        let calls = async {
            for _ in 0..short {
                end(pair.stream().await).await;
            }
            let mut running = Vec::new();
            for _ in 0..40 {
                let (mut opened, (replies, mut request)) = pair.stream().await;
                opened.0.finish();
                read_to_end(&mut *request).await;
                running.push((opened, replies));
            }
        };
        pair.a.within("the long streams", calls).await;
    }
}

/// A stream counts until its opener ends it too, which a stalled reader never does.
pub async fn streams_open_while_only_their_opener_holds_earlier_ones(world: TransportEnv) {
    let pair = ConnectedPair::start(&world).await;
    let opening = async {
        let mut held = Vec::new();
        for _ in 0..100 {
            held.push(pair.stream().await.0);
        }
    };
    pair.a.within("the held streams", opening).await;
}

/// The documented number of streams can be open, regardless of how many have ended before.
pub async fn ended_streams_are_replaced_at_the_maximum(world: TransportEnv) {
    let pair = ConnectedPair::start(&world).await;
    let mut streams = open_many(&pair, STREAMS_MAX).await;
    for count in [1, 500, 100, 500] {
        let mut ends = Vec::new();
        for stream in streams.drain(..count as usize) {
            ends.push(end(stream));
        }
        pair.a.within("the ends", join_all(ends)).await;
        streams.extend(open_many(&pair, count).await);
    }
    assert_eq!(streams.len(), STREAMS_MAX as usize);
}

/// A writer learns of a stop although another stream has filled the connection's window.
pub async fn a_stop_ends_a_write_that_waits_for_the_connection(world: TransportEnv) {
    let pair = ConnectedPair::start_unadmitted(&world).await;
    let ((mut send, _recv), (_send, mut recv)) = pair.stream().await;
    let (_unread, (mut bulk, _bulk_recv)) = open_stream(&*pair.b_to_a, &*pair.a_to_b).await;
    fill(&mut *bulk).await;
    let writing = try_write(&mut *send, pattern(1));
    let both = join(writing, async { recv.stop(CloseCode::CANCELLED) });
    let (written, ()) = pair.a.within("the stop", both).await;
    assert_eq!(written, Err(StreamError::Stopped(CloseCode::CANCELLED)));
}

/// The credit of a reset stream returns only once, so that a peer cannot raise its own limit.
pub async fn unread_resets_do_not_enlarge_the_window(world: TransportEnv) {
    let pair = ConnectedPair::start_unadmitted(&world).await;
    let (mut near, mut far) = pair.stream().await;
    // The earlier frames have usually arrived after a round trip.
    async fn round_trip(near: &mut BiStream, far: &mut BiStream) {
        write(&mut *near.0, pattern(1)).await;
        write(&mut *far.0, read(&mut *far.1, 1).await.into()).await;
        read(&mut *near.1, 1).await;
    }
    let resets = async {
        for round in 0..32 {
            let (mut unread, mut written) = open_stream(&*pair.b_to_a, &*pair.a_to_b).await;
            write(&mut *written.0, pattern(1_000)).await;
            round_trip(&mut near, &mut far).await;
            written.0.reset(CloseCode::CANCELLED);
            round_trip(&mut near, &mut far).await;
            if round % 2 == 0 {
                unread.1.stop(CloseCode::CANCELLED);
            }
        }
    };
    pair.a.within("the resets", resets).await;
    let window = fill(&mut *near.0).await;
    assert!(window < BEYOND_UNADMITTED_WINDOW, "the window has grown");
}

/// A datagram that the sender accepts does not make the receiver close the connection.
pub async fn the_largest_datagram_arrives_before_admission(world: TransportEnv) {
    let pair = ConnectedPair::start_unadmitted(&world).await;
    let oversized = pair.a_to_b.send_datagram(Bytes::from(vec![0; 70_000]));
    let Err(SendDatagramError::TooLarge { max, .. }) = oversized else {
        panic!("expected `TooLarge`, got {oversized:?}");
    };
    let send = async {
        loop {
            pair.a_to_b.send_datagram(pattern(max)).unwrap();
            nap(&pair.a).await;
        }
    };
    let received = smalti_core::select! {
        received = pair.a.within("a datagram", pair.b_to_a.read_datagram()) => received,
        () = send => unreachable!("the sender never stops"),
    };
    assert_eq!(received, Ok(pattern(max)));
}
