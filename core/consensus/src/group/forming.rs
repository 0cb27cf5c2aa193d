//! Forming: how candidates become a group, and how one that cannot be completed is left.

use std::collections::BTreeSet;

use rand::Rng;
use smalti_base::id::{Incarnation, PeerId};
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::state::{Forming, Group, Invitation, Merging, Recovering, Stage};
use crate::raft::{Leading, Peer};
use crate::replica::Standing;
use crate::{
    Charter, CreationRule, Event, Generation, Index, LeadershipPreference, Manifest, Member,
    Message, Position, Term, VOTERS_MAX,
};

/// `Any` waits for candidates it has not met so many times as long as for others.
const PATIENCE: u32 = 3;
/// News of candidates put a creation off no longer than so many times the quiet that it wants.
const NEWS_PATIENCE: u32 = 10;

/// Why a voter that a creation lists will do nothing for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// Its incarnation is over.
    IsOver,
    /// It has accepted another.
    IsElsewhere,
}

impl Group {
    /// When something about the creation is due.
    pub(super) fn forming_due_at(&self) -> Option<Instant> {
        let Stage::Forming(forming) = &self.stage else {
            return None;
        };
        if self.raft.is_observer() || self.surroundings.is_created || self.leaving.is_some() {
            return None;
        }
        if self.regaining.is_busy() || self.meets_another() {
            return None;
        }
        if self.config.creation == CreationRule::Decider {
            let at = self.quiet_at(forming);
            let at = at.max(self.awaits_kept_until(forming.since));
            return self.may_propose().then_some(at);
        }
        let promised_until = forming.promised.map(|(_, until)| until);
        let attempt_until = forming.attempt.as_ref().map(|attempt| attempt.until);
        let at = self
            .quiet_at(forming)
            .max(promised_until.unwrap_or(Instant::ZERO));
        if let Some(until) = attempt_until {
            return Some(until);
        }
        self.first_voters().is_some().then_some(at)
    }

    /// When it will have been quiet for long enough to create the group.
    fn quiet_at(&self, forming: &Forming) -> Instant {
        let delay = self.config.bootstrap_delay;
        // Peers that come and go, or start again and again, do not put it off for ever.
        let quiet = (forming.news_at + delay).min(forming.since + delay * NEWS_PATIENCE);
        if self.surroundings.incomplete && self.config.creation == CreationRule::MayLoseWrites {
            // Somebody is known of that was not met yet: two generations would be the price of haste
            // (schedule H13).
            return quiet.max(forming.since + delay * PATIENCE);
        }
        quiet
    }

    /// This node and all others that look for the group and may vote.
    pub(super) fn candidates(&self) -> Vec<Member> {
        let mut candidates: Vec<Member> = vec![self.raft.me()];
        for (id, peer) in &self.ctx.peers {
            if let (Some(incarnation), None) = (peer.incarnation, peer.generation)
                && peer.preference != LeadershipPreference::Observer
            {
                candidates.push(Member {
                    peer: *id,
                    incarnation,
                });
            }
        }
        candidates
    }

    /// The voters that a creation by us would list; `None` where it is not for us to create the group, or not yet.
    fn first_voters(&self) -> Option<Vec<Member>> {
        let mut candidates = self.candidates();
        candidates.sort_unstable();
        let needed = match self.config.creation {
            CreationRule::Decider | CreationRule::MayLoseWrites => 1,
            CreationRule::Expect(expected) => expected as usize,
        };
        let is_ours = candidates.first() == Some(&self.raft.me());
        candidates.truncate(self.config.max_voters as usize);
        (is_ours && candidates.len() >= needed).then_some(candidates)
    }

    /// Candidates have come or gone, or time has passed.
    pub(super) fn go_on_forming(&mut self, now: Instant) {
        let present: BTreeSet<PeerId> = self
            .ctx
            .peers
            .iter()
            .filter(|(_, peer)| peer.generation.is_none() && peer.incarnation.is_some())
            // Nobody waits for those that never create a group.
            .filter(|(_, peer)| peer.may_write)
            .map(|(id, _)| *id)
            .collect();
        let Stage::Forming(forming) = &mut self.stage else {
            return;
        };
        if !present.is_subset(&forming.met) {
            forming.news_at = now;
        }
        forming.met = present;
        if forming.promised.is_some_and(|(_, until)| until <= now) {
            forming.promised = None;
        }
        if forming
            .attempt
            .as_ref()
            .is_some_and(|attempt| attempt.until <= now)
        {
            forming.attempt = None;
        }
        let is_due = self.forming_due_at().is_some_and(|at| at <= now);
        let Stage::Forming(forming) = &self.stage else {
            return;
        };
        if !is_due || forming.attempt.is_some() {
            return;
        }
        if self.config.creation == CreationRule::Decider {
            self.propose();
            return;
        }
        let Some(voters) = self.first_voters() else {
            return;
        };
        if voters.len() == 1 {
            self.create_with(now, voters);
            return;
        }
        let round = self.ctx.rng.next_u64();
        let until = now + self.config.election_timeout;
        let me = self.raft.me();
        for voter in voters.iter().filter(|voter| **voter != me) {
            let invitation = Message::Invite {
                round,
                voters: voters.clone(),
            };
            self.send(voter.peer, invitation);
        }
        if let Stage::Forming(forming) = &mut self.stage {
            forming.attempt = Some(Invitation {
                round,
                voters,
                promised: BTreeSet::new(),
                until,
            });
        }
    }

