//! Lets a node that has permanently left its group answer the members that still wait for it.
//!
//! A voter that was partitioned while the other members left has missed their leave messages, and
//! would wait for them forever. The voter therefore [requests a bond](crate::bonds::Input::Seek)
//! with them. Each departed node answers like a new member with an empty log, which proves that its
//! earlier incarnations have ended.
//!
//! The answer also lists the voters at the time of the departure. Members that joined during the
//! partition may store newer writes, so the voter must not recover without them.
//!
//! If the group was deleted, the node answers only with the record of the deletion.

use std::collections::BTreeSet;

use smalti_base::id::Incarnation;
use smalti_base::mutant;
use smalti_base::time::Duration;

use crate::config::{LeadershipPreference, Storage};
use crate::entries::{Deletions, SharedOptions};
use crate::ids::{Generation, Index, Run, Runs};
use crate::member::GroupMember;
use crate::messages::{Envelope, Hello, Intent, Message, ProbeMessage, SurvivingState};
use crate::node::LocalNode;
use crate::raft::Raft;

/// A node that has left its group and stores none of the group's state.
#[derive(Debug)]
pub struct DepartedMember {
    /// A fresh incarnation, which the node never used as a member.
    me: Incarnation,
    options: SharedOptions,
    leader_timeout: Duration,
    /// The node's commit index when it left.
    commit: Index,
    /// The node's answer to a recovery probe for any generation.
    surviving_state: SurvivingState,
    /// The deleted generations, if the node has ended because of a deletion.
    deletions: Option<Box<Deletions>>,
}

/// A departed member's response to a message.
#[derive(Debug, PartialEq, Eq)]
pub enum DepartedReply {
    /// Send this message to the peer.
    Send(Box<Envelope>),
    /// Do not reply.
    Ignore,
    /// End the bond. The sender needs no answers, because it has a leader or belongs to no
    /// generation.
    Unbond,
}

impl DepartedMember {
    /// Describes `node` after its `member` has ended. `incarnation` must never have been used.
    pub(super) fn new(
        node: &LocalNode,
        member: Option<&GroupMember>,
        incarnation: Incarnation,
        is_deleted: bool,
    ) -> Self {
        let ctx = &node.ctx;
        let raft = member.map(GroupMember::raft);
        let me = ctx.me();
        let commit = raft.map_or(Index::ZERO, Raft::commit);
        let mut voters = raft.map_or_else(BTreeSet::new, |it| it.log().voters_since(commit));
        voters.retain(|it| it.peer != me.peer);
        // Also name the connected members. They may have joined while the requester was
        // unreachable, and may store writes that were acknowledged in that time.
        voters.extend(ctx.members().map(|(member, _)| member));
        if mutant!(ctx.config, DepartedOmitsVoters) {
            voters.clear();
        }
        let mut departed = BTreeSet::from([me]);
        if ctx.config.storage == Storage::InMemory {
            // Only an in-memory member also reports the departures of other members. A durable
            // member sends its leave message before it deletes its store, so the message does not
            // prove that the store is deleted. Each durable member therefore reports only its own
            // departure, once it has deleted its store.
            departed.extend(&ctx.departed);
        }
        Self {
            me: incarnation,
            deletions: is_deleted.then(|| Box::new(ctx.hard_state().deletions)),
            options: node.shared_options(member.and_then(|it| it.applied().rules)),
            leader_timeout: ctx.config.min_leader_timeout(),
            commit,
            surviving_state: SurvivingState {
                has_leader: false,
                has_switched: false,
                is_suspended: false,
                sealed: None,
                log: None,
                bonded: voters.into_iter().collect(),
                departed: departed.into_iter().collect(),
                rolled_back: Vec::new(),
                successors: Vec::new(),
            },
        }
    }

    /// Returns the members that this node lists in its answers.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn members(&self) -> &[crate::ids::Member] {
        &self.surviving_state.bonded
    }

    /// Handles a message from a peer that still considers this node a member.
    #[must_use]
    pub fn handle(&self, envelope: &Envelope) -> DepartedReply {
        // Safety: any other answer would prove that this member has ended, and could let the sender
        // recover the deleted data.
        if let Some(deletions) = &self.deletions {
            return match envelope.generation.filter(|of| deletions.contains(of)) {
                None => DepartedReply::Unbond,
                Some(_) => self.reply(envelope, Message::Deleted(deletions.clone())),
            };
        }
        match &envelope.message {
            Message::Hello(hello) if hello.leader.is_some() || envelope.generation.is_none() => {
                DepartedReply::Unbond
            }
            // Liveness: a delayed hello may have made the sender expect an earlier incarnation. The
            // sender then drops all answers until it receives another hello.
            Message::Hello(hello) if hello.awaits_ack || envelope.to != Some(self.me) => {
                self.reply(envelope, self.hello(hello))
            }
            Message::Recovery(inquiry) => match **inquiry {
                ProbeMessage::Request { of, round, .. } => {
                    self.reply(envelope, self.answer(of, round))
                }
                ProbeMessage::Response { .. } => DepartedReply::Ignore,
            },
            _ => DepartedReply::Ignore,
        }
    }

    fn hello(&self, received: &Hello) -> Message {
        Message::Hello(Box::new(Hello {
            options: self.options,
            leader_timeout: self.leader_timeout,
            // The leader must not promote this node to a voter.
            preference: LeadershipPreference::Observer,
            intent: Intent::Leaving,
            disk: crate::limits::DiskLevel::Normal,
            ping: 1,
            pong: received.ping,
            awaits_ack: false,
            runs: Runs::NONE,
            recovered: Index::ZERO,
            leader: None,
            commit: self.commit,
            sealed: None,
            succeeds: None,
            winner: None,
            name: None,
            voters: Vec::new(),
            clock: None,
            zone: None,
            is_standby: true,
        }))
    }

    fn answer(&self, of: Generation, round: u64) -> Message {
        let surviving_state = self.surviving_state.clone();
        Message::Recovery(Box::new(ProbeMessage::Response {
            of,
            round,
            surviving: surviving_state,
        }))
    }

    fn reply(&self, to: &Envelope, message: Message) -> DepartedReply {
        DepartedReply::Send(Box::new(Envelope {
            from: self.me,
            run: Run::default(),
            to: Some(to.from),
            generation: None,
            message,
        }))
    }
}
