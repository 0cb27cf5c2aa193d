//! Simulates the exchange with packet loss while the matchers crash one after another.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use orderbook::auditor::Auditor;
use orderbook::{matcher, trader};
use smalti::Network;
use smalti_sim::faults::FaultPlan;
use smalti_sim::{AppResult, Control, Simulation, check};

const MATCHERS: [&str; 3] = ["matcher 1", "matcher 2", "matcher 3"];
const TRADERS: [(&str, u64); 2] = [("trader 1", 1), ("trader 2", 2)];
/// Enough orders for trading to continue throughout the crashes.
const ORDERS: usize = 120;
const PACE: Duration = Duration::from_millis(400);

/// Runs a matcher, and increments `promotions` once it votes.
async fn run_matcher(network: Network, promotions: Arc<AtomicUsize>) -> AppResult {
    let group = matcher::join(&network).await?;
    let report_promotion = async {
        // A node that restarts with its key is listed as a voter before it has been promoted again.
        let is_listed = || group.status().voters.contains(&network.local().id());
        while !is_listed() || network.metrics().read().not_ready().is_some() {
            tokio::time::sleep(PACE).await;
        }
        promotions.fetch_add(1, Ordering::Relaxed);
    };
    tokio::join!(biased; report_promotion, matcher::run(&network, &group));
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

async fn crash_in_turn(control: Control, promotions: Arc<AtomicUsize>) {
    for (restarts, name) in MATCHERS.into_iter().enumerate() {
        control.sleep(Duration::from_secs(10)).await;
        // Three matchers tolerate one failure, so the previous one must vote again.
        let all_vote = || promotions.load(Ordering::Relaxed) == MATCHERS.len() + restarts;
        control.wait_until(all_vote).await;
        control.crash(name);
        control.sleep(Duration::from_secs(5)).await;
        control.restart(name);
    }
}

#[test]
fn every_order_is_matched_once_while_matchers_crash() {
    check(5, |seed| {
        let links = FaultPlan::for_seed(seed).links;
        let mut exchange = Simulation::new(seed).faults(FaultPlan::default().with_links(links));
        let promotions = Arc::new(AtomicUsize::new(0));
        for name in MATCHERS {
            let promotions = promotions.clone();
            let run = move |network| run_matcher(network, promotions.clone());
            exchange = exchange.service(name, run);
        }
        for (name, seed) in TRADERS {
            exchange = exchange.host(name, move |network| async move {
                let orders = trader::random_orders(seed, ORDERS);
                trader::run(&network, &orders, PACE).await?;
                Ok(())
            });
        }
        let exchange = exchange.host("auditor", audit);
        exchange.script(move |control| crash_in_turn(control, promotions.clone()))
    });
}
