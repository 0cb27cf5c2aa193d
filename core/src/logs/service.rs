//! Answers the queries of a log's handles, which may belong to this member or to its clients.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};
use smalti_base::mutant;
use smalti_base::sync::IgnorePoison;
use smalti_base::wire::{self, bounded_list};
use smalti_collections::log::{
    BATCH_MAX, Claimant, LogChore, QUEUES_MAX, Queue, QueueName, split_key,
};
use smalti_consensus::application::VersionLimit;

use super::admin::ExportedLog;
use super::fetch::{FetchError, MessageFetcher};
use super::machine::LogOperation;
use super::maintenance::{CHORE_PAUSE, run_chore};
use crate::groups::{
    ClientService, CommandRefusal, CommandSender, Condition, Groups, ReadContext, ServiceError,
    ServiceResult,
};
use crate::runtime::BoxFuture;
use crate::task::warn_limited;
use crate::watch;

/// The number of readers that a member retains, so that the next read of a backlog does not scan
/// its file again.
const FETCHERS_MAX: usize = 4;

/// The size in bytes after which a result contains no further message. On a slow path, a worker
/// could otherwise not read a batch before its deliveries end.
const MESSAGES_BYTES: usize = 1 << 20;

/// The maximum number of dead letters in one part of a result.
pub(super) const DEAD_LETTERS_MAX: usize = 1_024;

/// The number of messages that a node should claim from a queue, if the queue exists.
pub(crate) type Availability = (QueueName, Option<u64>);

/// A read of a log. Each variant names the type of the parts of its result.
#[derive(Serialize, Deserialize)]
pub(crate) enum LogQuery {
    /// `Range<u64>`.
    Offsets,
    /// `LogStats`.
    Stats,
    /// `u64`.
    NextSequence(String),
    /// `Vec<(String, u64)>`.
    Producers,
    /// `Option<ConsumerStatus>`.
    Status(String),
    /// `Vec<DeadLetter>`, with no part if the consumer group does not exist.
    DeadLetters(String),
    /// `Result<StoredMessage, FetchError>` for each offset, up to the first error or about 1 MiB.
    Messages(#[serde(deserialize_with = "bounded_list::vec::<_, _, BATCH_MAX>")] Vec<FixedOffset>),
    /// `Vec<Availability>`, once a queue has messages for the node. The map has the largest
    /// batch that a worker requests from each queue.
    Available(
        Claimant,
        #[serde(deserialize_with = "bounded_list::map::<_, _, _, QUEUES_MAX>")]
        BTreeMap<QueueName, u32>,
    ),
    /// `Result<Option<MessageKey>, LogRefusal>`.
    BlockingKey(String),
}

impl LogQuery {
    pub(super) fn messages(offsets: impl IntoIterator<Item = u64>) -> Self {
        Self::Messages(offsets.into_iter().map(u64::to_le_bytes).collect())
    }
}

/// An offset in little-endian order. A waiting read is charged for its encoded size, so a variable
/// length would let it retain eight times its charge.
type FixedOffset = [u8; 8];

/// The service of a log's member.
pub(super) struct LogService {
    groups: Groups,
    pub(super) log: ExportedLog,
    commands: CommandSender,
    fetchers: Mutex<Vec<MessageFetcher>>,
    /// The consumer groups for which this member reads the keys of a backlog, or has just failed
    /// to.
    admissions: watch::Sender<BTreeSet<Arc<str>>>,
}

impl ClientService for LogService {
    /// Safety: a committed message cannot be removed, and every consumer with the member's type
    /// would stop before a message that this type cannot decode.
    fn check(&self, mut command: &[u8], _: VersionLimit) -> Result<(), CommandRefusal> {
        // Members refuse a malformed command without an effect.
        let is_append = matches!(wire::take(&mut command), Ok(LogOperation::Append { .. }));
        if !is_append || mutant!(UndecodableMessageAppended) {
            return Ok(());
        }
        let (_, message) = split_key(command);
        // The cause is last, because the client receives only the start of a long reason.
        self.log
            .shared
            .message_types
            .check(message)
            .map_err(|cause| {
                CommandRefusal::Invalid(format!(
                    "the log has another message type on the gateway; use the type of the members, \
                 upgrade the members before a client appends a new variant, or open the log on \
                 them as `Log<AnyMessage>`, which accepts every message ({cause})"
                ))
            })
    }

    fn read<'a>(
        &'a self,
        query: &'a [u8],
        read: &'a mut ReadContext<'_>,
    ) -> BoxFuture<'a, ServiceResult> {
        Box::pin(async move { self.answer(wire::decode(query)?, read).await.map(|()| None) })
    }
}

impl LogService {
    pub(super) fn new(groups: Groups, log: ExportedLog, commands: CommandSender) -> Self {
        Self {
            groups,
            log,
            commands,
            fetchers: Mutex::default(),
            admissions: watch::Sender::new(BTreeSet::new()),
        }
    }

