//! Node names, and the process-wide table in which [`PeerId::short`] looks them up.
//!
//! The table is global because `Display` and `Debug` implementations have no access to a node.
//! Names affect only human-readable output. The simulator records no names, so that the output of a
//! run does not depend on other runs in the same process.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use super::{PeerId, hex};
use crate::sync::IgnorePoison;
use crate::time::WallTime;

/// The maximum length of a node name in bytes.
const NAME_LEN_MAX: usize = 128;

/// The capacity of the table. A name is retained after its node has left, because logs mention
/// failed voters.
const NODES_MAX: usize = 16_384;

static TABLE: Mutex<NameTable> = Mutex::new(NameTable::new());

/// Returns whether `name` is a valid node name. Valid names are safe to print in a terminal, in
/// HTML and in a metric label.
#[must_use]
pub fn is_valid_node_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:/".contains(&byte);
    (1..=NAME_LEN_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

/// Records the name that [`PeerId::short`] returns for `peer` in this process. An invalid name is
/// ignored.
pub fn record_node_name(peer: PeerId, name: &str, started_at: WallTime) {
    TABLE.lock().ignore_poison().insert(peer, name, started_at);
}

pub(super) fn label(peer: &PeerId) -> Option<String> {
    TABLE.lock().ignore_poison().label(peer)
}

struct NameTable {
    names: BTreeMap<PeerId, Arc<str>>,
    /// For each name, the node that started last.
    holders: BTreeMap<Arc<str>, (WallTime, PeerId)>,
    /// The keys of `names`, oldest first.
    order: VecDeque<PeerId>,
}

impl NameTable {
    const fn new() -> Self {
        Self {
            names: BTreeMap::new(),
            holders: BTreeMap::new(),
            order: VecDeque::new(),
        }
    }

    fn insert(&mut self, peer: PeerId, name: &str, started_at: WallTime) {
        if !is_valid_node_name(name) {
            return;
        }
        if !self.remove(&peer) {
            self.order.push_back(peer);
        }
        let name = Arc::<str>::from(name);
        self.names.insert(peer, name.clone());
        let holder = self.holders.entry(name).or_insert((started_at, peer));
        *holder = (*holder).max((started_at, peer));
        if self.order.len() > NODES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.remove(&oldest);
        }
    }

    /// Removes the name of `peer`, and returns whether it had one.
    fn remove(&mut self, peer: &PeerId) -> bool {
        let Some(name) = self.names.remove(peer) else {
            return false;
        };
        if self.is_holder(peer, &name) {
            self.holders.remove(&name);
        }
        true
    }

    fn is_holder(&self, peer: &PeerId, name: &str) -> bool {
        self.holders.get(name).is_some_and(|it| it.1 == *peer)
    }

    /// Returns the name of `peer`. If a newer node has the same name, the id is appended, so that
    /// two nodes never have the same label.
    fn label(&self, peer: &PeerId) -> Option<String> {
        let name = self.names.get(peer)?;
        Some(if self.is_holder(peer, name) {
            name.to_string()
        } else {
            format!("{name}#{}", hex::encode(&peer.as_bytes()[..5]))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_that_started_last_has_the_plain_name() {
        let [old, new, other] = [1, 2, 3].map(|byte| PeerId::from_bytes([byte; 32]));
        let mut table = NameTable::new();
        table.insert(new, "shop-0", WallTime::from_micros(2));
        table.insert(old, "shop-0", WallTime::from_micros(1));
        table.insert(other, "\u{1b}[2J", WallTime::from_micros(3));
        assert_eq!(table.label(&new).as_deref(), Some("shop-0"));
        assert_eq!(table.label(&old).as_deref(), Some("shop-0#0101010101"));
        assert_eq!(table.label(&other), None);
    }

    #[test]
    fn the_table_is_bounded() {
        let mut table = NameTable::new();
        for number in 0..NODES_MAX + 10 {
            let mut bytes = [0; 32];
            bytes[..size_of::<usize>()].copy_from_slice(&number.to_le_bytes());
            for name in [format!("a{number}"), format!("b{number}")] {
                table.insert(PeerId::from_bytes(bytes), &name, WallTime::default());
            }
        }
        let sizes = [table.names.len(), table.holders.len(), table.order.len()];
        assert_eq!(sizes, [NODES_MAX; 3]);
    }
}
