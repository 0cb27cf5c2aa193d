//! `versions`: a rolling upgrade under load, followed by a rollback and a final upgrade.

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

const REFUSED: &str = "a new command was rejected while a voter did not know it";
const ACCEPTED: &str = "a new command was executed once all voters knew it";
const AWAY: &str = "a new command was rejected because of a voter that was down";
const SNAPSHOT: &str = "snapshots were taken often";

/// The time limit for forming the group or for a host to rejoin. The limit covers the group and
/// dial timeouts.
const BACK_WITHIN: Duration = Duration::from_secs(60);
/// The maximum interval between two acknowledgements, which allows for an election and retries.
const GAP_MAX: Duration = Duration::from_secs(15);
/// The maximum downtime of a host.
const DOWN_MAX: Duration = Duration::from_secs(3);
/// The time after which the connections to a crashed host have timed out.
const DISCONNECTED_AFTER: Duration = Duration::from_secs(12);

/// The state that the hosts share with the script.
#[derive(Default)]
struct Notes {
    /// Whether each host runs the new version.
    is_new: Vec<bool>,
    /// Whether upgraded hosts should submit new commands.
    is_to_try: bool,
    told: Told,
}

#[derive(Clone, Default)]
struct Shared(Arc<Mutex<Notes>>);

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Notes> {
        self.0.lock().ignore_poison()
    }

    /// Runs the version that is currently deployed on the host.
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

/// Forwards the reports of one host to the script.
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
        "rolling upgrade and rollback between versions with different types; no write is lost or \
         rejected"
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
        // Each round starts at a random host, and each downtime is random.
        let mut steps = Vec::new();
        for _ in 0..3 {
            let first = below(rng, hosts as u64) as usize;
            for host in 0..hosts {
                let down = between(rng, Duration::ZERO, DOWN_MAX);
                steps.push(((first + host) % hosts, down));
            }
        }
        // With more than three hosts, a host that stays down may be removed from the voters.
        let stays_away = hosts == 3 && chance(rng, 250_000);
        let drawn = vec![format!(
            "{hosts} hosts, {steps:?}, extended downtime of the last old host: {stays_away}"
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
    /// Whether the last host with the old version stays down for a long time.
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
            let when = format!("after restarting {} (new version: {is_new})", name(*host));
            self.control.crash(name(*host));
            self.shared.lock().is_new[*host] = is_new;
            self.serves(*down, "while a host was down").await?;
            if self.stays_away && step + 1 == self.hosts {
                // The host is still a voter, and could return with its old version.
                self.serves(DISCONNECTED_AFTER, "during the extended downtime of a host")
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
        // All hosts run the new version, so the new command must be accepted. The last host may not
        // have announced its version to every node yet.
        let begun = self.control.elapsed();
        while let Some(why) = self.tries().await? {
            if self.control.elapsed() - begun > GAP_MAX {
                return Err(format!(
                    "all voters know the new command, but it was rejected: {why}"
                ));
            }
        }
        self.findings.reach(ACCEPTED);
        self.settles("at the end").await
    }

    /// Checks that a new command is rejected.
    async fn is_refused(&self, when: &str) -> Result<(), String> {
        let why = self.tries().await?;
        why.map(drop).ok_or_else(|| {
            format!("{when}: the group executed a command that a voter does not know")
        })
    }

    /// Instructs the upgraded hosts to submit a new command. Returns the error if the command was
    /// rejected.
    async fn tries(&self) -> Result<Option<String>, String> {
        {
            let mut notes = self.shared.lock();
            // Discard late results of the previous attempt.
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

    /// Waits until every host has written, has received heartbeats from all other hosts, and has
    /// all previously acknowledged writes. Writes must continue meanwhile.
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
                return Err(format!("{when}: not converged after {taken:?}: {told:?}"));
            }
        }
    }

    /// Advances time by `time`, and checks that the group remains available.
    async fn serves(&self, time: Duration, when: &str) -> Result<(), String> {
        let until = self.control.elapsed() + time;
        let mut writes = Writes::default();
        while self.control.elapsed() < until {
            self.control.sleep(Duration::from_millis(100)).await;
            self.check(&mut writes, when)?;
        }
        Ok(())
    }

    /// Checks that writes are being acknowledged and that no node has failed.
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
