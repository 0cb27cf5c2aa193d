//! Clients without a replica, and the gateways that serve them.
//!
//! A client opens one link to one writer of a group, its *gateway*. The client owns a session,
//! numbers its commands like a member, and resends them to another gateway after a failure. The
//! session table then returns the recorded outputs (Ongaro 2014, section 6.3). A gateway forwards
//! commands to the leader, and reports what its own replica has applied. It holds nothing that a
//! client needs after a failover.

mod client;
mod gateway;
mod protocol;
mod selection;
mod stream;
#[cfg(all(test, feature = "testing"))]
mod tests;

pub use self::client::{ClientMachine, IncompleteResults, ReadAnswer, ReadFailure, ReadMode};
pub(crate) use self::gateway::{Forwarded, GatewayMachine};
pub use self::protocol::{
    CLIENTS_ALPN, CLIENTS_MAX, CONSUMERS_MAX, ClientId, ClientMessage, ClientOpening,
    ClientRequest, ClientTraffic, FRAGMENT_LEN, FollowEnd, GatewayAccepted, GatewayMessage,
    GatewayRefusal, GatewayStatus, IDLE_INTERVAL, KeyFilter, LinkNumber, MESSAGE_LEN_MAX,
    RESULT_STREAMS, Service, WATCHES_MAX, Withheld,
};
pub use self::selection::{
    Candidate, MemberSelection, RequestPurpose, SelectionInput, SelectionOutput,
};
pub use self::stream::{ClientStream, GatewayHealth, OFFLINE_TIMEOUT, ResultParts, StreamBacklog};
