//! A limit on the resources that peers can hold. At the limit, old reservations are evicted to make
//! room for new ones.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};

use smalti_base::sync::IgnorePoison;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Limits the cost of the reservations of each owner, and of all owners together.
///
/// A reservation always succeeds. If it exceeds the limit of its owner, the oldest reservations of
/// that owner are evicted. If it exceeds the total limit, the owner with the highest cost loses its
/// oldest reservations. An attacker therefore mostly evicts its own reservations, and cannot lock
/// others out by filling the budget first.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct Budget<K>(Arc<Mutex<BudgetState<K>>>);

#[derive(Debug)]
struct BudgetState<K> {
    owner_max: usize,
    total_max: usize,
    total: usize,
    owners: BTreeMap<K, Owner>,
    next_id: u64,
}

#[derive(Debug, Default)]
struct Owner {
    cost: usize,
    /// The cost and the eviction signal of each reservation, oldest first.
    reservations: BTreeMap<u64, (usize, CancellationToken)>,
}

/// A part of a [`Budget`]. Dropping it returns its cost.
#[derive(Debug)]
#[doc(hidden)]
pub struct Reservation<K: Copy + Ord> {
    budget: Budget<K>,
    owner: K,
    id: u64,
    evicted: CancellationToken,
}

impl<K: Copy + Ord> Budget<K> {
    /// Creates a budget with a limit for each owner and a total limit.
    #[must_use]
    pub fn new(owner_max: usize, total_max: usize) -> Self {
        Self(Arc::new(Mutex::new(BudgetState {
            owner_max,
            total_max,
            total: 0,
            owners: BTreeMap::new(),
            next_id: 0,
        })))
    }

    /// Reserves `cost` for `owner`, and evicts older reservations if necessary.
    #[must_use]
    pub fn reserve(&self, owner: K, cost: usize) -> Reservation<K> {
        let evicted = CancellationToken::new();
        let mut state = self.0.lock().ignore_poison();
        let id = state.next_id;
        state.next_id += 1;
        let reservations = &mut state.owners.entry(owner).or_default().reservations;
        reservations.insert(id, (0, evicted.clone()));
        state.set_cost(owner, id, cost);
        Reservation {
            budget: self.clone(),
            owner,
            id,
            evicted,
        }
    }
}

impl<K: Copy + Ord> BudgetState<K> {
    fn set_cost(&mut self, key: K, id: u64, cost: usize) {
        let Some(owner) = self.owners.get_mut(&key) else {
            return;
        };
        let Some((reserved, _)) = owner.reservations.get_mut(&id) else {
            return;
        };
        let before = std::mem::replace(reserved, cost);
        owner.cost = owner.cost - before + cost;
        self.total = self.total - before + cost;
        while let Some((key, id)) = self.victim(key) {
            if let Some(evicted) = self.remove(key, id) {
                evicted.cancel();
            }
        }
    }

    /// Returns the next reservation to evict after the cost of `grown` has increased.
    fn victim(&self, grown: K) -> Option<(K, u64)> {
        let own = self.owners.get_key_value(&grown);
        let (key, owner) = match own.filter(|(_, owner)| owner.cost > self.owner_max) {
            Some(own) => own,
            None if self.total > self.total_max => {
                let rank = |owner: &Owner| (owner.cost, owner.oldest().map(std::cmp::Reverse));
                self.owners.iter().max_by_key(|(_, owner)| rank(owner))?
            }
            None => return None,
        };
        Some((*key, owner.oldest()?))
    }

    fn remove(&mut self, key: K, id: u64) -> Option<CancellationToken> {
        let owner = self.owners.get_mut(&key)?;
        let (cost, evicted) = owner.reservations.remove(&id)?;
        owner.cost -= cost;
        self.total -= cost;
        if owner.reservations.is_empty() {
            self.owners.remove(&key);
        }
        Some(evicted)
    }
}

impl Owner {
    fn oldest(&self) -> Option<u64> {
        self.reservations.keys().next().copied()
    }
}

impl<K: Copy + Ord> Reservation<K> {
    /// Changes the cost, unless the reservation was evicted.
    pub fn set_cost(&self, cost: usize) {
        let mut state = self.budget.0.lock().ignore_poison();
        state.set_cost(self.owner, self.id, cost);
    }

    /// Completes when the reservation is evicted. The holder must then free its resources.
    pub fn evicted(&self) -> WaitForCancellationFutureOwned {
        self.evicted.clone().cancelled_owned()
    }
}

impl<K: Copy + Ord> Drop for Reservation<K> {
    fn drop(&mut self) {
        let mut state = self.budget.0.lock().ignore_poison();
        state.remove(self.owner, self.id);
    }
}

/// The origin of a connection: an IPv4 address, or the /64 prefix that one IPv6 host controls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[doc(hidden)]
pub struct SourceIp(IpAddr);

impl SourceIp {
    /// The maximum number of connections from one source in each stage of their admission.
    pub const PENDING_MAX: usize = 128;
    /// The maximum number of connections from all sources in each stage of their admission.
    pub const ALL_PENDING_MAX: usize = 512;
}

impl From<SocketAddr> for SourceIp {
    fn from(address: SocketAddr) -> Self {
        Self(match address.ip().to_canonical() {
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
            ip @ IpAddr::V4(_) => ip,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evicted(reservations: &[Reservation<char>]) -> Vec<usize> {
        let all = reservations.iter().enumerate();
        let evicted = all.filter(|(_, it)| it.evicted.is_cancelled());
        evicted.map(|(index, _)| index).collect()
    }

    #[test]
    fn an_owner_above_its_limit_loses_its_oldest_reservations() {
        let budget = Budget::new(3, 100);
        let held = ['a', 'b', 'b', 'b', 'b', 'b'].map(|owner| budget.reserve(owner, 1));
        assert_eq!(evicted(&held), [1, 2]);
        held[5].set_cost(2);
        assert_eq!(evicted(&held), [1, 2, 3]);
    }

    #[test]
    fn a_full_budget_evicts_from_the_largest_owner_and_then_the_oldest() {
        let budget = Budget::new(3, 3);
        let held = ['a', 'b', 'b', 'c', 'd'].map(|owner| budget.reserve(owner, 1));
        assert_eq!(evicted(&held), [0, 1]);
        let budget = Budget::new(3, 3);
        let held = ['a', 'b', 'b', 'c'].map(|owner| budget.reserve(owner, 1));
        assert_eq!(evicted(&held), [1]);
    }

    #[test]
    fn dropped_reservations_leave_nothing_behind() {
        let budget = Budget::new(2, 2);
        drop(['a', 'a', 'a', 'b'].map(|owner| budget.reserve(owner, 1)));
        let state = budget.0.lock().unwrap();
        assert!(state.total == 0 && state.owners.is_empty());
    }

    #[test]
    fn one_ipv6_prefix_is_one_source() {
        let source = |text: &str| SourceIp::from(text.parse::<SocketAddr>().unwrap());
        assert_eq!(source("[2001:db8::1]:1"), source("[2001:db8::ff:2]:2"));
        assert_ne!(source("[2001:db8::1]:1"), source("[2001:db8:0:1::1]:1"));
        assert_eq!(source("[::ffff:10.0.0.1]:1"), source("10.0.0.1:2"));
        assert_ne!(source("[::ffff:10.0.0.1]:1"), source("[::ffff:10.0.0.2]:1"));
    }
}
