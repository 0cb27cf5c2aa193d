//! Tests functions that have more pending calls than their handler or connection can serve.

use std::future::{pending, ready};
use std::time::Duration;

use futures_util::future::{join, join_all};
use futures_util::stream;
use smalti::prelude::*;
use smalti::streams::Raw;
use smalti_sim::{Simulation, sleep};

function!(Wait = fn(u64) -> u64, "wait");
function!(Double = fn(u64) -> u64, "double");
function!(Export = fn(()) -> Raw, "export");

#[test]
fn overloaded_function_does_not_block_other_functions() {
    let simulation = Simulation::new(1).with_production_settings();
    let simulation = simulation.service("server", |network| async move {
        let _waits = Wait::handler(&network)
            .with_max_concurrent(1)
            .with_max_waiting(10_000)
            .serve(|_, _| pending())?;
        let _doubles = Double::handler(&network).serve(|number, _| ready(Ok(2 * number)))?;
        pending().await
    });
    let simulation = simulation.host("client", |network| async move {
        let wait = Wait::caller(&network).build();
        let wait = wait.with_timeout(Duration::from_secs(3_600));
        let double = Double::caller(&network).build();
        wait.available().await?;
        // Connect first, so that the flood requests its streams before the later calls do.
        assert_eq!(double.call(1).await, Ok(2));
        // The number of calls exceeds the stream limit of one connection, which is 4,096.
        let flood = join_all((0..4_200).map(|number| wait.call(number)));
        // The stream limit starts at 16 and doubles with each round trip, so the flood could occupy
        // all streams well before the last of these calls.
        let others = async {
            for number in 0..20 {
                assert_eq!(double.call(number).await, Ok(2 * number));
            }
        };
        smalti::select! {
            _ = flood => Err("the flood has ended".into()),
            () = others => Ok(()),
        }
    });
    simulation.run().unwrap();
}

#[test]
fn a_node_limit_leaves_slots_for_other_nodes() {
    let simulation = Simulation::new(1).without_tokio_timers();
    let simulation = simulation.service("server", async |network| {
        let builder = Export::handler(&network).with_max_concurrent(2);
        let replies = |(), _| stream::repeat(Ok(Raw::from(vec![0; 100_000])));
        let _handler = builder.with_node_limit(1, usize::MAX).serve_many(replies)?;
        pending().await
    });
    let simulation = simulation.service("stalled", async |network| {
        let export = Export::caller(&network).build();
        let _unread = join(export.stream(()), export.stream(())).await;
        pending().await
    });
    let simulation = simulation.host("other", async |network| {
        sleep(Duration::from_secs(10)).await;
        let export = Export::caller(&network).with_timeout(Duration::from_secs(2));
        Ok(export.build().stream(()).await.map(drop)?)
    });
    simulation.run().unwrap();
}

#[test]
fn calls_that_are_refused_together_do_not_return_together() {
    let simulation = Simulation::new(1).without_tokio_timers();
    let simulation = simulation.with_production_settings();
    let simulation = simulation.service("server", async |network| {
        let builder = Double::handler(&network).with_node_limit(1, usize::MAX);
        let _handler = builder.serve(|number, _| ready(Ok(2 * number)))?;
        pending().await
    });
    let simulation = simulation.host("client", async |network| {
        let double = Double::caller(&network).with_timeout(Duration::from_secs(10));
        let double = double.build();
        let results = join_all((0..100).map(|number| double.call(number))).await;
        Ok(results.into_iter().try_for_each(|it| it.map(drop))?)
    });
    simulation.run().unwrap();
}
