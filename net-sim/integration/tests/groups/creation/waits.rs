//! Tests that each wait for unreachable nodes is reported, and that its remedies end it.

use std::cell::RefCell;
use std::rc::Rc;

use smalti_base::id::PeerId;
use smalti_core::admin::Operation;
use smalti_core::collections::CollectionConfig;
use smalti_core::groups::{ConsensusConfig, Unavailable};
use smalti_core::{Error, ErrorKind};
use smalti_sim::{AppResult, sleep, timeout};

use super::cluster::{
    ABC, HOSTS, HostMap, KeySource, ManualCluster, NodeOptions, SECOND, SEED, write,
};
use crate::log::warnings;

/// The host whose node waits for the map.
const WAITER: &str = "d";
/// The host from which the operator inspects the waiting node and sends it commands.
const OPERATOR: &str = "e";

/// Sends the request of `smalti group create`.
async fn create(cluster: &ManualCluster, map: &HostMap) -> Result<(), Error> {
    let credentials = CollectionConfig::default().credentials("map", map.group_id());
    let operator = cluster.node(OPERATOR);
    let admin = operator.admin();
    admin
        .operate(cluster.id(WAITER), credentials, Operation::Create)
        .await
}

/// Checks that [`WAITER`] waits for the nodes that `fail` returns, that its status, inspection and
/// log name those nodes and the remedies, and that `create` ends the wait.
fn assert_create_ends_wait(
    fail: impl AsyncFn(&ManualCluster) -> Result<Vec<PeerId>, Error> + 'static,
) {
    let reported = Rc::new(RefCell::new(String::new()));
    let text = reported.clone();
    let test = async move |cluster: &ManualCluster| -> AppResult {
        let missing = fail(cluster).await?;
        let map = cluster.open(WAITER, "map").await?;
        assert!(timeout(130 * SECOND, map.when().online()).await.is_none());
        let reason = map.status().waiting.ok_or("no reason is reported")?;
        text.replace(reason.to_string());
        let remedies = ["`smalti group create`", "recover_after"].map(String::from);
        for part in missing.iter().map(PeerId::short).chain(remedies) {
            assert!(text.borrow().contains(&part), "{part} is not in: {reason}");
        }
        let command = format!("`smalti group create {}`", map.group_id());
        text.replace_with(|it| it.replace("`smalti group create`", &command));
        let operator = cluster.node(OPERATOR);
        let inspection = operator.admin().inspect(cluster.id(WAITER)).await?;
        let expected = Unavailable::Forming(Some(reason));
        assert_eq!(inspection.groups[0].unavailable, Some(expected));

        create(cluster, &map).await?;
        write(&map, WAITER).await?;
        cluster.share(&[OPERATOR], "map").await?;
        assert_eq!(map.strong().await?.len(), 2);
        Ok(())
    };
    let log = warnings(|| ManualCluster::run(1, test));
    assert!(log.contains(&*reported.borrow()), "{log}");
}

/// Kills the only member of the map, and returns its id.
async fn kill_only_member(cluster: &ManualCluster) -> Result<PeerId, Error> {
    let options = cluster.start_seed().await;
    cluster.start(&["a", WAITER, OPERATOR], &options).await;
    let _maps = cluster.share(&["a"], "map").await?;
    let member = cluster.id("a");
    cluster.kill(&["a"]).await;
    Ok(member)
}

/// Kills two of three seats, and returns their ids.
async fn kill_two_seats(cluster: &ManualCluster) -> Vec<PeerId> {
    cluster.start(&HOSTS[..5], &NodeOptions::unnamed()).await;
    sleep(6 * SECOND).await;
    let seats = vec![cluster.id("a"), cluster.id("b")];
    cluster.kill(&["a", "b"]).await;
    seats
}

#[test]
fn create_ends_the_wait_for_a_killed_voter() {
    assert_create_ends_wait(async |cluster| Ok(vec![kill_only_member(cluster).await?]));
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn create_ends_the_wait_for_a_voter_that_was_killed_before_the_others_left() {
    assert_create_ends_wait(async |cluster| {
        let options = cluster.start_seed().await;
        cluster.start(&HOSTS[..5], &options).await;
        let _maps = cluster.share(&ABC, "map").await?;
        let voter = cluster.id("a");
        cluster.kill(&["a"]).await;
        sleep(20 * SECOND).await;
        cluster.stop(&["b", "c"]).await;
        Ok(vec![voter])
    });
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn create_ends_the_wait_for_killed_seats() {
    assert_create_ends_wait(async |cluster| Ok(kill_two_seats(cluster).await));
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn create_ends_the_wait_for_a_listed_peer() {
    assert_create_ends_wait(async |cluster| {
        let options = cluster.start_seed().await;
        cluster.start(&[WAITER, OPERATOR], &options).await;
        sleep(5 * SECOND).await;
        let peer = cluster.id(SEED);
        cluster.kill(&[SEED]).await;
        Ok(vec![peer])
    });
}

/// The missing peer may be the only one that knows the group.
#[test]
#[ignore = "slow; runs in the long tier"]
fn create_ends_the_wait_for_one_of_three_peers_after_the_others_have_lost_their_state() {
    assert_create_ends_wait(async |cluster| {
        let peers = ["a", WAITER, OPERATOR];
        let mut options = NodeOptions {
            key: KeySource::Configured,
            ..NodeOptions::default()
        };
        cluster.start(&peers, &options).await;
        options.bootstrap = cluster.listing(&peers).bootstrap;
        let peer = cluster.id("a");
        cluster.kill(&peers).await;
        cluster.start(&peers[1..], &options).await;
        Ok(vec![peer])
    });
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn a_killed_voter_prevents_create_at_first_and_its_successor_ends_the_wait() {
    ManualCluster::run(2, async |cluster| {
        kill_only_member(cluster).await?;
        let map = cluster.open(WAITER, "map").await?;
        sleep(30 * SECOND).await;
        let refusal = create(cluster, &map).await.map_err(|error| error.kind());
        assert_eq!(refusal, Err(ErrorKind::AlreadyExists));
        assert!(timeout(60 * SECOND, map.when().online()).await.is_none());
        cluster.start(&["a"], &cluster.listing(&[SEED])).await;
        cluster.share(&["a", WAITER], "map").await?;
        Ok(())
    });
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn a_shutdown_of_the_survivors_ends_the_wait_for_killed_seats() {
    ManualCluster::run(3, async |cluster| {
        kill_two_seats(cluster).await;
        cluster.start(&["a", "b"], &NodeOptions::unnamed()).await;
        let map = cluster.open("a", "map").await?;
        assert!(timeout(80 * SECOND, map.when().online()).await.is_none());
        cluster.stop(&HOSTS[2..5]).await;
        cluster.share(&["a", "b"], "map").await?;
        Ok(())
    });
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn recover_after_ends_a_wait_but_not_within_a_minute() {
    ManualCluster::run(4, async |cluster| {
        kill_only_member(cluster).await?;
        let consensus = ConsensusConfig::default().with_recover_after(2 * SECOND);
        let config = CollectionConfig::default().with_consensus_config(consensus);
        let map = cluster.open_with(WAITER, "map", config).await?;
        assert!(timeout(59 * SECOND, map.when().online()).await.is_none());
        Ok(write(&map, WAITER).await?)
    });
}
