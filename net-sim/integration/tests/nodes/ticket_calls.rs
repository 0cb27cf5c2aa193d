//! Tickets in declarations, tickets that were just added, and tickets that expire during a call.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream;
use smalti_core::declare::{FunctionDef, StreamConsumer, StreamProducer};
use smalti_core::functions::{CallError, CallRefusal, Never};
use smalti_core::streams::ConsumerEvent;
use smalti_core::tickets::Ticket;
use smalti_core::{Network, function};
use smalti_sim::{AppResult, Simulation, check};

use crate::nodes::tickets::{PASS, Passes, pass};

const FOREVER: u64 = 9_999;

smalti_core::stream!(Both = u64, "numbers", require_ticket: Passes);
smalti_core::stream!(consumer OnlyConsuming = u64, "numbers", require_ticket: Passes;);
smalti_core::stream!(ForConsumers = u64, "numbers", consumer require_ticket: Passes);
smalti_core::stream!(ForProducers = u64, "numbers", producer require_ticket: Passes);
smalti_core::stream!(Open = u64, "numbers";);

function!(Guarded = fn(u64) -> u64, "work", require_ticket: Passes);
function!(Retried = fn(u64) -> u64, "work", require_ticket: Passes, idempotent;);
function!(ForCallers = fn(u64) -> u64, "work", caller require_ticket: Passes);
function!(ForHandlers = fn(u64) -> u64, "work", handler require_ticket: Passes);
function!(Unguarded = fn(u64) -> u64, "work");

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Adds a ticket with a lifetime in seconds. A lifetime of zero adds no ticket.
fn add_ticket(network: &Network, lifetime: u64) -> AppResult {
    if lifetime > 0 {
        let ticket = pass(network, network.local().id(), secs(lifetime));
        network.discovery().add_ticket(ticket)?;
    }
    Ok(())
}

async fn produce<S: StreamProducer<Datum = u64>>(network: Network, lifetime: u64) -> AppResult {
    add_ticket(&network, lifetime)?;
    let producer = S::producer(&network).build()?;
    loop {
        producer.send(1).await?;
        network.clock().sleep(secs(1)).await;
    }
}

async fn serve<F>(network: Network, lifetime: u64) -> AppResult
where
    F: FunctionDef<Request = u64, Reply = u64>,
{
    add_ticket(&network, lifetime)?;
    let clock = network.clock();
    let _handler = F::handler(&network).serve(move |seconds, _| {
        let clock = clock.clone();
        async move {
            clock.sleep(secs(seconds)).await;
            Ok(lifetime)
        }
    })?;
    pending().await
}

fn assert_stream<P, C>(producer: u64, consumer: u64, is_delivered: bool)
where
    P: StreamProducer<Datum = u64> + 'static,
    C: StreamConsumer<Datum = u64> + 'static,
{
    check(2, |seed| {
        Simulation::new(seed)
            .service("producer", move |network| produce::<P>(network, producer))
            .host("consumer", move |network| async move {
                add_ticket(&network, consumer)?;
                let mut numbers = C::consumer(&network).build()?;
                let received = network.clock().timeout(secs(15), numbers.recv()).await;
                assert_eq!(received.is_some(), is_delivered);
                Ok(())
            })
    });
}

#[test]
fn a_stream_declaration_applies_to_both_sides_unless_it_is_narrowed() {
    assert_stream::<Both, Both>(FOREVER, FOREVER, true);
    assert_stream::<Open, Both>(0, FOREVER, false);
    assert_stream::<Open, OnlyConsuming>(0, FOREVER, false);
    assert_stream::<Both, Open>(FOREVER, 0, false);
    assert_stream::<ForConsumers, ForConsumers>(0, FOREVER, true);
    assert_stream::<ForConsumers, ForConsumers>(FOREVER, 0, false);
    assert_stream::<ForProducers, ForProducers>(FOREVER, 0, true);
    assert_stream::<ForProducers, ForProducers>(0, FOREVER, false);
}

