//! The settings of a group, before it is joined.

use std::collections::BTreeSet;
use std::sync::Arc;

use smalti_base::time::Duration;
use smalti_consensus::keys::{GroupKey, WriteKey, WriteVerifier};
use smalti_consensus::{Config, Position};

use super::erased::Erased;
use super::error::JoinError;
use super::handle::Group;
use super::join::{Joining, Storage};
use super::machine::{NoOp, StateMachine};
use super::registry::Groups;
use crate::tickets::{TicketValidator, Validators};

/// Time that a command is tried for before it is given up, unless another is set.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// Joins a group. What is not set keeps its default.
#[must_use = "nothing is joined before `join` is awaited"]
pub struct GroupBuilder<M: StateMachine> {
    joining: Joining,
    /// The entries that are passed over.
    skipped: BTreeSet<Position>,
    machine: M,
}

impl<M: StateMachine> std::fmt::Debug for GroupBuilder<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GroupBuilder").finish_non_exhaustive()
    }
}

impl Groups {
    /// Returns a builder that joins the group identified by `key`.
    ///
    /// The group id does not depend on the state machine, the storage or the ticket validators.
    /// All members must use the same state machine and kind of storage, so use a separate key for
    /// each state machine.
    pub fn with_key(&self, key: impl Into<GroupKey>) -> GroupBuilder<NoOp> {
        let key = key.into();
        GroupBuilder {
            joining: Joining {
                groups: self.clone(),
                name: key.name().map(Arc::from),
                key,
                write_key: None,
                write_verifier: None,
                config: self.default_config().clone(),
                storage: Storage::InMemory,
                join_only: false,
                command_timeout: COMMAND_TIMEOUT,
                validators: Validators::default(),
            },
            skipped: BTreeSet::new(),
            machine: NoOp::default(),
        }
    }

    /// Returns the consensus settings of groups that do not set their own.
    pub(crate) fn default_config(&self) -> &Config {
        &self.0.default_config
    }
}

impl<M: StateMachine> GroupBuilder<M> {
    /// [`require_ticket`](Self::require_ticket) for each of these.
    pub(crate) fn requiring(mut self, validators: Validators) -> Self {
        self.joining.validators = validators;
        self
    }

    /// What the group replicates, in the state before any command. Default: [`NoOp`].
    pub fn with_state_machine<N: StateMachine>(self, machine: N) -> GroupBuilder<N> {
        GroupBuilder {
            joining: self.joining,
            skipped: self.skipped,
            machine,
        }
    }

    /// Passes over an entry of the log that [every member stops at](super::Stopped::Poisoned), again after each restart. The commands in it
    /// are refused, and nothing else is lost: none of them was acknowledged.
    ///
    /// For an operator, and for good: **start all members with it**, also those that join later, until snapshots have been taken above
    /// the entry. One without it stops at the entry as before.
    pub fn skip_entry(mut self, entry: Position) -> Self {
        self.skipped.insert(entry);
        self
    }

