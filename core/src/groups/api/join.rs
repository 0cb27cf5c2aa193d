//! The steps of joining a group, independent of the state machine type.

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::Arc;

use smalti_base::error::{Error, ErrorKind, context, invalid_input, shutting_down};
use smalti_base::id::{GroupId, Incarnation};
use smalti_base::sync::IgnorePoison;
use smalti_base::text::Name;
use smalti_base::time::Duration;
use smalti_consensus::application::ReplicatedState;
use smalti_consensus::config::{Config, LeadershipPreference, Storage};
use smalti_consensus::creation::{GroupInput, GroupSettings, Prover};
use smalti_consensus::driver::{Identity, Input, MemberOptions};
use smalti_consensus::entries::Difference;
use smalti_consensus::group::GroupMachine;
use smalti_consensus::ids::{LocalName, NodeName, Position};
use smalti_consensus::keys::{GroupKey, WriteAccess, WriteKey, WriteVerifier};
use smalti_consensus::storage::{Damage, InstallError, Recovered, RestoreError, StorageError};
use tokio::sync::{broadcast, mpsc};

use super::membership::{LocalMember, Membership};
use super::registry::{Groups, JoinedGroup};
use super::stored::GroupDescriptor;
use super::supervision::Claim;
use crate::groups::Retention;
use crate::groups::admin::authorization::Keyring;
use crate::groups::error::{Stopped, empty_key};
use crate::groups::state::guarded::GuardedState;
use crate::groups::status::GroupStatus;
use crate::groups::supervisor::{
    self, ContentType, Decision, Ending, Joiner, MemberSettings, Refusal,
};
use crate::groups::worker::announcement::Announcement;
use crate::groups::worker::inbox::{Event, Mailbox, MemberInbox, MessageBytes};
use crate::groups::worker::storage::GroupStorage;
use crate::groups::worker::{GroupWorker, GroupWorkerParts, StoreCleanup, WorkerExit};
use crate::meters::GroupMeter;
use crate::runtime::{BoxFuture, run_blocking};
use crate::store::events::reader::EventStore;
use crate::store::{GroupStore, retry_briefly};
use crate::task::events::BACKLOG;
use crate::tickets::{Gate, Validators};
use crate::watch;

/// The options for joining a group, except for the state machine.
pub(in crate::groups) struct JoinOptions {
    pub(in crate::groups) groups: Groups,
    /// The group's name in logs and metrics.
    pub(in crate::groups) name: Option<Name>,
    pub(in crate::groups) key: GroupKey,
    /// See [`GroupBuilder::in_family`](crate::groups::GroupBuilder::in_family).
    pub(super) family: Option<GroupKey>,
    pub(in crate::groups) write_key: Option<WriteKey>,
    pub(super) write_verifier: Option<WriteVerifier>,
    pub(super) persists_write_key: bool,
    pub(super) joiner: Joiner,
    pub(in crate::groups) config: Config,
    /// `None` selects the [default](Self::storage).
    pub(super) requested_storage: Option<Storage>,
    pub(in crate::groups) retention: Retention,
    pub(super) counts_downtime: bool,
    pub(super) discards_on_conflict: bool,
    pub(super) join_only: bool,
    pub(in crate::groups) command_timeout: Duration,
    /// The tickets that members must have.
    pub(in crate::groups) validators: Validators,
    /// The log entries whose commands are skipped.
    pub(in crate::groups) skipped: BTreeSet<Position>,
}

/// This node's initial replica of a group.
pub(crate) struct LocalReplica {
    pub(crate) state: Box<dyn ReplicatedState>,
    /// `None` if the application opens the replica only to read it.
    pub(crate) preference: Option<LeadershipPreference>,
    /// The application version that this node announces.
    pub(crate) version: u32,
    /// The type of the contents, and the state that the handles share with `state`. If this is set,
    /// the join may share a running member with the same type and settings instead of using
    /// `state`.
    pub(crate) shared: Option<(ContentType, Arc<dyn Any + Send + Sync>)>,
    /// Called if the group is deleted, before the status reports that.
    pub(crate) on_deleted: Option<Box<dyn FnOnce() + Send>>,
}

