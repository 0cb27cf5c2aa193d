//! The task with which each writer of a log expires sessions and copies dead letters.
//!
//! The task runs even if the application has no handle, because the workers may all be clients.

use smalti_base::time::Duration;
use smalti_collections::log::{LogChore, LogControl, MessageKey, WorkerCommand, split_key};
use smalti_collections::sessions::SessionExpiry;

use super::access::execute;
use super::admin::ExportedLog;
use super::error::LogError;
use super::fetch::{FetchError, MessageFetcher};
use super::machine::LogOperation;
use crate::groups::{CommandSender, Condition, GroupStatus, Groups};
use crate::runtime::BoxFuture;
use crate::task::timer::Timer;
use crate::task::{optional, warn_limited};

/// The size in bytes of the messages at which a chore reads no further one.
const CHORE_BYTES: usize = 1 << 20;

/// The pause after a failed chore. Followers also wait this long before they copy dead letters, so
/// that they act only if the leader does not.
pub(super) const CHORE_PAUSE: Duration = Duration::from_secs(1);

/// The time between two warnings that the limit of waiting messages is reached.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Runs until the member has stopped.
pub(super) async fn run(groups: Groups, log: ExportedLog, commands: CommandSender) {
    let runtime = groups.tasks().runtime();
    let commands = &commands;
    let mut timer = Timer::new(runtime.clone());
    let mut expiry = SessionExpiry::default();
    let mut expiring: Option<BoxFuture<'_, ()>> = None;
    let mut copying: Option<BoxFuture<'_, ()>> = None;
    let mut warn_at = runtime.now();
    let mut changed = log.shared.changed.subscribe();
    let role = |status: &GroupStatus| (status.is_online, status.is_leader());
    loop {
        let seen @ (is_online, is_leader) = role(&commands.status.borrow());
        let (now, has_sessions, has_uncopied) = {
            let state = log.shared.state();
            // Safety: the clock is read after the state, whose renewals it must not precede.
            let now = runtime.now();
            if now >= warn_at
                && let Some(consumer_group) = state.blocking_consumer_group()
                && let Ok(Some(key)) = state.blocking_key(&consumer_group)
            {
                warn_at = now + WARNING_INTERVAL;
                tracing::warn!(
                    log = %commands.name, ?consumer_group, %key,
                    "too many messages wait for their key; other keys are delayed"
                );
            }
            (
                now,
                state.observe(now, is_online, &mut expiry),
                state.uncopied().is_some(),
            )
        };
        if expiring.is_none()
            && let expired @ [_, ..] = &*expiry.take_expired(now, is_leader)
        {
            let command = LogOperation::Work(WorkerCommand::expire(expired.to_vec()));
            // After a failure, the sessions become due again.
            expiring = Some(Box::pin(async { drop(execute(commands, command).await) }));
        }
        if copying.is_none() && is_online && has_uncopied {
            copying = Some(Box::pin(copy_dead_letters(
                &groups, &log, commands, is_leader,
            )));
        }
        // Each append changes the status, so a log without work does not watch it.
        let has_new_role = (has_sessions || has_uncopied)
            .then(|| Condition::when(&commands.status, move |it| role(it) != seen));
        crate::select! {
            () = optional(expiring.as_mut()) => expiring = None,
            () = optional(copying.as_mut()) => copying = None,
            changed = changed.changed() => if changed.is_err() { return },
            changed = optional(has_new_role) => if changed.is_err() { return },
            _ = timer.until(expiry.poll_timeout(now).map(|at| (at, "expiry of workers"))) => {},
        }
    }
}

/// Copies dead letters into the replicated state.
async fn copy_dead_letters(
    groups: &Groups,
    log: &ExportedLog,
    commands: &CommandSender,
    is_leader: bool,
) {
    // The leader waits briefly too, so that one command copies the dead letters of a burst.
    groups
        .tasks()
        .sleep(
            if is_leader {
                CHORE_PAUSE / 10
            } else {
                CHORE_PAUSE
            },
            "chore of a log",
        )
        .await;
    let next = || {
        let state = log.shared.state();
        state.uncopied().map(|(name, it)| (name.to_owned(), it))
    };
    while let Some((consumer_group, chore)) = next() {
        let tasks = groups.tasks();
        let name = &commands.name;
        warn_limited!(tasks, log = %name, ?consumer_group, "messages became dead letters");
        if let Err(error) = run_chore(groups, log, commands, &consumer_group, chore).await {
            warn_limited!(tasks, log = %name, %error, "failed to copy a dead letter; retrying");
            return groups
                .tasks()
                .sleep(10 * CHORE_PAUSE, "chore of a log")
                .await;
        }
    }
}

/// Reads the first messages of a chore, and submits them.
pub(super) async fn run_chore(
    groups: &Groups,
    log: &ExportedLog,
    commands: &CommandSender,
    name: &str,
    chore: LogChore,
) -> Result<(), LogError> {
    let mut fetcher = MessageFetcher::default();
    let mut len = 0;
    let generation = commands.status.borrow().generation;
    let mut lost = None;
    let control = match chore {
        LogChore::Admit(offsets, mut room) => {
            let mut keys = Vec::new();
            for offset in offsets.clone() {
                let key = match fetcher.fetch(groups, log, offset).await {
                    Ok(stored) => {
                        len += stored.event.len();
                        split_key(&stored.event).0.map(MessageKey::new)
                    }
                    // The claim that reaches this message reports it as missed.
                    Err(FetchError::NotRetained { .. }) => None,
                    Err(error) if keys.is_empty() => return Err(error.into()),
                    Err(_) => break,
                };
                let waits = |key| log.shared.state().would_wait(name, key, offset);
                room[usize::from(key.as_ref().is_some_and(waits))] -= 1;
                keys.push(key);
                if room.contains(&0) || len >= CHORE_BYTES {
                    break;
                }
            }
            LogControl::Admit(offsets.start, keys)
        }
        LogChore::Store(offsets) => {
            let mut copies = Vec::new();
            let mut failure = None;
            for offset in offsets {
                match fetcher.fetch(groups, log, offset).await {
                    Ok(stored) if len > 0 && len + stored.event.len() > CHORE_BYTES => break,
                    Ok(stored) => {
                        len += stored.event.len();
                        copies.push((offset, stored));
                    }
                    Err(error) => failure = Some(error),
                }
            }
            match failure.filter(|_| copies.is_empty()) {
                // Even without copies, the command stops the wait for lost messages.
                Some(error @ FetchError::NotRetained { .. }) => lost = Some(error),
                Some(error) => return Err(error.into()),
                None => {}
            }
            LogControl::Store(copies)
        }
    };
    // In another generation, the offsets may denote other messages.
    if commands.status.borrow().generation != generation {
        return Ok(());
    }
    let executed = execute(commands, LogOperation::Control(name.to_owned(), control)).await;
    lost.map_or(executed.map(drop), |error| Err(error.into()))
}
