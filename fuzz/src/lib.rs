//! Fuzz targets for Smalti.
//!
//! Each module except [`actions`] is one target. Its `run` function is the target's body, which
//! panics if a property is violated. Its `seeds` function returns the initial corpus.
//!
//! libFuzzer calls the bodies from `fuzz_targets/`. Ordinary tests call them with the corpus and
//! with seeded random inputs, so that every test run executes each body a bounded number of times.

pub mod actions;
pub mod bonds;
pub mod calls;
pub mod catalog_merge;
pub mod collections;
pub mod control_messages;
pub mod hostile_member;
pub mod inner_messages;
pub mod overlay;
pub mod raft;
pub mod registrations;
mod script;
mod small_stack;
pub mod storage_recovery;
pub mod stored_files;
pub mod ticket_parse;
pub mod value_decode;
pub mod wire_decode;

use std::process::ExitCode;

/// The file name and the contents of a seed input.
pub type Seed = (String, Vec<u8>);

/// The body of a target, which panics if a property is violated.
pub type Body = fn(&[u8]);

/// A fuzz target.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The name of the target.
    pub name: &'static str,
    /// The function that runs one input.
    pub body: Body,
    /// The function that returns the initial corpus.
    pub seeds: fn() -> Vec<Seed>,
}

/// All fuzz targets.
pub const TARGETS: [Target; 15] = [
    Target {
        name: "bonds",
        body: bonds::run,
        seeds: bonds::seeds,
    },
    Target {
        name: "calls",
        body: calls::run,
        seeds: calls::seeds,
    },
    Target {
        name: "catalog_merge",
        body: catalog_merge::run,
        seeds: catalog_merge::seeds,
    },
    Target {
        name: "collections",
        body: collections::run,
        seeds: collections::seeds,
    },
    Target {
        name: "control_messages",
        body: control_messages::run,
        seeds: control_messages::seeds,
    },
    Target {
        name: "hostile_member",
        body: hostile_member::run,
        seeds: hostile_member::seeds,
    },
    Target {
        name: "inner_messages",
        body: inner_messages::run,
        seeds: inner_messages::seeds,
    },
    Target {
        name: "overlay",
        body: overlay::run,
        seeds: overlay::seeds,
    },
    Target {
        name: "raft",
        body: raft::run,
        seeds: raft::seeds,
    },
    Target {
        name: "registrations",
        body: registrations::run,
        seeds: registrations::seeds,
    },
    Target {
        name: "storage_recovery",
        body: storage_recovery::run,
        seeds: storage_recovery::seeds,
    },
    Target {
        name: "stored_files",
        body: stored_files::run,
        seeds: stored_files::seeds,
    },
    Target {
        name: "ticket_parse",
        body: ticket_parse::run,
        seeds: ticket_parse::seeds,
    },
    Target {
        name: "value_decode",
        body: value_decode::run,
        seeds: value_decode::seeds,
    },
    Target {
        name: "wire_decode",
        body: wire_decode::run,
        seeds: wire_decode::seeds,
    },
];

/// Runs `body` on each file in the command-line arguments, such as a corpus or failing inputs.
pub fn run_files(body: Body) -> ExitCode {
    let mut status = ExitCode::SUCCESS;
    for path in std::env::args_os().skip(1) {
        match std::fs::read(&path) {
            Ok(input) => {
                body(&input);
                println!("{}: passed", path.display());
            }
            Err(error) => {
                eprintln!("{}: {error}", path.display());
                status = ExitCode::FAILURE;
            }
        }
    }
    status
}
