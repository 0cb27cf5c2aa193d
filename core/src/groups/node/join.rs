//! The steps of joining a group, independent of the state machine type.

use std::sync::{Arc, OnceLock};

use smalti_base::error::{Error, ErrorKind, context, shutting_down};
use smalti_base::id::{GroupId, Incarnation};
use smalti_base::sync::IgnorePoison;
use smalti_consensus::config::{LeadershipPreference, Storage};
use smalti_consensus::creation::{GroupInput, GroupSettings, Prover};
use smalti_consensus::driver::{Identity, Input, MemberOptions};
use smalti_consensus::entries::Difference;
use smalti_consensus::group::GroupMachine;
use smalti_consensus::ids::{LocalName, NodeName};
use smalti_consensus::keys::WriteAccess;
use smalti_consensus::storage::{Damage, InstallError, Recovered, RestoreError, StorageError};
use tokio::sync::mpsc;

use super::interest::Interest;
use super::options::{JoinOptions, LocalReplica};
use super::records;
use super::stored::GroupDescriptor;
use super::table::{Answer, MemberTable};
use crate::groups::admin::authorization::Keyring;
use crate::groups::error::Stopped;
use crate::groups::member::context::GroupsContext;
use crate::groups::member::feature::MemberData;
use crate::groups::member::inbox::{Event, Mailbox, MemberInbox, MessageBytes};
use crate::groups::member::local::LocalMember;
use crate::groups::member::storage::GroupStorage;
use crate::groups::state::guarded::GuardedState;
use crate::groups::status::GroupStatus;
use crate::groups::status::event::GroupEvent;
use crate::groups::supervisor::{Decision, Ending, Joiner, MemberSettings, Refusal};
use crate::groups::worker::announcement::Announcement;
use crate::groups::worker::{GroupWorker, GroupWorkerParts, StoreCleanup, WorkerExit};
use crate::meters::GroupMeter;
use crate::runtime::{BoxFuture, Disk, run_blocking};
use crate::store::events::budget::EventBudget;
use crate::store::events::reader::EventStore;
use crate::store::events::writer::EventWriter;
use crate::store::{GroupStore, retry_briefly};
use crate::task::events::{BACKLOG, EventSender};
use crate::tickets::Gate;
use crate::watch;

/// The result of a join. The node may leave the group once it is dropped.
pub(in crate::groups) struct JoinedMember {
    pub(in crate::groups) member: Arc<LocalMember>,
    pub(in crate::groups) data: MemberData,
    pub(in crate::groups) interest: Interest,
}

