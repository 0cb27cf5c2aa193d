//! Opens a log, and appends and reads its messages.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Range;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::id::StoreId;
use smalti_collections::log::{
    Appended, Claimed, LogControl, LogRefusal, LogState, ProducerSequence,
};
use tokio::sync::oneshot;

use super::claims::ClaimLimiter;
use super::error::LogError;
use super::fetch::MessageFetcher;
use super::machine::{LogCommand, LogMachine, LogReply};
use super::outputs::OutputConsumerBuilder;
use crate::Network;
use crate::collections::{CollectionConfig, LOG_KIND};
use crate::groups::{
    CommandError, Consistency, DeleteError, Executed, Generation, Group, GroupBuilder,
    GroupConditions, GroupStatus, LeadershipPreference, LeaveError, NoOp, OperationRefused,
    Retention, Stopped,
};

/// A replicated, append-only sequence of messages.
///
/// Every node that opens the log stores its retained messages. Clones share one membership, and
/// dropping the last clone has the same effect as for a [`Group`]. Like the type of a group's
/// commands, `T` may change between versions of the application.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
/// let log = smalti::logs::Log::<String>::builder(&network, "audit").open().await?;
/// let offset = log.append("alice logged in".to_owned()).await?;
/// assert_eq!(log.read(offset).await?, "alice logged in");
/// # Ok(()) }
/// ```
#[doc(alias("topic", "jetstream", "kafka"))]
pub struct Log<T: Serialize + DeserializeOwned + Send + 'static> {
    pub(super) group: Group<LogMachine<T>>,
    pub(super) claims: Arc<ClaimLimiter>,
}

/// A builder that opens a [`Log`], or consumes it without opening it.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
/// use smalti::collections::CollectionConfig;
/// use smalti::groups::Storage;
/// use smalti::logs::{Log, Retention};
///
/// let log = Log::<String>::builder(&network, "audit")
///     .with_config(CollectionConfig::default().with_storage(Storage::Durable))
///     .with_retention(Retention::default().max_bytes(10 << 30))
///     .open()
///     .await?;
/// # Ok(()) }
/// ```
#[must_use = "the log is not opened until `open` is awaited"]
pub struct LogBuilder<'a, T> {
    network: &'a Network,
    id: StoreId,
    config: CollectionConfig,
    retention: Retention,
    message: PhantomData<fn() -> T>,
}

impl<T: Serialize + DeserializeOwned + Send + 'static> LogBuilder<'_, T> {
    /// Sets the storage, secrets and consensus settings. By default, the log is stored in memory,
    /// and every node of the network can append to it.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// use smalti::collections::CollectionConfig;
    /// use smalti::groups::Storage;
    /// use smalti::logs::Log;
    ///
    /// let config = CollectionConfig::default().with_storage(Storage::Durable);
    /// let log = Log::<String>::builder(&network, "audit").with_config(config).open().await?;
    /// # Ok(()) }
    /// ```
    pub fn with_config(mut self, config: CollectionConfig) -> Self {
        self.config = config;
        self
    }

    /// Limits the messages that the log retains while this node leads it. By default, the log
    /// retains all of them.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// use smalti::logs::{Log, Retention};
    ///
    /// let retention = Retention::default().max_messages(1_000_000);
    /// let log = Log::<String>::builder(&network, "audit").with_retention(retention).open().await?;
    /// # Ok(()) }
    /// ```
    pub const fn with_retention(mut self, retention: Retention) -> Self {
        self.retention = retention;
        self
    }

    /// Joins the log's group, and waits until this node has all retained messages.
    ///
    /// # Errors
    /// - [`LogError::Join`] if this node already has the log open, if the configuration is invalid,
    ///   or if the stored data cannot be loaded.
    /// - [`LogError::Stopped`] if the log stops before this node has caught up.
    ///
    /// # Cancel safety
    /// If the future is dropped, the log can be opened again immediately.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// let log = smalti::logs::Log::<String>::builder(&network, "audit").open().await?;
    /// # Ok(()) }
    /// ```
    pub async fn open(self) -> Result<Log<T>, LogError> {
        let preference = match self.config.votes() {
            true => LeadershipPreference::Normal,
            false => LeadershipPreference::Observer,
        };
        let consensus = self
            .config
            .consensus(self.network.groups().default_config());
        let group = self.group()?.with_retention(self.retention);
        let machine = LogMachine::new(consensus, preference);
        let group = group.with_state_machine(machine).join().await?;
        group.when().online().await?;
        // Otherwise, the first appends would wait for this, and could overtake each other.
        group.wait_for_voters().await?;
        let claims = Arc::default();
        Ok(Log { group, claims })
    }

