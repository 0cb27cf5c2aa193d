//! Runs the durable groups that the node stores, but that its application has not opened.
//!
//! Such a group still counts this node as a voter. If the node stayed away, a rollback to a version
//! of the application that lacks the group would cost the group its quorum.

use std::collections::BTreeMap;
use std::sync::Arc;

use smalti_base::error::{Error, ErrorKind};
use smalti_base::id::GroupId;
use smalti_base::time::Duration;
use smalti_consensus::config::Storage;
use smalti_consensus::driver::Input;
use smalti_consensus::keys::{GroupKey, WriteKey, WriteVerifier};

use super::options::{JoinOptions, LocalReplica};
use super::stored::{DormantGroup, GroupDescriptor};
use super::table::MemberTable;
use crate::groups::member::feature::InactiveFeature;
use crate::groups::member::inbox::Event;
use crate::groups::state::passive::PassiveState;
use crate::groups::supervisor::Joiner;

/// The time that the application has to open a group before the node starts a passive member.
/// Without the delay, the node would load most groups twice.
const PASSIVE_DELAY: Duration = Duration::from_millis(500);

/// Starts a passive member for each stored group that has no member. Apart from the start of the
/// node, this is necessary if a join has stopped a member and has then failed.
pub(in crate::groups) async fn resume_stored_groups(table: MemberTable) {
    let node = table.context();
    let mut ended = table.watch_ended_members();
    let mut reported = BTreeMap::new();
    loop {
        node.tasks
            .sleep(PASSIVE_DELAY, "resume stored groups")
            .await;
        let dormant = table.dormant_groups();
        for (group, DormantGroup { name, reason }) in &dormant {
            if !reported.contains_key(group) && !node.shutdown.is_cancelled() {
                tracing::warn!(
                    group = %name,
                    reason,
                    "stored group is not running until the application opens it"
                );
            }
        }
        reported = dormant;
        // Liveness: the group still counts this node as a voter, and a disk can recover.
        let failed = table.lock().stored.disk_failures();
        for group in table.groups_to_resume().into_iter().chain(failed) {
            resume(&table, group).await;
        }
        if node.shutdown.is_cancelled() {
            return;
        }
        // A failed start also ends a member. This task owns the sender too, so the call cannot
        // fail.
        let _ = ended.changed().await;
    }
}

/// Starts the passive member of a stored group, and records the result.
async fn resume(table: &MemberTable, group: GroupId) {
    // The descriptor may have changed while the previous member was starting.
    let descriptor = table.lock().stored.get(group).cloned();
    let joined = match descriptor {
        Some(Ok(it)) if it.dormancy().is_none() => join(table, it).await,
        Some(Err(error)) => Err(Error::new(ErrorKind::Incompatible, error)),
        _ => Ok(()),
    };
    let is_failure =
        |it: &Error| !matches!(it.kind(), ErrorKind::AlreadyExists | ErrorKind::Stopped);
    let Some(error) = joined.err().filter(is_failure) else {
        return table.lock().stored.clear_failure(group);
    };
    if table.lock().stored.record_failure(group, error.kind()) {
        tracing::error!(group = %group.short(), %error, "failed to start a stored group");
        table.0.members_changed.send_replace(());
    }
}

async fn join(table: &MemberTable, stored: GroupDescriptor) -> Result<(), Error> {
    let defaults = JoinOptions::new(table.clone(), GroupKey::from_bytes(stored.key));
    let mut config = defaults
        .config
        .with_max_voters(stored.max_voters)
        .with_min_voters(stored.min_voters);
    // The node's default is meant for in-memory groups, and must not cost this group a voter.
    config.recover_after = None;
    let options = JoinOptions {
        name: Some(stored.name.into()),
        write_key: stored.write_key.map(WriteKey::from_bytes),
        write_verifier: stored.write_verifier.map(WriteVerifier::from_bytes),
        persists_write_key: stored.write_key.is_some(),
        joiner: Joiner::Store,
        config,
        requested_storage: Some(Storage::Durable),
        join_only: true,
        ..defaults
    };
    let signature = stored.signature;
    let replica = LocalReplica {
        state: Box::new(PassiveState { signature }),
        preference: Some(stored.preference),
        version: 0,
        contents: None,
        feature: Arc::new(InactiveFeature::default()),
    };
    let joined = options.join(replica).await?;
    if stored.is_deleted {
        joined.member.inbox.send(Event::Input(Input::RewriteRecord));
    }
    Ok(())
}
