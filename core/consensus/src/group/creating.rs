//! What a node has to do with the [decider](crate::creation) of its group: it asks whether the group exists, proposes
//! to create it, and tells who votes.

use std::collections::BTreeSet;

use smalti_base::id::Incarnation;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::state::{Group, Stage};
use crate::{
    Charter, CreationRule, Generation, Member, Output, Position, Report, Standing, Statement,
    Verdict,
};

/// A writer that has met no reader which has kept the state looks for one for so long: discovery may take its time.
const KEPT_PATIENCE: Duration = Duration::from_secs(30);

/// What was said to the decider, and what it has answered.
#[derive(Debug, Default)]
pub(crate) struct Creating {
    stated: Option<Box<Statement>>,
    /// `None` while the decider cannot be reached.
    verdict: Option<Verdict>,
    /// It has not been looked at yet.
    is_news: bool,
    /// A generation that was recovered takes no commands before the decider knows of it, or this instant.
    unconfirmed_until: Option<Instant>,
}

/// Where fewer vote, learners tell the decider of themselves as well.
const FEW_VOTERS: usize = 3;

/// The longest that a recovered generation waits for a decider that cannot be reached.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(3);

impl Group {
    /// The decider has answered, or cannot be reached any more.
    pub(super) fn on_decided(&mut self, verdict: Option<Verdict>) {
        self.creating.verdict = verdict;
        self.creating.is_news = true;
    }

    /// Does what the decider's last answer calls for.
    pub(super) fn go_on_creating(&mut self, now: Instant) {
        if !self.is_unconfirmed(now) {
            self.creating.unconfirmed_until = None;
        }
        if !std::mem::take(&mut self.creating.is_news) {
            return;
        }
        let verdict = self.creating.verdict.clone();
        if let Some(until) = &mut self.creating.unconfirmed_until {
            let ours = self.raft.generation();
            match &verdict {
                Some(Verdict::Created(it)) if Some(it.generation) == ours && !it.has_rival => {
                    self.creating.unconfirmed_until = None;
                }
                // Another one lives. It is waited for until the two have merged, or an operator knows better.
                Some(_) => *until = Instant::FAR_FUTURE,
                None => *until = (*until).min(now + CONFIRMED_WITHIN),
            }
        }
        let proposal = match &mut self.stage {
            // It was refused, or its fate is not known: then a later answer will tell.
            Stage::Forming(forming) => forming.proposal.take(),
            Stage::Member | Stage::Stopped => None,
        };
        if let Some(Verdict::Created(created)) = &verdict {
            if let Some(leading) = self.raft.leading_mut() {
                leading.announced.clone_from(&created.voters);
            } else if let Some(charter) = created.charter.clone()
                && matches!(self.stage, Stage::Forming(_))
            {
                self.on_creation(now, &charter, proposal.as_deref());
            }
        }
    }

    /// The decider has kept this creation.
    fn on_creation(&mut self, now: Instant, charter: &Charter, proposal: Option<&Charter>) {
        // Its creator leads only in the run that has proposed it: an earlier one may have led, and said so.
        if proposal == Some(charter) {
            self.create(now, charter);
        } else if charter.voters.contains(&self.raft.me()) {
            self.on_charter(now, charter);
        } else {
            // The decider's answers may not reach all voters.
            self.pass_on(charter);
        }
    }

    /// This member has recovered its generation, alone. Another one may do the same at this moment, if the two do not know of each
    /// other. What both acknowledged, one of them would lose when they merge. So neither does before the decider says that
    /// there is no other, or the two have merged.
    pub(super) fn await_confirmation(&mut self, now: Instant) {
        let is_needed = self.config.creation == CreationRule::Decider;
        let waits = is_needed && !mutant!(self.config, RecoveryUnconfirmed);
        self.creating.unconfirmed_until = waits.then(|| now + CONFIRMED_WITHIN);
    }

    pub(super) fn is_unconfirmed(&self, now: Instant) -> bool {
        self.creating
            .unconfirmed_until
            .is_some_and(|until| now < until)
    }

    /// When it takes commands though the decider has said nothing.
    pub(super) fn confirmation_due_at(&self) -> Option<Instant> {
        let until = self.creating.unconfirmed_until;
        until.filter(|until| *until < Instant::FAR_FUTURE)
    }

    /// An operator knows that the group is to go on from here.
    pub(super) const fn confirm(&mut self) {
        self.creating.unconfirmed_until = None;
    }

    /// Another node belongs to this generation. Where this node has proposed it, the decider has taken it, and its answer is still on the
    /// way: then this node creates it. Gives whether it has.
    pub(super) fn create_if_proposed(&mut self, now: Instant, generation: Generation) -> bool {
        let Stage::Forming(forming) = &mut self.stage else {
            return false;
        };
        let proposal = forming.proposal.take_if(|it| it.generation() == generation);
        if let Some(charter) = &proposal {
            self.create(now, charter);
        }
        proposal.is_some()
    }

    /// Whether the decider would take a creation, and this node has proposed none.
    pub(super) fn may_propose(&self) -> bool {
        let is_free = matches!(&self.stage, Stage::Forming(forming) if forming.proposal.is_none());
        let verdict = self.creating.verdict.as_ref();
        is_free && matches!(verdict, Some(Verdict::Nothing | Verdict::Kept))
    }

    /// Until when a node that looks for the group since `since` does not create it without the state that readers have kept.
    pub(super) fn awaits_kept_until(&self, since: Instant) -> Instant {
        let is_kept = self.creating.verdict == Some(Verdict::Kept);
        if is_kept && self.write_key.is_some() && self.regaining.generation().is_none() {
            since + KEPT_PATIENCE
        } else {
            Instant::ZERO
        }
    }

