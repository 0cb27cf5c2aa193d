//! Observes and checks the catalogs of all hosts.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::{Incarnation, PeerId};
use smalti_base::time::WallTime;
use smalti_core::Network;
use smalti_core::discovery::{Catalog, CatalogWatch, Config};
use smalti_sim::time::EPOCH;
use smalti_sim::{AppResult, Control, Simulation};
use tokio::sync::Notify;

use super::{Findings, name};

pub(super) const LEARNT_LATE: &str = "a departure was missed and learnt later";
pub(super) const LIVE_PEER_PURGED: &str = "a live peer was purged";
pub(super) const REDISCOVERED: &str = "a purged peer was rediscovered";

/// The time in which a departure reaches every node if there are no faults.
const DEPARTURE_PROPAGATION_TIME: Duration = Duration::from_secs(5);

/// The maximum clock skew between hosts.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(4);

/// The catalogs of all running hosts. Clones share their state.
#[derive(Clone)]
pub(super) struct Catalogs(Rc<RefCell<CatalogsState>>);

struct CatalogsState {
    purge_after: Duration,
    hosts: Vec<HostState>,
    /// The incarnations that have left, with the time at which the departure was observed.
    left: BTreeMap<Incarnation, Duration>,
    /// The last observed entry of each peer in the catalog of each incarnation.
    observed: BTreeMap<(Incarnation, PeerId), ObservedEntry>,
}

/// The state of a host since its last boot.
#[derive(Default)]
struct HostState {
    /// `None` if the node is down, has left, or is still starting.
    node: Option<NodeHandle>,
    /// Whether the host has been instructed to leave.
    leaving: bool,
    /// The incarnation that has just left. This is cleared when the checker records the departure.
    has_left: Option<Incarnation>,
}

struct NodeHandle {
    catalog: CatalogWatch,
    leave: Rc<Notify>,
}

/// A guard that unregisters the node when the application ends or crashes.
struct RegistrationGuard {
    catalogs: Catalogs,
    host: usize,
}

impl Drop for RegistrationGuard {
    fn drop(&mut self) {
        self.catalogs.0.borrow_mut().hosts[self.host].node = None;
    }
}

struct ObservedEntry {
    incarnation: Incarnation,
    /// The creation time of the entry, according to the peer's clock.
    created_at: WallTime,
    removal: Removal,
}

/// Whether and why a peer was removed from a catalog.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Removal {
    No,
    /// The peer may have been purged, because its entry was old.
    Purged,
    /// The peer must have departed, because its entry was too recent to be purged.
    Departed,
}

impl Catalogs {
    /// Creates a checker for `hosts` hosts that purge unresponsive peers after `purge_after`.
    pub(super) fn new(hosts: usize, purge_after: Duration) -> Self {
        Self(Rc::new(RefCell::new(CatalogsState {
            purge_after,
            hosts: (0..hosts).map(|_| HostState::default()).collect(),
            left: BTreeMap::new(),
            observed: BTreeMap::new(),
        })))
    }

    /// Adds all hosts with the same configuration.
    pub(super) fn add_hosts(&self, mut simulation: Simulation, config: &Config) -> Simulation {
        let hosts = self.0.borrow().hosts.len();
        for host in 0..hosts {
            let catalogs = self.clone();
            let config = config.clone();
            simulation = simulation.service_with(
                &name(host),
                move |builder| builder.with_discovery(config.clone()),
                move |network| catalogs.clone().run_host(host, network),
            );
        }
        simulation
    }

    /// Runs the application of `host`, which waits for an instruction to leave.
    async fn run_host(self, host: usize, network: Network) -> AppResult {
        let leave = Rc::new(Notify::new());
        let node = NodeHandle {
            catalog: network.discovery().catalog_watch(),
            leave: leave.clone(),
        };
        let present = HostState {
            node: Some(node),
            ..HostState::default()
        };
        self.0.borrow_mut().hosts[host] = present;
        let listed = RegistrationGuard {
            catalogs: self.clone(),
            host,
        };
        leave.notified().await;
        let incarnation = *network.discovery().me().incarnation();
        network.shutdown().await;
        drop(listed);
        self.0.borrow_mut().hosts[host].has_left = Some(incarnation);
        Ok(())
    }

    /// Instructs `host` to leave. Returns `false` if its node is not running.
    pub(super) fn leave(&self, host: usize) -> bool {
        let host = &mut self.0.borrow_mut().hosts[host];
        let Some(node) = &host.node else {
            return false;
        };
        node.leave.notify_one();
        host.leaving = true;
        true
    }

    /// Returns the catalogs of the live hosts.
    fn live(&self) -> Vec<(usize, Catalog)> {
        let state = self.0.borrow();
        let numbered = state.hosts.iter().enumerate();
        let live = numbered.filter(|(_, host)| !host.leaving);
        live.filter_map(|(number, host)| Some((number, host.node.as_ref()?.catalog.current())))
            .collect()
    }

