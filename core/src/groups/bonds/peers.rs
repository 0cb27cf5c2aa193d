//! Detects catalog changes that affect the groups of peers.

use std::collections::BTreeSet;

use smalti_base::id::{GroupId, PeerId};
use smalti_discovery::{Catalog, PeerEntry};

/// Returns the peers whose catalog entries have changed since `earlier`, each with its current
/// groups. A peer is included only if it is in a group now or was in one before. A departed peer
/// has no groups. Only the changed entries are read.
pub(in crate::groups) fn changes(
    earlier: &Catalog,
    now: &Catalog,
) -> Vec<(PeerId, BTreeSet<GroupId>)> {
    let mut changes = Vec::new();
    for peer in now.touched_since(earlier) {
        let before = earlier.get(&peer);
        let after = now.get(&peer);
        let in_groups = |entry: Option<&PeerEntry>| entry.is_some_and(|e| !e.groups().is_empty());
        let is_unchanged = match (before, after) {
            (Some(before), Some(after)) => after.has_same_content(before),
            (before, after) => before.is_none() && after.is_none(),
        };
        if !is_unchanged && (in_groups(before) || in_groups(after)) {
            let groups = after.map(|entry| entry.groups().keys().copied().collect());
            changes.push((peer, groups.unwrap_or_default()));
        }
    }
    changes
}

