//! The command line.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use crate::Result;
use crate::cluster::System;
use crate::log::phases::LogPhase;
use crate::phases::Phase;

pub(crate) const USAGE: &str = "\
Compare Smalti with etcd and NATS JetStream

Usage: cargo bench -p smalti --bench versus -- [OPTIONS]

  --workload NAME    map, log [default: map]
  --systems LIST     smalti, smalti-client, etcd, nats, nats-sync [default: all]
  --states LIST      State sizes in MB [default: 1,100]
  --phases LIST      latency, puts, overwrite, footprint, restart, join [default: all]
  --seconds SECONDS  Duration of the latency and puts phases [default: 5]
  --timeout SECONDS  Time limit of loading and of each other phase [default: 60]
  --rounds COUNT     Number of turns for each system and state size [default: 1]
  --dir PATH         Parent of the data directories [default: target/tmp]

Lists are separated by commas. The phases run in the given order.

The log workload omits etcd and ignores --states. These options differ:

  --phases LIST      append, latency, consume, acknowledge, failover, growth
                     [default: all but growth]
  --seconds SECONDS  Duration of each measurement of append and latency [default: 3]
  --timeout SECONDS  Time limit of each other step [default: 120]
  --size MB          Size of the log in the growth phase, which only runs smalti [default: 5000]";

/// The measurement for which each system starts a new cluster.
#[derive(Clone, Copy)]
pub(crate) enum Case {
    /// All phases of a map with this number of megabytes.
    Map(u64),
    Log(LogPhase),
}

pub(crate) struct Options {
    pub(crate) is_log: bool,
    pub(crate) systems: Vec<System>,
    megabytes: Vec<u64>,
    pub(crate) phases: Vec<Phase>,
    log_phases: Vec<LogPhase>,
    /// The size of the log at the end of the growth phase.
    pub(crate) log_megabytes: u64,
    pub(crate) duration: Duration,
    pub(crate) timeout: Duration,
    pub(crate) rounds: u64,
    pub(crate) directory: PathBuf,
}

impl Options {
    pub(crate) fn parse(arguments: &[String]) -> Result<Self> {
        let is_log = arguments.chunks(2).any(|it| it == ["--workload", "log"]);
        let mut options = Self {
            is_log,
            systems: System::ALL.into(),
            megabytes: vec![1, 100],
            phases: Phase::ALL.into(),
            log_phases: LogPhase::DEFAULT.into(),
            log_megabytes: 5_000,
            duration: Duration::from_secs(if is_log { 3 } else { 5 }),
            timeout: Duration::from_secs(if is_log { 120 } else { 60 }),
            rounds: 1,
            // The system's temporary directory is often in memory, which would make syncs free.
            directory: env!("CARGO_TARGET_TMPDIR").into(),
        };
        for pair in arguments.chunks(2) {
            let is_valid = matches!(pair, [flag, value] if options.set(flag, value).is_some());
            if !is_valid {
                return Err(format!("invalid option `{}`\n\n{USAGE}", pair.join(" ")).into());
            }
        }
        options.systems.retain(|it| !is_log || *it != System::Etcd);
        Ok(options)
    }

    /// Returns the cases of one round.
    pub(crate) fn cases(&self) -> Vec<Case> {
        if self.is_log {
            self.log_phases.iter().copied().map(Case::Log).collect()
        } else {
            self.megabytes.iter().copied().map(Case::Map).collect()
        }
    }

    /// Sets one option. Returns `None` if the flag or the value is invalid.
    fn set(&mut self, flag: &str, value: &str) -> Option<()> {
        let system = |name: &str| System::ALL.into_iter().find(|it| it.name() == name);
        let phase = |name: &str| Phase::ALL.into_iter().find(|it| it.name() == name);
        let log_phase = |name: &str| LogPhase::ALL.into_iter().find(|it| it.name() == name);
        match flag {
            "--workload" if matches!(value, "map" | "log") => {}
            "--systems" => self.systems = list(value, system)?,
            "--states" => self.megabytes = list(value, positive)?,
            "--size" => self.log_megabytes = positive(value)?,
            "--phases" if self.is_log => self.log_phases = list(value, log_phase)?,
            "--phases" => self.phases = list(value, phase)?,
            "--seconds" => self.duration = Duration::from_secs(positive(value)?),
            "--timeout" => self.timeout = Duration::from_secs(positive(value)?),
            "--rounds" => self.rounds = positive(value)?,
            "--dir" => self.directory = value.into(),
            _ => return None,
        }
        Some(())
    }
}

fn list<T>(text: &str, parse: impl Fn(&str) -> Option<T>) -> Option<Vec<T>> {
    text.split(',').map(parse).collect()
}

fn positive(text: &str) -> Option<u64> {
    let number = u32::from_str(text).ok().filter(|number| *number > 0);
    number.map(u64::from)
}
