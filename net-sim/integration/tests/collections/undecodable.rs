//! Tests members that cannot decode a value.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti_core::Network;
use smalti_core::collections::{Map, MapWriter, Vec as List, WriteError};
use smalti_core::groups::{CommandError, QueryError, Unavailable};
use smalti_core::leases::Leases;
use smalti_sim::{AppResult, Simulation, sleep};

use crate::collections::keep_open;

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Old {
    Paid,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum New {
    Paid,
    Refunded,
}

const TTL: Duration = Duration::from_secs(30);

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(Duration::from_millis(10)).await;
    }
}

fn simulation() -> Simulation {
    Simulation::new(1).duration(Duration::from_secs(180))
}

/// Writes a new variant to key 2 once key 1 exists.
async fn refund(network: Network) -> AppResult {
    let orders = Map::<u32, New>::writer(&network, "orders").await?;
    until(|| orders.contains_key(&1) && orders.status().voters.len() == 3).await;
    orders.insert_with_ttl(2, New::Refunded, TTL).await?;
    keep_open(orders).await
}

/// Runs a second old voter, so that every write requires a member that cannot decode the value.
async fn old_voter(network: Network) -> AppResult {
    keep_open(Map::<u32, Old>::writer(&network, "orders").await?).await
}

async fn open_until_offline(network: &Network) -> MapWriter<u32, Old> {
    let orders = Map::<u32, Old>::writer(network, "orders").await.unwrap();
    orders.insert(1, Old::Paid).await.unwrap();
    until(|| orders.status().undecodable_values == 1).await;
    orders
}

#[test]
fn handle_is_offline_until_the_value_expires() {
    async fn old(network: Network) -> AppResult {
        let orders = open_until_offline(&network).await;
        let mut changes = orders.watch(orders.version());
        let written = orders.insert(3, Old::Paid).await?;
        assert!(orders.keys().eq([1]) && !orders.status().is_online);
        let groups = network.metrics().read().groups;
        assert!(
            groups
                .iter()
                .any(|group| group.unavailable == Some(Unavailable::UndecodableValues(1)))
        );
        let Err(QueryError::Undecodable(value)) = orders.strong().await else {
            panic!("the strong read must fail");
        };
        assert_eq!(value.key.as_deref(), Some("2"));
        assert!(value.to_string().contains("Refunded"), "{value}");

        let mut batch = orders.batch();
        batch.require(2, None);
        for error in [
            orders.commit(batch).await.unwrap_err(),
            orders.compare_exchange(2, None, None).await.unwrap_err(),
            orders
                .compare_exchange(2, Some(Old::Paid), None)
                .await
                .unwrap_err(),
        ] {
            assert!(matches!(error, WriteError::Undecodable(_)), "{error}");
        }

        orders.when().reaches(written.version).await?;
        assert!(orders.keys().eq([1, 3]) && orders.status().is_online);
        assert_eq!(changes.next().await.unwrap().unwrap_err().contents.len(), 2);
        Ok(())
    }
    simulation()
        .service("new", refund)
        .service("voter", old_voter)
        .host("old", old)
        .run()
        .unwrap();
}

#[test]
fn opening_fails_but_a_first_write_can_replace_the_value() {
    async fn old(network: Network) -> AppResult {
        open_until_offline(&network).await.leave().await?;
        let opened = Map::<u32, Old>::builder(&network, "orders")
            .online_writer()
            .await;
        assert!(
            matches!(&opened, Err(error) if error.downcast_ref::<smalti_core::collections::UndecodableValue>().is_some()),
            "{opened:?}"
        );
        let orders = Map::<u32, Old>::writer(&network, "orders").await?;
        // The write is applied, but the previous value must not be reported as absent.
        let error = orders.insert(2, Old::Paid).await.unwrap_err();
        assert!(
            matches!(&error, WriteError::Command(error) if matches!(**error, CommandError::Undecodable(_)))
        );
        orders.online().await?;
        assert_eq!(orders.get(&2), Some(Old::Paid));
        Ok(())
    }
    simulation()
        .service("new", refund)
        .service("voter", old_voter)
        .host("old", old)
        .run()
        .unwrap();
}

#[test]
fn pop_does_not_discard_a_value_that_is_known_to_be_undecodable() {
    async fn new(network: Network) -> AppResult {
        let jobs = List::<New>::writer(&network, "jobs").await?;
        jobs.extend([New::Paid, New::Refunded]).await?;
        keep_open(jobs).await
    }
    async fn old(network: Network) -> AppResult {
        let jobs = List::<Old>::writer(&network, "jobs").await?;
        until(|| jobs.status().undecodable_values == 1).await;
        let Err(WriteError::Undecodable(value)) = jobs.pop_back().await else {
            panic!("the pop must be rejected");
        };
        assert_eq!(value.key.as_deref(), Some("1"));
        assert_eq!(jobs.truncate(1).await?.output, 1);
        assert_eq!(jobs.pop_back().await?.output, Some(Old::Paid));
        Ok(())
    }
    simulation()
        .service("new", new)
        .host("old", old)
        .run()
        .unwrap();
}

#[test]
fn leases_are_granted_and_renewed_despite_an_undecodable_value() {
    async fn new(network: Network) -> AppResult {
        let leases = Leases::<u32, New>::builder(&network, "leases")
            .online_writer()
            .await?;
        until(|| leases.get(&1).is_some()).await;
        let lease = leases.acquire(2, New::Refunded).await?;
        until(|| leases.get(&1).is_none()).await;
        drop(lease);
        std::future::pending().await
    }
    async fn old(network: Network) -> AppResult {
        let leases = Leases::<u32, Old>::builder(&network, "leases")
            .online_writer()
            .await?;
        let first = leases.acquire(1, Old::Paid).await?;
        until(|| leases.status().undecodable_values == 1).await;
        let third = leases.acquire(3, Old::Paid).await?;
        sleep(TTL).await;
        assert!(first.is_held() && third.is_held());
        assert!(leases.try_acquire(2, Old::Paid).await?.is_none());
        drop(first);
        until(|| leases.status().is_online).await;
        assert!(leases.iter().eq([(3, Old::Paid)]));
        Ok(())
    }
    simulation()
        .service("new", new)
        .host("old", old)
        .run()
        .unwrap();
}
