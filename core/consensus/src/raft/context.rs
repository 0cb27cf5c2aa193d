//! The state that a member retains across generations: its peers, its disk and its outputs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand::Rng;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::{Incarnation, PeerId};
use smalti_base::time::{Duration, Instant};

use super::disk::DiskWriter;
use super::names::Names;
use crate::{
    DiskLevel, Event, Generation, Index, Intent, LeadershipPreference, Member, NodeLimits, Output,
    Run, Zone,
};

/// The failure detector's view of a peer's node, independent of the group's messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Liveness {
    /// The failure detector has not reported on the node.
    Unknown,
    /// The node is reachable, and a failure will be reported.
    Reachable,
    /// The node has become unreachable.
    Unreachable,
}

/// The announced state of a connected peer.
#[derive(Clone, Debug)]
pub(crate) struct RaftPeer {
    /// The peer's current incarnation, or `None` before its first hello.
    pub(crate) incarnation: Option<Incarnation>,
    pub(crate) run: Run,
    pub(crate) generation: Option<Generation>,
    pub(crate) preference: LeadershipPreference,
    pub(crate) intent: Intent,
    pub(crate) disk: DiskLevel,
    pub(crate) zone: Option<Zone>,
    pub(crate) is_standby: bool,
    pub(crate) commit: Index,
    /// The minimum time that followers wait for a heartbeat while this peer leads.
    pub(crate) leader_timeout: Duration,
    /// The latest release of the rules that the peer supports.
    pub(crate) supported_release: u16,
    pub(crate) liveness: Liveness,
    /// The time of its last message, or a later time at which it was certainly alive.
    pub(crate) last_contact: Instant,
}

impl RaftPeer {
    /// Creates a peer that has not sent a hello yet.
    pub(crate) fn new() -> Self {
        Self {
            incarnation: None,
            run: Run::default(),
            generation: None,
            preference: LeadershipPreference::Normal,
            intent: Intent::Running,
            disk: DiskLevel::Normal,
            zone: None,
            is_standby: false,
            commit: Index::ZERO,
            leader_timeout: Duration::ZERO,
            supported_release: 0,
            liveness: Liveness::Unknown,
            last_contact: Instant::ZERO,
        }
    }
}

/// The shared state that the group's state machine lends to Raft.
pub(crate) struct Context {
    pub(crate) rng: ChaCha8Rng,
    pub(crate) disk: DiskWriter,
    pub(crate) limits: NodeLimits,
    /// The connected peers.
    pub(crate) peers: BTreeMap<PeerId, RaftPeer>,
    /// The last announced state of each disconnected voter.
    pub(crate) absent_voters: BTreeMap<Member, RaftPeer>,
    pub(crate) outputs: VecDeque<Output>,
    /// The members that have sent a leave message. Their incarnations never return.
    pub(crate) departed: BTreeSet<Member>,
    pub(crate) names: Names,
}

/// The maximum number of departed members that are recorded. Each new departure also removes the
/// records of members that are no longer voters.
const DEPARTED_MAX: usize = 64;

impl Context {
    /// Records that a member has left permanently.
    pub(crate) fn record_departed(&mut self, member: Member, voters: &BTreeSet<Member>) {
        self.departed.retain(|known| voters.contains(known));
        if self.departed.len() < DEPARTED_MAX {
            self.departed.insert(member);
        }
    }

    pub(crate) fn event(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    /// Returns a random number.
    pub(crate) fn random(&mut self) -> u64 {
        self.rng.next_u64()
    }

    /// Returns a random duration between `base` and `base + jitter`.
    pub(crate) fn jittered(&mut self, base: Duration, jitter: Duration) -> Duration {
        let nanos = u64::try_from(jitter.as_nanos()).unwrap_or(u64::MAX);
        let part = (u128::from(self.rng.next_u64()) * u128::from(nanos)) >> 64;
        // The upper half of the product of two 64-bit numbers fits in 64 bits.
        base + Duration::from_nanos(part as u64)
    }

    /// Returns whether this incarnation of the peer is connected.
    pub(crate) fn is_connected(&self, member: &Member) -> bool {
        self.peer(member).is_some()
    }

    /// Returns the connected peer, if it runs the incarnation of `member`.
    pub(crate) fn peer(&self, member: &Member) -> Option<&RaftPeer> {
        let peer = self.peers.get(&member.peer);
        peer.filter(|peer| peer.incarnation == Some(member.incarnation))
    }

    /// Returns the last announced state of a connected member or of a disconnected voter.
    pub(crate) fn last_known(&self, member: &Member) -> Option<&RaftPeer> {
        self.peer(member).or_else(|| self.absent_voters.get(member))
    }

    /// Returns the connected members of `generation`.
    pub(crate) fn members_of(
        &self,
        generation: Option<Generation>,
    ) -> impl Iterator<Item = (Member, &RaftPeer)> {
        self.peers.iter().filter_map(move |(id, peer)| {
            let incarnation = peer.incarnation?;
            let member = Member {
                peer: *id,
                incarnation,
            };
            (generation.is_some() && peer.generation == generation).then_some((member, peer))
        })
    }
}
