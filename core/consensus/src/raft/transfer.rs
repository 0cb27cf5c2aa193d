//! Handing over leadership (Ongaro 2014, section 3.10).

use smalti_base::time::Instant;

use super::context::Context;
use super::leading::Transfer;
use super::state::{Raft, State};
use crate::Message;

/// So many election timeouts lie between a handover that came to nothing and the next one.
const TRANSFER_PAUSE: u32 = 2;

impl Raft {
    /// Hands leadership to the voter that is furthest, if there is one.
    pub(crate) fn transfer(&mut self, ctx: &mut Context, now: Instant) {
        self.note_who_keeps_up(ctx, now);
        let until = now + self.config.election_timeout;
        let Some(leading) = self.leading() else {
            return;
        };
        if leading.transfer.is_some() || now < leading.no_transfer_before {
            return;
        }
        let able = self.configuration().new_voters().filter_map(|voter| {
            let progress = leading.progress.get(voter)?;
            let is_able = progress.is_caught_up()
                && self.is_reachable(ctx, now, voter)
                && self.is_willing(ctx, voter)
                // Messages about elections are not relayed.
                && !ctx.relayed.contains_key(&voter.peer);
            is_able.then_some((progress.matched, *voter))
        });
        if let Some((_, target)) = able.max()
            && let Some(leading) = self.leading_mut()
        {
            leading.transfer = Some(Transfer {
                target,
                until,
                is_told: false,
            });
            self.go_on_with_transfer(ctx, now);
        }
    }

    /// Tells the target once it has the whole log; goes on leading where that takes too long.
    pub(crate) fn go_on_with_transfer(&mut self, ctx: &mut Context, now: Instant) {
        let (last, timeout) = (self.log.last().index, self.config.election_timeout);
        let term = self.term;
        let State::Leader(leading) = &mut self.state else {
            return;
        };
        let Some(transfer) = &mut leading.transfer else {
            return;
        };
        if now >= transfer.until {
            leading.transfer = None;
            // Commands that have waited are to get through before the next one.
            leading.no_transfer_before = now + TRANSFER_PAUSE * timeout;
            return;
        }
        let target = transfer.target;
        let has_all = leading
            .progress
            .get(&target)
            .is_some_and(|it| it.matched == last);
        if has_all && !transfer.is_told {
            transfer.is_told = true;
            self.send_to(ctx, target, Message::TimeoutNow { term });
        }
    }

    /// Whether this member leads, and the log may grow: the target of a handover must have all of it, so it stands still
    /// meanwhile (schedule H29). What follows the end of a generation has no effect.
    pub(crate) const fn takes_commands(&self) -> bool {
        match &self.state {
            State::Leader(leading) => leading.transfer.is_none() && !self.has_ended,
            _ => false,
        }
    }
}
