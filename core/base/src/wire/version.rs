//! The versions of the wire protocol, and their negotiation.

use serde::{Deserialize, Serialize};

/// The supported versions of all wire formats that are not versioned separately.
///
/// Two nodes are compatible if their ranges overlap. Raising `min` prevents rolling upgrades from
/// older versions.
pub const WIRE_VERSIONS: VersionRange = VersionRange {
    min: WireVersion::V17.0,
    max: WireVersion::LATEST.0,
};

/// A version of the wire protocol. A connection uses the newest one that both of its ends support.
///
/// A peer treats a message of a later version as a protocol violation, so a sender must check the
/// version of the connection first. The default is the version that every peer supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WireVersion(u16);

impl WireVersion {
    /// The version of Smalti 0.1.
    pub const V17: Self = Self(17);
    /// The version of Smalti 0.2.
    pub const V18: Self = Self(18);
    /// The newest version that this build supports.
    pub const LATEST: Self = Self::V18;
}

impl Default for WireVersion {
    fn default() -> Self {
        Self(WIRE_VERSIONS.min)
    }
}

/// An inclusive range of wire protocol versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRange {
    /// The oldest supported version.
    pub min: u16,
    /// The newest supported version.
    pub max: u16,
}

impl VersionRange {
    /// Returns the [supported versions](WIRE_VERSIONS) up to `newest`.
    #[must_use]
    pub const fn up_to(newest: WireVersion) -> Self {
        Self {
            min: WIRE_VERSIONS.min,
            max: newest.0,
        }
    }

    /// Returns the newest version in both ranges, or `None` if the ranges do not overlap.
    #[must_use]
    pub fn newest_common(self, other: Self) -> Option<WireVersion> {
        let newest = self.max.min(other.max);
        (newest >= self.min.max(other.min)).then_some(WireVersion(newest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_common_version_is_selected() {
        let range = |min, max| VersionRange { min, max };
        assert_eq!(range(1, 3).newest_common(range(2, 9)), Some(WireVersion(3)));
        assert_eq!(range(2, 9).newest_common(range(1, 2)), Some(WireVersion(2)));
        assert_eq!(range(1, 1).newest_common(range(2, 3)), None);
        let released = WIRE_VERSIONS.newest_common(range(17, 17));
        assert_eq!(released, Some(WireVersion::V17));
    }
}
