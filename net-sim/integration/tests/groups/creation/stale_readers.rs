//! Tests that a reader never displaces an in-memory group that was created again without it.

use std::cell::RefCell;
use std::rc::Rc;

use smalti_base::id::PeerId;
use smalti_core::Error;
use smalti_core::admin::Operation;
use smalti_core::collections::{CollectionConfig, Map, MapReader};
use smalti_core::groups::{ConsensusConfig, Unavailable, Waiting};
use smalti_core::internal::OperationRefused;
use smalti_sim::{AppResult, sleep, timeout};

use super::cluster::{HostMap, ManualCluster, SECOND, SEED, soon, until, write};
use crate::log::warnings;

/// The only voter of the earlier generation.
const VOTER: &str = "a";
/// The creator of the new generation.
const CREATOR: &str = "b";
const READER: &str = "c";
const OPERATOR: &str = "d";

/// The reason why the group is created again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RecreationCause {
    VoterStopped,
    Operator,
    RecoverAfter,
}

/// A new, empty generation, and a partitioned reader that has the key [`VOTER`].
struct StaleReader {
    reader: MapReader<String, ()>,
    creator: HostMap,
    voter: PeerId,
}

impl StaleReader {
    async fn new(cluster: &ManualCluster, cause: RecreationCause) -> Result<Self, Error> {
        let options = cluster.start_seed().await;
        cluster
            .start(&[VOTER, CREATOR, READER, OPERATOR], &options)
            .await;
        let _earlier = cluster.share(&[VOTER], "map").await?;
        let voter = cluster.id(VOTER);
        let reader = Map::builder(&cluster.node(READER), "map").reader().await?;
        soon(reader.when().online()).await?;
        cluster
            .control()
            .partition(READER, [SEED, VOTER, CREATOR, OPERATOR]);
        sleep(10 * SECOND).await;
        match cause {
            RecreationCause::VoterStopped => cluster.stop(&[VOTER]).await,
            _ => cluster.kill(&[VOTER]).await,
        }
        let mut config = CollectionConfig::default();
        if cause == RecreationCause::RecoverAfter {
            let consensus = ConsensusConfig::default().with_recover_after(10 * SECOND);
            config = config.with_consensus_config(consensus);
        }
        let creator = cluster.open_with(CREATOR, "map", config).await?;
        timeout(100 * SECOND, creator.when().online()).await;
        if cause == RecreationCause::Operator {
            operate(cluster, CREATOR, &creator, Operation::Create).await?;
        }
        soon(creator.when().online()).await?;
        Ok(Self {
            reader,
            creator,
            voter,
        })
    }

    /// Restarts the voter, which proves to the reader that the earlier generation has ended.
    async fn restart_voter(cluster: &ManualCluster) -> Result<HostMap, Error> {
        cluster.start(&[VOTER], &cluster.listing(&[SEED])).await;
        let successor = cluster.open(VOTER, "map").await?;
        soon(successor.when().online()).await?;
        Ok(successor)
    }

    /// Checks that the reader's handle continues in the new generation, which has never changed.
    async fn assert_reader_joins(&self) -> AppResult {
        write(&self.creator, CREATOR).await?;
        until(|| self.reader.get(CREATOR).is_some()).await;
        assert!(self.reader.get(VOTER).is_none());
        assert_eq!(self.creator.status().generation_changes, 0);
        let change = self
            .reader
            .take_generation_changes()
            .pop()
            .ok_or("no change")?;
        let discarded = change.contents::<Map<String, ()>>()?.ok_or("no state")?;
        assert!(discarded.get(VOTER).is_some());
        Ok(())
    }
}

async fn operate(
    cluster: &ManualCluster,
    host: &str,
    map: &HostMap,
    operation: Operation,
) -> Result<(), Error> {
    let credentials = CollectionConfig::default().credentials("map", map.group_id());
    let operator = cluster.node(OPERATOR);
    let admin = operator.admin();
    admin
        .operate(cluster.id(host), credentials, operation)
        .await
}

