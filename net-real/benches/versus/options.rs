//! The command line.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use crate::Result;
use crate::phases::{Case, PHASES, Phase};
use crate::system::{Service, System};

pub(crate) const USAGE: &str = "\
Compare Smalti with etcd and NATS

Usage: cargo bench -p smalti --bench versus -- [OPTIONS]

  --systems LIST     smalti, smalti-client, smalti-cli, etcd, nats, nats-sync [default: all]
  --phases LIST      Phases or services from the list below [default: all without a *]
  --states LIST      Sizes of the map in MB [default: 100]
  --size MB          Size of the log in the growth phase [default: 5000]
  --rtt MS           Round-trip time in the wide-area phase [default: 30]
  --seconds SECONDS  Duration of each timed measurement [default: 2]
  --timeout SECONDS  Time limit of each other step [default: 120]
  --rounds COUNT     Number of turns for each system and service [default: 1]
  --dir PATH         Parent of the data directories [default: target/tmp]

Lists are separated by commas. The phases always run in the following order, and the name of a
service selects its phases without a *.

  map        footprint, puts, reads, watches, overwrite*, restart*, join*, clients
  transfers  transfers
  locks      locks
  log        consume, acknowledge, latency, append, failover*, growth*
  messaging  calls, streams

The phase operations* measures each kind of read, transaction and wait through Smalti's leader, a
client and the CLI. The system smalti-cli has only this phase, and requires `smalti` on the PATH.

The phase wide-area* connects all processes through network namespaces with uplinks of 100 Mbit/s.
It requires root, iproute2, and either netem or vde2.";

pub(crate) struct Options {
    pub(crate) systems: Vec<System>,
    /// The names of the selected phases and services.
    phases: Vec<String>,
    megabytes: Vec<u64>,
    /// The size of the log at the end of the growth phase.
    pub(crate) log_megabytes: u64,
    /// The round-trip time between any two hosts in the wide-area phase.
    pub(crate) rtt: Duration,
    pub(crate) duration: Duration,
    pub(crate) timeout: Duration,
    pub(crate) rounds: u64,
    pub(crate) directory: PathBuf,
}

impl Options {
    pub(crate) fn parse(arguments: &[String]) -> Result<Self> {
        let mut options = Self {
            systems: System::ALL.into(),
            phases: PHASES.iter().map(|it| it.service.to_string()).collect(),
            megabytes: vec![100],
            log_megabytes: 5_000,
            rtt: Duration::from_millis(30),
            duration: Duration::from_secs(2),
            timeout: Duration::from_secs(120),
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
        // A repeated system would count as another round.
        let selected = System::ALL
            .into_iter()
            .filter(|it| options.systems.contains(it));
        options.systems = selected.collect();
        Ok(options)
    }

    /// Returns the cases of one round.
    pub(crate) fn cases(&self) -> Vec<Case> {
        let is_selected = |phase: &Phase| self.phases.iter().any(|name| phase.matches(name));
        let phases = Vec::from_iter(PHASES.into_iter().filter(is_selected));
        let mut cases = Vec::new();
        for phases in phases.chunk_by(Phase::shares_cluster_with) {
            let case = |megabytes| Case::new(phases, megabytes);
            match phases[0].service {
                Service::Map => cases.extend(self.megabytes.iter().copied().map(Some).map(case)),
                _ => cases.push(case(None)),
            }
        }
        cases
    }

    /// Sets one option. Returns `None` if the flag or the value is invalid.
    fn set(&mut self, flag: &str, value: &str) -> Option<()> {
        let system = |name: &str| System::ALL.into_iter().find(|it| it.name() == name);
        let phase = |name: &str| {
            PHASES
                .iter()
                .any(|it| it.matches(name))
                .then(|| name.to_owned())
        };
        match flag {
            "--systems" => self.systems = list(value, system)?,
            "--phases" => self.phases = list(value, phase)?,
            "--states" => self.megabytes = list(value, positive)?,
            "--size" => self.log_megabytes = positive(value)?,
            "--rtt" => self.rtt = Duration::from_millis(positive(value)?),
            "--seconds" => self.duration = seconds(value)?,
            "--timeout" => self.timeout = seconds(value)?,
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

fn seconds(text: &str) -> Option<Duration> {
    let number = f64::from_str(text).ok();
    number
        .filter(|it| (0.001..1e6).contains(it))
        .map(Duration::from_secs_f64)
}
