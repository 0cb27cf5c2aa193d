//! The map's entry for a key.

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_base::time::{Duration, WallTime};

/// A key's entry. Each change makes another one, so that an exchange of it tells whether anything has happened meanwhile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
// The name must equal `collections::export::LEASE_TYPE`.
#[serde(rename = "smalti::Lease")]
pub(super) struct Slot<V> {
    /// The node that holds the lease, or `None` if the key is free.
    holder: Option<PeerId>,
    /// That of the latest holder.
    pub(super) token: u64,
    /// How often that holder has renewed it.
    renewals: u64,
    /// How long it lasts without another renewal, in milliseconds.
    #[serde(rename = "ttl_ms")]
    time_to_live: u64,
    /// The holder's value; `None` where the key is free.
    pub(super) value: Option<V>,
}

impl<V> Slot<V> {
    /// That of a holder that comes after those of `former`.
    ///
    /// Tokens rise by the entries alone. The clock matters only where the former entry is lost or was removed, with all nodes or after
    /// a week: then it keeps them from beginning anew.
    pub(super) fn held(
        former: Option<&Self>,
        holder: PeerId,
        wall: WallTime,
        time_to_live: Duration,
        value: V,
    ) -> Self {
        let next = former.map_or(1, |former| former.token.saturating_add(1));
        Self {
            holder: Some(holder),
            token: next.max(wall.as_micros()),
            renewals: 0,
            time_to_live: u64::try_from(time_to_live.as_millis()).unwrap_or(u64::MAX),
            value: Some(value),
        }
    }

    pub(super) fn time_to_live(&self) -> Duration {
        Duration::from_millis(self.time_to_live)
    }

    /// Whether it is held by the holder with this token.
    pub(super) const fn is_held_by(&self, token: u64) -> bool {
        self.value.is_some() && self.token == token
    }

    /// The next one of the same holder.
    pub(super) fn renewed(self) -> Self {
        Self {
            renewals: self.renewals.saturating_add(1),
            ..self
        }
    }

    /// The same key, free.
    pub(super) fn freed(self) -> Self {
        Self {
            holder: None,
            value: None,
            ..self
        }
    }
}
