//! The format of a backup, and the errors of taking and restoring one.
//!
//! A backup is a file of [records](crate::store::records): a [`BackupInfo`], the chunks of the
//! state, the retained events and an end record. It is read strictly in order, and any damage is an
//! error. A reader stops at the end record, so several backups can be concatenated. A
//! copy whose source has failed ends with a void record instead, so that another backup can follow
//! it in a pipe.

use std::ops::Range;
use std::{fmt, io};

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use smalti_base::Error;
use smalti_base::id::{Digest, GroupId, UniqueId};
use smalti_base::text::{DisplayText, Name};
use smalti_base::time::WallTime;
use smalti_base::wire;
use smalti_consensus::driver::Replaced;
use smalti_consensus::event_log::{EVENT_LEN_MAX, EventBatch};
use smalti_consensus::ids::Version;
use smalti_consensus::storage::CHUNK_LEN_MAX;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::groups::error::QueryError;
use crate::store::records::{FileId, FileKind, HEADER_LEN, PREFIX_LEN, file_of};

/// The maximum size of a record in bytes.
const RECORD_LEN_MAX: usize = 2 * CHUNK_LEN_MAX;

/// The maximum size of a batch of events in bytes.
const BATCH_LEN_MAX: usize = EVENT_LEN_MAX + (65 << 10);

/// The description at the start of a [`Backup`].
///
/// # Examples
/// ```
/// fn describe(info: &smalti::admin::BackupInfo) -> String {
///     format!("{} at {}, with the messages {:?}", info.name(), info.version(), info.events())
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupInfo {
    group: GroupId,
    name: Name,
    pub(crate) machine: UniqueId,
    #[serde(with = "smalti_consensus::stored")]
    version: Version,
    taken: WallTime,
    /// The timers and the offset of the next event.
    pub(in crate::groups) effects: Bytes,
    events: Range<u64>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum BackupRecord {
    Info(Box<BackupInfo>),
    Chunk(Bytes),
    Events(#[serde(with = "smalti_consensus::stored")] Vec<EventBatch>),
    End,
    Void,
}

impl BackupInfo {
    /// Describes a backup of `state` that contains the `events`.
    pub(in crate::groups) fn new(
        group: GroupId,
        name: &str,
        machine: UniqueId,
        taken: WallTime,
        state: &Replaced,
        events: Range<u64>,
    ) -> Self {
        Self {
            group,
            name: name.into(),
            machine,
            version: state.version,
            taken,
            effects: state.effects.clone(),
            events,
        }
    }

    /// Returns the name under which a node stores this backup in its data directory.
    pub(in crate::groups) fn file_name(&self) -> String {
        let Version { generation, index } = self.version;
        format!("{}-{generation}-{index}.backup", self.group.short())
    }

    /// Encodes a whole backup that has the chunks `state` and no events.
    pub(in crate::groups) fn encode_with(&self, state: Vec<Bytes>) -> BytesMut {
        let mut encoder = BackupEncoder::new(self);
        for record in state.into_iter().map(BackupRecord::Chunk) {
            encoder.push(&record);
        }
        encoder.push(&BackupRecord::End);
        encoder.buffer
    }

    /// Returns the id of the group that was backed up.
    #[must_use]
    pub const fn group(&self) -> GroupId {
        self.group
    }

    /// Returns the name of the group on the node that took the backup.
    #[must_use]
    pub const fn name(&self) -> &Name {
        &self.name
    }

    /// Returns the version of the last log entry that the backup includes.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.version
    }

    /// Returns the time at which the backup was taken, according to the node's clock.
    #[must_use]
    pub const fn created_at(&self) -> WallTime {
        self.taken
    }

    /// Returns the offsets of the messages or events in the backup.
    #[must_use]
    pub fn events(&self) -> Range<u64> {
        self.events.clone()
    }

    /// Returns whether the group had events that the backup lacks. This is the case only for the
    /// backups that a member writes to its data directory before it replaces its state.
    #[must_use]
    pub fn omits_events(&self) -> bool {
        smalti_consensus::application::emitted_events(&self.effects)
            .is_ok_and(|end| end > self.events.end)
    }

    /// Returns the offset from which a [restore](crate::admin::Admin::restore) erases the events of
    /// the group, or `None` if they remain.
    ///
    /// A restore erases the events after the backup if the state in the backup
    /// [holds events](crate::groups::ApplyContext::retain_from).
    #[must_use]
    pub fn erases_events_from(&self) -> Option<u64> {
        smalti_consensus::application::first_erased_event(&self.effects).ok()?
    }
}

/// Encodes the records of one backup.
pub(in crate::groups) struct BackupEncoder {
    file: FileId,
    /// The number of bytes that precede the buffer.
    written: u64,
    buffer: BytesMut,
}

impl BackupEncoder {
    pub(in crate::groups) fn new(info: &BackupInfo) -> Self {
        // The number makes the records of one backup invalid in any other.
        let encoded = wire::encode(info).expect("names and byte strings can always be encoded");
        let digest = Digest::of("smalti backup", &[&encoded]);
        let file = FileId {
            kind: FileKind::Backup,
            number: u64::from_le_bytes(std::array::from_fn(|index| digest.as_bytes()[index])),
        };
        let mut encoder = Self {
            file,
            written: 0,
            buffer: file.header(),
        };
        encoder.push(&BackupRecord::Info(Box::new(info.clone())));
        encoder
    }

    fn push(&mut self, record: &BackupRecord) {
        self.file
            .encode_record(self.written, &mut self.buffer, |out| {
                wire::encode_into(record, out)
                    .expect("names and byte strings can always be encoded");
            });
    }

    /// Writes a record, and flushes `out` after the last one.
    pub(in crate::groups) async fn write(
        &mut self,
        out: &mut (dyn AsyncWrite + Send + Unpin),
        record: &BackupRecord,
    ) -> Result<(), BackupError> {
        self.push(record);
        out.write_all(&self.buffer).await?;
        self.written += self.buffer.len() as u64;
        self.buffer.clear();
        if matches!(record, BackupRecord::End | BackupRecord::Void) {
            out.flush().await?;
        }
        Ok(())
    }
}

/// A backup that is being read, for [`Admin::restore`](crate::admin::Admin::restore).
///
/// A backup holds a group's state at one log index, and the messages or events that the group has
/// retained up to that index. Reading it consumes no byte after its end, so one file or stream can
/// hold the backups of several groups.
///
/// # Examples
/// ```no_run
/// # async fn example(
/// #     network: smalti::Network,
/// #     group: smalti::Group,
/// # ) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::admin::Backup;
///
/// let mut bytes = Vec::new();
/// let info = network.admin().backup(group.id(), &mut bytes).await?;
/// let backup = Backup::open(&bytes[..]).await?;
/// assert_eq!(backup.info(), &info);
/// backup.verify().await?;
/// # Ok(()) }
/// ```
pub struct Backup<'a> {
    info: BackupInfo,
    records: BackupRecords<'a>,
}