    /// Returns a builder for a consumer, which neither joins the log's group nor stores the log.
    ///
    /// The [configuration](Self::with_config) must have the log's secret, write verifier and
    /// required tickets, if the log has them.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// let builder = smalti::logs::Log::<String>::builder(&network, "audit");
    /// let mut audit = builder.consumer().build()?;
    /// println!("{:?}", audit.recv().await);
    /// # Ok(()) }
    /// ```
    pub fn consumer(self) -> OutputConsumerBuilder<T> {
        OutputConsumerBuilder::new(self.group().and_then(GroupBuilder::into_reader))
    }

    fn group(&self) -> Result<GroupBuilder<NoOp>, crate::groups::JoinError> {
        self.config.group(self.network.groups(), LOG_KIND, self.id)
    }
}

/// Returns the result of an append.
fn appended<C>(
    result: Result<Executed<Result<LogReply, LogRefusal>>, CommandError<C>>,
) -> Result<Appended, LogError> {
    match result?.output? {
        LogReply::Appended(appended) => Ok(appended),
        _ => Err(CommandError::<()>::OutputLost.into()),
    }
}

/// Returns the offset of an append without a sequence number.
fn offset<C>(
    result: Result<Executed<Result<LogReply, LogRefusal>>, CommandError<C>>,
) -> Result<u64, LogError> {
    Ok(appended(result)?
        .offset()
        .ok_or(CommandError::<()>::OutputLost)?)
}

