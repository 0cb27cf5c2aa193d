//! Tests opening a collection, a log or leases twice, or with settings that do not match.

use std::cell::Cell;
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join;
use smalti_core::collections::{CollectionConfig, Map};
use smalti_core::groups::{ConsensusConfig, Retention, Storage};
use smalti_core::leases::Leases;
use smalti_core::logs::Log;
use smalti_core::{
    CollectionDef, CollectionWriter, Error, ErrorKind, GroupKey, Network, NetworkBuilder,
    collection,
};
use smalti_sim::{AppResult, Simulation};
use tokio::time::sleep;

use crate::collections::Numbers;
use crate::log::warnings;

const TTL: Duration = Duration::from_secs(3);

collection!(Audit = Log<u32>, "audit", retention: Retention::default().max_messages(5));
collection!(Locks = Leases<u32>, "locks", time_to_live: TTL);

fn with_disk(builder: NetworkBuilder) -> NetworkBuilder {
    builder.with_data_dir("data")
}

fn durable() -> CollectionConfig {
    CollectionConfig::default().with_storage(Storage::Durable)
}

#[track_caller]
fn assert_already_open<T>(opened: Result<T, Error>) {
    let error = opened.err().expect("the second open fails");
    assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{error}");
}

#[track_caller]
fn assert_other_storage<T>(opened: Result<T, Error>) {
    let error = opened.err().expect("the open fails");
    assert_eq!(error.kind(), ErrorKind::Incompatible, "{error}");
    assert!(
        error.to_string().contains("set Storage::InMemory"),
        "{error}"
    );
}

#[test]
fn a_second_open_shares_the_collection_only_if_types_and_settings_are_equal() {
    async fn run(network: Network) -> AppResult {
        let open = || Numbers::builder(&network, "map");
        let (first, second) = join(open().online_writer(), open().online_writer()).await;
        let first = first?;
        let second = second?;
        first.insert(1, 10).await?;
        drop(first);
        assert_eq!(second.insert(1, 11).await?.output, Some(10));

        assert_already_open(Map::<u32, String>::writer(&network, "map").await);
        let one = ConsensusConfig::default().with_max_voters(1);
        let other = CollectionConfig::default().with_consensus_config(one);
        assert_already_open(open().with_config(other).writer().await);
        Ok(())
    }
    Simulation::new(1).host("a", run).run().unwrap();
}

#[test]
fn declared_logs_and_leases_have_their_options_and_open_twice() {
    async fn run(network: Network) -> AppResult {
        let audit = Audit::online_writer(&network).await?;
        assert_eq!(audit.retention().messages, Some(5));
        let offset = Audit::client(&network).await?.append(7).await?;
        assert_eq!(Audit::writer(&network).await?.read(offset).await?, 7);

        let first = Locks::online_writer(&network).await?;
        let lease = first.lock(1).await?;
        let builder = || Leases::<u32>::builder(&network, "locks").with_config(Locks::config());
        let second = builder().with_time_to_live(TTL).online_writer().await?;
        assert_already_open(builder().writer().await);
        drop(first);
        sleep(2 * TTL).await;
        assert!(lease.is_held() && second.try_lock(1).await?.is_none());
        Ok(())
    }
    Simulation::new(1).host("a", run).run().unwrap();
}

#[test]
fn waiting_until_online_fails_if_the_members_have_another_storage() {
    async fn member(network: Network) -> AppResult {
        let _map = Numbers::writer(&network, "map").await?;
        let _log = Log::<u32>::builder(&network, "log").writer().await?;
        let _locks = Leases::<u32>::builder(&network, "locks").writer().await?;
        pending().await
    }
    async fn misconfigured(network: Network) -> AppResult {
        sleep(Duration::from_secs(10)).await;
        let map = || Numbers::builder(&network, "map").with_config(durable());
        assert_other_storage(map().online_writer().await);
        assert_other_storage(map().online_reader().await);
        let log = Log::<u32>::builder(&network, "log").with_config(durable());
        assert_other_storage(log.online_writer().await);
        let locks = Leases::<u32>::builder(&network, "locks").with_config(durable());
        assert_other_storage(locks.online_writer().await);

        // The corrected configuration works without a restart.
        let in_memory = CollectionConfig::default().with_storage(Storage::InMemory);
        let map = map().with_config(in_memory).online_writer().await?;
        map.insert(1, 1).await?;
        Ok(())
    }
    Simulation::new(1)
        .duration(Duration::from_secs(120))
        .service("a", member)
        .host_with("b", with_disk, misconfigured)
        .run()
        .unwrap();
}

#[test]
fn only_a_member_of_an_existing_collection_causes_a_mismatch() {
    async fn creator(network: Network) -> AppResult {
        sleep(Duration::from_secs(30)).await;
        let _map = Numbers::writer(&network, "map").await?;
        pending().await
    }
    // These two nodes see each other's storage long before the collection exists.
    async fn wait(network: Network, config: CollectionConfig) -> Result<(), Error> {
        let builder = Numbers::builder(&network, "map").with_config(config.join_only());
        builder.online_writer().await.map(drop)
    }
    Simulation::new(1)
        .duration(Duration::from_secs(120))
        .service("a", creator)
        .host("b", |network| async move {
            Ok(wait(network, CollectionConfig::default()).await?)
        })
        .host_with("c", with_disk, |network| async move {
            assert_other_storage(wait(network, durable()).await);
            Ok(())
        })
        .run()
        .unwrap();
}

#[test]
fn opening_a_stored_name_with_another_secret_logs_a_warning() {
    let boots = Rc::new(Cell::new(0));
    let finished = boots.clone();
    let simulation = Simulation::new(1).service_with("a", with_disk, move |network| {
        let boots = finished.clone();
        async move {
            let secret = ["right", "right", "wrong"][boots.get()];
            let config = durable().with_secret(GroupKey::from_secret(secret));
            let builder = Numbers::builder(&network, "prices").with_config(config);
            let map = builder.online_writer().await?;
            let previous = map.insert(1, 1).await?.output;
            assert_eq!(previous.is_some(), boots.get() == 1);
            boots.set(boots.get() + 1);
            pending().await
        }
    });
    let simulation = simulation.script(move |control| {
        let boots = boots.clone();
        async move {
            for count in 1..=2 {
                control.wait_until(|| boots.get() == count).await;
                control.crash("a");
                control.restart("a");
            }
            control.wait_until(|| boots.get() == 3).await;
        }
    });
    let log = warnings(|| drop(simulation.run().unwrap()));
    assert_eq!(log.matches("check the secrets").count(), 1, "{log}");
    assert!(log.contains("secrets group=prices"), "{log}");
}
