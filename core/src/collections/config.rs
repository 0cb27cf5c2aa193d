//! The configuration of a collection.

use smalti_base::error::{Error, invalid_input};
use smalti_base::id::{Digest, GroupId, StoreId};
use smalti_base::text::quote;
use smalti_base::time::Duration;
use smalti_collections::OnUnknownFields;
use smalti_consensus::config::{Config, LeadershipPreference};
use smalti_consensus::keys::{GroupKey, OperatorKeys, WriteKey, WriteVerifier};

use super::{Cell, Collection, CollectionName, Map, Once, PriorityQueue, Set};
use crate::groups::NAME_LEN_MAX;
use crate::groups::{COMMAND_TIMEOUT, GroupBuilder, GroupCredentials, Groups, NoOp, Storage};
use crate::tickets::{TicketValidator, Validators};

/// The identifier of the kind of a [`Log`](crate::logs::Log).
pub(crate) const LOG_KIND: &str = "log 1";

/// The configuration of a collection on one node.
///
/// Most settings may differ between nodes, and can be changed with a rolling restart. Three must
/// match:
///
/// - The secrets. Nodes with different secrets open different collections. A client may set the
///   write verifier instead of the write secret.
/// - The storage. A node with a different storage is rejected, and reports the mismatch. The
///   [default](Self::with_storage) depends on whether the node has a data directory.
/// - Whether tickets are required. A node that disagrees is rejected too.
///
/// # Examples
/// ```
/// use smalti::collections::CollectionConfig;
/// use smalti::groups::Storage;
///
/// // A cache that is not written to the node's data directory.
/// let config = CollectionConfig::default().with_storage(Storage::InMemory);
/// ```
#[derive(Clone, Debug)]
pub struct CollectionConfig {
    consensus: Option<Config>,
    min_voters: Option<u32>,
    storage: Option<Storage>,
    pub(super) command_timeout: Duration,
    votes: bool,
    pub(super) secret: Option<GroupKey>,
    pub(super) write_secret: Option<WriteKey>,
    pub(super) write_verifier: Option<WriteVerifier>,
    persists_write_secret: bool,
    pub(super) validators: Validators,
    pub(super) join_only: bool,
    counts_downtime: bool,
    pub(crate) version: u32,
    pub(super) on_unknown_fields: OnUnknownFields,
}

impl Default for CollectionConfig {
    fn default() -> Self {
        Self {
            consensus: None,
            min_voters: None,
            storage: None,
            command_timeout: COMMAND_TIMEOUT,
            votes: true,
            secret: None,
            write_secret: None,
            write_verifier: None,
            persists_write_secret: false,
            validators: Validators::default(),
            join_only: false,
            counts_downtime: false,
            version: 0,
            on_unknown_fields: OnUnknownFields::Fail,
        }
    }
}

impl CollectionConfig {
    /// Sets the consensus settings of this collection, such as its number of voters. They replace
    /// all of the [node's settings](crate::network::Config::consensus), which are the default.
    ///
    /// # Examples
    /// ```
    /// use smalti::collections::CollectionConfig;
    /// use smalti::groups::ConsensusConfig;
    ///
    /// let consensus = ConsensusConfig::default().with_max_voters(3);
    /// let config = CollectionConfig::default().with_consensus_config(consensus);
    /// ```
    #[must_use]
    pub fn with_consensus_config(mut self, config: Config) -> Self {
        self.consensus = Some(config);
        self
    }

    /// Sets the [number of voters](crate::groups::ConsensusConfig::min_voters) that a durable
    /// collection requires to accept writes.
    ///
    /// All other consensus settings remain those of the node, or those of
    /// [`with_consensus_config`](Self::with_consensus_config). Opening fails unless the value is 1,
    /// 3 or 5, and a value above 1 requires durable storage.
    ///
    /// # Examples
    /// ```
    /// use smalti::collections::CollectionConfig;
    /// use smalti::groups::Storage;
    ///
    /// // A canary that is the only node to open the collection cannot write to it.
    /// let config = CollectionConfig::default().with_storage(Storage::Durable).with_min_voters(3);
    /// ```
    #[must_use]
    pub const fn with_min_voters(mut self, min_voters: u32) -> Self {
        self.min_voters = Some(min_voters);
        self
    }

