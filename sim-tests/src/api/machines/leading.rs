//! The tasks of `while_leader`, and their oracles.

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::select;
use smalti::groups::{GroupAdmin, Term};
use smalti::streams::Start;
use smalti::{Consistency, Error, Group};
use smalti_sim::{sleep, timeout};

use super::counter::{NewCommand, OrderCounter, VersionedCommand};
use super::model::TASK_RESTARTED;
use crate::api::excuses::OPERATIONS;
use crate::api::process::AppProcess;

/// The interval at which an idle task checks that its node still leads.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The delay after which the outbox continues after an error.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The length of a task that ends.
pub(super) const BRIEF_TASK: Duration = Duration::from_millis(300);

impl AppProcess {
    /// Relays the events whenever this node leads. Only a shutdown may stop the member.
    pub(super) async fn run_outbox<C: VersionedCommand>(&self, group: &Group<OrderCounter<C>>) {
        let relay = |term| async move {
            loop {
                // The audit checks that the errors do not last.
                let result = self.relay(group, term).await;
                tracing::info!(?result, "relay ends");
                sleep(RETRY_DELAY).await;
            }
        };
        self.lead(group, relay).await;
    }

    async fn relay<C: VersionedCommand>(
        &self,
        group: &Group<OrderCounter<C>>,
        term: Term,
    ) -> Result<(), Error> {
        let floor = self.journal().machines.changes();
        let state = group.query((), Consistency::Strong).await?.result;
        self.observe("a leader's query", &state, floor);
        let started = self.journal().stamp();
        let start = Start::Offset(state.shop.cursor);
        let mut events = group.outputs::<u64>().start(start).build()?;
        while let Some(offset) = self.receive_event(&mut events, started).await {
            let floor = self.journal().machines.changes() + 1;
            let relayed = C::of(NewCommand::Relayed(offset + 1));
            let executed = group.execute_in_term(term, relayed).await?;
            self.observe("a leader's command", &executed.output, floor);
            self.journal().coverage.reach(OPERATIONS);
        }
        Ok(())
    }

    /// Runs a task that ends, and checks that it ends the call on a node that leads throughout.
    pub(super) async fn lead_briefly(&self) {
        let Some(member) = self.counter_member().await else {
            return;
        };
        let from = self.journal().stamp();
        let before = member.status();
        let call = self.lead(member, |_| sleep(BRIEF_TASK));
        let has_ended = timeout(3 * BRIEF_TASK, call).await.is_some();
        if !has_ended && before.is_online && before.is_leader() && leads(member, before.term) {
            self.fail_unless_disturbed(from, "a leader does not complete its task");
        }
    }

    /// Calls `while_leader`, and checks each start and each poll of its task.
    async fn lead<F: Future<Output = ()>>(&self, member: &GroupAdmin, task: impl Fn(Term) -> F) {
        let mut previous = None;
        let running = Rc::new(());
        let start = |term| {
            if Rc::strong_count(&running) > 1 {
                self.fail("a leader's task starts before the previous one is dropped");
            }
            self.check_start(member, term, previous.replace(term));
            let running = running.clone();
            let task = task(term);
            async move {
                let ticks = async {
                    loop {
                        sleep(CHECK_INTERVAL).await;
                    }
                };
                let (task, ticks) = (pin!(task), pin!(ticks));
                let mut task = pin!(select(task, ticks));
                let checked = poll_fn(|context| {
                    if !leads(member, term) {
                        let status = member.status();
                        self.fail(format_args!(
                            "a task outlives its leadership: term {term}, {status:?}"
                        ));
                    }
                    task.as_mut().poll(context).map(drop)
                });
                checked.await;
                drop(running);
            }
        };
        if let Err(reason) = member.while_leader(start).await {
            self.fail_unless_stopped(format_args!("a member stops: {reason}"));
        }
    }

    /// Checks the start of a task in `term`, whose call has last started one in `previous`.
    fn check_start(&self, member: &GroupAdmin, term: Term, previous: Option<Term>) {
        let other = self.journal().machines.leaders.insert(term, self.index);
        if previous >= Some(term) || other.is_some_and(|other| other != self.index) {
            self.fail(format_args!("a leader's task starts twice in term {term}"));
        }
        if !member.status().is_online {
            self.fail(format_args!("a task starts offline in term {term}"));
        }
        if previous.is_some() {
            self.journal().coverage.reach(TASK_RESTARTED);
        }
    }
}

fn leads(member: &GroupAdmin, term: Term) -> bool {
    let status = member.status();
    status.is_leader() && status.term == term
}
