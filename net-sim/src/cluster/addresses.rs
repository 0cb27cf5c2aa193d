//! The IP addresses of hosts, which change when a host moves to another network.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use tokio::sync::Notify;

use crate::NodeIndex;

/// 192.168.0.1.
const FIRST_ADDRESS: u32 = 0xc0a8_0001;

/// The offset between two successive addresses of a host.
const NETWORK_STRIDE: u32 = 1 << 16;

/// Returns the initial address of a host. Addresses are assigned in the order in which hosts were
/// added.
pub(super) fn first_address_of(node: NodeIndex) -> IpAddr {
    IpAddr::V4(Ipv4Addr::from_bits(FIRST_ADDRESS + node.0))
}

/// The current address of each host.
#[derive(Default)]
pub(super) struct AddressTable {
    /// The number of times that each host has moved.
    moves: BTreeMap<NodeIndex, u32>,
    /// Notified when a host moves.
    pub(super) changed: Arc<Notify>,
}

impl AddressTable {
    /// Moves a host to another network.
    pub(super) fn relocate(&mut self, node: NodeIndex) {
        *self.moves.entry(node).or_default() += 1;
        self.changed.notify_waiters();
    }

    fn moves_of(&self, node: NodeIndex) -> u32 {
        self.moves.get(&node).copied().unwrap_or_default()
    }

    /// Returns the current address of a host.
    pub(super) fn address_of(&self, node: NodeIndex) -> IpAddr {
        let moved = NETWORK_STRIDE.wrapping_mul(self.moves_of(node));
        IpAddr::V4(Ipv4Addr::from_bits(
            (FIRST_ADDRESS + node.0).wrapping_add(moved),
        ))
    }

    /// Returns the host that currently has `address`, among the first `hosts` hosts.
    pub(super) fn host_at(&self, address: IpAddr, hosts: usize) -> Option<NodeIndex> {
        let IpAddr::V4(address) = address else {
            return None;
        };
        let offset = address.to_bits().checked_sub(FIRST_ADDRESS)?;
        let node = NodeIndex(offset % NETWORK_STRIDE);
        let is_current =
            (node.0 as usize) < hosts && self.moves_of(node) == offset / NETWORK_STRIDE;
        is_current.then_some(node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_found_only_at_its_current_address() {
        let mut table = AddressTable::default();
        let one = NodeIndex(0);
        let two = NodeIndex(1);
        let before = table.address_of(one);
        assert_eq!(before, first_address_of(one));
        assert_eq!(table.host_at(before, 2), Some(one));
        table.relocate(one);
        let after = table.address_of(one);
        assert_eq!(table.host_at(before, 2), None);
        assert_eq!(table.host_at(after, 2), Some(one));
        assert_eq!(table.host_at(table.address_of(two), 2), Some(two));
        assert_eq!(table.host_at(table.address_of(two), 1), None);
    }
}
