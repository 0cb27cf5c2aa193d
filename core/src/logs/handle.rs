//! Opens a log, and appends and reads its messages.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::ops::{Deref, Range};
use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::id::{StoreId, UniqueId};
use smalti_base::value;
use smalti_collections::log::{
    Appended, LogControl, MessageKey, ProducerSequence, StoredMessage, split_key,
};

use super::LogStats;
use super::error::LogError;
use super::machine::Message;
use super::member::{LogAccess, catch_up, join, offset};
use super::outputs::OutputConsumerBuilder;
use super::service::LogQuery;
use crate::Network;
use crate::collections::{CollectionConfig, LOG_KIND};
use crate::groups::{Gateway, Group, GroupAdmin, GroupBuilder, ReadMode, Retention};

/// A replicated, append-only sequence of messages.
///
/// Every node that opens the log stores its retained messages. Clones share one membership, and
/// dropping the last clone has the same effect as for a [`Group`](crate::Group). The handle
/// dereferences to a [`GroupAdmin`], which monitors, recovers, leaves and deletes the log.
///
/// Members store the bytes that the producer has encoded, and never decode them. `T` may therefore
/// differ between nodes, and only readers need a type that can decode the messages.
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
pub struct Log<T, A = GroupAdmin> {
    /// The administration of a member, or the gateway of a client.
    inner: Arc<A>,
    pub(super) member: LogAccess,
    /// The key of the messages that this handle appends.
    key: Option<MessageKey>,
    message: PhantomData<fn(T) -> T>,
}

/// A handle that uses a [`Log`] without storing it, returned by [`LogBuilder::client`].
///
/// A client appends, reads and works in consumer groups with the same methods and guarantees as a
/// member. It dereferences to its [`Gateway`].
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
/// let orders = smalti::logs::Log::<String>::builder(&network, "orders").client().await?;
/// orders.append("bread".into()).await?;
/// # Ok(()) }
/// ```
pub type LogClient<T> = Log<T, Gateway>;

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
    pub fn with_config(mut self, config: CollectionConfig) -> Self {
        self.config = config;
        self
    }

    /// Limits the messages that the log retains, if this node creates the log. By default, the log
    /// retains all of them.
    ///
    /// An existing log keeps its own limits, and [`open`](Self::open) logs a warning if they
    /// differ. Use [`set_retention`](GroupAdmin::set_retention) to change them.
    pub const fn with_retention(mut self, retention: Retention) -> Self {
        self.retention = retention;
        self
    }

    /// Joins the log's group, and waits until this node has caught up.
    ///
    /// The node then has all retained messages, unless some are damaged or no member could send
    /// them. The status lists those in
    /// [`missing_events`](crate::groups::GroupStatus::missing_events).
    ///
    /// # Errors
    /// - [`LogError::Join`] if this node has the log open with other settings, if the
    ///   configuration is invalid, or if the stored data cannot be loaded.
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
        let retention = self.retention;
        let (group, log) = self.join().await?;
        catch_up(&group, retention).await?;
        Ok(log)
    }

    /// Joins the log's group, and returns without waiting for other members.
    ///
    /// Use this method to obtain a handle while the log has no quorum, for example to
    /// [recover](GroupAdmin::recover) it. Appends and linearizable reads wait for a quorum.
    ///
    /// # Errors
    /// [`LogError::Join`] under the same conditions as in [`open`](Self::open).
    ///
    /// # Cancel safety
    /// If the future is dropped, the log can be opened again immediately.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// let builder = smalti::logs::Log::<String>::builder(&network, "audit");
    /// let log = builder.open_without_waiting().await?;
    /// log.when().quorum_lost().await?;
    /// log.recover()?;
    /// # Ok(()) }
    /// ```
    pub async fn open_without_waiting(self) -> Result<Log<T>, LogError> {
        Ok(self.join().await?.1)
    }

    async fn join(self) -> Result<(Group, Log<T>), LogError> {
        let (groups, config) = (self.network.groups(), &self.config);
        let joined = join(
            groups,
            config.group(groups, LOG_KIND, self.id)?,
            config,
            self.retention,
        )
        .await?;
        let member = LogAccess::member(self.network, &joined, config.version);
        let log = Log::with(joined.0.share(true), member);
        Ok((joined.0, log))
    }

    /// Connects to the log as a client, which has no disk, no vote and no copy of the messages.
    ///
    /// The client uses the secrets, the required tickets, the version and the command timeout of
    /// the configuration. It never creates the log.
    ///
    /// # Errors
    /// [`LogError::Join`] if no member with a leader is found within the command timeout, or if all
    /// members refuse this node's credentials.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// let log = smalti::logs::Log::<String>::builder(&network, "orders").client().await?;
    /// # Ok(()) }
    /// ```
    pub async fn client(self) -> Result<LogClient<T>, LogError> {
        let gateway = self
            .config
            .group(self.network.groups(), LOG_KIND, self.id)?
            .connect()
            .await?;
        let member = LogAccess::client(self.network, &gateway, self.config.version);
        Ok(Log::with(gateway, member))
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
        let group = self.config.group(self.network.groups(), LOG_KIND, self.id);
        OutputConsumerBuilder::new(group.and_then(GroupBuilder::into_reader))
    }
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

    /// Returns the offsets, the size and the consumer groups of this node's copy of the log. The
    /// result can be stale.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(log: smalti::logs::Log<String>) {
    /// for (name, status) in log.stats().consumer_groups {
    ///     println!("{name} has {} messages left", status.lag);
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn stats(&self) -> LogStats {
        self.member
            .local
            .as_ref()
            .expect("a member has a copy")
            .stats()
    }
}

