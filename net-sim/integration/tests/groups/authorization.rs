//! Tests that admin commands grant no rights beyond those of a writer, and that nodes prove their
//! membership.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::{GroupId, PeerId};
use smalti_base::unique_id;
use smalti_core::admin::Backup;
use smalti_core::admin::Operation;
use smalti_core::collections::{CollectionConfig, Map};
use smalti_core::groups::{Cursor, GroupCredentials, GroupKey, Index, Storage, WriteKey};
use smalti_core::internal::OperationRefused;
use smalti_core::tickets::{
    Expiration, Holder, InvalidTicket, Ticket, TicketClass, TicketValidator,
};
use smalti_core::{Network, NetworkBuilder};
use smalti_sim::{AppResult, Simulation};
use tokio::time::{sleep, timeout};

const KEY: GroupKey = GroupKey::from_bytes([7; 32]);
const WRITE_KEY: WriteKey = WriteKey::from_bytes([8; 32]);
const OTHER_KEY: GroupKey = GroupKey::from_bytes([9; 32]);
const OTHER_WRITE_KEY: WriteKey = WriteKey::from_bytes([9; 32]);

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub(crate) struct Staff;

impl TicketValidator for Staff {
    fn class(&self) -> TicketClass {
        unique_id!("staff")
    }

    fn validate(&self, _: &[u8], _: &Holder<'_>) -> Result<Expiration, InvalidTicket> {
        Ok(Expiration::Never)
    }
}

pub(crate) fn add_ticket(network: &Network) -> AppResult {
    let ticket = Ticket::new(Staff.class(), vec![1]);
    Ok(network.discovery().add_ticket(ticket)?)
}

fn closed(builder: NetworkBuilder) -> NetworkBuilder {
    let builder = builder.with_network_secret("the secret of the whole network");
    builder.with_data_dir("data")
}

fn durable() -> CollectionConfig {
    CollectionConfig::default().with_storage(Storage::Durable)
}

/// The configuration of a collection that has a secret and a write key, and requires tickets.
fn protected() -> CollectionConfig {
    let config = durable().with_secret(KEY).with_write_secret(WRITE_KEY);
    config.require_ticket(Staff)
}

async fn member(network: Network) -> AppResult {
    add_ticket(&network)?;
    let map = Map::<u8, u8>::builder(&network, "prices")
        .with_config(protected())
        .online_writer()
        .await?;
    map.insert(1, 2).await?;
    std::future::pending().await
}

/// Waits until `peer` reports a group, and returns its id.
async fn group_of(network: &Network, peer: PeerId) -> GroupId {
    loop {
        sleep(secs(1)).await;
        let inspection = network.admin().inspect(peer).await;
        if let Some(report) = inspection.iter().flat_map(|it| &it.groups).next() {
            return report.group;
        }
    }
}

