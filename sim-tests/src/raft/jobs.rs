//! The timing and the faults of the jobs that members start.

use std::time::Duration;

use rand::Rng;
use smalti_consensus::driver::{Job, JobId};
use smalti_consensus::testing::Boot;
use smalti_sim::NodeIndex;
use smalti_sim::rng::{between, chance};

use super::cluster::{RaftCluster, RaftContext, RaftEvent};
use super::{peers, rare};

/// The longest duration of a computation that is not stalled.
const COMPUTE_MAX: Duration = Duration::from_millis(2);

/// The probability that a read fails, in parts per million.
const READ_FAILURE_PPM: u32 = 20_000;

/// The settings that determine which jobs the members start, and how long those take.
#[derive(Clone, Copy, Debug)]
pub(super) struct JobSettings {
    /// Whether commands emit events and set timers.
    pub(super) has_effects: bool,
    max_events: Option<u64>,
    blocking_apply: bool,
    /// Whether members treat every state as large, so that they encode and download it in parts.
    is_large: bool,
    /// The probability that a job stalls for up to two election timeouts, in parts per million.
    stall_ppm: u32,
}

impl JobSettings {
    pub(super) fn generate(rng: &mut impl Rng) -> Self {
        Self {
            has_effects: chance(rng, 400_000),
            max_events: chance(rng, 500_000).then_some(20),
            blocking_apply: chance(rng, 200_000),
            is_large: chance(rng, 400_000),
            stall_ppm: if chance(rng, 500_000) { 20_000 } else { 0 },
        }
    }

    pub(super) fn apply_to<S>(self, boot: &mut Boot<S>) {
        boot.options.retention.messages = self.max_events.filter(|_| self.has_effects);
        boot.config.blocking_apply = self.blocking_apply;
        if self.is_large {
            boot.config.inline_bytes_max = 64;
        }
    }
}

impl RaftCluster {
    /// Queues a job, and schedules its completion.
    pub(super) fn start_job(
        &mut self,
        node: NodeIndex,
        id: JobId,
        job: Job,
        ctx: &mut RaftContext,
    ) {
        let rng = &mut self.job_rng;
        let delay = if !self.is_healed && chance(rng, self.setup.jobs.stall_ppm) {
            self.coverage.reach(rare::JOB_STALLED);
            let stall = between(rng, Duration::ZERO, 2 * self.setup.config.election_timeout);
            self.causes.record_fault(ctx.now() + stall);
            stall
        } else if matches!(job, Job::Compute(_)) {
            between(rng, Duration::ZERO, COMPUTE_MAX)
        } else {
            self.devices[node.0 as usize].latency(rng)
        };
        if matches!(job, Job::ReadEvents(_)) {
            self.coverage.reach(rare::EVENTS_COPIED);
        }
        self.harness.start_job(&peers::peer(node), id, job);
        ctx.schedule(
            ctx.now() + delay,
            RaftEvent::JobDue(node, ctx.boot(node), id),
        );
    }

    /// Runs or fails a job, unless a crash has discarded it.
    pub(super) fn finish_job(&mut self, node: NodeIndex, id: JobId, ctx: &mut RaftContext) {
        let peer = peers::peer(node);
        let device = &mut self.devices[node.0 as usize];
        let job = self
            .harness
            .node(&peer)
            .jobs()
            .find(|(other, _)| *other == id);
        let fails = match job.map(|(_, job)| job) {
            None | Some(Job::Compute(_)) => false,
            Some(Job::ReadChunk(..) | Job::ReadEvents(_)) => {
                !self.is_healed && chance(&mut self.job_rng, READ_FAILURE_PPM)
            }
            Some(_) => device.fails_job(),
        };
        let input = if fails {
            self.coverage.reach(rare::JOB_FAILED);
            self.causes.record_fault(ctx.now());
            self.harness.fail_job(&peer, id)
        } else {
            self.harness.run_job(&peer, id)
        };
        if let Some(input) = input {
            ctx.deliver(node, input);
        }
    }
}