    /// Another candidate wants to create the group with us.
    pub(super) fn on_invite(&mut self, now: Instant, from: Member, round: u64, voters: &[Member]) {
        let until = now + self.config.election_timeout;
        let (me, is_observer) = (self.raft.me(), self.raft.is_observer());
        let Stage::Forming(forming) = &mut self.stage else {
            return;
        };
        let is_free = forming
            .promised
            .is_none_or(|(peer, until)| peer == from.peer || until <= now);
        // Of two that try at once the smaller goes on.
        let yields = forming.attempt.is_none() || from.peer < me.peer;
        if !is_observer && voters.contains(&me) && is_free && yields {
            forming.attempt = None;
            forming.promised = Some((from.peer, until));
            self.send(from.peer, Message::Promise { round });
        }
    }

    /// A candidate would take part in our creation.
    pub(super) fn on_promise(&mut self, now: Instant, from: Member, round: u64) {
        let me = self.raft.me();
        let Stage::Forming(forming) = &mut self.stage else {
            return;
        };
        let Some(attempt) = &mut forming.attempt else {
            return;
        };
        if attempt.round != round || !attempt.voters.contains(&from) || attempt.until <= now {
            return;
        }
        attempt.promised.insert(from);
        let mut others = attempt.voters.iter().filter(|voter| **voter != me);
        if others.all(|voter| attempt.promised.contains(voter)) {
            let voters = std::mem::take(&mut attempt.voters);
            self.create_with(now, voters);
        }
    }

    fn create_with(&mut self, now: Instant, voters: Vec<Member>) {
        let charter = self.draw_charter(voters);
        self.create(now, &charter);
    }

    /// Creates the group: the creator leads term 1, in this run alone. It says nothing of it before it is
    /// durable: else it could forget it, and take part in another (schedule A-v).
    pub(super) fn create(&mut self, now: Instant, charter: &Charter) {
        if charter.parent.is_some() {
            self.regaining.begin(charter.clone());
            return;
        }
        self.accept(now, charter.clone());
        self.raft.lead_as_creator(&mut self.ctx, now);
        self.note_leader(now);
        self.pass_on(charter);
    }

    /// How a group would begin that this node creates now.
    pub(super) fn draw_charter(&mut self, voters: Vec<Member>) -> Charter {
        // The others become voters once they have the state.
        if let Some(parent) = self.regaining.generation() {
            return self.charter_of_recovery(parent);
        }
        let mut nonce = [0; 32];
        // The same members may create the group again. Its messages must not be taken for those of its
        // earlier generation (schedule H1).
        if !mutant!(self.config, GenerationWithoutFreshBytes) {
            self.ctx.rng.fill_bytes(&mut nonce);
        }
        let expected = match self.config.creation {
            CreationRule::Decider | CreationRule::MayLoseWrites => 0,
            CreationRule::Expect(expected) => expected,
        };
        let rules = self.first_rules(&voters);
        Charter {
            group: self.id,
            nonce,
            rules,
            creator: self.raft.me(),
            voters,
            expected,
            parent: None,
        }
    }

    /// Takes part in a creation, for good: an incarnation accepts one ever.
    fn accept(&mut self, now: Instant, charter: Charter) {
        let generation = charter.generation();
        let is_new = self.raft.generation().is_none();
        self.raft.accept(&mut self.ctx, now, charter);
        self.stage = Stage::Member;
        self.recovering = Recovering::new(now);
        self.introduce_anew(now);
        if is_new {
            self.event(Event::Joined(generation));
        }
    }

    /// A creation has come, from its creator or another member.
    pub(super) fn on_charter(&mut self, now: Instant, charter: &Charter) {
        let generation = charter.generation();
        let is_listed =
            charter.voters.contains(&self.raft.me()) && charter.voters.contains(&charter.creator);
        // A member that joined it without an entry yet may still accept it; one that belongs to another may not.
        let is_free = self.raft.generation().is_none_or(|ours| ours == generation)
            && self.raft.last() == Position::ZERO;
        if charter.group != self.id
            || !self.raft.may_write()
            || !is_listed
            || !is_free
            || charter.voters.len() > VOTERS_MAX
        {
            return;
        }
        if self.create_if_proposed(now, generation) {
            return;
        }
        self.accept(now, charter.clone());
        // The creator may not have reached all.
        self.pass_on(charter);
    }