#[test]
fn every_command_requires_all_proofs_of_a_writer() {
    let simulation = Simulation::new(1).service_with("a", closed, member);
    let a = simulation.peer_id("a");
    let operator = move |network: Network| async move {
        sleep(secs(60)).await;
        let group = group_of(&network, a).await;
        let credentials = |config: CollectionConfig| config.credentials("prices", group);
        add_ticket(&network)?;
        let mut bytes = Vec::new();
        network
            .admin()
            .backup_from(a, credentials(protected()), &mut bytes, |_| {})
            .await?;
        network
            .admin()
            .restore_to(
                a,
                credentials(protected()),
                Backup::open(&bytes[..]).await?,
                |_| {},
            )
            .await?;

        let ticket = Ticket::new(Staff.class(), vec![1]);
        network.discovery().remove_ticket(&ticket);
        sleep(secs(5)).await;
        let reader = || durable().with_secret(KEY);
        for (credentials, reason) in [
            (group.into(), OperationRefused::MissingGroupKey),
            (credentials(durable()), OperationRefused::MissingGroupKey),
            (
                credentials(protected().with_secret(OTHER_KEY)),
                OperationRefused::MissingGroupKey,
            ),
            (credentials(reader()), OperationRefused::MissingWriteKey),
            (
                credentials(reader().with_write_secret(OTHER_WRITE_KEY)),
                OperationRefused::MissingWriteKey,
            ),
            (credentials(protected()), OperationRefused::MissingTicket),
        ] {
            let refused = Some(smalti_core::Error::from(reason));
            for operation in [
                Operation::TransferLeadership,
                Operation::Remove(a),
                Operation::Recover,
                Operation::Skip(Cursor::ZERO),
                Operation::Forget,
                Operation::Create,
                Operation::Delete,
            ] {
                let result = network.admin().operate(a, &credentials, operation).await;
                assert_eq!(result.err(), refused, "{operation:?}");
            }
            assert_eq!(
                network.admin().verify_member(a, &credentials).await.err(),
                refused
            );
            assert_eq!(
                network
                    .admin()
                    .backup_from(a, &credentials, &mut Vec::new(), |_| {})
                    .await
                    .err(),
                refused
            );
            let restored = network
                .admin()
                .restore_to(a, &credentials, Backup::open(&bytes[..]).await?, |_| {})
                .await;
            assert_eq!(restored.err(), refused);
        }

        // A writer that has joined the group does not need to pass credentials. The group id is
        // enough.
        add_ticket(&network)?;
        let map = Map::<u8, u8>::builder(&network, "prices")
            .with_config(protected())
            .online_writer()
            .await?;
        assert_eq!(map.get(&1), Some(2));
        assert!(
            network
                .admin()
                .verify_member(a, group)
                .await?
                .requires_tickets
        );
        Ok(network.admin().operate(a, group, Operation::Delete).await?)
    };
    let simulation = simulation.host_with("operator", closed, operator);
    simulation
        .duration(secs(600))
        .run()
        .expect("the simulation should succeed");
}

#[test]
fn a_node_without_a_ticket_exchanges_no_backup() {
    let simulation = Simulation::new(2)
        .service_with("a", closed, member)
        .service_with("no-ticket", closed, async |network: Network| {
            sleep(secs(60)).await;
            let config = durable().with_secret(KEY).with_write_secret(WRITE_KEY);
            let _map = Map::<u8, u8>::builder(&network, "prices")
                .with_config(config)
                .writer()
                .await?;
            std::future::pending().await
        });
    let [a, no_ticket] = ["a", "no-ticket"].map(|it| simulation.peer_id(it));
    let operator = move |network: Network| async move {
        add_ticket(&network)?;
        let group = group_of(&network, no_ticket).await;
        let credentials = protected().credentials("prices", group);
        let mut bytes = Vec::new();
        network
            .admin()
            .backup_from(a, &credentials, &mut bytes, |_| {})
            .await?;
        let no_data = |bytes: u64| panic!("{bytes} bytes were transferred");
        let taken = network
            .admin()
            .backup_from(no_ticket, &credentials, &mut Vec::new(), no_data)
            .await;
        assert_eq!(taken.err(), Some(unauthenticated()));
        let restored = network
            .admin()
            .restore_to(
                no_ticket,
                &credentials,
                Backup::open(&bytes[..]).await?,
                no_data,
            )
            .await;
        assert_eq!(restored, Err(unauthenticated()));
        Ok(())
    };
    let simulation = simulation.host_with("operator", closed, operator);
    simulation
        .duration(secs(300))
        .run()
        .expect("the simulation should succeed");
}

