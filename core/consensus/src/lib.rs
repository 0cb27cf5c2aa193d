//! Sans-IO state machines for Raft groups.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`group`] | One group on one node. Drivers run [`GroupMachine`](group::GroupMachine). |
//! | `member` | The node's member in one generation. |
//! | `generations` | Confirms, recovers and merges the generations of a group. |
//! | `node` | The state of the node that outlives a generation. |
//! | `snapshots` | Encodes, saves, serves and downloads snapshots, and catches up with the log. |
//! | [`clients`] | Clients without a replica, and the gateways that serve them. |
//! | `replica` | Applies the log to the application's state machine, with exactly-once sessions. |
//! | [`raft`] | Elections, log replication and membership changes. |
//! | `context` | The node's identity, peers, disk, jobs and outputs. |
//! | [`creation`] | Creates each group once, through a quorum of the bootstrap peers. |
//! | [`events`] | The events that state machines emit, and the protocol that reads them. |
//! | [`bonds`], [`keys`] | Authenticated connections between members, and the keys of a group. |
//! | [`stored`] | The records as which entries and other types of messages are stored. |
//! | `testing` | The test kit, if the `testing` feature is enabled. |
//!
//! The crate root exports the entries, messages and configuration that these modules share.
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

pub mod bonds;
pub mod clients;
mod common;
mod context;
pub mod creation;
pub mod events;
mod generations;
pub mod group;
pub mod keys;
mod member;
mod node;
pub mod raft;
mod replica;
mod snapshots;
#[cfg(feature = "testing")]
pub mod testing;

pub use self::common::*;
