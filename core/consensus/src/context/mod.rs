//! The node's identity, peers, disk, jobs and outputs, which all other components borrow.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `peer` | The announced state of this node and of its peers |
//! | `names` | The holders of each node name |
//! | `reported_voters` | The latest voters, according to the peers |
//! | `disk` | Pending writes, and the messages that wait for them |
//! | `jobs` | The running jobs |

mod disk;
mod jobs;
mod names;
mod peer;
mod reported_voters;
mod slowness;
#[cfg(test)]
pub(crate) mod test_samples;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand::Rng;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::{Incarnation, PeerId};
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::WireVersion;

pub(crate) use self::disk::DiskWriter;
pub(crate) use self::jobs::JobPurpose;
use self::jobs::JobTable;
use self::names::Names;
use self::peer::LocalProfile;
pub(crate) use self::peer::{Liveness, RaftPeer};
pub(crate) use self::reported_voters::ReportedVoters;
use self::slowness::Slowness;
use crate::config::{Config, ReachedLimits, Storage};
use crate::driver::{Event, Identity, Job, MemberOptions, Output, Replaced, WriteId};
use crate::entries::{Capabilities, Configuration, Deletions};
use crate::ids::{Generation, Index, LocalName, Member, Run, Term};
use crate::limits::NodeLimits;
use crate::messages::{Envelope, Intent, Message};
use crate::storage::{HardState, Recovered};

/// The maximum number of departed members that are recorded. Each new departure also removes the
/// records of members that are no longer voters.
const DEPARTED_MAX: usize = 64;

/// The environment in which the components of a member run. It lasts for one run of the node.
pub(crate) struct Context {
    pub(crate) config: Config,
    pub(crate) capabilities: Capabilities,
    /// See [`MemberOptions::is_passive`].
    pub(crate) is_passive: bool,
    /// The node's name, in an in-memory group.
    pub(crate) name: Option<LocalName>,
    pub(crate) profile: LocalProfile,
    pub(crate) disk: DiskWriter,
    pub(crate) limits: NodeLimits,
    /// See [`Recovered::last_written`].
    pub(crate) last_written: Index,
    pub(crate) jobs: JobTable,
    /// The bonded peers.
    pub(crate) peers: BTreeMap<PeerId, RaftPeer>,
    /// The members that have sent a leave message. Their incarnations never return.
    pub(crate) departed: BTreeSet<Member>,
    pub(crate) names: Names,
    pub(crate) slowness: Slowness,
    pub(crate) reached_limits: ReachedLimits,
    pub(crate) outputs: VecDeque<Output>,
    /// The last announced state of each disconnected voter.
    absent_voters: BTreeMap<Member, RaftPeer>,
    reported_voters: Option<ReportedVoters>,
    rng: ChaCha8Rng,
    peer: PeerId,
    run: Run,
    /// The latest hard state, which may not be durable yet.
    hard_state: HardState,
    /// The write with which the node has last created, left or switched its generation.
    generation_write: WriteId,
    /// The last write that has changed more of the hard state than the term and the vote.
    identity_write: WriteId,
}

