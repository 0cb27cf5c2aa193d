//! How a node keeps a collection.

use smalti_base::id::{Digest, GroupId, StoreId};
use smalti_base::time::Duration;
use smalti_consensus::Config;
use smalti_consensus::keys::{GroupKey, OperatorKeys, WriteKey, WriteVerifier};

use super::{Cell, Collection, Map, Once, PriorityQueue, Set};
use crate::groups::{COMMAND_TIMEOUT, GroupCredentials, Storage};
use crate::tickets::{TicketValidator, Validators};

/// How this node keeps a collection. Nodes may differ, and each may be restarted with other settings while the others go on, but for
/// these: all must give the same secrets, or the verifier in place of the write secret, else they have different collections; and
/// the same storage, else a node is refused and says so.
///
/// ```
/// use smalti_core::collections::CollectionConfig;
/// use smalti_core::groups::Storage;
///
/// let config = CollectionConfig::default().with_storage(Storage::Durable);
/// ```
#[derive(Clone, Debug)]
pub struct CollectionConfig {
    consensus: Option<Config>,
    voters: Option<u32>,
    recover_after: Option<Duration>,
    pub(super) storage: Storage,
    pub(super) command_timeout: Duration,
    pub(super) votes: bool,
    pub(super) secret: Option<GroupKey>,
    pub(super) write_secret: Option<WriteKey>,
    pub(super) write_verifier: Option<WriteVerifier>,
    pub(super) validators: Validators,
    pub(super) join_only: bool,
}

impl Default for CollectionConfig {
    fn default() -> Self {
        Self {
            consensus: None,
            voters: None,
            recover_after: None,
            storage: Storage::InMemory,
            command_timeout: COMMAND_TIMEOUT,
            votes: true,
            secret: None,
            write_secret: None,
            write_verifier: None,
            validators: Validators::default(),
            join_only: false,
        }
    }
}

impl CollectionConfig {
    /// Sets the consensus settings of this collection. The default is the
    /// [node's settings](crate::network::Config::consensus).
    ///
    /// [`with_voters`](Self::with_voters) and [`with_recover_after`](Self::with_recover_after) take
    /// precedence, regardless of the order of the calls.
    #[must_use]
    pub fn with_consensus_config(mut self, config: Config) -> Self {
        self.consensus = Some(config);
        self
    }

    /// Prevents this node from creating the collection. See
    /// [`GroupBuilder::join_only`](crate::groups::GroupBuilder::join_only).
    #[must_use]
    pub const fn join_only(mut self) -> Self {
        self.join_only = true;
        self
    }

    /// Sets the maximum number of writers that vote. Writes require a majority of the voters, and
    /// the oldest writers are preferred. The default is [`max_voters`](Config::max_voters) of the
    /// consensus settings, which is 5.
    #[must_use]
    pub const fn with_voters(mut self, voters: u32) -> Self {
        self.voters = Some(voters);
        self
    }

    /// This node writes, and is never one of those that decide together what is written. For workers that come and go: however
    /// many of them stop at once, the others go on. It takes another node that votes. Of this node alone; the others may differ.
    /// Default: it may vote, after those that have been there for longer.
    #[must_use]
    pub const fn without_vote(mut self) -> Self {
        self.votes = false;
        self
    }

    /// Sets how long a collection that has [lost quorum](super::Reader::missing_writers) waits
    /// before it [recovers](super::Writer::recover) without the missing writers. Acknowledged
    /// writes that only those writers stored are lost.
    ///
    /// The default is [`recover_after`](Config::recover_after) of the consensus settings, which
    /// disables automatic recovery.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use smalti_core::collections::CollectionConfig;
    ///
    /// // A cache: old data is better than none.
    /// let config = CollectionConfig::default().with_recover_after(Duration::from_secs(60));
    /// ```
    #[must_use]
    pub fn with_recover_after(mut self, patience: Duration) -> Self {
        self.recover_after = Some(patience);
        self
    }

    /// Where the collection is kept. Default: in memory.
    #[must_use]
    pub fn with_storage(mut self, storage: Storage) -> Self {
        self.storage = storage;
        self
    }

    /// How long this node tries to have a write committed before it gives it up. Default: 30 s.
    #[must_use]
    pub fn with_command_timeout(mut self, timeout: Duration) -> Self {
        self.command_timeout = timeout;
        self
    }

    /// Lets only those open the collection who know this secret. Default: whoever is in the network. An id is no secret: members tell it to all nodes that ask.
    #[must_use]
    pub fn with_secret(mut self, secret: GroupKey) -> Self {
        self.secret = Some(secret);
        self
    }

