//! Runs three hosts that share many groups.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use smalti_core::Network;
use smalti_core::groups::{ConsensusConfig, Group, GroupKey};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{AppResult, Control, Simulation, sleep};

use crate::groups::journal::Journal;

pub(crate) const HOSTS: [&str; 3] = ["a", "b", "c"];
pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// The group handles of each host.
#[derive(Clone, Default)]
pub(crate) struct Hosts(Rc<RefCell<BTreeMap<&'static str, HostGroups>>>);

type HostGroups = Vec<Group<Journal>>;

impl Hosts {
    pub(crate) fn groups(&self, host: &str) -> Vec<Group<Journal>> {
        self.0.borrow()[host].clone()
    }

    /// Returns the number of groups that each host leads.
    pub(crate) fn led(&self) -> [usize; 3] {
        HOSTS.map(|host| self.groups(host).iter().filter(|it| it.is_leader()).count())
    }

    /// Returns the number of elections in all groups since their creation.
    pub(crate) fn elections(&self) -> u64 {
        let [a, b, c] = HOSTS.map(|host| self.groups(host));
        let terms = (0..a.len()).map(|at| [&a, &b, &c].map(|it| it[at].status().term.0));
        terms
            .map(|terms| terms.into_iter().fold(1, u64::max) - 1)
            .sum()
    }
}

async fn member(
    network: Network,
    name: &'static str,
    count: usize,
    config: ConsensusConfig,
    hosts: Hosts,
) -> AppResult {
    if name != "a" {
        sleep(5 * SECOND).await;
    }
    let mut groups = Vec::new();
    for number in 1..=count {
        let mut key = [number as u8; 32];
        key[0] ^= (number >> 8) as u8;
        let builder = network.groups().with_key(GroupKey::from_bytes(key));
        let builder = builder.with_state_machine(Journal::default());
        groups.push(builder.with_consensus_config(config.clone()).join().await?);
    }
    hosts.0.borrow_mut().insert(name, groups);
    std::future::pending().await
}

/// Runs `script` on a LAN, once `a` has created and leads `count` groups with three voters.
pub(crate) fn with_groups<F: Future<Output = ()> + 'static>(
    count: usize,
    config: &ConsensusConfig,
    script: impl Fn(Control, Hosts) -> F + 'static,
) {
    let hosts = Hosts::default();
    let mut simulation = Simulation::new(1)
        .without_tokio_timers()
        .with_production_settings()
        .duration(1_000 * SECOND);
    for name in HOSTS {
        let hosts = hosts.clone();
        let config = config.clone();
        simulation = simulation.service(name, move |network| {
            member(network, name, count, config.clone(), hosts.clone())
        });
    }
    let script = Rc::new(script);
    let simulation = simulation.script(move |control| {
        let hosts = hosts.clone();
        let script = script.clone();
        async move {
            control.links(LinkFaults::constant(Duration::from_millis(1)));
            control.sleep(15 * SECOND).await;
            assert_eq!(hosts.led(), [count, 0, 0]);
            let groups = hosts.groups("a");
            assert!(groups.iter().all(|it| it.status().voters.len() == 3));
            script(control, hosts).await;
        }
    });
    simulation.run().expect("the script ends");
}
