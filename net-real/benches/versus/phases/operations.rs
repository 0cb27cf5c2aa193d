//! The rate and the latency of single operations through a member, a client and the CLI.

use super::turn::Turn;
use crate::Result;
use crate::operation::{EVENTS, MachineOperation, MapOperation, Operation};
use crate::system::System;
use crate::values::SMALL_LEN;
use crate::workload::Mix;

const FEW_ROWS: usize = 20;
const MANY_ROWS: usize = 1_000;
/// The size of a large command or result in bytes. It fits into one argument of a command line.
const LARGE_LEN: usize = 100_000;
/// The number of requests in flight in a measurement of throughput.
const CONCURRENT: usize = 16;
/// The number of samples of an operation that is too slow for a timed measurement.
const SAMPLES: u64 = 7;

const MAP_OPERATIONS: [MapOperation; 12] = [
    MapOperation::Get,
    MapOperation::GetMany(FEW_ROWS),
    MapOperation::GetMany(MANY_ROWS),
    MapOperation::Range(FEW_ROWS),
    MapOperation::Range(MANY_ROWS),
    MapOperation::RangeRev(FEW_ROWS),
    MapOperation::RangeRev(MANY_ROWS),
    MapOperation::Insert,
    MapOperation::Transact(2),
    MapOperation::Transact(MANY_ROWS),
    MapOperation::TransactRange(FEW_ROWS),
    MapOperation::TransactRange(MANY_ROWS),
];

const MACHINE_OPERATIONS: [MachineOperation; 8] = [
    MachineOperation::Query(SMALL_LEN),
    MachineOperation::Query(LARGE_LEN),
    MachineOperation::WaitFor(SMALL_LEN),
    MachineOperation::WaitFor(LARGE_LEN),
    MachineOperation::Execute(SMALL_LEN),
    MachineOperation::WaitForCommand(SMALL_LEN),
    MachineOperation::WaitForCommand(LARGE_LEN),
    MachineOperation::Execute(LARGE_LEN),
];

const LEADER_OPERATIONS: [MachineOperation; 3] = [
    MachineOperation::WhileLeader,
    MachineOperation::RegainLeadership,
    MachineOperation::RestartWhileLeader,
];

const CLI_OPERATIONS: [Operation; 8] = [
    Operation::Map(MapOperation::Get),
    Operation::Map(MapOperation::Insert),
    Operation::Machine(MachineOperation::Query(SMALL_LEN)),
    Operation::Machine(MachineOperation::Query(LARGE_LEN)),
    Operation::Machine(MachineOperation::Execute(SMALL_LEN)),
    Operation::Machine(MachineOperation::Execute(LARGE_LEN)),
    Operation::Machine(MachineOperation::ReadEvents(FEW_ROWS)),
    Operation::Machine(MachineOperation::ReadEvents(EVENTS)),
];

pub(super) fn run(turn: &mut Turn<'_>) -> Result<()> {
    if turn.system == System::SmaltiCli {
        let title = "Commands of the CLI, each of which starts a process and joins the network";
        return CLI_OPERATIONS
            .into_iter()
            .try_for_each(|it| sample(turn, title, it));
    }
    let title = "Operations on a map with values of 100 B (a member's get and ranges are local)";
    turn.warm_up(Mix::Operations(Operation::Map(MapOperation::Insert)))?;
    for operation in MAP_OPERATIONS {
        measure(turn, title, Operation::Map(operation))?;
    }
    let execute = Operation::Machine(MachineOperation::Execute(SMALL_LEN));
    turn.warm_up(Mix::Operations(execute))?;
    for operation in MACHINE_OPERATIONS {
        measure(
            turn,
            "Operations on a state machine",
            Operation::Machine(operation),
        )?;
    }
    if turn.system == System::Smalti {
        for operation in LEADER_OPERATIONS {
            sample(
                turn,
                "Start of a leader-only task",
                Operation::Machine(operation),
            )?;
        }
    }
    Ok(())
}

/// Measures the latency with one request in flight, and the rate with [`CONCURRENT`] requests.
fn measure(turn: &mut Turn<'_>, title: &str, operation: Operation) -> Result<()> {
    for in_flight in [1, CONCURRENT] {
        let measured = turn.measure(turn.timed(Mix::Operations(operation), in_flight))?;
        let title = format!("{title}, {in_flight} in flight");
        turn.add_operation(&title, operation, &measured.cells("Operations/s"));
    }
    Ok(())
}

fn sample(turn: &mut Turn<'_>, title: &str, operation: Operation) -> Result<()> {
    let measured = turn.measure(turn.counted(Mix::Operations(operation), 1, SAMPLES))?;
    turn.add_operation(title, operation, &measured.cells("Operations/s"));
    Ok(())
}
