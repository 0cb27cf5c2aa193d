//! The heart of Smalti: protocol state machines, the traits that a runtime implements, and the handles that
//! applications use. No socket, file, operating-system clock or randomness is touched here; applications
//! depend on `smalti`, which runs this over QUIC, and test with `smalti-sim`, which simulates it.
//!
//! | module | what is in it |
//! | --- | --- |
//! | [`protocol`] | the protocols as machines: state and messages, no async, no I/O |
//! | [`node`] | workers that run the machines, and the handles behind the public modules |
//! | [`runtime`] | what a node needs of the world: transport, clock, randomness, tasks, files, the durable store |
//! | [`wire`] | codec, frames, limits, close codes, the hello of every connection |
//! | [`id`](mod@id) | digests, identifiers, keys |
//! | [`time`] | the monotonic and the wall clock's readings |
//! | [`datum`], [`schema`] | what travels in streams, and the shape of its type |
//! | [`watch`], [`select!`] | to wait for a value or for the first of several futures, in an order that replays |
//!
//! For applications: [`network`], [`discovery`], [`streams`], [`functions`], [`groups`], [`collections`], [`tickets`], [`leases`],
//! [`declare`], [`primitives`].

#[doc(hidden)]
pub mod buggify;
pub mod node;
pub mod runtime;
#[doc(hidden)]
pub mod select;
pub mod watch;
pub mod witness;

pub use buggify::buggify;
pub use bytes::Bytes;
pub use node::collections::declare::{
    CollectionDef, ConsumerOf, ProducerOf, ReaderDef, ReaderDef as CollectionReader, ReaderOf,
    StreamConsumer, StreamDef, StreamProducer, WriterDef, WriterDef as CollectionWriter, WriterOf,
};
pub use node::groups::Consistency::{self, Strong, Weak};
pub use node::groups::Group;
pub use node::streams::{Consumer, Producer};
pub use node::{Network, NetworkBuilder};
pub use smalti_base::id::{
    Digest, FunctionId, GroupId, NetworkId, PeerId, SecretKey, StoreId, StreamId, Tag, UniqueId,
};
pub use smalti_base::{id, tag, time, unique_id};
pub use smalti_consensus::keys::GroupKey;
pub use smalti_messaging::datum::{Datum, Raw};
pub use smalti_messaging::streams::Criteria;

/// The node: entry point, identity, links.
pub mod network {
    pub use smalti_base::wire::CloseCode;

    pub use crate::node::{
        Backend, Clock, Error, Inspection, Link, LinkError, LinkReceiver, LinkSender, Local,
        Network, NetworkBuilder, Protocol, Provides, RelayMode, WayTo, World,
    };
}

/// The other nodes of the network, and what they offer.
pub mod discovery {
    pub use smalti_base::wire::{HostAddr, PeerAddr};
    pub use smalti_discovery::{
        BootstrapPeer, Catalog, Config, ConfigBuilder, ConfigError, EntryError, EntryVersion,
        Event, GroupInfo, PeerEntry, PeerInfo, RequestError, SignedPeerEntry, StreamInfo,
        SyncFailure, VerifiedEntry,
    };

    pub use crate::node::discovery::{CatalogWatch, Discovery, Error, Events, EventsLagged};
    pub use crate::tickets::RenewalError;
}

/// Tickets, which nodes show to be let in, and the validators that judge them.
///
/// A producer, a consumer, a function, a group or a collection that [requires a ticket](crate::streams::ProducerBuilder::require_ticket) lets in only the nodes that have one which its [`TicketValidator`](tickets::TicketValidator)
/// takes. The tickets of a node are [added](crate::discovery::Discovery::add_ticket) to it, and shown only to those that ask it.
pub mod tickets {
    pub use smalti_discovery::tickets::{
        Expiration, TICKET_BYTES_MAX, TICKETS_MAX, Ticket, TicketClass,
    };

    pub use crate::node::discovery::RenewalError;
    pub use crate::node::tickets::{Holder, InvalidTicket, TicketValidator};
}

/// Typed messages, from producers to the consumers that find them.
pub mod streams {
    pub use smalti_base::schema::Difference;
    pub use smalti_messaging::datum::{Datum, DecodeError, EncodeError, Raw};
    pub use smalti_messaging::streams::consumer::Event as ConsumerEvent;
    pub use smalti_messaging::streams::criteria::{Field, Value};
    pub use smalti_messaging::streams::history::{History, Position, Start};
    pub use smalti_messaging::streams::producer::Event as ProducerEvent;
    pub use smalti_messaging::streams::segment::DATUM_LEN_MAX;
    pub use smalti_messaging::streams::{Backoff, BackoffError, Criteria, CriteriaError, Refusal};

