//! The seats of a node without a bootstrap list.
//!
//! The seats move towards the oldest reachable nodes, but only in steps after which the old and the
//! new quorums intersect. A node that is merely unreachable therefore never loses its seat to a
//! minority.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::LINK_TIMEOUT;
use super::directory::Directory;
use super::io::Config;
use super::links::{RETRY, RegistrarLinks};

/// The number of seats in a network that has enough nodes.
const SEAT_COUNT: usize = 3;
/// A node counts as unreachable once its link has been down for this long.
const SILENCE: Duration = Duration::from_secs(3);
/// The maximum number of ranked nodes that are dialled. A crashed node stays in the catalog for
/// minutes. The limit applies to the local node too. Otherwise, each younger node would choose
/// itself if all of the oldest nodes have crashed.
const DIALLED_MAX: usize = 32;

/// The node of a seat, whose catalog entry may have expired.
#[derive(Debug, Default)]
struct SeatHolder {
    name: Option<Arc<str>>,
    has_departed: bool,
}

/// A node's current knowledge of the others.
#[derive(Clone, Copy)]
pub(super) struct Surroundings<'a> {
    pub(super) now: Instant,
    pub(super) config: &'a Config,
    pub(super) links: &'a RegistrarLinks,
    pub(super) directory: &'a Directory,
}

impl Surroundings<'_> {
    pub(super) fn is_silent(&self, peer: &PeerId) -> bool {
        self.links.downtime(self.now, peer) >= SILENCE
    }

    /// Returns the oldest nodes that are not silent. Adds them and all older ones to `wanted`.
    fn oldest(&self, wanted: &mut BTreeSet<PeerId>) -> Vec<PeerId> {
        let ranked = self.directory.ranked().take(DIALLED_MAX);
        let dialled = ranked.inspect(|peer| wanted.extend([*peer]));
        let reachable = dialled.filter(|peer| !self.is_silent(peer));
        reachable.take(SEAT_COUNT).collect()
    }

    /// Returns the nodes that have the name of the silent `peer`, and may be its successors.
    fn namesakes(&self, peer: PeerId, holder: &SeatHolder) -> Vec<PeerId> {
        let since = self.links.down_since(&peer);
        let since = since.filter(|_| self.is_silent(&peer));
        let Some((name, last_contact)) = holder.name.as_deref().zip(since) else {
            return Vec::new();
        };
        // Safety: two processes that have run at the same time only share a name. The margin covers
        // a last message that was handled late.
        let is_later = |appeared: Instant| {
            last_contact.since(appeared) < LINK_TIMEOUT || mutant!(self.config, SharedNameEndsSeat)
        };
        let holders = self.directory.holders_of(name);
        let later = holders.filter(|(other, appeared)| *other != peer && is_later(*appeared));
        later.map(|(other, _)| other).collect()
    }

    /// Returns whether `peer` belongs to a network that exists without this node. It then holds a
    /// seat itself, or has one that this node cannot ask.
    fn is_established(&self, peer: &PeerId) -> bool {
        let is_proof =
            |seat| seat == *peer || (seat != self.config.local && !self.links.answers(&seat));
        let status = self.links.status(peer);
        status.is_some_and(|it| it.list.peers().any(is_proof))
    }

    /// Returns whether the connected registrars include a quorum of `seats`.
    fn has_quorum(&self, seats: &BTreeSet<PeerId>) -> bool {
        let mut agreeing = self.links.connected().collect();
        self.links
            .retain_backed(&mut agreeing, |list, it| list.has_quorum(it, false));
        2 * seats.intersection(&agreeing).count() > seats.len()
    }
}

#[derive(Debug, Default)]
pub(super) struct Seats {
    holders: BTreeMap<PeerId, SeatHolder>,
    /// Whether the node has had a seat since its start.
    has_begun: bool,
    /// The registrars whose tables the node needs before it moves, and whether each has arrived.
    tables: BTreeMap<PeerId, bool>,
}

impl Seats {
    /// Returns the seats of a node that continues from its bootstrap peer.
    pub(super) fn starting_with(peer: PeerId, directory: &Directory) -> Self {
        let mut seats = Self::default();
        seats.replace([peer], directory);
        seats
    }