impl Context {
    /// Creates the context of a node that starts from `recovered`, or without stored state. The
    /// caller must [begin the run](Self::begin_run).
    pub(crate) fn new(
        config: Config,
        identity: &Identity,
        options: &MemberOptions,
        capabilities: Capabilities,
        recovered: Option<&Recovered>,
        mut rng: ChaCha8Rng,
    ) -> Self {
        let is_durable = config.storage == Storage::Durable;
        let last = recovered.map_or(Index::ZERO, Recovered::last);
        let mut disk = DiskWriter::new(is_durable, last);
        // An in-memory member loses its votes and log in a restart, so each start is a new
        // incarnation.
        let mut hard_state = recovered.map_or_else(
            || HardState::new(Incarnation::from_rng(&mut rng)),
            |recovered| recovered.hard_state,
        );
        if recovered.is_some_and(|it| it.damage.is_some()) && !mutant!(config, SuspendedMemberVotes)
        {
            // Safety: the member may have forgotten a vote or an acknowledgement. A new incarnation
            // has made no promises, and votes only after a quorum of the others has promoted it.
            hard_state.incarnation = Incarnation::from_rng(&mut rng);
            hard_state.vote = None;
            hard_state.is_suspended = true;
            if !mutant!(config, DamagedDataDiscarded) {
                disk.defer();
            }
            // Without a log, the member can only join again, or let an operator restore the group.
            if last == Index::ZERO {
                hard_state.generation = None;
                hard_state.term = Term::ZERO;
                disk.reset();
            }
        }
        // Safety: a member that forgot its vote could elect two leaders in one term.
        if mutant!(config, ForgetVoteAtRestart) {
            hard_state.vote = None;
        }
        // Only in-memory groups use names as proof that a member has failed. A durable node stores
        // its key on disk, so a new key under the same name only indicates another disk. The old
        // disk may still return.
        let name = identity
            .name
            .filter(|_| !is_durable || mutant!(config, DurableSuccessorByName));
        Self {
            config,
            capabilities,
            is_passive: options.is_passive,
            name,
            profile: LocalProfile {
                preference: identity.preference,
                intent: Intent::Running,
                zone: options.zone,
                is_standby: options.is_passive,
                lacks_events: false,
            },
            rng,
            disk,
            limits: NodeLimits::default(),
            last_written: recovered.map_or(Index::ZERO, |it| it.last_written),
            jobs: JobTable::default(),
            peers: BTreeMap::new(),
            departed: BTreeSet::new(),
            names: Names::new(identity.peer, name),
            reached_limits: ReachedLimits::default(),
            slowness: Slowness::default(),
            outputs: VecDeque::new(),
            absent_voters: BTreeMap::new(),
            reported_voters: None,
            peer: identity.peer,
            run: Run::default(),
            hard_state,
            generation_write: WriteId::default(),
            identity_write: WriteId::default(),
        }
    }

    // ---- Identity and hard state ----

    /// Numbers this run, and records it in the store.
    pub(crate) fn begin_run(&mut self) {
        let boot = self.hard_state.boot + u64::from(self.disk.is_persistent());
        let id = self.random();
        self.run = Run { boot, id };
        self.persist(|hard| {
            hard.boot = boot;
            hard.runs = hard.runs.then(id);
        });
    }

    pub(crate) const fn me(&self) -> Member {
        Member {
            peer: self.peer,
            incarnation: self.hard_state.incarnation,
        }
    }

    pub(crate) const fn run(&self) -> Run {
        self.run
    }

    pub(crate) const fn generation(&self) -> Option<Generation> {
        self.hard_state.generation
    }

    pub(crate) const fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    /// Changes the hard state as a part of the pending write.
    pub(crate) fn persist(&mut self, change: impl FnOnce(&mut HardState)) {
        let mut before = self.hard_state;
        change(&mut self.hard_state);
        self.write_hard_state(self.hard_state);
        (before.term, before.vote) = (self.hard_state.term, self.hard_state.vote);
        if before != self.hard_state {
            self.identity_write = self.disk.latest();
        }
    }

    /// Returns whether no crash can undo the node's incarnation, run, generation or seals.
    pub(crate) fn is_identity_stored(&self) -> bool {
        self.disk.is_durable(self.identity_write) && self.is_generation_stored()
    }

    fn write_hard_state(&mut self, mut hard_state: HardState) {
        if mutant!(self.config, DeletionNotRecorded) {
            hard_state.deletions = Deletions::NONE;
        }
        self.disk.hard_state(hard_state);
    }

    /// Returns the latest release of the rules that this node and all connected members support.
    ///
    /// Learners count, because they would stop at an unsupported release. So do the members of
    /// other generations, which would ignore this one and never merge with it.
    pub(crate) fn common_release(&self) -> u16 {
        let known = self.peers.values().filter(|it| it.incarnation.is_some());
        let releases = known.map(|peer| peer.supported_release);
        releases.fold(self.capabilities.supported_release, u16::min)
    }

