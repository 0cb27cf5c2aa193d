//! Checks that the client history of each generation is linearizable.
//!
//! The log defines the order of commands, and each read is placed in that order by the index that
//! it observed. If this order explains all outputs and is consistent with real time, it is a valid
//! linearization. Otherwise, the linearizability checker searches for another order and reports the
//! operations that it cannot explain.

use std::collections::BTreeMap;

use smalti_consensus::ids::{Generation, Index};
use smalti_consensus::testing::{Command, CommandId, Ledger, Operation, value_of};
use smalti_sim::history::{ClientId, History};
use smalti_sim::linearizability::{CheckResult, Checker, Model};
use smalti_sim::time::SimTime;

use super::clients::{CallOutcome, RaftClients};
use super::recoveries::{Successors, command_of};

/// Checks the history of each generation.
///
/// If the log order explains a history, the linearizability checker runs only if `cross_check` is
/// set. A command with an unknown outcome belongs to the generations in which it was applied.
///
/// # Errors
/// Returns a description of the operations that cannot be explained.
pub(super) fn check(
    clients: &RaftClients,
    ledger: &Ledger,
    successors: &Successors,
    cross_check: bool,
) -> Result<(), String> {
    for (generation, accesses) in accesses(clients, ledger) {
        let first = successors.first_values(&generation);
        if let Err(cause) = check_log_order(&accesses, &first) {
            let explained = explain(&accesses, first);
            return Err(format!("{generation}: {cause}; {explained}"));
        }
        if cross_check
            && let check_result @ CheckResult::NotLinearizable(_) = run_checker(&accesses, first)
        {
            return Err(format!(
                "{generation}: the log order explains the history, but {check_result}"
            ));
        }
    }
    Ok(())
}

/// A client operation and its result.
#[derive(Clone, Copy, Debug)]
struct ObservedOperation {
    key: u8,
    /// `None` for a read.
    change: Option<Operation>,
    /// The index at which the command took effect, or the applied index that the read observed.
    index: Index,
    /// The sequence number of the command. All commands of an entry are from one client, in order.
    number: u32,
    /// The previous value according to the log.
    before: u64,
    called: SimTime,
    /// The value that the caller received, and the time of the response.
    returned: Option<(u64, SimTime)>,
}

/// Returns the operations that took effect in each generation.
fn accesses(
    clients: &RaftClients,
    ledger: &Ledger,
) -> BTreeMap<Generation, Vec<ObservedOperation>> {
    let mut accesses = BTreeMap::<Generation, Vec<ObservedOperation>>::new();
    let ids = clients.calls.iter().map(|call| (call.command.id, call));
    let calls: BTreeMap<CommandId, _> = ids.collect();
    for agreed in ledger.generations() {
        let list = accesses.entry(agreed.generation).or_default();
        for (bytes, (index, output)) in agreed.effects() {
            let call = calls.get(&command_of(bytes).id);
            let call = call.expect("a client has submitted each applied command");
            let before = value_of(output).expect("outputs are eight bytes");
            let Command { id, key, operation } = call.command;
            let returned = match call.end {
                CallOutcome::Applied { before, at, .. } => Some((before, at)),
                CallOutcome::OutputLost(at) => Some((before, at)),
                CallOutcome::Pending | CallOutcome::Unknown | CallOutcome::NotApplied => None,
            };
            list.push(ObservedOperation {
                key,
                change: Some(operation),
                index: *index,
                number: id.number,
                before,
                called: call.called,
                returned,
            });
        }
    }
    for read in &clients.reads {
        if let Some(shown) = read.result {
            let list = accesses.entry(shown.generation).or_default();
            list.push(ObservedOperation {
                key: read.key,
                change: None,
                index: shown.index,
                number: 0,
                before: shown.value,
                called: read.called,
                returned: Some((shown.value, shown.at)),
            });
        }
    }
    accesses
}

/// Checks that the log order explains all operations, given the initial register values `first`.
fn check_log_order(
    accesses: &[ObservedOperation],
    first: &BTreeMap<u8, u64>,
) -> Result<(), String> {
    // A read comes after the command at its index.
    let mut order: Vec<&ObservedOperation> = accesses.iter().collect();
    order.sort_by_key(|access| (access.index, access.change.is_none(), access.number));
    let mut values = first.clone();
    for access in &order {
        let value = values.entry(access.key).or_insert(0);
        let received = access
            .returned
            .map_or(access.before, |(received, _)| received);
        if received != *value {
            return Err(format!("before {access:?} the value was {value}"));
        }
        if let Some(change) = access.change {
            *value = change.apply_to(*value);
        }
    }
    // An operation that returned before another was called must precede it in the log. At equal
    // times, calls sort before returns.
    let mut events: Vec<(SimTime, bool, usize)> = Vec::new();
    for (rank, access) in order.iter().enumerate() {
        events.push((access.called, false, rank));
        if let Some((_, at)) = access.returned {
            events.push((at, true, rank));
        }
    }
    events.sort_unstable();
    let mut furthest: Option<usize> = None;
    for (_, is_return, rank) in events {
        if is_return {
            furthest = furthest.max(Some(rank));
            continue;
        }
        let Some(before) = furthest.filter(|before| *before > rank) else {
            continue;
        };
        let before = order[before];
        let access = order[rank];
        // Reads of the same state may be in any order.
        if before.index > access.index || access.change.is_some() {
            return Err(format!("{access:?} was called after {before:?} had ended"));
        }
    }
    Ok(())
}

