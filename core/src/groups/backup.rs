//! Backups: the state of a group outside the group, and how it comes back.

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
    FrozenState, Outcome, Rejection, Replaced, RestoreError, RestoreOutcome, RestoreStep,
    StateMachine as _, Version,
};
use tokio::sync::oneshot;

use super::calls::Outcomes;
use super::error::{QueryError, Stopped};
use super::inbox::Event;
use super::query::{Consistency, State};
use super::registry::Groups;
use crate::runtime::run_blocking;

/// A file that holds a backup begins so.
const MAGIC: &[u8] = b"smalti backup 1\n";

/// Bytes of a digest.
const DIGEST_LEN: usize = 32;

/// So many bytes are in one chunk of the state, about.
const CHUNK_LEN: usize = 64 << 10;

/// So many bytes of a state go in one command.
const PART_LEN: usize = 256 << 10;

/// So many of them are on their way.
const PARTS_UNDER_WAY: usize = 16;

/// The state of a group at one moment, outside the group. See [`Groups::backup`].
#[derive(Clone, PartialEq, Eq)]
pub struct Backup {
    about: About,
    state: Vec<Bytes>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct About {
    group: GroupId,
    #[serde(deserialize_with = "text::deserialize")]
    name: Box<str>,
    machine: UniqueId,
    version: Version,
    taken: WallTime,
}

impl Backup {
    /// Creates a backup from the chunks of a group's frozen state.
    pub(super) fn new(
        (group, name): (GroupId, &str),
        machine: UniqueId,
        taken: WallTime,
        Replaced { version, mut state }: Replaced,
    ) -> Self {
        // The first chunk holds the command schemas of this log, which mean nothing in another.
        state.drain(..1.min(state.len()));
        let about = About {
            group,
            name: name.into(),
            machine,
            version,
            taken,
        };
        Self { about, state }
    }

    /// Returns the name under which a node stores this backup in its data directory.
    pub(super) fn file_name(&self) -> String {
        let Version { generation, index } = self.about.version;
        format!("{}-{generation}-{index}.backup", self.about.group.short())
    }

    /// The group that it is of.
    #[must_use]
    pub const fn group(&self) -> GroupId {
        self.about.group
    }

    /// The name of that group on the node that has taken it.
    #[must_use]
    pub const fn name(&self) -> &str {
        &self.about.name
    }

    /// The last entry that its state includes.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.about.version
    }

    /// When it was taken, by the clock of the node.
    #[must_use]
    pub const fn created_at(&self) -> WallTime {
        self.about.taken
    }

    /// The bytes of a file that holds it. Later versions of Smalti can read it too.
    ///
    /// # Panics
    /// Never: names and byte strings can always be encoded.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let encoded = wire::encode(&(&self.about, &self.state));
        let encoded = encoded.expect("names and byte strings can always be encoded");
        let digest = Digest::of("smalti backup", &[&encoded]);
        Bytes::from([MAGIC, &encoded, digest.as_bytes()].concat())
    }

    /// The backup that a file holds.
    ///
    /// # Errors
    /// [`InvalidBackup`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, InvalidBackup> {
        let rest = bytes.strip_prefix(MAGIC).ok_or(InvalidBackup::Other)?;
        let len = rest.len().checked_sub(DIGEST_LEN);
        let (encoded, digest) = rest.split_at(len.ok_or(InvalidBackup::Damaged)?);
        if Digest::of("smalti backup", &[encoded]).as_bytes() != digest {
            return Err(InvalidBackup::Damaged);
        }
        let (about, state) = wire::decode(encoded).map_err(|_| InvalidBackup::Damaged)?;
        Ok(Self { about, state })
    }
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let len: usize = self.state.iter().map(Bytes::len).sum();
        f.debug_struct("Backup")
            .field("about", &self.about)
            .field("len", &len)
            .finish_non_exhaustive()
    }
}

/// Bytes that hold no backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidBackup {
    /// They are something else.
    #[error("it is no backup, or one of a later version of Smalti")]
    Other,
    /// They were one, and some are missing or others.
    #[error("it is damaged or truncated; use another backup")]
    Damaged,
    /// They are more than a node takes from another.
    #[error("it is longer than 4 GiB: take and restore it by Groups::backup in a program")]
    TooLong,
}