    /// Tells all listed voters that there is a bond with, unless they know.
    pub(super) fn pass_on(&mut self, charter: &Charter) {
        for voter in &charter.voters {
            if *voter != self.raft.me() && *voter != charter.creator {
                self.pass_on_to(charter, *voter);
            }
        }
    }

    fn pass_on_to(&mut self, charter: &Charter, voter: Member) {
        let needs_it = self.ctx.peers.get(&voter.peer).is_some_and(|peer| {
            peer.incarnation == Some(voter.incarnation) && peer.generation.is_none()
        });
        if needs_it {
            self.send_durably(voter.peer, Message::Creation(Box::new(charter.clone())));
        }
    }

    /// A peer has said who it is: it may belong to a generation that we join, lack a creation that lists
    /// it, or be the proof that ours cannot be completed.
    pub(super) fn on_acquaintance(&mut self, now: Instant, id: PeerId) {
        let Some(peer) = self.ctx.peers.get(&id) else {
            return;
        };
        match (self.raft.generation(), peer.generation) {
            // A late node joins what is there, with a leader or without (schedule H14); but not what it has
            // left itself, which others may have joined on its word, nor what only those speak of who may not write:
            // it may never have been.
            (None, Some(theirs)) if self.left != Some(theirs) && peer.may_write => {
                self.join(now, theirs);
            }
            (Some(_), None) => {
                let voter = peer.incarnation.map(|incarnation| Member {
                    peer: id,
                    incarnation,
                });
                if let (Some(voter), Some(charter)) = (voter, self.raft.log().charter().cloned())
                    && charter.voters.contains(&voter)
                {
                    self.pass_on_to(&charter, voter);
                }
            }
            _ => {}
        }
        self.leave_if_void(now);
        self.go_on_forming(now);
    }

    /// Becomes a learner of a generation, or creates it where it is what this node has proposed.
    fn join(&mut self, now: Instant, generation: Generation) {
        if self.create_if_proposed(now, generation) {
            return;
        }
        self.raft.join(&mut self.ctx, now, generation);
        self.stage = Stage::Member;
        self.recovering = Recovering::new(now);
        self.introduce_anew(now);
        self.event(Event::Joined(generation));
    }

    /// Leaves a creation that can never be completed: on proof, or because a member that had the proof says
    /// so. Only while nothing after it is known to be committed: later it would drop what was acknowledged.
    fn leave_if_void(&mut self, now: Instant) {
        // Entries that carry nothing of anybody's may go with it.
        if self.raft.generation().is_none()
            || self.raft.commit() > Index(1)
            || self.raft.log().has_data()
        {
            return;
        }
        // Others may know of more: of voters that were added since, without which nobody is to judge. Or may have known, and have left
        // for good.
        let ours = self.raft.generation();
        let mut peers = self.ctx.peers.values();
        if peers
            .any(|it| it.commit > Index(1) && (it.generation.is_none() || it.generation == ours))
        {
            return;
        }
        // A member that has joined it without an entry cannot judge. Without this, those who have left it would
        // find it advertised by those who joined it on their word, and nobody could ever create the group again.
        let is_told = self.contacts.values().any(|it| it.left == ours);
        if is_told || self.is_void() {
            self.leave_generation(now);
        }
    }

    /// Whether so many of the creation's voters hold another, or are in another incarnation, that the others are no
    /// majority, or that fewer than expected can accept it.
    fn is_void(&self) -> bool {
        let Some(charter) = self.raft.log().charter() else {
            return false;
        };
        let listed = charter.voters.len();
        // Of those in another incarnation each may have accepted it before. Only a leader that has not yet learnt of
        // enough acceptances knows better: what was ever acknowledged would be in its log.
        let leading = self.raft.leading();
        let waits_for = leading.filter(|leading| !leading.is_accepted);
        let (mut gone, mut never_accepted) = (0, 0);
        for voter in &charter.voters {
            let Some(fate) = self.fate_of(voter) else {
                continue;
            };
            gone += 1;
            let has_accepted = |leading: &Leading| {
                let progress = leading.progress.get(voter);
                progress.is_some_and(|it| it.matched > Index::ZERO)
            };
            let may_have_accepted = fate == Fate::IsOver && waits_for.is_none_or(has_accepted);
            never_accepted += usize::from(!may_have_accepted);
        }
        let expected = charter.expected as usize;
        gone > 0 && (listed - gone < listed / 2 + 1 || listed - never_accepted < expected)
    }

