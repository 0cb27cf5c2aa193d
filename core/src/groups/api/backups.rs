//! Takes and restores backups of a group's state.

use std::collections::VecDeque;
use std::sync::Arc;

use smalti_base::id::{Digest, GroupId};
use smalti_base::{text, wire};
use smalti_consensus::creation::GroupInput;
use smalti_consensus::{
    Outcome, Rejection, Replaced, ReplicatedState as _, RestoreError, RestoreOutcome, RestoreStep,
    Version,
};

use super::registry::Groups;
use crate::groups::admin::backup::{Backup, BackupError};
use crate::groups::error::{CommandError, QueryError, Stopped};
use crate::groups::worker::calls::Outcomes;
use crate::groups::worker::inbox::Event;
use crate::groups::worker::query::{Consistency, QueryState};
use crate::runtime::{oneshot, run_blocking};

/// The approximate size of a chunk of the state, in bytes.
const CHUNK_LEN: usize = 64 << 10;

/// The maximum number of state bytes in one restore command.
const PART_LEN: usize = 256 << 10;

/// The maximum number of restore commands in flight.
const PARTS_IN_FLIGHT_MAX: usize = 16;

impl Groups {
    /// Takes a backup of a group that this node has joined, which may be the group of a collection.
    ///
    /// The backup includes all writes that were acknowledged before the call. The group remains
    /// available while the backup is taken.
    ///
    /// # Errors
    /// - [`BackupError::NotAMember`] if this node is not a member, or the group has stopped on it.
    /// - [`BackupError::Unavailable`] if a linearizable read fails, for example without a quorum.
    /// - [`BackupError::Undecodable`] if the snapshot of the state cannot be decoded again.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     network: smalti::Network,
    /// #     group: smalti::Group,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// let backup = network.groups().backup(group.id()).await?;
    /// std::fs::write("prices.backup", backup.to_bytes())?;
    /// # Ok(()) }
    /// ```
    pub async fn backup(&self, group: GroupId) -> Result<Backup, BackupError> {
        let taken = self.0.tasks.runtime().wall();
        // A sealed generation rejects strong reads, but its state no longer changes.
        let consistency = match self.status_and_access(group) {
            Some((status, _)) if status.is_sealed() => Consistency::Weak,
            _ => Consistency::Strong,
        };
        let (name, frozen) = self
            .read_state(group, consistency, |ours| {
                let (state, effects) = (ours.state, ours.machine.encode_effects());
                Ok((state.signature(), state.freeze(), ours.version, effects))
            })
            .await?;
        let (machine, frozen, version, effects) = frozen;
        let chunks = run_blocking(&**self.0.tasks.runtime(), "take a backup", move || {
            frozen.to_chunks(CHUNK_LEN)
        });
        let unreadable = || BackupError::Undecodable("see the node's log for the cause".to_owned());
        let state = Replaced {
            effects,
            state: chunks.await.flatten().ok_or_else(unreadable)?,
            version: version.ok_or(BackupError::NotAMember)?,
        };
        Ok(Backup::new((group, &name), machine, taken, state))
    }

    /// Waits until this node has applied all writes that `group` has acknowledged, and returns
    /// whether that has succeeded.
    pub(in crate::groups) async fn catch_up(&self, group: GroupId) -> bool {
        let read = self.read_state(group, Consistency::Strong, |_| Ok(()));
        read.await.is_ok()
    }

