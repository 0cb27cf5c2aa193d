//! `clocks`: clocks are ahead and are set right; no catalog lacks anybody for longer than it takes to announce.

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
const RESTARTED: &str = "a node started again soon after clocks were set right";
const PURGED: &str = "a node started again after it had been given up";

/// How far clocks are ahead: a minute, an hour, a day.
const AHEAD: [Duration; 3] = [
    Duration::from_secs(60),
    Duration::from_secs(60 * 60),
    Duration::from_secs(24 * 60 * 60),
];
/// The least that is valid with the default interval, so that a run sees what was purged forgotten.
const PURGE_AFTER: Duration = Duration::from_secs(45);
/// How long the hosts may take to find each other.
const STARTS_WITHIN: Duration = Duration::from_secs(30);
/// How long clocks stay wrong, at most.
const WRONG_MAX: Duration = Duration::from_secs(60);
/// The last clock is set right so long after the first, at most.
const SET_WITHIN: Duration = Duration::from_secs(10);
/// How long a host that is given up is down, at most.
const DOWN_MAX: Duration = Duration::from_secs(120);
/// How long catalogs must stay whole in the end: what was purged is forgotten by then.
const STAYS: Duration = Duration::from_secs(100);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// What happens in a run.
#[derive(Clone, Debug)]
struct Plan {
    ahead: Duration,
    /// The hosts whose clocks are ahead: one or all.
    wrong: Vec<usize>,
    /// Whether the nodes start under the wrong clocks.
    from_the_start: bool,
    /// How long clocks stay wrong.
    lasts: Duration,
    /// When the clock of each of them is set right, from the first on.
    set_right: Vec<Duration>,
    /// The host that crashes then, and for how long it is down.
    restarts: Option<(usize, Duration)>,
}

impl Plan {
    fn draw(rng: &mut ChaCha8Rng, hosts: usize) -> Self {
        let any = |rng: &mut ChaCha8Rng| below(rng, hosts as u64) as usize;
        let wrong = if chance(rng, 500_000) {
            (0..hosts).collect()
        } else {
            vec![any(rng)]
        };
        let at_once = chance(rng, 500_000);
        let set_right = wrong.iter().map(|_| {
            if at_once {
                Duration::ZERO
            } else {
                between(rng, Duration::ZERO, SET_WITHIN)
            }
        });
        let set_right = set_right.collect();
        // Not the first: the others start from it.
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
            wrong,
            from_the_start: chance(rng, 500_000),
            lasts: between(rng, Duration::from_secs(1), WRONG_MAX),
            set_right,
            restarts,
        }
    }
}

impl Scenario for Clocks {
    fn name(&self) -> &'static str {
        "clocks"
    }

    fn description(&self) -> &'static str {
        "clocks are ahead by up to a day and are set right, with restarts; all catalogs stay whole"
    }

    fn nodes(&self) -> Nodes {
        HOSTS
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[JUMPED, RESTARTED, PURGED]
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let hosts = options.nodes(HOSTS) as usize;
        let plan = Plan::draw(&mut Streams::new(seed).stream("clocks"), hosts);
        let drawn = vec![format!("{plan:?}")];
        let config = Config::builder().with_purge_after(PURGE_AFTER).build();
        let config = config.expect("it is the least that is valid");
        let (catalogs, findings) = (
            Catalogs::new(hosts, config.purge_after),
            Findings::default(),
        );
        let limit = STARTS_WITHIN + WRONG_MAX + SET_WITHIN + DOWN_MAX + STAYS;
        // After a restart, the entry of a node must replace one that the same key has signed.
        let simulation = Simulation::new(seed)
            .without_tokio_timers()
            .with_stable_keys()
            .duration(limit + config.announce_interval * 4);
        let simulation = catalogs.add_hosts(simulation, &config);
        let noted = findings.clone();
        let simulation = simulation.script(move |control| {
            let (plan, catalogs, findings) = (plan.clone(), catalogs.clone(), noted.clone());
            async move {
                let run = Run {
                    hosts,
                    control,
                    catalogs,
                };
                findings.conclude(run.script(&plan, &findings).await);
            }
        });
        observe(simulation, drawn, &findings, options)
    }
}

struct Run {
    hosts: usize,
    control: Control,
    catalogs: Catalogs,
}

impl Run {
    async fn script(&self, plan: &Plan, findings: &Findings) -> Result<(), String> {
        let control = &self.control;
        let wrong: Vec<String> = plan.wrong.iter().map(|host| name(*host)).collect();
        let ahead = i64::try_from(plan.ahead.as_micros()).expect("a day fits");
        if plan.from_the_start {
            control.crash(&wrong[..]);
            control.jump(&wrong[..], ahead);
            control.restart(&wrong[..]);
        }
        self.agree_within(STARTS_WITHIN, "at the start").await?;
        if !plan.from_the_start {
            control.jump(&wrong[..], ahead);
            findings.reach(JUMPED);
        }
        self.stay(plan.lasts, "while clocks were wrong").await?;

        let mut set_right: Vec<_> = plan.set_right.iter().zip(&wrong).collect();
        set_right.sort();
        let first = control.elapsed();
        for (at, host) in set_right {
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
        let taken = self
            .agree_within(interval, "after clocks were set right")
            .await?;
        findings.measure(format!("all catalogs were whole again after {taken:?}"));
        self.stay(STAYS, "after all was well").await
    }

    /// Waits until all catalogs are whole.
    async fn agree_within(&self, limit: Duration, when: &str) -> Result<Duration, String> {
        let begun = self.control.elapsed();
        loop {
            // What was asked of the hosts has happened after the first of these.
            self.control.sleep(LOOK_EVERY).await;
            let taken = self.control.elapsed() - begun;
            match self.all_agree() {
                Ok(()) => return Ok(taken),
                Err(cause) if taken > limit => {
                    return Err(format!("{when}, after {taken:?}, {cause}"));
                }
                Err(_) => {}
            }
        }
    }

    /// All catalogs must be whole for so long.
    async fn stay(&self, time: Duration, when: &str) -> Result<(), String> {
        let end = self.control.elapsed() + time;
        while self.control.elapsed() < end {
            self.control.sleep(LOOK_EVERY).await;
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
        self.catalogs.agreement(&self.control)
    }
}
