//! Taking and restoring backups of a group's state.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, GroupId, UniqueId};
use smalti_base::time::WallTime;
use smalti_base::{text, wire};
use smalti_consensus::creation::GroupInput;
use smalti_consensus::{
    Outcome, Rejection, Replaced, ReplicatedState as _, RestoreError, RestoreOutcome, RestoreStep,
    Version,
};

use crate::groups::api::error::{CommandError, QueryError, Stopped};
use crate::groups::api::registry::Groups;
use crate::groups::worker::calls::Outcomes;
use crate::groups::worker::inbox::Event;
use crate::groups::worker::query::{Consistency, QueryState};
use crate::runtime::{oneshot, run_blocking};

/// The prefix of a backup file.
const MAGIC: &[u8] = b"smalti backup 3\n";

/// The length of a digest, in bytes.
const DIGEST_LEN: usize = 32;

/// The approximate size of a chunk of the state, in bytes.
const CHUNK_LEN: usize = 64 << 10;

/// The maximum number of state bytes in one restore command.
const PART_LEN: usize = 256 << 10;

/// The maximum number of restore commands in flight.
const PARTS_IN_FLIGHT_MAX: usize = 16;

/// A point-in-time copy of a group's state, taken with [`Groups::backup`].
///
/// # Examples
/// ```no_run
/// # async fn example(
/// #     network: smalti::Network,
/// #     group: smalti::Group,
/// # ) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::groups::Backup;
///
/// let backup = network.groups().backup(group.id()).await?;
/// let bytes = backup.to_bytes();
/// assert_eq!(Backup::from_bytes(&bytes)?, backup);
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Backup {
    header: BackupHeader,
    state: Vec<Bytes>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct BackupHeader {
    group: GroupId,
    #[serde(deserialize_with = "text::deserialize")]
    name: Box<str>,
    machine: UniqueId,
    version: Version,
    taken: WallTime,
    /// The timers and the offset of the next event.
    effects: Bytes,
}

impl Backup {
    /// Creates a backup from the chunks of a group's frozen state.
    pub(in crate::groups) fn new(
        (group, name): (GroupId, &str),
        machine: UniqueId,
        taken: WallTime,
        Replaced {
            version,
            effects,
            state,
        }: Replaced,
    ) -> Self {
        let header = BackupHeader {
            group,
            name: name.into(),
            machine,
            version,
            taken,
            effects,
        };
        Self { header, state }
    }

    /// Returns the name under which a node stores this backup in its data directory.
    pub(in crate::groups) fn file_name(&self) -> String {
        let Version { generation, index } = self.header.version;
        format!("{}-{generation}-{index}.backup", self.header.group.short())
    }

    /// Returns the id of the group that was backed up.
    #[must_use]
    pub const fn group(&self) -> GroupId {
        self.header.group
    }

    /// Returns the name of the group on the node that took the backup.
    #[must_use]
    pub const fn name(&self) -> &str {
        &self.header.name
    }

    /// Returns the version of the last log entry that the backup includes.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.header.version
    }

    /// Returns the time at which the backup was taken, according to the node's clock.
    #[must_use]
    pub const fn created_at(&self) -> WallTime {
        self.header.taken
    }

    /// Returns whether the group had emitted events, such as the messages of a log. **A backup does
    /// not contain these events.**
    #[must_use]
    pub fn omits_events(&self) -> bool {
        smalti_consensus::emitted_events(&self.header.effects).is_ok_and(|count| count > 0)
    }

    /// Encodes the backup in its file format.
    ///
    /// # Panics
    /// This method does not panic, because names and byte strings can always be encoded.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let encoded = wire::encode(&(&self.header, &self.state));
        let encoded = encoded.expect("names and byte strings can always be encoded");
        let digest = Digest::of("smalti backup", &[&encoded]);
        Bytes::from([MAGIC, &encoded, digest.as_bytes()].concat())
    }

    /// Decodes a backup that was encoded with [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// - [`InvalidBackup::NotABackup`] if the bytes are not a backup, or have the format of a later
    ///   version.
    /// - [`InvalidBackup::Corrupt`] if the backup is corrupt or truncated.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::groups::Backup;
    ///
    /// let backup = Backup::from_bytes(&std::fs::read("prices.backup")?)?;
    /// println!("group {} at {}", backup.name(), backup.version());
    /// # Ok(()) }
    /// ```
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, InvalidBackup> {
        let rest = bytes.strip_prefix(MAGIC).ok_or(InvalidBackup::NotABackup)?;
        let len = rest.len().checked_sub(DIGEST_LEN);
        let (encoded, digest) = rest.split_at(len.ok_or(InvalidBackup::Corrupt)?);
        if Digest::of("smalti backup", &[encoded]).as_bytes() != digest {
            return Err(InvalidBackup::Corrupt);
        }
        let (header, state) = wire::decode(encoded).map_err(|_| InvalidBackup::Corrupt)?;
        Ok(Self { header, state })
    }
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let len: usize = self.state.iter().map(Bytes::len).sum();
        f.debug_struct("Backup")
            .field("header", &self.header)
            .field("len", &len)
            .finish_non_exhaustive()
    }
}