    /// Replaces the state of a group that this node has joined with a backup, and returns the
    /// version at which the backup was restored.
    ///
    /// All members restore the backup at the same log index, and later commands see its state.
    /// **Writes since the backup was taken are lost**, unless another backup contains them. The
    /// backup may come from another group with the same state machine.
    ///
    /// If the node is waiting for a group that no longer exists, the restore
    /// [creates](Self::create) the group. No member becomes ready before the backup is in place.
    ///
    /// The members of a durable group first write their current state to a `.backup` file in their
    /// data directories.
    ///
    /// # Errors
    /// After [`BackupError::Unknown`], the backup may have been restored. The other errors leave
    /// the state unchanged:
    /// - [`BackupError::NotAMember`] or [`BackupError::ReadOnly`] if this node is not a writer.
    /// - [`BackupError::StateMachineMismatch`] or [`BackupError::Undecodable`] if the backup does
    ///   not match the group's state machine.
    /// - [`BackupError::Unavailable`] or [`BackupError::Interrupted`] if the group did not commit
    ///   all parts of the backup, or if a voter lacks the version that the backup requires.
    ///
    /// # Cancel safety
    /// If the future is dropped, the backup may still be restored.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     network: smalti::Network,
    /// #     group: smalti::Group,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::groups::Backup;
    ///
    /// let backup = Backup::from_bytes(&std::fs::read("prices.backup")?)?;
    /// network.groups().restore(group.id(), &backup).await?;
    /// # Ok(()) }
    /// ```
    pub async fn restore(&self, group: GroupId, backup: &Backup) -> Result<Version, BackupError> {
        let (_, may_write) = self
            .status_and_access(group)
            .ok_or(BackupError::NotAMember)?;
        if !may_write {
            return Err(BackupError::ReadOnly);
        }
        let (machine, state) = (backup.header.machine, backup.state.clone());
        // Validate locally first, because members that cannot decode the backup would stop.
        self.read_state(group, Consistency::Weak, move |ours| {
            if ours.state.signature() != machine {
                return Err(BackupError::StateMachineMismatch);
            }
            let required = ours
                .state
                .check_backup(&state)
                .map_err(|RestoreError(reason)| BackupError::Undecodable(text::escape(&reason)))?;
            CommandError::check_version(ours.machine.version_limit(), required)
                .map_err(|error| BackupError::Unavailable(error.to_string()))
        })
        .await?;
        // Create the group if it does not exist. If it exists, the creation fails harmlessly, and
        // the restore commands below wait until the node has joined the group.
        let _ = self.force_creation(group, true);
        let bytes = RestoreStep::encode_state(&backup.header.effects, &backup.state);
        let mut guard = RestoreGuard(Some((self, group)));
        let mut in_flight = VecDeque::new();
        for start in (0..bytes.len()).step_by(PART_LEN) {
            if in_flight.len() == PARTS_IN_FLIGHT_MAX {
                self.taken(in_flight.pop_front()).await?;
            }
            let part = RestoreStep::Part {
                after: start as u64,
                bytes: bytes.slice(start..bytes.len().min(start + PART_LEN)),
            };
            in_flight.push_back(self.send(group, &part)?);
        }
        while let Some(part) = in_flight.pop_front() {
            self.taken(Some(part)).await?;
        }
        let digest = RestoreStep::digest(&bytes);
        let put = self.send(group, &RestoreStep::Commit { digest })?;
        guard.0 = None;
        let version = outcome(put.await.unwrap_or_default())?;
        self.0.creation.send(group, GroupInput::Restored);
        Ok(version)
    }

    /// Waits until the group has applied a part.
    async fn taken(
        &self,
        part: Option<oneshot::ReplyReceiver<Outcomes>>,
    ) -> Result<(), BackupError> {
        let Some(part) = part else { return Ok(()) };
        match outcome(part.await.unwrap_or_default()) {
            Ok(_) => Ok(()),
            // The restore has certainly not taken effect, because only the final commit step
            // changes the state.
            Err(BackupError::Unknown) => Err(BackupError::Interrupted),
            Err(error) => Err(error),
        }
    }

    fn send(
        &self,
        group: GroupId,
        step: &RestoreStep,
    ) -> Result<oneshot::ReplyReceiver<Outcomes>, BackupError> {
        let (reply, outcomes) = oneshot::channel();
        let event = Event::Execute {
            term: None,
            commands: step.command(),
            // Few steps are in flight, so they are not charged to the application's command budget.
            cost: 0,
            reply,
            sent: self.0.tasks.runtime().now(),
        };
        match self.send_event(group, event) {
            Some(_) => Ok(outcomes),
            None => Err(BackupError::NotAMember),
        }
    }

    /// Runs `read` on the group's state, and returns the group's name with the result.
    async fn read_state<R: Send + 'static>(
        &self,
        group: GroupId,
        consistency: Consistency,
        read: impl FnOnce(QueryState<'_>) -> Result<R, BackupError> + Send + 'static,
    ) -> Result<(Arc<str>, R), BackupError> {
        let (reply, answer) = oneshot::channel();
        let query = Box::new(move |state: Result<QueryState<'_>, QueryError>| {
            // The caller may have dropped its future.
            let _ = reply.send(state.map_err(BackupError::from).and_then(read));
        });
        let name = self.send_event(group, Event::Query { query, consistency });
        let name = name.ok_or(BackupError::NotAMember)?;
        let answer = answer.await;
        let answer = answer.unwrap_or_else(|_| Err(QueryError::Stopped(Stopped::ShutDown).into()));
        Ok((name, answer?))
    }
}

