//! RPC over QUIC.

use std::time::Duration;

use futures_util::future::{join_all, try_join};
use smalti::declare::FunctionDef;
use smalti::functions::CallError;
use smalti::{Network, function};

use crate::nodes::{pair, soon};

function!(Wait = fn(u64) -> u64, "wait");
function!(Double = fn(u64) -> u64, "double");

#[tokio::test]
async fn overloaded_function_does_not_block_other_functions() {
    let (server, client): (Network, Network) = pair("flooded").await;
    let waits = Wait::handler(&server)
        .with_max_concurrent(1)
        .with_max_waiting(10_000)
        .serve(|_, _| std::future::pending());
    let doubles = Double::handler(&server).serve(|it, _| std::future::ready(Ok(2 * it)));
    let (wait, double) = (
        Wait::caller(&client).build(),
        Double::caller(&client).build(),
    );
    soon(
        "the handlers are found",
        try_join(wait.available(), double.available()),
    )
    .await
    .unwrap();
    // Connect first, so that the flood requests its streams before the later calls do.
    assert_eq!(soon("a reply", double.call(1)).await, Ok(2));
    // The number of calls exceeds the stream limit of one connection, which is 4,096.
    let wait = wait.with_timeout(Duration::from_secs(3_600));
    let flood = tokio::spawn(async move { join_all((0..4_200).map(|it| wait.call(it))).await });
    // The stream limit starts at 16 and doubles with each round trip, so the flood could occupy all
    // streams well before the last of these calls.
    for number in 0..20 {
        let reply: Result<u64, CallError<_>> = soon("a reply", double.call(number)).await;
        assert_eq!(reply, Ok(2 * number));
    }
    assert!(!flood.is_finished());
    flood.abort();
    drop((waits, doubles));
}