    /// Prevents this node from creating the collection. See
    /// [`GroupBuilder::join_only`](crate::groups::GroupBuilder::join_only).
    #[must_use]
    pub const fn join_only(mut self) -> Self {
        self.join_only = true;
        self
    }

    /// Makes the TTLs of a map also run while all of its members are down, and while it exists only
    /// as a backup. By default, that time does not count. The setting has no effect on other
    /// collections, logs or leases.
    ///
    /// The downtime is measured with wall clocks, and the lowest result among the restarted members
    /// applies. Set the option on all of them. **Keys expire early if all of those clocks are
    /// ahead, or if the leader's clock was behind before the downtime.**
    ///
    /// # Examples
    /// ```
    /// use smalti::collections::CollectionConfig;
    /// use smalti::groups::Storage;
    ///
    /// let sessions = CollectionConfig::default().with_storage(Storage::Durable);
    /// let sessions = sessions.expire_during_downtime();
    /// ```
    #[must_use]
    pub const fn expire_during_downtime(mut self) -> Self {
        self.counts_downtime = true;
        self
    }

    /// Sets the version of the application's element types. The default is zero.
    ///
    /// Raise the version if older nodes could not decode the new values. A write that contains a
    /// key, a value or a log message then fails with
    /// [`IncompatibleVersion`](crate::groups::CommandError::IncompatibleVersion) until all voters
    /// have this version. Readers are not checked, and no member stops because of its version.
    ///
    /// # Examples
    /// ```
    /// use smalti::collections::CollectionConfig;
    ///
    /// // This release adds a variant to the value type.
    /// let config = CollectionConfig::default().with_version(1);
    /// ```
    #[must_use]
    pub const fn with_version(mut self, version: u32) -> Self {
        self.version = version;
        self
    }

    /// Lets conditional writes erase the parts of a stored value that this node's type lacks.
    ///
    /// By default, `update`, `compare_exchange` and the conditions of a batch fail with
    /// [`UnknownFields`](super::UnknownFields) if the type decodes the value only in part. Set this
    /// option in a release that has removed a field, or renamed one with `#[serde(alias)]`.
    /// **The writes then also erase the fields that a newer release has added.**
    ///
    /// The option applies only to the handles that are opened with this configuration, and has no
    /// effect on logs or leases.
    ///
    /// # Examples
    /// ```
    /// use smalti::collections::CollectionConfig;
    ///
    /// // This release removes a field that the stored values still have.
    /// let config = CollectionConfig::default().drop_unknown_fields();
    /// ```
    #[must_use]
    pub const fn drop_unknown_fields(mut self) -> Self {
        self.on_unknown_fields = OnUnknownFields::Drop;
        self
    }

    /// Lets this node write without ever becoming a voter.
    ///
    /// Use this for short-lived workers, because any number of them can stop without affecting the
    /// quorum. At least one other node must vote. The setting applies only to this node. By
    /// default, a writer may vote, and older writers are preferred.
    ///
    /// Such a writer needs no data directory to join a durable collection, unless its
    /// [storage](Self::with_storage) is set.
    #[must_use]
    pub const fn without_vote(mut self) -> Self {
        self.votes = false;
        self
    }

    /// Sets whether the collection is stored in memory or on disk.
    ///
    /// The default is [`Storage::Durable`] on a node with a data directory. It is
    /// [`Storage::InMemory`] on other nodes, with [`recover_after`](Config::recover_after), and for
    /// [`Network::for_test`](crate::Network::for_test).
    ///
    /// A reader, or a writer [without a vote](Self::without_vote), needs no data directory. Without
    /// this setting, it can also join a durable collection, and holds its replica in memory.
    ///
    /// Such a member copies the contents again after each restart, and writes no backups. A reader
    /// that has a data directory needs [`Storage::InMemory`] to join an in-memory collection.
    #[must_use]
    pub fn with_storage(mut self, storage: Storage) -> Self {
        self.storage = Some(storage);
        self
    }

