//! Arbitrary messages about conflicts and recoveries.

use smalti_consensus::entries::{LastWrite, Seal, Summary};
use smalti_consensus::ids::NodeName;
use smalti_consensus::messages::{
    ForceReason, Merge, ProbeMessage, RecoveryPromise, SurvivingLog, SurvivingState,
};

use super::Forger;

impl Forger<'_, '_, '_> {
    pub(super) fn summary(&mut self) -> Box<Summary> {
        Box::new(Summary {
            epoch: self.number(1) as u32,
            is_established: self.chance(2),
            last_write: self.position(),
            inherited: self.chance(4).then(|| LastWrite {
                generation: self.known_generation(),
                at: self.position(),
                earlier: smalti_consensus::ids::Position::ZERO,
            }),
            overrules: self.chance(4).then(|| self.known_generation()),
            ..Summary::empty(self.known_generation())
        })
    }

    pub(super) fn name(&mut self) -> NodeName {
        NodeName::of(&self.script.below(2).to_string())
    }

    pub(super) fn seal(&mut self) -> Seal {
        Seal {
            summary: *self.summary(),
            commands: self.number(3),
            into: self.known_generation(),
            at: self.position(),
        }
    }

    pub(super) fn probe_message(&mut self) -> ProbeMessage {
        let of = self.known_generation();
        let round = self.number(1);
        if self.chance(2) {
            return ProbeMessage::Response {
                of,
                round,
                surviving: self.surviving_state(),
            };
        }
        ProbeMessage::Request {
            of,
            round,
            floor: self.position(),
            forced: self.chance(4).then_some(ForceReason::Operator),
            promise: self.chance(4).then(|| RecoveryPromise {
                participants: self.members().into_iter().collect(),
                ended: self.members().into_iter().collect(),
            }),
        }
    }

    pub(super) fn surviving_state(&mut self) -> SurvivingState {
        SurvivingState {
            has_leader: self.chance(8),
            has_switched: self.chance(8),
            is_suspended: self.chance(16),
            sealed: self.chance(16).then(|| self.seal()),
            log: self.chance(2).then(|| SurvivingLog {
                last: self.position(),
                commit: self.position(),
                has_floor: self.chance(2),
                voters: self.members(),
                change: self.change(),
                named: self.members(),
                is_observer: self.chance(4),
            }),
            bonded: self.members(),
            departed: self.members(),
            rolled_back: self.members(),
            successors: std::iter::zip(self.members(), self.members())
                .map(|(member, successor)| (member.peer, successor.peer))
                .collect(),
        }
    }

    pub(super) fn merge(&mut self) -> Merge {
        let round = self.number(1);
        match self.script.below(4) {
            0 => Merge::Request { round },
            1 => Merge::Resolve {
                keep: self.known_generation(),
                discard: self.known_generation(),
                epoch: self.number(1) as u32,
            },
            _ => Merge::Summary {
                round,
                summary: self.summary(),
            },
        }
    }
}
