//! The things that a member keeps from generation to generation and Raft's rules use: its peers, its disk, its outputs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand::Rng;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::{Incarnation, PeerId};
use smalti_base::time::{Duration, Instant};

use super::disk::Disk;
use super::names::Names;
use crate::{Event, Generation, Index, Intent, LeadershipPreference, Member, Output, Run};

/// Whether the node of a peer is heard, whatever it says in the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pulse {
    /// Nobody says.
    Unknown,
    /// It is, and it is said when it no longer is.
    Heard,
    /// It was.
    Silent,
}

/// A connected peer, as it has said itself.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    /// Its present incarnation; `None` before its first hello.
    pub(crate) incarnation: Option<Incarnation>,
    pub(crate) run: Run,
    pub(crate) generation: Option<Generation>,
    pub(crate) preference: LeadershipPreference,
    pub(crate) intent: Intent,
    /// Whether it may write. Nothing rests on what a peer says that may not.
    pub(crate) may_write: bool,
    pub(crate) commit: Index,
    /// So long its followers wait for a heartbeat at least, where it leads.
    pub(crate) patience: Duration,
    /// The latest release of the rules that it knows.
    pub(crate) knows: u16,
    pub(crate) pulse: Pulse,
    /// The time of its last message, or a later time at which it was certainly alive.
    pub(crate) heard_at: Instant,
}

impl Peer {
    /// One that has not said anything yet.
    pub(crate) fn new(may_write: bool) -> Self {
        Self {
            incarnation: None,
            run: Run::default(),
            generation: None,
            preference: LeadershipPreference::Normal,
            intent: Intent::Running,
            may_write,
            commit: Index::ZERO,
            patience: Duration::ZERO,
            knows: 0,
            pulse: Pulse::Unknown,
            heard_at: Instant::ZERO,
        }
    }
}

/// How a member is reached that is not connected: another one passes on what the two say to each other.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Way {
    pub(crate) by: PeerId,
    /// When something last came by it.
    pub(crate) heard_at: Instant,
}

/// Lent to each rule by the machine that owns it.
pub(crate) struct Context {
    pub(crate) rng: ChaCha8Rng,
    pub(crate) disk: Disk,
    /// All that there is a connection with, or another way to.
    pub(crate) peers: BTreeMap<PeerId, Peer>,
    /// Those of them that there is another way to.
    pub(crate) relayed: BTreeMap<PeerId, Way>,
    pub(crate) outputs: VecDeque<Output>,
    /// Members that have said farewell: they never come back as what they were.
    pub(crate) departed: BTreeSet<Member>,
    pub(crate) names: Names,
}

/// Farewells that are remembered, at most. The group forgets those that no longer vote.
const DEPARTED_MAX: usize = 64;

impl Context {
    /// Remembers that a member is gone for good.
    pub(crate) fn note_departed(&mut self, member: Member, voters: &BTreeSet<Member>) {
        self.departed.retain(|known| voters.contains(known));
        if self.departed.len() < DEPARTED_MAX {
            self.departed.insert(member);
        }
    }

    pub(crate) fn event(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    /// A number that no earlier run has had, but by chance.
    pub(crate) fn random(&mut self) -> u64 {
        self.rng.next_u64()
    }

    /// A time from `base` to `base` and `jitter` later.
    pub(crate) fn jittered(&mut self, base: Duration, jitter: Duration) -> Duration {
        let nanos = u64::try_from(jitter.as_nanos()).unwrap_or(u64::MAX);
        let part = (u128::from(self.rng.next_u64()) * u128::from(nanos)) >> 64;
        // The product of two 64-bit numbers, without its lower half, fits.
        base + Duration::from_nanos(part as u64)
    }

    /// Whether there is a connection with this incarnation of the peer.
    pub(crate) fn is_connected(&self, member: &Member) -> bool {
        self.peer(member).is_some()
    }

    /// Returns the connected peer, if it runs the incarnation of `member`.
    pub(crate) fn peer(&self, member: &Member) -> Option<&Peer> {
        let peer = self.peers.get(&member.peer);
        peer.filter(|peer| peer.incarnation == Some(member.incarnation))
    }

    /// The connected members of `generation`.
    pub(crate) fn members_of(
        &self,
        generation: Option<Generation>,
    ) -> impl Iterator<Item = (Member, &Peer)> {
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