fn assert_reader_with_proof_joins(cause: RecreationCause) {
    ManualCluster::run(1, async move |cluster| {
        let stale = StaleReader::new(cluster, cause).await?;
        let _successor = StaleReader::restart_voter(cluster).await?;
        write(&stale.creator, CREATOR).await?;
        cluster.control().repair_all();
        stale.assert_reader_joins().await
    });
}

fn assert_reported_command_ends_wait(cause: RecreationCause) {
    let reported = Rc::new(RefCell::new(String::new()));
    let text = reported.clone();
    let test = async move |cluster: &ManualCluster| -> AppResult {
        let stale = StaleReader::new(cluster, cause).await?;
        write(&stale.creator, CREATOR).await?;
        cluster.control().repair_all();
        until(|| stale.reader.status().waiting.is_some()).await;
        sleep(15 * SECOND).await;
        assert!(stale.reader.get(VOTER).is_some());

        let reason = stale.reader.status().waiting.ok_or("the wait has ended")?;
        text.replace(reason.to_string());
        let Waiting::CreatedAgain {
            generation,
            missing,
            ..
        } = reason
        else {
            panic!("{reason}");
        };
        assert_eq!(Some(generation), stale.creator.status().generation);
        let command = format!("`smalti group resolve GROUP --keep {generation}`");
        for part in [stale.voter.short(), command] {
            assert!(text.borrow().contains(&part), "{part} is not in: {text:?}");
        }
        text.replace_with(|it| it.replace("GROUP", &stale.creator.group_id().to_string()));
        let operator = cluster.node(OPERATOR);
        let inspection = operator.admin().inspect(cluster.id(READER)).await?;
        let expected = Unavailable::CreatedAgain {
            generation,
            has_writes: true,
            missing,
        };
        assert_eq!(inspection.groups[0].unavailable, Some(expected));

        let refused = operate(cluster, READER, &stale.creator, Operation::Recover).await;
        let refused = refused.err().ok_or("the recovery is accepted")?;
        assert_eq!(refused.downcast_ref(), Some(&OperationRefused::InConflict));
        operate(
            cluster,
            READER,
            &stale.creator,
            Operation::Resolve(generation),
        )
        .await?;
        stale.assert_reader_joins().await
    };
    let log = warnings(|| ManualCluster::run(1, test));
    assert!(log.contains(&*reported.borrow()), "{log}");
    assert!(!log.contains("smalti group recover"), "{log}");
}

#[test]
fn a_reader_with_proof_joins_the_new_generation() {
    assert_reader_with_proof_joins(RecreationCause::VoterStopped);
}

#[test]
fn a_reader_without_proof_reports_the_command_that_ends_its_wait() {
    assert_reported_command_ends_wait(RecreationCause::Operator);
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn a_reader_yields_regardless_of_how_the_group_was_created_again() {
    assert_reader_with_proof_joins(RecreationCause::Operator);
    assert_reader_with_proof_joins(RecreationCause::RecoverAfter);
    assert_reported_command_ends_wait(RecreationCause::VoterStopped);
    assert_reported_command_ends_wait(RecreationCause::RecoverAfter);
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn a_reader_can_discard_its_own_stale_copy() {
    ManualCluster::run(1, async |cluster| {
        let stale = StaleReader::new(cluster, RecreationCause::VoterStopped).await?;
        cluster.control().repair_all();
        until(|| stale.reader.status().waiting.is_some()).await;
        let own = stale.reader.status().generation.ok_or("no generation")?;
        assert!(stale.reader.resolve(own).is_err());
        stale
            .reader
            .resolve(stale.creator.status().generation.ok_or("no generation")?)?;
        stale.assert_reader_joins().await
    });
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn a_reader_with_proof_restores_its_copy_if_the_new_generation_has_no_writes() {
    ManualCluster::run(1, async |cluster| {
        let stale = StaleReader::new(cluster, RecreationCause::VoterStopped).await?;
        let _successor = StaleReader::restart_voter(cluster).await?;
        cluster.control().repair_all();
        until(|| stale.creator.get(VOTER).is_some()).await;
        write(&stale.creator, CREATOR).await?;
        until(|| stale.reader.get(CREATOR).is_some()).await;
        Ok(())
    });
}
