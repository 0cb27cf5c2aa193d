//! Runs the workload of short-lived nodes on discovery state machines.

use std::collections::BTreeMap;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_base::id::Tag;
use smalti_discovery::{Command, Config, Input, LocalChange, RequestId};
use smalti_sim::NodeIndex;
use smalti_sim::faults::{Fault, FaultSchedule};
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::time::SimTime;

use super::checks::observe;
use super::network::{Overlay, OverlayEnvironment};
use crate::sans_io::EventLoop;
use crate::short_lived::{BURST_EXITED, JobNetwork, JobPlan, JobRun, PlannedNode, TICK};
use crate::{Options, Outcome};

/// The maximum error of a clock in the runs with wrong clocks.
const SKEW_MAX: Duration = Duration::from_secs(2 * 3_600);
/// The maximum time between two steps of the clocks, in the runs in which they step.
const STEP_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Runs up to `nodes` jobs at once.
pub(super) fn run(seed: u64, nodes: u32, options: &Options) -> Outcome {
    let streams = Streams::new(seed);
    let plan = JobPlan::generate(&streams, (nodes / 3).max(2), nodes);
    let mut environment = OverlayEnvironment::new(&streams, plan.nodes, 1, Config::default());
    if chance(&mut streams.stream("intervals"), 500_000) {
        environment = environment.with_mixed_intervals();
    }
    let mut world = EventLoop::new(seed, environment);
    world.trace_mut().record_lines(options.lines.clone());
    world.add_faults(&FaultSchedule {
        links: plan.links,
        events: Vec::new(),
    });
    let mut rng = streams.stream("clocks");
    let skew_max = SKEW_MAX * below(&mut rng, 2) as u32;
    let skews = (0..plan.nodes).map(|_| between(&mut rng, Duration::ZERO, skew_max));
    let skews = skews.map(|skew| skew.as_micros() as i64).collect();
    let next_step = |rng: &mut ChaCha8Rng, now| now + between(rng, TICK, STEP_INTERVAL_MAX);
    let mut step_at = chance(&mut rng, 500_000).then(|| next_step(&mut rng, SimTime::ZERO));
    observe(world, plan.describe(), |world, measured| {
        if plan.has_bursts() {
            world.environment_mut().0.coverage.reach(BURST_EXITED);
        }
        let mut network = Machines {
            world,
            hosts: BTreeMap::new(),
            skews,
        };
        let mut run = JobRun::new(plan.clone());
        loop {
            let now = network.world.now();
            if step_at.is_some_and(|at| at <= now) {
                network.step_clocks(&mut rng);
                step_at = Some(next_step(&mut rng, now));
            }
            if let Some(summary) = run.advance(now.since(SimTime::ZERO), &mut network)? {
                measured.push(summary);
                return Ok(());
            }
            network.world.run_until(now + TICK);
        }
    })
}

struct Machines<'a> {
    world: &'a mut Overlay,
    /// The node that has last started on each host.
    hosts: BTreeMap<u32, NodeIndex>,
    /// The time by which the clock of each node is behind, in microseconds.
    skews: Vec<i64>,
}

impl Machines<'_> {
    /// Sets the clocks of some or all running nodes back or forward by the same amount.
    fn step_clocks(&mut self, rng: &mut ChaCha8Rng) {
        let step = between(rng, Duration::ZERO, SKEW_MAX).as_micros() as i64;
        let step = if chance(rng, 750_000) { -step } else { step };
        let steps_all = chance(rng, 500_000);
        for node in self.hosts.values() {
            if steps_all || chance(rng, 500_000) {
                self.world.apply(Fault::Jump(*node, step));
            }
        }
    }
}

impl JobNetwork for Machines<'_> {
    fn start(&mut self, node: PlannedNode) {
        let index = self.world.add_node();
        self.hosts.insert(node.host, index);
        let skew = self.skews[node.number as usize];
        if skew > 0 {
            // A node reads its clock when it starts.
            self.world.apply(Fault::Crash(index));
            self.world.apply(Fault::Jump(index, -skew));
            self.world.apply(Fault::Restart(index));
        }
    }

    fn exit(&mut self, node: PlannedNode) {
        self.world.apply(Fault::Crash(self.hosts[&node.host]));
    }

    fn announce(&mut self, server: u32, tag: Tag) {
        let node = self.hosts[&server];
        let entry = self.world.machine(node).and_then(|it| it.catalog().local());
        let previous = entry.iter().flat_map(|it| it.tags()).copied().collect();
        for change in [
            LocalChange::RemoveTags(previous),
            LocalChange::AddTags(vec![tag]),
        ] {
            let request = RequestId(0);
            let command = Command::Local(change);
            self.world.input(node, Input::Request { request, command });
        }
    }

    fn has_received(&self, receiver: u32, sender: u32, tag: &Tag) -> bool {
        let sender = self.world.environment().members.id(self.hosts[&sender]);
        let machine = self.world.machine(self.hosts[&receiver]);
        let entry = machine.and_then(|it| it.catalog().get(&sender));
        entry.is_some_and(|entry| entry.has_tag(tag))
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::Mutant;

    use super::*;

    #[test]
    #[ignore = "slow; runs in the long tier"]
    fn an_uptime_from_the_wall_clock_is_detected() {
        let fails = |seed: &u64| run(*seed, 20, &Options::default()).failure.is_some();
        Mutant::enable_on_thread(Some(Mutant::UptimeFromWallClock));
        let seed = (0..40).find(fails).expect("a seed detects the bug");
        Mutant::enable_on_thread(None);
        assert!(!fails(&seed), "seed {seed} also fails without the bug");
    }
}
