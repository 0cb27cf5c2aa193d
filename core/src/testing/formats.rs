//! Lists all encoded types for the tests of the frozen formats.

use smalti_base::wire::Hello;
use smalti_collections::leases::Holder;
use smalti_collections::log::{ConsumerStatus, DeadLetter, LogRefusal, LogStats, StoredMessage};
use smalti_collections::remote::{CollectionQuery, CollectionReply};
use smalti_collections::{Command, Response};
use smalti_consensus::clients::{GatewayAccepted, GatewayRefusal};
use smalti_consensus::testing::Format::{Rules, Store, Wire};
use smalti_consensus::testing::FormatVisitor;
use smalti_discovery::PeerEntry;
use smalti_discovery::paths::Reachability;
use smalti_discovery::tickets::TicketVersionTags;
use smalti_messaging::functions::ServedFunctions;
use smalti_messaging::streams::Marker;

use crate::connections::link::Protocol;
use crate::{admin, discovery, functions, groups, logs, relays, store, streams};

/// Visits each type that Smalti encodes as a whole with postcard. The types of fields are found
/// through their parents.
pub fn visit_formats(visitor: &mut impl FormatVisitor) {
    smalti_consensus::testing::visit_formats(visitor);

    visitor.visit::<Hello>(Wire, "hello");
    visit_protocol::<admin::protocol::AdminProtocol>(visitor);
    visit_protocol::<discovery::CatalogSync>(visitor);
    visit_protocol::<discovery::Gossip>(visitor);
    visit_protocol::<discovery::ticket_store::TicketProtocol>(visitor);
    visit_protocol::<functions::FunctionProtocol>(visitor);
    visit_protocol::<groups::ClientProtocol>(visitor);
    visit_protocol::<groups::Registrations>(visitor);
    visit_protocol::<relays::RelayProtocol>(visitor);
    visit_protocol::<streams::Subscriptions>(visitor);

    // The types that messages carry as byte strings, or that follow the first message of a link.
    visitor.visit::<PeerEntry>(Wire, "peer entry");
    visitor.visit::<Reachability>(Wire, "peer entry reachability");
    visitor.visit::<ServedFunctions>(Wire, "peer entry functions");
    visitor.visit::<TicketVersionTags>(Wire, "peer entry tickets");
    visitor.visit::<Marker>(Wire, "stream marker");
    visitor.visit::<Result<GatewayAccepted, GatewayRefusal>>(Wire, "gateway answer");
    visitor.visit::<CollectionQuery>(Wire, "collection query");
    visitor.visit::<CollectionReply>(Wire, "collection reply");
    visitor.visit::<groups::MachineQuery>(Wire, "state machine query");
    visitor.visit::<logs::LogQuery>(Wire, "log query");
    visitor.visit::<LogStats>(Wire, "log stats");
    visitor.visit::<ConsumerStatus>(Wire, "log consumer status");
    visitor.visit::<DeadLetter>(Wire, "log dead letter");
    visitor.visit::<Result<StoredMessage, logs::FetchError>>(Wire, "log message");
    visitor.visit::<logs::Availability>(Wire, "log availability");

    visitor.visit::<store::wal::IdentityRecord>(Store, "identity");
    visitor.visit::<store::wal::WalRecord>(Store, "wal");
    visitor.visit::<store::StoredSnapshot>(Store, "snapshot");
    visitor.visit::<groups::GroupDescriptor>(Store, "descriptor");
    visitor.visit::<groups::BackupRecord>(Store, "backup");

    visitor.visit::<groups::Versions>(Rules, "application versions");
    visitor.visit::<Command<'_>>(Rules, "collection command");
    visitor.visit::<Response>(Rules, "collection response");
    visitor.visit::<Holder>(Rules, "lease holder");
    visitor.visit::<logs::LogOperation>(Rules, "log command");
    visitor.visit::<Result<logs::LogReply, LogRefusal>>(Rules, "log response");
    visitor.visit::<logs::LogSnapshot>(Rules, "log snapshot");
}

fn visit_protocol<P: Protocol>(visitor: &mut impl FormatVisitor) {
    visitor.visit::<P::Message>(Wire, P::ALPN.as_str());
}
