//! `smalti group`: what an operator does about a group: says what would happen, asks, has members do it, and waits until it is done.

mod backup;
mod plan;
mod progress;

use std::io::IsTerminal;
use std::time::Duration;

use smalti::groups::{Operation, OperationError, OperationRefused};
use tokio::sync::oneshot;

pub(crate) use self::plan::Action;
use self::plan::Plan;
use crate::args::{GroupCommand, OperatorArguments};
use crate::observer::{Observer, observe};
use crate::{Failure, print, secret};

/// How long the group has for it: a lost quorum is certain to its members after a few seconds.
const DONE_WITHIN: Duration = Duration::from_secs(30);

/// How often is looked whether it is done.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Gives whether it was done.
pub(crate) async fn run(command: GroupCommand) -> Result<bool, Failure> {
    let (arguments, action) = command.into_parts();
    let OperatorArguments {
        observer,
        operator_key,
        operator_key_file,
        group,
        dry_run,
        yes,
    } = arguments;
    let key = operator_key.or(operator_key_file);
    let key = key.as_deref().map(secret::derive_key);
    observe(observer, key, async |observer| {
        if let Action::Backup(file) | Action::Restore(file) = &action {
            let wishes = backup::Wishes {
                group: &group,
                file,
                dry_run,
                yes,
            };
            return match action {
                Action::Backup(_) => backup::take(observer, wishes).await,
                _ => backup::put_back(observer, wishes).await,
            };
        }
        let report = observer.observe().await;
        let plan = Plan::new(&report, &group, &action).map_err(Failure::Impossible)?;
        say(&plan.effect)?;
        if dry_run {
            say("nothing was changed, as --dry-run says")?;
            return Ok(true);
        }
        if plan.is_dangerous && !yes && !confirm().await? {
            say("nothing was changed")?;
            return Ok(false);
        }
        match plan.operation {
            Operation::Skip(_) => skip(observer, &plan).await,
            Operation::Delete => delete(observer, &plan).await,
            _ => carry_out(observer, &plan).await,
        }
    })
    .await
}

/// Has members pass over an entry: first those that have stopped at it. Where one of them has not, no other is told: it would pass over what the others apply.
async fn skip(observer: &Observer, plan: &Plan) -> Result<bool, Failure> {
    for peer in &plan.peers {
        let told = observer.operate(*peer, plan.group, plan.operation).await;
        let peer = peer.short();
        told.map_err(|error| Failure::Impossible(format!("peer {peer}: {error}")))?;
        say(&format!("{peer} passes over it: start its node anew"))?;
    }
    Ok(true)
}

/// Deletes a group. The node replies once a quorum of its bootstrap peers has stored the deletion.
async fn delete(observer: &Observer, plan: &Plan) -> Result<bool, Failure> {
    let peer = plan.peers[0];
    let deleted = observer.operate(peer, plan.group, plan.operation).await;
    deleted.map_err(|error| Failure::Impossible(format!("peer {}: {error}", peer.short())))?;
    say("done: the group is deleted; a node that opens it again creates an empty group")?;
    Ok(true)
}

/// Has the group do it. Gives whether it was done in time.
async fn carry_out(observer: &mut Observer, plan: &Plan) -> Result<bool, Failure> {
    let mut is_begun = false;
    for _ in 0..DONE_WITHIN.as_millis() / LOOK_EVERY.as_millis() {
        // The leader removes a voter once it has missed it for some seconds, and forgets the order before.
        // A `resolve` is lost if the generation to keep is electing a leader.
        if !is_begun || matches!(plan.operation, Operation::Remove(_) | Operation::Resolve(_)) {
            let (peer, group) = (plan.peers[0], plan.group);
            match observer.operate(peer, group, plan.operation).await {
                Ok(()) => is_begun = true,
                // Members are certain of it a few seconds after it is seen from outside.
                Err(OperationError::Refused(OperationRefused::HasQuorum)) => {}
                Err(OperationError::Refused(OperationRefused::NoConflict)) if is_begun => {}
                Err(error) => {
                    let peer = peer.short();
                    return Err(Failure::Impossible(format!("peer {peer}: {error}")));
                }
            }
        }
        observer.sleep(LOOK_EVERY).await;
        if let Some(outcome) = plan.outcome(&observer.observe().await) {
            say(&outcome)?;
            return Ok(true);
        }
    }
    let seconds = DONE_WITHIN.as_secs();
    eprintln!(
        "error: it was not done within {seconds} s; `smalti inspect` says how the group stands"
    );
    Ok(false)
}

fn say(line: &str) -> Result<(), Failure> {
    print(&format!("{line}\n"))
}

/// Asks whether to go on.
async fn confirm() -> Result<bool, Failure> {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::Impossible(
            "nobody can be asked whether to go on, as there is no terminal: say --yes".to_owned(),
        ));
    }
    print("Go on? [y/N] ")?;
    // On a thread that nobody waits for where the user interrupts: no read of a terminal can be given up.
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