#[test]
fn a_member_refuses_to_skip_an_entry_that_it_has_not_reached() {
    let member = async |network: Network| {
        let _map = Map::<u8, u8>::builder(&network, "prices")
            .with_config(durable())
            .online_writer()
            .await?;
        std::future::pending().await
    };
    let simulation = Simulation::new(3)
        .service_with("a", closed, member)
        .service_with("b", closed, member)
        .service_with("c", closed, member);
    let c = simulation.peer_id("c");
    let operator = move |network: Network| async move {
        sleep(secs(90)).await;
        let report = network.admin().inspect(c).await?.groups.remove(0);
        assert!(report.generation.is_some() && !report.is_online);
        let entry = Cursor {
            term: report.term,
            index: Index(report.committed.0 + 30),
        };
        let credentials = durable().credentials("prices", report.group);
        let skipped = network
            .admin()
            .operate(c, credentials, Operation::Skip(entry));
        assert_eq!(skipped.await, Err(OperationRefused::NotPoisoned.into()));
        Ok(())
    };
    simulation
        .host_with("operator", closed, operator)
        .script(|control| async move {
            control.sleep(secs(60)).await;
            control.partition("c", ["a", "b"]);
        })
        .duration(secs(200))
        .run()
        .expect("the simulation should succeed");
}

#[test]
fn create_frees_a_group_that_a_departed_node_without_a_ticket_has_created() {
    for seed in 0..2 {
        let is_replaced = Rc::new(Cell::new(false));
        let mut simulation = Simulation::new(seed);
        for name in ["a", "b", "c"] {
            let is_replaced = is_replaced.clone();
            simulation = simulation.host_with(name, closed, move |network| {
                let is_replaced = is_replaced.clone();
                async move {
                    add_ticket(&network)?;
                    sleep(secs(90)).await;
                    let config = durable().require_ticket(Staff);
                    let map = Map::<u8, u8>::builder(&network, "prices")
                        .with_config(config)
                        .writer()
                        .await?;
                    assert!(timeout(secs(200), map.when().online()).await.is_err());
                    map.when().online().await?;
                    assert!(is_replaced.get());
                    assert_eq!(map.get(&0), None);
                    map.insert(1, 2).await?;
                    // The other members need this node for their quorum.
                    sleep(secs(30)).await;
                    Ok(())
                }
            });
        }
        let b = simulation.peer_id("b");
        simulation
            .host_with("guest", closed, async |network: Network| {
                let map = Map::<u8, u8>::builder(&network, "prices")
                    .with_config(durable())
                    .online_writer();
                let map = map.await?;
                map.insert(0, 0).await?;
                network.shutdown().await;
                Ok(())
            })
            .host_with("operator", closed, move |network| {
                let is_replaced = is_replaced.clone();
                async move {
                    add_ticket(&network)?;
                    sleep(secs(300)).await;
                    let credentials = durable().credentials("prices", group_of(&network, b).await);
                    is_replaced.set(true);
                    Ok(network
                        .admin()
                        .operate(b, credentials, Operation::Create)
                        .await?)
                }
            })
            .duration(secs(500))
            .run()
            .expect("the members create the group");
    }
}

#[test]
fn a_named_operator_with_keys_accepts_only_the_group_of_those_keys() {
    let simulation = Simulation::new(4);
    let key = smalti_base::id::SecretKey::from("operator");
    let id = key.peer_id();
    let simulation = simulation.service_with(
        "a",
        move |builder| closed(builder).with_operators([id]),
        member,
    );
    let a = simulation.peer_id("a");
    let operator = move |network: Network| async move {
        let group = group_of(&network, a).await;
        let keyless = GroupCredentials::new(group);
        network.admin().verify_member(a, &keyless).await?;
        for credentials in [
            keyless.clone().with_key(OTHER_KEY),
            keyless.with_write_key(OTHER_WRITE_KEY),
        ] {
            let verified = network.admin().verify_member(a, credentials).await;
            assert_eq!(verified, Err(unauthenticated()));
        }
        Ok(())
    };
    let configure = move |builder| closed(builder).with_secret_key(key.clone());
    let simulation = simulation.host_with("operator", configure, operator);
    simulation
        .duration(secs(120))
        .run()
        .expect("the simulation should succeed");
}

fn unauthenticated() -> smalti_core::Error {
    let message =
        "the node has not proved that it is a writer of the group with the given credentials";
    smalti_core::Error::new(smalti_core::ErrorKind::PermissionDenied, message)
}
