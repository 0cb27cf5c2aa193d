//! The credentials that admin commands require.

use smalti_base::id::GroupId;
use smalti_consensus::keys::{GroupKey, OperatorKeys, WriteAccess, WriteKey, WriteVerifier};

use crate::tickets::{Gate, TicketValidator, Validators};

/// A group id with the keys that authorize [admin commands](crate::admin::Admin::operate) on the
/// group.
///
/// A node that [names no operators](crate::NetworkBuilder::with_operators) requires the same proofs
/// from an operator as from a writer: the group key, the write key if the group has one, and the
/// group's tickets. The keys are never sent, and their proofs are valid on one connection only.
/// The tickets are those [added](crate::discovery::Discovery::add_ticket) to the calling node.
///
/// In return, the peer must prove that it is a writer of the group. If the credentials contain
/// keys, the group must have those keys.
///
/// If the calling node has joined the group, its own keys and ticket validators are used unless
/// others are set here. For a collection, use `CollectionConfig::credentials`.
///
/// # Examples
/// ```
/// use smalti::admin::Operation;
/// use smalti::groups::{GroupCredentials, GroupKey};
/// use smalti::{Error, Network, PeerId};
///
/// async fn transfer(node: &Network, leader: PeerId, key: GroupKey) -> Result<(), Error> {
///     let credentials = GroupCredentials::new(key.group_id(None)).with_key(key);
///     node.admin().operate(leader, credentials, Operation::TransferLeadership).await
/// }
/// ```
#[derive(Clone, Debug)]
pub struct GroupCredentials {
    pub(in crate::groups) group: GroupId,
    pub(in crate::groups) keys: OperatorKeys,
    pub(in crate::groups) validators: Validators,
}

impl GroupCredentials {
    /// Creates credentials without keys. They suffice if the calling node is a named operator, or
    /// if it has joined the group.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     network: smalti::Network,
    /// #     peer: smalti::PeerId,
    /// #     id: smalti::GroupId,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::groups::GroupCredentials;
    ///
    /// // This node is a named operator of `peer`, so no key is required.
    /// network.admin().verify_member(peer, GroupCredentials::new(id)).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn new(group: GroupId) -> Self {
        Self::from_parts(group, OperatorKeys::default(), Validators::default())
    }

    pub(crate) const fn from_parts(
        group: GroupId,
        keys: OperatorKeys,
        validators: Validators,
    ) -> Self {
        Self {
            group,
            keys,
            validators,
        }
    }

    /// Adds a group key. If there are several keys, one of them must be the key of the group.
    ///
    /// A [named](GroupKey::named) key is public. If all keys are named, the group may have any key.
    #[must_use]
    pub fn with_key(mut self, key: GroupKey) -> Self {
        self.keys.is_secret |= key.name().is_none();
        self.keys.candidates.push(key);
        self
    }

    /// Sets the write key of the group.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(key: smalti::GroupKey, write_key: smalti::groups::WriteKey) {
    /// use smalti::groups::GroupCredentials;
    ///
    /// let id = key.group_id(Some(&write_key.verifier()));
    /// let credentials = GroupCredentials::new(id).with_key(key).with_write_key(write_key);
    /// # }
    /// ```
    #[must_use]
    pub fn with_write_key(mut self, key: WriteKey) -> Self {
        self.keys.write_key = Some(key);
        self
    }

    /// Requires the peer to present a ticket that `validator` accepts.
    ///
    /// Set this for a group that requires tickets. Otherwise, a peer that has the keys but no
    /// ticket can pose as a member.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     network: smalti::Network,
    /// #     peer: smalti::PeerId,
    /// #     id: smalti::GroupId,
    /// #     key: smalti::GroupKey,
    /// #     jwt: smalti::tickets::Jwt,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::groups::GroupCredentials;
    ///
    /// let credentials = GroupCredentials::new(id).with_key(key).require_ticket(jwt);
    /// network.admin().verify_member(peer, credentials).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn require_ticket(mut self, validator: impl TicketValidator) -> Self {
        self.validators.push(validator);
        self
    }

    /// Returns the id of the group.
    #[must_use]
    pub const fn group(&self) -> GroupId {
        self.group
    }
}

impl From<GroupId> for GroupCredentials {
    fn from(group: GroupId) -> Self {
        Self::new(group)
    }
}

impl From<&Self> for GroupCredentials {
    fn from(credentials: &Self) -> Self {
        credentials.clone()
    }
}

/// The keys with which this node has joined a group, and the group's ticket gate.
#[derive(Clone)]
pub(crate) struct Keyring {
    pub(crate) key: GroupKey,
    pub(crate) access: WriteAccess,
    pub(crate) gate: Option<Gate>,
}

/// The credentials that a group requires of its writers.
pub(crate) struct WriterRequirements {
    pub(crate) key: GroupKey,
    pub(crate) verifier: Option<WriteVerifier>,
    pub(crate) requires_tickets: bool,
}