    /// Proposes a creation by all that look for the group. An odd number of them votes, since one more would help nobody.
    pub(super) fn propose(&mut self) {
        let mut voters = self.candidates();
        let most = voters.len().min(self.config.max_voters as usize);
        voters.truncate(most - usize::from(most.is_multiple_of(2)));
        voters.sort_unstable();
        let charter = Box::new(self.draw_charter(voters));
        if let Stage::Forming(forming) = &mut self.stage {
            forming.proposal = Some(charter);
        }
    }

    /// Tells the decider where the node stands, where that has changed.
    pub(super) fn state_to_decider(&mut self) {
        if self.votes_as_stated() {
            debug_assert_eq!(self.statement().as_ref(), self.creating.stated.as_deref());
            return;
        }
        let statement = self.statement().map(Box::new);
        if statement != self.creating.stated {
            self.creating.stated.clone_from(&statement);
            if let Some(leading) = self.raft.leading_mut() {
                // What was answered before may be older than this.
                leading.announced.clear();
            }
            self.ctx.outputs.push_back(Output::State(statement));
        }
    }

    /// Whether this member is a voter among voters that do not change, and has stated just that. So it is in nearly every turn, which then
    /// allocates no statement.
    fn votes_as_stated(&self) -> bool {
        let Some(Statement {
            incarnation,
            over,
            storage: _,
            standing: Standing::Voter(report),
        }) = self.creating.stated.as_deref()
        else {
            return false;
        };
        let Report {
            generation,
            continues,
            charter,
            term,
            is_leader,
            voters,
        } = &**report;
        let (log, leading) = (self.raft.log(), self.raft.leading());
        matches!(self.stage, Stage::Member)
            && self.raft.is_voter()
            && *incarnation == self.raft.me().incarnation
            && over.iter().copied().eq(self.former_incarnations())
            && Some(*generation) == self.raft.generation()
            && continues.iter().copied().eq(self.standing.ancestors())
            && charter.as_deref() == log.charter()
            && *term == self.raft.term()
            && *is_leader == leading.is_some()
            && leading.is_none_or(|leading| leading.to_announce.is_empty())
            && std::ptr::eq(
                log.configuration(),
                log.configuration_as_of(self.raft.commit()),
            )
            && voters.iter().eq(&log.configuration().voters)
    }

    /// The earlier incarnations of this node that the decider lists as voters.
    fn former_incarnations(&self) -> impl Iterator<Item = Incarnation> {
        let me = self.raft.me();
        let listed = match &self.creating.verdict {
            Some(Verdict::Created(created)) => Some(&created.voters),
            _ => None,
        };
        let listed = listed.into_iter().flatten();
        let former = listed.filter(move |member| member.peer == me.peer && **member != me);
        former.map(|member| member.incarnation)
    }

    fn statement(&self) -> Option<Statement> {
        if self.config.creation != CreationRule::Decider {
            return None;
        }
        let me = self.raft.me();
        let over: BTreeSet<Incarnation> = self.former_incarnations().collect();
        let may_vote = self.raft.may_write() && !self.raft.is_observer();
        let keeps = self.certificates.are_of(self.raft.generation());
        let standing = match (&self.stage, self.raft.generation()) {
            (Stage::Forming(forming), _) if may_vote && self.leaving.is_none() => {
                Standing::Candidate(forming.proposal.clone())
            }
            (Stage::Member, Some(generation)) if self.raft.is_voter() => {
                Standing::Voter(Box::new(self.voter_report(generation)))
            }
            (Stage::Member, _) if !self.raft.may_write() && keeps => Standing::Keeper,
            // Observers as well: they may be all that is left.
            (Stage::Member, Some(generation))
                if self.raft.may_write() && self.has_what_few_have() =>
            {
                Standing::Learner(generation)
            }
            // It was a voter before, and has gone over to another generation.
            (Stage::Member, Some(_)) if !over.is_empty() => Standing::Candidate(None),
            _ => return None,
        };
        Some(Statement {
            incarnation: me.incarnation,
            over,
            storage: self.config.storage,
            standing,
        })
    }

    /// What the decider is told where the node ends and keeps nothing of the group: that it never comes back as what it was.
    /// Nothing may be asked of the machine any more.
    pub(super) fn farewell(&self) -> Option<Statement> {
        self.creating.stated.as_ref().map(|stated| Statement {
            standing: Standing::Gone,
            ..Statement::clone(stated)
        })
    }

    /// Whether so few vote that all of them may be gone while this member still has what they had.
    fn has_what_few_have(&self) -> bool {
        let voters = self.raft.configuration().voters.len();
        let has_data = self.raft.last() > Position::ZERO;
        has_data && voters < FEW_VOTERS && !mutant!(self.config, LearnersNotHeard)
    }

    pub(super) fn voter_report(&self, generation: Generation) -> Report {
        let log = self.raft.log();
        let present = &log.configuration().voters;
        // Until it is committed that a voter is one no longer, it may still be counted on.
        let before = log.configuration_as_of(self.raft.commit());
        let leading = self.raft.leading();
        let to_add = leading.into_iter().flat_map(|leading| &leading.to_announce);
        let voters = present.iter().chain(&before.voters).chain(to_add).copied();
        Report {
            generation,
            continues: self.standing.ancestors().collect(),
            charter: log.charter().cloned().map(Box::new),
            term: self.raft.term(),
            is_leader: leading.is_some(),
            voters: voters.collect::<BTreeSet<Member>>(),
        }
    }
}
