//! The history of all client operations and observed states, and its validation.

use std::collections::{BTreeMap, BTreeSet};

use smalti_core::groups::{CommandError, Executed, Generation, Version};
use smalti_sim::history::{ClientId, History};
use smalti_sim::linearizability::{CheckResult, Checker};
use smalti_sim::time::SimTime;

use super::generations::Generations;
use super::registers::{Change, Command, Contents, RegisterAccess, RegisterSpec};

/// All observations of a run.
#[derive(Default)]
pub(super) struct GroupHistory {
    pub(super) now: SimTime,
    pub(super) generations: Generations,
    /// The final state that each host has reported.
    pub(super) final_states: BTreeMap<usize, (Version, Contents)>,
    operations: Vec<RecordedOperation>,
    /// All commands. The id of a command is its position, starting at 1.
    commands: Vec<(u8, Change)>,
    /// The acknowledged commands. `rejected` holds the commands that were definitely not applied.
    acknowledged: BTreeMap<u64, Version>,
    rejected: BTreeSet<u64>,
    unknown: u64,
    reads: u64,
    failure: Option<String>,
}

/// A client operation and its outcome.
struct RecordedOperation {
    client: ClientId,
    access: RegisterAccess,
    /// The id of the command, or `None` for a read.
    command: Option<u64>,
    called: SimTime,
    end: OperationEnd,
}

enum OperationEnd {
    /// The operation is pending, or its outcome is unknown.
    Unknown,
    /// The operation took effect in the generation of `version`.
    Returned {
        output: u64,
        at: SimTime,
        version: Version,
    },
    /// The operation has had no effect and never will.
    Failed,
}

/// The statistics of a validated run.
pub(super) struct RunStats {
    pub(super) unknown: u64,
    /// The number of acknowledged commands that are missing from the final state.
    pub(super) lost: u64,
    /// The number of generations that could not be checked, because their initial state was never
    /// observed.
    pub(super) unchecked: u64,
}

impl RunStats {
    /// Checks that no acknowledged write was lost.
    ///
    /// # Errors
    ///
    /// Fails with the number of lost writes.
    pub(super) fn check_no_loss(self) -> Result<(), String> {
        match self.lost {
            0 => Ok(()),
            lost => Err(format!("{lost} acknowledged writes were lost")),
        }
    }
}

impl GroupHistory {
    /// Records a failure. Only the first failure is retained.
    pub(super) fn fail(&mut self, cause: String) {
        self.failure.get_or_insert(cause);
    }

    /// Records a failure if `result` is an error.
    pub(super) fn expect(&mut self, result: Result<(), String>) {
        if let Err(cause) = result {
            self.fail(cause);
        }
    }

    /// Returns whether any write has been acknowledged.
    pub(super) fn has_acknowledged(&self) -> bool {
        !self.acknowledged.is_empty()
    }

    /// Returns the first failure that has been recorded.
    pub(super) fn failure(&self) -> Option<&String> {
        self.failure.as_ref()
    }

    /// Records the start of a write, and returns its operation index and its command.
    pub(super) fn begin(&mut self, client: ClientId, key: u8, change: Change) -> (usize, Command) {
        self.commands.push((key, change));
        let id = self.commands.len() as u64;
        let operation = self.call(client, (key, Some(change)), Some(id));
        (operation, Command { key, change, id })
    }

    /// Records the start of a read, and returns its operation index.
    pub(super) fn read(&mut self, client: ClientId, key: u8) -> usize {
        self.call(client, (key, None), None)
    }

    fn call(&mut self, client: ClientId, access: RegisterAccess, command: Option<u64>) -> usize {
        self.operations.push(RecordedOperation {
            client,
            access,
            command,
            called: self.now,
            end: OperationEnd::Unknown,
        });
        self.operations.len() - 1
    }

    /// Records the result of a read, which is `None` if the read failed.
    pub(super) fn read_ended(&mut self, operation: usize, read: Option<(u64, Version)>) {
        match read {
            Some((value, version)) => {
                self.returned(operation, value, version);
                self.reads += 1;
            }
            None => self.operations[operation].end = OperationEnd::Failed,
        }
    }

    /// Records the outcome of command `id`.
    pub(super) fn ended(
        &mut self,
        operation: usize,
        id: u64,
        result: Result<Executed<u64>, CommandError<Command>>,
    ) -> Option<Version> {
        match result {
            Ok(executed) => {
                self.returned(operation, executed.output, executed.version);
                self.acknowledged.insert(id, executed.version);
                Some(executed.version)
            }
            Err(error) if error.is_rejected() => {
                self.operations[operation].end = OperationEnd::Failed;
                self.rejected.insert(id);
                None
            }
            Err(_) => {
                self.unknown += 1;
                None
            }
        }
    }

    fn returned(&mut self, operation: usize, output: u64, version: Version) {
        self.generations.record_generation(version.generation);
        self.operations[operation].end = OperationEnd::Returned {
            output,
            at: self.now,
            version,
        };
    }

