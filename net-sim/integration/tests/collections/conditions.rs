//! Tests conditional batches, which commit only if several keys still have the expected values.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::StoreId;
use smalti_base::unique_id;
use smalti_core::collections::{Map, WriteError, Writer};
use smalti_core::{Network, select};
use smalti_sim::faults::{Churn, FaultPlan};
use smalti_sim::{AppResult, Simulation, check};

type Accounts = Map<u32, u64>;

const ID: StoreId = unique_id!("accounts");
const ACCOUNTS: u32 = 4;
const EACH: u64 = 100;

/// Moves one unit between two accounts. Returns `false` if the source is empty or an account does
/// not exist.
async fn transfer(
    accounts: &Writer<Accounts>,
    from: u32,
    to: u32,
) -> Result<bool, WriteError<Accounts>> {
    loop {
        let [payer, payee] = [from, to].map(|account| accounts.get(&account));
        let Some((payer, payee)) = payer.filter(|sum| *sum > 0).zip(payee) else {
            return Ok(false);
        };
        let mut batch = accounts.batch();
        batch.require(from, Some(payer));
        batch.require(to, Some(payee));
        batch.insert(from, payer - 1);
        batch.insert(to, payee + 1);
        match accounts.commit(batch).await {
            Err(WriteError::ConditionFailed { .. }) => {}
            committed => return committed.map(|_| true),
        }
    }
}

async fn teller(network: Network, first: u32, committed: Rc<Cell<u32>>) -> AppResult {
    let accounts = Accounts::builder(&network, ID).online_writer().await?;
    let mut opening = accounts.batch();
    opening.require(0, None);
    opening.extend((0..ACCOUNTS).map(|account| (account, EACH)));
    match accounts.commit(opening).await {
        // The accounts exist, because this host or another host has created them.
        Ok(_) | Err(WriteError::ConditionFailed { operation: 0 }) => {}
        // The outcome is unknown. If the batch was lost, another host creates the accounts.
        Err(error) => assert!(matches!(error, WriteError::Command(_)), "{error}"),
    }
    for nth in first.. {
        network.clock().sleep(Duration::from_millis(20)).await;
        // Concurrent transfers overlap with this one in only one account.
        let from = nth % ACCOUNTS;
        let to = (nth + 1) % ACCOUNTS;
        if transfer(&accounts, from, to).await.unwrap_or(false) {
            committed.set(committed.get() + 1);
        }
    }
    Ok(())
}

/// Checks the total balance after each update.
async fn auditor(network: Network, committed: Rc<Cell<u32>>) -> AppResult {
    let accounts = Accounts::builder(&network, ID).online_reader().await?;
    let clock = network.clock();
    let end = clock.now() + Duration::from_secs(15);
    while clock.now() < end {
        let next = accounts.when().updated();
        let view = accounts.view();
        let sum: u64 = view.values().sum();
        assert!(
            view.is_empty() || sum == u64::from(ACCOUNTS) * EACH,
            "the total is {sum} in {view:?}"
        );
        select! {
            updated = next => updated?,
            () = clock.sleep(Duration::from_secs(1)) => {},
        }
    }
    assert!(
        committed.get() > 100,
        "only {} transfers committed",
        committed.get()
    );
    Ok(())
}

#[test]
fn transfers_preserve_total_while_tellers_crash() {
    check(1, |seed| {
        let committed = Rc::new(Cell::new(0));
        let counted = committed.clone();
        let mut simulation = Simulation::new(seed)
            .host("auditor", move |network| {
                // Reset the count, because a seed can run twice.
                counted.set(0);
                auditor(network, counted.clone())
            })
            .faults(
                FaultPlan::default()
                    .with_crashes(Churn {
                        every: Duration::from_secs(10),
                        lasts: Duration::from_secs(3),
                    })
                    .with_spared(1),
            );
        for (first, name) in [(0, "ann"), (1, "bob"), (2, "eve")] {
            let committed = committed.clone();
            simulation = simulation.service(name, move |network| {
                teller(network, first, committed.clone())
            });
        }
        simulation.duration(Duration::from_secs(40))
    });
}