impl JoinOptions {
    /// Joins the group. See [`GroupBuilder::join`](crate::groups::GroupBuilder::join).
    ///
    /// The future is boxed so that it is compiled in this crate. The future of an `async fn`, with
    /// all the code that it runs, is compiled in each crate that awaits it.
    pub(in crate::groups) fn join(
        self,
        replica: LocalReplica,
    ) -> BoxFuture<'static, Result<JoinedMember, Error>> {
        Box::pin(self.run(replica))
    }

    async fn run(mut self, mut replica: LocalReplica) -> Result<JoinedMember, Error> {
        let access = self.validate(replica.preference)?;
        let group = self.key.group_id(access.verifier().as_ref());
        self.check_adopted_storage(group, replica.preference)?;
        let name = self.name_of(group);
        let settings = Arc::new(self.settings(name.clone(), &access, &replica));
        let mut interest = Interest::new(&self.table, group);
        let request = interest.request(self.joiner, settings.clone(), self.join_only);
        let Answer {
            decision,
            member,
            data,
        } = request.await;
        let (member, data) = match decision {
            Decision::Start {
                preference,
                retention,
                usage,
            } => {
                self.retention = retention;
                replica.preference = preference;
                self.join_only = !usage.may_create;
                self.start(group, access, settings, replica).await?
            }
            Decision::Share => member.zip(data).expect("a running member is registered"),
            Decision::Absent | Decision::Erase => {
                unreachable!("only a request to leave or to forget has this answer")
            }
            Decision::Refuse(refusal) => {
                return Err(refusal.into_error(format_args!("failed to open '{name}'")));
            }
        };
        Ok(JoinedMember {
            member,
            data,
            interest,
        })
    }

    /// Starts a member, which the supervisor must have permitted.
    async fn start(
        self,
        group: GroupId,
        access: WriteAccess,
        settings: Arc<MemberSettings>,
        replica: LocalReplica,
    ) -> Result<(Arc<LocalMember>, MemberData), Error> {
        let (sender, events) = mpsc::unbounded_channel();
        let notices = EventSender::new(BACKLOG);
        let guard = self.register(group, access, settings, sender, &notices);
        let member = guard.member.clone();
        if self.joiner == Joiner::Application && member.settings.contents.is_some() {
            warn_of_other_secrets(&self.table, &member);
        }
        self.join_creation(&member);

        let queued = Arc::new(MessageBytes::default());
        let mailbox = Arc::new(Mailbox::new(member.inbox.events.clone(), queued.clone()));
        let (store, recovered) = self.open_store(group, mailbox.clone()).await?;
        let descriptor = GroupDescriptor::new(&member, replica.preference);
        let data = MemberData::new(replica.feature.clone());
        let machine = self.build_machine(group, replica, recovered).await;
        let machine = machine.inspect_err(|error| {
            // No caller receives a host's error, and another attempt would fail in the same way.
            if self.joiner == Joiner::Host && error.kind() == ErrorKind::Incompatible {
                let reason = Stopped::Failed(error.to_string().into());
                member
                    .status
                    .send_replace(GroupStatus::new().after_stop(reason));
            }
        })?;

        let node = self.table.context();
        *member.version_limit.lock().ignore_poison() = machine.version_limit();
        // The supervisor may decide before the worker's first turn, and must know of stored data.
        member.status.send_modify(|status| {
            let loaded = machine.status();
            status.generation = loaded.generation;
            status.flags.is_suspended = loaded.flags.is_suspended;
        });
        if machine.status().flags.is_suspended {
            // An empty group would replace the damaged data without an operator's consent.
            node.creation.send(group, GroupInput::JoinOnly(true));
        }
        let data_dir = node.skipped.disk().await;

        // There must be no `await` below. Only the worker removes the group from the bond
        // multiplexer, so a join that is cancelled before the worker starts would leave the group
        // registered there.
        let announcement = announce(node, &member, machine.is_leaf(), mailbox)?;
        let replaced = store
            .as_ref()
            .filter(|_| self.joiner != Joiner::Store)
            .and_then(|store| records::remember(&self.table, store, group, descriptor));
        let parts = GroupWorkerParts {
            machine,
            events,
            queued,
            store,
            outputs: open_events(&member, data_dir.clone(), &node.resources.events),
            data_dir,
            notices,
            announcement,
            data: data.clone(),
            after_leaving: Incarnation::from_rng(&mut node.rng()),
        };
        // The worker may end immediately, which must not precede this call.
        self.table.mark_started(group, data.clone());
        let worker = Box::new(GroupWorker::new(node.clone(), member.clone(), parts));
        node.tasks
            .spawn("group", run_worker(worker, guard, replaced));
        data.feature.start(&member);
        Ok((member, data))
    }

    /// Creates the record of the member, and adds it to the node's table.
    fn register(
        &self,
        group: GroupId,
        access: WriteAccess,
        settings: Arc<MemberSettings>,
        events: mpsc::UnboundedSender<Event>,
        notices: &EventSender<GroupEvent>,
    ) -> EntryGuard {
        let node = self.table.context();
        let name = settings.name.clone();
        let member = Arc::new(LocalMember {
            group,
            settings,
            keyring: Keyring {
                key: self.key.clone(),
                access,
                gate: node.gates.open(name.clone(), self.validators.clone()),
            },
            joined_at: node.tasks.runtime().now(),
            inbox: MemberInbox::new(name, &node.tasks, node.local, events),
            storage: GroupStorage::new(self.config.storage),
            meter: GroupMeter::default(),
            notices: notices.downgrade(),
            ended: watch::Sender::new(false),
            event_store: OnceLock::new(),
        });
        self.table.register(member.clone());
        EntryGuard {
            table: self.table.clone(),
            member,
            failure: Ending::Failed,
        }
    }

    /// Adds the group to the node's group creation.
    fn join_creation(&self, member: &LocalMember) {
        let node = self.table.context();
        let Keyring { key, access, gate } = &member.keyring;
        let settings = GroupSettings {
            name: member.name.clone().into(),
            prover: Prover::new(key, access, node.secret_key.clone()),
            storage: self.config.storage,
            join_only: self.join_only,
            needs_ticket: gate.is_some(),
            recover_after: self.config.recover_after,
        };
        let worker = member.inbox.events.clone();
        // Sending fails only if the group has stopped.
        let sink = Arc::new(move |output| drop(worker.send(Event::Creation(output))));
        node.creation
            .join(member.group, settings, gate.clone(), sink);
        if let Some(gate) = gate {
            self.await_own_ticket(member.group, gate);
        }
    }

    /// Creates the protocol state machine from the initial `replica` and the stored data.
    async fn build_machine(
        &self,
        group: GroupId,
        replica: LocalReplica,
        recovered: Option<Recovered>,
    ) -> Result<GroupMachine, Error> {
        let node = self.table.context();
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
        let rng = node.rng();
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

    /// Enables group creation once this node has a ticket that its own validators accept. If a node
    /// without a valid ticket created the group, no other node would join the group.
    fn await_own_ticket(&self, group: GroupId, gate: &Gate) {
        let local = self.table.context().local;
        let creation = self.table.context().creation.clone();
        gate.request_decision(&local);
        let mut decisions = gate.decisions();
        let tasks = &self.table.context().tasks;
        tasks.spawn("await own ticket", async move {
            // Fails if the node leaves the group first.
            let admitted = decisions.wait_for(|it| it.get(&local) == Some(&true));
            if admitted.await.is_ok() {
                creation.send(group, GroupInput::Admitted);
            }
        });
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
        let Some(store) = &self.table.context().resources.store else {
            return Ok((None, None));
        };
        self.table.lock().stored.protect_record(group);
        let open = || {
            let mailbox = mailbox.clone();
            store.open(group, Box::new(move |result| mailbox.stored(result)))
        };
        let opened = retry_briefly(&self.table.context().tasks, open).await;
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
        let differs = self.table.lock().stored.existing(group)?.requires_tickets != ours;
        differs.then_some(Refusal::Incompatible(Difference::Tickets { ours }))
    }
}

