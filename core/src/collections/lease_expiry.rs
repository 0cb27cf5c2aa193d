//! The task with which each writer of a set of leases expires sessions.
//!
//! The task runs even if the application has no handle, because the holders may all be clients.

use std::sync::Arc;

use smalti_base::id::StoreId;
use smalti_collections::leases::LeaseOperation;
use smalti_collections::sessions::SessionExpiry;
use smalti_collections::{Command, Operations};

use super::replica::ReplicaShared;
use crate::groups::{CommandSender, Condition};
use crate::observer;
use crate::runtime::BoxFuture;
use crate::task::optional;
use crate::task::timer::Timer;

/// Runs until the member has stopped.
pub(super) async fn run(commands: CommandSender, id: StoreId, shared: Arc<ReplicaShared>) {
    let runtime = commands.tasks.runtime();
    let mut timer = Timer::new(runtime.clone());
    let mut expiry = SessionExpiry::default();
    let mut command: Option<BoxFuture<'_, ()>> = None;
    let mut updated = Condition::counted(shared.snapshot.published(), &commands.status);
    loop {
        let is_leader = commands.status.borrow().is_leader();
        // Sessions have no values, so they expire even while a value is undecodable.
        let contents = shared.snapshot.view().into_current();
        // Safety: read the clock after taking the view. The expiry of a lease is timed from this
        // moment, which must not be earlier than a renewal that the view contains.
        let now = runtime.now();
        if let Some(table) = contents.leases() {
            table.observe(now, &mut expiry);
        }
        drop(contents);
        if command.is_none()
            && let expired @ [_, ..] = &*expiry.take_expired(now, is_leader)
        {
            observer::report(observer::Event::LeaseExpired(id));
            tracing::info!(leases = %id.label(), "expiring the leases of an unresponsive node");
            let mut operations = Operations::default();
            let commands = &commands;
            operations.push(&LeaseOperation::Expire(expired.to_vec()));
            command = Some(Box::pin(async move {
                // After a failure, the sessions become due again.
                let _ = commands
                    .execute::<Command<'_>>("expire_leases", operations.command(0, None))
                    .await;
            }));
        }
        let changed = Condition::when(&commands.status, move |it| it.is_leader() != is_leader);
        crate::select! {
            () = optional(command.as_mut()) => command = None,
            updated = &mut updated => if updated.is_err() { return },
            changed = changed => if changed.is_err() { return },
            _ = timer.until(expiry.poll_timeout(now).map(|at| (at, "expiry of leases"))) => {},
        }
    }
}
