//! Tests the deadlines and the budget for peers that never complete a hello or a request.

#![expect(
    clippy::disallowed_types,
    reason = "the peer uses tokio's clock, which is simulated"
)]

use std::future::poll_fn;
use std::time::Duration;

use bytes::Bytes;
use smalti_base::wire::{Alpn, CloseCode};
use smalti_core::monitoring::RefusalReason;
use smalti_core::runtime::{ConnectionError, StreamError};
use smalti_sim::{Simulation, sleep};
use tokio::time::Instant;

use super::scripted_peer::{CATALOG, Failure, GOSSIP, ScriptedPeer, write};

/// The time in seconds that a peer has for a hello or a request.
const DEADLINE_SECONDS: f64 = 5.0;

/// Returns a simulation whose node must count a refusal for `reason`.
fn node_that_refuses(reason: RefusalReason) -> Simulation {
    let simulation = Simulation::new(1).with_production_settings();
    simulation.host("node", move |network| async move {
        sleep(Duration::from_secs(20)).await;
        assert!(network.metrics().read().refusals[&reason] > 0);
        Ok(())
    })
}

/// Sends the first 60 KiB of `count` requests, and returns the codes with which they are refused.
async fn send_incomplete(peer: &ScriptedPeer, count: usize) -> Result<Vec<CloseCode>, Failure> {
    let connection = peer.connect(Alpn::new("/smalti/admin/1")).await?;
    let mut request = vec![0; 60 << 10];
    request[..4].copy_from_slice(&(64_u32 << 10).to_le_bytes());
    let request = Bytes::from(request);
    let mut streams = Vec::new();
    for _ in 0..count {
        let mut stream = connection.open().await?;
        write(&mut stream.0, request.clone()).await?;
        streams.push(stream);
    }
    let mut codes = Vec::new();
    for (_, recv) in &mut streams {
        match poll_fn(|cx| recv.poll_read(cx, &mut Vec::new(), 1)).await {
            Err(StreamError::Reset(code)) => codes.push(code),
            other => return Err(format!("expected a reset: {other:?}").into()),
        }
    }
    Ok(codes)
}

#[test]
fn an_incomplete_or_missing_hello_times_out() {
    let simulation = node_that_refuses(RefusalReason::HelloTimeout);
    ScriptedPeer::run(simulation, |peer| async move {
        let begun = Instant::now();
        let stalled = peer.dial(GOSSIP).await?;
        let mut stream = stalled.open().await?;
        write(&mut stream.0, Bytes::from_static(&[40, 0, 0, 0, 1])).await?;
        let idle = peer.dial(CATALOG).await?;
        for connection in [stalled, idle] {
            match connection.closed().await {
                ConnectionError::ClosedByPeer { code, .. } => {
                    assert_eq!(code, CloseCode::TIMED_OUT);
                }
                other => return Err(other.into()),
            }
            assert_eq!(begun.elapsed().as_secs_f64().round(), DEADLINE_SECONDS);
        }
        Ok(())
    });
}

#[test]
fn an_incomplete_request_times_out() {
    let simulation = node_that_refuses(RefusalReason::RequestTimeout);
    ScriptedPeer::run(simulation, |peer| async move {
        let begun = Instant::now();
        assert_eq!(send_incomplete(&peer, 1).await?, [CloseCode::TIMED_OUT]);
        assert_eq!(begun.elapsed().as_secs_f64().round(), DEADLINE_SECONDS);
        Ok(())
    });
}

#[cfg(feature = "long")]
#[test]
fn incomplete_requests_beyond_the_budget_are_evicted() {
    let simulation = node_that_refuses(RefusalReason::RequestEvicted);
    ScriptedPeer::run(simulation, |peer| async move {
        let codes = send_incomplete(&peer, 600).await?;
        let count = |code| codes.iter().filter(|it| **it == code).count();
        // A peer has 32 MiB, and a request costs 64 KiB with its overhead.
        assert_eq!(count(CloseCode::TIMED_OUT), 512);
        assert_eq!(count(CloseCode::TOO_MANY), 600 - 512);
        Ok(())
    });
}
