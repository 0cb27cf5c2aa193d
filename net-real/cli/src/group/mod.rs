//! `smalti group`, the admin commands for Raft groups.
//!
//! Each command prints its effect, asks for confirmation if necessary, sends the operation to the
//! members, and waits for it to complete.

mod archive;
mod backup;
mod credentials;
mod forget;
mod log;
mod plan;
mod restore;
mod selector;
mod target;

use std::io::IsTerminal;
use std::time::Duration;

use futures_util::future::join_all;
use smalti::admin::Operation;
use smalti_core::internal::OperationRefused;
use tokio::sync::oneshot;

pub(crate) use self::credentials::{
    CredentialArguments, Credentials, TicketOptions, Tickets, WriteKeyArguments, explain,
};
pub(crate) use self::log::{ConsumerGroupAction, RetentionChange, consumer_group, parse_offsets};
pub(crate) use self::plan::Action;
use self::plan::Plan;
pub(crate) use self::selector::{GroupKind, Selector, argument, search};
use self::target::Target;
use crate::args::OperatorArguments;
use crate::data::output::note;
use crate::observer::{Observer, observe};
use crate::{Failure, print};

/// The timeout of an operation. Members need a few seconds to conclude that they have lost quorum.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The interval at which completion is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) const UNCHECKED_TICKETS: &str = "the group requires tickets, but the tickets of its members are \
    not verified; pass the issuer's public key with --ticket-key, or pass --no-ticket-check";

/// Runs a group command, and returns whether it completed.
pub(crate) async fn run(arguments: OperatorArguments, action: Action) -> Result<bool, Failure> {
    let OperatorArguments {
        observer,
        write_key,
        group,
        dry_run,
        yes,
        credentials,
    } = arguments;
    let credentials = Credentials::new(credentials, Some(write_key))?;
    observe(observer, credentials.key(), async |observer| {
        credentials.tickets.present(observer)?;
        if let Action::Backup(file, except) | Action::Restore(file, except) = &action {
            let options = backup::BackupOptions {
                credentials: &credentials,
                group: file.as_ref().map(|_| &*group),
                file: file.as_deref().unwrap_or(group.as_ref()),
                except,
                dry_run,
                yes,
            };
            return match &action {
                Action::Backup(..) => backup::create(observer, options).await,
                _ => restore::restore(observer, options).await,
            };
        }
        let only_displays = matches!(&action, Action::Retention(change) if change.is_empty());
        let group = if only_displays && Selector::parse(&group, &credentials).is_err() {
            let found = search(&observer.latest_claims(), &group);
            found.map_err(Failure::Impossible)?.id.to_string()
        } else {
            group
        };
        if let Action::Forget(node) = &action {
            let options = forget::ForgetOptions {
                credentials: &credentials,
                group: &group,
                node,
                dry_run,
                yes,
            };
            return forget::forget(observer, options).await;
        }
        let target = Target::find(observer, &group, &credentials).await?;
        if target.has_unchecked_tickets {
            note(format_args!("warning: {UNCHECKED_TICKETS}"));
        }
        let report = target.observe(observer).await;
        if only_displays {
            let group = plan::find(&report, target.group()).map_err(Failure::Impossible)?;
            print_line(&log::describe(&group.retention))?;
            return Ok(true);
        }
        let plan = Plan::new(&report, target.group(), &action).map_err(Failure::Impossible)?;
        print_line(&plan.effect)?;
        if dry_run {
            print_line("dry run: nothing was changed")?;
            return Ok(true);
        }
        if plan.is_dangerous && !yes && !confirm().await? {
            print_line("nothing was changed")?;
            return Ok(false);
        }
        match plan.operation {
            Operation::Skip(_) => skip(observer, &target, &plan).await,
            Operation::Delete => {
                let outcome = "done: the group is deleted; a node that opens it or is waiting for it creates an empty group";
                commit(observer, &target, &plan, outcome).await
            }
            Operation::SetRetention(_) | Operation::ConsumerGroup { .. } => {
                commit(observer, &target, &plan, "done").await
            }
            _ => execute(observer, &target, &plan).await,
        }
    })
    .await
}