    /// Lets only those write to the collection who know this secret, as this node does. The others can open it to read it, with
    /// the [verifier](Self::with_write_verifier) of the secret in its place; members refuse everything of them that would change
    /// anything. Default: whoever can open the collection may write to it.
    ///
    /// ```
    /// use smalti_core::collections::{CollectionConfig, Map, OpenError};
    /// use smalti_core::groups::{WriteKey, WriteVerifier};
    /// use smalti_core::Network;
    /// use smalti_core::id::StoreId;
    /// use smalti_core::unique_id;
    ///
    /// const PRICES: StoreId = unique_id!("prices");
    /// type Prices = Map<String, u64>;
    ///
    /// async fn in_the_shop(network: &Network, secret: WriteKey) -> Result<(), OpenError> {
    ///     println!("customers need this: {}", secret.verifier());
    ///     let config = CollectionConfig::default().with_write_secret(secret);
    ///     let builder = Prices::builder(network, PRICES).with_config(config);
    ///     let prices = builder.online_writer().await?;
    ///     Ok(())
    /// }
    ///
    /// async fn at_a_customer(network: &Network, verifier: WriteVerifier) -> Result<(), OpenError> {
    ///     let config = CollectionConfig::default().with_write_verifier(verifier);
    ///     let builder = Prices::builder(network, PRICES).with_config(config.clone());
    ///     let prices = builder.online_reader().await?;
    ///     println!("bread costs {:?}", prices.get("bread"));
    ///     let refused = Prices::builder(network, PRICES).with_config(config).writer().await;
    ///     assert!(matches!(refused, Err(OpenError::ReadOnly)));
    ///     Ok(())
    /// }
    /// ```
    ///
    /// A reader that knows the secret as well helps others to catch up; of one that does not nobody takes anything, so that the
    /// writers have to serve all readers.
    ///
    /// Where all writers of a collection in memory are gone, the next one gets back what readers have kept. It does not trust them: the
    /// writers have certified the contents with the secret. But it cannot know of writes that every reader it finds withholds, or has
    /// not heard of: those are lost. So are the contents where no reader can be reached when it comes.
    #[must_use]
    pub fn with_write_secret(mut self, secret: WriteKey) -> Self {
        self.write_secret = Some(secret);
        self
    }

    /// Opens a collection to which only those write who know the [secret](Self::with_write_secret) of this verifier. Without it
    /// this node can only read: to open a writer fails by [`OpenError::ReadOnly`](super::OpenError::ReadOnly). Default: whoever
    /// can open the collection may write to it.
    #[must_use]
    pub fn with_write_verifier(mut self, verifier: WriteVerifier) -> Self {
        self.write_verifier = Some(verifier);
        self
    }

    /// Lets only those nodes open the collection that have a [ticket](crate::tickets) which `validator` takes, as by
    /// [`GroupBuilder::require_ticket`](crate::groups::GroupBuilder::require_ticket). Default: no ticket is asked for.
    #[must_use]
    pub fn require_ticket(mut self, validator: impl TicketValidator) -> Self {
        self.validators.push(validator);
        self
    }

    /// Returns the credentials for admin commands on the collection `id`, whose group is `group`.
    ///
    /// The credentials contain the secrets and ticket validators of this configuration, and apply
    /// to any kind of collection. An [inspection](crate::Network::inspect) reports the group id.
    ///
    /// # Examples
    /// ```
    /// # use smalti_core as smalti;
    /// use smalti::collections::CollectionConfig;
    /// use smalti::groups::{Backup, OperationError};
    /// use smalti::{GroupId, Network, PeerId};
    ///
    /// async fn save(node: &Network, peer: PeerId, id: GroupId) -> Result<Backup, OperationError> {
    ///     let credentials = CollectionConfig::default().credentials("prices", id);
    ///     node.backup(peer, credentials, |_| {}).await
    /// }
    /// ```
    #[must_use]
    pub fn credentials(&self, id: impl Into<StoreId>, group: GroupId) -> GroupCredentials {
        const KINDS: [&str; 7] = [
            super::kinds::TypedLeases::<u8, u8>::KIND,
            Cell::<u8>::KIND,
            Map::<u8, u8>::KIND,
            Once::<u8>::KIND,
            PriorityQueue::<u8, u8, u8>::KIND,
            Set::<u8>::KIND,
            super::Vec::<u8>::KIND,
        ];
        let id = id.into();
        let keys = OperatorKeys {
            candidates: KINDS.iter().map(|kind| self.key(kind, id)).collect(),
            is_secret: self.secret.as_ref().is_some_and(|key| key.name().is_none()),
            write_key: self.write_secret.clone(),
        };
        GroupCredentials::from_parts(group, keys, self.validators.clone())
    }

