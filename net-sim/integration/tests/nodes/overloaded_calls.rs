//! Tests a function that has more pending calls than a connection has streams.

use std::future::{pending, ready};
use std::time::Duration;

use futures_util::future::join_all;
use smalti::prelude::*;
use smalti_sim::Simulation;

function!(Wait = fn(u64) -> u64, "wait");
function!(Double = fn(u64) -> u64, "double");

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
