//! How a group is joined, whatever its state machine is.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use smalti_base::id::{GroupId, Incarnation};
use smalti_base::time::Duration;
use smalti_consensus::group::GroupMachine;
use smalti_consensus::keys::{GroupKey, WriteAccess, WriteKey, WriteVerifier};
use smalti_consensus::{Config, Identity, Recovered, StorageClass};
use tokio::sync::{Semaphore, broadcast, mpsc, oneshot};

use super::erased::Erased;
use super::error::JoinError;
use super::generation_changes::GenerationChanges;
use super::inbox::{Event, Mailbox, MessageBytes};
use super::membership::{BUDGET, Membership};
use super::registry::{Groups, Joined};
use super::view::GroupStatus;
use super::worker::{Ended, Parts, Worker};
use crate::meters::GroupMeter;
use crate::runtime::BoxFuture;
use crate::store::GroupStore;
use crate::task::events::BACKLOG;
use crate::task::watched::Watched;
use crate::tickets::{Gate, Validators};
use crate::watch;

/// Where a group keeps what it must not forget. All members use the same kind: a node with another one takes no part, and
/// [says so](super::Waiting::Differs).
///
/// There is no store to be written for it: what has to be on disk before what is part of consensus,
/// so the node keeps the log itself, in either kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Storage {
    /// In memory: a node that starts again is another member, and a group whose nodes all stop is
    /// gone. Default.
    #[default]
    InMemory,
    /// In the node's [data directory](crate::NetworkBuilder::with_data_dir): whatever was
    /// acknowledged survives a restart of all nodes.
    Durable,
}

/// A group that is to be joined: all but its state machine.
pub(super) struct Joining {
    pub(super) groups: Groups,
    /// The group's name for people.
    pub(super) name: Option<Arc<str>>,
    pub(super) key: GroupKey,
    pub(super) write_key: Option<WriteKey>,
    pub(super) write_verifier: Option<WriteVerifier>,
    pub(super) config: Config,
    pub(super) storage: Storage,
    pub(super) command_timeout: Duration,
    /// The tickets that members must have.
    pub(super) validators: Validators,
}

