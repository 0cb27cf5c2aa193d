//! Creates a generation, and reports the node's [`Claim`] on the group.
//!
//! The bootstrap quorum decides which node creates a group. The creator starts as the only voter,
//! and all other nodes join as learners. The creator's permission may expire while the creator is
//! paused, so a new generation rejects commands until the bootstrap quorum has confirmed it.

use rand::Rng;
use smalti_base::mutant;
use smalti_base::time::Instant;

use crate::group::state::{Group, GroupStage, RecoveryState};
use crate::{
    Claim, Creation, Event, Generation, Genesis, Index, Output, Payload, Registration, Unconfirmed,
    WriteId,
};

/// The creation state of the current generation.
#[derive(Debug, Default)]
pub(crate) struct CreationState {
    /// Whether the bootstrap quorum has confirmed the generation to this member.
    is_confirmed: bool,
    /// Whether this member created the generation to restore a backup.
    is_restoring: bool,
    /// Whether this member has recovered the generation and still awaits its confirmation.
    is_recovery_pending: bool,
    /// The write that stores this member's generation.
    stored_by: WriteId,
}

impl CreationState {
    /// Returns the state for a generation that this member enters with the write `stored_by`.
    pub(crate) fn new(stored_by: WriteId) -> Self {
        Self {
            stored_by,
            ..Self::default()
        }
    }
}

impl Group {
    /// Returns whether this node can create the group now.
    fn is_candidate(&self) -> bool {
        matches!(self.stage, GroupStage::Forming)
            && !self.raft.is_observer()
            && self.raft.intent().stays()
            && self.incompatible_member().is_none()
    }

    /// Creates a generation with this node as its only voter.
    pub(crate) fn create(&mut self, now: Instant, creation: Creation) {
        if !self.is_candidate() {
            return;
        }
        let mut nonce = [0; 32];
        // A random nonce makes each generation unique, even if one node creates the group
        // repeatedly. Otherwise, the node could mistake delayed messages of an earlier generation
        // for messages of the new one.
        if !mutant!(self.config, GenerationWithoutFreshBytes) {
            self.ctx.rng.fill_bytes(&mut nonce);
        }
        let genesis = Genesis {
            group: self.id,
            nonce,
            creator: self.raft.me(),
            parent: None,
            epoch: creation.epoch,
            created_at: creation.time,
            rules: self.first_rules(),
            retention: self.initial_retention,
        };
        let generation = genesis.generation();
        self.raft.create(&mut self.ctx, now, genesis);
        self.stage = GroupStage::Member;
        self.recovering = RecoveryState::new(now);
        self.creating = CreationState::new(self.ctx.disk.latest());
        self.creating.is_restoring = creation.is_restore;
        self.broadcast_new_hello(now);
        self.event(Event::Joined(generation));
        self.raft.lead_as_creator(&mut self.ctx, now);
        self.reset_recovery_if_led(now);
    }

    // ---- Confirmation ----

    /// Blocks commands until the bootstrap quorum has confirmed the generation that this member has
    /// recovered. Without the confirmation, two members that cannot reach each other could both
    /// recover the group and accept writes. The writes of one member would later be lost.
    pub(crate) fn await_confirmation(&mut self) {
        self.creating.is_recovery_pending = !mutant!(self.config, RecoveryUnconfirmed);
    }

    /// Records that `generation` may accept commands.
    pub(crate) fn confirm(&mut self, generation: Generation) {
        if self.raft.generation() == Some(generation) {
            self.creating.is_confirmed = true;
            self.creating.is_recovery_pending = false;
        }
    }

    /// Lets an operator's `recover` override a pending confirmation of an automatic recovery.
    pub(crate) const fn confirm_recovery(&mut self) {
        self.creating.is_recovery_pending = false;
    }

    /// Returns whether the log contains [`Payload::Confirmed`]. Even an uncommitted entry proves
    /// that the quorum has confirmed the generation.
    pub(crate) fn is_confirmation_logged(&self) -> bool {
        let mut entries = self.unapplied_entries();
        self.generation_status.is_confirmed()
            || entries.any(|entry| entry.payload == Payload::Confirmed)
    }

    /// Appends the confirmation if this member is the leader. Later leaders then find it in the
    /// log, and do not have to contact a bootstrap peer.
    pub(crate) fn log_confirmation(&mut self) {
        if self.creating.is_confirmed
            && self.raft.accepts_commands()
            && !self.is_confirmation_logged()
        {
            self.append_own(Payload::Confirmed);
        }
    }

    /// Returns whether a leader must reject commands because the generation is not confirmed.
    pub(super) fn is_unconfirmed(&self) -> bool {
        let is_exempt = self.creating.is_restoring || mutant!(self.config, CreationUnconfirmed);
        self.creating.is_recovery_pending || !(is_exempt || self.is_confirmation_logged())
    }

    // ---- Claims ----

    /// Returns whether no crash can undo the member's entry into its generation.
    pub(crate) fn is_generation_stored(&self) -> bool {
        self.ctx.disk.is_durable(self.creating.stored_by)
    }

    /// Reports the node's claim if the claim has changed.
    pub(crate) fn update_claim(&mut self) {
        // Report the claim only once the generation is on disk. The bootstrap quorum's registration
        // of a durable group never expires, so it must not name a generation that a crash can still
        // erase.
        if !self.is_generation_stored() {
            return;
        }
        let holds_log = self.raft.last().index > Index::ZERO;
        let claim = match self.raft.generation() {
            Some(generation) if holds_log => match self.changed_registration(generation) {
                Some(registration) => Claim::Member(registration),
                None => return,
            },
            _ if self.is_candidate() => Claim::Candidate,
            _ => Claim::None,
        };
        if claim != self.claim {
            self.claim.clone_from(&claim);
            self.ctx.outputs.push_back(Output::Claim(claim));
        }
    }

    /// Returns the epoch of the member's generation.
    pub(crate) fn epoch(&self) -> u32 {
        // After a restart, the genesis entry is in the log before it is applied.
        let genesis = self.raft.log().genesis();
        let created = genesis.map_or(0, |it| it.epoch);
        created.max(self.generation_status.epoch())
    }

    /// Returns this member's registration, unless it is the one that was last reported.
    fn changed_registration(&self, generation: Generation) -> Option<Registration> {
        let unconfirmed = if self.creating.is_recovery_pending {
            Some(Unconfirmed::Recovered)
        } else {
            let is_confirmed = self.creating.is_confirmed || self.is_confirmation_logged();
            (!is_confirmed).then_some(Unconfirmed::Created)
        };
        let epoch = self.epoch();
        let is_reported = matches!(&self.claim, Claim::Member(it)
            if (it.generation, it.epoch, it.unconfirmed) == (generation, epoch, unconfirmed));
        (!is_reported).then(|| Registration {
            generation,
            epoch,
            replaces: self
                .generation_status
                .ancestors()
                .chain(self.raft.left())
                .collect(),
            unconfirmed,
        })
    }
}
