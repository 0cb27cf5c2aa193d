//! Restarts hosts on which the group has stopped because of a disk failure, so that the group
//! resumes there.

use std::collections::BTreeMap;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_sim::Control;
use smalti_sim::rng::{Streams, between};

use super::clients::Clients;
use super::rare;
use crate::cluster::{Findings, name};

/// The time limit for a group to stop after its disk has failed. The limit is generous because the
/// disk may also be slow.
const SILENT_MAX: Duration = Duration::from_secs(30);
/// The maximum delay before a host is stopped for a restart. `DOWN_MAX` is its maximum downtime.
const NOTICED_WITHIN: Duration = Duration::from_secs(3);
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
    silent: BTreeMap<usize, Duration>,
}

impl Supervisor {
    pub(super) fn new(hosts: usize, seed: u64) -> Self {
        Self {
            hosts: (0..hosts).map(name).collect(),
            rng: Streams::new(seed).stream("supervisor"),
            stops: BTreeMap::new(),
            starts: BTreeMap::new(),
            is_majority_down: false,
            silent: BTreeMap::new(),
        }
    }

    /// Checks all hosts. The script calls this at every step.
    ///
    /// # Errors
    ///
    /// Fails if a group does not report a disk failure in time.
    pub(super) fn look(
        &mut self,
        control: &Control,
        clients: &Clients,
        findings: &Findings,
    ) -> Result<(), String> {
        let now = control.elapsed();
        let down = self.hosts.iter().filter(|host| !control.is_up(host));
        let is_majority_down = down.count() * 2 > self.hosts.len();
        if is_majority_down && !std::mem::replace(&mut self.is_majority_down, is_majority_down) {
            findings.reach(rare::MAJORITY_DOWN);
        }
        self.is_majority_down = is_majority_down;
        for (host, called) in self.hosts.iter().enumerate() {
            let called = called.as_str();
            if self.starts.get(&host).is_some_and(|at| *at <= now) {
                self.starts.remove(&host);
                control.restart(called);
                findings.reach(rare::STARTED_AGAIN);
            }
            let has_stopped = clients.stopped(host).is_some() && control.is_up(called);
            if has_stopped && !self.starts.contains_key(&host) {
                let after = between(&mut self.rng, Duration::ZERO, NOTICED_WITHIN);
                let at = *self.stops.entry(host).or_insert(now + after);
                if at <= now {
                    self.stops.remove(&host);
                    control.crash(called);
                    let down = between(&mut self.rng, Duration::ZERO, DOWN_MAX);
                    self.starts.insert(host, now + down);
                }
            } else {
                // The host may have been crashed and restarted by a fault in the meantime.
                self.stops.remove(&host);
            }
            let failures = control.store_failures(called);
            let is_silent = failures > 0 && clients.stopped(host).is_none();
            listen(&mut self.silent, host, is_silent, now)?;
        }
        Ok(())
    }
}

/// Checks that a group reports a disk failure in time. `silent` holds the time of each unreported
/// failure.
fn listen(
    silent: &mut BTreeMap<usize, Duration>,
    host: usize,
    is_silent: bool,
    now: Duration,
) -> Result<(), String> {
    if !is_silent {
        silent.remove(&host);
        return Ok(());
    }
    let since = *silent.entry(host).or_insert(now);
    if now > since + SILENT_MAX {
        return Err(format!(
            "the disk of host {host} failed at {since:?}, but its group has not stopped at \
             {now:?}"
        ));
    }
    Ok(())
}