    /// Returns the reason why the hosts have not converged, or `None` if they have. `hosts` is the
    /// number of hosts.
    pub(super) fn divergence(&self, hosts: usize) -> Option<String> {
        let Some((_, (version, contents))) = self.final_states.first_key_value() else {
            return Some("no host completed a write and a read".to_owned());
        };
        if self.final_states.len() < hosts {
            let settled: Vec<_> = self.final_states.keys().collect();
            return Some(format!(
                "only hosts {settled:?} of {hosts} completed a write and a read"
            ));
        }
        let mut others = self.final_states.iter();
        let (host, (other, _)) =
            others.find(|(_, (at, final_states))| at != version || final_states != contents)?;
        Some(format!(
            "host {host} is at {} of {}, and another at {} of {}",
            other.index, other.generation, version.index, version.generation
        ))
    }

    /// Validates all observations after the hosts have converged.
    ///
    /// # Errors
    ///
    /// Returns a description of the first violation.
    pub(super) fn validate(&mut self) -> Result<RunStats, String> {
        for (version, contents) in self.final_states.values() {
            self.generations.record_state(*version, contents)?;
        }
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        for (generation, through, applied) in self.generations.seen() {
            self.check_commands(generation, through, applied)?;
        }
        self.generations.check_switches(&self.acknowledged)?;
        let unchecked = self.check_histories()?;
        let mut final_states = self.final_states.values();
        let last = final_states.next().map(|(_, contents)| &contents.applied);
        let last: BTreeSet<u64> = last.into_iter().flatten().map(|(_, id)| *id).collect();
        let lost = self.acknowledged.keys().filter(|id| !last.contains(id));
        Ok(RunStats {
            unknown: self.unknown,
            lost: lost.count() as u64,
            unchecked,
        })
    }

    pub(super) fn totals(&self) -> String {
        format!(
            "{} commands acknowledged, {} rejected, {} unknown, {} strong reads, {} generations",
            self.acknowledged.len(),
            self.rejected.len(),
            self.unknown,
            self.reads,
            self.generations.count(),
        )
    }

    /// Checks that acknowledged commands are present, rejected commands are absent, and no command
    /// is applied twice.
    ///
    /// A rejected command may be present in one case. If a generation is recovered without proof
    /// that it has ended, it may continue alongside the new generation. The new generation can then
    /// apply an uncommitted command that it inherited, while the original generation rejects that
    /// command.
    fn check_commands(
        &self,
        generation: Generation,
        through: u64,
        applied: &[(u64, u64)],
    ) -> Result<(), String> {
        let mut ids = BTreeSet::new();
        for (index, id) in applied {
            if !ids.insert(*id) {
                return Err(format!(
                    "command {id} was applied twice in {generation}, the second time at {index}"
                ));
            }
            if self.rejected.contains(id) && !self.generations.is_forked(&generation, *index) {
                return Err(format!(
                    "command {id} was rejected, but was applied at {index} of {generation}"
                ));
            }
        }
        let in_generation = self.acknowledged.iter();
        let mut in_generation =
            in_generation.filter(|(_, at)| at.generation == generation && at.index.0 <= through);
        match in_generation.find(|(id, _)| !ids.contains(id)) {
            Some((id, at)) => Err(format!(
                "{generation} was seen at {through} without command {id}, acknowledged at {}",
                at.index
            )),
            None => Ok(()),
        }
    }

    /// Checks that the history of each generation is linearizable from its initial state. Returns
    /// the number of generations that were skipped because their initial state was never observed.
    fn check_histories(&self) -> Result<u64, String> {
        let generations = self.operations.iter().filter_map(|it| match it.end {
            OperationEnd::Returned { version, .. } => Some(version.generation),
            OperationEnd::Unknown | OperationEnd::Failed => None,
        });
        let mut unchecked = 0;
        for generation in generations.collect::<BTreeSet<_>>() {
            let Some(inherited) = self.generations.inherited(&generation, &self.acknowledged)
            else {
                unchecked += 1;
                continue;
            };
            let (history, sequential) =
                (self.history(generation, inherited), self.replay(inherited));
            match Checker::new(sequential).check(&history) {
                CheckResult::Linearizable => {}
                violation => return Err(format!("in generation {generation}: {violation}")),
            }
        }
        Ok(unchecked)
    }

