//! Checks the invariants of the supervisor in all orders of a few operations.

use std::collections::BTreeSet;

use smalti_base::id::{Digest, UniqueId};
use smalti_base::{Mutant, MutantTest, assert_noticed};
use smalti_consensus::config::Config;

use super::*;
use crate::tickets::{Holder, TicketClass, TicketPredicate, Validators};

const GROUP: GroupId = GroupId::named("group");
const VOTES: Option<LeadershipPreference> = Some(LeadershipPreference::Normal);

/// An operation, which happens at most once in each order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Op {
    Writer,
    Reader,
    /// A writer of another type.
    Stranger,
    /// An application's state machine.
    Machine,
    /// Declares a host for the settings of `Writer`, which then requests a member if necessary.
    Host,
    Store,
    /// A call of `leave` on a handle.
    HandleLeave,
    Leave,
    Forget,
    LoseQuorum,
    /// The node finds that no peer has the group.
    Review,
    /// The member ends by itself.
    Fail,
    Delete,
    ShutDown,
}

const OPERATIONS: [Op; 14] = [
    Op::Writer,
    Op::Reader,
    Op::Stranger,
    Op::Machine,
    Op::Host,
    Op::Store,
    Op::HandleLeave,
    Op::Leave,
    Op::Forget,
    Op::LoseQuorum,
    Op::Review,
    Op::Fail,
    Op::Delete,
    Op::ShutDown,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    New,
    /// The host is declared, and has not requested a member yet.
    Declared,
    Waiting,
    /// The operation holds an interest in the current member.
    Holding,
    /// Like `Holding`, and the open of a collection has succeeded.
    Opened,
    /// The operation holds an interest in a member that has ended.
    Stale,
    Done,
}

/// The member that the driver runs.
#[derive(Clone, Copy, Debug)]
struct Process {
    starter: usize,
    is_started: bool,
    /// Set once the member has stopped or was told to stop.
    ending: Option<Ending>,
    usage: Usage,
    votes: bool,
    /// Whether a writer has completed its open.
    has_writes: bool,
    copy: CopyState,
}

/// A driver that records what it was told, and checks each output against that record.
#[derive(Clone, Debug)]
struct Node {
    supervisor: MemberSupervisor,
    operations: Vec<(Op, Progress)>,
    process: Option<Process>,
    has_host: bool,
    is_shut_down: bool,
}

fn settings(operation: Op, config: &Config) -> MemberSettings {
    let contents = match operation {
        Op::Machine | Op::Store => None,
        Op::Stranger => Some(ContentType::of::<u8>()),
        _ => Some(ContentType::of::<u32>()),
    };
    MemberSettings {
        name: format!("tenant/{operation:?}").into(),
        family: contents.map(|_| GROUP),
        contents,
        signature: UniqueId::named("machine"),
        version: 0,
        retention: Retention::default(),
        config: config.clone(),
        counts_downtime: false,
        persists_write_key: false,
        validators: Validators::default(),
        preference: VOTES.filter(|_| operation != Op::Reader),
    }
}

fn request(id: u64, joiner: Joiner, settings: MemberSettings) -> Input {
    Input::Request(MemberRequest {
        id: InterestId(id),
        joiner,
        settings: Arc::new(settings),
        join_only: false,
    })
}

impl Progress {
    const fn is_holding(self) -> bool {
        matches!(self, Self::Holding | Self::Opened)
    }
}

impl Process {
    fn is_retained(&self) -> bool {
        self.has_writes && self.copy != CopyState::Empty
    }
}

const fn is_handle(operation: Op) -> bool {
    matches!(
        operation,
        Op::Writer | Op::Reader | Op::Stranger | Op::Machine
    )
}

impl Node {
    fn has_handle(&self) -> bool {
        let mut operations = self.operations.iter();
        operations.any(|(it, progress)| is_handle(*it) && progress.is_holding())
    }

    fn is_hosted(&self, process: &Process) -> bool {
        let starter = self.operations[process.starter].0;
        self.has_host && matches!(starter, Op::Writer | Op::Reader | Op::Host)
    }

    fn is_erasing(&self) -> bool {
        self.operations.contains(&(Op::Forget, Progress::Holding))
    }

