//! Opens a log, and appends and reads its messages.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::ops::{Deref, Range};
use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::Error;
use smalti_base::id::UniqueId;
use smalti_base::value;
use smalti_base::wire::bounded_list::BoundedVec;
use smalti_collections::log::{
    Appended, Deduplication, IdHash, LogControl, LogRefusal, MessageKey, PRODUCERS_MAX,
    ProducerSequence, StoredMessage, split_key,
};

use super::LogStats;
use super::access::{LogAccess, catch_up, join, offset};
use super::error::LogError;
use super::machine::Message;
use super::message_types::MessageType;
use super::outputs::OutputConsumerBuilder;
use super::service::LogQuery;
use crate::Network;
use crate::collections::{CollectionBuilder, CollectionName, LOG_KIND, Replicated};
use crate::groups::{Gateway, GroupAdmin, GroupBuilder, ReadMode, Retention, Stopped};
use crate::runtime::BoxFuture;

/// A replicated, append-only sequence of messages.
///
/// Every node that opens the log stores its retained messages. Clones share one membership, and
/// dropping the last clone has the same effect as for a [collection](crate::collections::Reader).
/// A node that may vote therefore remains a member. The handle dereferences to a [`GroupAdmin`],
/// which monitors, recovers, leaves and deletes the log.
///
/// A [client](CollectionBuilder::client) has the type `Log<T, Gateway>`, and dereferences to its
/// [`Gateway`]. It stores nothing, and otherwise has the same methods and guarantees as a member.
///
/// Members store the bytes that the producer has encoded, so `T` may differ between nodes. The
/// gateway of a client rejects a message that its own `T` cannot decode, so upgrade the members
/// before a client appends a new variant. A member with [`AnyMessage`](super::AnyMessage) accepts
/// every message. A rejected message uses no offset, id or sequence number, and the client's other
/// messages are appended in order.
///
/// The appends of members are not checked, so a member with the wrong type can append a message at
/// which consumers stop.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
/// let log = smalti::logs::Log::<String>::builder(&network, "audit").online_writer().await?;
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

impl<T: DeserializeOwned + 'static> Replicated for Log<T> {
    type Writer = Self;
    type Client = Log<T, Gateway>;
    type Options = Retention;

    fn join(
        builder: CollectionBuilder<'_, Self>,
        is_online: bool,
    ) -> BoxFuture<'_, Result<Self, Error>> {
        Box::pin(async move {
            let network = builder.network;
            let config = builder.config;
            let retention = builder.options;
            let group = config.group(network.groups(), LOG_KIND, builder.name)?;
            let message_type = Some(MessageType::of::<T>());
            let joined = join(network.groups(), group, &config, retention, message_type).await?;
            if is_online {
                catch_up(&joined.group, retention).await?;
            }
            joined.group.retain_member();
            let access = LogAccess::member(network, &joined, config.version);
            Ok(Self::with(joined.group.share(true), access))
        })
    }

    fn connect(
        builder: CollectionBuilder<'_, Self>,
    ) -> BoxFuture<'_, Result<Log<T, Gateway>, Error>> {
        Box::pin(async move {
            let network = builder.network;
            let config = builder.config;
            let group = config.group(network.groups(), LOG_KIND, builder.name)?;
            let gateway = group.connect().await?;
            let access = LogAccess::client(network, &gateway, config.version);
            Ok(Log::with(gateway, access))
        })
    }
}

impl<T: Serialize + DeserializeOwned + Send + 'static> CollectionBuilder<'_, Log<T>> {
    /// Limits the messages that the log retains, if this node creates the log. By default, the log
    /// retains all of them.
    ///
    /// An existing log keeps its own limits, and [`online_writer`](Self::online_writer) logs a
    /// warning if they differ. Use [`set_retention`](GroupAdmin::set_retention) to change them.
    pub const fn with_retention(mut self, retention: Retention) -> Self {
        self.options = retention;
        self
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
        let group = self
            .config
            .group(self.network.groups(), LOG_KIND, self.name);
        OutputConsumerBuilder::new(group.and_then(GroupBuilder::into_reader))
    }
}

impl<T: Serialize + DeserializeOwned + Send + 'static> Log<T> {
    /// Returns a builder for the log with the given id.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// let log = smalti::logs::Log::<String>::builder(&network, "audit").online_writer().await?;
    /// # Ok(()) }
    /// ```
    pub fn builder(
        network: &Network,
        id: impl Into<CollectionName>,
    ) -> CollectionBuilder<'_, Self> {
        CollectionBuilder::new(network, id.into())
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
        let local = self.member.local.as_ref().expect("a member has a copy");
        match self.member.access.commands.stop_reason() {
            Stopped::Deleted => smalti_collections::log::LogState::default().stats(0..0, 0),
            _ => local.stats(),
        }
    }
}

impl<T> Log<T, Gateway> {
    /// See [`raw::log`](crate::internal::raw::log).
    pub(crate) fn of_gateway(network: &Network, gateway: &Gateway) -> Option<Self> {
        let is_log = gateway.signature() == UniqueId::from(LOG_KIND);
        is_log.then(|| Self::with(gateway.clone(), LogAccess::client(network, gateway, 0)))
    }

    /// Returns the offsets, the size and the consumer groups of the log. The read is linearizable.
    ///
    /// # Errors
    /// [`LogError::Query`] if no quorum responds in time.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String, smalti::groups::Gateway>)
    /// #     -> Result<(), smalti::Error> {
    /// println!("{:?}", log.stats().await?.offsets);
    /// # Ok(()) }
    /// ```
    pub async fn stats(&self) -> Result<LogStats, LogError> {
        self.member.query(ReadMode::Strong, &LogQuery::Stats).await
    }

