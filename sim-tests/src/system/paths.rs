//! Heavy loss on the path between two hosts, while all other paths are intact.

use std::time::Duration;

use smalti_sim::faults::LinkFaults;
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::{AppResult, Control, Workload, operation_enabled};

use super::run::SystemRun;
use super::setup::pick;
use super::workloads::Feature;
use super::{READER, SECOND};

/// The loss rates of a lossy path. All of them exceed the loss of any fault plan.
pub(super) const LOSSES_PPM: [u32; 4] = [200_000, 400_000, 600_000, 900_000];

/// One direction of a lossy path.
#[derive(Clone, Debug)]
pub(super) struct LossyPath {
    from: String,
    to: String,
}

impl SystemRun {
    fn set_lossy_paths(&self, control: &Control, links: LinkFaults) {
        for LossyPath { from, to } in &*self.lossy_paths.borrow() {
            control.path(from.as_str(), to.as_str(), links);
        }
    }
}

/// The workload that makes a path lossy in some runs, and reports the end of the packet faults.
pub(super) struct PathFaults(pub(super) SystemRun);

impl PathFaults {
    async fn lose_packets(&self, control: &Control, until: Duration) {
        let run = &self.0;
        let rng = &mut Streams::new(run.setup.seed).stream("lossy path");
        control
            .sleep(between(rng, Duration::ZERO, 10 * SECOND))
            .await;
        let mut hosts = run.replicas(control);
        let from = hosts.remove(below(rng, hosts.len() as u64) as usize);
        let to = pick(rng, &hosts);
        let reverse = LossyPath {
            from: to.clone(),
            to: from.clone(),
        };
        let mut paths = vec![LossyPath { from, to }, reverse];
        if run.setup.features.contains(&Feature::Clients) && paths.iter().any(|it| it.to == READER)
        {
            // The workload for demanding clients sets the paths to the reader.
            paths.retain(|it| it.to != READER);
        } else if chance(rng, 500_000) {
            paths.pop();
        }
        let loss_ppm = pick(rng, &LOSSES_PPM);
        // The repair restores the loss of the plan, so it must precede the end of the plan.
        let remaining = until.saturating_sub(control.elapsed() + SECOND);
        let lasts = between(rng, 10 * SECOND, 30 * SECOND).min(remaining);
        if operation_enabled(format_args!(
            "lose {loss_ppm} ppm on {paths:?} for {lasts:.1?}"
        )) {
            let links = run.setup.faults.links;
            run.lossy_paths.replace(paths);
            run.set_lossy_paths(control, links.with_loss_ppm(loss_ppm));
            control.sleep(lasts).await;
            run.set_lossy_paths(control, links);
        }
    }
}

impl Workload for PathFaults {
    async fn faults(&self, control: &Control, until: Duration) -> AppResult {
        if self.0.setup.has_lossy_path {
            self.lose_packets(control, until).await;
        }
        control.wait_until(|| control.elapsed() >= until).await;
        self.0.contract().end_packet_faults();
        Ok(())
    }
}