    /// Returns the seats of an earlier run, each with the name of its node.
    pub(super) fn restored(seats: impl Iterator<Item = (PeerId, Option<Arc<str>>)>) -> Self {
        let holder = |name| SeatHolder {
            name,
            has_departed: false,
        };
        let holders = BTreeMap::from_iter(seats.map(|(peer, name)| (peer, holder(name))));
        Self {
            has_begun: !holders.is_empty(),
            holders,
            tables: BTreeMap::new(),
        }
    }

    pub(super) fn peers(&self) -> impl Iterator<Item = PeerId> {
        self.holders.keys().copied()
    }

    /// Returns whether there are seats, and the node neither holds one nor reads tables to take
    /// one.
    pub(super) fn excludes(&self, local: &PeerId) -> bool {
        !self.holders.is_empty() && !self.holders.contains_key(local) && self.tables.is_empty()
    }

    pub(super) fn name_of(&self, peer: &PeerId) -> Option<&str> {
        self.holders.get(peer)?.name.as_deref()
    }

    /// Returns the registrars whose tables the node waits for.
    pub(super) fn missing_tables(&self) -> impl Iterator<Item = PeerId> {
        let missing = self.tables.iter().filter(|(_, has_arrived)| !**has_arrived);
        missing.map(|(peer, _)| *peer)
    }

    pub(super) fn table_received(&mut self, peer: PeerId) {
        self.tables.entry(peer).and_modify(|it| *it = true);
    }

    pub(super) fn departed(&mut self, peer: PeerId) {
        let holder = self.holders.entry(peer);
        holder.and_modify(|it| it.has_departed = true);
    }

    /// Takes the steps that are safe now, and returns the registrars that the next ones depend on.
    pub(super) fn update(&mut self, around: Surroundings<'_>) -> BTreeSet<PeerId> {
        let mut wanted = BTreeSet::new();
        let oldest = around.oldest(&mut wanted);
        self.remove_ended(around, &mut wanted);
        self.remove_unreachable(around);
        let tables = std::mem::take(&mut self.tables);
        if self.holders.is_empty() {
            let first = self.first_seat(around, &oldest, &mut wanted);
            self.replace(first, around.directory);
        }
        if !self.holders.is_empty() && around.directory.has_searched {
            self.move_towards(around, &oldest, &tables, &mut wanted);
        }
        wanted
    }

    fn replace(&mut self, peers: impl IntoIterator<Item = PeerId>, directory: &Directory) {
        let holder = |peer| SeatHolder {
            name: directory.get(&peer).and_then(|it| it.name.clone()),
            has_departed: false,
        };
        self.holders = peers.into_iter().map(|it| (it, holder(it))).collect();
        self.has_begun |= !self.holders.is_empty();
    }

    /// Removes the seats whose nodes have departed or have a successor.
    fn remove_ended(&mut self, around: Surroundings<'_>, wanted: &mut BTreeSet<PeerId>) {
        self.holders.retain(|peer, holder| {
            if let Some(entry) = around.directory.get(peer) {
                holder.name.clone_from(&entry.name);
                holder.has_departed = false;
            }
            // Only a running namesake is a successor, because the catalog also lists predecessors.
            let namesakes = around.namesakes(*peer, holder);
            wanted.extend(&namesakes);
            let has_ended = holder.has_departed
                || namesakes.iter().any(|it| around.links.answers(it))
                // Safety: a silent node may be partitioned, and serve the other side.
                || (around.is_silent(peer) && mutant!(around.config, SilentSeatEnds));
            !has_ended || around.links.answers(peer)
        });
    }

    /// Removes one unreachable seat of three. The other two were a quorum, and now must both agree.
    fn remove_unreachable(&mut self, around: Surroundings<'_>) {
        let answering = self.peers().filter(|it| around.links.answers(it)).count();
        if self.holders.len() == SEAT_COUNT && answering == SEAT_COUNT - 1 {
            self.holders.retain(|peer, _| !around.is_silent(peer));
        }
    }