    /// What has become of a listed voter that is not there any more; `None` where that is not proved.
    pub(super) fn fate_of(&self, voter: &Member) -> Option<Fate> {
        let peer = self.ctx.peers.get(&voter.peer)?;
        let contact = self.contacts.get(&voter.peer)?;
        // The answer to a question that we asked after we had accepted: what was said before may be older than
        // the incarnation that is listed.
        if *voter == self.raft.me() || contact.pong < self.ping {
            return None;
        }
        if peer.incarnation? != voter.incarnation {
            return Some(Fate::IsOver);
        }
        (peer.generation? != self.raft.generation()?).then_some(Fate::IsElsewhere)
    }

    /// Goes where others are that have something, once the generation has lost its quorum in which this member has nothing.
    ///
    /// It has never acknowledged anything there, so that nothing rests on it but votes that it may have given, and those
    /// stay true: to those whom it leaves it has crashed for good. It does not tell them that the generation is void,
    /// as whoever has the proof of that does: others may have all of it. If that one goes on some day, the two meet.
    /// Without this, a node that came to a group as it died would wait for ever beside the next one.
    pub(super) fn leave_for_another(&mut self, now: Instant) {
        let is_elsewhere = |peer: &Peer| {
            peer.generation.is_some()
                && peer.generation != self.raft.generation()
                && peer.commit > Index::ZERO
        };
        // Nobody of it is there any more. The decider knows whether another group may be created.
        let is_alone =
            self.config.creation == CreationRule::Decider && self.members().next().is_none();
        if self.raft.last() == Position::ZERO
            && (is_alone || self.ctx.peers.values().any(is_elsewhere))
        {
            self.begin_anew(now);
        }
    }

    fn leave_generation(&mut self, now: Instant) {
        self.left = self.raft.generation();
        self.begin_anew(now);
    }

    /// Forms a group again, and knows nothing of the generation that it has left.
    fn begin_anew(&mut self, now: Instant) {
        let Some(left) = self.raft.generation() else {
            return;
        };
        // A fresh incarnation, in the same write: what the one before has promised stays true for ever,
        // so that proofs do not age (schedules A-ii, A-iii).
        let incarnation = self.next_incarnation();
        self.become_another(now, incarnation, None);
        self.stage = Stage::Forming(Forming::new(now));
        self.ctx.disk.reset();
        self.raft.persist_hard_state(&mut self.ctx);
        self.introduce_anew(now);
        self.event(Event::LeftGeneration(left));
    }

    /// An incarnation that nobody has had before.
    pub(super) fn next_incarnation(&mut self) -> Incarnation {
        Incarnation::from_rng(&mut self.ctx.rng)
    }

    /// Becomes another member, which has promised nothing, and has nothing but the snapshot of `manifest`. What the disk has
    /// is the caller's.
    fn become_another(
        &mut self,
        now: Instant,
        incarnation: Incarnation,
        snapshot: Option<&Manifest>,
    ) {
        if self.raft.leader().is_some() {
            self.event(Event::Leader(Term::ZERO, None));
        }
        self.raft = self.raft.next(incarnation, snapshot);
        self.standing = Standing::default();
        self.merging = Merging::default();
        self.recovering = Recovering::new(now);
        (self.applied, self.commands) = (Index::ZERO, 0);
        for contact in self.contacts.values_mut() {
            contact.pong = 0;
        }
    }

    /// Becomes a learner of another generation, with the snapshot of `manifest` as all that it has. The caller writes that,
    /// and then the hard state, in one.
    pub(super) fn enter(
        &mut self,
        now: Instant,
        incarnation: Incarnation,
        manifest: &Manifest,
        (standing, commands): (&Standing, u64),
    ) {
        self.become_another(now, incarnation, Some(manifest));
        self.stage = Stage::Member;
        self.standing.clone_from(standing);
        self.raft.set_ended(!standing.is_open());
        (self.applied, self.commands) = (manifest.position.index, commands);
        self.ctx.disk.forget_held();
        self.raft.await_leader(&mut self.ctx, now);
        self.introduce_anew(now);
    }

    /// The creation of a generation that goes on from `parent`, by this node alone, as its next member.
    pub(super) fn charter_of_recovery(&mut self, parent: Generation) -> Charter {
        let mut nonce = [0; 32];
        self.ctx.rng.fill_bytes(&mut nonce);
        let creator = Member {
            peer: self.raft.me().peer,
            incarnation: self.next_incarnation(),
        };
        Charter {
            group: self.id,
            nonce,
            rules: self.rules_of_recovery(),
            creator,
            voters: vec![creator],
            expected: 0,
            parent: Some(parent),
        }
    }
}