    /// Returns whether the member is a collection, and can therefore be shared.
    fn is_collection(&self, process: &Process) -> bool {
        !matches!(self.operations[process.starter].0, Op::Machine | Op::Store)
    }

    fn input(&mut self, input: Input, config: &Config) {
        self.supervisor.handle(GROUP, input);
        self.drain(config);
    }

    fn drain(&mut self, config: &Config) {
        while let Some((_, output)) = self.supervisor.poll_output() {
            match output {
                Output::Answer(id, decision) => self.answered(id.0 as usize, &decision),
                Output::Vacant | Output::ClearFailure => {
                    assert!(self.process.is_none(), "the group is not vacant");
                }
                Output::SetUsage(usage) => self.process.as_mut().unwrap().usage = usage,
                Output::SetPreference(_) => self.process.as_mut().unwrap().votes = true,
                Output::Discard => {
                    let process = self.process.as_mut().expect("a member exists");
                    assert!(process.is_started, "a starting member cannot stop");
                    let is_stranded = process.copy == CopyState::Stranded;
                    assert!(is_stranded, "an available copy is erased");
                    process.ending.get_or_insert(Ending::Stopped);
                }
                Output::ShutDown | Output::Restart => {
                    let process = self.process.expect("a member exists");
                    let is_used =
                        self.has_handle() || self.is_hosted(&process) || process.is_retained();
                    let is_active =
                        self.is_collection(&process) && process.copy != CopyState::Empty;
                    let is_lost = output == Output::Restart
                        && (config.storage == Storage::InMemory || is_active);
                    assert!(
                        self.is_shut_down || !(is_used || is_lost),
                        "a member was stopped"
                    );
                    assert!(process.is_started, "a starting member cannot stop");
                    let ending = &mut self.process.as_mut().unwrap().ending;
                    ending.get_or_insert(Ending::Stopped);
                }
            }
        }
    }

    fn answered(&mut self, index: usize, decision: &Decision) {
        let (operation, progress) = self.operations[index];
        assert_eq!(progress, Progress::Waiting, "an answer is not awaited");
        let is_idle_review = operation == Op::Review && *decision == Decision::Absent;
        let is_granted = !matches!(decision, Decision::Refuse(_)) && !is_idle_review;
        assert!(!(is_granted && self.is_erasing()), "a copy is being erased");
        self.operations[index].1 = Progress::Holding;
        if is_granted {
            let is_foreign = self.has_host && operation == Op::Stranger;
            assert!(!is_foreign, "a hosted group has another type");
        }
        match *decision {
            Decision::Start {
                preference, usage, ..
            } => {
                assert!(self.process.is_none(), "two members are running");
                self.process = Some(Process {
                    starter: index,
                    is_started: false,
                    ending: None,
                    usage,
                    votes: preference.is_some(),
                    has_writes: false,
                    copy: CopyState::Empty,
                });
            }
            Decision::Share if operation == Op::Review => {
                assert!(!self.has_handle(), "an open member is abandoned");
                assert!(self.process.is_some_and(|it| it.copy == CopyState::Empty));
            }
            Decision::Absent if operation == Op::Review => {
                self.operations[index].1 = Progress::Done;
            }
            Decision::Share => {
                let is_abandoned = self.operations.contains(&(Op::Review, Progress::Holding));
                assert!(
                    !is_abandoned || operation == Op::Leave,
                    "an ending member is shared"
                );
                let process = self.process.expect("a member exists");
                assert!(process.is_started && process.ending.is_none());
                let contents = |it| settings(it, &Config::default()).contents;
                let running = contents(self.operations[process.starter].0);
                assert!(
                    operation == Op::Leave || (running.is_some() && running == contents(operation)),
                    "different types share a member"
                );
            }
            Decision::Erase => assert!(self.process.is_none(), "a running member is erased"),
            Decision::Absent => {
                self.operations[index].1 = Progress::Done;
                let is_unaffected =
                    |it: Process| operation == Op::Forget && it.copy == CopyState::Empty;
                assert!(self.process.is_none_or(is_unaffected), "a member is missed");
            }
            Decision::Refuse(ref refusal) => {
                self.operations[index].1 = Progress::Done;
                let is_justified = match refusal {
                    Refusal::ShutDown => self.is_shut_down,
                    Refusal::Hosted { .. } => self.has_host && operation == Op::Stranger,
                    Refusal::CopyInUse => self
                        .process
                        .is_some_and(|it| it.copy == CopyState::Available),
                    _ if !is_handle(operation) => !matches!(operation, Op::Leave | Op::Forget),
                    _ => self.process.is_some_and(|it| {
                        let types = [self.operations[it.starter].0, operation];
                        let are_equal = types == [Op::Stranger; 2]
                            || !types
                                .iter()
                                .any(|it| matches!(it, Op::Stranger | Op::Machine));
                        let is_bound = self.is_collection(&it)
                            && (self.is_hosted(&it) || it.copy != CopyState::Empty);
                        !are_equal && (self.has_handle() || is_bound)
                    }),
                };
                assert!(is_justified, "{operation:?} is refused: {refusal}");
            }
        }
    }