impl JoinOptions {
    /// Joins the group. See [`GroupBuilder::join`](crate::groups::GroupBuilder::join).
    ///
    /// The future is boxed so that it is compiled in this crate. The future of an `async fn`, with
    /// all the code that it runs, is compiled in each crate that awaits it.
    pub(in crate::groups) fn join(
        self,
        replica: LocalReplica,
    ) -> BoxFuture<'static, Result<Arc<Membership>, Error>> {
        Box::pin(self.run(replica))
    }

    async fn run(mut self, mut replica: LocalReplica) -> Result<Arc<Membership>, Error> {
        let access = self.validate(replica.preference)?;
        let group = self.key.group_id(access.verifier().as_ref());
        self.check_adopted_storage(group, replica.preference)?;
        let name = self.name_of(group);
        let settings = Arc::new(self.settings(name.clone(), &access, &replica));
        let mut claim = Claim::new(&self.groups, group);
        let timeout = self.command_timeout;
        let member = match claim
            .request(self.joiner, settings.clone(), self.join_only)
            .await
        {
            (Decision::Start(preference, retention, usage), _) => {
                self.retention = retention;
                replica.preference = preference;
                self.join_only = !usage.may_create;
                self.start(group, access, settings, replica).await?
            }
            (Decision::Share, member) => member.expect("a running member is registered"),
            (Decision::Absent | Decision::Erase, _) => {
                unreachable!("only a request to leave or to forget has this answer")
            }
            (Decision::Refuse(refusal), _) => {
                return Err(refusal.into_error(format_args!("failed to open '{name}'")));
            }
        };
        Ok(Membership::new(member, claim, timeout))
    }

    /// Returns the settings of a member with these options, which must have been validated.
    pub(super) fn settings(
        &self,
        name: Name,
        access: &WriteAccess,
        replica: &LocalReplica,
    ) -> MemberSettings {
        let verifier = access.verifier();
        MemberSettings {
            name,
            family: self
                .family
                .as_ref()
                .map(|it| it.group_id(verifier.as_ref())),
            contents: replica.shared.as_ref().map(|(contents, _)| *contents),
            signature: replica.state.signature(),
            version: replica.version,
            config: self.config.clone(),
            counts_downtime: self.counts_downtime,
            persists_write_key: self.persists_write_key,
            validators: self.validators.clone(),
            preference: replica.preference,
            retention: self.retention,
        }
    }

    /// Starts a member, which the supervisor must have permitted.
    async fn start(
        self,
        group: GroupId,
        access: WriteAccess,
        settings: Arc<MemberSettings>,
        mut replica: LocalReplica,
    ) -> Result<Arc<LocalMember>, Error> {
        let (events, queue) = mpsc::unbounded_channel();
        let registration = self.register(group, &access, settings, events);
        if self.joiner == Joiner::Application && replica.shared.is_some() {
            let signature = replica.state.signature();
            self.groups
                .warn_of_other_secrets(group, &registration.name, signature);
        }
        let gate = registration.gate.clone();
        self.join_creation(&registration, &access);

        let queued = Arc::new(MessageBytes::default());
        let mailbox = Arc::new(Mailbox::new(registration.events.clone(), queued.clone()));
        let (store, recovered) = self.open_store(group, mailbox.clone()).await?;
        let descriptor = GroupDescriptor::new(&self, &registration.name, &access, &replica);
        let shared = replica.shared.clone().map(|(_, shared)| shared);
        let on_deleted = replica.on_deleted.take();
        let machine = self.build_machine(group, replica, recovered).await;
        let machine = machine.inspect_err(|error| {
            // No caller receives a host's error, and another attempt would fail in the same way.
            if self.joiner == Joiner::Host && error.kind() == ErrorKind::Incompatible {
                let stopped =
                    GroupStatus::new().after_stop(Stopped::Failed(error.to_string().into()));
                registration.status.send_replace(stopped);
            }
        })?;

        let node = &self.groups.0;
        // The supervisor may decide before the worker's first turn, and must know of stored data.
        registration.status.send_modify(|status| {
            let loaded = machine.status();
            status.generation = loaded.generation;
            status.flags.is_suspended = loaded.flags.is_suspended;
        });
        if machine.status().flags.is_suspended {
            // An empty group would replace the damaged data without an operator's consent.
            node.creation.send(group, GroupInput::JoinOnly(true));
        }
        let disk = node.skipped.disk().await;

        // There must be no `await` below. Only the worker removes the group from the bond
        // multiplexer, so a join that is cancelled before the worker starts would leave the group
        // registered there.
        let name = registration.name.clone();
        let is_leaf = machine.is_leaf();
        let groups_max = node.tasks.runtime().variation().groups_max;
        let groups_max = groups_max.unwrap_or(smalti_discovery::GROUPS_MAX);
        let announcement =
            Announcement::new(node.discovery.clone(), group, name, is_leaf, groups_max)
                .map_err(|error| context("failed to announce the group", error))?;
        let key = self.key.clone();
        let multiplexer = node.multiplexer.clone();
        multiplexer.join(group, key, access.clone(), gate, is_leaf, mailbox);

        let replaced = store
            .as_ref()
            .filter(|_| self.joiner != Joiner::Store)
            .and_then(|store| self.groups.remember(store, group, &descriptor));
        let event_disk = disk
            .clone()
            .filter(|_| self.config.storage == Storage::Durable);
        let name = registration.name.clone();
        let worker = registration.events.downgrade();
        let report_damage = Box::new(move |range| {
            // A group that has stopped repairs nothing.
            if let Some(worker) = worker.upgrade() {
                let _ = worker.send(Event::Input(Input::Damaged(Damage::Events(range))));
            }
        });
        let budget = &node.resources.events;
        let (event_store, outputs) =
            EventStore::new(&node.tasks, group, name, event_disk, budget, report_damage);
        self.groups.set_event_store(group, event_store.clone());
        let commands = &registration.inbox.queue;
        *commands.version_limit.lock().ignore_poison() = machine.version_limit();
        let parts = GroupWorkerParts {
            outputs,
            group,
            tasks: node.tasks.clone(),
            queue: commands.clone(),
            machine,
            events: queue,
            queued,
            multiplexer,
            creation: node.creation.clone(),
            liveness: node.connections.liveness().clone(),
            name: registration.name.clone(),
            resources: node.resources.clone(),
            store,
            storage: registration.storage.clone(),
            data_dir: disk,
            status: registration.status.clone(),
            meter: registration.meter.clone(),
            notices: broadcast::channel(BACKLOG).0,
            generation_changes: Arc::default(),
            budget: commands.budget.clone(),
            announcement,
            on_deleted,
            shutdown: self.groups.shutdown().clone(),
            departure_window: node.departure_window,
            after_leaving: Incarnation::from_rng(&mut self.groups.rng()),
        };
        let member = Arc::new(self.member(&registration, &parts, event_store, shared));
        if let Some(joined) = self.groups.members().get_mut(&group) {
            joined.running = Some(member.clone());
        }
        // The worker may end immediately, which must not precede this input.
        self.groups.supervise(group, supervisor::Input::Started);
        self.spawn_worker(parts, access, registration.guard, replaced);
        Ok(member)
    }

    /// Validates the keys, and returns the group's verifier if the group has a write key.
    pub(super) fn verifier(&self) -> Result<Option<WriteVerifier>, Error> {
        if self.key.is_empty() || self.write_key.as_ref().is_some_and(WriteKey::is_empty) {
            return Err(empty_key());
        }
        let of_key = self.write_key.as_ref().map(WriteKey::verifier);
        match (of_key, self.write_verifier) {
            (Some(expected), Some(actual)) if actual != expected => Err(invalid_input(format!(
                "the write key has the verifier {expected}, which does not match the configured \
                 verifier {actual}; set only one of them, or use the key's verifier"
            ))),
            _ => Ok(of_key.or(self.write_verifier)),
        }
    }

    /// Completes and validates the options of a member with this `preference`, and returns the
    /// group's write policy.
    pub(super) fn validate(
        &mut self,
        preference: Option<LeadershipPreference>,
    ) -> Result<WriteAccess, Error> {
        let variation = self.groups.0.tasks.runtime().variation();
        variation.apply_to(&mut self.config);
        self.config.storage = self.storage();
        self.config
            .validate()
            .map_err(|error| context("invalid consensus configuration", error))?;
        self.validate_storage(preference)?;
        let access = match (self.verifier()?, self.write_key.take()) {
            (_, Some(key)) => WriteAccess::Writer(key),
            (None, None) => WriteAccess::Open,
            (Some(_), None) => {
                return Err(Error::new(
                    ErrorKind::PermissionDenied,
                    "a replica requires the write key, but only its verifier is set; provide the \
                     write key, or connect as a client",
                ));
            }
        };
        self.require_data_dir(self.key.group_id(access.verifier().as_ref()))?;
        Ok(access)
    }

    /// Adds the group to the node's registry.
    fn register(
        &self,
        group: GroupId,
        access: &WriteAccess,
        settings: Arc<MemberSettings>,
        events: mpsc::UnboundedSender<Event>,
    ) -> Registration {
        let name = self.name_of(group);
        let node = &self.groups.0;
        let inbox = MemberInbox::new(name.clone(), &node.tasks, node.local, events.clone());
        let status = inbox.queue.status.clone();
        let meter = Arc::new(GroupMeter::default());
        let gate = self
            .groups
            .0
            .gates
            .open(name.clone(), self.validators.clone());
        let runtime = self.groups.0.tasks.runtime();
        let storage = GroupStorage::new(self.config.storage);
        let joined = JoinedGroup {
            name: name.clone(),
            keyring: Keyring {
                key: self.key.clone(),
                access: access.clone(),
                gate: gate.clone(),
            },
            inbox: inbox.clone(),
            is_advertised: None,
            status: status.clone(),
            meter: meter.clone(),
            running: None,
            _settings: settings,
            joined_at: runtime.now(),
            counts_downtime: self.counts_downtime,
            is_durable: self.config.storage == Storage::Durable,
            storage: storage.clone(),
            outputs: None,
            attachment: None,
            service: None,
        };
        self.groups.register(group, joined);
        let guard = RegistryGuard {
            groups: self.groups.clone(),
            group,
            failure: Ending::Failed,
            ended: watch::Sender::new(false),
        };
        Registration {
            group,
            name,
            gate,
            events,
            inbox,
            status,
            meter,
            storage,
            guard,
        }
    }

    /// Adds the group to the node's group creation.
    fn join_creation(&self, registration: &Registration, access: &WriteAccess) {
        let node = &self.groups.0;
        let group = registration.group;
        let settings = GroupSettings {
            name: registration.name.clone().into(),
            prover: Prover::new(&self.key, access, node.secret_key.clone()),
            storage: self.config.storage,
            join_only: self.join_only,
            needs_ticket: registration.gate.is_some(),
            recover_after: self.config.recover_after,
        };
        let gate = registration.gate.clone();
        let worker = registration.events.clone();
        // Sending fails only if the group has stopped.
        let sink = Arc::new(move |output| drop(worker.send(Event::Creation(output))));
        node.creation.join(group, settings, gate, sink);
        if let Some(gate) = &registration.gate {
            self.await_own_ticket(group, gate);
        }
    }

    /// Creates the protocol state machine from the initial `replica` and the stored data.
    async fn build_machine(
        &self,
        group: GroupId,
        replica: LocalReplica,
        recovered: Option<Recovered>,
    ) -> Result<GroupMachine, Error> {
        let node = &self.groups.0;
        let identity = Identity {
            group,
            peer: node.local,
            preference: replica.preference.unwrap_or(LeadershipPreference::Observer),
            name: node.name.as_deref().map(|name| LocalName {
                name: NodeName::of(name),
                since: node.started_at,
            }),
        };
        let variation = node.tasks.runtime().variation();
        let mut state = GuardedState::new(self.name_of(group), replica.state, &variation)
            .skipping(self.skipped.clone());
        if let Some(generation) = recovered.as_ref().and_then(|it| it.hard_state.generation) {
            state = state.skipping(node.skipped.of(group, generation).await);
        }
        let now = node.tasks.runtime().now();
        let config = self.config.clone();
        let options = MemberOptions {
            application_version: Some(replica.version),
            is_reader: replica.preference.is_none(),
            adopts_storage: self.leaves_storage_open(),
            requires_tickets: !self.validators.is_empty(),
            checks_readiness: true,
            holds_events: true,
            retention: self.retention,
            counts_downtime: self.counts_downtime,
            discards_on_conflict: self.discards_on_conflict,
            is_passive: self.joiner == Joiner::Store,
            zone: node.zone,
            ..MemberOptions::default()
        };
        let snapshot = recovered
            .as_ref()
            .and_then(|stored| stored.snapshot.as_ref());
        let is_costly =
            snapshot.is_some_and(|snapshot| snapshot.decoding_cost() > config.inline_bytes_max);
        let state = Box::new(state);
        let rng = self.groups.rng();
        let build =
            move || GroupMachine::new(now, identity, config, options, recovered, state, rng);
        let machine = if is_costly {
            let built = run_blocking(&**node.tasks.runtime(), "group: load the state", build);
            built.await.ok_or_else(shutting_down)?
        } else {
            build()
        };
        machine.map_err(|error| match error {
            InstallError::Invalid(RestoreError(reason)) => {
                let name = self.name_of(group);
                let message =
                    format!("failed to restore the stored state of group '{name}': {reason}");
                Error::new(ErrorKind::Incompatible, message)
            }
            InstallError::Storage(error) => self.store_failed(group, error),
        })
    }

    /// Returns the state that the group's handles share with the worker.
    fn member(
        &self,
        registration: &Registration,
        parts: &GroupWorkerParts,
        outputs: Arc<EventStore>,
        shared: Option<Arc<dyn Any + Send + Sync>>,
    ) -> LocalMember {
        LocalMember {
            groups: self.groups.clone(),
            outputs,
            group: registration.group,
            inbox: registration.inbox.clone(),
            config: self.config.clone(),
            storage: registration.storage.clone(),
            notices: parts.notices.downgrade(),
            generation_changes: parts.generation_changes.clone(),
            multiplexer: parts.multiplexer.clone(),
            ended: registration.guard.ended.subscribe(),
            wrapper: Arc::default(),
            shared,
            gate: registration.gate.clone(),
            local: self.groups.0.local,
        }
    }

    /// Spawns the task that runs the group and cleans up after it. `replaced` is the descriptor
    /// with which the group was stored before this join.
    fn spawn_worker(
        self,
        parts: GroupWorkerParts,
        access: WriteAccess,
        mut guard: RegistryGuard,
        replaced: Option<GroupDescriptor>,
    ) {
        let group = parts.group;
        let multiplexer = parts.multiplexer.clone();
        let name = parts.name.clone();
        let key = self.key;
        let worker = Box::new(GroupWorker::new(parts));
        self.groups.0.tasks.spawn("group", async move {
            let WorkerExit {
                store,
                events_removal,
                mut departed,
            } = worker.run().await;
            if replaced.is_some() && matches!(store, Some((_, StoreCleanup::UndoJoin))) {
                guard.failure = Ending::Refused;
            }
            if let Some((store, cleanup)) = store
                && let Err(error) = guard.groups.clean_up(store, group, cleanup, replaced).await
            {
                tracing::error!(
                    group = %name,
                    %error,
                    "failed to update the stored state of a stopped group"
                );
                // The node could restart as the same member, so it must not claim to have departed.
                departed = None;
            } else if let Some(removal) = events_removal
                && let Err(error) = removal.await
            {
                tracing::error!(group = %name, %error, "failed to delete the events of a group");
            }
            if let Some(departed) = departed {
                multiplexer.respond_as_departed(departed, group, key, access);
            }
            drop(guard);
        });
    }

    /// Enables group creation once this node has a ticket that its own validators accept. If a node
    /// without a valid ticket created the group, no other node would join the group.
    fn await_own_ticket(&self, group: GroupId, gate: &Gate) {
        let local = self.groups.0.local;
        let creation = self.groups.0.creation.clone();
        gate.request_decision(&local);
        let mut decisions = gate.decisions();
        let tasks = &self.groups.0.tasks;
        tasks.spawn("await own ticket", async move {
            // Fails if the node leaves the group first.
            let admitted = decisions.wait_for(|it| it.get(&local) == Some(&true));
            if admitted.await.is_ok() {
                creation.send(group, GroupInput::Admitted);
            }
        });
    }

    pub(super) fn name_of(&self, group: GroupId) -> Name {
        self.name.clone().unwrap_or_else(|| group.short().into())
    }

    fn store_failed(&self, group: GroupId, error: StorageError) -> Error {
        let name = self.name_of(group);
        context(
            format_args!("failed to open the store of group '{name}'"),
            error,
        )
    }

    async fn open_store(
        &self,
        group: GroupId,
        mailbox: Arc<Mailbox>,
    ) -> Result<(Option<GroupStore>, Option<Recovered>), Error> {
        let is_durable = self.config.storage == Storage::Durable;
        let Some(store) = &self.groups.0.resources.store else {
            return Ok((None, None));
        };
        self.groups.protect_record(group);
        let open = || {
            let mailbox = mailbox.clone();
            store.open(group, Box::new(move |result| mailbox.stored(result)))
        };
        let opened = retry_briefly(&self.groups.0.tasks, open).await;
        let (store, recovered) = opened.map_err(|error| self.store_failed(group, error))?;
        let has_data = |it: &Recovered| it.hard_state.generation.is_some() || it.is_suspended();
        if recovered.as_ref().is_some_and(has_data)
            && let Some(refusal) = self.conflict_with_store(group)
        {
            let name = self.name_of(group);
            return Err(refusal.into_error(format_args!("failed to open '{name}'")));
        }
        Ok(if is_durable {
            (Some(store), recovered)
        } else {
            (None, None)
        })
    }

    /// Returns why these options do not fit a group whose data is in the store.
    fn conflict_with_store(&self, group: GroupId) -> Option<Refusal> {
        // In memory, the node would forget its votes and the entries that it has acknowledged.
        if self.config.storage == Storage::InMemory {
            return Some(Refusal::Stored);
        }
        // Safety: the log also records the requirement, but a suspended member may have lost it.
        let ours = !self.validators.is_empty();
        let differs = self.groups.stored_ticket_requirement(group)? != ours;
        differs.then_some(Refusal::Incompatible(Difference::Tickets { ours }))
    }
}

/// The state of a group that the node's registry shares with the worker and the handles.
struct Registration {
    group: GroupId,
    name: Name,
    /// The ticket gate, if the group requires tickets.
    gate: Option<Gate>,
    events: mpsc::UnboundedSender<Event>,
    inbox: MemberInbox,
    status: watch::Sender<GroupStatus>,
    meter: Arc<GroupMeter>,
    storage: GroupStorage,
    guard: RegistryGuard,
}

/// A guard that keeps the group in the node's registry until it is dropped.
struct RegistryGuard {
    groups: Groups,
    group: GroupId,
    /// The ending if the member stops with an error.
    failure: Ending,
    ended: watch::Sender<bool>,
}

impl Drop for RegistryGuard {
    fn drop(&mut self) {
        self.groups.0.creation.leave(self.group);
        self.groups.unregister(self.group, self.failure);
        self.ended.send_replace(true);
    }
}
