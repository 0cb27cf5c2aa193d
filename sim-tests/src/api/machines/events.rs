//! Takes and restores backups, and checks which events the consumers receive afterwards.

use smalti::admin::Backup;
use smalti::streams::Start;
use smalti::{Consumer, Error};
use smalti_sim::timeout;

use super::counter::NewCommand;
use super::model::ERASED_SKIPPED;
use super::steps::{lifts_hold, starts_at_cursor};
use crate::api::actions::Argument;
use crate::api::excuses::OPERATIONS;
use crate::api::journal::Stamp;
use crate::api::process::AppProcess;

impl AppProcess {
    pub(super) async fn take_backup(&self, argument: Argument) -> Option<()> {
        let group = self.counter_member().await?.group_id();
        if lifts_hold(argument) {
            self.checked(self.execute_command(NewCommand::LiftHold))
                .await?;
        }
        let from = self.journal().stamp();
        let mut bytes = Vec::new();
        let result = self.network.admin().backup(group, &mut bytes).await;
        self.check_backup_call("a backup", from, result)?;
        self.journal().machines.backups.push(bytes.into());
        Some(())
    }

    pub(super) async fn restore_backup(&self, argument: Argument) -> Option<()> {
        let group = self.counter_member().await?.group_id();
        let from = self.journal().stamp();
        let (bytes, restores, index) = {
            let records = &mut self.journal().machines;
            let age = argument.handle().checked_rem(records.backups.len())?;
            let bytes = records.backups.iter().nth_back(age)?.clone();
            let restores = records.latest().map_or(0, |state| state.restores);
            // The parts of a cancelled restore can arrive at any later time.
            records.restores.push(from.until(Stamp::NEVER));
            (bytes, restores, records.restores.len() - 1)
        };
        let admin = self.network.admin();
        let restore = async { admin.restore(group, Backup::open(&bytes[..]).await?).await };
        let result = restore.await;
        let ended = self.journal().stamp();
        let until = ended.plus(self.propagation());
        self.journal().machines.restores[index].until = until;
        self.check_backup_call("a restore", from, result)?;
        let state = self.read_counter().await?;
        if state.restores <= restores {
            self.fail(format_args!("a restore has no effect: {state:?}"));
        }
        Some(())
    }

    /// Checks that another restore or a fault explains the error of a call that began at `from`.
    /// Even a shutdown is a cause, because a restore may require all voters.
    fn check_backup_call<T>(&self, call: &str, from: Stamp, result: Result<T, Error>) -> Option<T> {
        self.journal().coverage.reach(OPERATIONS);
        let period = from.until(self.journal().stamp());
        let has_rival = {
            let journal = self.journal();
            let mut restores = journal.machines.restores.iter();
            restores.any(|it| it.from != from && it.overlaps(period))
        };
        if let Some(error) = result.as_ref().err().filter(|_| !has_rival) {
            self.fail_unless_disturbed(from, format_args!("{call} fails: {error}"));
        }
        result.ok()
    }

    /// Reads the events that a query has seen, and checks that only the erased ones are missing.
    pub(super) async fn read_events(&self, argument: Argument) -> Option<()> {
        let before = self.read_counter().await?;
        let mut next = u64::from(starts_at_cursor(argument)) * before.shop.cursor;
        let started = self.journal().stamp();
        let builder = self.counter_builder::<NewCommand>().outputs::<u64>();
        let built = builder.start(Start::Offset(next)).build();
        let mut events = self.checked(async { built }).await?;
        let mut skipped = Vec::new();
        loop {
            let limit = match before.first_event(next) {
                Some(_) => self.journal().response_limit(),
                // An erased event at the end would arrive after the expected ones.
                None if next < before.end() => self.propagation(),
                None => break,
            };
            let Some(offset) = timeout(limit, self.receive_event(&mut events, started)).await
            else {
                break;
            };
            let offset = offset?;
            if offset < next {
                self.fail(format_args!("a consumer repeats the offset {offset}"));
            }
            skipped.extend(next..offset);
            next = offset + 1;
        }
        let after = self.read_counter().await?;
        let missed: u64 = events.stats().iter().map(|it| it.lagged).sum();
        if missed < skipped.len() as u64 || !skipped.iter().all(|it| after.erased.contains(it)) {
            self.fail(format_args!(
                "a consumer skips events: {skipped:?}, of which it reports {missed}, in {after:?}"
            ));
        } else if let Some(offset) = after.first_event(next).filter(|it| *it < before.end()) {
            let violation = format_args!("a consumer does not receive the offset {offset}");
            self.fail_unless_disturbed(started, violation);
        } else if !skipped.is_empty() {
            self.journal().coverage.reach(ERASED_SKIPPED);
        }
        Some(())
    }

    /// Returns the offset of the next event of a consumer that was built at `started`. The event
    /// must not be one that all members had erased by then.
    pub(super) async fn receive_event(
        &self,
        events: &mut Consumer<u64>,
        started: Stamp,
    ) -> Option<u64> {
        let Some((id, meta)) = events.recv_with_meta().await else {
            let reason = events.stopped();
            self.fail_unless_stopped(format_args!("a consumer stops: {reason:?}"));
            return None;
        };
        let offset = meta.sequence;
        let other = self.journal().machines.received.insert(offset, id);
        if other.is_some_and(|other| other != id) {
            self.fail(format_args!("the offset {offset} has two events"));
        }
        // A lagging member serves the events until it has applied the restore.
        let settled = started.minus(self.propagation());
        let erased = (self.journal().machines).first_seen(|it| it.erased.contains(&offset));
        if erased.is_some_and(|at| at < settled) {
            let violation = format_args!("a consumer receives an undone event: offset {offset}");
            self.fail_unless_disturbed(settled, violation);
        }
        Some(offset)
    }
}