    /// Sets the node's generation, and forgets the seal under which the node once left it.
    ///
    /// The node may become a voter again. If it still reported the seal, the other members would
    /// count that voter as having left. They could conclude that the generation was never reopened,
    /// and discard the writes that it has acknowledged since.
    pub(crate) fn set_generation(&mut self, generation: Generation) {
        let forgets_seal = !mutant!(self.config, SealReportedAfterReturn);
        self.persist(|hard| {
            hard.generation = Some(generation);
            for seal in &mut hard.seals {
                seal.take_if(|seal| forgets_seal && seal.generation() == generation);
            }
        });
    }

    /// Records that the pending write creates, leaves or switches the node's generation.
    pub(crate) const fn mark_generation_write(&mut self) {
        self.generation_write = self.disk.latest();
    }

    pub(crate) const fn generation_write(&self) -> WriteId {
        self.generation_write
    }

    /// Returns whether no crash can undo the node's last change of generation.
    pub(crate) fn is_generation_stored(&self) -> bool {
        self.disk.is_durable(self.generation_write)
    }

    /// Records that the damage which the node has found at its start no longer matters.
    pub(crate) fn end_suspension(&mut self) {
        if self.hard_state.is_suspended {
            self.persist(|hard| hard.is_suspended = false);
        }
    }

    /// Replaces the stored state of a member that stops with the record of the deletions, in one
    /// write. The node's next start uses another incarnation, because the votes are erased.
    pub(crate) fn erase(&mut self) {
        let incarnation = self.next_incarnation();
        let erased = HardState {
            is_suspended: false,
            ..self.hard_state.succeeded_by(incarnation)
        };
        self.disk.reset();
        self.write_hard_state(erased);
        self.flush();
    }

    /// Returns whether this member holds its replica of a durable group in memory.
    pub(crate) fn lacks_disk(&self) -> bool {
        self.config.storage == Storage::Durable && !self.disk.is_persistent()
    }

    /// Emits the pending write.
    pub(crate) fn flush(&mut self) {
        self.disk.flush(&mut self.outputs);
    }

    // ---- Outputs ----

