//! Simulates the exchange with packet loss while the matchers crash one after another.

use std::time::Duration;

use orderbook::auditor::Auditor;
use orderbook::{matcher, trader};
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

/// Checks that every order is reported once, with fills consistent with the earlier orders.
async fn audit(network: Network) -> AppResult {
    let mut auditor = Auditor::new(matcher::reports(&network)?);
    for _ in 0..TRADERS.len() * ORDERS {
        auditor.recv().await?;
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
            exchange = exchange.host(name, move |network| async move {
                let orders = trader::random_orders(seed, ORDERS);
                trader::run(&network, &orders, PACE).await?;
                Ok(())
            });
        }
        let exchange = exchange.host("auditor", audit);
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
