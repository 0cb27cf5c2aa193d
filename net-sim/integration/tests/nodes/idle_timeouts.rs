//! Tests the idle timeout of streamed calls.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::future::pending;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream};
use smalti::functions::{CallError, Caller, Never};
use smalti::prelude::*;
use smalti_sim::{AppResult, Simulation, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

// The request lists the seconds before each reply.
function!(Paced = fn(Vec<u32>) -> u32, "paced", idempotent, max_concurrent: 1, timeout: 2 * SECOND);
function!(Outer = fn(()) -> (), "outer");

type PacedCaller = Caller<Vec<u32>, u32, Never>;

/// Runs `test` with a caller whose timeout is 2 s, and whose idle timeout is 5 s.
fn run(test: impl AsyncFn(Network, PacedCaller) -> AppResult + Copy + 'static) {
    let simulation = Simulation::new(1).without_tokio_timers();
    let simulation = simulation.service("server", async |network| {
        let _handler = Paced::handler(&network).serve_many(|pauses, _| {
            stream::iter(pauses).then(|pause| sleep(pause * SECOND).map(move |()| Ok(pause)))
        })?;
        pending().await
    });
    let simulation = simulation.host("client", move |network| async move {
        let paced = Paced::caller(&network).build();
        paced.available().await?;
        test(network, paced.with_idle_timeout(5 * SECOND)).await
    });
    simulation.run().unwrap();
}

#[test]
fn only_the_waits_of_the_application_count() {
    run(async |_, paced| {
        let mut replies = paced.stream(vec![1, 4, 12]).await?;
        assert_eq!(replies.recv().await, Some(Ok(1)));
        assert_eq!(replies.recv().await, Some(Ok(4)));
        sleep(8 * SECOND).await;
        assert_eq!(replies.recv().await, Some(Ok(12)));
        assert_eq!(replies.recv().await, None);
        Ok(())
    });
}

#[test]
fn an_expired_wait_frees_the_slot_and_is_not_restarted_by_cancellation() {
    run(async |_, paced| {
        let mut replies = paced.stream(vec![0, 100]).await?;
        assert_eq!(replies.recv().await, Some(Ok(0)));
        assert_eq!(timeout(4 * SECOND, replies.recv()).await, None);
        let expired = timeout(2 * SECOND, replies.recv()).await;
        assert_eq!(expired, Some(Some(Err(CallError::TimedOut))));
        assert_eq!(paced.call(vec![0]).await, Ok(0));
        assert_eq!(replies.recv().await, None);
        Ok(())
    });
}

#[test]
fn the_usual_timeout_covers_the_queue_and_the_first_reply() {
    run(async |_, paced| {
        assert_eq!(paced.stream(vec![3]).await.err(), Some(CallError::TimedOut));
        let _running = paced.stream(vec![0, 100]).await?;
        assert_eq!(paced.stream(vec![0]).await.err(), Some(CallError::TimedOut));
        // The handler knows the deadline of a single reply, and refuses the call before it.
        assert_eq!(paced.call(vec![0]).await, Err(CallError::Busy));
        Ok(())
    });
}

#[test]
fn an_enclosing_call_limits_the_whole_stream() {
    run(async |network, paced| {
        let (contexts, mut context) = tokio::sync::mpsc::unbounded_channel();
        let _handler = Outer::handler(&network).serve(move |(), call| {
            contexts.send(call).unwrap();
            std::future::ready(Ok(()))
        })?;
        let outer = Outer::caller(&network).with_timeout(6 * SECOND).build();
        outer.call(()).await?;
        let paced = paced.within(&context.recv().await.unwrap());
        let replies: Vec<_> = paced.stream(vec![0, 4, 4]).await?.collect().await;
        assert_eq!(replies, [Ok(0), Ok(4), Err(CallError::TimedOut)]);
        Ok(())
    });
}
