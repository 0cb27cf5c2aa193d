//! The steps of joining a group, independent of the state machine type.

use std::any::{Any, TypeId};
use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use smalti_base::error::{Error, ErrorKind, context, invalid_input, shutting_down};
use smalti_base::id::{GroupId, Incarnation};
use smalti_base::time::Duration;
use smalti_consensus::creation::{GroupInput, GroupSettings, Prover};
use smalti_consensus::group::GroupMachine;
use smalti_consensus::keys::{GroupKey, WriteAccess, WriteKey, WriteVerifier};
use smalti_consensus::{
    Config, Damage, Identity, Input, InstallError, LeadershipPreference, LocalName, MemberOptions,
    NodeName, Position, Recovered, ReplicatedState, RestoreError, Storage, StorageError,
};
use tokio::sync::{Semaphore, broadcast, mpsc};

use super::backlog::CommandBacklog;
use super::commands::{BUDGET, CommandQueue};
use super::membership::{LocalMember, MemberControls, Membership, Usage};
use super::registry::{Groups, JoinedGroup};
use super::reopening::{MemberSettings, OpenReservation, RunningMember, Vacancy};
use super::stored::GroupDescriptor;
use crate::groups::Retention;
use crate::groups::admin::authorization::Keyring;
use crate::groups::error::empty_key;
use crate::groups::state::guarded::GuardedState;
use crate::groups::status::GroupStatus;
use crate::groups::worker::announcement::Announcement;
use crate::groups::worker::inbox::{Event, Mailbox, MessageBytes};
use crate::groups::worker::{GroupWorker, GroupWorkerParts, WorkerExit};
use crate::meters::GroupMeter;
use crate::runtime::{BoxFuture, run_blocking};
use crate::store::events::reader::EventStore;
use crate::store::{GroupStore, retry_briefly};
use crate::task::Tasks;
use crate::task::events::BACKLOG;
use crate::tickets::{Gate, Validators};
use crate::watch;

/// The party on whose behalf a node joins a group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Joiner {
    Application,
    /// The application has declared that the node [hosts](crate::Network::host) the group.
    Host,
    /// The node stores the group, and runs it as a passive member.
    Store,
}

/// The options for joining a group, except for the state machine.
pub(in crate::groups) struct JoinOptions {
    pub(in crate::groups) groups: Groups,
    /// The group's name in logs and metrics.
    pub(in crate::groups) name: Option<Arc<str>>,
    pub(in crate::groups) key: GroupKey,
    pub(in crate::groups) write_key: Option<WriteKey>,
    pub(super) write_verifier: Option<WriteVerifier>,
    pub(super) persists_write_key: bool,
    pub(super) joiner: Joiner,
    pub(in crate::groups) config: Config,
    pub(in crate::groups) storage: Storage,
    pub(in crate::groups) retention: Retention,
    pub(super) counts_downtime: bool,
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
    pub(crate) preference: LeadershipPreference,
    /// Whether the application opens the replica only to read it.
    pub(crate) is_reader: bool,
    /// The application version that this node announces.
    pub(crate) version: u32,
    /// The type of the contents, and the state that the handles share with `state`. If this is set,
    /// the join may share a running member with the same type and settings instead of using
    /// `state`.
    pub(crate) shared: Option<(TypeId, Arc<dyn Any + Send + Sync>)>,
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

