//! Restarts hosts on which the group has stopped because of a disk failure, so that the group
//! resumes there.

use std::collections::BTreeMap;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_sim::Control;
use smalti_sim::rng::{Streams, between};

use super::clients::GroupClients;
use super::coverage_points;
use crate::cluster::{Findings, name};

/// The time limit for a group to stop after its disk has failed. The limit is generous because the
/// disk may also be slow.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum delay before a host is stopped for a restart. `DOWN_MAX` is its maximum downtime.
const RESTART_DELAY_MAX: Duration = Duration::from_secs(3);
const DOWN_MAX: Duration = Duration::from_secs(5);

pub(super) struct Supervisor {
    /// The names of the hosts.
    hosts: Vec<String>,
    rng: ChaCha8Rng,
    /// The times at which hosts are to be stopped. `starts` holds the restart times.
    stops: BTreeMap<usize, Duration>,
    starts: BTreeMap<usize, Duration>,
    is_majority_down: bool,
    /// The time of each disk failure that the group has not reported yet.
    unreported: BTreeMap<usize, Duration>,
}

impl Supervisor {
    pub(super) fn new(hosts: usize, seed: u64) -> Self {
        Self {
            hosts: (0..hosts).map(name).collect(),
            rng: Streams::new(seed).stream("supervisor"),
            stops: BTreeMap::new(),
            starts: BTreeMap::new(),
            is_majority_down: false,
            unreported: BTreeMap::new(),
        }
    }

    /// Checks all hosts. The script calls this at every step.
    ///
    /// # Errors
    ///
    /// Fails if a group does not report a disk failure in time.
    pub(super) fn poll(
        &mut self,
        control: &Control,
        clients: &GroupClients,
        findings: &Findings,
    ) -> Result<(), String> {
        let now = control.elapsed();
        let down = self.hosts.iter().filter(|host| !control.is_up(host));
        let is_majority_down = down.count() * 2 > self.hosts.len();
        if is_majority_down && !std::mem::replace(&mut self.is_majority_down, is_majority_down) {
            findings.reach(coverage_points::MAJORITY_DOWN);
        }
        self.is_majority_down = is_majority_down;
        for (host, host_name) in self.hosts.iter().enumerate() {
            let host_name = host_name.as_str();
            if self.starts.get(&host).is_some_and(|at| *at <= now) {
                self.starts.remove(&host);
                control.restart(host_name);
                findings.reach(coverage_points::RESTARTED);
            }
            let has_stopped = clients.stopped(host).is_some() && control.is_up(host_name);
            if has_stopped && !self.starts.contains_key(&host) {
                let after = between(&mut self.rng, Duration::ZERO, RESTART_DELAY_MAX);
                let at = *self.stops.entry(host).or_insert(now + after);
                if at <= now {
                    self.stops.remove(&host);
                    control.crash(host_name);
                    let down = between(&mut self.rng, Duration::ZERO, DOWN_MAX);
                    self.starts.insert(host, now + down);
                }
            } else {
                // The host may have been crashed and restarted by a fault in the meantime.
                self.stops.remove(&host);
            }
            let failures = control.store_failures(host_name);
            let is_unreported = failures > 0 && clients.stopped(host).is_none();
            check_reported(&mut self.unreported, host, is_unreported, now)?;
        }
        Ok(())
    }
}

/// Checks that a group reports a disk failure in time. `unreported` holds the time of each
/// unreported failure.
fn check_reported(
    unreported: &mut BTreeMap<usize, Duration>,
    host: usize,
    is_unreported: bool,
    now: Duration,
) -> Result<(), String> {
    if !is_unreported {
        unreported.remove(&host);
        return Ok(());
    }
    let since = *unreported.entry(host).or_insert(now);
    if now > since + REPORT_TIMEOUT {
        return Err(format!(
            "the disk of host {host} failed at {since:?}, but its group has not stopped at \
             {now:?}"
        ));
    }
    Ok(())
}
