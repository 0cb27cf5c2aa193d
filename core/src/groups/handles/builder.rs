//! The builder that configures and joins a group.

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::Error;
use smalti_base::error::invalid_input;
use smalti_base::id::GroupId;
use smalti_base::text::Name;
use smalti_base::time::Duration;
use smalti_consensus::config::{Config, Storage};
use smalti_consensus::ids::Position;
use smalti_consensus::keys::{GroupKey, OperatorKeys, WriteKey, WriteVerifier};

use super::group::Group;
use super::machine_service::{self, MachineService, QueryHandler};
use super::opened::OpenGroup;
use super::registry::Groups;
use crate::groups::GroupCredentials;
use crate::groups::Retention;
use crate::groups::node::options::{JoinOptions, LocalReplica};
use crate::groups::state::adapter::Adapter;
use crate::groups::state::machine::{NoOp, StateMachine};
use crate::groups::supervisor::Joiner;
use crate::tickets::{TicketValidator, Validators};

/// A builder that configures and joins a group. Create it with [`Groups::with_key`].
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::groups::GroupKey;
///
/// let group = network.groups().with_key(GroupKey::named("scheduler")).join().await?;
/// # Ok(()) }
/// ```
#[must_use = "the group is not joined until `join` is awaited"]
pub struct GroupBuilder<M: StateMachine> {
    pub(in crate::groups) groups: Groups,
    pub(in crate::groups) options: JoinOptions,
    pub(in crate::groups) machine: M,
    queries: Option<QueryHandler<M>>,
    /// Whether `serve_queries` was called only for a state machine that has since been replaced.
    /// The handler cannot be carried over, because the new query type may not be serializable.
    has_lost_queries: bool,
}

impl<M: StateMachine> std::fmt::Debug for GroupBuilder<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GroupBuilder").finish_non_exhaustive()
    }
}

impl Groups {
    /// Returns a builder that joins the group identified by `key`.
    ///
    /// The group id does not depend on the state machine, the storage or the ticket validators. All
    /// members must use the same state machine and kind of storage, and agree on whether they
    /// require tickets. Use a separate key for each state machine.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// let key = smalti::GroupKey::from_secret(&std::env::var("GROUP_SECRET")?);
    /// let group = network.groups().with_key(key).join().await?;
    /// # Ok(()) }
    /// ```
    pub fn with_key(&self, key: impl Into<GroupKey>) -> GroupBuilder<NoOp> {
        GroupBuilder {
            groups: self.clone(),
            options: JoinOptions::new(self.table().clone(), key.into()),
            machine: NoOp::default(),
            queries: None,
            has_lost_queries: false,
        }
    }
}

impl<M: StateMachine> GroupBuilder<M> {
    /// Replaces the [required tickets](Self::require_ticket) with `validators`.
    pub(crate) fn with_validators(mut self, validators: Validators) -> Self {
        self.options.validators = validators;
        self
    }

    /// Sets the state machine that the group replicates. The default is [`NoOp`].
    ///
    /// `machine` must be in its initial state, before any command.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example<Counter: smalti::groups::StateMachine + Default>(
    /// #     network: smalti::Network,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// let builder = network.groups().with_key(smalti::GroupKey::named("counter"));
    /// let group = builder.with_state_machine(Counter::default()).join().await?;
    /// # Ok(()) }
    /// ```
    pub fn with_state_machine<N: StateMachine>(self, machine: N) -> GroupBuilder<N> {
        GroupBuilder {
            groups: self.groups,
            options: self.options,
            machine,
            queries: None,
            has_lost_queries: self.has_lost_queries || self.queries.is_some(),
        }
    }

    /// Lets this member answer the [queries of clients](crate::groups::GroupClient::query). Call
    /// this method after [`with_state_machine`](Self::with_state_machine), on all members. In the
    /// opposite order, [`join`](Self::join) fails.
    ///
    /// Any node with the group key can then run queries. By default, clients can only execute
    /// commands.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// let key = smalti::GroupKey::named("scheduler");
    /// let group = network.groups().with_key(key).serve_queries().join().await?;
    /// # Ok(()) }
    /// ```
    pub fn serve_queries(mut self) -> Self
    where
        M::Query: DeserializeOwned,
        M::QueryResult: Serialize,
    {
        self.queries = Some(machine_service::answer::<M>);
        self.has_lost_queries = false;
        self
    }