    /// Returns the client history of a generation. Commands with an unknown outcome are included
    /// unless they definitely do not belong to the generation.
    fn history(
        &self,
        generation: Generation,
        inherited: &[(u64, u64)],
    ) -> History<RegisterAccess, u64> {
        let seen = self
            .generations
            .seen_of(&generation)
            .filter(|(through, _)| {
                // Use the observed state only if it includes every operation that has returned in
                // this generation. Otherwise, a result may depend on a command that no observed
                // state contains.
                self.operations.iter().all(|it| match it.end {
                    OperationEnd::Returned { version, .. } => {
                        version.generation != generation || version.index.0 <= *through
                    }
                    OperationEnd::Unknown | OperationEnd::Failed => true,
                })
            });
        let ids = |applied: &[(u64, u64)]| applied.iter().map(|(_, id)| *id).collect();
        let seen: Option<BTreeSet<u64>> = seen.map(|(_, applied)| ids(applied));
        let inherited: BTreeSet<u64> = ids(inherited);
        let may_belong = |id: &u64| {
            let was_seen = seen.as_ref().is_none_or(|seen| seen.contains(id));
            was_seen && !inherited.contains(id)
        };
        let mut history = History::new();
        for operation in &self.operations {
            let returned = match operation.end {
                OperationEnd::Failed => continue,
                OperationEnd::Returned { version, .. } if version.generation != generation => {
                    continue;
                }
                OperationEnd::Returned { output, at, .. } => Some((output, at)),
                OperationEnd::Unknown if !operation.command.as_ref().is_some_and(may_belong) => {
                    continue;
                }
                OperationEnd::Unknown => None,
            };
            let id = history.call(operation.client, operation.access, operation.called);
            if let Some((output, at)) = returned {
                history.returned(id, output, at);
            }
        }
        history
    }

    /// Returns the registers that result from the `applied` commands.
    fn replay(&self, applied: &[(u64, u64)]) -> RegisterSpec {
        let mut values = BTreeMap::new();
        for (_, id) in applied {
            let command = usize::try_from(id - 1).ok();
            if let Some((key, change)) = command.and_then(|position| self.commands.get(position)) {
                let value = values.entry(*key).or_default();
                *value = change.apply_to(*value);
            }
        }
        RegisterSpec(values)
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Digest;
    use smalti_core::groups::{Index, Stopped};

    use super::*;

    fn at(generation: u8, index: u64) -> Version {
        Version {
            generation: Generation(Digest::from_bytes([generation; 32])),
            index: Index(index),
        }
    }

    /// Records a put of `value` that is acknowledged with the previous value `before`.
    fn put(record: &mut GroupHistory, value: u64, before: u64, version: Version) {
        let (operation, command) = record.begin(ClientId(1), 0, Change::Put(value));
        let executed = Executed {
            version,
            output: before,
        };
        record.now = record.now + std::time::Duration::from_millis(1);
        record.ended(operation, command.id, Ok(executed));
        record.now = record.now + std::time::Duration::from_millis(1);
    }

    fn report_state(record: &mut GroupHistory, version: Version, applied: &[(u64, u64)]) {
        let contents = Contents {
            applied: applied.to_vec(),
            ..Contents::default()
        };
        record.final_states.insert(0, (version, contents));
    }

    /// Validates a run in which command 1 was acknowledged at index 3 and command 2 at index 4, and
    /// whose final state contains `applied`.
    fn validate(applied: &[(u64, u64)]) -> Result<RunStats, String> {
        let mut record = GroupHistory::default();
        put(&mut record, 5, 0, at(1, 3));
        put(&mut record, 6, 5, at(1, 4));
        report_state(&mut record, at(1, 8), applied);
        record.validate()
    }

    #[test]
    fn acknowledged_commands_must_be_applied_exactly_once() {
        assert!(validate(&[(3, 1), (4, 2)]).is_ok());
        assert!(validate(&[(3, 1)]).is_err());
        assert!(validate(&[(3, 1), (4, 2), (5, 1)]).is_err());
    }

    #[test]
    fn rejected_commands_must_not_be_applied() {
        for (applied, is_valid) in [(&[][..], true), (&[(3, 1)][..], false)] {
            let mut record = GroupHistory::default();
            let (operation, command) = record.begin(ClientId(1), 0, Change::Add(1));
            let reason = Stopped::Left;
            let rejected = Err(CommandError::Stopped { command, reason });
            record.ended(operation, command.id, rejected);
            report_state(&mut record, at(1, 8), applied);
            assert_eq!(record.validate().is_ok(), is_valid);
        }
    }

    #[test]
    fn generation_is_checked_from_its_inherited_state() {
        for (before, is_valid) in [(5, true), (0, false)] {
            let mut record = GroupHistory::default();
            put(&mut record, 5, 0, at(1, 3));
            put(&mut record, 7, before, at(2, 6));
            let switch = super::super::generations::GenerationSwitch {
                host: 0,
                from: at(1, 4),
                into: at(2, 0).generation,
                previous_state: None,
                at: Some(4),
                is_proved: true,
            };
            record.generations.record_switch(switch).unwrap();
            report_state(&mut record, at(2, 8), &[(3, 1), (6, 2)]);
            let result = record.validate().map(|counts| counts.lost);
            assert_eq!(result.is_ok(), is_valid, "{result:?}");
        }
    }

    #[test]
    fn hosts_converge_when_they_report_identical_states() {
        let mut record = GroupHistory::default();
        assert!(record.divergence(1).is_some());
        report_state(&mut record, at(1, 8), &[(3, 1)]);
        assert_eq!(record.divergence(1), None);
        assert!(record.divergence(2).is_some());
        let other = record.final_states[&0].clone();
        record.final_states.insert(1, other.clone());
        assert_eq!(record.divergence(2), None);
        record.final_states.insert(1, (at(1, 9), other.1));
        assert!(record.divergence(2).is_some());
    }
}
