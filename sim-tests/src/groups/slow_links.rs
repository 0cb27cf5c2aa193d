//! `groups-slow-links`: large commands on links with little bandwidth and long round trips.
//!
//! Three nodes share two maps, with the default timeouts. Until the leader is crashed in the last
//! phase, all nodes are healthy, so every election is a failure and every write must succeed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::error::Error;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::try_join_all;
use rand_chacha::ChaCha8Rng;
use smalti_core::Network;
use smalti_core::collections::{CollectionConfig, Map, MapWriter};
use smalti_core::groups::{LeadershipPreference, Storage};
use smalti_sim::campaign::Simulated;
use smalti_sim::faults::LinkFaults;
use smalti_sim::rng::{Streams, below, between};
use smalti_sim::{AppResult, Control, Simulation, sleep};

/// The scenario `groups-slow-links`.
pub static SLOW_LINKS: Simulated<fn(u64) -> Simulation> = Simulated::new(
    "groups-slow-links",
    "large commands cross slow and long links; writes succeed, and no healthy leader is deposed",
    simulation,
);

const HOSTS: [&str; 3] = ["a", "b", "c"];
const MAPS: [&str; 2] = ["first", "second"];
const SECOND: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The length of a value whose command is just within the limit of 8 MiB.
const VALUE_LEN_MAX: u64 = (8 << 20) - 1_024;

/// Concurrent writes of equally long values to one map.
#[derive(Clone, Copy)]
struct Burst {
    map: usize,
    first_key: u64,
    count: u64,
    len: usize,
}

/// The state of one map on one host.
#[derive(Clone, Copy, Default)]
struct Replica {
    term: u64,
    leads: bool,
    voters: usize,
    len: usize,
}

/// The state that the hosts and the script share.
#[derive(Default)]
struct SlowLinksBoard {
    /// The unfinished burst of each host.
    bursts: BTreeMap<usize, Burst>,
    replicas: BTreeMap<usize, [Replica; MAPS.len()]>,
    /// The number of keys that have been assigned in each map.
    keys: [u64; MAPS.len()],
}

#[derive(Clone)]
struct SlowLinksRun {
    seed: u64,
    board: Rc<RefCell<SlowLinksBoard>>,
}

fn simulation(seed: u64) -> Simulation {
    let board = Rc::default();
    let run = SlowLinksRun { seed, board };
    let mut simulation = Simulation::new(seed).duration(600 * SECOND);
    if seed % 4 < 2 {
        simulation = simulation.with_production_settings();
    }
    for (host, name) in HOSTS.into_iter().enumerate() {
        let run = run.clone();
        simulation = simulation.service_with(
            name,
            |node| node.with_data_dir("data"),
            move |network| run.clone().node(network, host),
        );
    }
    simulation.script(move |control| run.clone().script(control))
}

impl SlowLinksRun {
    async fn node(self, network: Network, host: usize) -> AppResult {
        // The first host creates the maps and is preferred as their leader, so that no leadership
        // transfer starts a term. A factor of one does not extend the election timeout.
        sleep(if host == 0 {
            Duration::ZERO
        } else {
            8 * SECOND
        })
        .await;
        let storage = [Storage::InMemory, Storage::Durable][self.seed as usize % 2];
        let open =
            async |name: &str| -> Result<MapWriter<u64, String>, Box<dyn Error + Send + Sync>> {
                let config = CollectionConfig::default().with_storage(storage);
                let builder = Map::builder(&network, name).with_config(config);
                let map = builder.online_writer().await?;
                if host > 0 {
                    map.set_leadership_preference(LeadershipPreference::Reluctant { factor: 1 })?;
                }
                Ok(map)
            };
        let maps = [open(MAPS[0]).await?, open(MAPS[1]).await?];
        smalti_core::select! {
            result = self.write(&maps, host) => result,
            result = self.observe(&network, &maps, host) => result,
        }
    }