impl Gateway {
    /// Returns a client of the group as a log, or `None` if the group is not a log. `network` is
    /// the node to which this connection belongs.
    #[must_use]
    pub fn log<T>(&self, network: &Network) -> Option<LogClient<T>> {
        let is_log = self.signature() == UniqueId::from(LOG_KIND);
        is_log.then(|| Log::with(self.clone(), LogAccess::client(network, self, 0)))
    }
}

impl<T> Log<T, Gateway> {
    /// Returns the offsets, the size and the consumer groups of the log. The read is linearizable.
    ///
    /// # Errors
    /// [`LogError::Query`] if no quorum responds in time.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::LogClient<String>) -> Result<(), smalti::Error> {
    /// println!("{:?}", log.stats().await?.offsets);
    /// # Ok(()) }
    /// ```
    pub async fn stats(&self) -> Result<LogStats, LogError> {
        self.member.query(ReadMode::Strong, &LogQuery::Stats).await
    }

    /// Returns the MessagePack encoding of the message at `offset`, for tools that do not know its
    /// type.
    ///
    /// # Errors
    /// Fails under the same conditions as [`read`](Self::read), except that it decodes nothing.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::LogClient<String>) -> Result<(), smalti::Error> {
    /// println!("{} bytes", log.read_encoded(0).await?.len());
    /// # Ok(()) }
    /// ```
    pub async fn read_encoded(&self, offset: u64) -> Result<Bytes, LogError> {
        let event = self.member.message(offset).await?.event;
        Ok(event.slice_ref(split_key(&event).1))
    }
}

impl<T, A> Log<T, A> {
    fn with(inner: A, member: LogAccess) -> Self {
        Self {
            inner: Arc::new(inner),
            member,
            key: None,
            message: PhantomData,
        }
    }
}

/// Decodes the message at `offset`.
pub(super) fn decode<T: DeserializeOwned>(
    offset: u64,
    stored: &StoredMessage,
) -> Result<T, LogError> {
    value::decode(split_key(&stored.event).1)
        .map_err(|error| LogError::Undecodable { offset, error })
}

