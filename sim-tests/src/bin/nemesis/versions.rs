//! The schedule `versions`: a rolling upgrade and rollback of an application whose types change.
//!
//! The application and its checks are shared with the simulated scenario of the same name.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use smalti::Network;
use smalti::groups::ConsensusConfig;
use smalti_sim_tests::versions::reports::{
    CountTarget, NewWrites, NodeReport, PauseMeter, ReportLog,
};
use smalti_sim_tests::versions::{AppVersion, Harness, serve};

use crate::checker::CheckReport;
use crate::cluster::{ProcessCluster, STEP_TIMEOUT};
use crate::history::{Event, client_of, node_of};
use crate::node::{Requests, STOP, Workload, emit};
use crate::{Failure, Result};

/// The request to repeatedly submit a command that only the new version knows. [`STOP`] ends the
/// attempts.
const TRY_NEW_COMMAND: &str = "try new command";

/// The longest time for which the group or the map may acknowledge no writes.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Upgrades all nodes one at a time, rolls them back, and upgrades them again.
pub(crate) fn run(cluster: &mut ProcessCluster<'_>) -> Result<CheckReport, Failure> {
    // Make every node a voter. The schedule expects any node with the old version to block a new
    // command, and only voters can do that.
    cluster.size = cluster.size.min(ConsensusConfig::default().max_voters);
    let size = cluster.size;
    let mut monitor = Monitor::default();
    for number in 1..=size {
        cluster.start_workload(number, Workload::OldVersion)?;
    }
    monitor.settle(cluster)?;
    for version in [
        Workload::NewVersion,
        Workload::OldVersion,
        Workload::NewVersion,
    ] {
        for number in 1..=size {
            cluster.kill(&[number]);
            cluster.fault(format!("start node {number} as {version:?}"));
            cluster.start_workload(number, version)?;
            monitor.settle(cluster)?;
            let is_mixed = number < size;
            if is_mixed && let Some(target) = monitor.try_new_command(cluster)?.accepted_by {
                let text = format!("the {target} executed a command that a voter does not know");
                return Err(cluster.violation(text));
            }
        }
    }
    // Retry for a while, because the other nodes may not yet know that the last node has been
    // upgraded.
    let deadline = Instant::now() + PAUSE_MAX;
    while let Some(error) = monitor.try_new_command(cluster)?.rejection {
        if Instant::now() > deadline {
            let text = format!("the group rejects a command that all voters know: {error}");
            return Err(cluster.violation(text));
        }
    }
    monitor.settle(cluster)?;
    let writes: u64 = CountTarget::ALL
        .map(|it| monitor.reports.count(it))
        .iter()
        .sum();
    Ok(CheckReport::passed(writes as usize, monitor.longest_pause))
}

/// A monitor that processes the reports of the nodes.
#[derive(Default)]
struct Monitor {
    reports: ReportLog,
    writes: PauseMeter,
    /// The number of history entries that have been processed.
    processed: usize,
    longest_pause: Duration,
}

impl Monitor {
    fn update(&mut self, cluster: &ProcessCluster<'_>) {
        for entry in &cluster.history[self.processed..] {
            if let Event::Application(report) = &entry.event {
                self.reports.record(writer(entry.client), report.clone());
            }
        }
        self.processed = cluster.history.len();
        let pause = self.writes.pause(&self.reports, cluster.elapsed());
        self.longest_pause = self.longest_pause.max(pause);
    }

    /// Waits until `is_reached` returns `true`, and fails if writes pause for too long meanwhile.
    fn require(
        &mut self,
        cluster: &mut ProcessCluster<'_>,
        goal: &str,
        mut is_reached: impl FnMut(&mut ReportLog) -> bool,
    ) -> Result<(), Failure> {
        cluster.require(STEP_TIMEOUT, goal, |cluster| {
            self.update(cluster);
            self.longest_pause > PAUSE_MAX || is_reached(&mut self.reports)
        })?;
        if self.longest_pause > PAUSE_MAX {
            return Err(cluster.violation(format!("no write was acknowledged for {PAUSE_MAX:?}")));
        }
        Ok(())
    }

    fn settle(&mut self, cluster: &mut ProcessCluster<'_>) -> Result<(), Failure> {
        self.update(cluster);
        let size = cluster.size;
        let mark = self.reports.mark();
        let goal =
            "all nodes write, receive each other's messages and have all acknowledged writes";
        self.require(cluster, goal, |reports| reports.is_settled(size, &mark))
    }

    /// Instructs the upgraded nodes to submit the writes that require the new version.
    fn try_new_command(&mut self, cluster: &mut ProcessCluster<'_>) -> Result<NewWrites, Failure> {
        // Discard late results of the previous attempt.
        self.update(cluster);
        self.reports.take_tried();
        cluster.request_all(TRY_NEW_COMMAND)?;
        let mut result = None;
        self.require(cluster, "the new command has a result", |reports| {
            result = reports.take_tried();
            result.is_some()
        })?;
        cluster.request_all(STOP)?;
        Ok(result.expect("the wait ends only with a result"))
    }
}

/// Returns the application's number for the node of a client. The application counts from 0.
const fn writer(client: u32) -> u32 {
    node_of(client) - 1
}

/// Forwards the reports of the application to the parent process.
#[derive(Default)]
struct Reporter {
    tries_new_command: AtomicBool,
}

impl Harness for Reporter {
    fn report(&self, report: NodeReport) {
        emit(&Event::Application(report));
    }

    fn should_try_new_command(&self) -> bool {
        self.tries_new_command.load(Ordering::Relaxed)
    }
}

/// Runs version `V` of the application.
pub(crate) async fn client<V: AppVersion>(
    network: &Network,
    first: u64,
    mut requests: Requests,
) -> Result<()> {
    let reporter = Arc::new(Reporter::default());
    let harness = reporter.clone();
    tokio::spawn(async move {
        while let Some(request) = requests.recv().await {
            let tries = request == TRY_NEW_COMMAND;
            reporter.tries_new_command.store(tries, Ordering::Relaxed);
        }
    });
    // Frequent snapshots make each version restore snapshots that the other version wrote.
    let config = ConsensusConfig::default().with_snapshot_interval(256);
    let served = serve::<V>(network.clone(), writer(client_of(first)), config, harness).await;
    served.map_err(|error| error.to_string().into())
}
