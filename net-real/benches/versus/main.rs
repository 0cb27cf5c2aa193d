//! Compares Smalti's maps, transactions, locks, logs, calls and streams with etcd and NATS.
//!
//! The systems take turns. Each turn starts a new cluster on loopback or on an emulated wide-area
//! network, runs the phases of one service and deletes the cluster. Smalti's members and all
//! clients are this binary, started with a [`Role`]. The benchmark requires Linux.
//!
//! `cargo bench -p smalti --bench versus [-- --help]`

mod accounts;
mod cluster;
mod connection;
mod consumer;
mod etcd;
mod histogram;
mod nats;
mod node;
mod operation;
mod options;
mod phases;
mod process;
mod protocol;
mod system;
mod tables;
mod values;
mod wide_area;
mod workload;

use std::process::ExitCode;

use self::options::{Options, USAGE};
use self::protocol::Role;
use self::system::System;
use self::tables::Tables;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const LEGEND: &str = "\
The tables show the median of the rounds. Counts of incidents, such as failed requests, lost
messages and elections, are totals. CPU time is the sum of all servers and clients, divided by the
number of successful operations. The NATS client is handwritten, and has no TLS. Its calls have no
timeouts, and run in no task of their own.";

fn main() -> ExitCode {
    // Cargo adds `--bench`.
    let arguments = std::env::args().skip(1).filter(|it| it != "--bench");
    let result = match &arguments.collect::<Vec<_>>()[..] {
        [flag, role] if flag == Role::FLAG => Role::run(role),
        flags if flags.iter().any(|flag| flag == "--help" || flag == "-h") => {
            println!("{USAGE}");
            Ok(())
        }
        arguments => Options::parse(arguments).and_then(|options| compare(&options)),
    };
    if let Err(error) = result {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Runs all turns and prints the results. A failed turn does not prevent the later turns.
fn compare(options: &Options) -> Result<()> {
    process::handle_signals()?;
    let systems = available(&options.systems);
    if systems.is_empty() {
        return Err("none of the selected systems is available".into());
    }
    let cases = options.cases();
    if !cases
        .iter()
        .any(|case| systems.iter().any(|system| case.includes(*system)))
    {
        return Err(
            "no selected system has any of these phases; try `--systems smalti-client`".into(),
        );
    }
    println!("{LEGEND}");
    let mut tables = Tables::new();
    let mut failures = 0;
    let cases = (0..options.rounds).flat_map(|_| &cases);
    let turns = cases.flat_map(|case| systems.iter().map(move |system| (*system, case)));
    let turns = turns.filter(|(system, case)| case.includes(*system));
    for (system, case) in turns.take_while(|_| !process::is_interrupted()) {
        let name = format!("{system}, {case}");
        tables.progress(&name);
        if let Err(error) = case.run(system, options, &mut tables) {
            tables.note(format!("{name} failed: {error}"));
            failures += 1;
        }
    }
    print!("{tables}");
    if failures > 0 || process::is_interrupted() {
        return Err("the results are incomplete".into());
    }
    Ok(())
}

/// Prints the version and the durability of each system, and returns the systems that can run.
fn available(systems: &[System]) -> Vec<System> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    println!("All processes share {cores} cores and one disk.\n");
    let mut available = Vec::new();
    for &system in systems {
        match system.version() {
            Ok(version) => {
                println!("- {system} (version {version}): {}", system.settings());
                available.push(system);
            }
            Err(error) => println!("- {system} is skipped: {error}"),
        }
    }
    println!();
    available
}
