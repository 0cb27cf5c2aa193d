//! The command line.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use crate::Result;
use crate::cluster::System;
use crate::phases::Phase;

pub(crate) const USAGE: &str = "\
Compare Smalti with etcd and NATS JetStream

Usage: cargo bench -p smalti --bench versus -- [OPTIONS]

  --systems LIST     smalti, smalti-client, etcd, nats, nats-sync [default: all]
  --states LIST      State sizes in MB [default: 1,100]
  --phases LIST      latency, puts, overwrite, footprint, restart, join [default: all]
  --seconds SECONDS  Duration of the latency and puts phases [default: 5]
  --timeout SECONDS  Time limit of loading and of each other phase [default: 60]
  --rounds COUNT     Number of turns for each system and state size [default: 1]
  --dir PATH         Parent of the data directories [default: target/tmp]

Lists are separated by commas. The phases run in the given order.";

pub(crate) struct Options {
    pub(crate) systems: Vec<System>,
    pub(crate) megabytes: Vec<u64>,
    pub(crate) phases: Vec<Phase>,
    pub(crate) duration: Duration,
    pub(crate) timeout: Duration,
    pub(crate) rounds: u64,
    pub(crate) directory: PathBuf,
}

impl Options {
    pub(crate) fn parse(arguments: &[String]) -> Result<Self> {
        let mut options = Self {
            systems: System::ALL.into(),
            megabytes: vec![1, 100],
            phases: Phase::ALL.into(),
            duration: Duration::from_secs(5),
            timeout: Duration::from_secs(60),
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
        Ok(options)
    }

    /// Sets one option. Returns `None` if the flag or the value is invalid.
    fn set(&mut self, flag: &str, value: &str) -> Option<()> {
        let system = |name: &str| System::ALL.into_iter().find(|it| it.name() == name);
        let phase = |name: &str| Phase::ALL.into_iter().find(|it| it.name() == name);
        match flag {
            "--systems" => self.systems = list(value, system)?,
            "--states" => self.megabytes = list(value, positive)?,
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
