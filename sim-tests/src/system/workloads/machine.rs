//! A state machine with events and timers, which updates upgrade and roll back.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use smalti_base::id::UniqueId;
use smalti_base::unique_id;
use smalti_core::groups::{
    ApplyContext, CommandError, Executed, GroupBuilder, GroupKey, Index, NoOp, Queried, QueryError,
    Serialized, StateMachine, Term,
};
use smalti_core::{Consistency, Network, select};
use smalti_sim::time::SimTime;
use smalti_sim::{AppResult, Control, Phase, Replica, Workload, phase, reached, wait_for_phase};

use crate::system::SECOND;
use crate::system::attempts::{Actor, OperationKind};
use crate::system::feed::Feed;
use crate::system::run::{Failure, SystemRun, TimerLedger, is_server, opening, serve};
use crate::system::writes::{Confirmation, StrongRead, WriteLedger};
use crate::values::Payload;

pub(in crate::system) const MACHINE: &str = "machine";

const EXECUTE: OperationKind = OperationKind::command("command of the state machine").short();
const EXECUTE_IN_TERM: OperationKind = OperationKind::command("command for one term");
const QUERY: OperationKind = OperationKind::query("query of the state machine").short();

#[derive(Debug, Serialize, Deserialize)]
struct Reserve {
    id: Payload,
    /// The delay of the timer that the command sets.
    expires_in: Option<Duration>,
    /// A field that only version 1 may apply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    note: Option<String>,
    /// The only term in which the command may be applied.
    term: Option<Term>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Notice {
    Reserved(u64),
    /// The id and the index of the entry. The members compare the order of this tuple.
    Expired(u64, Index),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Reservations {
    /// All events, in the order in which they were emitted.
    notices: Vec<Notice>,
    /// The reservations whose timer has not fired.
    pending: BTreeSet<u64>,
}

/// Version `V` of the state machine.
#[derive(Default)]
struct ReservationMachine<const V: u32>(Reservations);

impl<const V: u32> ReservationMachine<V> {
    fn emit(&mut self, notice: Notice, context: &ApplyContext) -> u64 {
        self.0.notices.push(notice);
        context.emit(&notice).expect("a notice is small")
    }
}

impl<const V: u32> StateMachine for ReservationMachine<V> {
    type Command = Reserve;
    /// The offset of the event.
    type Output = u64;
    type Query = ();
    type QueryResult = Reservations;
    type Snapshot = Serialized<Reservations>;

    const VERSION: u32 = V;

    fn required_version(command: &Reserve) -> u32 {
        u32::from(command.note.is_some())
    }

    fn signature(&self) -> UniqueId {
        unique_id!("reservations")
    }

    fn apply(&mut self, command: Reserve, context: ApplyContext) -> u64 {
        let Payload(id) = command.id;
        let is_in_term = command.term.is_none_or(|term| term == context.term);
        assert!(is_in_term, "command {id} was applied in another term");
        if let Some(delay) = command.expires_in {
            context.set_timer(id, delay).expect("there are few timers");
            self.0.pending.insert(id);
        }
        self.emit(Notice::Reserved(id), &context)
    }

    fn on_timer(&mut self, id: u64, context: ApplyContext) {
        self.0.pending.remove(&id);
        self.emit(Notice::Expired(id, context.index), &context);
    }

    fn query(&self, (): ()) -> Reservations {
        self.0.clone()
    }

    fn snapshot(&self) -> Serialized<Reservations> {
        Serialized(self.0.clone())
    }

    fn restore(&mut self, Serialized(state): Serialized<Reservations>) {
        self.0 = state;
    }
}

pub(super) struct MachineWorkload {
    run: SystemRun,
    /// Whether every second update returns to version 0. Version 1 is then never used.
    rolls_back: bool,
    /// The hosts that have started version 1.
    upgraded: RefCell<BTreeSet<String>>,
    commands: WriteLedger,
    /// The earliest time at which each timer may fire.
    deadlines: RefCell<BTreeMap<u64, SimTime>>,
    timers: TimerLedger,
    feed: Feed<Notice>,
    /// The result of the latest strong read of each server in the final phase.
    finals: RefCell<BTreeMap<String, Reservations>>,
}

impl MachineWorkload {
    pub(super) fn new(run: SystemRun) -> Self {
        Self {
            rolls_back: run.roll(4) == 0,
            upgraded: RefCell::default(),
            commands: WriteLedger::default(),
            deadlines: RefCell::default(),
            timers: TimerLedger::default(),
            feed: Feed::default(),
            finals: RefCell::default(),
            run,
        }
    }

    fn builder(&self, network: &Network) -> GroupBuilder<NoOp> {
        let builder = network.groups().with_key(GroupKey::named(MACHINE));
        self.run.setup.access.member(builder)
    }

    async fn member<const V: u32>(&self, network: &Network, replica: &Replica) -> Failure {
        let setup = &self.run.setup;
        if V > 0 {
            self.upgraded.borrow_mut().insert(replica.name().to_owned());
        }
        let mut builder = self
            .builder(network)
            .with_state_machine(ReservationMachine::<V>::default())
            .serve_queries()
            .with_consensus_config(setup.consensus_config());
        if let Some(storage) = setup.requested_storage() {
            builder = builder.with_storage(storage);
        }
        if let Some(timeout) = setup.command_timeout {
            builder = builder.with_command_timeout(timeout);
        }
        let group = opening(replica, builder.join()).await?;
        group.when().online().await?;
        let actor = self.run.member(replica);
        wait_for_phase(Phase::Faults).await;
        loop {
            self.run.pause().await;
            // An update would otherwise restart the server before the failure is noticed.
            if let Some(reason) = group.status().stopped {
                return Err(format!("the group has stopped: {reason}").into());
            }
            if let Some(index) = group.status().diverged_at {
                return Err(
                    format!("a deterministic state is reported as diverged at {index}").into(),
                );
            }
            match self.run.roll(3) {
                1 if phase() < Phase::Check && self.run.roll(3) == 0 => {
                    // The term can end during the pause, and most servers do not lead it.
                    let term = group.status().term;
                    self.run.pause().await;
                    let in_term = |command| {
                        let command = Reserve {
                            term: Some(term),
                            ..command
                        };
                        group.execute_in_term(term, command)
                    };
                    let execute = async |all: Vec<_>| join_all(all.into_iter().map(in_term)).await;
                    self.execute(actor, EXECUTE_IN_TERM, V, execute).await;
                }
                1.. if phase() < Phase::Check => {
                    self.execute(actor, EXECUTE, V, async |all| group.execute_many(all).await)
                        .await;
                }
                _ => {
                    self.read(actor, group.query((), Consistency::Strong)).await;
                }
            }
        }
    }

    /// Executes commands and queries through a gateway, and is never upgraded.
    async fn client(&self, network: &Network, replica: &Replica) -> Failure {
        let connect = async || {
            let timeout = self.run.setup.effective_command_timeout();
            self.builder(network)
                .with_state_machine(ReservationMachine::<0>::default())
                .with_command_timeout(timeout)
                .client()
                .await
        };
        let actor = self.run.client(replica);
        let client = actor.connect(connect).await?;
        let execute =
            async |all: Vec<_>| join_all(all.into_iter().map(|it| client.execute(it))).await;
        wait_for_phase(Phase::Faults).await;
        loop {
            self.run.pause().await;
            match self.run.roll(3) {
                1.. if phase() < Phase::Check => self.execute(actor, EXECUTE, 0, execute).await,
                _ => {
                    self.read(actor, client.query((), Consistency::Strong))
                        .await;
                }
            }
        }
    }

    /// Returns whether version 1 may submit a command that version 0 cannot apply.
    ///
    /// A member that does not vote stops at such a command. During the update, the command is
    /// therefore safe only if all three servers remain voters, so that the group rejects it.
    fn may_use_new_version(&self) -> bool {
        !self.rolls_back && (self.all_servers_vote() || self.run.revision.get() > 0)
    }

    /// Returns whether the deployment has always had the same three durable servers.
    fn all_servers_vote(&self) -> bool {
        let run = &self.run;
        run.setup.is_durable() && run.setup.replicas == 3 && !run.has_new_hosts.get()
    }

    fn command(&self, version: u32) -> Reserve {
        let run = &self.run;
        let id = run.unique();
        let expires_in = (run.roll(3) == 0).then(|| run.timer_delay());
        if let Some(delay) = expires_in {
            // A clock runs at most 1 % fast, and the time of the run lags by at most one step.
            let deadline = run.now() + (delay * 98 / 100).saturating_sub(SECOND / 50);
            self.deadlines.borrow_mut().insert(id, deadline);
        }
        let is_new = version > 0 && self.may_use_new_version() && run.roll(2) == 0;
        Reserve {
            id: Payload(id),
            expires_in,
            note: is_new.then(|| "new".to_owned()),
            term: None,
        }
    }

    async fn execute(
        &self,
        actor: Actor<'_>,
        kind: OperationKind,
        version: u32,
        execute_many: impl AsyncFn(Vec<Reserve>) -> Vec<Result<Executed<u64>, CommandError<Reserve>>>,
    ) {
        let run = &self.run;
        let epoch = self.run.epoch();
        let count = 1 + run.roll(5) / 3 * run.roll(4);
        let commands: Vec<_> = (0..count).map(|_| self.command(version)).collect();
        let ids: Vec<_> = commands.iter().map(|command| command.id.0).collect();
        let is_new: Vec<_> = commands
            .iter()
            .map(|command| command.note.is_some())
            .collect();
        let delays: BTreeMap<_, _> = commands
            .iter()
            .filter_map(|it| Some((it.id.0, it.expires_in?)))
            .collect();
        let attempt = actor.begin(kind);
        let results = execute_many(commands).await;
        let is_refusal = |error: &CommandError<Reserve>| match error {
            CommandError::NotLeader(_) => kind == EXECUTE_IN_TERM,
            CommandError::IncompatibleVersion { command, .. } => command.note.is_some(),
            _ => false,
        };
        attempt.end(&results, is_refusal);
        assert_eq!(results.len(), ids.len(), "a command has no result");
        for ((id, is_new), result) in ids.into_iter().zip(is_new).zip(results) {
            match result {
                Ok(Executed { version, output }) => {
                    // A voter that is down could still return with the old version.
                    let has_old_voter = self.all_servers_vote() && self.upgraded.borrow().len() < 3;
                    assert!(
                        !(is_new && has_old_voter),
                        "a voter cannot apply command {id}"
                    );
                    let confirmation = Confirmation::new(run, epoch, Some(version.generation));
                    self.commands.confirm(id, confirmation);
                    if let Some(delay) = delays.get(&id) {
                        self.timers.record(run, epoch, id, *delay);
                    }
                    if let Some(mut sequence) = self.feed.sequence.since(run, epoch) {
                        sequence.record(output, Notice::Reserved(id));
                    }
                    run.record_progress(MACHINE, actor.replica);
                }
                Err(error) => {
                    if matches!(error, CommandError::IncompatibleVersion { .. }) {
                        reached("a command was rejected because a voter had an older version");
                    }
                    self.commands.fail(id, error);
                }
            }
        }
    }

    async fn read(
        &self,
        actor: Actor<'_>,
        query: impl Future<Output = Result<Queried<Reservations>, QueryError>>,
    ) {
        let run = &self.run;
        let is_final = phase() == Phase::Check;
        let read = StrongRead::begin(run);
        let began = run.elapsed();
        let Ok(queried) = actor.perform(QUERY, query).await else {
            return;
        };
        let state = queried.result;
        self.timers.check(run, began, state.pending.iter().copied());
        let ids = state.notices.iter().filter_map(|notice| match notice {
            Notice::Reserved(id) => Some(*id),
            Notice::Expired(..) => None,
        });
        let generation = queried.version.map(|version| version.generation);
        let missing = self.commands.missing(run, &read, generation, ids);
        assert!(
            missing.is_empty(),
            "a strong read lacks the commands {missing:?}"
        );
        if is_final {
            self.finals
                .borrow_mut()
                .insert(actor.replica.name().to_owned(), state);
        }
    }

    fn check_notice(&self, notice: Notice) -> Notice {
        match notice {
            Notice::Reserved(id) => self.commands.observe(id),
            Notice::Expired(id, _) => {
                let is_due = self.deadlines.borrow()[&id] <= self.run.now();
                assert!(is_due, "timer {id} fired early");
            }
        }
        notice
    }
}

impl Workload for MachineWorkload {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        let member = async {
            match replica.revision() {
                _ if !is_server(&replica) => self.client(&network, &replica).await,
                0 => self.member::<0>(&network, &replica).await,
                2 if self.rolls_back => self.member::<0>(&network, &replica).await,
                _ => self.member::<1>(&network, &replica).await,
            }
        };
        let outputs = || self.builder(&network).outputs();
        let identify = |notice| self.check_notice(notice);
        serve(&replica, async {
            select! {
                failure = member => failure,
                failure = self.feed.consume(&self.run, &replica, outputs, identify, |_| false) => failure,
            }
        })
        .await
    }

    async fn faults(&self, _: &Control, _: Duration) -> AppResult {
        self.run.contract().require_progress(MACHINE);
        Ok(())
    }

    async fn healed(&self, control: &Control) -> AppResult {
        self.run.every_server_writes(control, MACHINE).await
    }

    async fn check(&self, control: &Control) -> AppResult {
        let run = &self.run;
        let servers = run.writers(control);
        let has_converged = || {
            let finals = self.finals.borrow();
            let notices = |host| finals.get(host).map(|state| &state.notices);
            let is_idle = finals
                .get(&servers[0])
                .is_some_and(|state| state.pending.is_empty());
            is_idle
                && servers
                    .iter()
                    .all(|host| notices(host) == notices(&servers[0]))
        };
        let goal = "all timers fire and all servers agree";
        run.eventually(control, goal, has_converged, || self.finals.take())
            .await?;

        // The state lists the events, so the consumers must receive exactly that list.
        let notices = self.finals.borrow()[&servers[0]].notices.clone();
        if let Some(mut sequence) = self.feed.sequence.current(run) {
            for (offset, notice) in (0..).zip(&notices) {
                sequence.record(offset, *notice);
            }
        }
        self.feed.replay(run, control, notices.len() as u64).await
    }
}