    fn request(&mut self, index: usize, joiner: Joiner, config: &Config) {
        self.operations[index].1 = Progress::Waiting;
        let request = MemberRequest {
            id: InterestId(index as u64),
            joiner,
            settings: Arc::new(settings(self.operations[index].0, config)),
            join_only: joiner != Joiner::Application,
        };
        self.input(Input::Request(request), config);
    }

    /// Takes the next step of an operation. Returns `false` if none is possible.
    fn step(&mut self, index: usize, config: &Config) -> bool {
        let (operation, progress) = self.operations[index];
        let id = InterestId(index as u64);
        let is_running = self
            .process
            .is_some_and(|it| it.is_started && it.ending.is_none());
        self.operations[index].1 = Progress::Done;
        match (progress, operation) {
            (Progress::Done, _) => return false,
            (Progress::New, Op::Store) if config.storage == Storage::InMemory => return false,
            (Progress::New, Op::Store) => self.request(index, Joiner::Store, config),
            (Progress::New, Op::Host) => {
                let settings = Arc::new(settings(operation, config));
                if self.supervisor.host("tenant/".into(), settings).is_ok() {
                    self.has_host = true;
                    self.operations[index].1 = Progress::Declared;
                }
                self.drain(config);
            }
            (Progress::Declared, _) if self.supervisor.needs_host(&GROUP, [].into_iter()) => {
                self.request(index, Joiner::Host, config);
            }
            (Progress::Declared, _) => return false,
            (Progress::New, Op::ShutDown) => {
                self.is_shut_down = true;
                self.supervisor.shut_down();
                self.drain(config);
            }
            (Progress::New, Op::HandleLeave | Op::LoseQuorum | Op::Fail | Op::Delete)
                if !is_running =>
            {
                return false;
            }
            (Progress::New, Op::HandleLeave) => {
                self.operations[index].1 = Progress::Holding;
                self.input(Input::Closing(id), config);
            }
            (Progress::New, Op::Leave) => {
                self.operations[index].1 = Progress::Waiting;
                self.input(Input::Leave(id), config);
            }
            (Progress::New, Op::Forget) => {
                self.operations[index].1 = Progress::Waiting;
                self.input(Input::Forget(id), config);
            }
            (Progress::New, Op::Review) => {
                self.operations[index].1 = Progress::Waiting;
                self.input(Input::Abandon(id), config);
            }
            (Progress::New, Op::LoseQuorum) => self.report(CopyState::Stranded, config),
            (Progress::New, Op::Fail | Op::Delete) => {
                self.process.as_mut().unwrap().ending = Some(match operation {
                    Op::Fail => Ending::Failed,
                    _ => Ending::Stopped,
                });
                self.input(Input::Stopping, config);
            }
            (Progress::New, _) => self.request(index, Joiner::Application, config),
            (Progress::Waiting | Progress::Holding | Progress::Opened | Progress::Stale, _) => {
                self.process
                    .take_if(|it| it.starter == index && !it.is_started);
                self.input(Input::Released(id), config);
            }
        }
        true
    }

    /// Completes the open of a collection. Returns `false` if `index` has no such open.
    fn complete_open(&mut self, index: usize, config: &Config) -> bool {
        let (operation @ (Op::Writer | Op::Reader), Progress::Holding) = self.operations[index]
        else {
            return false;
        };
        let Some(process) = self.process.as_mut().filter(|it| it.is_started) else {
            return false;
        };
        process.has_writes |= operation == Op::Writer;
        self.operations[index].1 = Progress::Opened;
        self.input(Input::Retain(InterestId(index as u64)), config);
        true
    }

