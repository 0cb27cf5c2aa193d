//! Sans-IO state machines for Raft groups.
//!
//! The state machines are in these modules:
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`group`] | One group on one node. Drivers run [`GroupMachine`](group::GroupMachine). |
//! | `member` | The node's member in one generation. |
//! | `generations` | Confirms, recovers and merges the generations of a group. |
//! | `node` | The state of the node that outlives a generation. |
//! | `snapshots` | Encodes, saves, serves and downloads snapshots, and catches up with the log. |
//! | [`clients`] | Clients without a replica, and the gateways that serve them. |
//! | [`replica`] | Applies the log to the replicated state, with exactly-once sessions. |
//! | [`raft`] | Elections, log replication and membership changes. |
//! | `context` | The node's identity, peers, disk, jobs and outputs. |
//! | [`creation`] | Creates each group once, through a quorum of the bootstrap peers. |
//! | [`events`] | Tracks the stored events, and reads them from other nodes. |
//! | [`bonds`], [`keys`] | Authenticated connections between members, and the keys of a group. |
//! | `testing` | The test kit, if the `testing` feature is enabled. |
//!
//! They share the types of the following modules. Each imports only from the rows below it, and
//! `stored` also imports from `keys`.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`driver`] | The inputs, outputs, jobs and status of a group's state machine. |
//! | [`messages`] | The messages that members exchange. |
//! | [`application`] | The interface to the state that a group replicates. |
//! | [`backup`] | The commands that restore a backup. |
//! | [`stored`] | The records as which entries and other types of messages are stored. |
//! | [`storage`] | The interface to durable storage. |
//! | [`event_log`] | The events that a state machine emits, and the interface to their store. |
//! | [`entries`] | Log entries, and the values that they contain. |
//! | [`config`] | The settings of a group member. |
//! | [`limits`] | The resources that a node grants to each of its groups. |
//! | [`ids`] | Identifiers and counters. |
//!
//! The crate root re-exports nothing, so each import names the module that defines the type.
//! `core/tests/tidy.rs` checks this, and that the modules have no import cycle.
//!
//! This is an internal crate. Applications depend on `smalti`.

/// Defines a trait through which other packages of Smalti change private fields of a configuration.
/// The `smalti` crate does not re-export the trait, so applications cannot use it.
macro_rules! internal_settings {
    ($(#[$doc:meta])* $name:ident for $config:ty {
        $($field:ident: $type:ty, $field_mut:ident, $setter:ident;)*
    }) => {
        $(#[$doc])*
        #[doc(hidden)]
        pub trait $name: Sized {$(
            fn $field_mut(&mut self) -> &mut $type;

            #[must_use]
            fn $setter(mut self, value: $type) -> Self {
                *self.$field_mut() = value;
                self
            }
        )*}

        impl $name for $config {$(
            fn $field_mut(&mut self) -> &mut $type {
                &mut self.$field
            }
        )*}
    };
}

pub mod application;
pub mod backup;
pub mod bonds;
pub mod clients;
pub mod config;
mod context;
pub mod creation;
pub mod driver;
pub mod entries;
pub mod event_log;
pub mod events;
mod generations;
pub mod group;
pub mod ids;
pub mod keys;
pub mod limits;
mod member;
pub mod messages;
mod node;
pub mod raft;
pub mod replica;
mod snapshots;
pub mod storage;
pub mod stored;
#[cfg(feature = "testing")]
pub mod testing;
