//! The answers of a node that has left its group for good, to members that still wait for it.
//!
//! A voter that was cut off while the others left would wait for them for ever: nobody has told it that they never come back.
//! It [asks them for a bond](crate::bonds::Input::Seek), and each answers as a new member would that has nothing:
//! by that, all that it was before is over. It also names all that voted when it left. Others may have joined meanwhile,
//! and have what was written since: the voter must hear of them, and not go on without them.

use std::collections::BTreeSet;

use smalti_base::id::Incarnation;
use smalti_base::mutant;
use smalti_base::time::Duration;

use super::state::Group;
use crate::{
    Envelope, Generation, Hello, Index, Inquiry, Intent, LeadershipPreference, Message, Remains,
    Run, Runs, StorageClass, Terms,
};

/// A node that has left its group, and keeps nothing of it.
#[derive(Debug)]
pub struct Former {
    /// Not one that it had as a member.
    me: Incarnation,
    terms: Terms,
    patience: Duration,
    /// How far it knew the log to be committed.
    commit: Index,
    /// Its answer about any generation.
    remains: Remains,
}

/// A former member's answer to a message.
#[derive(Debug, PartialEq, Eq)]
pub enum Reply {
    /// This.
    Say(Box<Envelope>),
    /// Nothing.
    Nothing,
    /// The sender needs no answers: its group goes on, or it belongs to none. The bond with it is to end.
    Part,
}

impl Group {
    /// The node as a former member, under this incarnation, which nobody has had; `None` where no member could wait for it.
    pub(super) fn former(&self, incarnation: Incarnation) -> Option<Former> {
        self.raft.generation()?;
        // Nobody waits for a member that may only read.
        if !self.raft.may_write() {
            return None;
        }
        let me = self.raft.me();
        let mut voters = self.raft.log().named_from(self.raft.commit());
        voters.retain(|it| it.peer != me.peer);
        // A member that has joined since the asker was last here may have what was acknowledged meanwhile.
        voters.extend(self.writers().map(|(member, _)| member));
        if mutant!(self.config, FormerNamesNobody) {
            voters.clear();
        }
        let mut departed = BTreeSet::from([me]);
        if self.config.storage == StorageClass::Volatile {
            // A member that says farewell forgets its store only afterwards. Where it has one, it speaks for itself once that is done.
            departed.extend(&self.ctx.departed);
        }
        Some(Former {
            me: incarnation,
            terms: self.terms(),
            patience: self.config.patience(),
            commit: self.raft.commit(),
            remains: Remains {
                goes_on: false,
                has_gone_over: false,
                sealed: None,
                part: None,
                knows: voters.into_iter().collect(),
                departed: departed.into_iter().collect(),
                rolled_back: Vec::new(),
            },
        })
    }
}

impl Former {
    /// Answers a peer that takes this node for a member.
    #[must_use]
    pub fn hear(&self, envelope: &Envelope) -> Reply {
        match &envelope.message {
            Message::Hello(hello) if hello.leader.is_some() || envelope.generation.is_none() => {
                Reply::Part
            }
            Message::Hello(hello) if hello.awaits_answer => self.say(envelope, self.hello(hello)),
            Message::Recovery(inquiry) => match **inquiry {
                Inquiry::Ask { of, round, .. } => self.say(envelope, self.answer(of, round)),
                Inquiry::Answer { .. } => Reply::Nothing,
            },
            _ => Reply::Nothing,
        }
    }

    fn hello(&self, heard: &Hello) -> Message {
        Message::Hello(Box::new(Hello {
            terms: self.terms,
            patience: self.patience,
            // It is to be made no voter.
            preference: LeadershipPreference::Observer,
            intent: Intent::Leaving,
            ping: 1,
            pong: heard.ping,
            awaits_answer: false,
            runs: Runs::NONE,
            recovered: Index::ZERO,
            leader: None,
            commit: self.commit,
            sealed: None,
            succeeds: None,
            winner: None,
            name: None,
        }))
    }

    fn answer(&self, of: Generation, round: u64) -> Message {
        let remains = self.remains.clone();
        Message::Recovery(Box::new(Inquiry::Answer { of, round, remains }))
    }

    fn say(&self, to: &Envelope, message: Message) -> Reply {
        Reply::Say(Box::new(Envelope {
            from: self.me,
            run: Run::default(),
            to: Some(to.from),
            generation: None,
            relay: None,
            message,
        }))
    }
}
