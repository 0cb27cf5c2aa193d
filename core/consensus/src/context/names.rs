//! Tracks which processes have held which node name, to find the successor of a failed member.
//!
//! An in-memory node usually restarts with a new key, so only its name links it to its predecessor.
//! Names are not unique, however. A process is therefore a successor only if no two holders of its
//! name have ever run at the same time.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};

use super::{Context, Liveness, RaftPeer};
use crate::ids::{LocalName, NodeName, ReportedName, ReportedVoter, SharedNames};

/// The maximum time between the start of a process and the handling of a delayed message from its
/// failed predecessor.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// With the default settings, the failure detector reports an unresponsive node within this time.
const DETECTION_MAX: Duration = Duration::from_millis(2_500);

/// The maximum number of disconnected non-voters whose names are remembered.
const DISCONNECTED_MAX: usize = 256;

/// The maximum number of names that are accepted from one hello.
const REPORTED_MAX: usize = 32;

/// The number of pauses of the local process that are remembered.
const PAUSES_MAX: usize = 16;

/// A process that has held a name.
#[derive(Clone, Copy, Debug)]
struct Holder {
    peer: PeerId,
    started_at: Instant,
    /// The last time at which it was certainly alive, before the current connection.
    last_contact: Instant,
}

impl Holder {
    fn is_local(&self) -> bool {
        self.last_contact == Instant::FAR_FUTURE
    }
}

/// The names of the peers that this member has met.
#[derive(Debug, Default)]
pub(crate) struct Names {
    /// The holders of each name, in the order in which they started.
    holders: BTreeMap<NodeName, Vec<Holder>>,
    of_peer: BTreeMap<PeerId, NodeName>,
    /// The latest periods in which the local process did not run.
    pauses: VecDeque<Range<Instant>>,
    /// The names that two processes have held at the same time, according to the applied log.
    shared: SharedNames,
}

impl Names {
    pub(crate) fn new(local: PeerId, name: Option<LocalName>) -> Self {
        let mut names = Self::default();
        if let Some(LocalName { name, since }) = name {
            names.insert(local, name, since, Instant::FAR_FUTURE);
        }
        names
    }

    /// Sets the names that the applied log marks as shared.
    pub(crate) fn set_shared(&mut self, shared: &SharedNames) {
        if self.shared != *shared {
            self.shared.clone_from(shared);
        }
    }

    /// Returns the name of a peer or of the local node.
    pub(crate) fn of(&self, peer: &PeerId) -> Option<NodeName> {
        self.of_peer.get(peer).copied()
    }

    /// Returns the earlier holders of the name of `peer`, unless that name is shared.
    pub(crate) fn predecessors(&self, peer: PeerId) -> impl Iterator<Item = PeerId> {
        let name = self.of(&peer).filter(|name| !self.shared.contains(name));
        let holders = name.and_then(|name| self.holders.get(&name));
        let peers = holders.into_iter().flatten().map(|it| it.peer);
        peers.take_while(move |it| *it != peer)
    }

    /// Records that `peer` has held `name` since `started_at`.
    pub(crate) fn insert(
        &mut self,
        peer: PeerId,
        name: NodeName,
        started_at: Instant,
        last_contact: Instant,
    ) {
        // Keep the earliest known start time, because network delay can only make a start look
        // later than it was.
        let known = self.remove(&peer).filter(|(known, _)| *known == name);
        let started_at = known.map_or(started_at, |(_, it)| it.started_at.min(started_at));
        let holders = self.holders.entry(name).or_default();
        // All starts before that of the local process saturate to the same instant. The last
        // contact then orders them, so that a failed holder does not appear to be a later one.
        let position = holders
            .partition_point(|it| (it.started_at, it.last_contact) <= (started_at, last_contact));
        let holder = Holder {
            peer,
            started_at,
            last_contact,
        };
        holders.insert(position, holder);
        self.of_peer.insert(peer, name);
    }

    /// Records the names of the voters and their last contact, as another member reports them.
    pub(crate) fn insert_reported(&mut self, now: Instant, voters: &[ReportedVoter]) {
        let named = voters
            .iter()
            .filter_map(|it| Some((it.member.peer, it.name?)));
        for (peer, voter) in named.take(REPORTED_MAX) {
            let alive_at = now - voter.silence;
            let mut holders = self.holders.get_mut(&voter.name).into_iter().flatten();
            if let Some(known) = holders.find(|it| it.peer == peer) {
                known.last_contact = known.last_contact.max(alive_at);
            } else if self.of(&peer).is_none() && self.of_peer.len() < DISCONNECTED_MAX {
                self.insert(peer, voter.name, now - voter.uptime, alive_at);
            }
        }
    }

    /// Records a period in which the local process did not run.
    pub(crate) fn record_pause(&mut self, pause: Range<Instant>) {
        if self.pauses.len() == PAUSES_MAX {
            self.pauses.pop_front();
        }
        self.pauses.push_back(pause);
    }

    /// Returns the time at which a peer was certainly alive, if this member noticed it at `time`.
    ///
    /// A resumed process handles the messages that have arrived during its pause, and its failure
    /// detector is as old as the pause. Both would make a failed peer appear to have outlived the
    /// start of its successor.
    fn before_pauses(&self, time: Instant) -> Instant {
        let newest_first = self.pauses.iter().rev();
        newest_first.fold(time, |time, pause| {
            if time <= pause.end + DELAY_MAX {
                time.min(pause.start)
            } else {
                time
            }
        })
    }