    /// Lets only those write to the group who know this key, as this node does. Nobody else
    /// executes commands, votes, leads, or creates the group, and members take its history from
    /// nobody else; whoever knows the group's key alone [reads](Self::with_write_verifier). All
    /// members must give the key or its verifier: it is part of the group's id, so that those that
    /// differ are in different groups, and do not meet. Default: whoever knows the group's key may write.
    ///
    /// ```no_run
    /// # use smalti_core::{Network, groups::JoinError};
    /// # async fn example(network: Network, secret: &str) -> Result<(), JoinError> {
    /// use smalti_core::groups::{GroupKey, WriteKey};
    ///
    /// let (key, write_key) = (GroupKey::named("prices"), WriteKey::from_secret(secret));
    /// // Members that may only read are told this.
    /// let verifier = write_key.verifier();
    /// let group = network.groups().with_key(key).with_write_key(write_key).join().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn with_write_key(mut self, key: WriteKey) -> Self {
        self.joining.write_key = Some(key);
        self
    }

    /// Joins a group to which only those [write](Self::with_write_key) who know the key of this
    /// verifier. Without that key this node observes: it follows all that is committed and can be
    /// queried, and a command fails by [`ReadOnly`](super::CommandError::ReadOnly). Default:
    /// whoever knows the group's key may write.
    pub fn with_write_verifier(mut self, verifier: WriteVerifier) -> Self {
        self.joining.write_verifier = Some(verifier);
        self
    }

    /// Takes only those nodes for members that have a [ticket](crate::tickets) which `validator` takes, besides the group's key; where this is called several times, a good
    /// ticket for each. Give this node its own ticket before it joins. Each member judges for itself and by its own clock, so **all members have to ask for the same**: a node without a
    /// ticket is a member for those that do not ask. Keys and rules may change while the group goes on.
    ///
    /// A member whose ticket expires is silent for the others until it has another. As long as it is one of the voters, it counts as one that is away. Default: no ticket is asked for.
    pub fn require_ticket(mut self, validator: impl TicketValidator) -> Self {
        self.joining.validators.push(validator);
        self
    }

    /// Where the group keeps what it must not forget. Default: in memory.
    pub fn with_storage(mut self, storage: Storage) -> Self {
        self.joining.storage = storage;
        self
    }

    /// Prevents this node from creating the group. By default, a node creates the group if a quorum
    /// of its bootstrap peers confirms that the group does not exist.
    ///
    /// The node waits until the group is created by another node, or by [`Groups::create`] or
    /// [`Groups::restore`]. Set this option on all nodes before you restore a backup into a new
    /// cluster, so that the application never sees an empty group.
    pub const fn join_only(mut self) -> Self {
        self.joining.join_only = true;
        self
    }

    /// Sets the consensus settings of this member. The default is the
    /// [node's settings](crate::network::Config::consensus).
    ///
    /// Members may use different settings, which can be changed by a rolling restart. Limits that
    /// must be equal on all members are taken from the leader.
    pub fn with_consensus_config(mut self, config: Config) -> Self {
        self.joining.config = config;
        self
    }

    /// Sets the name of the group in logs, metrics and inspections. Members may use different
    /// names.
    ///
    /// The default is the name of a [named key](GroupKey::named), and otherwise the first ten
    /// hexadecimal digits of the group id.
    pub fn with_name(mut self, name: impl Into<Arc<str>>) -> Self {
        self.joining.name = Some(name.into());
        self
    }

    /// How long this node tries to have a command executed before it gives it up. After as long
    /// again a command whose fate is still not known is reported as
    /// [`Unknown`](super::CommandError::Unknown). Default: 30 s.
    pub fn with_command_timeout(mut self, timeout: Duration) -> Self {
        self.joining.command_timeout = timeout;
        self
    }

    /// Joins the group, as far as this node is concerned: it announces itself, bonds with the
    /// others, and creates the group or becomes a member of it in the background.
    /// [`When::online`](super::When::online) tells.
    ///
    /// If this node is still leaving the group, because the last handle was dropped or
    /// [`leave`](Group::leave) was called, this method first waits for that to finish. The wait
    /// usually takes a few round trips, and is limited by the [graceful departure
    /// window](crate::discovery::Config::graceful_departure_window).
    ///
    /// # Errors
    /// [`JoinError::AlreadyJoined`] if the group is running on this node and a handle of it exists,
    /// or if another join is in progress. The other variants of [`JoinError`] report invalid
    /// settings, a storage failure or a shutdown. The node has not joined after an error.
    ///
    /// # Cancel safety
    /// If the future is dropped, the node has not joined, and the call can be repeated immediately.
    pub async fn join(mut self) -> Result<Group<M>, JoinError> {
        let variation = self.joining.groups.0.tasks.runtime().variation();
        variation.apply_to(&mut self.joining.config);
        let machine = Erased::new(self.machine).skipping(self.skipped);
        let machine = machine.with_chunk_len(variation.chunk_len);
        let membership = self.joining.join(machine).await?;
        Ok(Group::new(Arc::new(membership)))
    }
}
