//! Records the outputs of the members as text.

use std::collections::BTreeSet;

use bytes::Bytes;
use smalti_consensus::driver::{Event, Job, Outcome, Output, ReadError};
use smalti_consensus::group::GroupMachine;
use smalti_consensus::testing::{Hooks, Ledger, Packet, node_of};

use super::jobs::kind_of;
use super::wires::Pattern;
use crate::raft::names::Names;
use crate::raft::show::{list, text};

/// The verbosity of the trace.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Detail {
    Nothing,
    /// Events that an application can observe.
    Events,
    /// Events, messages and writes.
    #[default]
    All,
}

/// The hooks of a script.
#[derive(Default)]
pub(super) struct Trace {
    pub(super) text: String,
    pub(super) detail: Detail,
    pub(super) names: Names,
    /// The command of each call, indexed by the call id minus one.
    pub(super) calls: Vec<Bytes>,
    /// The name of each read, indexed by the read id minus one.
    pub(super) reads: Vec<String>,
    /// Nodes whose writes only become durable with the `persist` command.
    pub(super) stalled: BTreeSet<usize>,
    /// The kinds of jobs that each node only runs with the `finish` command.
    pub(super) deferred: BTreeSet<(usize, String)>,
    /// Messages that stay in flight until `release`.
    pub(super) held: Vec<Pattern>,
    /// Messages that are lost.
    pub(super) cut: Vec<Pattern>,
    pub(super) shows_hello: bool,
}

impl Trace {
    pub(super) fn line(&mut self, detail: Detail, line: &str) {
        if self.detail >= detail {
            self.text.push_str(line);
            self.text.push('\n');
        }
    }
}

impl Hooks for Trace {
    fn step(&mut self, machine: &GroupMachine) {
        self.names.register(machine.status().me);
    }

    fn output(&mut self, machine: &GroupMachine, output: &Output, ledger: &mut Ledger) {
        let member = machine.status().me;
        self.names.register(member);
        let me = self.names.member(&member);
        let (detail, line) = match output {
            Output::Send(..) | Output::Claim(_) | Output::Events(..) | Output::Deleted(_) => return,
            Output::Ended(..) => {
                for (call, outcome) in output.completions() {
                    if let Outcome::Applied(version, _) = &outcome {
                        ledger.check_late_acknowledgement(version, || false);
                    }
                    let command = text(&self.calls[call.0 as usize - 1]);
                    let line = format!("  {me} call {command} {}", self.names.outcome(&outcome));
                    self.line(Detail::Events, &line);
                }
                return;
            }
            Output::Persist(_, write) => {
                (Detail::All, format!("writes {}", self.names.write(write)))
            }
            Output::Event(event @ Event::Committed(_)) => (Detail::All, self.names.event(event)),
            Output::Event(event) => {
                // After a recovery with proof, a script must never see the parent generation make
                // progress. Randomized campaigns are less strict about this.
                if let Event::Recovered(recovery) = event
                    && recovery.is_proved
                {
                    ledger.mark_ended(recovery.parent.generation);
                }
                (Detail::Events, self.names.event(event))
            }
            Output::ReadReady(read, version) => {
                let read = &self.reads[read.0 as usize - 1];
                let state = list(machine);
                let line = format!("read {read} at {}: {state}", version.index);
                (Detail::Events, line)
            }
            Output::Job(_, Job::WriteBackup(backup)) => {
                let commands = backup.state.iter().map(|command| text(command));
                let commands = commands.collect::<Vec<_>>().join(" ");
                let generation = self.names.generation(Some(&backup.version.generation));
                (Detail::Events, format!("backs up {generation}: {commands}"))
            }
            Output::Job(_, job) if !self.runs_immediately(node_of(&member.peer), job) => {
                (Detail::Events, format!("defers {}", kind_of(job)))
            }
            Output::Job(..) => return,
            Output::ReadFailed(read, ReadError::Conflict(_)) => {
                let read = &self.reads[read.0 as usize - 1];
                (Detail::Events, format!("read {read} fails: conflict"))
            }
            Output::ReadFailed(read, error) => {
                let read = &self.reads[read.0 as usize - 1];
                (Detail::Events, format!("read {read} fails: {error}"))
            }
            Output::Stopped(reason) => (Detail::Events, format!("stops: {reason:?}")),
        };
        self.line(detail, &format!("  {me} {line}"));
    }

    fn holds(&self, packet: &Packet) -> bool {
        self.held.iter().any(|it| it.matches(packet))
    }

    fn arrives(&mut self, packet: &Packet, is_up: bool) -> bool {
        let is_cut = self.cut.iter().any(|it| it.matches(packet));
        let mut rules = self.cut.iter().chain(&self.held);
        let arrives = is_up && !is_cut && !rules.any(|it| it.silences(packet));
        self.show_packet(packet, if arrives { "->" } else { "-x" });
        arrives
    }

    fn syncs_immediately(&self, node: usize) -> bool {
        !self.stalled.contains(&node)
    }

    fn runs_immediately(&self, node: usize, job: &Job) -> bool {
        !self.deferred.contains(&(node, kind_of(job)))
    }
}