    /// Returns the consensus settings on a node whose default settings are `default`.
    pub(super) fn consensus(&self, default: &Config) -> Config {
        let mut config = self.consensus.as_ref().unwrap_or(default).clone();
        config.max_voters = self.voters.unwrap_or(config.max_voters);
        config.recover_after = self.recover_after.or(config.recover_after);
        config
    }

    /// The key of the group of the collection `id` of this kind.
    pub(super) fn key(&self, kind: &str, id: StoreId) -> GroupKey {
        let mut parts = vec![kind.as_bytes(), id.as_bytes()];
        parts.extend(self.secret.as_ref().map(|secret| &secret.as_bytes()[..]));
        // A digest of a secret is as good a secret. Without one the key is for everybody to know, like the id.
        let digest = Digest::of("key of a collection 1", &parts);
        GroupKey::from_bytes(*digest.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use smalti_consensus::keys::WriteKeyMismatch;

    use super::*;
    use crate::collections::OpenError;
    use crate::groups::JoinError;
    use crate::network::alone::Alone;

    #[test]
    fn who_knows_the_verifier_of_the_write_secret_alone_opens_readers() {
        let runtime = Arc::new(Alone::default());
        let network = runtime.node();
        let id = StoreId::from("cell");
        let writer = |config: &CollectionConfig| {
            let opened = Cell::<u64>::builder(&network, id)
                .with_config(config.clone())
                .writer();
            runtime.run(opened)
        };
        let reader = |config: &CollectionConfig| {
            let opened = Cell::<u64>::builder(&network, id)
                .with_config(config.clone())
                .reader();
            runtime.run(opened).unwrap()
        };
        let secret = WriteKey::from_bytes([1; 32]);
        let reading = CollectionConfig::default().with_write_verifier(secret.verifier());
        let writing = CollectionConfig::default().with_write_secret(secret.clone());
        let open = CollectionConfig::default();
        assert_eq!(writer(&reading).err(), Some(OpenError::ReadOnly));
        assert_eq!(network.groups().joined(), []);
        let cell = reader(&reading);
        let joined = network.groups().joined();
        drop(cell);
        assert!(
            runtime
                .run_without("", std::future::pending::<()>())
                .is_none()
        );
        let cell = writer(&writing).unwrap();
        assert_eq!(network.groups().joined(), joined, "it is the same group");
        runtime.run(cell.write(5)).unwrap();
        let without = writer(&open).unwrap();
        assert_eq!(network.groups().joined().len(), 2, "it is another");
        drop((cell, without));

        let other = WriteKey::from_bytes([2; 32]).verifier();
        let mixed = writing.with_write_verifier(other);
        let mismatch = WriteKeyMismatch {
            of_key: secret.verifier(),
            given: other,
        };
        let refused = OpenError::Join(JoinError::WriteKey(mismatch));
        assert_eq!(writer(&mixed).err(), Some(refused));
        let shown = format!("{mixed:?}");
        assert!(shown.contains("WriteKey(..)"), "{shown}");
    }

    #[test]
    fn setters_commute() {
        let (node, own) = (
            Config::default().with_log_window(1),
            Config::default().with_log_window(2),
        );
        let minute = Duration::from_secs(60);
        let overrides = |config: CollectionConfig| config.with_voters(3).with_recover_after(minute);
        let expected = |base: &Config| base.clone().with_max_voters(3).with_recover_after(minute);
        let default = CollectionConfig::default;
        for config in [
            overrides(default()).with_consensus_config(own.clone()),
            overrides(default().with_consensus_config(own.clone())),
        ] {
            assert_eq!(config.consensus(&node), expected(&own));
        }
        assert_eq!(overrides(default()).consensus(&node), expected(&node));
    }

    #[test]
    fn an_empty_secret_is_rejected() {
        let runtime = Arc::new(Alone::default());
        let network = runtime.node();
        let config = CollectionConfig::default().with_secret(GroupKey::from_secret(""));
        let opened = Cell::<u64>::builder(&network, "cell")
            .with_config(config)
            .writer();
        assert_eq!(
            runtime.run(opened).err(),
            Some(OpenError::Join(JoinError::EmptyKey))
        );
    }
}
