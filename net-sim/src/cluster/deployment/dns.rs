//! The DNS server of a run, and the caches of the replicas.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use crate::NodeIndex;
use crate::cluster::state::{BootId, RunState};
use crate::time::SimTime;

/// The maximum time for which a process caches an empty answer.
const NEGATIVE_TTL: Duration = Duration::from_secs(5);

/// A cached answer.
pub(super) struct Answer {
    expires: SimTime,
    addresses: Vec<IpAddr>,
}

/// Resolves `name` for a host. Only replicas have a cache.
pub(in crate::cluster) fn resolve(state: &mut RunState, boot: BootId, name: &str) -> Vec<IpAddr> {
    let now = state.sim_time(boot);
    let cached = cache_of(state, boot.node).and_then(|cache| cache.get(name));
    if let Some(answer) = cached.filter(|answer| now < answer.expires) {
        return answer.addresses.clone();
    }
    let mut addresses = look_up(state, name);
    if addresses.len() > 1 {
        let [random, ..] = state.next_seed(boot, "DNS order");
        let rotation = usize::from(random) % addresses.len();
        addresses.rotate_left(rotation);
        // Resolvers put the address of the local host first (RFC 6724, rule 9).
        let own = state.addresses.address_of(boot.node);
        addresses.sort_by_key(|address| *address != own);
    }
    if let Some(replica) = &state.host(boot.node).replica {
        let ttl = if addresses.is_empty() && !replica.settings.shares_dns_cache {
            replica.settings.dns_cache.min(NEGATIVE_TTL)
        } else {
            replica.settings.dns_cache
        };
        let answer = Answer {
            expires: now + ttl,
            addresses: addresses.clone(),
        };
        let cache = cache_of(state, boot.node).expect("a replica has a cache");
        cache.insert(name.to_owned(), answer);
    }
    addresses
}

fn cache_of(state: &mut RunState, node: NodeIndex) -> Option<&mut BTreeMap<String, Answer>> {
    let settings = state.host(node).replica.as_ref()?.settings.clone();
    Some(if settings.shares_dns_cache {
        &mut state.fleets.get_mut(&settings.name)?.dns_cache
    } else {
        &mut state.replica_mut(node).process.dns_cache
    })
}

fn look_up(state: &RunState, name: &str) -> Vec<IpAddr> {
    // There is no search list, so an absolute name equals the relative one.
    let name = name.strip_suffix('.').unwrap_or(name);
    let named = state.named(name);
    let is_listed = |node: &NodeIndex| match &state.host(*node).replica {
        None => named == Some(*node),
        Some(replica) => {
            (named == Some(*node) || *replica.settings.name == *name)
                && replica.is_published
                && !(replica.settings.publishes_only_ready && state.not_ready(*node).is_some())
        }
    };
    let hosts = (0..).map(NodeIndex).take(state.hosts.len());
    let listed = hosts.filter(is_listed);
    listed
        .map(|node| state.addresses.address_of(node))
        .collect()
}