/// A guard for a restore in progress. Dropping it makes the members discard the parts of the backup
/// that they have received.
struct RestoreGuard<'a>(Option<(&'a Groups, GroupId)>);

impl Drop for RestoreGuard<'_> {
    fn drop(&mut self) {
        if let Some((groups, group)) = self.0.take() {
            // Send a commit step with a digest that matches no state, so that the members discard
            // the parts of the backup. If the node has left the group, the step cannot be sent. In
            // that case, the members discard the parts when the node's session ends.
            let digest = Digest::from_bytes([0; 32]);
            drop(groups.send(group, &RestoreStep::Commit { digest }));
        }
    }
}

/// Returns the result of one restore step.
fn outcome(outcomes: Outcomes) -> Result<Version, BackupError> {
    let mut result = Err(BackupError::Unknown);
    outcomes.for_each_result(1, |ended| {
        result = match ended {
            Some(Ok((version, output))) => match wire::decode(output) {
                Ok(RestoreOutcome::Done) => Ok(version),
                Ok(RestoreOutcome::Interrupted) => Err(BackupError::Interrupted),
                Ok(RestoreOutcome::Refused(reason)) => Err(BackupError::Undecodable(reason)),
                Err(_) => Err(BackupError::Unknown),
            },
            Some(Err(Outcome::Cancelled)) => {
                Err(BackupError::Unavailable("the command timed out".to_owned()))
            }
            Some(Err(Outcome::Rejected(Rejection::Conflict(conflict)))) => {
                Err(BackupError::Unavailable(conflict.to_string()))
            }
            Some(Err(Outcome::Rejected(_) | Outcome::Discarded { .. })) => {
                Err(BackupError::Interrupted)
            }
            _ => Err(BackupError::Unknown),
        };
    });
    result
}

#[cfg(test)]
mod tests {
    use smalti_base::id::StoreId;

    use super::*;
    use crate::collections::{Map, MapChange, Set};
    use crate::network::isolated_runtime::IsolatedRuntime;

    #[test]
    fn backup_round_trips_through_bytes_and_restores() {
        let runtime = Arc::new(IsolatedRuntime::default());
        let network = runtime.node();
        let groups = network.groups();
        let prices = Map::<String, u64>::builder(&network, StoreId::from("prices")).online_writer();
        let prices = runtime.run(prices).unwrap();
        let insert = |key: &str, price| {
            let inserted = prices.insert(key.to_owned(), price);
            runtime.run(inserted).unwrap();
        };
        insert("bread", 3);
        let [group] = groups.joined()[..] else {
            panic!("expected exactly one group");
        };
        let taken = runtime.run(groups.backup(group)).unwrap();
        insert("bread", 4);
        insert("wine", 9);
        let mut changes = prices.changes(None);
        let last = MapChange::Inserted("wine".to_owned(), 9);
        while !runtime
            .run(changes.next())
            .unwrap()
            .unwrap()
            .changes
            .contains(&last)
        {}

        let backup = Backup::from_bytes(&taken.to_bytes()).unwrap();
        assert_eq!(backup, taken);
        let restored = runtime.run(groups.restore(group, &backup)).unwrap();
        assert_eq!(prices.get("bread"), Some(3));
        assert_eq!(prices.get("wine"), None);
        let lagged = runtime.run(changes.next()).unwrap().unwrap_err();
        assert_eq!(lagged.view.version(), Some(restored));
        insert("wine", 8);
        assert!(runtime.run(changes.next()).unwrap().is_ok());

        let words = Set::<String>::builder(&network, StoreId::from("words")).online_writer();
        let words = runtime.run(words).unwrap();
        let other = groups.joined().into_iter().find(|it| *it != group).unwrap();
        let refused = runtime.run(groups.restore(other, &backup));
        assert_eq!(refused, Err(BackupError::StateMachineMismatch));
        // A collection of the same kind, but with different element types.
        let names =
            Map::<String, String>::builder(&network, StoreId::from("names")).online_writer();
        let names = runtime.run(names).unwrap();
        let known = [group, other];
        let other = groups.joined().into_iter().find(|it| !known.contains(it));
        let refused = runtime.run(groups.restore(other.unwrap(), &backup));
        assert!(
            matches!(refused, Err(BackupError::Undecodable(_))),
            "{refused:?}"
        );
        assert!(words.is_empty() && names.is_empty());
    }
}