    async fn answer(
        &self,
        query: LogQuery,
        read: &mut ReadContext<'_>,
    ) -> Result<(), ServiceError> {
        let log = &self.log;
        let state = || self.log.shared.state();
        match query {
            LogQuery::Offsets => {
                let status = log.store.status();
                read.send(|| status.first..status.lineage.end()).await
            }
            LogQuery::Stats => {
                read.turn().await;
                read.send(|| log.stats()).await
            }
            LogQuery::NextSequence(name) => read.send(|| state().next_sequence(&name)).await,
            LogQuery::Producers => {
                read.turn().await;
                let owned = |(name, next): (&str, u64)| (name.to_owned(), next);
                read.send(|| Vec::from_iter(state().producers().map(owned)))
                    .await
            }
            LogQuery::Status(name) => {
                let end = log.end();
                read.send(|| state().status(&name, end)).await
            }
            LogQuery::BlockingKey(name) => read.send(|| state().blocking_key(&name)).await,
            LogQuery::DeadLetters(name) => {
                read.turn().await;
                let Some(letters) = state().dead_letters(&name) else {
                    return Ok(());
                };
                for part in letters.chunks(DEAD_LETTERS_MAX).chain([&[][..]]) {
                    read.send(|| part).await?;
                }
                Ok(())
            }
            LogQuery::Messages(offsets) => self.send_messages(&offsets, read).await,
            LogQuery::Available(claimant, queues) => {
                read.check_may_wait()?;
                let available = self.wait_for_messages(claimant, &queues, read).await?;
                read.send(|| available).await
            }
        }
    }

    async fn send_messages(
        &self,
        offsets: &[FixedOffset],
        read: &mut ReadContext<'_>,
    ) -> Result<(), ServiceError> {
        read.turn().await;
        let offsets = Vec::from_iter(offsets.iter().copied().map(u64::from_le_bytes));
        let mut fetcher = {
            let mut idle = self.fetchers.lock().ignore_poison();
            let found = idle
                .iter()
                .position(|it| offsets.first().is_some_and(|at| it.continues_at(*at)));
            found.map(|index| idle.remove(index)).unwrap_or_default()
        };
        let mut bytes = 0;
        for offset in offsets {
            let fetched = fetcher.fetch(&self.groups, &self.log, offset).await;
            if fetched == Err(FetchError::Stopped) {
                return Err(ServiceError::Unavailable);
            }
            read.send(|| &fetched).await?;
            bytes += fetched.as_ref().map_or(0, |it| it.event.len());
            if fetched.is_err() || bytes >= MESSAGES_BYTES {
                break;
            }
        }
        let mut idle = self.fetchers.lock().ignore_poison();
        idle.insert(0, fetcher);
        idle.truncate(FETCHERS_MAX);
        Ok(())
    }

    async fn wait_for_messages(
        &self,
        claimant: Claimant,
        queues: &BTreeMap<QueueName, u32>,
        read: &mut ReadContext<'_>,
    ) -> Result<Vec<Availability>, ServiceError> {
        let mut admissions = self.admissions.subscribe();
        let status = &read.inbox.queue.status;
        loop {
            let seen = status.borrow().applied;
            let end = self.log.end();
            let running = admissions.borrow_and_update().clone();
            let mut result = Vec::new();
            for ((name, queue), batch) in queues {
                let state = self.log.shared.state();
                let available = state.available(name, *queue, claimant, end);
                let is_starved =
                    *queue == Queue::Messages && state.is_starved(name, available, *batch);
                let may_admit = is_starved && !running.contains(name);
                let chore = state.admission(name).filter(|_| may_admit);
                drop(state);
                if let Some(chore) = chore {
                    self.admit(name.clone(), chore);
                }
                if available != Some(0) {
                    result.push(((name.clone(), *queue), available));
                }
            }
            if !result.is_empty() {
                return Ok(result);
            }
            crate::select! {
                _ = admissions.changed() => {},
                applied = Condition::when(status, move |it| it.applied != seen) => {
                    applied.map_err(|_| ServiceError::Unavailable)?;
                },
            }
        }
    }

    /// Provides the keys of a backlog in the background.
    fn admit(&self, name: Arc<str>, chore: LogChore) {
        let commands = self.commands.clone();
        let node = self.groups.clone();
        let log = self.log.clone();
        let admissions = self.admissions.clone();
        admissions.send_modify(|all| all.extend([name.clone()]));
        self.groups.tasks().spawn("admit a backlog", async move {
            if let Err(error) = run_chore(&node, &log, &commands, &name, chore).await {
                let log = &commands.name;
                warn_limited!(node.tasks(), %log, %error, "failed to read the keys of messages; retrying");
                node.tasks().sleep(CHORE_PAUSE, "chore of a log").await;
            }
            admissions.send_modify(|all| all.retain(|other| *other != name));
        });
    }
}