    async fn run(mut self, replica: LocalReplica) -> Result<Arc<Membership>, Error> {
        let access = self.validate()?;
        let group = self.key.group_id(access.verifier().as_ref());
        let settings = MemberSettings::new(&self, &replica);
        let (events, queue) = mpsc::unbounded_channel();
        let is_background = self.joiner != Joiner::Application;
        let reservation = (!is_background).then(|| OpenReservation::new(&self.groups, group));
        let registration = loop {
            match self.groups.vacate(group, &self, settings.as_ref()).await {
                Vacancy::Reused(membership) => return Ok(membership),
                Vacancy::InUse => {
                    let remedy = match settings {
                        Some(_) => "use the same types and settings, or another name",
                        None => "use a separate key for each state machine",
                    };
                    let name = self.name_of(group);
                    let message = format!(
                        "this node is in group '{name}' already; clone its handle, or {remedy}"
                    );
                    return Err(Error::new(ErrorKind::AlreadyExists, message));
                }
                Vacancy::Changing => {}
                _ if self.groups.shutdown().is_cancelled() => return Err(shutting_down()),
                // Another task may have joined the group in the meantime.
                Vacancy::Vacant => match self.register(group, &access, events.clone()) {
                    Some(registration) => break registration,
                    None => continue,
                },
            }
        };
        drop(reservation);
        if !is_background && replica.shared.is_some() {
            let signature = replica.state.signature();
            self.groups
                .warn_of_other_secrets(group, &registration.name, signature);
        }
        // A join by the application waits for this one, instead of failing.
        let is_shareable = replica.shared.is_some();
        let _joining =
            (is_background || is_shareable).then(|| registration.controls.requests.running());
        let gate = registration.gate.clone();
        self.join_creation(&registration, &access);

        let queued = Arc::new(MessageBytes::default());
        let mailbox = Arc::new(Mailbox::new(registration.events.clone(), queued.clone()));
        let (store, recovered) = self.open_store(group, mailbox.clone()).await?;
        let descriptor = GroupDescriptor::new(&self, &registration.name, &access, &replica);
        let shared = replica.shared.clone().map(|(_, shared)| shared);
        let machine = self.build_machine(group, replica, recovered).await?;

        let node = &self.groups.0;
        if machine.status().flags.is_suspended {
            // An empty group would replace the damaged data without an operator's consent.
            node.creation.send(group, GroupInput::JoinOnly(true));
        }
        let disk = node.skipped.disk().await;

        // There must be no `await` below. Only the worker removes the group from the bond
        // multiplexer, so a join that is cancelled before the worker starts would leave the group
        // registered there.
        let (name, is_leaf) = (registration.name.clone(), machine.is_leaf());
        let announcement = Announcement::new(node.discovery.clone(), group, name, is_leaf)
            .map_err(|error| context("failed to announce the group", error))?;
        let (key, multiplexer) = (self.key.clone(), node.multiplexer.clone());
        multiplexer.join(group, key, access.clone(), gate, is_leaf, mailbox);

        if let Some(store) = store.as_ref().filter(|_| self.joiner != Joiner::Store) {
            self.groups.remember(store, group, &descriptor);
        }
        let event_disk = disk.clone().filter(|_| self.storage == Storage::Durable);
        let name = (group, registration.name.clone());
        let worker = registration.events.downgrade();
        let report_damage = Box::new(move |range| {
            // A group that has stopped repairs nothing.
            if let Some(worker) = worker.upgrade() {
                let _ = worker.send(Event::Input(Input::Damaged(Damage::Events(range))));
            }
        });
        let budget = &node.resources.events;
        let (event_store, outputs) =
            EventStore::new(&node.tasks, name, event_disk, budget, report_damage);
        self.groups.set_event_store(group, event_store.clone());
        let parts = GroupWorkerParts {
            outputs,
            group,
            tasks: node.tasks.clone(),
            version_limit: Arc::new(Mutex::new(machine.version_limit())),
            machine,
            events: queue,
            queued,
            multiplexer,
            creation: node.creation.clone(),
            liveness: node.connections.liveness().clone(),
            name: registration.name.clone(),
            resources: node.resources.clone(),
            store,
            data_dir: disk,
            status: registration.status.clone(),
            meter: registration.meter.clone(),
            notices: broadcast::channel(BACKLOG).0,
            generation_changes: Arc::default(),
            budget: Arc::new(Semaphore::new(BUDGET)),
            announcement,
            closing: registration.controls.closing.clone(),
            shutdown: self.groups.shutdown().clone(),
            departure_window: node.departure_window,
            command_timeout: self.command_timeout,
            after_leaving: Incarnation::from_rng(&mut self.groups.rng()),
        };
        let member = Arc::new(self.member(&registration, &parts, (event_store, shared)));
        let usage = registration.usage;
        let membership = Arc::new(Membership { member, usage });
        let running = RunningMember {
            member: membership.member.clone(),
            membership: is_shareable.then(|| Arc::downgrade(&membership)),
            settings,
        };
        self.groups.set_running(group, running);
        self.spawn_worker(parts, access, registration.guard);
        Ok(membership)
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

    /// Completes and validates the options of a member, and returns the group's write policy.
    pub(super) fn validate(&mut self) -> Result<WriteAccess, Error> {
        let variation = self.groups.0.tasks.runtime().variation();
        variation.apply_to(&mut self.config);
        self.config.storage = self.storage;
        self.config
            .validate()
            .and_then(|()| self.config.validate_storage())
            .map_err(|error| context("invalid consensus configuration", error))?;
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
        if self.storage == Storage::Durable && self.groups.0.resources.store.is_none() {
            let name = self.name_of(self.key.group_id(access.verifier().as_ref()));
            return Err(invalid_input(format!(
                "group '{name}' is durable, which requires a data directory; set one with \
                 NetworkBuilder::with_data_dir, or use Storage::InMemory"
            )));
        }
        Ok(access)
    }

    /// Adds the group to the node's registry, unless the node is already a member.
    fn register(
        &self,
        group: GroupId,
        access: &WriteAccess,
        events: mpsc::UnboundedSender<Event>,
    ) -> Option<Registration> {
        let name = self.name_of(group);
        let status = watch::Sender::new(GroupStatus::new());
        let meter = Arc::new(GroupMeter::default());
        let (ended_sender, ended) = watch::channel(false);
        let gate = (self.groups.0.gates).open(name.clone(), self.validators.clone());
        let runtime = self.groups.0.tasks.runtime();
        let controls = MemberControls {
            closing: self.groups.shutdown().child_token(),
            requests: Tasks::new(runtime.clone()),
            ended,
            is_hosted: Arc::new(AtomicBool::new(self.joiner == Joiner::Host)),
        };
        let usage = Usage::new();
        if self.joiner != Joiner::Application {
            usage.released.cancel();
        }
        let joined = JoinedGroup {
            name: name.clone(),
            keyring: Keyring {
                key: self.key.clone(),
                access: access.clone(),
                gate: gate.clone(),
            },
            events: events.clone(),
            is_advertised: None,
            status: status.clone(),
            meter: meter.clone(),
            controls: controls.clone(),
            usage: usage.clone(),
            running: None,
            is_passive: self.joiner == Joiner::Store,
            joined_at: runtime.now(),
            counts_downtime: self.counts_downtime,
            is_durable: self.storage == Storage::Durable,
            has_failed: false,
            outputs: None,
            attachment: None,
            service: None,
        };
        if !self.groups.register(group, joined) {
            return None;
        }
        let guard = RegistryGuard {
            groups: self.groups.clone(),
            group,
            ended: ended_sender,
        };
        Some(Registration {
            group,
            name,
            gate,
            events,
            status,
            meter,
            controls,
            usage,
            guard,
        })
    }

    /// Adds the group to the node's group creation.
    fn join_creation(&self, registration: &Registration, access: &WriteAccess) {
        let (node, group) = (&self.groups.0, registration.group);
        let settings = GroupSettings {
            prover: Prover::new(&self.key, access, node.secret_key.clone()),
            storage: self.config.storage,
            join_only: self.join_only,
            needs_ticket: registration.gate.is_some(),
        };
        let (gate, worker) = (registration.gate.clone(), registration.events.clone());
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
            preference: replica.preference,
            name: node.name.as_deref().map(|name| LocalName {
                name: NodeName::of(name),
                since: node.started_at,
            }),
        };
        let variation = node.tasks.runtime().variation();
        let mut state = GuardedState::new(replica.state, &variation).skipping(self.skipped.clone());
        if let Some(generation) = recovered.as_ref().and_then(|it| it.hard_state.generation) {
            state = state.skipping(node.skipped.of(group, generation).await);
        }
        let (now, config) = (node.tasks.runtime().now(), self.config.clone());
        let options = MemberOptions {
            application_version: Some(replica.version),
            is_reader: replica.is_reader,
            checks_readiness: true,
            holds_events: true,
            retention: self.retention,
            counts_downtime: self.counts_downtime,
            is_passive: self.joiner == Joiner::Store,
            zone: node.zone,
            ..MemberOptions::default()
        };
        let snapshot = recovered
            .as_ref()
            .and_then(|stored| stored.snapshot.as_ref());
        let is_costly =
            snapshot.is_some_and(|snapshot| snapshot.decoding_cost() > config.inline_bytes_max);
        let (state, rng) = (Box::new(state), self.groups.rng());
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
        (outputs, shared): (Arc<EventStore>, Option<Arc<dyn Any + Send + Sync>>),
    ) -> LocalMember {
        let queue = CommandQueue {
            name: registration.name.clone(),
            status: registration.status.clone(),
            tasks: parts.tasks.clone(),
            command_timeout: self.command_timeout,
            version_limit: parts.version_limit.clone(),
            events: registration.events.clone(),
            budget: parts.budget.clone(),
            backlog: CommandBacklog::new(),
            knows_voters: AtomicBool::new(false),
        };
        LocalMember {
            groups: self.groups.clone(),
            outputs,
            group: registration.group,
            queue: Arc::new(queue),
            config: self.config.clone(),
            notices: parts.notices.downgrade(),
            generation_changes: parts.generation_changes.clone(),
            multiplexer: parts.multiplexer.clone(),
            controls: registration.controls.clone(),
            shared,
            gate: registration.gate.clone(),
            local: self.groups.0.local,
        }
    }

