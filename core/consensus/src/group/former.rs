//! Answers members that still wait for a node that has permanently left its group.
//!
//! A voter that was partitioned while the other members left has missed their leave messages, and
//! would wait for them forever. The voter therefore [requests a bond](crate::bonds::Input::Seek)
//! with them. Each departed node answers like a new member with an empty log, which proves that its
//! earlier incarnations have ended.
//!
//! The answer also lists the voters at the time of the departure. Members that joined during the
//! partition may store newer writes, so the voter must not recover without them.

use std::collections::BTreeSet;

use smalti_base::id::Incarnation;
use smalti_base::mutant;
use smalti_base::time::Duration;

use super::state::Group;
use crate::{
    Envelope, Generation, Hello, Index, Inquiry, Intent, LeadershipPreference, Message, Remains,
    Run, Runs, StorageClass, Terms,
};

/// A node that has left its group and stores none of the group's state.
#[derive(Debug)]
pub struct Former {
    /// A fresh incarnation, which the node never used as a member.
    me: Incarnation,
    terms: Terms,
    patience: Duration,
    /// The node's commit index when it left.
    commit: Index,
    /// The node's answer to a recovery probe for any generation.
    remains: Remains,
}

/// A departed member's response to a message.
#[derive(Debug, PartialEq, Eq)]
pub enum Reply {
    /// Send this message to the peer.
    Say(Box<Envelope>),
    /// Do not reply.
    Nothing,
    /// End the bond. The sender needs no answers, because it has a leader or belongs to no
    /// generation.
    Part,
}

impl Group {
    /// Returns this node as a departed member, or `None` if no member could wait for it.
    /// `incarnation` must never have been used.
    pub(super) fn former(&self, incarnation: Incarnation) -> Option<Former> {
        self.raft.generation()?;
        // No member waits for a read-only member.
        if !self.raft.may_write() {
            return None;
        }
        let me = self.raft.me();
        let mut voters = self.raft.log().named_from(self.raft.commit());
        voters.retain(|it| it.peer != me.peer);
        // A member that joined while the requester was away may store writes that were acknowledged
        // in the meantime.
        voters.extend(self.writers().map(|(member, _)| member));
        if mutant!(self.config, FormerNamesNobody) {
            voters.clear();
        }
        let mut departed = BTreeSet::from([me]);
        if self.config.storage == StorageClass::Volatile {
            // A member deletes its store only after it has sent its leave message. A durable member
            // therefore reports its own departure, once the store is deleted.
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
    /// Handles a message from a peer that still considers this node a member.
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
            // The leader must not promote this node to a voter.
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
