//! Accepts this node's commands, and reports their outcomes.

use std::collections::BTreeSet;

use smalti_base::mutant;

use crate::config::Config;
use crate::context::Context;
use crate::driver::{CallId, Outcome, Output, Rejection};
use crate::entries::{Commands, SessionOwner};
use crate::ids::{Member, Term};
use crate::raft::Raft;
use crate::replica::SessionClient;

/// The size of commands, in bytes, that may take a noticeable time to cross a slow link.
pub(crate) const BULK_BYTES: usize = 32 << 10;

/// The pending commands of this node. Those that were never sent outlast a generation.
pub(crate) struct LocalCalls {
    client: SessionClient,
    /// The member and the term to which `bound` refers. The member is included because the same
    /// term number can recur in another generation, where the member has a different incarnation.
    leadership: Option<(Member, Term)>,
    /// The calls that may be appended only under that leadership.
    bound: BTreeSet<CallId>,
    /// The calls that were cancelled because their term has ended, and whose outcome is not known
    /// yet.
    fenced: BTreeSet<CallId>,
}

impl LocalCalls {
    pub(super) fn new(owner: SessionOwner, config: &Config) -> Self {
        Self {
            client: SessionClient::new(owner, config.forward_timeout),
            leadership: None,
            bound: BTreeSet::new(),
            fenced: BTreeSet::new(),
        }
    }

    pub(crate) const fn client(&self) -> &SessionClient {
        &self.client
    }

    pub(crate) const fn client_mut(&mut self) -> &mut SessionClient {
        &mut self.client
    }

    /// Queues commands that may be appended only while this member leads `term`. The caller must
    /// [fence](Self::fence) the earlier ones first.
    pub(crate) fn execute_in_term(
        &mut self,
        term: Term,
        first: CallId,
        commands: Commands,
    ) -> Result<(), Rejection> {
        if self.leadership.is_none_or(|(_, led)| led != term) {
            return Err(Rejection::NotLeader);
        }
        let count = commands.count() as usize;
        self.client.execute_many(first, commands)?;
        self.bound.extend((first.0..).take(count).map(CallId));
        Ok(())
    }

    /// Cancels the term-bound calls if this member no longer leads their term. This method must run
    /// before any command is sent.
    ///
    /// Without the cancellation, the session would resend these calls to the next leader. They
    /// could then be applied after commands that the caller has not seen. The session resends a
    /// cancelled call as an empty placeholder instead. If the original entry survives the leader
    /// change, it is applied and the call completes normally. Otherwise, the placeholder is applied
    /// and the call fails with `NotLeader`. In both cases, the caller learns whether the command
    /// took effect.
    pub(crate) fn fence(&mut self, ctx: &mut Context, raft: Option<&Raft>) {
        let leadership = raft
            .filter(|raft| raft.is_leader())
            .map(|it| (ctx.me(), it.term()));
        let has_changed = std::mem::replace(&mut self.leadership, leadership) != leadership;
        if !has_changed || mutant!(ctx.config, CommandRetriedInLaterTerm) {
            return;
        }
        for call in std::mem::take(&mut self.bound) {
            self.fenced.insert(call);
            self.client.cancel(call);
        }
        self.complete(ctx);
    }

    /// Reports the calls that have ended.
    pub(crate) fn complete(&mut self, ctx: &mut Context) {
        while let Some((first, outcome)) = self.client.poll_ended() {
            let outcome = self.ended(first, outcome);
            ctx.outputs.push_back(Output::Ended(first, outcome));
        }
    }

    /// Forgets the calls that have ended, and returns the outcome to report for them.
    fn ended(&mut self, first: CallId, outcome: Outcome) -> Outcome {
        if self.bound.is_empty() && self.fenced.is_empty() {
            return outcome;
        }
        let is_fenced = self.fenced.contains(&first);
        for call in (first.0..).take(outcome.count()).map(CallId) {
            self.bound.remove(&call);
            self.fenced.remove(&call);
        }
        match outcome {
            Outcome::Cancelled if is_fenced => Outcome::Rejected(Rejection::NotLeader),
            outcome => outcome,
        }
    }
}
