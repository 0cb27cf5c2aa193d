//! `versions`: the application on each host is replaced by its next version, one host at a time and under load, then by the former
//! one again, and by the next for good.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use smalti_base::sync::IgnorePoison;
use smalti_core::Network;
use smalti_core::groups::ConsensusConfig;
use smalti_sim::faults::FaultPlan;
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::{AppResult, Control, Simulation};

use super::application::{Board, serve};
use super::told::{Said, Told, Writes};
use super::{New, Old};
use crate::cluster::{Findings, name, observe};
use crate::{Nodes, Options, Outcome, Scenario};

/// The scenario `versions`.
pub struct Rolling;

const HOSTS: Nodes = Nodes {
    default: 3,
    min: 3,
    max: 5,
};

const REFUSED: &str = "a new command was refused while a voter did not know it";
const ACCEPTED: &str = "a new command was executed once all voters knew it";
const AWAY: &str = "a new command was refused for a voter that was down";
const SNAPSHOT: &str = "snapshots were taken often";

/// How long the hosts may take to form the group, or one to come back: the time-outs of the group and of dialling.
const BACK_WITHIN: Duration = Duration::from_secs(60);
/// No acknowledgement may be further from the one before: a new leader is found, and commands are sent again.
const GAP_MAX: Duration = Duration::from_secs(15);
/// How long a host is down, at most.
const DOWN_MAX: Duration = Duration::from_secs(3);
/// After so long the others have given up their connections with a host that is down.
const DISCONNECTED_AFTER: Duration = Duration::from_secs(12);

/// What the hosts and the script tell each other.
#[derive(Default)]
struct Notes {
    /// Which hosts run the new version.
    is_new: Vec<bool>,
    /// Whether new hosts are to try new commands.
    is_to_try: bool,
    told: Told,
}

#[derive(Clone, Default)]
struct Shared(Arc<Mutex<Notes>>);

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Notes> {
        self.0.lock().ignore_poison()
    }

    /// Runs the version that the host has now.
    async fn live(
        self,
        host: u32,
        network: Result<Network, smalti_core::network::Error>,
        config: ConsensusConfig,
    ) -> AppResult {
        let network = network?;
        let is_new = self.lock().is_new[host as usize];
        let board = Arc::new(Host {
            host,
            shared: self.clone(),
        });
        let served = if is_new {
            serve::<New>(network, host, config, board).await
        } else {
            serve::<Old>(network, host, config, board).await
        };
        if let Err(error) = served {
            let failure = Said::Failed(error.to_string());
            self.lock().told.note(host, failure);
        }
        Ok(())
    }
}

/// One host's way to tell.
struct Host {
    host: u32,
    shared: Shared,
}

impl Board for Host {
    fn hear(&self, said: Said) {
        self.shared.lock().told.note(self.host, said);
    }

    fn is_to_try(&self) -> bool {
        self.shared.lock().is_to_try
    }
}

impl Scenario for Rolling {
    fn name(&self) -> &'static str {
        "versions"
    }

    fn description(&self) -> &'static str {
        "applications are replaced by a version with other types, node by node, and back; nothing is lost or refused"
    }

    fn nodes(&self) -> Nodes {
        HOSTS
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[REFUSED, AWAY, ACCEPTED, SNAPSHOT]
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let hosts = options.nodes(HOSTS) as usize;
        let rng = &mut Streams::new(seed).stream("versions");
        let mut config = ConsensusConfig::default().with_mutant(options.mutant);
        let findings = Findings::default();
        if chance(rng, 500_000) {
            config.snapshot_interval = 64;
            config.log_window = 16;
            findings.reach(SNAPSHOT);
        }
        // In another order each time, and down for another while.
        let mut steps = Vec::new();
        for _ in 0..3 {
            let first = below(rng, hosts as u64) as usize;
            for host in 0..hosts {
                let down = between(rng, Duration::ZERO, DOWN_MAX);
                steps.push(((first + host) % hosts, down));
            }
        }
        // Of more than three, one that stays away may lose its vote.
        let stays_away = hosts == 3 && chance(rng, 250_000);
        let drawn = vec![format!(
            "{hosts} hosts, {steps:?}, the last old one stays away {stays_away}"
        )];
        let shared = Shared::default();
        shared.lock().is_new = vec![false; hosts];
        let limit = (BACK_WITHIN + DOWN_MAX) * (steps.len() as u32 + 2);
        let mut simulation = Simulation::new(seed)
            .faults(FaultPlan::default())
            .duration(limit);
        for host in 0..hosts {
            let (shared, config) = (shared.clone(), config.clone());
            simulation = simulation.service_with_start_errors(
                &name(host),
                |builder| builder.with_data_dir("data"),
                move |network| shared.clone().live(host as u32, network, config.clone()),
            );
        }
        let noted = findings.clone();
        let simulation = simulation.script(move |control| {
            let run = Run {
                hosts,
                stays_away,
                control,
                shared: shared.clone(),
                findings: noted.clone(),
            };
            let (findings, steps) = (noted.clone(), steps.clone());
            async move { findings.conclude(run.script(&steps).await) }
        });
        observe(simulation, drawn, &findings, options)
    }
}

