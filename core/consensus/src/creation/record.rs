//! What a decider keeps of one group.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;

use crate::{Charter, Created, Generation, Member, Report, Standing, Statement, Term};

/// The most generations that are kept of one group. There is more than one only where two groups have formed all the same.
const GENERATIONS_MAX: usize = 8;

/// The generations of one group that may still live: each has a voter that is not known to be gone.
///
/// A voter is gone once its node says so, in a later incarnation or as it leaves, or where a decider
/// [forgets](Self::forget) it. While there is any, no creation is taken: it could have acknowledged writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Record(Vec<Known>);

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Known {
    created: Created,
    /// The term of the leader that has last said who votes. 0: none has.
    term: Term,
}

impl Record {
    /// Of a group that was never created.
    pub(super) const fn new() -> Self {
        Self(Vec::new())
    }

    /// The generation that nodes without one are told of.
    #[must_use]
    pub fn first(&self) -> Option<&Created> {
        self.0.first().map(|known| &known.created)
    }

    /// What is known of `generation`.
    #[must_use]
    pub fn get(&self, generation: &Generation) -> Option<&Created> {
        let mut all = self.0.iter().map(|known| &known.created);
        all.find(|created| created.generation == *generation)
    }

    /// The same, as its voters are told of it.
    #[must_use]
    pub fn told_of(&self, generation: &Generation) -> Option<Created> {
        let created = self.get(generation)?.clone();
        let is_rival = |known: &Known| {
            let other = known.created.generation;
            other != *generation && !created.continues.contains(&other)
        };
        let has_rival = self.0.iter().any(is_rival);
        Some(Created {
            has_rival,
            ..created
        })
    }

    /// All voters that are not known to be gone.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.0.iter().flat_map(|known| &known.created.voters)
    }

    /// Takes note of what `peer` says. A creation is taken only if `may_create`, and if no other may still live.
    pub fn hear(&mut self, peer: PeerId, statement: &Statement, may_create: bool) {
        let over = statement.over.iter();
        // It is the present one that speaks.
        for &incarnation in over.filter(|it| **it != statement.incarnation) {
            self.forget(&Member { peer, incarnation });
        }
        let speaker = Member {
            peer,
            incarnation: statement.incarnation,
        };
        match &statement.standing {
            Standing::Gone => self.forget(&speaker),
            Standing::Candidate(None) | Standing::Learner(_) | Standing::Keeper => {}
            // The first one stays: a node that proposes another is told of it.
            Standing::Candidate(Some(charter)) if may_create && self.0.is_empty() => {
                self.create(charter);
            }
            Standing::Candidate(Some(_)) => {}
            Standing::Voter(report) => self.report(speaker, report),
        }
    }

    /// This voter is gone.
    pub fn forget(&mut self, member: &Member) {
        for known in &mut self.0 {
            known.created.voters.remove(member);
        }
        self.0.retain(|known| !known.created.voters.is_empty());
    }

    fn create(&mut self, charter: &Charter) {
        self.0.push(Known {
            created: Created {
                generation: charter.generation(),
                charter: Some(Box::new(charter.clone())),
                // All of them, not the creator alone: the others can acknowledge without it.
                voters: charter.voters.iter().copied().collect(),
                continues: BTreeSet::new(),
                has_rival: false,
            },
            term: Term::ZERO,
        });
        self.0.retain(|known| !known.created.voters.is_empty());
    }

    fn report(&mut self, speaker: Member, report: &Report) {
        let is_leader = report.is_leader;
        let mut all = self.0.iter_mut();
        let Some(known) = all.find(|known| known.created.generation == report.generation) else {
            // A decider that has lost its memory learns of the group by any voter.
            if self.0.len() < GENERATIONS_MAX {
                let mut voters = report.voters.clone();
                voters.insert(speaker);
                self.0.push(Known {
                    created: Created {
                        generation: report.generation,
                        charter: report.charter.clone(),
                        voters,
                        continues: report.continues.clone(),
                        has_rival: false,
                    },
                    term: if is_leader { report.term } else { Term::ZERO },
                });
            }
            return;
        };
        if is_leader && report.term >= known.term {
            // Nobody votes but those that the latest leader names.
            known.term = report.term;
            known.created.voters.clone_from(&report.voters);
        }
        // It may have been added by a leader that could not say so.
        known.created.voters.insert(speaker);
    }
}
