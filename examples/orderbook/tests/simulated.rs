//! Simulates the exchange with packet loss while the matchers crash one after another.

use std::time::Duration;

use orderbook::book::Book;
use orderbook::matcher;
use orderbook::tape::Tape;
use orderbook::trader::{self, Workload};
use smalti::Network;
use smalti_sim::faults::FaultPlan;
use smalti_sim::{AppResult, Simulation, check};

const MATCHERS: [&str; 3] = ["matcher 1", "matcher 2", "matcher 3"];
const TRADERS: [(&str, u64); 2] = [("trader 1", 1), ("trader 2", 2)];
/// Enough orders for trading to continue throughout the crashes.
const ORDERS: usize = 120;
const PACE: Duration = Duration::from_millis(400);

async fn run_matcher(network: Network) -> AppResult {
    let group = matcher::join(&network).await?;
    matcher::run(&network, &group).await;
    Ok(())
}

/// Checks that every order is on the tape once, with fills consistent with the earlier orders.
async fn check_tape(network: Network) -> AppResult {
    let mut tape = Tape::new(&network);
    let mut book = Book::default();
    for _ in 0..TRADERS.len() * ORDERS {
        let report = tape.next().await.ok_or("the tape ended early")?;
        assert_eq!(report.fills, book.submit(&report.order));
    }
    Ok(())
}

#[test]
fn every_order_is_matched_once_while_matchers_crash() {
    check(5, |seed| {
        let links = FaultPlan::for_seed(seed).links;
        let mut exchange = Simulation::new(seed).faults(FaultPlan::default().with_links(links));
        for name in MATCHERS {
            exchange = exchange.service(name, run_matcher);
        }
        for (name, seed) in TRADERS {
            let trading = Workload {
                seed,
                orders: ORDERS,
                pace: PACE,
            };
            exchange = exchange.host(name, move |network| async move {
                trader::run(&network, trading).await;
                Ok(())
            });
        }
        let exchange = exchange.host("reporter", check_tape);
        exchange.script(|control| async move {
            for name in MATCHERS {
                control.sleep(Duration::from_secs(10)).await;
                control.crash(name);
                control.sleep(Duration::from_secs(5)).await;
                control.restart(name);
            }
        })
    });
}
