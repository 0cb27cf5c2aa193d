//! Requests the deletion of a group, and records the deleted generations.
//!
//! Only a committed log entry deletes a group. A majority of the voters therefore erases its logs,
//! and the generation never has a quorum again. A member that has missed the entry can learn of it
//! only from the [record](Deletions) that the others retain, or from a tombstone that its driver
//! has verified.

use smalti_base::id::PeerId;
use smalti_base::time::Instant;

use crate::config::Config;
use crate::context::Context;
use crate::driver::Output;
use crate::entries::Deletions;
use crate::messages::{Envelope, Message};

/// This node's pending request to delete the group.
#[derive(Default)]
pub(crate) struct DeletionRequest {
    /// The time of the next attempt, and the deadline of the attempts.
    attempts: Option<(Instant, Instant)>,
}

impl DeletionRequest {
    pub(crate) const fn start(&mut self, now: Instant, deadline: Instant) {
        self.attempts = Some((now, deadline));
    }

    pub(crate) const fn is_pending(&self) -> bool {
        self.attempts.is_some()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.attempts.map(|(next, _)| next)
    }

    /// Returns whether the request must be sent to the leader now.
    pub(crate) fn poll_attempt(&mut self, now: Instant, config: &Config) -> bool {
        let Some((_, deadline)) = self.attempts.take_if(|(next, _)| *next <= now) else {
            return false;
        };
        self.attempts = (now < deadline).then_some((now + config.heartbeat_interval, deadline));
        self.is_pending()
    }
}

/// Adds deleted generations to the hard state.
pub(crate) fn record_deletions(ctx: &mut Context, deletions: &Deletions) {
    let mut known = ctx.hard_state().deletions;
    if known.merge(deletions) {
        ctx.persist(|hard| hard.deletions = known);
        report_deletions(ctx);
    }
}

/// Reports the record of deletions to the driver.
pub(crate) fn report_deletions(ctx: &mut Context) {
    let deletions = ctx.hard_state().deletions;
    if !deletions.is_empty() {
        ctx.outputs.push_back(Output::Deleted(Box::new(deletions)));
    }
}

pub(crate) fn send_deletions(ctx: &mut Context, peer: PeerId) {
    let deletions = &ctx.hard_state().deletions;
    if !deletions.is_empty() {
        ctx.send_unaddressed(peer, Message::Deleted(Box::new(*deletions)));
    }
}

/// Exchanges the record of deletions with a peer that may have missed one. Returns whether the
/// message needs no further handling.
pub(crate) fn exchange_deletions(ctx: &mut Context, peer: PeerId, envelope: &Envelope) -> bool {
    let theirs = envelope.generation;
    let other = theirs.filter(|_| theirs != ctx.generation());
    match (&envelope.message, other) {
        (Message::Deleted(deletions), _) => {
            record_deletions(ctx, deletions);
            true
        }
        (Message::Hello(_), Some(_)) => {
            send_deletions(ctx, peer);
            false
        }
        // Safety: an answer would prove that this member has ended, and could let the sender
        // recover the deleted data.
        (Message::Recovery(_), Some(other)) => {
            send_deletions(ctx, peer);
            ctx.hard_state().deletions.contains(&other)
        }
        _ => false,
    }
}