struct BackupRecords<'a> {
    reader: Box<dyn AsyncRead + Send + Unpin + 'a>,
    file: FileId,
    position: u64,
}

impl BackupRecords<'_> {
    async fn next(&mut self) -> Result<BackupRecord, BackupError> {
        let mut bytes = vec![0; PREFIX_LEN];
        self.reader.read_exact(&mut bytes).await?;
        let len = self.file.decode_len(self.position, &bytes);
        let len = len.filter(|len| *len <= RECORD_LEN_MAX);
        bytes.resize(len.ok_or(BackupError::Corrupt)?, 0);
        self.reader.read_exact(&mut bytes[PREFIX_LEN..]).await?;
        let bytes = Bytes::from(bytes);
        let payload = self.file.decode_record(self.position, &bytes);
        self.position += bytes.len() as u64;
        let record = payload.and_then(|payload| wire::decode(&payload).ok());
        record.ok_or(BackupError::Corrupt)
    }
}

impl<'a> Backup<'a> {
    /// Reads the start of a backup from `reader`, such as a `tokio::fs::File` or a byte slice.
    ///
    /// # Errors
    /// Fails if the data is not a backup, has the format of a later version, is corrupt or cannot
    /// be read.
    ///
    /// # Cancel safety
    /// If the future is dropped, some bytes may have been read.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(bytes: &[u8]) -> Result<(), smalti::Error> {
    /// let backup = smalti::admin::Backup::open(bytes).await?;
    /// println!("a backup of {}", backup.info().name());
    /// # Ok(()) }
    /// ```
    pub async fn open(reader: impl AsyncRead + Send + Unpin + 'a) -> Result<Self, Error> {
        Ok(Self::read_start(reader).await?)
    }

