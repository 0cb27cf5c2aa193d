//! Tests the administration handle that all replicated types share.

use std::cell::Cell;
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use smalti_core::ErrorKind;
use smalti_core::collections::{CollectionConfig, Map};
use smalti_core::groups::{GroupAdmin, LeadershipPreference, Stopped, Storage};
use smalti_core::internal::{OperationRefused, TransferError};
use smalti_core::leases::Leases;
use smalti_core::logs::Log;
use smalti_core::{Network, NetworkBuilder};
use smalti_sim::{Simulation, sleep};

async fn wait_for_three_voters(group: &GroupAdmin) {
    while group.status().voters.len() < 3 {
        sleep(Duration::from_millis(100)).await;
    }
    // The other voters must know that the change is committed.
    sleep(Duration::from_secs(5)).await;
}

fn with_disk(builder: NetworkBuilder) -> NetworkBuilder {
    builder.with_data_dir("data")
}

async fn open_locks(network: &Network) -> Result<Leases<u8>, smalti_core::Error> {
    let durable = CollectionConfig::default().with_storage(Storage::Durable);
    Leases::builder(network, "locks")
        .with_config(durable)
        .online_writer()
        .await
}

#[test]
fn leases_are_recovered_after_losing_their_quorum() {
    let member = |network: Network| async move {
        let _locks = open_locks(&network).await?;
        pending().await
    };
    let is_formed = Rc::new(Cell::new(false));
    let formed = is_formed.clone();
    let survivor = move |network: Network| {
        let formed = formed.clone();
        async move {
            let locks = open_locks(&network).await?;
            wait_for_three_voters(&locks).await;
            let token = locks.lock(0).await?.token();
            assert_eq!(locks.recover(), Err(OperationRefused::HasQuorum.into()));
            formed.set(true);
            locks.when().quorum_lost().await?;
            locks.recover()?;
            locks.when().online().await?;
            assert!(locks.lock(1).await?.token() > token);
            Ok(())
        }
    };
    Simulation::new(1)
        .duration(Duration::from_secs(300))
        .host_with("a", with_disk, survivor)
        .service_with("b", with_disk, member)
        .service_with("c", with_disk, member)
        .script(move |control| {
            let is_formed = is_formed.clone();
            async move {
                control.wait_until(|| is_formed.get()).await;
                control.crash(["b", "c"]);
            }
        })
        .run()
        .unwrap();
}

/// The TTL is so long that the client's session survives the recovery.
#[test]
fn a_release_that_a_recovery_has_lost_does_not_block_its_key() {
    const TTL: Duration = Duration::from_secs(120);
    let stage = Rc::new(Cell::new(0));
    let member = |network: Network| async move {
        let _locks = open_locks(&network).await?;
        pending().await
    };
    let reached = stage.clone();
    let client = move |network: Network| {
        let stage = reached.clone();
        async move {
            sleep(Duration::from_secs(30)).await;
            let durable = CollectionConfig::default().with_storage(Storage::Durable);
            let builder = Leases::<u8>::builder(&network, "locks").with_config(durable);
            let locks = builder.with_time_to_live(TTL).client().await?;
            let released = locks.lock(0).await?;
            let retained = locks.lock(1).await?;
            sleep(Duration::from_secs(1)).await;
            stage.set(1);
            sleep(Duration::from_secs(10)).await;
            drop(released);
            drop(locks.lock(2).await?);
            stage.set(2);
            retained.lost().await;
            Ok(())
        }
    };
    let reached = stage.clone();
    let survivor = move |network: Network| {
        let stage = reached.clone();
        async move {
            let locks = open_locks(&network).await?;
            while stage.get() < 2 {
                sleep(Duration::from_secs(1)).await;
            }
            locks.when().quorum_lost().await?;
            locks.recover()?;
            locks.when().online().await?;
            assert!(locks.try_lock(0).await?.is_none());
            drop(locks.lock(0).await?);
            Ok(())
        }
    };
    Simulation::new(1)
        .duration(3 * TTL)
        .host_with("a", with_disk, survivor)
        .service_with("b", with_disk, member)
        .service_with("c", with_disk, member)
        .host("client", client)
        .script(move |control| {
            let stage = stage.clone();
            async move {
                control.wait_until(|| stage.get() == 1).await;
                control.partition("a", ["b", "c", "client"]);
                control.wait_until(|| stage.get() == 2).await;
                control.repair_all();
                control.crash(["b", "c"]);
            }
        })
        .run()
        .unwrap();
}

#[test]
fn deleting_leases_ends_the_held_ones() {
    Simulation::new(1)
        .host_with("a", with_disk, |network| async move {
            let locks = open_locks(&network).await?;
            let lease = locks.lock(0).await?;
            locks.delete().await?;
            lease.lost().await;
            assert_eq!(locks.status().stopped, Some(Stopped::Deleted));
            drop(lease);
            drop(locks);
            assert_eq!(open_locks(&network).await?.iter().count(), 0);
            Ok(())
        })
        .run()
        .unwrap();
}

#[test]
fn log_transfers_its_leadership() {
    let member = |network: Network| async move {
        let log = Log::<u8>::builder(&network, "audit")
            .online_writer()
            .await?;
        let me = network.local().id();
        loop {
            log.when().is_leader().await?;
            wait_for_three_voters(&log).await;
            assert_ne!(log.transfer_leadership(None).await?, me);
        }
    };
    Simulation::new(1)
        .duration(Duration::from_secs(300))
        .service("a", member)
        .service("b", member)
        .service("c", member)
        .host("observer", |network| async move {
            let config = CollectionConfig::default().without_vote();
            let builder = Log::<u8>::builder(&network, "audit").with_config(config);
            let log = builder.online_writer().await?;
            log.when().leader_changed().await?;
            log.append(1).await?;
            Ok(())
        })
        .run()
        .unwrap();
}

#[test]
fn reader_of_a_collection_cannot_administer_it() {
    Simulation::new(1)
        .host("a", |network| async move {
            let builder = Map::<u8, u8>::builder(&network, "prices");
            let writer = builder.online_writer().await?;
            let reader = writer.reader();
            let me = network.local().id();
            assert_eq!(
                reader.delete().await.unwrap_err().kind(),
                ErrorKind::PermissionDenied
            );
            assert_eq!(reader.recover(), Err(OperationRefused::ReadOnly.into()));
            let generation = reader.status().generation.ok_or("no generation")?;
            assert_eq!(
                reader.resolve(generation),
                Err(OperationRefused::ReadOnly.into())
            );
            let preferred = reader.set_leadership_preference(LeadershipPreference::Observer);
            assert_eq!(preferred, Err(OperationRefused::ReadOnly.into()));
            let transferred = reader.transfer_leadership(Some(me)).await;
            assert_eq!(transferred, Err(TransferError::NotLeader.into()));

            let clone = writer.clone();
            assert_eq!(clone.transfer_leadership(Some(me)).await, Ok(me));
            clone.delete().await?;
            assert_eq!(writer.status().stopped, Some(Stopped::Deleted));
            Ok(())
        })
        .run()
        .unwrap();
}
