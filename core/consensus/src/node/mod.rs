//! The state of a node in its group that lasts for a whole run, across all generations.
//!
//! | Subject | Module |
//! | --- | --- |
//! | The hello handshake and rollback detection | `handshakes` |
//! | The commands of this node | `calls` |
//! | Strong reads, and the read that establishes readiness | `reads`, `readiness` |
//! | Storing, fetching and serving events | `events` |
//! | The application versions of the other members | `versions` |
//! | Whether a reader bonds with the other readers | `leaf` |
//! | Looking for a newer generation after a restart | `search` |
//! | Rejecting data for lack of disk space | `quota`, `admission` |
//! | Requesting and recording a deletion | `deletion` |

mod admission;
mod calls;
mod deletion;
mod events;
mod handshakes;
mod leaf;
mod quota;
mod readiness;
mod reads;
mod search;
mod versions;

use smalti_base::id::{GroupId, Incarnation, PeerId};
use smalti_base::time::{Instant, WallTime};

pub(crate) use self::calls::BULK_BYTES;
use self::calls::LocalCalls;
use self::deletion::DeletionRequest;
pub(crate) use self::deletion::{
    exchange_deletions, record_deletions, report_deletions, send_deletions,
};
use self::events::LocalEvents;
pub(crate) use self::handshakes::{Handshakes, HelloOutcome};
pub(crate) use self::leaf::LeafConditions;
use self::leaf::Topology;
use self::quota::DiskQuota;
pub(crate) use self::quota::{RefusedEntry, is_spared, pending_bytes_max, storable_count};
pub(crate) use self::readiness::Leadership;
use self::readiness::ReadinessCheck;
use self::reads::PendingReads;
pub(crate) use self::reads::ReadOrigin;
use self::search::GenerationSearch;
pub(crate) use self::search::SEARCH_TIMEOUT;
use self::versions::Versions;
use crate::clients::GatewayMachine;
use crate::context::Context;
use crate::driver::{Claim, Event, Identity, MemberOptions, Output};
use crate::entries::{Rules, SessionOwner, SharedOptions};
use crate::ids::{Generation, Index, Member};
use crate::limits::DiskLevel;
use crate::messages::{Hello, Intent, Message, ProbeMessage, SurvivingState};
use crate::replica::Replica;

/// The components of a node that outlive a generation. Each one has private fields.
pub(crate) struct LocalNode {
    pub(crate) ctx: Context,
    pub(crate) group: GroupId,
    pub(crate) options: MemberOptions,
    /// The local wall-clock time.
    pub(crate) wall: WallTime,
    pub(crate) handshakes: Handshakes,
    pub(crate) calls: LocalCalls,
    pub(crate) gateway: GatewayMachine,
    pub(crate) reads: PendingReads,
    pub(crate) readiness: Option<ReadinessCheck>,
    pub(crate) events: LocalEvents,
    pub(crate) versions: Versions,
    pub(crate) topology: Topology,
    pub(crate) search: GenerationSearch,
    pub(crate) quota: DiskQuota,
    /// See [`needed_release`](crate::application::ReplicatedState::needed_release).
    pub(crate) needed_release: fn(&[u8]) -> u16,
    pub(crate) deletion: DeletionRequest,
    /// The claim that was last reported.
    claim: Claim,
    /// Whether the node was last reported as a voter.
    was_voter: bool,
}

impl LocalNode {
    /// Creates the node of a run that has begun. `replica` holds its stored snapshot, if any.
    pub(crate) fn new(
        ctx: Context,
        identity: &Identity,
        options: MemberOptions,
        replica: &Replica,
    ) -> Self {
        let checks_readiness = options.checks_readiness || ctx.hard_state().is_suspended;
        // A passive member stores any command, and is checked once it has its state machine.
        let version = if options.is_passive {
            Some(u32::MAX)
        } else {
            options.application_version
        };
        Self {
            group: identity.group,
            options,
            wall: WallTime::default(),
            handshakes: Handshakes::new(&ctx),
            calls: LocalCalls::new(SessionOwner::new(ctx.me(), ctx.run()), &ctx.config),
            gateway: GatewayMachine::default(),
            reads: PendingReads::new(ctx.run().id),
            readiness: checks_readiness.then(ReadinessCheck::default),
            events: LocalEvents::new(&ctx, replica),
            versions: Versions::new(identity.peer, version),
            topology: Topology::new(options.is_reader),
            search: GenerationSearch::new(options.checks_readiness && ctx.disk.is_persistent()),
            quota: DiskQuota::new(replica.state().adds_data()),
            needed_release: replica.state().needed_release(),
            deletion: DeletionRequest::default(),
            claim: Claim::None,
            was_voter: false,
            ctx,
        }
    }

    /// Starts an incarnation that has cast no vote and belongs to no generation. The pending write
    /// must discard the log, so that the node never acts as the old incarnation again.
    pub(crate) fn begin_incarnation(&mut self, now: Instant, incarnation: Incarnation) {
        self.ctx
            .persist(|hard| *hard = hard.succeeded_by(incarnation));
        self.ctx.mark_generation_write();
        self.ctx.disk.drop_held();
        self.handshakes.announce_incarnation(now);
        self.reads.forget_read_indexes();
        self.events.set_target(None);
    }

    /// Returns the owner of the sessions that the current incarnation opens.
    pub(crate) fn session_owner(&self) -> SessionOwner {
        SessionOwner::new(self.ctx.me(), self.ctx.run())
    }

    /// Returns whether the node must not replace its state. A recovery and a switch apply the rest
    /// of the log and back up the result, which requires the state machine.
    pub(crate) fn keeps_generation(&self) -> bool {
        self.ctx.is_passive && !smalti_base::mutant!(self.ctx.config, PassiveRecovers)
    }

