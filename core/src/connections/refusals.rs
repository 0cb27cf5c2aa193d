//! Counts the connections and requests that a node refuses.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;

use smalti_base::sync::IgnorePoison;
use smalti_base::wire::HelloError;

use super::LinkError;
use crate::task::{Tasks, warn_limited};

/// The reason why a node has refused a connection or a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum RefusalReason {
    /// The peer did not prove the network id and secret.
    NotAdmitted,
    /// The peer has no wire version in common with this node.
    WrongVersion,
    /// The first message of a connection was not a hello.
    InvalidHello,
    /// The hello did not arrive within 5 s.
    HelloTimeout,
    /// Too many newer connections were waiting for admission.
    ConnectionEvicted,
    /// The peer did not send a request or read its response in time.
    RequestTimeout,
    /// Newer requests have exhausted the byte budget.
    RequestEvicted,
}

impl RefusalReason {
    const ALL: [Self; 7] = [
        Self::NotAdmitted,
        Self::WrongVersion,
        Self::InvalidHello,
        Self::HelloTimeout,
        Self::ConnectionEvicted,
        Self::RequestTimeout,
        Self::RequestEvicted,
    ];

    /// Returns the label that logs and metrics use.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NotAdmitted => "not_admitted",
            Self::WrongVersion => "wrong_version",
            Self::InvalidHello => "invalid_hello",
            Self::HelloTimeout => "hello_timeout",
            Self::ConnectionEvicted => "connection_evicted",
            Self::RequestTimeout => "request_timeout",
            Self::RequestEvicted => "request_evicted",
        }
    }

    /// Classifies a failed admission. Returns `None` if the peer itself has ended the connection.
    pub(super) fn of(error: &LinkError) -> Option<Self> {
        match error {
            LinkError::Hello { error, .. } => Some(match **error {
                HelloError::WrongVersion { .. } => Self::WrongVersion,
                _ => Self::NotAdmitted,
            }),
            LinkError::HelloTimeout { .. } => Some(Self::HelloTimeout),
            LinkError::Frame(_) | LinkError::Decode(_) | LinkError::Truncated => {
                Some(Self::InvalidHello)
            }
            _ => None,
        }
    }
}

/// The refusals since the start of the node.
#[derive(Default)]
pub(super) struct Refusals(Mutex<BTreeMap<RefusalReason, u64>>);

impl Refusals {
    /// Counts and logs a refusal.
    pub(super) fn record(&self, tasks: &Tasks, reason: RefusalReason, address: SocketAddr) {
        *self.0.lock().ignore_poison().entry(reason).or_default() += 1;
        warn_limited!(tasks, %address, reason = reason.as_str(), "refused a peer");
    }

    /// Returns the count for every reason, including those that have not occurred.
    pub(super) fn counts(&self) -> BTreeMap<RefusalReason, u64> {
        let counts = self.0.lock().ignore_poison();
        let count = |reason| (reason, counts.get(&reason).copied().unwrap_or(0));
        RefusalReason::ALL.map(count).into()
    }
}