    fn remove(&mut self, peer: &PeerId) -> Option<(NodeName, Holder)> {
        let name = self.of_peer.remove(peer)?;
        let holders = self.holders.get_mut(&name)?;
        let holder = holders.remove(holders.iter().position(|it| it.peer == *peer)?);
        if holders.is_empty() {
            self.holders.remove(&name);
        }
        Some((name, holder))
    }
}

impl RaftPeer {
    /// Returns the latest time at which the peer was certainly alive.
    pub(super) fn alive_at(&self, now: Instant) -> Instant {
        // Use the failure detector too, because the members of a quiesced group exchange almost no
        // messages.
        match self.liveness {
            Liveness::Reachable => self.last_contact.max(now - DETECTION_MAX),
            Liveness::Unknown | Liveness::Unreachable => self.last_contact,
        }
    }
}

impl Context {
    /// Records when a peer whose connection has ended was last alive.
    pub(super) fn record_disconnected(
        &mut self,
        now: Instant,
        id: PeerId,
        peer: &RaftPeer,
        is_voter: impl Fn(&PeerId) -> bool,
    ) {
        let names = &mut self.names;
        let Some(holders) = names.of(&id).and_then(|it| names.holders.get_mut(&it)) else {
            return;
        };
        for holder in holders.iter_mut().filter(|it| it.peer == id) {
            holder.last_contact = holder.last_contact.max(peer.alive_at(now));
        }
        if names.of_peer.len() > self.peers.len() + DISCONNECTED_MAX {
            let all = names.holders.values().flatten();
            let unused = all.filter(|it| !self.peers.contains_key(&it.peer) && !is_voter(&it.peer));
            if let Some(oldest) = unused.min_by_key(|it| it.last_contact).map(|it| it.peer) {
                names.remove(&oldest);
            }
        }
    }

    /// Returns whether one of `holders` was still alive after a later one had started.
    fn overlap(&self, now: Instant, holders: &[Holder]) -> bool {
        let mut pairs = holders.windows(2);
        pairs.any(|pair| self.last_alive(now, &pair[0]) > pair[1].started_at + DELAY_MAX)
    }

    /// Returns the latest time at which `holder` was certainly alive.
    fn last_alive(&self, now: Instant, holder: &Holder) -> Instant {
        let connected = self.peers.get(&holder.peer).map(|it| it.alive_at(now));
        let noticed = holder.last_contact.max(connected.unwrap_or_default());
        self.names.before_pauses(noticed)
    }

    /// Describes the voter `peer` for a member that may not have met it.
    pub(crate) fn reported_name(&self, now: Instant, peer: PeerId) -> Option<ReportedName> {
        let name = self.names.of(&peer)?;
        let mut holders = self.names.holders.get(&name)?.iter();
        let holder = holders.find(|it| it.peer == peer)?;
        let last_alive = self.last_alive(now, holder);
        // Liveness: all times before the start of this process saturate to zero. An older member
        // would take them for later times, and conclude that the name is shared.
        if last_alive == Instant::ZERO {
            return None;
        }
        Some(ReportedName {
            name,
            uptime: now.since(holder.started_at),
            silence: now.since(last_alive),
        })
    }

    /// Returns a name that two processes have held at the same time, and that is not logged yet.
    pub(crate) fn unlogged_shared_name(&self, now: Instant) -> Option<NodeName> {
        let mut names = self.names.holders.iter();
        let found =
            names.find(|(name, all)| self.overlap(now, all) && !self.names.shared.contains(name));
        found.map(|(name, _)| *name)
    }

    /// Returns the local or connected process that has replaced `peer` under the same name.
    pub(crate) fn successor_of(&self, now: Instant, peer: &PeerId) -> Option<PeerId> {
        let name = self.names.of(peer)?;
        let holders = self.names.holders.get(&name)?;
        if self.names.shared.contains(&name) || self.overlap(now, holders) {
            return None;
        }
        let mut later = holders.iter().rev().take_while(|it| it.peer != *peer);
        let found = later.find(|it| it.is_local() || self.peers.contains_key(&it.peer));
        found.map(|it| it.peer)
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Incarnation;

    use super::*;
    use crate::ids::Member;

    #[test]
    fn holders_that_started_before_this_process_are_ordered_by_their_last_contact() {
        let [failed, running] = [1, 2].map(|byte| PeerId::from_bytes([byte; 32]));
        let name = NodeName::of("server");
        let now = Instant::ZERO + Duration::from_secs(5);
        let mut names = Names::default();
        names.insert(running, name, now - Duration::from_secs(8), now);
        let reported = ReportedVoter {
            member: Member {
                peer: failed,
                incarnation: Incarnation::from_bytes([1; 16]),
            },
            name: Some(ReportedName {
                name,
                uptime: Duration::from_secs(60),
                silence: Duration::from_secs(10),
            }),
        };
        names.insert_reported(now, &[reported]);
        assert_eq!(Vec::from_iter(names.predecessors(running)), [failed]);
    }

    #[test]
    fn a_contact_before_the_start_of_the_reporter_is_not_reported() {
        let failed = PeerId::from_bytes([2; 32]);
        let mut ctx = crate::context::test_samples::context();
        let name = NodeName::of("server");
        ctx.names.insert(failed, name, Instant::ZERO, Instant::ZERO);
        let now = Instant::ZERO + Duration::from_secs(5);
        assert_eq!(ctx.reported_name(now, failed), None);
        ctx.names.insert(failed, name, Instant::ZERO, now);
        assert!(ctx.reported_name(now, failed).is_some());
    }
}
