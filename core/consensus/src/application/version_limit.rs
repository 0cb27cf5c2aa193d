//! The application versions that a command may require.

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;

/// The application version of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MemberVersion {
    /// The version, or `None` if the member has not announced one.
    pub version: Option<u32>,
    /// The member.
    pub peer: PeerId,
}

/// The limit for the application version that a new command may require.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionLimit {
    /// The member with the lowest version among this member, the voters, and the connected members
    /// that could replace a voter.
    pub(crate) oldest: MemberVersion,
    /// The highest version that an applied command has required.
    pub(crate) in_use: u32,
}

impl VersionLimit {
    /// Returns the limit of a node that knows no version, not even that of `peer`.
    #[must_use]
    pub const fn unknown(peer: PeerId) -> Self {
        Self {
            oldest: MemberVersion {
                version: None,
                peer,
            },
            in_use: 0,
        }
    }

    /// Checks that a command may require the version `required`.
    ///
    /// A version that is already in use is always allowed. Rejecting it would protect no member,
    /// and one downgraded or unreachable voter would block all writes.
    ///
    /// # Errors
    ///
    /// Returns a member that is not known to support the version.
    pub fn check(&self, required: u32) -> Result<(), MemberVersion> {
        if required <= self.in_use || Some(required) <= self.oldest.version {
            Ok(())
        } else {
            Err(self.oldest)
        }
    }
}