    pub use crate::node::discovery::EventsLagged;
    pub use crate::node::streams::{
        Consumer, ConsumerBuilder, ConsumerError, Events, Fold, Keyed, Latest, Meta, NotSynced,
        Online, Producer, ProducerBuilder, ProducerError, SendError, Stats, Streams, Subscribed,
        Subscribers, SubscriptionState, SubscriptionStats, TryRecvError, TrySendError, Unsuitable,
        View, ViewBuilder, When,
    };
    pub use crate::node::{HistoryReport, StreamReport, UnreadReport};
}

/// Calls from one node to another: request and reply, and jobs that are handed out.
pub mod functions {
    pub use smalti_messaging::functions::{Key, PAYLOAD_LEN_MAX, Refusal};

    pub use crate::node::FunctionReport;
    pub use crate::node::functions::{
        CallContext, CallError, Caller, CallerBuilder, DispatchError, Dispatcher,
        DispatcherBuilder, Functions, Handler, HandlerBuilder, HandlerError, Never, Replies,
    };
}

/// Groups of nodes that agree on one history of commands.
pub mod groups {
    pub use smalti_consensus::bonds::{BondState, Config as BondsConfig, Refusal};
    pub use smalti_consensus::keys::{GroupKey, WriteKey, WriteKeyMismatch, WriteVerifier};
    pub use smalti_consensus::{
        ApplyContext, Config as ConsensusConfig, ConfigError, CreationRule, Difference, Generation,
        Index, LeadershipPreference, ParsePositionError, Position as Cursor, RestoreError, Role,
        Term, Version,
    };

    pub use crate::node::groups::{
        Backup, BackupError, Bond, Bonds, CommandError, Committed, Condition, Consistency,
        Discarded, Executed, GenerationChange, Group, GroupBuilder, GroupEvent, GroupStatus,
        Groups, IndexRange, JoinError, NoOp, NotABackup, Operation, OperationRefused, Pending,
        PendingMany, Queried, QueryError, Recovery, Serialized, Snapshot, StateMachine, Stopped,
        Storage, Waiting, When,
    };
    pub use crate::node::streams::Events;
    pub use crate::node::{GroupReport, OperationError};
}

/// Collections that all nodes have in common: what one writes, all read.
///
/// ```
/// use smalti_core::collections::{Map, OpenError, WriteError};
/// use smalti_core::Network;
/// use smalti_base::id::StoreId;
/// use smalti_base::unique_id;
///
/// const PRICES: StoreId = unique_id!("prices");
/// type Prices = Map<String, u64>;
///
/// async fn on_one_node(network: &Network) -> Result<(), Box<dyn std::error::Error>> {
///     let prices = Prices::online_writer(network, PRICES).await?;
///     let written = prices.insert("bread".to_owned(), 310).await?;
///     assert_eq!(written.output, None, "there was no price before");
///     Ok(())
/// }
///
/// async fn on_another(network: &Network) -> Result<(), OpenError> {
///     let prices = Prices::online_reader(network, PRICES).await?;
///     if let Some(price) = prices.get("bread") {
///         println!("bread costs {price}");
///     }
///     Ok(())
/// }
/// ```
pub mod collections {
    pub use smalti_base::id::StoreId;
    pub use smalti_collections::{
        Collection, Inserted, Key, MapChange, OutOfBounds, QueueChange, SchemaConflict, SetChange,
        Value, VecChange,
    };
    pub use smalti_consensus::Version;

    pub use crate::node::collections::declare::{
        CollectionDef, ReaderDef, ReaderDef as CollectionReader, WriterDef,
        WriterDef as CollectionWriter,
    };
    pub use crate::node::collections::kinds::{
        Batch, Cell, Map, Once, PriorityQueue, Results, Set, Ticket, Vec,
    };
    pub use crate::node::collections::{
        CellReader, CellWriter, Changed, Changes, CollectionConfig, Conflict, Exchanged,
        GenerationChange, GenerationChangeCause, Lagged, MapReader, MapWriter, OnceReader,
        OnceWriter, OpenError, PriorityQueueReader, PriorityQueueWriter, Reader, Reapplied,
        SetReader, SetWriter, SyncConfig, Updated, VecReader, VecWriter, View, When, WriteError,
        Writer, Written,
    };
    pub use crate::node::groups::{Condition, Executed};
}

pub use node::{leases, metrics};

/// Collections and streams that are declared once and used by name.
pub mod declare {
    pub use crate::node::collections::declare::*;
    pub use crate::node::functions::declare::*;
    pub use crate::{collection, function, stream};
}

/// What the other modules are built of.
pub mod primitives {
    pub use smalti_base::id::*;
    pub use smalti_base::time::{Duration, Instant, WallTime};
}
