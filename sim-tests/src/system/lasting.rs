//! Faults of a minority that never end.
//!
//! The victims fail once the servers have recovered from the other faults, while the workloads are
//! still running. All later checks then apply to the remaining servers, and the contract no longer
//! excuses any outage.

use smalti_sim::internal::abandon_replica;
use smalti_sim::{AppResult, Control, Workload, operation_enabled, reached};

use super::contract::tolerated_failures;
use super::run::{SystemRun, host_index};
use super::workloads::Feature;
use super::{SECOND, SERVERS};

const CRASHED: &str = "a minority crashed permanently";
const PARTITIONED: &str = "a minority was partitioned permanently";
const FROZEN: &str = "a minority froze permanently";
pub(super) const MAJORITY_SERVED: &str = "every kind of operation succeeded without a minority";
pub(super) const COVERAGE: &[&str] = &[CRASHED, PARTITIONED, FROZEN, MAJORITY_SERVED];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MinorityFault {
    /// The victims keep their DNS records, as crashed containers do.
    Crash,
    /// The victims continue to run their workloads, and reach only each other.
    Partition,
    Freeze,
}

impl MinorityFault {
    pub(super) const ALL: [Self; 3] = [Self::Crash, Self::Partition, Self::Freeze];
}

pub(super) struct LastingFaultWorkload {
    pub(super) run: SystemRun,
    pub(super) fault: MinorityFault,
}

impl LastingFaultWorkload {
    fn select_victims(&self, control: &Control) -> Vec<String> {
        let run = &self.run;
        let mut servers = control.deployment(SERVERS).replicas();
        let count = 1 + run.roll(tolerated_failures(servers.len()) as u64);
        let select = |_| servers.remove(run.roll(servers.len() as u64) as usize);
        (0..count).map(select).collect()
    }

    fn inject(&self, control: &Control, victims: Vec<String>) {
        let run = &self.run;
        let servers = control.deployment(SERVERS);
        for victim in &victims {
            abandon_replica(&servers, victim);
            run.contract().abandon(host_index(victim));
            run.dynamic.abandon(host_index(victim));
        }
        match self.fault {
            MinorityFault::Crash => {
                servers.kill(victims);
                reached(CRASHED);
            }
            MinorityFault::Partition => {
                control.partition(victims, run.replicas(control));
                reached(PARTITIONED);
            }
            MinorityFault::Freeze => {
                control.pause(victims);
                reached(FROZEN);
            }
        }
    }
}

impl Workload for LastingFaultWorkload {
    async fn healed(&self, control: &Control) -> AppResult {
        let run = &self.run;
        // The victims may be bootstrap peers, which the creation of a tenant requires.
        let has_tenants = run.setup.features.contains(&Feature::Tenants);
        let may_begin = || {
            run.contract().has_stayed_settled() && (!has_tenants || run.dynamic.has_all_tenants())
        };
        control.wait_until(may_begin).await;
        let victims = self.select_victims(control);
        if operation_enabled(format_args!("lasting {:?} of {victims:?}", self.fault)) {
            self.inject(control, victims);
            // The checks begin once connections and leases have expired, and voters are replaced.
            control.sleep(15 * SECOND).await;
        }
        run.awaits_lasting_fault.set(false);
        Ok(())
    }
}