impl<T: Serialize + DeserializeOwned + Send + 'static, A> Log<T, A> {
    /// Returns a handle that appends its messages with `key`.
    ///
    /// A consumer group delivers the messages of one key in order, and one at a time. A message
    /// that waits for a retry delays only the later messages of its key, unless the consumer group
    /// has reached its [limit](super::ConsumerGroupBuilder::with_max_pending). A dead letter delays
    /// none.
    ///
    /// The log stores a hash of 8 bytes, and not the key. Ordinary consumers ignore it.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// log.with_key("order 17").append("paid".to_owned()).await?;
    /// log.with_key("order 17").append("shipped".to_owned()).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_key(&self, key: impl AsRef<[u8]>) -> Self {
        Self {
            key: Some(MessageKey::of(key.as_ref())),
            ..self.clone()
        }
    }

    /// Appends `message`, and returns its offset once a quorum has committed it.
    ///
    /// The append is retried across leader changes without being duplicated. For throughput, run
    /// many appends concurrently or use [`append_many`](Self::append_many).
    ///
    /// # Errors
    /// [`LogError::Command`] if the message cannot be encoded and decoded again, if it exceeds
    /// 8,191 KiB, if a voter lacks this node's [version](CollectionConfig::with_version), or if no
    /// quorum commits the message in time. Unless the error
    /// [is a rejection](crate::groups::CommandError::may_have_applied), the message may be in the log.
    /// Use [`append_once`](Self::append_once) to retry safely.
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
        offset(
            self.member
                .append((None, self.key), Box::new(message))
                .await?,
        )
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
        let erase = |message| Box::new(message) as Box<dyn Message>;
        let messages = messages.into_iter().map(erase).collect();
        self.member.append_many(self.key, messages).await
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
    /// - [`OutOfSequence`](super::LogRefusal::OutOfSequence) if an earlier message of the producer
    ///   is not in the log.
    /// - [`ProducerExpired`](super::LogRefusal::ProducerExpired) if the log has
    ///   [forgotten](Retention::expire_producers_after) the producer.
    /// - [`InvalidName`](super::LogRefusal::InvalidName) or
    ///   [`TooManyProducers`](super::LogRefusal::TooManyProducers).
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
        let id = ProducerSequence { producer, sequence };
        self.member
            .append((Some(id), self.key), Box::new(message))
            .await
    }

    /// Returns the number of messages that `producer` has appended with
    /// [`append_once`](Self::append_once), or zero if the log has
    /// [forgotten](Retention::expire_producers_after) the producer. The read is linearizable.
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
        self.member
            .query(
                ReadMode::Strong,
                &LogQuery::NextSequence(producer.to_owned()),
            )
            .await
    }

    /// Returns the name and the next sequence number of each producer. The read is linearizable.
    ///
    /// # Errors
    /// [`LogError::Query`] if no quorum responds in time.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// for (name, count) in log.producers().await? {
    ///     println!("{name} has appended {count} messages");
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn producers(&self) -> Result<BTreeMap<String, u64>, LogError> {
        self.member
            .query(ReadMode::Strong, &LogQuery::Producers)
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
        self.member
            .control(producer, LogControl::ForgetProducer)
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
        self.member
            .query(ReadMode::Strong, &LogQuery::Offsets)
            .await
    }

    /// Returns the message at `offset` from this node's copy of the log, or from that of a
    /// client's gateway.
    ///
    /// Reading an old message scans up to 16 MiB, so use a [consumer](Self::consumer) to read many.
    ///
    /// # Errors
    /// - [`LogError::InvalidOffset`] if no message has this offset, according to a linearizable
    ///   read, and [`LogError::Query`] if that read fails.
    /// - [`LogError::NotRetained`] if retention has removed the message. A dead letter stays
    ///   readable.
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
        decode(offset, &self.member.message(offset).await?)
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
        let LogAccess {
            access,
            local,
            credentials,
            ..
        } = &self.member;
        let target = (
            access.groups.clone(),
            access.commands.name.clone(),
            (**credentials).clone(),
        );
        let mut builder = OutputConsumerBuilder::new(Ok(target));
        builder.local = local.as_ref().map(|log| log.store.clone());
        builder
    }
}

impl<T, A> Deref for Log<T, A> {
    type Target = A;

    fn deref(&self) -> &A {
        &self.inner
    }
}

impl<T, A> Clone for Log<T, A> {
    fn clone(&self) -> Self {
        Self {
            inner: self.inner.clone(),
            member: self.member.clone(),
            key: self.key,
            message: PhantomData,
        }
    }
}

impl<T, A> fmt::Debug for Log<T, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.member.access.commands.name;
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