    pub(crate) fn event(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    /// Addresses a message to the incarnation `to`, or to any incarnation if that is `None`.
    pub(crate) const fn envelope(&self, to: Option<Incarnation>, message: Message) -> Envelope {
        Envelope {
            from: self.hard_state.incarnation,
            run: self.run,
            to,
            generation: self.hard_state.generation,
            message,
        }
    }

    /// Returns whether the wire version of `peer` includes `message`.
    ///
    /// Safety: an older peer would close the link, and with it the bonds of all its groups.
    fn is_understood(&self, peer: &PeerId, message: &Message) -> bool {
        let since = message.since();
        since == WireVersion::default()
            || self
                .peers
                .get(peer)
                .is_some_and(|it| it.wire_version >= since)
            || mutant!(self.config, NewMessageSentToOldPeer)
    }

    fn incarnation_of(&self, peer: &PeerId) -> Option<Incarnation> {
        self.peers.get(peer)?.incarnation
    }

    /// Sends a message immediately to the current incarnation of `peer`, if that is known. Use this
    /// for a leader's appends and for messages that promise nothing.
    pub(crate) fn send(&mut self, peer: PeerId, message: Message) {
        if let Some(to) = self.incarnation_of(&peer)
            && self.is_understood(&peer, &message)
        {
            let envelope = self.envelope(Some(to), message);
            self.outputs.push_back(Output::Send(peer, envelope));
        }
    }

    /// Sends a message once all previous writes are durable. Use this for promises, such as a vote,
    /// an acknowledgement or the member's generation.
    pub(crate) fn send_durably(&mut self, peer: PeerId, message: Message) {
        if let Some(to) = self.incarnation_of(&peer)
            && self.is_understood(&peer, &message)
        {
            let envelope = self.envelope(Some(to), message);
            self.disk.send_durably(peer, envelope, &mut self.outputs);
        }
    }

    /// Sends a message immediately, unless the peer now runs another incarnation.
    pub(crate) fn send_to(&mut self, member: Member, message: Message) {
        if self.is_connected(&member) {
            self.send(member.peer, message);
        }
    }

    /// Sends a message to any incarnation of `peer`.
    pub(crate) fn send_unaddressed(&mut self, peer: PeerId, message: Message) {
        if self.is_understood(&peer, &message) {
            let envelope = self.envelope(None, message);
            self.outputs.push_back(Output::Send(peer, envelope));
        }
    }

    pub(crate) fn start_job(&mut self, purpose: JobPurpose, job: Job) {
        let id = self.jobs.insert(purpose);
        self.outputs.push_back(Output::Job(id, job));
    }

    /// Requests a backup of each durable state in `replaced`.
    pub(crate) fn write_backups(&mut self, replaced: Vec<Replaced>) {
        // The members that have stored those states write the backups.
        if self.lacks_disk() {
            return;
        }
        for state in replaced {
            self.start_job(JobPurpose::WriteBackup, Job::WriteBackup(Box::new(state)));
        }
    }

    /// Returns whether all requested backups are durable.
    pub(crate) fn has_backups(&self) -> bool {
        !self.jobs.is_running(JobPurpose::WriteBackup) || mutant!(self.config, BackupNotAwaited)
    }

    // ---- Randomness ----

    pub(crate) fn random(&mut self) -> u64 {
        self.rng.next_u64()
    }

    /// Generates the random part of a generation's id.
    pub(crate) fn nonce(&mut self) -> [u8; 32] {
        let mut nonce = [0; 32];
        self.rng.fill_bytes(&mut nonce);
        nonce
    }

    /// Generates a new random incarnation.
    pub(crate) fn next_incarnation(&mut self) -> Incarnation {
        Incarnation::from_rng(&mut self.rng)
    }

    /// Returns a random duration between `base` and `base + jitter`.
    pub(crate) fn jittered(&mut self, base: Duration, jitter: Duration) -> Duration {
        let nanos = u64::try_from(jitter.as_nanos()).unwrap_or(u64::MAX);
        let part = (u128::from(self.rng.next_u64()) * u128::from(nanos)) >> 64;
        // The upper half of the product of two 64-bit numbers fits in 64 bits.
        base + Duration::from_nanos(part as u64)
    }

    // ---- Peers ----

    /// Records a report of the failure detector.
    pub(crate) fn set_liveness(&mut self, now: Instant, id: PeerId, liveness: Liveness) {
        if let Some(peer) = self.peers.get_mut(&id) {
            if liveness == Liveness::Unreachable {
                peer.last_contact = peer.alive_at(now);
            }
            peer.liveness = liveness;
        }
    }

    /// Removes a peer. Returns its incarnation, if it has sent a hello.
    pub(crate) fn disconnect(
        &mut self,
        now: Instant,
        peer: PeerId,
        configuration: &Configuration,
    ) -> Option<Member> {
        let known = self.peers.remove(&peer)?;
        let is_voter = |peer: &PeerId| configuration.voters.iter().any(|it| it.peer == *peer);
        self.record_disconnected(now, peer, &known, is_voter);
        let incarnation = known.incarnation?;
        let member = Member { peer, incarnation };
        self.absent_voters.insert(member, known);
        self.absent_voters
            .retain(|member, _| configuration.is_voter(member));
        Some(member)
    }

    /// Records that a member has left permanently.
    pub(crate) fn record_departed(&mut self, member: Member, voters: &BTreeSet<Member>) {
        self.departed.retain(|known| voters.contains(known));
        if self.departed.len() < DEPARTED_MAX {
            self.departed.insert(member);
        }
    }

    pub(crate) fn bonded_peers(&self) -> Vec<PeerId> {
        self.peers.keys().copied().collect()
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

    /// Returns the connected members of the node's generation.
    pub(crate) fn members(&self) -> impl Iterator<Item = (Member, &RaftPeer)> {
        self.members_of(self.generation())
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