    /// Skips a log entry that makes [every member panic](crate::groups::Stopped::Poisoned), and
    /// panic again after each restart.
    ///
    /// The commands in the entry are rejected. No acknowledged write is lost, because none of those
    /// commands was acknowledged. Timers that fire at the entry are dropped.
    ///
    /// This is a repair tool for operators, and its effect is permanent. **Start all members with
    /// this option**, including members that join later, until their snapshots include the entry. A
    /// member without the option still stops at the entry.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     network: smalti::Network,
    /// #     key: smalti::GroupKey,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// // The position has the form `index@term`, and `Stopped::Poisoned` reports it.
    /// let group = network.groups().with_key(key).skip_entry("1042@7".parse()?).join().await?;
    /// # Ok(()) }
    /// ```
    pub fn skip_entry(mut self, entry: Position) -> Self {
        self.options.skipped.insert(entry);
        self
    }

    /// Sets the write key, which restricts membership and writes to the nodes that have it.
    ///
    /// Every member must have the write key, because members trust each other. A node that has only
    /// the group key and the [verifier](Self::with_write_verifier) can be a read-only client.
    ///
    /// The verifier is part of the group id, so nodes with different write keys are in different
    /// groups. By default, every node that has the group key may join and write.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::Network;
    /// # async fn example(network: Network, secret: &str) -> Result<(), smalti::Error> {
    /// use smalti::groups::{GroupKey, WriteKey};
    ///
    /// let key = GroupKey::named("prices");
    /// let write_key = WriteKey::from_secret(secret);
    /// // Distribute the verifier to the read-only clients.
    /// let verifier = write_key.verifier();
    /// let group = network.groups().with_key(key).with_write_key(write_key).join().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn with_write_key(mut self, key: WriteKey) -> Self {
        self.options.write_key = Some(key);
        self
    }

    /// Stores the [write key](Self::with_write_key) of a durable group in the data directory,
    /// unencrypted. By default, only the group key is stored.
    ///
    /// After a restart, the node then votes as a
    /// [passive](crate::groups::MemberFlags::is_passive) member until the application joins the
    /// group. Without the stored key, the node logs a warning and has no member until then.
    ///
    /// # Examples
    /// ```
    /// use smalti::groups::{GroupKey, Storage, WriteKey};
    /// use smalti::{Group, Network};
    ///
    /// async fn join(network: &Network, key: WriteKey) -> Result<Group, smalti::Error> {
    ///     let group = network.groups().with_key(GroupKey::named("ledger"));
    ///     let group = group.with_storage(Storage::Durable).with_write_key(key);
    ///     group.persist_write_key().join().await
    /// }
    /// ```
    pub const fn persist_write_key(mut self) -> Self {
        self.options.persists_write_key = true;
        self
    }

    /// Sets the verifier of the group's [write key](Self::with_write_key), for a read-only
    /// [client](Self::client) or a consumer of events.
    ///
    /// Without the write key, the client's commands fail with
    /// [`ReadOnly`](crate::groups::CommandError::ReadOnly), and [`join`](Self::join) fails with
    /// [`PermissionDenied`](crate::ErrorKind::PermissionDenied). By default, every node that has
    /// the group key may write.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     network: smalti::Network,
    /// #     key: smalti::GroupKey,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::groups::WriteVerifier;
    ///
    /// let verifier: WriteVerifier = std::env::var("WRITE_VERIFIER")?.parse()?;
    /// let client = network.groups().with_key(key).with_write_verifier(verifier).client().await?;
    /// # Ok(()) }
    /// ```
    pub fn with_write_verifier(mut self, verifier: WriteVerifier) -> Self {
        self.options.write_verifier = Some(verifier);
        self
    }

    /// Requires members to present a [ticket](crate::tickets) that `validator` accepts, in addition
    /// to the group key. By default, no ticket is required.
    ///
    /// If this method is called several times, a member needs a valid ticket for each validator.
    /// Add this node's own ticket before it joins. Each member validates tickets independently,
    /// using its own clock, so **all members must require the same tickets**. The validators and
    /// their keys may change while the group is running.
    ///
    /// Whether a group requires tickets is fixed at its creation. A node that disagrees never
    /// becomes a member, and its [`join`](Self::join) fails if it stores the group.
    ///
    /// The other members treat a member whose ticket has expired as unreachable until it presents a
    /// new ticket. If that member is a voter, it counts as an unavailable voter.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     network: smalti::Network,
    /// #     key: smalti::GroupKey,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::tickets::{Jwt, VerifyingKey};
    ///
    /// let issuer = VerifyingKey::from_pem(&std::fs::read_to_string("issuer.pem")?)?;
    /// let jwt = Jwt::with_key(issuer).allow_audience("shop");
    /// let group = network.groups().with_key(key).require_ticket(jwt).join().await?;
    /// # Ok(()) }
    /// ```
    pub fn require_ticket(mut self, validator: impl TicketValidator) -> Self {
        self.options.validators.push(validator);
        self
    }

    /// Sets the storage for the group's log and snapshots.
    ///
    /// The default is [`Storage::Durable`] on a node with a data directory. It is
    /// [`Storage::InMemory`] on other nodes, with [`recover_after`](Config::recover_after), and for
    /// [`Network::for_test`](crate::Network::for_test).
    ///
    /// An [observer](crate::groups::LeadershipPreference::Observer) without a data directory and
    /// without this setting can also join a durable group, and holds its replica in memory.
    pub fn with_storage(mut self, storage: Storage) -> Self {
        self.options.requested_storage = Some(storage);
        self
    }

    /// Limits the [emitted events](crate::groups::ApplyContext::emit) that the group retains, if
    /// this node creates the group. By default, the group retains all of them. Use
    /// [`set_retention`](crate::groups::GroupAdmin::set_retention) to change the limits later.
    pub const fn with_retention(mut self, retention: Retention) -> Self {
        self.options.retention = retention;
        self
    }

    /// Returns the node's groups, the group's name and the credentials of a client.
    pub(crate) fn into_reader(self) -> Result<(Groups, Name, GroupCredentials), Error> {
        let options = self.options;
        let group = options.key.group_id(options.verifier()?.as_ref());
        let keys = OperatorKeys {
            candidates: vec![options.key],
            is_secret: true,
            write_key: options.write_key,
        };
        let name = options.name.unwrap_or_else(|| group.short().into());
        let credentials = GroupCredentials::from_parts(group, keys, options.validators);
        Ok((self.groups, name, credentials))
    }

    /// Prevents this node from creating the group. By default, a node creates the group if a quorum
    /// of its bootstrap peers confirms that the group does not exist.
    ///
    /// The node waits until the group is created by another node, or by
    /// [`Admin::create`](crate::admin::Admin::create) or
    /// [`Admin::restore`](crate::admin::Admin::restore). Set this option on all nodes before you
    /// restore a backup into a new cluster, so that the application never sees an empty group.
    pub const fn join_only(mut self) -> Self {
        self.options.join_only = true;
        self
    }

    /// Sets the consensus settings of this member. The default is the
    /// [node's settings](crate::network::Config::consensus).
    ///
    /// Members may use different settings, which can be changed by a rolling restart. Limits that
    /// must be equal on all members are taken from the leader.
    pub fn with_consensus_config(mut self, config: Config) -> Self {
        self.options.config = config;
        self
    }

    /// Sets the name of the group in logs, metrics and inspections. Members may use different
    /// names.
    ///
    /// The default is the name of a [named key](GroupKey::named), and otherwise the first ten
    /// hexadecimal digits of the group id.
    pub fn with_name(mut self, name: impl Into<Name>) -> Self {
        self.options.name = Some(name.into());
        self
    }

    /// Sets how long the handle retries a command before the command times out. The default is 30
    /// s.
    ///
    /// If the outcome of a command is still undecided after twice the timeout, the command fails
    /// with [`Unknown`](crate::groups::CommandError::Unknown).
    pub fn with_command_timeout(mut self, timeout: Duration) -> Self {
        self.options.command_timeout = timeout;
        self
    }

    /// Joins the group and returns a handle, without waiting for the other members.
    ///
    /// In the background, the node announces itself, bonds with the other members, and either
    /// creates the group or becomes a member. Use
    /// [`GroupConditions::online`](crate::groups::GroupConditions::online) to wait for that.
    ///
    /// The group may still be stopping on this node, because the last handle was dropped or
    /// [`leave`](crate::groups::GroupAdmin::leave) was called. In that case, this method first
    /// waits until the group has stopped. The wait usually takes a few round trips, and is limited
    /// by the [graceful departure window](crate::discovery::Config::graceful_departure_window).
    ///
    /// # Errors
    /// The node has not joined after an error, which has one of these kinds:
    /// - [`AlreadyExists`](crate::ErrorKind::AlreadyExists) if the group is running on this node
    ///   and a handle of it exists. Clone that handle instead.
    /// - [`InvalidInput`](crate::ErrorKind::InvalidInput) if a setting or a key is invalid, or if
    ///   the storage does not match the data directory.
    /// - [`PermissionDenied`](crate::ErrorKind::PermissionDenied) if the write verifier is set
    ///   without the write key.
    /// - [`Incompatible`](crate::ErrorKind::Incompatible) if the state machine cannot restore the
    ///   stored state, or has another signature than the member that runs without a handle. Also
    ///   if only one of this builder and the node's copy of the group requires tickets.
    /// - [`Io`](crate::ErrorKind::Io) if the stored data cannot be read.
    /// - [`Stopped`](crate::ErrorKind::Stopped) if the node is shutting down.
    ///
    /// # Cancel safety
    /// If the future is dropped, the node has not joined, and the call can be repeated immediately.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// let key = smalti::GroupKey::named("scheduler");
    /// let group = network.groups().with_key(key).join().await?;
    /// group.when().online().await?;
    /// # Ok(()) }
    /// ```
    pub async fn join(self) -> Result<Group<M>, Error> {
        if self.has_lost_queries {
            return Err(invalid_input(
                "`serve_queries` has no effect before `with_state_machine`; call it afterwards",
            ));
        }
        let replica = LocalReplica {
            preference: Some(self.machine.leadership_preference()),
            version: M::VERSION,
            contents: None,
            feature: Arc::new(MachineService(self.queries)),
            state: Box::new(Adapter::new(self.machine, self.options.config.clone())),
        };
        open(self.groups, self.options, replica)
            .await
            .map(Group::new)
    }
}