/// A backup was not taken, or not put back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The node is not in the group.
    #[error("the node is not in the group, or the group has stopped there")]
    NotAMember,
    /// The node may only read.
    #[error("the node may only read the group: tell a node that writes to it")]
    ReadOnly,
    /// The group does not answer now. Nothing was changed.
    #[error("the group cannot be asked now, and nothing was changed: {0}")]
    Unavailable(#[serde(deserialize_with = "text::deserialize")] String),
    /// The backup is of a group with another state machine. Nothing was changed.
    #[error("the backup is of a group that holds something else: their state machines differ")]
    StateMachineMismatch,
    /// The state cannot be read back from the backup. Nothing was changed.
    #[error("the state cannot be read back from the backup: {0}")]
    Undecodable(#[serde(deserialize_with = "text::deserialize")] String),
    /// Somebody else puts a backup back, or the node was cut off for long. Nothing was changed.
    #[error("it was interrupted, and nothing was changed: try again")]
    Interrupted,
    /// It may have been put back.
    #[error(
        "the group does not say in time whether the backup was put back: look before you try again"
    )]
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
    /// Takes a backup of a group that this node is in: its state with all that was acknowledged before the call. Collections are groups too. The group goes on meanwhile.
    ///
    /// Cancellation safe.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn backup(&self, group: GroupId) -> Result<Backup, BackupError> {
        let taken = self.0.tasks.runtime().wall();
        // A sealed generation rejects strong reads, but its state no longer changes.
        let consistency = match self.standing(group) {
            Some((status, _)) if status.is_sealed() => Consistency::Weak,
            _ => Consistency::Strong,
        };
        let (name, frozen) = self
            .ask(group, consistency, |(machine, version)| {
                Ok((machine.signature(), machine.freeze(), version))
            })
            .await?;
        let (machine, frozen, version) = frozen;
        let chunks = run_blocking(&**self.0.tasks.runtime(), "take a backup", move || {
            frozen.chunks(CHUNK_LEN)
        });
        let unreadable = || BackupError::Undecodable("the node's log says why".to_owned());
        let state = Replaced {
            state: chunks.await.flatten().ok_or_else(unreadable)?,
            version: version.ok_or(BackupError::NotAMember)?,
        };
        Ok(Backup::new((group, &name), machine, taken, state))
    }

    /// Puts a backup in place of the state of a group that this node is in, on all members at the same moment. **What was written since the backup was taken is
    /// lost**, unless another backup has it. Commands that come later find the state of the backup. It may be of another group, where both hold the same.
    ///
    /// If the node is waiting for a group that no longer exists, the restore
    /// [creates](Self::create) the group. No member becomes ready before the backup is in place.
    ///
    /// The members of a durable group first write their current state to a `.backup` file in their
    /// data directories.
    ///
    /// Gives where in the history of the group it was done. Where it is dropped before it ends, it may be done all the same.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn restore(&self, group: GroupId, backup: &Backup) -> Result<Version, BackupError> {
        let (_, may_write) = self.standing(group).ok_or(BackupError::NotAMember)?;
        if !may_write {
            return Err(BackupError::ReadOnly);
        }
        let (machine, state) = (backup.about.machine, backup.state.clone());
        // Members that cannot read it would stop.
        self.ask(group, Consistency::Weak, move |(ours, _)| {
            if ours.signature() != machine {
                return Err(BackupError::StateMachineMismatch);
            }
            let readable = ours.can_put_back(&state);
            readable.map_err(|RestoreError(why)| BackupError::Undecodable(text::escape(&why)))
        })
        .await?;
        // If the group exists, the steps wait until the node has joined it.
        let _ = self.force_creation(group, true);
        let bytes = RestoreStep::bytes_of(&backup.state);
        let mut unfinished = Unfinished(Some((self, group)));
        let mut under_way = VecDeque::new();
        for start in (0..bytes.len()).step_by(PART_LEN) {
            if under_way.len() == PARTS_UNDER_WAY {
                self.taken(under_way.pop_front()).await?;
            }
            let part = RestoreStep::Part {
                after: start as u64,
                bytes: bytes.slice(start..bytes.len().min(start + PART_LEN)),
            };
            under_way.push_back(self.send(group, &part)?);
        }
        while let Some(part) = under_way.pop_front() {
            self.taken(Some(part)).await?;
        }
        let digest = RestoreStep::digest(&bytes);
        let put = self.send(group, &RestoreStep::Put { digest })?;
        unfinished.0 = None;
        let version = outcome(put.await.unwrap_or_default())?;
        self.0.creation.send(group, GroupInput::Restored);
        Ok(version)
    }

    /// Waits until the group has a part.
    async fn taken(&self, part: Option<oneshot::Receiver<Outcomes>>) -> Result<(), BackupError> {
        let Some(part) = part else { return Ok(()) };
        match outcome(part.await.unwrap_or_default()) {
            Ok(_) => Ok(()),
            // Without the last step nothing has changed.
            Err(BackupError::Unknown) => Err(BackupError::Interrupted),
            Err(error) => Err(error),
        }
    }

    fn send(
        &self,
        group: GroupId,
        step: &RestoreStep,
    ) -> Result<oneshot::Receiver<Outcomes>, BackupError> {
        let (reply, outcomes) = oneshot::channel();
        let event = Event::Execute {
            term: None,
            commands: step.command(),
            // It takes nothing from what the application's commands may count for: few are under way.
            cost: 0,
            reply,
            sent: self.0.tasks.runtime().now(),
        };
        match self.tell_member(group, event) {
            Some(_) => Ok(outcomes),
            None => Err(BackupError::NotAMember),
        }
    }

    /// The group's name, and what `read` makes of its state.
    async fn ask<R: Send + 'static>(
        &self,
        group: GroupId,
        consistency: Consistency,
        read: impl FnOnce(State<'_>) -> Result<R, BackupError> + Send + 'static,
    ) -> Result<(Arc<str>, R), BackupError> {
        let (reply, answer) = oneshot::channel();
        let query = Box::new(move |state: Result<State<'_>, QueryError>| {
            // Nobody listens where the caller has gone.
            let _ = reply.send(state.map_err(BackupError::from).and_then(read));
        });
        let name = self.tell_member(group, Event::Query { query, consistency });
        let name = name.ok_or(BackupError::NotAMember)?;
        let answer = answer.await;
        let answer = answer.unwrap_or_else(|_| Err(QueryError::Stopped(Stopped::ShutDown).into()));
        Ok((name, answer?))
    }
}