/// Returns the checker's result for a history that the log order does not explain.
fn explain(accesses: &[ObservedOperation], first: BTreeMap<u8, u64>) -> String {
    match run_checker(accesses, first) {
        CheckResult::Linearizable => "another order explains it".to_owned(),
        check_result => check_result.to_string(),
    }
}

/// Runs the linearizability checker, which does not know the log order.
fn run_checker(
    accesses: &[ObservedOperation],
    first: BTreeMap<u8, u64>,
) -> CheckResult<RegistersModel> {
    let mut history = History::new();
    // A node has several concurrent operations. Each operation is modelled as a separate client, so
    // that only times constrain the order.
    for (number, access) in (0..).zip(accesses) {
        let ObservedOperation { key, change, .. } = *access;
        let id = history.call(
            ClientId(number),
            KeyedOperation { key, change },
            access.called,
        );
        if let Some((received, at)) = access.returned {
            history.returned(id, received, at);
        }
    }
    Checker::new(RegistersModel { first })
        .steps_max(STEPS_MAX)
        .check(&history)
}

/// The maximum number of search steps per register.
const STEPS_MAX: u64 = 200_000;

/// The sequential specification of the registers.
#[derive(Clone, Debug)]
struct RegistersModel {
    /// The initial values. Missing registers hold 0.
    first: BTreeMap<u8, u64>,
}

/// An operation on a register, which is a read if `change` is `None`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct KeyedOperation {
    key: u8,
    change: Option<Operation>,
}

impl Model for RegistersModel {
    type Op = KeyedOperation;
    /// The previous value.
    type Output = u64;
    type State = u64;
    type Key = u8;

    fn key(&self, op: &KeyedOperation) -> u8 {
        op.key
    }

    fn initial(&self, key: &u8) -> u64 {
        self.first.get(key).copied().unwrap_or_default()
    }

    fn step(&self, state: &u64, op: &KeyedOperation, output: Option<&u64>) -> Option<u64> {
        let fits = output.is_none_or(|output| output == state);
        fits.then(|| op.change.map_or(*state, |change| change.apply_to(*state)))
    }

    fn is_read(&self, op: &KeyedOperation, _: Option<&u64>) -> bool {
        op.change.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(
        index: u64,
        put: Option<u64>,
        before: u64,
        called: u64,
        returned: u64,
    ) -> ObservedOperation {
        ObservedOperation {
            key: 1,
            change: put.map(Operation::Put),
            index: Index(index),
            number: 0,
            before,
            called: SimTime::from_nanos(called),
            returned: Some((before, SimTime::from_nanos(returned))),
        }
    }

    #[test]
    fn log_order_explains_linearizable_history() {
        let accesses = [
            access(3, Some(5), 0, 10, 20),
            access(4, Some(6), 5, 10, 19),
            access(4, None, 6, 12, 30),
            access(4, None, 6, 31, 32),
            access(3, None, 5, 19, 20),
        ];
        // The last operation was called at the same instant at which the second returned.
        assert_eq!(check_log_order(&accesses, &BTreeMap::new()), Ok(()));
    }

    #[test]
    fn commands_of_one_entry_are_ordered_by_number() {
        let numbered = |number, put, before| ObservedOperation {
            number,
            ..access(3, Some(put), before, 10, 20)
        };
        let accesses = [numbered(2, 6, 5), numbered(1, 5, 0)];
        assert_eq!(check_log_order(&accesses, &BTreeMap::new()), Ok(()));
    }

    #[test]
    fn detects_stale_read() {
        let accesses = [access(3, Some(5), 0, 10, 20), access(2, None, 0, 21, 30)];
        let cause = check_log_order(&accesses, &BTreeMap::new()).unwrap_err();
        assert!(cause.contains("had ended"), "{cause}");
        assert!(explain(&accesses, BTreeMap::new()).contains("not linearizable"));
    }

    #[test]
    fn detects_wrong_output() {
        let mut accesses = [access(3, Some(5), 0, 10, 20), access(4, Some(6), 5, 10, 30)];
        accesses[1].returned = Some((0, SimTime::from_nanos(30)));
        assert!(check_log_order(&accesses, &BTreeMap::new()).is_err());
        assert!(explain(&accesses, BTreeMap::new()).contains("not linearizable"));
    }

    #[test]
    fn detects_write_ordered_before_completed_write() {
        let accesses = [access(4, Some(5), 6, 10, 20), access(3, Some(6), 0, 21, 30)];
        assert!(check_log_order(&accesses, &BTreeMap::new()).is_err());
    }
}
