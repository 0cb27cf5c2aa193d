//! Lists the encoded types of this crate for the tests of the frozen formats.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::application::StoredEffects;
use crate::backup::{RestoreOutcome, RestoreStep};
use crate::bonds::{GROUPS_ALPN, ItemHeader, StreamHeader};
use crate::clients::{CLIENTS_ALPN, ClientMessage, GatewayMessage, KeyFilter};
use crate::creation::StoredTable;
use crate::entries::Entry;
use crate::event_log::EventBatch;
use crate::events::EventReply;
use crate::messages::Envelope;
use crate::replica::{EncodedSession, SnapshotHeader};
use crate::stored::Stored;

/// The version number that governs an encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// The wire version, for messages between nodes.
    Wire,
    /// The store format, for the records in data directories and backups.
    Store,
    /// The rules release, for commands, outputs and snapshots, which are both sent and stored.
    Rules,
}

/// A function that is called with each type that is encoded as a whole.
pub trait FormatVisitor {
    /// Visits the type `T`. The `name` identifies its fixtures, and must not change.
    fn visit<T: Serialize + DeserializeOwned>(&mut self, format: Format, name: &str);
}

/// Visits the encoded types of this crate.
pub fn visit_formats(visitor: &mut impl FormatVisitor) {
    visitor.visit::<StreamHeader>(Format::Wire, &format!("{GROUPS_ALPN} header"));
    visitor.visit::<ItemHeader>(Format::Wire, &format!("{GROUPS_ALPN} item"));
    visitor.visit::<Envelope>(Format::Wire, &format!("{GROUPS_ALPN} envelope"));
    visitor.visit::<ClientMessage>(Format::Wire, &format!("{CLIENTS_ALPN} client"));
    visitor.visit::<GatewayMessage>(Format::Wire, &format!("{CLIENTS_ALPN} gateway"));
    visitor.visit::<KeyFilter>(Format::Wire, &format!("{CLIENTS_ALPN} filter"));
    visitor.visit::<EventReply>(Format::Wire, &format!("{CLIENTS_ALPN} events"));

    visitor.visit::<<Entry as Stored>::Record>(Format::Store, "entry");
    visitor.visit::<<EventBatch as Stored>::Record>(Format::Store, "events");
    visitor.visit::<StoredTable>(Format::Store, "registrations");

    visitor.visit::<SnapshotHeader>(Format::Rules, "snapshot header");
    visitor.visit::<EncodedSession>(Format::Rules, "session");
    visitor.visit::<StoredEffects>(Format::Rules, "effects");
    visitor.visit::<RestoreStep>(Format::Rules, "restore step");
    visitor.visit::<RestoreOutcome>(Format::Rules, "restore outcome");
}