    pub(crate) async fn read_start(
        mut reader: impl AsyncRead + Send + Unpin + 'a,
    ) -> Result<Self, BackupError> {
        let mut header = [0; HEADER_LEN as usize];
        let file = match reader
            .read_exact(&mut header)
            .await
            .map_err(BackupError::from)
        {
            Err(BackupError::Corrupt) => None,
            read => read.map(|_| file_of(&header, FileKind::Backup))?,
        };
        let mut records = BackupRecords {
            reader: Box::new(reader),
            file: file.ok_or(BackupError::NotABackup)?,
            position: HEADER_LEN,
        };
        match records.next().await? {
            BackupRecord::Info(info) => Ok(Self {
                info: *info,
                records,
            }),
            _ => Err(BackupError::Corrupt),
        }
    }

    /// Returns the description of the backup.
    #[must_use]
    pub const fn info(&self) -> &BackupInfo {
        &self.info
    }

    /// Reads the rest of the backup, and checks that it is complete and intact.
    ///
    /// # Errors
    /// Fails if the backup is corrupt, is [void](crate::admin::Admin::backup_from) or cannot be
    /// read.
    ///
    /// # Cancel safety
    /// If the future is dropped, some bytes may have been read.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(bytes: &[u8]) -> Result<(), smalti::Error> {
    /// smalti::admin::Backup::open(bytes).await?.verify().await?;
    /// # Ok(()) }
    /// ```
    pub async fn verify(mut self) -> Result<(), Error> {
        while !matches!(self.next().await?, BackupRecord::End) {}
        Ok(())
    }

    /// Writes the whole backup to `out`, and checks that it is complete and intact. If it is not,
    /// the copy is marked as void.
    pub(crate) async fn copy_to(
        mut self,
        out: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<BackupInfo, BackupError> {
        let mut encoder = BackupEncoder::new(&self.info);
        loop {
            let record = match self.next().await {
                Ok(record) => record,
                Err(error) => {
                    encoder.write(out, &BackupRecord::Void).await?;
                    return Err(error);
                }
            };
            encoder.write(out, &record).await?;
            if matches!(record, BackupRecord::End) {
                return Ok(self.info);
            }
        }
    }

    /// Reads the next record after the description.
    pub(in crate::groups) async fn next(&mut self) -> Result<BackupRecord, BackupError> {
        let is_valid = |batch: &EventBatch| batch.bytes.len() <= BATCH_LEN_MAX;
        match self.records.next().await? {
            BackupRecord::Info(_) => Err(BackupError::Corrupt),
            BackupRecord::Void => Err(BackupError::Void),
            BackupRecord::Events(batches) if !batches.iter().all(is_valid) => {
                Err(BackupError::Corrupt)
            }
            record => Ok(record),
        }
    }
}

impl fmt::Debug for Backup<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backup")
            .field("info", &self.info)
            .finish_non_exhaustive()
    }
}