/// Returns the groups in which the catalog lists `peer` as a leaf.
pub(in crate::groups) fn leaf_in(catalog: &Catalog, peer: &PeerId) -> BTreeSet<GroupId> {
    let groups = catalog.get(peer).into_iter().flat_map(PeerEntry::groups);
    let groups = groups.filter(|(_, info)| info.is_leaf);
    groups.map(|(group, _)| *group).collect()
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand_chacha::ChaCha8Rng;
    use smalti_base::Machine;
    use smalti_base::id::{Incarnation, NetworkId, SecretKey, Tag};
    use smalti_base::time::{Duration, Instant, WallTime};
    use smalti_discovery::{
        Command, Config, Discovery, GroupInfo, Identity, Input, LocalChange, RequestId, Selection,
    };

    use super::*;

    /// The discovery state machine of a node.
    struct TestPeer {
        machine: Discovery,
        now: Instant,
    }

    impl TestPeer {
        fn new(name: &str) -> Self {
            let identity = Identity {
                network: NetworkId::from("test"),
                secret_key: SecretKey::from(name),
                name: None,
                incarnation: Incarnation::from_bytes([9; 16]),
                addresses: vec![([10, 0, 0, 9], 9).into()],
                wall: WallTime::from_micros(1),
            };
            let now = Instant::from_nanos(1);
            let rng = ChaCha8Rng::seed_from_u64(1);
            let machine = Discovery::new(now, identity, Config::default(), rng);
            Self { machine, now }
        }

        fn run_command(&mut self, command: Command) {
            let request = RequestId(1);
            let input = Input::Request { request, command };
            self.machine.handle(self.now, input);
            while self.machine.poll_output().is_some() {}
        }

        fn changes(&mut self, change: LocalChange) {
            self.run_command(Command::Local(change));
        }

        /// Receives the catalog entry of `peer`.
        fn receive_entry(&mut self, peer: &Self) {
            let entry = peer.machine.local().clone();
            self.run_command(Command::Feed(entry));
        }

        fn id(&self) -> PeerId {
            *self.machine.local().id()
        }
    }

    fn set(name: &str) -> LocalChange {
        let info = GroupInfo {
            generation: None,
            is_leaf: false,
        };
        LocalChange::SetGroup(GroupId::from(name), info)
    }

    /// Tracks the changes of a node's catalog, like a catalog watch.
    struct CatalogDiffer(Catalog);

    impl CatalogDiffer {
        fn changes(&mut self, node: &TestPeer) -> Vec<(PeerId, Vec<GroupId>)> {
            let now = node.machine.catalog().clone();
            let changes = changes(&self.0, &now).into_iter();
            let changes = changes.map(|(peer, groups)| (peer, groups.into_iter().collect()));
            self.0 = now;
            changes.collect()
        }
    }

    #[test]
    fn each_change_of_a_group_member_is_reported_once() {
        let mut node = TestPeer::new("node");
        let mut peer = TestPeer::new("peer");
        let mut watch = CatalogDiffer(Catalog::default());
        let id = peer.id();
        let group = GroupId::from("g");
        peer.changes(set("g"));
        node.receive_entry(&peer);
        assert_eq!(watch.changes(&node), [(id, vec![group])]);
        assert_eq!(watch.changes(&node), []);

        // Any change of the entry may allow a bond that was previously refused.
        peer.changes(LocalChange::AddTags(vec![Tag::from("t")]));
        node.receive_entry(&peer);
        assert_eq!(watch.changes(&node), [(id, vec![group])]);

        peer.changes(LocalChange::RemoveGroup(group));
        node.receive_entry(&peer);
        assert_eq!(watch.changes(&node), [(id, vec![])]);
        peer.changes(LocalChange::RemoveTags(vec![Tag::from("t")]));
        node.receive_entry(&peer);
        assert_eq!(watch.changes(&node), [], "the peer is in no group");
    }

    #[test]
    fn member_selection_reads_only_changed_entries() {
        let mut node = TestPeer::new("node");
        node.changes(set("g"));
        let mut peers: Vec<TestPeer> = (0..40)
            .map(|number| TestPeer::new(&format!("peer {number}")))
            .collect();
        let is_member = |entry: &PeerEntry| !entry.groups().is_empty();
        let mut members = Selection::default();
        for step in 0..160 {
            let peer = &mut peers[step % 40];
            match step % 3 {
                0 => peer.changes(LocalChange::RemoveGroup(GroupId::from("g"))),
                1 if step >= 120 => peer.run_command(Command::Leave),
                _ => peer.changes(set("g")),
            }
            node.receive_entry(peer);
            let catalog = node.machine.catalog();
            members.update(catalog, |entry| {
                assert_eq!(*entry.id(), peer.id(), "no other entry has changed");
                is_member(entry)
            });
            assert!(
                members
                    .peers()
                    .eq(catalog.peers().filter(|entry| is_member(entry)))
            );
        }
        assert_eq!(members.peers().count(), 13);
    }

    #[test]
    fn refreshed_entry_is_not_a_change() {
        let mut node = TestPeer::new("node");
        let mut peer = TestPeer::new("peer");
        peer.changes(set("g"));
        node.receive_entry(&peer);
        let mut watch = CatalogDiffer(node.machine.catalog().clone());
        let before = peer.machine.local().version();
        peer.now += Duration::from_secs(60);
        peer.machine.handle_timeout(peer.now);
        assert_ne!(peer.machine.local().version(), before);
        node.now = peer.now;
        node.receive_entry(&peer);
        assert_eq!(
            node.machine
                .catalog()
                .get(&peer.id())
                .map(PeerEntry::version),
            Some(peer.machine.local().version())
        );
        assert_eq!(watch.changes(&node), []);
    }

    #[test]
    fn departed_peer_is_in_no_group() {
        let mut node = TestPeer::new("node");
        let mut peer = TestPeer::new("peer");
        peer.changes(set("g"));
        node.receive_entry(&peer);
        let mut watch = CatalogDiffer(node.machine.catalog().clone());
        peer.run_command(Command::Leave);
        node.receive_entry(&peer);
        assert_eq!(watch.changes(&node), [(peer.id(), vec![])]);
        assert_eq!(watch.changes(&node), []);
    }

    #[test]
    fn only_changed_peers_are_reported() {
        let mut node = TestPeer::new("node");
        let mut peers: Vec<_> = (0..300)
            .map(|i| TestPeer::new(&format!("peer {i}")))
            .collect();
        for peer in &mut peers {
            peer.changes(set("g"));
            node.receive_entry(peer);
        }
        let mut watch = CatalogDiffer(Catalog::default());
        assert_eq!(watch.changes(&node).len(), peers.len());
        for peer in [7, 150, 299] {
            peers[peer].changes(set("h"));
            node.receive_entry(&peers[peer]);
        }
        let mut expected = [7, 150, 299].map(|peer| peers[peer].id());
        expected.sort();
        let changed: Vec<_> = watch.changes(&node).iter().map(|(peer, _)| *peer).collect();
        assert_eq!(changed, expected);
    }
}