/// Logs a warning if the store holds another group with the name and the signature of `member`. The
/// secrets are part of a group's id, so a wrong secret opens a different, empty collection.
fn warn_of_other_secrets(table: &MemberTable, member: &LocalMember) {
    let Some(other) = table.lock().stored.namesake(member) else {
        return;
    };
    tracing::warn!(
        group = %member.name,
        stored = %other.short(),
        "opening a different collection than the stored one with this name; check the secrets"
    );
}

/// Lists the group in the node's catalog entry, and adds it to the bond multiplexer.
fn announce(
    node: &GroupsContext,
    member: &LocalMember,
    is_leaf: bool,
    mailbox: Arc<Mailbox>,
) -> Result<Announcement, Error> {
    let group = member.group;
    let name = member.name.clone();
    let groups_max = node.tasks.runtime().variation().groups_max;
    let groups_max = groups_max.unwrap_or(smalti_discovery::GROUPS_MAX);
    let announcement = Announcement::new(node.discovery.clone(), group, name, is_leaf, groups_max)
        .map_err(|error| context("failed to announce the group", error))?;
    let Keyring { key, access, gate } = member.keyring.clone();
    node.multiplexer
        .join(group, key, access, gate, is_leaf, mailbox);
    Ok(announcement)
}

/// Creates the event store of `member`, and returns its writer.
fn open_events(
    member: &LocalMember,
    data_dir: Option<Arc<dyn Disk>>,
    budget: &EventBudget,
) -> EventWriter {
    let worker = member.inbox.events.downgrade();
    let report_damage = Box::new(move |range| {
        // A group that has stopped repairs nothing.
        if let Some(worker) = worker.upgrade() {
            let _ = worker.send(Event::Input(Input::Damaged(Damage::Events(range))));
        }
    });
    let name = member.name.clone();
    let disk = data_dir.filter(|_| member.has_disk());
    let (store, writer) = EventStore::new(
        &member.tasks,
        member.group,
        name,
        disk,
        budget,
        report_damage,
    );
    member.event_store.get_or_init(|| store);
    writer
}

/// Runs the worker of a member, and cleans up after it. `replaced` is the descriptor with which the
/// group was stored before this join.
async fn run_worker(
    worker: Box<GroupWorker>,
    mut guard: EntryGuard,
    replaced: Option<GroupDescriptor>,
) {
    let WorkerExit {
        store,
        cleanup,
        events_removal,
        mut departed,
    } = worker.run().await;
    if replaced.is_some() && cleanup == Some(StoreCleanup::UndoJoin) {
        guard.failure = Ending::Refused;
    }
    let group = guard.member.group;
    let name = &guard.member.name;
    if let Some((store, cleanup)) = store.zip(cleanup)
        && let Err(error) = records::clean_up(&guard.table, store, group, cleanup, replaced).await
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
        let Keyring { key, access, .. } = guard.member.keyring.clone();
        let multiplexer = &guard.table.context().multiplexer;
        multiplexer.respond_as_departed(departed, group, key, access);
    }
    drop(guard);
}

/// A guard that keeps a member in the node's table until it is dropped.
struct EntryGuard {
    table: MemberTable,
    member: Arc<LocalMember>,
    /// The ending if the member stops with an error.
    failure: Ending,
}

impl Drop for EntryGuard {
    fn drop(&mut self) {
        self.table.context().creation.leave(self.member.group);
        self.table.unregister(&self.member, self.failure);
        self.member.ended.send_replace(true);
    }
}
