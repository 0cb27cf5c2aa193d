//! `clocks`: clocks run ahead and are then corrected. No catalog may miss a node for longer than
//! one announcement interval.

use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_core::discovery::Config;
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::{Control, Simulation};

use super::catalogs::Catalogs;
use super::{Findings, name, observe};
use crate::{Nodes, Options, Outcome, Scenario};

/// The scenario `clocks`.
pub struct Clocks;

const HOSTS: Nodes = Nodes {
    default: 4,
    min: 2,
    max: 16,
};

const JUMPED: &str = "clocks jumped ahead while nodes were running";
const RESTARTED: &str = "a node restarted soon after clocks were corrected";
const PURGED: &str = "a node restarted after being purged";

/// The possible clock offsets: a minute, an hour and a day.
const AHEAD: [Duration; 3] = [
    Duration::from_secs(60),
    Duration::from_secs(60 * 60),
    Duration::from_secs(24 * 60 * 60),
];
/// The smallest `purge_after` that is valid with the default announcement interval. With this
/// value, nodes forget purged entries before the run ends.
const PURGE_AFTER: Duration = Duration::from_secs(45);
/// The time limit for initial discovery.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum time for which clocks are skewed.
const SKEW_DURATION_MAX: Duration = Duration::from_secs(60);
/// The maximum delay between the first and the last clock correction.
const CORRECTION_PERIOD: Duration = Duration::from_secs(10);
/// The maximum downtime of a host that gets purged.
const DOWN_MAX: Duration = Duration::from_secs(120);
/// How long the catalogs must remain complete at the end. Purged entries are forgotten within this
/// period.
const STABLE_PERIOD: Duration = Duration::from_secs(100);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The parameters generated from the seed.
#[derive(Clone, Debug)]
struct ClockPlan {
    ahead: Duration,
    /// The hosts whose clocks are ahead, either one or all.
    skewed: Vec<usize>,
    /// Whether the clocks are already skewed when the nodes start.
    from_the_start: bool,
    /// How long the clocks stay skewed.
    skew_duration: Duration,
    /// The time at which each skewed clock is corrected, relative to the start of the corrections.
    corrections: Vec<Duration>,
    /// The host that crashes after the corrections, and its downtime.
    restarts: Option<(usize, Duration)>,
}

impl ClockPlan {
    fn generate(rng: &mut ChaCha8Rng, hosts: usize) -> Self {
        let any = |rng: &mut ChaCha8Rng| below(rng, hosts as u64) as usize;
        let skewed = if chance(rng, 500_000) {
            (0..hosts).collect()
        } else {
            vec![any(rng)]
        };
        let is_simultaneous = chance(rng, 500_000);
        let corrections = skewed.iter().map(|_| {
            if is_simultaneous {
                Duration::ZERO
            } else {
                between(rng, Duration::ZERO, CORRECTION_PERIOD)
            }
        });
        let corrections = corrections.collect();
        // Exclude the first host, which is the bootstrap node.
        let restarts = chance(rng, 600_000).then(|| {
            let down = if chance(rng, 300_000) {
                between(rng, PURGE_AFTER, DOWN_MAX)
            } else {
                between(rng, Duration::from_millis(100), Duration::from_secs(5))
            };
            (1 + below(rng, hosts as u64 - 1) as usize, down)
        });
        Self {
            ahead: AHEAD[below(rng, AHEAD.len() as u64) as usize],
            skewed,
            from_the_start: chance(rng, 500_000),
            skew_duration: between(rng, Duration::from_secs(1), SKEW_DURATION_MAX),
            corrections,
            restarts,
        }
    }
}