struct Run {
    hosts: usize,
    /// Whether the last host with the former version is down for long.
    stays_away: bool,
    control: Control,
    shared: Shared,
    findings: Findings,
}

impl Run {
    async fn script(&self, steps: &[(usize, Duration)]) -> Result<(), String> {
        self.settles("at the start").await?;
        for (step, (host, down)) in steps.iter().enumerate() {
            let is_new = (step / self.hosts).is_multiple_of(2);
            let when = format!("after {} became {is_new}", name(*host));
            self.control.crash(name(*host));
            self.shared.lock().is_new[*host] = is_new;
            self.serves(*down, "while a host was down").await?;
            if self.stays_away && step + 1 == self.hosts {
                // It votes, and may come back with the version that it had.
                self.serves(DISCONNECTED_AFTER, "while a host stayed away")
                    .await?;
                self.is_refused(&format!("while {} was down", name(*host)))
                    .await?;
                self.findings.reach(AWAY);
            }
            self.control.restart(name(*host));
            self.settles(&when).await?;
            let is_mixed = {
                let notes = self.shared.lock();
                notes.is_new.contains(&true) && notes.is_new.contains(&false)
            };
            if is_mixed {
                self.is_refused(&when).await?;
                self.findings.reach(REFUSED);
            }
        }
        // All are new now: so are the commands.
        // The last one may not have told everybody yet.
        let begun = self.control.elapsed();
        while let Some(why) = self.tries().await? {
            if self.control.elapsed() - begun > GAP_MAX {
                return Err(format!("all voters know a new command, and {why}"));
            }
        }
        self.findings.reach(ACCEPTED);
        self.settles("in the end").await
    }

    /// Expects that a new command is refused.
    async fn is_refused(&self, when: &str) -> Result<(), String> {
        let why = self.tries().await?;
        why.map(drop)
            .ok_or_else(|| format!("{when}: a command was executed that a voter does not know"))
    }

    /// Has new hosts try a new command. Gives why it was refused, if it was.
    async fn tries(&self) -> Result<Option<String>, String> {
        {
            let mut notes = self.shared.lock();
            // Another host may have told of the last one late.
            notes.told.take_tried();
            notes.is_to_try = true;
        }
        let mut writes = Writes::default();
        loop {
            self.control.sleep(Duration::from_millis(100)).await;
            self.check(&mut writes, "while new commands were tried")?;
            let mut notes = self.shared.lock();
            if let Some(tried) = notes.told.take_tried() {
                notes.is_to_try = false;
                return Ok(tried);
            }
        }
    }

    /// Waits until every host has counted, heard every other one, and holds what the others hold, while writes go on.
    async fn settles(&self, when: &str) -> Result<(), String> {
        let mark = self.shared.lock().told.mark();
        let begun = self.control.elapsed();
        let mut writes = Writes::default();
        loop {
            self.control.sleep(Duration::from_millis(100)).await;
            self.check(&mut writes, when)?;
            let notes = self.shared.lock();
            if notes.told.is_settled(self.hosts as u32, &mark) {
                return Ok(());
            }
            let taken = self.control.elapsed() - begun;
            if taken > BACK_WITHIN {
                let told = &notes.told;
                return Err(format!("{when}, not all is well after {taken:?}: {told:?}"));
            }
        }
    }

    /// Lets time pass, in which the others serve on.
    async fn serves(&self, time: Duration, when: &str) -> Result<(), String> {
        let until = self.control.elapsed() + time;
        let mut writes = Writes::default();
        while self.control.elapsed() < until {
            self.control.sleep(Duration::from_millis(100)).await;
            self.check(&mut writes, when)?;
        }
        Ok(())
    }

    /// Whether writes go on, and nothing has failed.
    fn check(&self, writes: &mut Writes, when: &str) -> Result<(), String> {
        let told = &self.shared.lock().told;
        if let Some(failure) = told.failure() {
            return Err(format!("{when}: {failure}"));
        }
        let longest = writes.pause(told, self.control.elapsed());
        if longest > GAP_MAX {
            return Err(format!("{when}: no write was acknowledged for {GAP_MAX:?}"));
        }
        Ok(())
    }
}