fn assert_call<F>(handler: u64, caller: u64, error: Option<&'static CallError<Never>>)
where
    F: FunctionDef<Request = u64, Reply = u64, Error = Never> + 'static,
{
    check(2, |seed| {
        Simulation::new(seed)
            .service("handler", move |network| serve::<F>(network, handler))
            .host("caller", move |network| async move {
                add_ticket(&network, caller)?;
                let result = F::caller(&network).build().call(0).await;
                assert_eq!(result.as_ref().err(), error);
                Ok(())
            })
    });
}

#[test]
fn a_function_declaration_applies_to_both_sides_unless_it_is_narrowed() {
    static REJECTED: CallError<Never> = CallError::Rejected(CallRefusal::Rejected);
    static UNAVAILABLE: CallError<Never> = CallError::Unavailable;
    assert_call::<Guarded>(FOREVER, FOREVER, None);
    assert_call::<Guarded>(0, FOREVER, Some(&UNAVAILABLE));
    assert_call::<Guarded>(FOREVER, 0, Some(&REJECTED));
    assert_call::<ForCallers>(0, FOREVER, None);
    assert_call::<ForCallers>(FOREVER, 0, Some(&REJECTED));
    assert_call::<ForHandlers>(FOREVER, 0, None);
    assert_call::<ForHandlers>(0, FOREVER, Some(&UNAVAILABLE));
}

#[test]
fn a_handler_without_a_ticket_receives_no_calls() {
    check(5, |seed| {
        Simulation::new(seed)
            .service("impostor", |network| async move {
                let _handler = Unguarded::handler(&network)
                    .serve(|_, _| async { panic!("the impostor has received a request") })?;
                pending().await
            })
            .service("handler", |network| async move {
                network.clock().sleep(secs(10)).await;
                serve::<Guarded>(network, FOREVER).await
            })
            .host("caller", |network| async move {
                add_ticket(&network, FOREVER)?;
                let caller = Guarded::caller(&network).build();
                assert!(
                    network
                        .clock()
                        .timeout(secs(5), caller.available())
                        .await
                        .is_none()
                );
                assert!(!caller.is_available());
                caller.available().await?;
                for _ in 0..20 {
                    assert_eq!(caller.call(0).await, Ok(FOREVER));
                }
                Ok(())
            })
    });
}

#[test]
fn a_call_uses_a_ticket_that_was_just_added() {
    check(8, |seed| {
        Simulation::new(seed)
            .service("handler", |network| serve::<ForCallers>(network, 0))
            .host("caller", |network| async move {
                let caller = ForCallers::caller(&network).with_timeout(secs(4)).build();
                let discovery = network.discovery();
                let clock = network.clock();
                let rejected = Err(CallError::Rejected(CallRefusal::Rejected));
                caller.available().await?;
                assert_eq!(caller.call(0).await, rejected);
                add_ticket(&network, 5)?;
                assert_eq!(caller.call(0).await, Ok(0), "after a rejection");

                clock.sleep(secs(6)).await;
                assert_eq!(caller.call(0).await, rejected);
                add_ticket(&network, 5)?;
                let added = clock.now();
                assert_eq!(caller.call(0).await, Ok(0), "after an expiry");

                // The old ticket admits the next call, but expires before the handler has validated
                // the new ticket. The validation is late because the handler fetches tickets at
                // most once per second, and the invalid ticket has just caused a fetch.
                clock
                    .sleep_until(added + Duration::from_millis(4_300))
                    .await;
                discovery.add_ticket(Ticket::new(PASS, "invalid"))?;
                clock.sleep(Duration::from_millis(500)).await;
                add_ticket(&network, FOREVER)?;
                assert_eq!(caller.call(2).await, Ok(0), "just before an expiry");

                // The handler backs off from a node that withholds its tickets.
                discovery.remove_tickets_of(PASS);
                let hidden = pass(&network, network.local().id(), secs(FOREVER));
                discovery.add_ticket_for(hidden, |_| false)?;
                clock.sleep(secs(100)).await;
                assert_eq!(caller.call(0).await, rejected);
                add_ticket(&network, FOREVER)?;
                assert_eq!(caller.call(0).await, Ok(0), "during a backoff");
                Ok(())
            })
    });
}

#[test]
fn a_subscription_uses_a_ticket_that_was_just_added() {
    check(8, |seed| {
        Simulation::new(seed)
            .service("producer", |network| produce::<ForConsumers>(network, 0))
            .host("consumer", |network| async move {
                let refused = Open::consumer(&network).build()?;
                let mut events = refused.events();
                while !matches!(
                    events.recv().await.transpose()?,
                    Some(ConsumerEvent::Refused { .. })
                ) {}
                drop(refused);
                add_ticket(&network, FOREVER)?;
                let consumer = Open::consumer(&network).build()?;
                let first = consumer.events().recv().await.transpose()?;
                assert!(
                    matches!(first, Some(ConsumerEvent::Subscribed { .. })),
                    "{first:?}"
                );
                Ok(())
            })
    });
}

/// The lifetimes of the handler's and the caller's ticket, and the resulting error.
static EXPIRIES: [(u64, u64, CallError<Never>); 2] = [
    (FOREVER, 20, CallError::CallerTicketExpired),
    (20, FOREVER, CallError::HandlerTicketExpired),
];

#[test]
fn expiry_cancels_a_call_with_several_replies_on_both_sides() {
    for expiries in &EXPIRIES {
        check(5, |seed| {
            Simulation::new(seed)
                .host("handler", move |network| async move {
                    add_ticket(&network, expiries.0)?;
                    let clock = network.clock();
                    let calls = Arc::new(());
                    let running = Arc::downgrade(&calls);
                    let _handler = Guarded::handler(&network).serve_many(move |_, _| {
                        stream::unfold((clock.clone(), calls.clone()), |state| async move {
                            state.0.sleep(secs(1)).await;
                            Some((Ok(0), state))
                        })
                    })?;
                    network.clock().sleep(secs(15)).await;
                    assert_eq!(running.strong_count(), 2);
                    network.clock().sleep(secs(7)).await;
                    assert_eq!(running.strong_count(), 1, "the function is still running");
                    Ok(())
                })
                .host("caller", move |network| async move {
                    add_ticket(&network, expiries.1)?;
                    let caller = Guarded::caller(&network).with_timeout(secs(600)).build();
                    let mut replies = caller.stream(0).await?;
                    let mut count = 0;
                    let last = loop {
                        match replies.recv().await {
                            Some(Ok(_)) => count += 1,
                            last => break last,
                        }
                    };
                    assert!((10..=20).contains(&count), "{count} replies");
                    assert_eq!(last, Some(Err(expiries.2.clone())));
                    // Keep `replies` alive. Dropping it would also cancel the call, and the test
                    // must show that the expiry does.
                    network.clock().sleep(secs(10)).await;
                    Ok(())
                })
        });
    }
}

#[test]
fn expiry_fails_a_single_call_even_if_the_function_runs_to_the_end() {
    for expiries in &EXPIRIES {
        check(3, |seed| {
            Simulation::new(seed)
                .host("handler", move |network| async move {
                    add_ticket(&network, expiries.0)?;
                    let clock = network.clock();
                    let (finished, mut count) = smalti_core::watch::channel(0);
                    let _handler =
                        Guarded::handler(&network)
                            .run_to_completion()
                            .serve(move |_, _| {
                                let clock = clock.clone();
                                let finished = finished.clone();
                                async move {
                                    clock.sleep(secs(25)).await;
                                    finished.send_modify(|count| *count += 1);
                                    Ok(0)
                                }
                            })?;
                    count.wait_for(|count| *count == 2).await?;
                    Ok(())
                })
                .host("caller", move |network| async move {
                    add_ticket(&network, expiries.1)?;
                    let caller = Guarded::caller(&network).with_timeout(secs(600)).build();
                    let results = futures_util::future::join(caller.call(0), caller.call(0)).await;
                    let expected = Err(expiries.2.clone());
                    assert_eq!(results, (expected.clone(), expected));
                    Ok(())
                })
        });
    }
}

#[test]
fn an_idempotent_call_is_retried_if_the_ticket_of_its_handler_expires() {
    check(5, |seed| {
        Simulation::new(seed)
            .service("expiring", |network| serve::<Retried>(network, 20))
            .service("lasting", |network| async move {
                network.clock().sleep(secs(15)).await;
                serve::<Retried>(network, FOREVER).await
            })
            .host("caller", |network| async move {
                add_ticket(&network, FOREVER)?;
                let caller = Retried::caller(&network).with_timeout(secs(600)).build();
                assert_eq!(caller.call(30).await, Ok(FOREVER));
                Ok(())
            })
    });
}