impl<T: Serialize + DeserializeOwned + Send + 'static> Log<T> {
    /// Returns a builder for the log with the given id.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// let log = smalti::logs::Log::<String>::builder(&network, "audit").open().await?;
    /// # Ok(()) }
    /// ```
    pub fn builder(network: &Network, id: impl Into<StoreId>) -> LogBuilder<'_, T> {
        LogBuilder {
            network,
            id: id.into(),
            config: CollectionConfig::default(),
            retention: Retention::default(),
            message: PhantomData,
        }
    }

    /// Appends `message`, and returns its offset once a quorum has committed it.
    ///
    /// The append is retried across leader changes without being duplicated. For throughput, run
    /// many appends concurrently or use [`append_many`](Self::append_many).
    ///
    /// # Errors
    /// [`LogError::Command`] if the message exceeds 8 MiB, if a voter cannot decode it, or if no
    /// quorum commits it in time. Unless the error [is a rejection](CommandError::is_rejected), the
    /// message may be in the log. Use [`append_once`](Self::append_once) to retry safely.
    ///
    /// # Cancel safety
    /// If the future is dropped, the message may still be appended.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// let offset = log.append("alice logged in".to_owned()).await?;
    /// println!("committed at offset {offset}");
    /// # Ok(()) }
    /// ```
    pub async fn append(&self, message: T) -> Result<u64, LogError> {
        offset(self.group.execute(LogCommand::Append(message)).await)
    }

    /// Appends `messages` in order, and returns one result for each, like [`append`](Self::append).
    ///
    /// The messages are not appended atomically, and messages of other producers may come between
    /// them.
    ///
    /// # Errors
    /// Each message can fail under the same conditions as in [`append`](Self::append).
    ///
    /// # Cancel safety
    /// If the future is dropped, any of the messages may still be appended.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// for result in log.append_many(["one".to_owned(), "two".to_owned()]).await {
    ///     println!("committed at offset {}", result?);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn append_many(
        &self,
        messages: impl IntoIterator<Item = T>,
    ) -> Vec<Result<u64, LogError>> {
        let commands = messages.into_iter().map(LogCommand::Append);
        let results = self.group.execute_many(commands).await;
        results.into_iter().map(offset).collect()
    }

    /// Appends `message` unless the log has already seen `sequence` from `producer`.
    ///
    /// A producer numbers its messages consecutively, starting at 0. It can then retry after any
    /// error, and after a restart, without creating duplicates. The producer may run on any node,
    /// and [`next_sequence`](Self::next_sequence) returns the number at which it continues. If it
    /// runs several appends concurrently, one task must start them in order, for example with
    /// `StreamExt::buffered`. Separately spawned tasks run in any order.
    ///
    /// # Errors
    /// - [`LogRefusal::OutOfSequence`] if an earlier message of the producer is not in the log.
    /// - [`LogRefusal::InvalidName`] or [`LogRefusal::TooManyProducers`].
    /// - [`LogError::Command`] under the same conditions as in [`append`](Self::append).
    ///
    /// # Cancel safety
    /// If the future is dropped, the message may still be appended. Repeating the call is safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// use smalti::logs::Appended;
    ///
    /// log.append_once("importer", 0, "first line".to_owned()).await?;
    /// let retried = log.append_once("importer", 0, "first line".to_owned()).await?;
    /// assert!(matches!(retried, Appended::Duplicate(_)));
    /// # Ok(()) }
    /// ```
    pub async fn append_once(
        &self,
        producer: &str,
        sequence: u64,
        message: T,
    ) -> Result<Appended, LogError> {
        let producer = producer.to_owned();
        let command = LogCommand::AppendOnce(ProducerSequence { producer, sequence }, message);
        appended(self.group.execute(command).await)
    }

    /// Returns the number of messages that `producer` has appended with
    /// [`append_once`](Self::append_once). The read is linearizable.
    ///
    /// # Errors
    /// [`LogError::Query`] if no quorum responds in time.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// let sequence = log.next_sequence("importer").await?;
    /// log.append_once("importer", sequence, format!("line {sequence}")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn next_sequence(&self, producer: &str) -> Result<u64, LogError> {
        let producer = producer.to_owned();
        self.query(Consistency::Strong, move |it| it.next_sequence(&producer))
            .await
    }

    /// Forgets the sequence numbers of `producer`, whose next message must then have the number 0.
    ///
    /// # Errors
    /// [`LogError::Command`] if no quorum commits the change in time. Repeating the call is safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// log.forget_producer("importer").await?;
    /// assert_eq!(log.next_sequence("importer").await?, 0);
    /// # Ok(()) }
    /// ```
    pub async fn forget_producer(&self, producer: &str) -> Result<(), LogError> {
        self.control(producer, LogControl::ForgetProducer)
            .await
            .map(drop)
    }

    /// Returns the offsets of the retained messages. The read is linearizable.
    ///
    /// # Errors
    /// [`LogError::Query`] if no quorum responds in time.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// let offsets = log.offsets().await?;
    /// println!("{} messages are retained", offsets.end - offsets.start);
    /// # Ok(()) }
    /// ```
    pub async fn offsets(&self) -> Result<Range<u64>, LogError> {
        self.query(Consistency::Strong, |_| ()).await?;
        let status = self.group.event_store().status();
        Ok(status.first..status.lineage.end())
    }

    /// Returns the message at `offset` from this node's copy of the log.
    ///
    /// Reading an old message scans up to 16 MiB, so use a [consumer](Self::consumer) to read many.
    ///
    /// # Errors
    /// - [`LogError::InvalidOffset`] if no message has this offset, according to a linearizable
    ///   read, and [`LogError::Query`] if that read fails.
    /// - [`LogError::NotRetained`] if retention has removed the message.
    /// - [`LogError::Damaged`] if this node's copy is damaged, and no other member provides the
    ///   message within 15 s.
    /// - [`LogError::Undecodable`] if this node cannot decode the message.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// if let Some(newest) = log.offsets().await?.next_back() {
    ///     println!("{}", log.read(newest).await?);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn read(&self, offset: u64) -> Result<T, LogError> {
        let store = self.group.event_store();
        if offset >= store.status().lineage.end() {
            self.query(Consistency::Strong, |_| ()).await?;
        }
        let fetched = MessageFetcher::new(&self.group).fetch(offset).await;
        Ok(fetched.map_err(|error| self.explain(error))?.0)
    }

    /// Returns a builder for a consumer of this log.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// let mut consumer = log.consumer().start(smalti::streams::Start::Last(10)).build()?;
    /// println!("{:?}", consumer.recv().await);
    /// # Ok(()) }
    /// ```
    pub fn consumer(&self) -> OutputConsumerBuilder<T> {
        self.group.outputs()
    }

    /// Returns the id of the log's group, for admin commands and backups.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(log: smalti::logs::Log<String>) {
    /// println!("smalti group backup {} audit.backup", log.group_id());
    /// # }
    /// ```
    #[must_use]
    pub fn group_id(&self) -> smalti_base::id::GroupId {
        self.group.id()
    }

    /// Returns this node's status in the log's group.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(log: smalti::logs::Log<String>) {
    /// if !log.status().has_quorum() {
    ///     eprintln!("appends are waiting for a quorum");
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn status(&self) -> GroupStatus {
        self.group.status()
    }

    /// Returns a factory for conditions that wait for a state of the log's group.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// let leader = log.when().leader_elected().await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn when(&self) -> GroupConditions {
        self.group.when()
    }

    /// Forces a recovery after the log has lost its quorum, like [`Group::recover`]. Messages that
    /// only the unreachable voters have are lost.
    ///
    /// # Errors
    /// Fails without effect if the log has a leader, or if this node may only read.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// // Do this only if the missing voters have failed permanently.
    /// log.when().quorum_lost().await?;
    /// log.recover()?;
    /// # Ok(()) }
    /// ```
    pub fn recover(&self) -> Result<(), OperationRefused> {
        self.group.recover()
    }

    /// Resolves a conflict by keeping one of its two generations, like [`Group::resolve`].
    ///
    /// # Errors
    /// Fails without effect if `keep` is not part of a conflict, or if this node may only read.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(log: smalti::logs::Log<String>, keep: smalti::groups::Generation)
    /// #     -> Result<(), smalti::Error> {
    /// // `smalti inspect` lists the two generations.
    /// log.resolve(keep)?;
    /// # Ok(()) }
    /// ```
    pub fn resolve(&self, keep: Generation) -> Result<(), OperationRefused> {
        self.group.resolve(keep)
    }

    /// Leaves the log permanently and deletes this node's copy, like [`Group::leave`].
    ///
    /// # Errors
    /// Fails without effect if this node has the last durable copy, or if the remaining voters
    /// would lack a majority.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// log.leave().await?;
    /// # Ok(()) }
    /// ```
    pub async fn leave(&self) -> Result<(), LeaveError> {
        self.group.leave().await
    }

    /// Deletes the log and its messages on all nodes, like [`Group::delete`].
    ///
    /// # Errors
    /// Fails if this node may only read. After a timeout, the log may still be deleted.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// log.delete().await?;
    /// # Ok(()) }
    /// ```
    pub async fn delete(&self) -> Result<(), DeleteError> {
        self.group.delete().await
    }

    /// Executes a command for the producer or consumer group `name`.
    pub(super) async fn control(
        &self,
        name: &str,
        control: LogControl,
    ) -> Result<Executed<Vec<Claimed>>, LogError> {
        let command = LogCommand::Control(name.to_owned(), control);
        let Executed { version, output } = self.group.execute(command).await?;
        match output? {
            LogReply::Claimed(output) => Ok(Executed { version, output }),
            LogReply::Missed(messages) => Err(LogError::Missed { messages }),
            LogReply::Appended(_) => Err(CommandError::<()>::OutputLost.into()),
        }
    }

    pub(super) async fn query<R: Send + 'static>(
        &self,
        consistency: Consistency,
        read: impl FnOnce(&LogState) -> R + Send + 'static,
    ) -> Result<R, LogError> {
        let (sender, result) = oneshot::channel();
        let read = Box::new(|state: &LogState| drop(sender.send(read(state))));
        self.group.query(read, consistency).await?;
        Ok(result.await.map_err(|_| self.stop_reason())?)
    }

    fn stop_reason(&self) -> Stopped {
        self.status().stopped.unwrap_or(Stopped::ShutDown)
    }

    /// Adds the reason to an error that only reports that the store has stopped.
    pub(super) fn explain(&self, error: LogError) -> LogError {
        match error {
            LogError::Stopped(_) => self.stop_reason().into(),
            error => error,
        }
    }
}

impl<T: Serialize + DeserializeOwned + Send + 'static> Clone for Log<T> {
    fn clone(&self) -> Self {
        let (group, claims) = (self.group.clone(), self.claims.clone());
        Self { group, claims }
    }
}

impl<T: Serialize + DeserializeOwned + Send + 'static> fmt::Debug for Log<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.group.name();
        f.debug_struct("Log")
            .field("name", name)
            .finish_non_exhaustive()
    }
}

impl<T> fmt::Debug for LogBuilder<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = &self.id;
        f.debug_struct("LogBuilder")
            .field("id", id)
            .finish_non_exhaustive()
    }
}