/// The error returned if bytes are not a valid backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidBackup {
    /// The bytes are not a backup, or were written in the format of another version of Smalti.
    #[error("not a backup, or written by another version of Smalti")]
    NotABackup,
    /// The backup is corrupt or truncated.
    #[error("the backup is corrupt or truncated; use another backup")]
    Corrupt,
    /// The backup exceeds the maximum of 4 GiB for transfers between nodes.
    #[error(
        "the backup exceeds the maximum of 4 GiB; call Groups::backup and Groups::restore in the \
         application instead"
    )]
    TooLong,
}

/// The error returned if a backup cannot be taken or restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The node is not a member of the group, or the group has stopped on the node.
    #[error("the node is not a member of the group, or the group has stopped on it")]
    NotAMember,
    /// The node is a read-only member.
    #[error("the node is a read-only member of the group; use a writer instead")]
    ReadOnly,
    /// The group is currently unavailable. Nothing was changed.
    #[error("the group is unavailable, and nothing was changed: {0}")]
    Unavailable(#[serde(deserialize_with = "text::deserialize")] String),
    /// The backup was taken from a group with a different state machine. Nothing was changed.
    #[error("the backup was taken from a group with a different state machine")]
    StateMachineMismatch,
    /// The state in the backup cannot be decoded. Nothing was changed.
    #[error("failed to decode the state in the backup: {0}")]
    Undecodable(#[serde(deserialize_with = "text::deserialize")] String),
    /// Another restore was in progress, or the node was partitioned for too long. Nothing was
    /// changed.
    #[error("the restore was interrupted, and nothing was changed; try again")]
    Interrupted,
    /// The outcome is unknown. The backup may have been restored.
    #[error("the outcome of the restore is unknown; check the group's state before you retry")]
    Unknown,
}

impl From<QueryError> for BackupError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Stopped(_) => Self::NotAMember,
            error => Self::Unavailable(error.to_string()),
        }
    }
}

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

    #[test]
    fn corrupt_or_truncated_backup_is_rejected() {
        let version = Version {
            generation: smalti_consensus::Generation(Digest::from_bytes([1; 32])),
            index: smalti_consensus::Index(7),
        };
        let header = BackupHeader {
            effects: Bytes::new(),
            group: GroupId::from("prices"),
            name: "prices".into(),
            machine: UniqueId::from("prices"),
            version,
            taken: WallTime::from_micros(1),
        };
        let state = vec![Bytes::from_static(b"state")];
        let bytes = Backup { header, state }.to_bytes();
        assert!(Backup::from_bytes(&bytes).is_ok());
        for at in 0..bytes.len() {
            let mut other = bytes.to_vec();
            other[at] ^= 1;
            assert!(Backup::from_bytes(&other).is_err(), "byte {at}");
            assert!(Backup::from_bytes(&bytes[..at]).is_err(), "{at} bytes");
        }
    }
}