    /// Spawns the task that runs the group and cleans up after it.
    fn spawn_worker(self, parts: GroupWorkerParts, access: WriteAccess, guard: RegistryGuard) {
        let (group, multiplexer) = (parts.group, parts.multiplexer.clone());
        let name = parts.name.clone();
        let (key, worker) = (self.key, Box::new(GroupWorker::new(parts)));
        self.groups.0.tasks.spawn("group", async move {
            let WorkerExit {
                store,
                is_deleted,
                events_removal,
                mut departed,
            } = worker.run().await;
            if let Some(store) = store
                && let Err(error) = guard.groups.erase(store, group, is_deleted).await
            {
                tracing::error!(
                    group = %name,
                    %error,
                    "failed to delete the stored state of a group"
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
        let (local, creation) = (self.groups.0.local, self.groups.0.creation.clone());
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

    fn name_of(&self, group: GroupId) -> Arc<str> {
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
        let is_durable = self.storage == Storage::Durable;
        let Some(store) = &self.groups.0.resources.store else {
            return Ok((None, None));
        };
        self.groups.protect_record(group);
        let open = || {
            let mailbox = mailbox.clone();
            store.open(group, Box::new(move |result| mailbox.stored(result)))
        };
        match retry_briefly(&self.groups.0.tasks, open).await {
            Ok((store, recovered)) if is_durable => Ok((Some(store), recovered)),
            // Refuse to run a stored group in memory. The node would forget its votes and the
            // entries that it has acknowledged.
            Ok((_, Some(stored)))
                if stored.hard_state.generation.is_some() || stored.is_suspended() =>
            {
                Err(invalid_input(format!(
                    "group '{}' is stored in the data directory, but in-memory storage was \
                     requested; join it with Storage::Durable",
                    self.name_of(group)
                )))
            }
            Ok(_) => Ok((None, None)),
            Err(error) => Err(self.store_failed(group, error)),
        }
    }
}

/// The state of a group that the node's registry shares with the worker and the handles.
struct Registration {
    group: GroupId,
    name: Arc<str>,
    /// The ticket gate, if the group requires tickets.
    gate: Option<Gate>,
    events: mpsc::UnboundedSender<Event>,
    status: watch::Sender<GroupStatus>,
    meter: Arc<GroupMeter>,
    controls: MemberControls,
    usage: Usage,
    guard: RegistryGuard,
}

/// A guard that keeps the group in the node's registry until it is dropped.
struct RegistryGuard {
    groups: Groups,
    group: GroupId,
    ended: watch::Sender<bool>,
}

impl Drop for RegistryGuard {
    fn drop(&mut self) {
        self.groups.0.creation.leave(self.group);
        self.groups.unregister(self.group);
        self.ended.send_replace(true);
        self.groups.0.member_ended.send_replace(());
    }
}