    /// Sets the timeout for committing a write, including retries. The default is 30 s. The value
    /// is clamped to between 100 ms and one year.
    #[must_use]
    pub fn with_command_timeout(mut self, timeout: Duration) -> Self {
        self.command_timeout = timeout.clamp(
            Duration::from_millis(100),
            smalti_consensus::config::TIME_MAX,
        );
        self
    }

    /// Restricts the collection to nodes that know this secret.
    ///
    /// By default, every node in the network can open the collection. The id is not a secret,
    /// because members reveal it to any node that requests it.
    ///
    /// # Examples
    /// ```
    /// use smalti::GroupKey;
    /// use smalti::collections::CollectionConfig;
    ///
    /// fn payroll(secret: &str) -> CollectionConfig {
    ///     CollectionConfig::default().with_secret(GroupKey::from_secret(secret))
    /// }
    /// ```
    #[must_use]
    pub fn with_secret(mut self, secret: GroupKey) -> Self {
        self.secret = Some(secret);
        self
    }

    /// Restricts replicas and writes to nodes that know this secret.
    ///
    /// Every reader and writer needs the secret, because replicas trust each other. Nodes that have
    /// only the secret's [verifier](Self::with_write_verifier) can read as
    /// [clients](super::CollectionBuilder::client), and the members reject any write from them. By
    /// default, every node that can open the collection can write to it.
    ///
    /// # Examples
    /// ```
    /// use smalti::Network;
    /// use smalti::collections::{CollectionConfig, Map};
    /// use smalti::groups::{WriteKey, WriteVerifier};
    ///
    /// type Prices = Map<String, u64>;
    ///
    /// async fn shop(network: &Network, secret: WriteKey) -> Result<(), smalti::Error> {
    ///     println!("verifier for customers: {}", secret.verifier());
    ///     let config = CollectionConfig::default().with_write_secret(secret);
    ///     let builder = Prices::builder(network, "prices").with_config(config);
    ///     let prices = builder.online_writer().await?;
    ///     Ok(())
    /// }
    ///
    /// async fn customer(network: &Network, verifier: WriteVerifier) -> Result<(), smalti::Error> {
    ///     let config = CollectionConfig::default().with_write_verifier(verifier);
    ///     let prices = Prices::builder(network, "prices").with_config(config).client().await?;
    ///     println!("bread costs {:?}", prices.get("bread").await?);
    ///     assert!(prices.insert("bread".to_owned(), 0).await.is_err());
    ///     Ok(())
    /// }
    /// ```
    #[must_use]
    pub fn with_write_secret(mut self, secret: WriteKey) -> Self {
        self.write_secret = Some(secret);
        self
    }

    /// Stores the [write secret](Self::with_write_secret) of a durable collection in the data
    /// directory. See [`GroupBuilder::persist_write_key`].
    #[must_use]
    pub const fn persist_write_secret(mut self) -> Self {
        self.persists_write_secret = true;
        self
    }

    /// Sets the verifier of the collection's [write secret](Self::with_write_secret).
    ///
    /// Without the secret itself, this node can only be a read-only
    /// [client](super::CollectionBuilder::client) or the consumer of a log. Opening a reader or a
    /// writer fails with [`PermissionDenied`](crate::ErrorKind::PermissionDenied). By default,
    /// every node that can open the collection can write to it.
    ///
    /// # Examples
    /// ```
    /// use smalti::collections::CollectionConfig;
    /// use smalti::groups::WriteVerifier;
    ///
    /// fn read_only(verifier: WriteVerifier) -> CollectionConfig {
    ///     CollectionConfig::default().with_write_verifier(verifier)
    /// }
    /// ```
    #[must_use]
    pub fn with_write_verifier(mut self, verifier: WriteVerifier) -> Self {
        self.write_verifier = Some(verifier);
        self
    }

