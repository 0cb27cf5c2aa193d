//! `forget` erases the copy of one node, unless its group is available.

use smalti_base::{Mutant, assert_noticed};
use smalti_core::admin::Operation;
use smalti_core::collections::{CollectionConfig, Map};
use smalti_core::groups::{ConsensusConfig, Stopped, WriteKey};
use smalti_core::internal::OperationRefused;
use smalti_core::logs::Log;
use smalti_core::tickets::{Holder, Ticket, TicketClass, TicketPredicate};
use smalti_core::{Error, GroupId};
use smalti_sim::sleep;

use super::cluster::{LOG, LogCluster, MEMBERS, OUTSIDER, run, run_with};
use super::{SECOND, append, durable, in_memory, soon, until};

/// Opens the log on `host`, and waits until it is online.
async fn open(
    cluster: &LogCluster,
    host: &str,
    config: CollectionConfig,
) -> Result<Log<u64>, Error> {
    let node = cluster.node(host);
    soon(Log::builder(&node, LOG).with_config(config).online_writer()).await
}

/// Sends the admin command to `host`, with the credentials of `config`.
async fn forget_remotely(
    cluster: &LogCluster,
    host: &str,
    config: &CollectionConfig,
    group: GroupId,
) -> Result<(), Error> {
    let peer = cluster.node(host).local().id();
    let credentials = config.credentials(LOG, group);
    let operator = cluster.node(OUTSIDER);
    soon(
        operator
            .admin()
            .operate(peer, credentials, Operation::Forget),
    )
    .await
}

fn has_events(cluster: &LogCluster, host: &str) -> bool {
    let files = cluster.control().disk(host).files();
    files.keys().any(|name| name.contains("events-"))
}

#[test]
fn a_copy_is_erased_only_without_a_quorum_and_its_host_joins_again() {
    for config in [durable(), in_memory()] {
        run(3, async move |cluster| {
            let node = cluster.node("c");
            node.host::<Map<u8, u8>>("map", config.clone())?;
            let open = async |node| {
                let builder = Map::<u8, u8>::builder(&node, "map").with_config(config.clone());
                builder.online_writer().await
            };
            let [a, _b, c] = cluster.on_each(MEMBERS, open).await;
            let (a, c) = (a?, c?);
            until(|| c.status().voters.len() == 3).await;
            c.insert(1, 1).await?;
            let refused = node.groups().forget(c.group_id()).await;
            assert_eq!(refused, Err(OperationRefused::CopyInUse.into()));

            cluster.control().partition("c", ["a", "b"]);
            until(|| c.status().quorum_lost.is_some()).await;
            soon(node.groups().forget(c.group_id())).await?;
            assert_eq!(c.status().stopped, Some(Stopped::Left));
            sleep(SECOND).await;
            let status = || Some(node.metrics().read().groups.pop()?.status);
            assert!(status().is_none_or(|it| it.generation.is_none()));
            // The host is waiting for the group, and has nothing to erase.
            soon(node.groups().forget(c.group_id())).await?;

            cluster.control().repair_all();
            until(|| status().is_some_and(|it| it.is_online)).await;
            assert_eq!(status().and_then(|it| it.generation), a.status().generation);
            assert_eq!(soon(open(node.clone())).await?.get(&1), Some(1));
            Ok(())
        });
    }
}

#[test]
fn an_operator_erases_a_passive_member_without_a_quorum() {
    run(3, async |cluster| {
        let mut logs = Vec::new();
        for host in MEMBERS {
            logs.push(open(cluster, host, durable()).await?);
        }
        append(&logs[2], 0..3).await;
        sleep(5 * SECOND).await;
        cluster.control().crash(["a", "b"]);
        cluster.reboot(&["c"]).await;
        let groups = || cluster.node("c").metrics().read().groups;
        until(|| groups().iter().any(|it| it.status.quorum_lost.is_some())).await;
        assert!(groups()[0].status.flags.is_passive && has_events(cluster, "c"));

        forget_remotely(cluster, "c", &durable(), logs[0].group_id()).await?;
        assert!(!has_events(cluster, "c"));
        cluster.reboot(&["c"]).await;
        assert_eq!(cluster.node("c").groups().joined(), []);
        Ok(())
    });
}

#[test]
fn a_stored_group_without_a_member_requires_the_write_key() {
    run(1, async |cluster| {
        let config = durable().with_write_secret(WriteKey::from_bytes([1; 32]));
        let log = open(cluster, "a", config.clone()).await?;
        append(&log, 0..3).await;
        sleep(5 * SECOND).await;
        cluster.reboot(&["a"]).await;
        let refused = forget_remotely(cluster, "a", &durable(), log.group_id()).await;
        assert_eq!(refused, Err(OperationRefused::MissingWriteKey.into()));
        assert!(has_events(cluster, "a"));

        forget_remotely(cluster, "a", &config, log.group_id()).await?;
        assert!(!has_events(cluster, "a"));
        let repeated = forget_remotely(cluster, "a", &config, log.group_id()).await;
        assert_eq!(repeated, Err(OperationRefused::NotAMember.into()));
        Ok(())
    });
}

fn assert_unchecked_ticket_is_refused(consensus: ConsensusConfig) {
    const STAFF: TicketClass = smalti_core::unique_id!("staff");
    run_with(1, consensus, async |cluster| {
        let accepts = |_: &[u8], _: &Holder<'_>| true;
        let config = durable().require_ticket(TicketPredicate::new(STAFF, accepts));
        let ticket = Ticket::new(STAFF, vec![1]);
        cluster.node("a").discovery().add_ticket(ticket)?;
        let log = open(cluster, "a", config).await?;
        append(&log, 0..3).await;
        sleep(5 * SECOND).await;
        cluster.reboot(&["a"]).await;
        assert_eq!(
            forget_remotely(cluster, "a", &durable(), log.group_id()).await,
            Err(OperationRefused::CannotCheckTickets.into()),
            "a peer without a ticket erases a copy"
        );
        assert!(has_events(cluster, "a"));

        let node = cluster.node("a");
        assert!(node.groups().leave(log.group_id()).await.is_err());
        soon(node.groups().forget(log.group_id())).await?;
        assert!(!has_events(cluster, "a"));
        Ok(node.groups().leave(log.group_id()).await?)
    });
}

#[test]
fn only_the_application_erases_a_copy_whose_tickets_the_node_cannot_check() {
    let test: fn(ConsensusConfig) = assert_unchecked_ticket_is_refused;
    test(ConsensusConfig::default());
    let bugs = [(Mutant::UncheckedTicketAccepted, test, "without a ticket")];
    assert_noticed(&bugs, |it| ConsensusConfig::default().with_mutant(Some(it)));
}