impl Joining {
    /// Joins the group; see [`GroupBuilder::join`](super::GroupBuilder::join).
    ///
    /// The future is boxed so that it is compiled here: that of an `async fn` is compiled in each
    /// program that awaits it, with all that it runs.
    pub(super) fn join(self, machine: Erased) -> BoxFuture<'static, Result<Membership, JoinError>> {
        Box::pin(self.run(machine))
    }

    async fn run(mut self, machine: Erased) -> Result<Membership, JoinError> {
        self.config.storage = match self.storage {
            Storage::InMemory => StorageClass::Volatile,
            Storage::Durable => StorageClass::Durable,
        };
        self.config.validate()?;
        let access = WriteAccess::new(self.write_key.take(), self.write_verifier)?;
        let may_write = access.may_write();
        if self.groups.shutdown().is_cancelled() {
            return Err(JoinError::ShuttingDown);
        }
        let group = self.key.group_id(access.verifier().as_ref());

        let (events, queue) = mpsc::unbounded_channel();
        let queued = Arc::new(MessageBytes::default());
        let (ended_sender, ended) = watch::channel(false);
        let status = Arc::new(Watched::new(GroupStatus::new()));
        let meter = Arc::new(GroupMeter::default());
        let name = self.name.take().unwrap_or_else(|| group.short().into());
        let joined = Joined {
            name: name.clone(),
            is_open: access.verifier().is_none(),
            may_write,
            events: events.clone(),
            known: None,
            status: status.clone(),
            meter: meter.clone(),
            ended: ended.clone(),
            is_durable: self.storage == Storage::Durable,
            is_over: false,
        };
        if !self.groups.enter(group, joined) {
            return Err(JoinError::AlreadyJoined(group));
        }
        let entered = Arc::new(Entered {
            groups: self.groups.clone(),
            group,
            ended: ended_sender,
        });
        let mailbox = Arc::new(Mailbox::new(events.clone(), queued.clone()));
        let gate = self
            .groups
            .0
            .gates
            .open(name.clone(), self.validators.clone());
        let decided = events.clone();
        self.groups.0.deciders.join(
            group,
            Box::new(move |decision| {
                // Fails only where the worker has ended.
                let _ = decided.send(Event::Decided(decision));
            }),
            gate.is_some(),
        );
        if let Some(gate) = &gate {
            self.await_own_ticket(group, gate);
        }
        let (store, recovered) = self.open_store(group, mailbox.clone()).await?;
        let generation = recovered
            .as_ref()
            .and_then(|recovered| recovered.hard_state.generation);
        let identity = Identity {
            group,
            peer: self.groups.0.local,
            preference: machine.leadership_preference(),
        };
        let machine = match generation {
            Some(of) => machine.skipping(self.groups.0.skipped.of(group, of).await),
            None => machine,
        };
        let writer = machine.writer().clone();
        let tasks = self.groups.0.tasks.clone();
        let machine = GroupMachine::new(
            tasks.runtime().now(),
            identity,
            self.config.clone(),
            recovered,
            machine,
            self.groups.rng(),
        )
        .map_err(|error| JoinError::Restore {
            group,
            why: error.0,
        })?;
        let machine = machine.with_readiness_check().with_durable_events();
        let machine = match &access {
            WriteAccess::Open => machine,
            WriteAccess::Reader(_) => machine.reading_only(),
            WriteAccess::Writer(key) => machine.writing_with(key.clone()),
        };

        let machine = match writer.command_type() {
            Some(command_type) => machine.with_command_type(command_type),
            None => machine,
        };

        let (notices, _) = broadcast::channel(BACKLOG);
        let listening = notices.downgrade();
        let generation_changes = Arc::new(GenerationChanges::default());
        let budget = Arc::new(Semaphore::new(BUDGET));
        let generation = generation.filter(|_| may_write);
        let (announced, to_announce) = watch::channel(generation);
        let (first, was_announced) = oneshot::channel();
        let announcing = self.groups.clone().announce(group, to_announce, first);
        // The node may join the group again once it has said that it is in it no longer: what it
        // says next would be taken back else.
        let until_announced = entered.clone();
        tasks.spawn("announce group", async move {
            announcing.await;
            drop(until_announced);
        });
        was_announced.await.map_err(|_| JoinError::ShuttingDown)??;
        let closing = self.groups.shutdown().child_token();
        let switchboard = self.groups.0.switchboard.clone();
        let keys = (self.key.clone(), access.clone());
        switchboard.join(group, self.key, access, gate.clone(), mailbox);
        let worker = Worker::new(Parts {
            group,
            tasks: tasks.clone(),
            machine,
            writer: writer.clone(),
            events: queue,
            queued,
            switchboard: switchboard.clone(),
            gate,
            deciders: self.groups.0.deciders.clone(),
            store,
            status: status.clone(),
            meter,
            notices,
            generation_changes: generation_changes.clone(),
            budget: budget.clone(),
            may_write,
            announced,
            closing: closing.clone(),
            departure_window: self.groups.0.departure_window,
            command_timeout: self.command_timeout,
            after_leaving: Incarnation::from_rng(&mut self.groups.rng()),
        });
        let to_answer = switchboard.clone();
        tasks.spawn("group", async move {
            let Ended {
                to_forget,
                mut former,
            } = worker.run().await;
            if let Some(store) = to_forget
                && let Err(error) = store.forget().await
            {
                tracing::error!(group = %group.short(), %error, "what a group has stored cannot be removed");
                // The node may come back as what it was.
                former = None;
            }
            if let Some(former) = former {
                let (key, access) = keys;
                to_answer.answer_for(former, group, key, access);
            }
            drop(entered);
        });
        Ok(Membership {
            group,
            name,
            config: self.config,
            writer,
            events,
            status,
            budget,
            notices: listening,
            generation_changes,
            switchboard,
            closing,
            ended,
            tasks,
            command_timeout: self.command_timeout,
            // A node that may not write is refused all the same.
            knows_voters: AtomicBool::new(!may_write),
        })
    }

    /// Takes part in the group's creation once this node has a ticket that it would take itself: were it chosen to create the group, nobody would join it.
    fn await_own_ticket(&self, group: GroupId, gate: &Gate) {
        let (local, deciders) = (self.groups.0.local, self.groups.0.deciders.clone());
        gate.want(&local);
        let mut decisions = gate.decisions();
        let tasks = &self.groups.0.tasks;
        tasks.spawn("await own ticket", async move {
            // Fails where the node has left the group before.
            let admitted = decisions.wait_for(|it| it.get(&local) == Some(&true));
            if admitted.await.is_ok() {
                deciders.release(group);
            }
        });
    }

    async fn open_store(
        &self,
        group: GroupId,
        mailbox: Arc<Mailbox>,
    ) -> Result<(Option<GroupStore>, Option<Recovered>), JoinError> {
        let is_durable = self.storage == Storage::Durable;
        let store = match &self.groups.0.store {
            Some(store) => store,
            None if is_durable => return Err(JoinError::NoDataDir),
            None => return Ok((None, None)),
        };
        let done = Box::new(move |result| mailbox.stored(result));
        match store.open(group, done).await {
            Ok((store, recovered)) if is_durable => Ok((Some(store), recovered)),
            // In memory the node would begin without what it has promised and acknowledged.
            Ok((_, Some(_))) => Err(JoinError::StoredBefore(group)),
            Ok((_, None)) => Ok((None, None)),
            Err(error) => Err(JoinError::Storage { group, error }),
        }
    }
}

/// Notes that the node is in the group for as long as a share of it exists.
struct Entered {
    groups: Groups,
    group: GroupId,
    ended: watch::Sender<bool>,
}

impl Drop for Entered {
    fn drop(&mut self) {
        self.groups.exit(self.group);
        self.ended.send_replace(true);
    }
}