    /// Restricts the collection to nodes with a [ticket](crate::tickets) that `validator` accepts.
    ///
    /// By default, no ticket is required. See
    /// [`GroupBuilder::require_ticket`](crate::groups::GroupBuilder::require_ticket) for details.
    ///
    /// # Examples
    /// ```
    /// use smalti::collections::CollectionConfig;
    /// use smalti::tickets::Jwt;
    ///
    /// fn staff_only(staff: Jwt) -> CollectionConfig {
    ///     CollectionConfig::default().require_ticket(staff)
    /// }
    /// ```
    #[must_use]
    pub fn require_ticket(mut self, validator: impl TicketValidator) -> Self {
        self.validators.push(validator);
        self
    }

    /// Returns the credentials for admin commands on the collection `id`, whose group is `group`.
    ///
    /// The credentials contain the secrets and ticket validators of this configuration, and apply
    /// to any kind of collection. An [inspection](crate::admin::Admin::inspect) reports the group
    /// id.
    ///
    /// # Examples
    /// ```
    /// use smalti::collections::CollectionConfig;
    /// use smalti::{Error, GroupId, Network, PeerId};
    ///
    /// async fn save(node: &Network, peer: PeerId, id: GroupId) -> Result<Vec<u8>, Error> {
    ///     let credentials = CollectionConfig::default().credentials("prices", id);
    ///     let mut bytes = Vec::new();
    ///     node.admin().backup_from(peer, credentials, &mut bytes, |_| {}).await?;
    ///     Ok(bytes)
    /// }
    /// ```
    #[must_use]
    pub fn credentials(&self, id: impl Into<StoreId>, group: GroupId) -> GroupCredentials {
        const KINDS: [&str; 8] = [
            LOG_KIND,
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
    pub(crate) fn consensus(&self, default: &Config) -> Config {
        let mut config = self.consensus.as_ref().unwrap_or(default).clone();
        config.min_voters = self.min_voters.unwrap_or(config.min_voters);
        config
    }

    /// Derives the group key of the collection with this kind and id.
    pub(crate) fn key(&self, kind: &str, id: StoreId) -> GroupKey {
        let mut parts = vec![kind.as_bytes(), id.as_bytes()];
        parts.extend(self.secret.as_ref().map(|secret| &secret.as_bytes()[..]));
        // The digest is as secret as its input. Without a secret, the key is public, like the id.
        let digest = Digest::of("key of a collection 1", &parts);
        GroupKey::from_bytes(*digest.as_bytes())
    }

    /// See [`GroupBuilder::in_family`].
    fn family(&self, kind: &str) -> GroupKey {
        self.key(kind, StoreId::named(""))
    }

    /// Returns the leadership preference of a writer with this configuration.
    pub(crate) const fn preference(&self) -> LeadershipPreference {
        if self.votes {
            LeadershipPreference::Normal
        } else {
            LeadershipPreference::Observer
        }
    }

    /// Returns a builder for the group of the collection `name`, which is of the given kind.
    pub(crate) fn group(
        &self,
        groups: &Groups,
        kind: &str,
        name: impl Into<CollectionName>,
    ) -> Result<GroupBuilder<NoOp>, Error> {
        // The group receives only a digest of the secret, so it cannot detect an empty one.
        if self.secret.as_ref().is_some_and(GroupKey::is_empty) {
            return Err(crate::groups::empty_key());
        }
        let CollectionName { id, text } = name.into();
        let mut group = groups.with_key(self.key(kind, id));
        group = match text {
            // No host could learn the name, so the collection would silently have a single copy.
            Some(name) if name.len() > NAME_LEN_MAX => {
                return Err(invalid_input(format!(
                    "the name {} exceeds the maximum of {NAME_LEN_MAX} bytes",
                    quote(&name)
                )));
            }
            Some(name) => group.with_name(name).in_family(self.family(kind)),
            None => group.with_name(id.short()),
        };
        if let Some(secret) = &self.write_secret {
            group = group.with_write_key(secret.clone());
        }
        if let Some(verifier) = self.write_verifier {
            group = group.with_write_verifier(verifier);
        }
        if self.persists_write_secret {
            group = group.persist_write_key();
        }
        if self.join_only {
            group = group.join_only();
        }
        if let Some(storage) = self.storage {
            group = group.with_storage(storage);
        }
        // The clock of a map's group measures nothing except TTLs.
        let is_map = kind == <Map<(), ()> as Collection>::KIND;
        // The holders of a loser's leases can acquire them again, so a seal would preserve nothing.
        let is_leases = kind == super::kinds::TypedLeases::<u8, u8>::KIND;
        Ok(group
            .counting_downtime(self.counts_downtime && is_map)
            .discarding_on_conflict(is_leases)
            .with_validators(self.validators.clone())
            .with_consensus_config(self.consensus(groups.default_config()))
            .with_command_timeout(self.command_timeout))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::network::isolated_runtime::IsolatedRuntime;

    #[test]
    fn verifier_without_write_secret_opens_no_replica() {
        let runtime = Arc::new(IsolatedRuntime::default());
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
            runtime.run(opened)
        };
        let secret = WriteKey::from_bytes([1; 32]);
        let reading = CollectionConfig::default().with_write_verifier(secret.verifier());
        let writing = CollectionConfig::default().with_write_secret(secret.clone());
        let open = CollectionConfig::default();
        let hosted = network.host::<Cell<u64>>("", reading.clone());
        for refused in [writer(&reading).err(), reader(&reading).err(), hosted.err()] {
            assert_eq!(refused.unwrap().kind(), crate::ErrorKind::PermissionDenied);
        }
        assert_eq!(network.groups().joined(), []);
        let cell = reader(&writing.clone().with_write_verifier(secret.verifier())).unwrap();
        let joined = network.groups().joined();
        drop(cell);
        assert!(
            runtime
                .run_without("", std::future::pending::<()>())
                .is_none()
        );
        let cell = writer(&writing).unwrap();
        assert_eq!(
            network.groups().joined(),
            joined,
            "the verifier and the secret should select the same group"
        );
        runtime.run(cell.write(5)).unwrap();
        let without = writer(&open).unwrap();
        assert_eq!(
            network.groups().joined().len(),
            2,
            "a collection without a write secret should be a different group"
        );
        drop((cell, without));

        let other = WriteKey::from_bytes([2; 32]).verifier();
        let mixed = writing.with_write_verifier(other);
        let refused = writer(&mixed).unwrap_err().to_string();
        assert!(refused.contains("does not match"), "{refused}");
        let shown = format!("{mixed:?}");
        assert!(shown.contains("WriteKey(..)"), "{shown}");
    }

    #[test]
    fn settings_that_the_storage_does_not_support_are_rejected() {
        let runtime = Arc::new(IsolatedRuntime::default());
        let network = runtime.node_with_disk();
        let durable = CollectionConfig::default().with_storage(Storage::Durable);
        let assert_rejected = |config: CollectionConfig, setting: &str| {
            let hosted = network.host::<Cell<u64>>("cell", config.clone());
            let builder = Cell::<u64>::builder(&network, "cell").with_config(config);
            for error in [hosted.err(), runtime.run(builder.writer()).err()] {
                let error = error.expect("the settings are invalid").to_string();
                assert!(error.contains(setting), "{error}");
            }
        };
        let recovering = Config::default().with_recover_after(COMMAND_TIMEOUT);
        assert_rejected(durable.with_consensus_config(recovering), "recover_after");
        let in_memory = CollectionConfig::default().with_storage(Storage::InMemory);
        assert_rejected(in_memory.with_min_voters(3), "min_voters");
    }

    #[test]
    fn min_voters_changes_no_other_setting() {
        let node = Config::default().with_election_timeout(Duration::from_secs(9));
        let config = CollectionConfig::default().with_min_voters(3);
        assert_eq!(config.consensus(&node), node.clone().with_min_voters(3));
        let own = Config::default().with_max_voters(3);
        let config = config.with_consensus_config(own.clone());
        assert_eq!(config.consensus(&node), own.with_min_voters(3));
    }

    #[test]
    fn an_empty_secret_is_rejected() {
        let runtime = Arc::new(IsolatedRuntime::default());
        let network = runtime.node();
        let config = CollectionConfig::default().with_secret(GroupKey::from_secret(""));
        let opened = Cell::<u64>::builder(&network, "cell")
            .with_config(config)
            .writer();
        assert_eq!(runtime.run(opened).err(), Some(crate::groups::empty_key()));
    }
}