    /// Checks that no host is in the middle of starting or leaving.
    fn all_settled(&self, control: &Control) -> Result<(), String> {
        let state = self.0.borrow();
        for (number, host) in state.hosts.iter().enumerate() {
            let name = name(number);
            if host.leaving && host.node.is_some() {
                return Err(format!("{name} is still leaving"));
            }
            if control.is_up(&name) && !control.has_finished(&name) && host.node.is_none() {
                return Err(format!("{name} has just started"));
            }
        }
        Ok(())
    }

    /// Returns the number of live hosts.
    pub(super) fn live_count(&self) -> usize {
        self.live().len()
    }

    /// Checks that every catalog lists exactly the live hosts, each with its current incarnation.
    pub(super) fn check_converged(&self, control: &Control) -> Result<(), String> {
        self.all_settled(control)?;
        let live = self.live();
        let mut expected: Vec<(PeerId, Incarnation)> = live
            .iter()
            .filter_map(|(_, catalog)| catalog.local())
            .map(|own| (*own.id(), *own.incarnation()))
            .collect();
        expected.sort_unstable();
        for (host, catalog) in &live {
            let known = catalog
                .iter()
                .map(|entry| (*entry.id(), *entry.incarnation()));
            let known: Vec<_> = known.collect();
            if known != expected {
                let missing = expected.iter().filter(|peer| !known.contains(peer)).count();
                let surplus = known.iter().filter(|peer| !expected.contains(peer)).count();
                let host = name(*host);
                return Err(format!(
                    "{host} is missing {missing} of {} live hosts and has {surplus} stale entries",
                    expected.len()
                ));
            }
        }
        Ok(())
    }

    /// Checks that no departed peer has reappeared in a catalog from which it was removed.
    pub(super) fn check_departures(
        &self,
        control: &Control,
        findings: &Findings,
    ) -> Result<(), String> {
        let now = control.elapsed();
        let live = self.live();
        let running: Vec<Incarnation> = live
            .iter()
            .filter_map(|(_, catalog)| own_incarnation(catalog))
            .collect();
        let mut state = self.0.borrow_mut();
        let CatalogsState {
            purge_after,
            hosts,
            left,
            observed,
        } = &mut *state;
        let leavers = hosts.iter_mut().filter_map(|host| host.has_left.take());
        left.extend(leavers.map(|incarnation| (incarnation, now)));
        for (host, catalog) in &live {
            let Some(observer) = own_incarnation(catalog) else {
                continue;
            };
            for entry in catalog.peers() {
                let incarnation = *entry.incarnation();
                let present = ObservedEntry {
                    incarnation,
                    created_at: entry.updated_at(),
                    removal: Removal::No,
                };
                let before = observed.insert((observer, *entry.id()), present);
                // A node remembers a departure for twice `purge_after`. An earlier entry can
                // outlive that after a long transit, because its age excludes the time in transit.
                let is_remembered = |before: &ObservedEntry| {
                    (EPOCH + now).since(before.created_at) + CLOCK_SKEW_MAX < 2 * *purge_after
                };
                match before.filter(|before| before.incarnation == incarnation) {
                    Some(before)
                        if before.removal == Removal::Departed && is_remembered(&before) =>
                    {
                        let host = name(*host);
                        let id = entry.id();
                        return Err(format!(
                            "{host} rediscovered {id} after receiving its departure"
                        ));
                    }
                    Some(before) if before.removal == Removal::Purged => {
                        findings.reach(REDISCOVERED);
                    }
                    Some(_) | None => {}
                }
            }
            let of_observer = (observer, PeerId::from_bytes([0; 32]))
                ..=(observer, PeerId::from_bytes([0xff; 32]));
            for ((_, peer), observed) in observed.range_mut(of_observer) {
                if observed.removal != Removal::No || catalog.get(peer).is_some() {
                    continue;
                }
                let age = (EPOCH + now).since(observed.created_at);
                observed.removal = if age + CLOCK_SKEW_MAX < *purge_after {
                    Removal::Departed
                } else {
                    Removal::Purged
                };
                match left.get(&observed.incarnation) {
                    Some(left) if now - *left > DEPARTURE_PROPAGATION_TIME => {
                        findings.reach(LEARNT_LATE);
                    }
                    None if running.contains(&observed.incarnation) => {
                        findings.reach(LIVE_PEER_PURGED);
                    }
                    Some(_) | None => {}
                }
            }
        }
        Ok(())
    }
}

fn own_incarnation(catalog: &Catalog) -> Option<Incarnation> {
    catalog.local().map(|own| *own.incarnation())
}