/// Sends a skip to every member that has stopped. Returns whether all of them have accepted it.
async fn skip(observer: &Observer, target: &Target, plan: &Plan) -> Result<bool, Failure> {
    let network = observer.network();
    let mut is_done = true;
    let skips = plan.peers.iter().map(|peer| async move {
        smalti::select! {
            result = network.admin().operate(*peer, &target.credentials, plan.operation) => {
                result.map_err(|error| explain(*peer, &error))
            },
            () = observer.sleep(OPERATION_TIMEOUT) => Err(format!("peer {}: timed out", peer.short())),
        }
    });
    for (peer, result) in plan.peers.iter().zip(join_all(skips).await) {
        match result {
            Ok(()) => print_line(&format!("{} will skip the entry; restart it", peer.short()))?,
            Err(error) => {
                note(format_args!("error: {error}"));
                is_done = false;
            }
        }
    }
    Ok(is_done)
}

/// Sends an operation to which the node replies once a quorum has stored it, and prints `outcome`.
async fn commit(
    observer: &Observer,
    target: &Target,
    plan: &Plan,
    outcome: &str,
) -> Result<bool, Failure> {
    let network = observer.network();
    let peer = plan.peers[0];
    let committed = network
        .admin()
        .operate(peer, &target.credentials, plan.operation);
    committed
        .await
        .map_err(|error| Failure::Impossible(explain(peer, &error)))?;
    print_line(outcome)?;
    Ok(true)
}

/// Sends the operation and waits for its outcome. Returns whether it completed in time.
async fn execute(observer: &mut Observer, target: &Target, plan: &Plan) -> Result<bool, Failure> {
    let mut has_started = false;
    let mut peers = plan.peers.clone();
    for _ in 0..OPERATION_TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
        // Some operations must be resent until they take effect. The leader discards a `remove`
        // until the voter has been unresponsive for a few seconds, and a `declare-lost` until all
        // members have reported that they lack the events. A `resolve` is lost if it arrives while
        // the generation to keep is electing a leader.
        let is_repeated = matches!(
            plan.operation,
            Operation::Remove(_) | Operation::Resolve(_) | Operation::DeclareEventsLost { .. }
        );
        let recipients = match (is_repeated, has_started) {
            (true, _) => &peers[..],
            (false, false) => &peers[..1],
            (false, true) => &[],
        };
        for &peer in recipients {
            let network = observer.network();
            match network
                .admin()
                .operate(peer, &target.credentials, plan.operation)
                .await
            {
                Ok(()) => has_started = true,
                Err(error) => match error.downcast_ref() {
                    // Keep trying. The members detect a lost quorum a few seconds later than this
                    // command does.
                    Some(OperationRefused::HasQuorum) => {}
                    Some(OperationRefused::NoConflict | OperationRefused::NotMissing)
                        if has_started => {}
                    _ => return Err(Failure::Impossible(explain(peer, &error))),
                },
            }
        }
        observer.sleep(POLL_INTERVAL).await;
        let report = target.observe(observer).await;
        if let Some(outcome) = plan.outcome(&report) {
            print_line(&outcome)?;
            return Ok(true);
        }
        peers = plan.recipients(&report);
    }
    let seconds = OPERATION_TIMEOUT.as_secs();
    note(format_args!(
        "error: the operation did not complete within {seconds} s; run `smalti inspect` for the \
         group's status"
    ));
    Ok(false)
}

fn print_line(line: &str) -> Result<(), Failure> {
    print(&format!("{line}\n"))
}

/// Asks the user for confirmation.
async fn confirm() -> Result<bool, Failure> {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::Impossible(
            "cannot ask for confirmation because standard input is not a terminal; pass --yes"
                .to_owned(),
        ));
    }
    print("Continue? [y/N] ")?;
    // A terminal read cannot be cancelled, so it runs on a detached thread that does not block an
    // interrupt.
    let (sender, answer) = oneshot::channel();
    std::thread::spawn(move || {
        let mut line = String::new();
        let read = std::io::stdin().read_line(&mut line);
        sender.send(read.map(|_| line))
    });
    let answer = answer.await.map_err(std::io::Error::other);
    let answer = answer.flatten().map_err(Failure::Terminal)?;
    Ok(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
}