    /// See [`raw::read_encoded`](crate::internal::raw::read_encoded).
    pub(crate) async fn read_encoded(&self, offset: u64) -> Result<Bytes, LogError> {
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
    /// that waits for a retry delays only the later messages of its key, and a dead letter delays
    /// none. A requeued dead letter can therefore follow later messages of its key. Up to a million
    /// messages of a log can wait for their keys.
    ///
    /// The log stores the key with each message, and ordinary consumers can
    /// [filter](OutputConsumerBuilder::with_key) by it. If the key exceeds 256 bytes, appends fail
    /// with [`KeyTooLong`](LogRefusal::KeyTooLong).
    ///
    /// The backlog of a key occupies one worker, which receives the oldest deliverable message. If
    /// a million messages wait, the other keys wait too, and a warning and `smalti inspect` name
    /// the consumer group that causes it. [`blocking_key`](Self::blocking_key) finds the key, and
    /// [`discard_waiting`](Self::discard_waiting) skips its backlog.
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
            key: Some(MessageKey::new(key.as_ref())),
            ..self.clone()
        }
    }

    /// Appends `message`, and returns its offset once a quorum has committed it.
    ///
    /// The append is retried across leader changes without being duplicated. For throughput, run
    /// many appends concurrently or use [`append_many`](Self::append_many).
    ///
    /// # Errors
    /// [`LogError::Command`] if the message cannot be encoded and decoded again, if the gateway of
    /// a client cannot decode it, if it exceeds 8,191 KiB, if a voter lacks this node's
    /// [version](crate::collections::CollectionConfig::with_version), or if no quorum commits the
    /// message in time. Unless the error
    /// [is a rejection](crate::groups::CommandError::may_have_applied), the message may be in the
    /// log. Use [`append_with_id`](Self::append_with_id) or [`append_once`](Self::append_once) to
    /// retry safely.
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
                .append(None, self.key.clone(), Box::new(message))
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
        self.member.append_many(self.key.clone(), messages).await
    }

    /// Appends `message` unless the log has recently seen `id`, like `Nats-Msg-Id` in JetStream.
    ///
    /// Within the [duplicate window](Retention::expire_ids_after) after the first append, which is
    /// two minutes by default, a repeated id appends nothing and returns the first offset. A
    /// request can therefore be retried at any node, also across failovers and restarts. The log
    /// compares neither the messages nor their [keys](Self::with_key). An id can have any length.
    ///
    /// If all members restart, the time since the last write does not count towards the window. A
    /// full table of ids refuses new ones until the oldest id expires, but still recognizes
    /// duplicates and accepts appends without an id. With a window of one hour, the log accepts 277
    /// new ids per second.
    ///
    /// # Errors
    /// - [`TooManyIds`](LogRefusal::TooManyIds) if `id` is new, and the window already has a
    ///   million ids. By default, this limits the sustained rate to 8,333 ids per second.
    /// - [`EmptyId`](LogRefusal::EmptyId) if `id` is empty.
    /// - [`LogError::Command`] under the same conditions as in [`append`](Self::append).
    ///
    /// # Cancel safety
    /// If the future is dropped, the message may still be appended. Repeating the call within the
    /// window is safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// let first = log.append_with_id("request 4711", "paid".to_owned()).await?;
    /// let retried = log.append_with_id("request 4711", "paid".to_owned()).await?;
    /// assert_eq!(retried, smalti::logs::Appended::Duplicate(first.offset()));
    /// # Ok(()) }
    /// ```
    #[doc(alias("deduplicate", "idempotency_key"))]
    pub async fn append_with_id(
        &self,
        id: impl AsRef<[u8]>,
        message: T,
    ) -> Result<Appended, LogError> {
        let id = match id.as_ref() {
            [] => return Err(LogRefusal::EmptyId.into()),
            id => Deduplication::Id(IdHash::of(id)),
        };
        let key = self.key.clone();
        self.member.append(Some(id), key, Box::new(message)).await
    }

    /// Appends `message` unless the log has already seen `sequence` from `producer`.
    ///
    /// A producer numbers its messages consecutively, starting at 0. It can then retry after any
    /// error, and after a restart, without creating duplicates, until the log
    /// [forgets](Retention::expire_producers_after) the idle producer. The producer may run on any
    /// node, and [`next_sequence`](Self::next_sequence) returns the number at which it continues.
    /// If it runs several appends concurrently, one task must start them in order, for example with
    /// `StreamExt::buffered`. Separately spawned tasks run in any order.
    ///
    /// # Errors
    /// - [`OutOfSequence`](LogRefusal::OutOfSequence) if an earlier message of the producer
    ///   is not in the log.
    /// - [`ProducerExpired`](LogRefusal::ProducerExpired) if the log has
    ///   [forgotten](Retention::expire_producers_after) the producer.
    /// - [`InvalidName`](LogRefusal::InvalidName) or
    ///   [`TooManyProducers`](LogRefusal::TooManyProducers).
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
        let id = Deduplication::Sequence(ProducerSequence { producer, sequence });
        self.member
            .append(Some(id), self.key.clone(), Box::new(message))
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
        let producers: BoundedVec<_, PRODUCERS_MAX> = self
            .member
            .query(ReadMode::Strong, &LogQuery::Producers)
            .await?;
        Ok(BTreeMap::from_iter(producers.0))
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
            key: self.key.clone(),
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
