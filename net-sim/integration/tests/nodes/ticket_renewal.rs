//! Ticket renewal with a failing issuer, clock jumps, and tickets that peers do not accept.

use std::future::{pending, ready};
use std::time::Duration;

use smalti_base::id::PeerId;
use smalti_base::time::WallTime;
use smalti_core::ErrorKind;
use smalti_core::Network;
use smalti_core::tickets::{TICKET_BYTES_MAX, Ticket};
use smalti_sim::{AppResult, Simulation, check};

use crate::log::warnings;
use crate::nodes::tickets::{PASS, Passes, pass};

const LIFETIME: Duration = secs(150);

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn with_producer(seed: u64) -> Simulation {
    Simulation::new(seed).service("producer", |network| async move {
        let producer = network.streams().producer::<u64>();
        let _producer = producer.require_ticket(Passes).build()?;
        pending().await
    })
}

/// Subscribes, and returns for how many of the next `seconds` the node has no producer.
async fn downtime(network: &Network, seconds: u64) -> u64 {
    let consumer = network.streams().consume::<u64>();
    network.clock().sleep(secs(10)).await;
    let mut downtime = 0;
    for _ in 0..seconds {
        network.clock().sleep(secs(1)).await;
        downtime += u64::from(consumer.producers().is_empty());
    }
    downtime
}

fn ticket_until(holder: PeerId, expires: WallTime) -> Ticket {
    let data = [&holder.as_bytes()[..], &expires.as_micros().to_le_bytes()].concat();
    Ticket::new(PASS, data).expiring_at(expires)
}

/// Renews tickets from an issuer whose clock does not jump.
async fn renew_by_true_time(network: &Network) -> AppResult {
    let clock = network.clock();
    let local = network.local().id();
    let started = clock.now();
    let wall = clock.wall();
    let fetch = move || {
        let expires = wall + clock.now().since(started) + LIFETIME;
        ready(Ok::<_, String>(ticket_until(local, expires)))
    };
    Ok(network.discovery().renew_ticket(fetch).await?)
}

#[test]
fn a_scheduled_renewal_does_not_delay_the_shutdown() {
    let simulation = with_producer(1).host("consumer", |network| async move {
        renew_by_true_time(&network).await?;
        assert_eq!(downtime(&network, 1).await, 0);
        let clock = network.clock();
        let begun = clock.now();
        network.shutdown().await;
        assert!(clock.now().since(begun) < secs(2));
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn a_fetch_that_hangs_times_out_is_logged_and_is_retried() {
    let log = warnings(|| {
        let simulation = with_producer(1).host("consumer", |network| async move {
            let never = pending::<Result<Ticket, String>>;
            let first = network.discovery().renew_ticket(never).await;
            assert_eq!(first.unwrap_err().kind(), ErrorKind::TimedOut);
            let node = network.clone();
            let mut requests = 0;
            let fetch = move || {
                requests += 1;
                let ticket = pass(&node, node.local().id(), LIFETIME);
                let hangs = requests == 2;
                async move {
                    if hangs {
                        pending::<()>().await;
                    }
                    Ok::<_, String>(ticket)
                }
            };
            network.discovery().renew_ticket(fetch).await?;
            assert_eq!(downtime(&network, 200).await, 0);
            Ok(())
        });
        simulation.run().unwrap();
    });
    assert!(log.contains("ticket renewal failed"), "{log}");
    assert!(log.contains("timed out after 30s"), "{log}");
}

#[test]
fn a_ticket_is_renewed_soon_after_a_suspend() {
    check(3, |seed| {
        with_producer(seed)
            .host("consumer", |network| async move {
                let node = network.clone();
                let fetch =
                    move || ready(Ok::<_, String>(pass(&node, node.local().id(), secs(3_600))));
                network.discovery().renew_ticket(fetch).await?;
                let downtime = downtime(&network, 200).await;
                assert!(downtime <= 15, "unsubscribed for {downtime} s");
                Ok(())
            })
            .script(|control| async move {
                control.sleep(secs(30)).await;
                control.jump(["producer", "consumer"], 7_200_000_000);
            })
    });
}

#[test]
fn renewal_survives_a_jump_of_the_local_clock_in_either_direction() {
    for seconds in [-100, 200] {
        check(2, |seed| {
            with_producer(seed)
                .duration(secs(600))
                .host("consumer", |network| async move {
                    renew_by_true_time(&network).await?;
                    assert_eq!(downtime(&network, 400).await, 0);
                    Ok(())
                })
                .script(move |control| async move {
                    control.sleep(secs(30)).await;
                    control.jump("consumer", seconds * 1_000_000);
                })
        });
    }
}

#[test]
fn the_old_ticket_stays_in_use_while_its_successors_are_rejected() {
    check(3, |seed| {
        with_producer(seed).host("consumer", |network| async move {
            let node = network.clone();
            let mut requests = 0_u8;
            let fetch = move || {
                requests += 1;
                // The invalid tickets are so large that the node cannot hold two of them in
                // addition to the old ticket.
                let invalid = Ticket::new(PASS, vec![requests; TICKET_BYTES_MAX / 2]);
                ready(Ok::<_, String>(match requests {
                    2..=5 => invalid.expiring_at(node.clock().wall() + secs(9)),
                    _ => pass(&node, node.local().id(), LIFETIME),
                }))
            };
            network.discovery().renew_ticket(fetch).await?;
            assert_eq!(downtime(&network, 200).await, 0);
            Ok(())
        })
    });
}

#[test]
fn renewal_discards_expired_tickets_and_removal_includes_predecessors() {
    let simulation = Simulation::new(1);
    let holder = simulation.peer_id("holder");
    let simulation = simulation
        .service("holder", |network| async move {
            let node = network.clone();
            let (issued, newest) = smalti_core::watch::channel(None);
            let fetch = move || {
                let ticket = pass(&node, node.local().id(), secs(30));
                issued.send_replace(Some(ticket.clone()));
                ready(Ok::<_, String>(ticket))
            };
            network.discovery().renew_ticket(fetch).await?;
            network.clock().sleep(secs(105)).await;
            let newest = newest.borrow().clone().ok_or("no ticket was issued")?;
            network.discovery().remove_ticket(&newest);
            pending().await
        })
        .host("observer", move |network| async move {
            for (delay, count) in [(90, 2), (18, 0), (60, 0)] {
                network.clock().sleep(secs(delay)).await;
                let tickets = network.discovery().tickets_of(holder, PASS).await?;
                assert_eq!(tickets.len(), count);
            }
            Ok(())
        });
    simulation.run().unwrap();
}
