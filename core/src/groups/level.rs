//! Whether this node has all that was acknowledged before it heard its leader.

use smalti_base::id::PeerId;
use smalti_consensus::{Generation, Phase, ReadId, Status, Term};

/// Somebody's leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Leadership {
    generation: Generation,
    term: Term,
    leader: PeerId,
}

impl Leadership {
    /// The one that a node follows, or its own. `None` where it has too little to be level with anybody.
    fn of(status: &Status<'_>) -> Option<Self> {
        let is_settled = status.phase == Phase::Open && !status.is_catching_up;
        Some(Self {
            generation: status.generation.filter(|_| is_settled)?,
            term: status.term,
            leader: status.leader?.peer,
        })
    }
}

/// Finds out whether this node has all that was acknowledged before it heard its leader, by a strong read.
///
/// Commit indexes do not tell: a follower's own is never above what it has, and a new leader's, even if the leader is this
/// node, may lie far below what leaders before it have acknowledged. After a restart it is that of the latest snapshot.
#[derive(Debug, Default)]
pub(super) struct Level {
    /// The leadership under which the read was asked for.
    asked: Option<(Leadership, ReadId)>,
    is_answered: bool,
}

impl Level {
    /// Whether the node is to ask for a strong read now, by the id `next`: it has found a leader, or has caught up with one.
    pub(super) fn asks(&mut self, status: &Status<'_>, next: ReadId) -> bool {
        self.finds(Leadership::of(status), next)
    }

    fn finds(&mut self, now: Option<Leadership>, next: ReadId) -> bool {
        if self.under() == now {
            return false;
        }
        self.asked = now.map(|now| (now, next));
        self.is_answered = false;
        now.is_some()
    }

    /// The state has come to what `read` must see. Whether that was ours.
    pub(super) fn answered(&mut self, read: ReadId) -> bool {
        let is_ours = self.is_ours(read);
        self.is_answered |= is_ours;
        is_ours
    }

    /// `read` came to nothing: another one is asked for in its place.
    pub(super) fn failed(&mut self, read: ReadId) {
        if self.is_ours(read) {
            self.asked = None;
        }
    }

    /// Whether this node has all that was acknowledged before it heard the leader that it follows now.
    pub(super) fn is_reached(&self, status: &Status<'_>) -> bool {
        self.is_answered && self.under().is_some() && self.under() == Leadership::of(status)
    }

    fn under(&self) -> Option<Leadership> {
        self.asked.map(|(under, _)| under)
    }

    fn is_ours(&self, read: ReadId) -> bool {
        self.asked.is_some_and(|(_, asked)| asked == read)
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Digest;

    use super::*;

    fn leadership(term: u64, leader: u8) -> Option<Leadership> {
        Some(Leadership {
            generation: Generation(Digest::from_bytes([1; 32])),
            term: Term(term),
            leader: PeerId::from_bytes([leader; 32]),
        })
    }

    #[test]
    fn each_leadership_is_asked_once_and_by_a_read_of_its_own() {
        let mut level = Level::default();
        assert!(!level.finds(None, ReadId(0)), "there is nobody to ask");
        assert!(level.finds(leadership(1, 1), ReadId(0)));
        assert!(!level.finds(leadership(1, 1), ReadId(1)));
        assert!(level.finds(leadership(2, 2), ReadId(1)));
        assert!(!level.answered(ReadId(0)) && !level.is_answered);
        assert!(level.answered(ReadId(1)) && level.is_answered);
        // It has fallen behind, and caught up.
        assert!(!level.finds(None, ReadId(2)) && !level.is_answered);
        assert!(level.finds(leadership(2, 2), ReadId(2)));
    }

    #[test]
    fn a_read_that_fails_is_asked_for_again() {
        let mut level = Level::default();
        assert!(level.finds(leadership(1, 1), ReadId(0)));
        level.failed(ReadId(7));
        assert!(!level.finds(leadership(1, 1), ReadId(1)));
        level.failed(ReadId(0));
        assert!(level.finds(leadership(1, 1), ReadId(1)));
    }
}