/// A restore whose parts the members have, or some of them. Dropped, it has the members forget them.
struct Unfinished<'a>(Option<(&'a Groups, GroupId)>);

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        if let Some((groups, group)) = self.0.take() {
            // The digest of no state. Where the node is not in the group any more its session ends, and the parts with it.
            let digest = Digest::from_bytes([0; 32]);
            drop(groups.send(group, &RestoreStep::Put { digest }));
        }
    }
}

/// The result of one step.
fn outcome(outcomes: Outcomes) -> Result<Version, BackupError> {
    let mut result = Err(BackupError::Unknown);
    outcomes.tell(1, |ended| {
        result = match ended {
            Some(Ok((version, output))) => match wire::decode(output) {
                Ok(RestoreOutcome::Done) => Ok(version),
                Ok(RestoreOutcome::Interrupted) => Err(BackupError::Interrupted),
                Ok(RestoreOutcome::Refused(why)) => Err(BackupError::Undecodable(why)),
                Err(_) => Err(BackupError::Unknown),
            },
            Some(Err(Outcome::GivenUp)) => {
                Err(BackupError::Unavailable("it takes no commands".to_owned()))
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
    use crate::network::alone::Alone;

    #[test]
    fn a_backup_comes_back_through_a_file() {
        let runtime = Arc::new(Alone::default());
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
            panic!("there is one group");
        };
        let taken = runtime.run(groups.backup(group)).unwrap();
        insert("bread", 4);
        insert("wine", 9);
        let mut changes = prices.changes(None);
        let last = MapChange::Inserted("wine".to_owned(), 9);
        while runtime.run(changes.next()).unwrap().unwrap().change != last {}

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
        // The same kind, with other types of elements.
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
    fn what_is_no_whole_backup_is_refused() {
        let version = Version {
            generation: smalti_consensus::Generation(Digest::from_bytes([1; 32])),
            index: smalti_consensus::Index(7),
        };
        let about = About {
            group: GroupId::from("prices"),
            name: "prices".into(),
            machine: UniqueId::from("prices"),
            version,
            taken: WallTime::from_micros(1),
        };
        let state = vec![Bytes::from_static(b"state")];
        let bytes = Backup { about, state }.to_bytes();
        assert!(Backup::from_bytes(&bytes).is_ok());
        for at in 0..bytes.len() {
            let mut other = bytes.to_vec();
            other[at] ^= 1;
            assert!(Backup::from_bytes(&other).is_err(), "byte {at}");
            assert!(Backup::from_bytes(&bytes[..at]).is_err(), "{at} bytes");
        }
    }
}