    async fn write(&self, maps: &[MapWriter<u64, String>], host: usize) -> AppResult {
        loop {
            let burst = self.board.borrow().bursts.get(&host).copied();
            if let Some(burst) = burst {
                let keys = burst.first_key..burst.first_key + burst.count;
                try_join_all(keys.map(|key| maps[burst.map].insert(key, "x".repeat(burst.len))))
                    .await?;
                self.board.borrow_mut().bursts.remove(&host);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn observe(
        &self,
        network: &Network,
        maps: &[MapWriter<u64, String>; MAPS.len()],
        host: usize,
    ) -> AppResult {
        loop {
            let replicas = maps.each_ref().map(|map| {
                let status = map.status();
                Replica {
                    term: status.term.0,
                    leads: status.leader == Some(network.local().id()),
                    voters: status.voters.len(),
                    len: map.len(),
                }
            });
            self.board.borrow_mut().replicas.insert(host, replicas);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Makes `host` write about `bytes` to a random map.
    fn start_burst(&self, rng: &mut ChaCha8Rng, host: usize, bytes: u64) {
        let board = &mut *self.board.borrow_mut();
        let map = below(rng, MAPS.len() as u64) as usize;
        let count = [1, 1, 10, 500][below(rng, 4) as usize];
        let burst = Burst {
            map,
            first_key: board.keys[map],
            count,
            len: (bytes / count).min(VALUE_LEN_MAX) as usize,
        };
        board.keys[map] += count;
        board.bursts.insert(host, burst);
    }

    /// Returns whether all bursts have finished, and `hosts` have all values.
    fn has_converged(&self, hosts: impl IntoIterator<Item = usize>) -> bool {
        let board = self.board.borrow();
        let has_all = |host| {
            let replicas = board.replicas.get(&host);
            replicas.is_some_and(|all| all.map(|it| it.len as u64) == board.keys)
        };
        board.bursts.is_empty() && hosts.into_iter().all(has_all)
    }

    /// Returns the sum of the maps' highest terms, which each election increases.
    fn terms(&self) -> u64 {
        let board = self.board.borrow();
        let highest = |map: usize| board.replicas.values().map(|all| all[map].term).max();
        (0..MAPS.len()).filter_map(highest).sum()
    }

    async fn script(self, control: Control) {
        let rng = &mut Streams::new(self.seed).stream("faults");
        let bandwidth = [125_000, 250_000, 500_000, 1_250_000, 2_500_000][below(rng, 5) as usize];
        let rtt = Duration::from_millis([2, 40, 150, 300][below(rng, 4) as usize]);
        let buffer = Duration::from_millis([100, 10_000][below(rng, 2) as usize]);
        control.note(&format!(
            "{bandwidth} B/s, round-trip time {rtt:?}, buffer {buffer:?}"
        ));
        control.links(
            LinkFaults::constant(rtt / 2)
                .with_bandwidth(bandwidth)
                .with_buffer(buffer),
        );
        let has_formed = || {
            let board = self.board.borrow();
            let is_full = |it: &&Replica| it.voters == HOSTS.len();
            board.replicas.values().flatten().filter(is_full).count() == HOSTS.len() * MAPS.len()
        };
        control
            .eventually(90 * SECOND, "all hosts are voters", has_formed)
            .await;
        control.sleep(5 * SECOND).await;

        let terms = self.terms();
        for _ in 0..3 {
            // After a long pause, the groups are quiescent.
            control
                .sleep(between(rng, Duration::ZERO, 6 * SECOND))
                .await;
            // Each round occupies a link for up to 7 s, which is far beyond the election timeout.
            let first = below(rng, 3) as usize;
            let writers = 1 + below(rng, 3);
            for host in (first..).take(writers as usize) {
                let bytes = bandwidth * (3 + below(rng, 5)) / writers;
                self.start_burst(rng, host % HOSTS.len(), bytes);
            }
            let has_converged = || self.has_converged(0..HOSTS.len());
            control
                .eventually(25 * SECOND, "all hosts have all values", has_converged)
                .await;
        }
        let elections = self.terms() - terms;
        assert_eq!(elections, 0, "elections in which the leader was healthy");

        // A backlog must not prevent the failover from a leader that has really failed.
        let leads = |host: &usize| self.board.borrow().replicas[host][0].leads;
        let leader = (0..HOSTS.len()).find(leads).expect("no leader was deposed");
        let others = [1, 2].map(|offset| (leader + offset) % HOSTS.len());
        self.start_burst(rng, others[0], 3 * bandwidth);
        control
            .sleep(between(rng, Duration::ZERO, 6 * SECOND))
            .await;
        control.crash(HOSTS[leader]);
        let has_leader = || others.iter().any(leads);
        control
            .eventually(10 * SECOND, "another leader is elected", has_leader)
            .await;
        let has_converged = || self.has_converged(others);
        control
            .eventually(25 * SECOND, "the survivors have all values", has_converged)
            .await;
    }
}