    fn report(&mut self, copy: CopyState, config: &Config) {
        self.process.as_mut().unwrap().copy = copy;
        self.input(Input::Status(copy), config);
    }

    /// Lets the member start, join a generation or end. Returns `false` if it is not changing.
    fn advance(&mut self, config: &Config) -> bool {
        match &mut self.process {
            Some(process) if !process.is_started => {
                process.is_started = true;
                self.input(Input::Started, config);
            }
            &mut Some(Process {
                ending: Some(ending),
                ..
            }) => {
                self.process = None;
                for (_, progress) in &mut self.operations {
                    if progress.is_holding() {
                        *progress = Progress::Stale;
                    }
                }
                self.input(Input::Ended(ending), config);
            }
            Some(process) if process.copy == CopyState::Empty => {
                self.report(CopyState::Available, config);
            }
            _ => return false,
        }
        true
    }

    /// Checks the state that the node reaches without further requests.
    fn check_settled(mut self, config: &Config) {
        let is_temporary = |(operation, progress): &(Op, Progress)| {
            matches!(
                operation,
                Op::HandleLeave | Op::Leave | Op::Forget | Op::Review
            ) && *progress == Progress::Holding
        };
        loop {
            if let Some(index) = self.operations.iter().position(is_temporary) {
                self.step(index, config);
            } else if !self.advance(config) {
                break;
            }
        }
        let is_waiting = self.operations.iter().any(|it| it.1 == Progress::Waiting);
        assert!(!is_waiting, "a request is never answered");
        let is_idle = self.supervisor.is_idle();
        assert!(is_idle == self.process.is_none(), "a member is missing");
        let Some(process) = self.process else {
            return;
        };
        assert!(!self.supervisor.has_failed(&GROUP));
        let is_passive = self.operations[process.starter].0 == Op::Store;
        assert_eq!(self.supervisor.is_passive(&GROUP), is_passive);
        let is_used = self.has_handle() || self.is_hosted(&process);
        let may_stay = is_used || process.is_retained() || config.storage == Storage::Durable;
        assert!(!self.is_shut_down && may_stay);
        assert_eq!(process.usage.is_standby, !is_used);
        assert_eq!(self.supervisor.is_open(&GROUP), self.has_handle());
        let mut operations = self.operations.iter();
        let has_writer =
            operations.any(|(it, progress)| *it == Op::Writer && progress.is_holding());
        assert!(!has_writer || (process.votes && process.usage.may_create));
        assert!(self.has_handle() || !process.usage.may_create);
        assert!(!self.is_hosted(&process) || process.votes);
    }
}

/// Visits all states that `operations` can reach, and returns their number.
fn explore(operations: &[Op], config: &Config) -> usize {
    let mut stack = vec![Node {
        supervisor: MemberSupervisor::default(),
        operations: operations.iter().map(|it| (*it, Progress::New)).collect(),
        process: None,
        has_host: false,
        is_shut_down: false,
    }];
    let mut seen = BTreeSet::new();
    while let Some(node) = stack.pop() {
        if !seen.insert(Digest::of("state", &[format!("{node:?}").as_bytes()])) {
            continue;
        }
        for index in 0..=operations.len() {
            let mut next = node.clone();
            let has_changed = if index < operations.len() {
                next.step(index, config)
            } else {
                next.advance(config)
            };
            if has_changed {
                stack.push(next);
            }
        }
        for index in 0..operations.len() {
            let mut next = node.clone();
            // A durable member stays in any case.
            if config.storage == Storage::InMemory && next.complete_open(index, config) {
                stack.push(next);
            }
        }
        node.check_settled(config);
    }
    seen.len()
}

/// Explores each choice of `count` operations from `from`, in addition to `chosen`.
fn explore_all(chosen: &[Op], from: &[Op], count: usize, config: &Config) -> usize {
    if count == 0 {
        return explore(chosen, config);
    }
    let with = |index: usize| {
        let chosen = [chosen, &from[index..=index]].concat();
        explore_all(&chosen, &from[index..], count - 1, config)
    };
    (0..from.len()).map(with).sum()
}