    /// Returns the only seat of a node that has none, once that is known.
    fn first_seat(
        &self,
        around: Surroundings<'_>,
        oldest: &[PeerId],
        wanted: &mut BTreeSet<PeerId>,
    ) -> Option<PeerId> {
        let first = oldest.first()?;
        let local = around.config.local;
        if *first != local {
            // A new node needs a seat soon, or a partition would leave it to choose itself. It does
            // not wait for its search, because the older node has no quorum until that has
            // searched.
            if around.links.answers(first) || self.has_begun {
                return around.links.answers(first).then_some(*first);
            }
            // Nor does it wait for crashed nodes to become silent, if an older node has seats.
            let ranked = around.directory.ranked().take(DIALLED_MAX);
            let older = Vec::from_iter(ranked.take_while(|it| *it != local));
            let is_late = |it| around.links.downtime(around.now, it) >= RETRY.nth(0);
            if older.iter().any(is_late) {
                wanted.extend(&older);
            }
            return older.into_iter().find(|it| around.is_established(it));
        }
        if !around.directory.has_searched {
            return None;
        }
        if self.has_begun || mutant!(around.config, NewNodeSeatsItself) {
            return Some(local);
        }
        // Safety: the others may have a network already, because this node's clock is behind, or
        // because they have not heard of this node yet. It starts one only if all have chosen it.
        let ranked = around.directory.ranked().take(DIALLED_MAX);
        let others = Vec::from_iter(ranked.filter(|it| *it != local));
        wanted.extend(&others);
        let has_chosen = |peer: &PeerId| {
            let status = around.links.status(peer);
            status.is_some_and(|it| !it.list.entries.is_empty()) || around.is_silent(peer)
        };
        let established = others.iter().copied().find(|it| around.is_established(it));
        established.or_else(|| others.iter().all(has_chosen).then_some(local))
    }

    fn move_towards(
        &mut self,
        around: Surroundings<'_>,
        oldest: &[PeerId],
        tables: &BTreeMap<PeerId, bool>,
        wanted: &mut BTreeSet<PeerId>,
    ) {
        let Surroundings { links, config, .. } = around;
        let size = if oldest.len() == SEAT_COUNT {
            SEAT_COUNT
        } else {
            1
        };
        let target = BTreeSet::from_iter(oldest.iter().copied().take(size));
        let seats = BTreeSet::from_iter(self.peers());
        let involved = links.listed_by(config.local, seats.union(&target).copied());
        wanted.extend(&involved);
        let has_quorum = around.has_quorum(&seats);
        // Safety: a majority is not enough. A seat that still lists an unreachable node could form
        // a quorum with that node, while this node forms another one with the new seats.
        let listed = links.listed_by(config.local, self.peers());
        let is_whole = listed.iter().all(|it| links.answers(it))
            || (mutant!(config, SeatsMoveWithMajority) && has_quorum);
        let may_move = match (has_quorum, around.has_quorum(&target)) {
            (true, false) => false,
            // The others have moved on while this node was unreachable.
            (false, true) => true,
            _ => is_whole,
        };
        // Safety: two seats never become one, because their nodes could choose different ones.
        let is_new = target != seats && target.len() >= seats.len();
        if !(may_move && is_new && target.iter().all(|it| links.answers(it))) {
            // A node that has missed the departure of its seats would wait forever. Another node
            // that has a quorum is safe as the only seat, because it counts only with that quorum.
            let mut others = oldest.iter().copied().filter(|it| *it != config.local);
            if !has_quorum && let Some(peer) = others.find(|it| around.has_quorum(&[*it].into())) {
                self.replace([peer], around.directory);
            }
            return;
        }
        // Safety: the table of a new seat must include the groups whose members are down.
        if target.contains(&config.local) && !mutant!(config, SeatTablesNotRead) {
            let others = involved.into_iter().filter(|it| *it != config.local);
            let sources = others.filter(|it| links.answers(it));
            let progress = sources.map(|it| (it, tables.get(&it) == Some(&true)));
            self.tables = progress.collect();
        }
        if self.missing_tables().next().is_none() {
            self.tables.clear();
            self.replace(target, around.directory);
        }
    }
}