    /// Returns whether a leader must delay commands and reads, because a newer generation may
    /// exist. A passive leader cannot seal its generation, so it waits while it knows of one.
    pub(crate) fn is_searching(&self) -> bool {
        !self.search.is_complete() || (self.ctx.is_passive && self.has_successor())
    }

    /// Returns whether a connected peer's generation was recovered from this node's.
    pub(crate) fn has_successor(&self) -> bool {
        self.handshakes.successors(&self.ctx).next().is_some()
    }

    /// Sends the next request for missing events.
    pub(crate) fn fetch_events(&mut self, now: Instant, leader: Option<Member>) {
        self.events
            .fetch(now, &mut self.ctx, &self.handshakes, leader);
    }

    // ---- Reports ----

    pub(crate) const fn claim(&self) -> &Claim {
        &self.claim
    }

    /// Reports the node's claim if it has changed.
    pub(crate) fn report_claim(&mut self, claim: Claim) {
        // Report the claim only once the generation is on disk. The bootstrap quorum's registration
        // of a durable group never expires, so it must not name a generation that a crash can still
        // erase.
        if self.ctx.is_generation_stored() && claim != self.claim {
            self.claim.clone_from(&claim);
            self.ctx.outputs.push_back(Output::Claim(claim));
        }
    }

    /// Emits [`Event::Voting`] if this node has gained or lost its vote.
    pub(crate) fn report_voting(&mut self, is_voter: bool) {
        if std::mem::replace(&mut self.was_voter, is_voter) != is_voter {
            self.ctx.event(Event::Voting(is_voter));
        }
    }

    // ---- Hellos and recovery probes ----

    /// Returns the options that this node announces while it applies entries under `rules`.
    pub(crate) fn shared_options(&self, rules: Option<Rules>) -> SharedOptions {
        SharedOptions {
            storage: self.ctx.config.storage,
            machine: self.ctx.capabilities.machine,
            knows: self.ctx.capabilities.supported_release,
            uses: rules.map_or(0, |rules| rules.release),
            requires_tickets: self.ctx.capabilities.requires_tickets,
        }
    }

    /// Sends the hellos that are due. `describe` adds the state of the node's generation to the
    /// hello for one peer.
    pub(crate) fn send_due_hellos(
        &mut self,
        now: Instant,
        describe: impl Fn(&Self, PeerId, &mut Hello),
    ) {
        for id in self.handshakes.take_due(now, &self.ctx.config) {
            let Some(mut hello) = self.hello_for(now, id) else {
                continue;
            };
            describe(self, id, &mut hello);
            let ctx = &mut self.ctx;
            let to = ctx.peers.get(&id).and_then(|peer| peer.incarnation);
            let envelope = ctx.envelope(to, Message::Hello(Box::new(hello)));
            // Send the hello only after earlier writes are durable. The hello promises that this
            // incarnation will not help to form another generation, and a crash must not undo that
            // promise.
            //
            // Liveness: the other writes may never complete on a full disk, and the leader must
            // still learn that the member is leaving.
            let leaves_full_disk = ctx.profile.intent == Intent::Leaving
                && ctx.limits.disk.level == DiskLevel::Exhausted;
            if leaves_full_disk && ctx.is_identity_stored() {
                ctx.outputs.push_back(Output::Send(id, envelope));
            } else {
                ctx.disk.send_durably(id, envelope, &mut ctx.outputs);
            }
        }
    }

    /// Returns the hello of a node without a log.
    fn hello_for(&self, now: Instant, id: PeerId) -> Option<Hello> {
        let ctx = &self.ctx;
        let theirs = ctx.peers.get(&id)?.generation;
        let (ping, pong, awaits_ack) = self.handshakes.numbers_for(&id)?;
        // The members of a durable group do not use names.
        let name = ctx.name.filter(|_| !ctx.lacks_disk());
        Some(Hello {
            options: self.shared_options(None),
            leader_timeout: ctx.config.min_leader_timeout(),
            preference: ctx.profile.preference,
            intent: ctx.profile.intent,
            disk: ctx.limits.disk.level,
            ping,
            pong,
            awaits_ack,
            runs: ctx.hard_state().runs,
            recovered: Index::ZERO,
            leader: None,
            commit: Index::ZERO,
            sealed: theirs.and_then(|of| ctx.hard_state().seal_of(&of)),
            succeeds: None,
            winner: None,
            name: name.map(|it| (it.name, now.since(it.since))),
            voters: Vec::new(),
            clock: None,
            zone: ctx.profile.zone,
            is_standby: ctx.profile.is_standby,
        })
    }

    /// Returns what this node knows about the generation `of`, apart from its log.
    pub(crate) fn surviving_state(&self, of: Generation) -> SurvivingState {
        let ctx = &self.ctx;
        SurvivingState {
            has_leader: false,
            has_switched: false,
            is_suspended: ctx.hard_state().is_suspended,
            sealed: ctx.hard_state().seal_of(&of),
            log: None,
            bonded: ctx.members_of(Some(of)).map(|(member, _)| member).collect(),
            departed: ctx.departed.iter().copied().collect(),
            rolled_back: Vec::new(),
            successors: Vec::new(),
        }
    }

    /// Answers the recovery probe `round` for the generation `of`.
    pub(crate) fn answer_probe(
        &mut self,
        to: PeerId,
        of: Generation,
        round: u64,
        surviving: SurvivingState,
    ) {
        if surviving.is_valid() {
            let answer = ProbeMessage::Response {
                of,
                round,
                surviving,
            };
            // Send the answer only after earlier writes are durable. The answer binds this
            // incarnation to its generation, and a crash must not undo that.
            self.ctx
                .send_durably(to, Message::Recovery(Box::new(answer)));
        }
    }
}
