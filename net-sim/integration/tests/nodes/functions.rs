//! Tests RPC between nodes with failing and slow handlers, and with other types.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_core::declare::FunctionDef;
use smalti_core::functions::{CallError, Handler};
use smalti_core::{Network, function};
use smalti_sim::{AppResult, Simulation, check};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Trouble {
    Odd(u64),
}

function!(Half = fn(u64) -> Result<u64, Trouble>, "half");
function!(Count = fn(u64) -> u64, "count");
function!(Slow = fn(u64) -> u64, "slow");
function!(Size = fn(Bytes) -> Bytes, "size");
function!(Pay = fn(u64) -> u64, "pay");

#[derive(Serialize, Deserialize)]
struct Old {
    id: u32,
}

#[derive(Serialize, Deserialize)]
struct New {
    #[serde(default)]
    note: String,
    id: u64,
}

// Two versions of one function, as in different builds.
function!(LookOld = fn(Old) -> Result<Old, String>, "look");
function!(LookNew = fn(New) -> Result<New, String>, "look");

const MS: fn(u64) -> Duration = Duration::from_millis;

/// Keeps the handlers running until the node stops.
async fn serve(handlers: Vec<Result<Handler, smalti_core::Error>>) -> AppResult {
    let handlers = handlers.into_iter().collect::<Result<Vec<_>, _>>()?;
    std::future::pending::<()>().await;
    drop(handlers);
    Ok(())
}

#[test]
fn call_returns_reply_or_specific_error() {
    check(4, |seed| {
        let server = |network: Network| async move {
            let half = Half::handler(&network).serve(|number, _| async move {
                match number % 2 {
                    0 => Ok(number / 2),
                    _ => Err(Trouble::Odd(number)),
                }
            });
            let count = Count::handler(&network)
                .serve_many(|to, _| futures_util::stream::iter((0..to).map(Ok)));
            let clock = network.clock();
            let slow = Slow::handler(&network)
                .with_max_concurrent(1)
                .with_max_waiting(0)
                .serve(move |millis, _| {
                    let clock = clock.clone();
                    async move {
                        clock.sleep(MS(millis)).await;
                        Ok(millis)
                    }
                });
            serve(vec![half, count, slow]).await
        };
        let caller = |network: Network| async move {
            let half = Half::caller(&network).build();
            assert_eq!(half.call(8).await, Ok(4));
            assert_eq!(
                half.call(7).await,
                Err(CallError::Application(Trouble::Odd(7)))
            );

            let count = Count::caller(&network).build();
            let mut numbers = count.stream(1_000).await?;
            for number in 0..1_000 {
                assert_eq!(numbers.recv().await, Some(Ok(number)));
            }
            assert_eq!(numbers.recv().await, None);
            assert_eq!(count.call(0).await, Err(CallError::NoReply));

            let slow = Slow::caller(&network).build();
            let brief = slow.with_timeout(MS(200));
            let begun = network.clock().now();
            assert_eq!(brief.call(1_000).await, Err(CallError::TimedOut));
            assert!(network.clock().now().since(begun) < MS(201));
            // The timeout cancelled the handler, so its slot is free again.
            assert_eq!(slow.call(100).await, Ok(100));
            let one = slow.call(1_000);
            let other = async {
                network.clock().sleep(MS(100)).await;
                brief.call(1).await
            };
            let (one, other) = futures_util::future::join(one, other).await;
            assert_eq!(one, Ok(1_000));
            // The last attempt may still be in flight.
            assert!(matches!(other, Err(CallError::Busy | CallError::TimedOut)));

            let unserved = Pay::caller(&network).build().with_timeout(MS(500));
            assert!(!unserved.is_available());
            assert_eq!(unserved.call(1).await, Err(CallError::Unavailable));
            Ok(())
        };
        Simulation::new(seed)
            .service("server", server)
            .host("caller", caller)
    });
}

#[cfg(feature = "long")]
#[test]
fn queued_large_requests_do_not_block_execution() {
    const LEN: usize = 512 << 10;
    check(2, |seed| {
        let server = |network: Network| async move {
            let clock = network.clock();
            let size = Size::handler(&network)
                .with_max_concurrent(1)
                .serve(move |bytes, _| {
                    let clock = clock.clone();
                    async move {
                        clock.sleep(MS(10)).await;
                        // Respond to a short request with twice the maximum reply size.
                        let reply = if bytes.len() < LEN { 32 << 20 } else { 1 };
                        Ok(vec![0; reply].into())
                    }
                });
            serve(vec![size]).await
        };
        let caller = |network: Network| async move {
            let size = Size::caller(&network).build();
            let calls = (0..30).map(|_| size.call(vec![0; LEN].into()));
            for reply in futures_util::future::join_all(calls).await {
                assert_eq!(reply, Ok(vec![0].into()));
            }
            let error = size.call(Bytes::new()).await.unwrap_err();
            assert!(matches!(error, CallError::UnencodableReply(_)), "{error}");
            Ok(())
        };
        Simulation::new(seed)
            .service("server", server)
            .host("caller", caller)
    });
}

#[test]
fn builds_with_compatible_types_interoperate() {
    let simulation = Simulation::new(1).service("server", |network| async move {
        let look = LookNew::handler(&network).serve(|new, _| async move {
            match new.id {
                0 => Err("none".to_owned()),
                id => Ok(New { id, ..new }),
            }
        });
        serve(vec![look]).await
    });
    let simulation = simulation.host("caller", |network| async move {
        let look = LookOld::caller(&network).build();
        assert_eq!(look.call(Old { id: 7 }).await.map(|old| old.id), Ok(7));
        let error = look.call(Old { id: 0 }).await.map(|old| old.id);
        assert_eq!(error, Err(CallError::Application("none".to_owned())));
        Ok(())
    });
    simulation.run_twice().unwrap();
}