impl Scenario for Clocks {
    fn name(&self) -> &'static str {
        "clocks"
    }

    fn description(&self) -> &'static str {
        "clocks are up to a day ahead and are corrected, with restarts; all catalogs stay \
         complete"
    }

    fn nodes(&self) -> Nodes {
        HOSTS
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[JUMPED, RESTARTED, PURGED]
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let hosts = options.nodes(HOSTS) as usize;
        let plan = ClockPlan::generate(&mut Streams::new(seed).stream("clocks"), hosts);
        let generated = vec![format!("{plan:?}")];
        let config = Config::builder().with_purge_after(PURGE_AFTER).build();
        let config = config.expect("`PURGE_AFTER` is valid");
        let catalogs = Catalogs::new(hosts, config.purge_after);
        let findings = Findings::default();
        let limit =
            STARTUP_TIMEOUT + SKEW_DURATION_MAX + CORRECTION_PERIOD + DOWN_MAX + STABLE_PERIOD;
        // Hosts retain their keys, so that a restarted node has to replace the entry of its
        // previous run.
        let simulation = Simulation::new(seed)
            .with_stable_keys()
            .duration(limit + config.announce_interval * 4);
        let simulation = catalogs.add_hosts(simulation, &config);
        let script_findings = findings.clone();
        let simulation = simulation.script(move |control| {
            let plan = plan.clone();
            let catalogs = catalogs.clone();
            let findings = script_findings.clone();
            async move {
                let run = ClocksRun {
                    hosts,
                    control,
                    catalogs,
                };
                findings.conclude(run.script(&plan, &findings).await);
            }
        });
        observe(simulation, generated, &findings, options)
    }
}

struct ClocksRun {
    hosts: usize,
    control: Control,
    catalogs: Catalogs,
}

impl ClocksRun {
    async fn script(&self, plan: &ClockPlan, findings: &Findings) -> Result<(), String> {
        let control = &self.control;
        let skewed: Vec<String> = plan.skewed.iter().map(|host| name(*host)).collect();
        let ahead = i64::try_from(plan.ahead.as_micros()).expect("a day fits");
        if plan.from_the_start {
            control.crash(&skewed[..]);
            control.jump(&skewed[..], ahead);
            control.restart(&skewed[..]);
        }
        self.agree_within(STARTUP_TIMEOUT, "at the start").await?;
        if !plan.from_the_start {
            control.jump(&skewed[..], ahead);
            findings.reach(JUMPED);
        }
        self.check_stable(plan.skew_duration, "while clocks were skewed")
            .await?;

        let mut corrections: Vec<_> = plan.corrections.iter().zip(&skewed).collect();
        corrections.sort();
        let first = control.elapsed();
        for (at, host) in corrections {
            control
                .sleep((first + *at).saturating_sub(control.elapsed()))
                .await;
            control.jump(host.as_str(), -ahead);
        }
        let interval = Config::default().announce_interval;
        if let Some((host, down)) = plan.restarts {
            control.crash(name(host));
            control.sleep(down).await;
            control.restart(name(host));
            findings.reach(if down < PURGE_AFTER {
                RESTARTED
            } else {
                PURGED
            });
        }
        let elapsed = self
            .agree_within(interval, "after clocks were corrected")
            .await?;
        findings.measure(format!(
            "all catalogs were complete again after {elapsed:?}"
        ));
        self.check_stable(STABLE_PERIOD, "in the steady state")
            .await
    }

    /// Waits until all catalogs are complete.
    async fn agree_within(&self, limit: Duration, when: &str) -> Result<Duration, String> {
        let begun = self.control.elapsed();
        loop {
            // Pending crashes and restarts take effect during the first sleep.
            self.control.sleep(POLL_INTERVAL).await;
            let elapsed = self.control.elapsed() - begun;
            match self.all_agree() {
                Ok(()) => return Ok(elapsed),
                Err(cause) if elapsed > limit => {
                    return Err(format!("{when}, after {elapsed:?}, {cause}"));
                }
                Err(_) => {}
            }
        }
    }

    /// Checks that all catalogs remain complete for `time`.
    async fn check_stable(&self, time: Duration, when: &str) -> Result<(), String> {
        let end = self.control.elapsed() + time;
        while self.control.elapsed() < end {
            self.control.sleep(POLL_INTERVAL).await;
            self.all_agree()
                .map_err(|cause| format!("{when}, {cause}"))?;
        }
        Ok(())
    }

    fn all_agree(&self) -> Result<(), String> {
        let live = self.catalogs.live_count();
        if live < self.hosts {
            return Err(format!("{live} of {} hosts have started", self.hosts));
        }
        self.catalogs.check_converged(&self.control)
    }
}