fn all_orders_of(count: usize, mutant: Option<Mutant>) {
    for storage in [Storage::InMemory, Storage::Durable] {
        let mut config = Config::default().with_mutant(mutant);
        config.storage = storage;
        let states = explore_all(&[], &OPERATIONS, count, &config);
        println!("{storage:?}: {states} states");
    }
}

#[test]
fn invariants_hold_in_all_orders_of_three_operations() {
    all_orders_of(3, None);
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn invariants_hold_in_all_orders_of_four_operations() {
    all_orders_of(4, None);
}

#[test]
fn deliberate_bugs_are_detected() {
    let test = |mutant| all_orders_of(3, mutant);
    let bugs: &[MutantTest<Option<Mutant>>] = &[
        (Mutant::UsedMemberRestarted, test, "a member was stopped"),
        (Mutant::AvailableCopyErased, test, "an available copy"),
        (Mutant::DroppedWriterLeaves, test, "a member was stopped"),
        (Mutant::ConflictIgnored, test, "different types share"),
        (Mutant::DeclarationIgnored, test, "has another type"),
        (Mutant::StartedWhileStopping, test, "two members"),
        (Mutant::CancelledStartRetained, test, "a member is missing"),
    ];
    assert_noticed(bugs, Some);
}

#[test]
fn overlapping_prefixes_are_refused_only_within_a_family() {
    let mut supervisor = MemberSupervisor::default();
    let config = Config::default();
    let mut host = |prefix: &str, family| {
        let mut settings = settings(Op::Host, &config);
        settings.family = Some(GroupId::named(family));
        supervisor.host(prefix.into(), Arc::new(settings))
    };
    assert_eq!(host("tenant/", "maps"), Ok(()));
    for prefix in ["", "tenant/", "tenant/1/"] {
        let refusal = Refusal::Overlap("tenant/".into());
        assert_eq!(host(prefix, "maps"), Err(refusal));
    }
    assert_eq!(
        host("tenants/", "maps").and(host("tenant/", "sets")),
        Ok(())
    );
}

#[test]
fn a_host_joins_a_group_that_it_has_left_only_in_another_generation() {
    let [left, next] = [1, 2].map(|it| Generation(Digest::from_bytes([it; 32])));
    let mut supervisor = MemberSupervisor::default();
    let settings = Arc::new(settings(Op::Host, &Config::default()));
    supervisor.host(String::new(), settings.clone()).unwrap();
    let request = MemberRequest {
        id: InterestId(0),
        joiner: Joiner::Host,
        settings,
        join_only: true,
    };
    let ended = Input::Ended(Ending::Left(left));
    for input in [Input::Request(request), Input::Started, ended] {
        supervisor.handle(GROUP, input);
    }
    assert!(!supervisor.needs_host(&GROUP, [left].into_iter()));
    assert!(supervisor.needs_host(&GROUP, [left, next].into_iter()));
}

#[test]
fn a_mismatch_names_both_values() {
    let current = settings(Op::Writer, &Config::default());
    let describe = |change: fn(&mut MemberSettings)| {
        let mut wanted = current.clone();
        change(&mut wanted);
        current.mismatch(VOTES, &wanted).unwrap().to_string()
    };
    assert_eq!(
        describe(|it| it.contents = Some(ContentType::of::<u8>())),
        "the type `u32`, but `u8` was requested"
    );
    assert_eq!(
        describe(|it| it.config.max_voters = 3),
        "the consensus setting `max_voters: 5`, but `max_voters: 3` was requested"
    );
    assert_eq!(
        describe(|it| it.preference = Some(LeadershipPreference::Observer)),
        "the preference `Normal`, but `Observer` was requested"
    );
}

#[test]
fn validators_are_compared_by_their_type_and_class_in_any_order() {
    let accepting = |classes: &[&str]| {
        let mut validators = Validators::default();
        for class in classes {
            let accepts = |_: &[u8], _: &Holder<'_>| true;
            validators.push(TicketPredicate::new(TicketClass::from(*class), accepts));
        }
        validators
    };
    let current = accepting(&["a", "b"]);
    assert_eq!(current.difference(&accepting(&["b", "a"])), None);
    assert!(current.difference(&accepting(&["a"])).is_some());
    assert!(current.difference(&accepting(&["a", "c"])).is_some());
    let mut other = accepting(&["a"]);
    let rejects = |_: &[u8], _: &Holder<'_>| false;
    other.push(TicketPredicate::new(TicketClass::from("b"), rejects));
    assert!(current.difference(&other).is_some());
}

#[test]
fn a_refused_member_is_a_failure_only_while_it_is_used() {
    let mut config = Config::default();
    config.storage = Storage::Durable;
    for (joiner, ending, is_resumed) in [
        (Joiner::Application, Ending::Refused, true),
        (Joiner::Application, Ending::Failed, false),
        (Joiner::Host, Ending::Refused, false),
    ] {
        let mut supervisor = MemberSupervisor::default();
        let request = Input::Request(MemberRequest {
            id: InterestId(0),
            joiner,
            settings: Arc::new(settings(Op::Writer, &config)),
            join_only: false,
        });
        let mut clears = |input| {
            supervisor.handle(GROUP, input);
            let outputs = Vec::from_iter(std::iter::from_fn(|| supervisor.poll_output()));
            outputs.contains(&(GROUP, Output::ClearFailure))
        };
        for input in [request, Input::Started, Input::Ended(ending)] {
            assert!(!clears(input));
        }
        assert_eq!(clears(Input::Released(InterestId(0))), is_resumed);
    }
}

#[test]
fn a_request_that_does_not_fit_the_stored_data_has_no_effect() {
    let mut config = Config::default();
    config.storage = Storage::Durable;
    let in_memory = settings(Op::Writer, &Config::default());
    let mut other_machine = settings(Op::Machine, &config);
    other_machine.signature = UniqueId::named("other");
    let difference = Difference::Machine {
        ours: other_machine.signature,
        theirs: in_memory.signature,
    };
    for (wanted, refusal) in [
        (in_memory, Refusal::Stored),
        (other_machine, Refusal::Incompatible(difference)),
    ] {
        for copy in [CopyState::Empty, CopyState::Available] {
            let mut supervisor = MemberSupervisor::default();
            let passive = request(0, Joiner::Store, settings(Op::Store, &config));
            supervisor.handle(GROUP, passive);
            supervisor.poll_output();
            // The request waits, because the member is still starting.
            supervisor.handle(GROUP, request(1, Joiner::Application, wanted.clone()));
            // A member loses its data if the group is deleted.
            supervisor.handle(GROUP, Input::Status(CopyState::Available));
            supervisor.handle(GROUP, Input::Status(copy));
            let mut expected = Output::Restart;
            if copy == CopyState::Available {
                expected = Output::Answer(InterestId(1), Decision::Refuse(refusal.clone()));
            }
            supervisor.handle(GROUP, Input::Started);
            let outputs = Vec::from_iter(std::iter::from_fn(|| supervisor.poll_output()));
            assert_eq!(outputs, [(GROUP, expected)]);
        }
    }
}

#[test]
fn another_requirement_of_tickets_restarts_no_member_with_data() {
    for mutant in [None, Some(Mutant::TicketRequirementChanged)] {
        let mut config = Config::default().with_mutant(mutant);
        config.storage = Storage::Durable;
        let mut guarded = settings(Op::Writer, &config);
        let accepts = |_: &[u8], _: &Holder<'_>| true;
        let validator = TicketPredicate::new(TicketClass::from("staff"), accepts);
        guarded.validators.push(validator);
        let mut supervisor = MemberSupervisor::default();
        let passive = request(0, Joiner::Store, settings(Op::Store, &config));
        for input in [passive, Input::Started, Input::Status(CopyState::Available)] {
            supervisor.handle(GROUP, input);
        }
        supervisor.poll_output();
        supervisor.handle(GROUP, request(1, Joiner::Application, guarded));
        let refusal = Refusal::Incompatible(Difference::Tickets { ours: true });
        let expected = match mutant {
            None => Output::Answer(InterestId(1), Decision::Refuse(refusal)),
            Some(_) => Output::Restart,
        };
        assert_eq!(supervisor.poll_output(), Some((GROUP, expected)));
    }
}