impl GroupBuilder<NoOp> {
    /// Joins the group with a state that handles its own encoding, such as a collection.
    pub(crate) async fn join_with(self, replica: LocalReplica) -> Result<Group, Error> {
        open(self.groups, self.options, replica)
            .await
            .map(Group::new)
    }

    /// Makes an in-memory loser of a conflict switch to the winner, even if it has other writes.
    pub(crate) const fn discarding_on_conflict(mut self, discards_on_conflict: bool) -> Self {
        self.options.discards_on_conflict = discards_on_conflict;
        self
    }

    /// Makes the group's clock count the time in which all members are down.
    pub(crate) const fn counting_downtime(mut self, counts_downtime: bool) -> Self {
        self.options.counts_downtime = counts_downtime;
        self
    }

    /// Makes the node stay in the group without a handle. The join then never creates the group.
    pub(crate) const fn hosted(mut self) -> Self {
        self.options.joiner = Joiner::Host;
        self.join_only()
    }

    /// Sets the key that the group would have under an empty name, by which hosts recognize it.
    pub(crate) fn in_family(mut self, key: GroupKey) -> Self {
        self.options.family = Some(key);
        self
    }

    /// Declares that the node hosts all groups of this one's family whose names start with
    /// `prefix`.
    pub(crate) fn declare_host(self, prefix: &str, replica: &LocalReplica) -> Result<(), Error> {
        self.options.declare_host(prefix, replica)
    }

    /// Validates the options as the join of a reader would, and returns the id of the group.
    pub(crate) fn group_id(mut self) -> Result<GroupId, Error> {
        let access = self.options.validate(None)?;
        Ok(self.options.key.group_id(access.verifier().as_ref()))
    }
}

async fn open(
    groups: Groups,
    options: JoinOptions,
    replica: LocalReplica,
) -> Result<Arc<OpenGroup>, Error> {
    let timeout = options.command_timeout;
    Ok(OpenGroup::new(
        groups,
        options.join(replica).await?,
        timeout,
    ))
}
