//! Counts the supporters of an election, a commit or a read.

use smalti_consensus::entries::Configuration;
use smalti_consensus::ids::Member;
use smalti_consensus::testing::Majorities;

use super::senders::{KnownSenders, MessageSource};
use super::storage::ObservedStorage;

/// The result of a count. The variants between the first and the last name what a faulty count
/// could mistake for a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Support {
    Quorum,
    /// The supporters are a quorum only with a voter whose store was rolled back.
    WithRolledBack,
    /// The supporters are a quorum only with the member's own write, which is not durable yet.
    WithUnsyncedWrite,
    /// The supporters are a majority of either the old or the new voters, but not of both.
    OneMajority,
    /// The supporters are no quorum, and include a member that does not vote.
    WithLearner,
    Minority,
}

impl Support {
    pub(super) fn is_quorum(self) -> bool {
        self == Self::Quorum
    }
}

/// The voters from one member's point of view.
pub(super) struct Electorate<'a> {
    me: Member,
    configuration: &'a Configuration,
    senders: &'a KnownSenders,
    pub(super) storage: &'a ObservedStorage,
}

impl<'a> Electorate<'a> {
    pub(super) const fn new(
        me: Member,
        configuration: &'a Configuration,
        senders: &'a KnownSenders,
        storage: &'a ObservedStorage,
    ) -> Self {
        Self {
            me,
            configuration,
            senders,
            storage,
        }
    }

    /// Counts the other `supporters`, and the member itself if its own support `is_durable`.
    pub(super) fn tally<'b>(
        &self,
        supporters: impl Iterator<Item = &'b MessageSource> + Clone,
        is_durable: bool,
    ) -> Support {
        let count = |counts_me: bool, counts_rolled_back: bool| {
            let counts =
                |it: &MessageSource| counts_rolled_back || !self.senders.is_rolled_back(it);
            Majorities::of(self.configuration, |voter| {
                (counts_me && *voter == self.me)
                    || supporters
                        .clone()
                        .any(|it| it.member == *voter && counts(it))
            })
        };
        let majorities = count(is_durable, false);
        let is_learner = |it: &MessageSource| !self.configuration.voters.contains(&it.member);
        if majorities.is_quorum() {
            Support::Quorum
        } else if count(is_durable, true).is_quorum() {
            Support::WithRolledBack
        } else if count(true, false).is_quorum() {
            Support::WithUnsyncedWrite
        } else if majorities.of_old_voters || majorities.of_new_voters {
            Support::OneMajority
        } else if supporters.into_iter().any(is_learner) {
            Support::WithLearner
        } else {
            Support::Minority
        }
    }
}