/// The error returned if a backup cannot be taken, read or restored.
///
/// Except after [`Unknown`](Self::Unknown), a restore that fails leaves the state unchanged. If it
/// has restored some messages, the group [rejects
/// commands](crate::groups::MemberFlags::is_restoring) until the restore is repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The node is not a member of the group, or the group has stopped on the node.
    #[error("the node is not a member of the group, or the group has stopped on it")]
    NotAMember,
    /// The group is currently unavailable.
    #[error("the group is unavailable: {0}")]
    Unavailable(DisplayText),
    /// The data is not a backup, or was written in the format of another version of Smalti.
    #[error("not a backup, or written by another version of Smalti")]
    NotABackup,
    /// The backup is corrupt or truncated.
    #[error("the backup is corrupt or truncated; use another backup")]
    Corrupt,
    /// Reading or writing the backup has failed, for this reason.
    #[error("failed to read or write the backup: {0}")]
    Io(DisplayText),
    /// The backup was taken from a group with a different state machine.
    #[error("the backup was taken from a group with a different state machine")]
    StateMachineMismatch,
    /// The state in the backup cannot be decoded.
    #[error("failed to decode the state in the backup: {0}")]
    Undecodable(DisplayText),
    /// The log has had messages that are not from this backup, whose offsets the backup would
    /// reuse.
    #[error(
        "the log has other messages, possibly from an unfinished restore, and was not changed; \
         delete the log and open it again, or restore into another log"
    )]
    HasMessages,
    /// The restore has not started, because the node lacks this number of bytes of disk space.
    #[error(
        "the restore requires {} MiB more disk space on the node, and has not changed the group; \
         free up space, or enlarge the volume",
        .0.div_ceil(1 << 20)
    )]
    DiskFull(u64),
    /// Another restore was in progress, or the node was partitioned for too long.
    #[error("the restore was interrupted; try again")]
    Interrupted,
    /// The outcome is unknown. The backup may have been restored.
    #[error("the outcome of the restore is unknown; check the group's state before you retry")]
    Unknown,
    /// The backup is marked as incomplete, because its source failed while it was written.
    #[error("the backup is void, because its source failed; use another backup")]
    Void,
}

impl From<QueryError> for BackupError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Stopped(_) => Self::NotAMember,
            error => Self::Unavailable(error.to_string().into()),
        }
    }
}

impl From<io::Error> for BackupError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::Corrupt,
            _ => Self::Io(error.to_string().into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use smalti_consensus::ids::{Generation, Index};

    use super::*;

    fn sample(name: &str) -> (BackupInfo, Vec<u8>) {
        let state = Replaced {
            version: Version {
                generation: Generation(Digest::of("generation", &[])),
                index: Index(7),
            },
            effects: Bytes::new(),
            state: vec![Bytes::from("first"), Bytes::from("second")],
        };
        let machine = UniqueId::from("machine");
        let info = BackupInfo::new(
            GroupId::named(name),
            name,
            machine,
            WallTime::from_micros(5),
            &state,
            0..0,
        );
        let bytes = info.encode_with(state.state).to_vec();
        (info, bytes)
    }

    fn read(reader: &mut &[u8]) -> Result<(BackupInfo, Vec<u8>), BackupError> {
        let mut copy = Vec::new();
        let info = async { Backup::read_start(reader).await?.copy_to(&mut copy).await };
        Ok((info.now_or_never().unwrap()?, copy))
    }

    #[test]
    fn concatenated_backups_are_read_in_turn() {
        let first = sample("prices");
        let second = sample("orders");
        let bytes = [&first.1[..], &second.1].concat();
        let reader = &mut &bytes[..];
        assert_eq!(read(reader), Ok(first));
        assert_eq!(read(reader), Ok(second));
        assert_eq!(read(reader), Err(BackupError::NotABackup));
    }

    #[test]
    fn a_backup_can_follow_a_copy_whose_source_has_failed() {
        let whole = sample("prices");
        for at in 0..whole.1.len() {
            let Ok(backup) = Backup::read_start(&whole.1[..at]).now_or_never().unwrap() else {
                continue;
            };
            let mut pipe = Vec::new();
            backup
                .copy_to(&mut pipe)
                .now_or_never()
                .unwrap()
                .unwrap_err();
            pipe.extend(&whole.1);
            let reader = &mut &pipe[..];
            assert_eq!(read(reader), Err(BackupError::Void));
            assert_eq!(read(reader).as_ref(), Ok(&whole));
        }
    }

    #[test]
    fn every_truncation_and_every_flipped_bit_is_detected() {
        let (_, bytes) = sample("prices");
        for at in 0..bytes.len() {
            assert!(read(&mut &bytes[..at]).is_err(), "truncated at {at}");
            let mut flipped = bytes.clone();
            flipped[at] ^= 1 << (at % 8);
            assert!(read(&mut &flipped[..]).is_err(), "flipped at {at}");
        }
    }

    #[test]
    fn the_records_of_another_backup_are_rejected() {
        let (_, prices) = sample("prices");
        let (_, orders) = sample("orders");
        let end_record = prices.len() - 21;
        let mixed = [&prices[..end_record], &orders[end_record..]].concat();
        assert_eq!(read(&mut &mixed[..]), Err(BackupError::Corrupt));
    }
}
