//! An ordinary consumer, which must receive the messages that follow its start.

use super::calls::{Job, TypedLog, with_log};
use crate::api::actions::Argument;
use crate::api::process::AppProcess;

impl AppProcess {
    /// Builds a consumer, appends a job once its start is fixed, and receives up to that job.
    pub(super) async fn consume_log(&self, argument: Argument) -> Option<()> {
        let built = with_log!(self, |log| log.consumer().build());
        let mut consumer = self.checked(async { built }).await?;
        // On a member that has been online, `build` already fixes the start.
        if self.run.setup.is_diskless_client(self.node) || argument.key() == 0 {
            self.checked(consumer.when().subscribed()).await?;
        }
        let job = Job::valid(None);
        let offset = with_log!(self, |log| self.checked(log.append(job)).await)?;
        self.journal().logs.appended.insert(offset, job);
        let mut previous = None;
        let mut skipped = 0;
        while previous < Some(offset) {
            let Some((received, meta)) = consumer.recv_with_meta().await else {
                let reason = consumer.stopped();
                self.fail_unless_stopped(format_args!("a consumer stops: {reason:?}"));
                return None;
            };
            let sequence = meta.sequence;
            let expected = previous.map_or(offset.min(sequence), |it| it + 1);
            let missed: u64 = consumer.stats().iter().map(|it| it.lagged).sum();
            let (appended, has_retention) = {
                let logs = &self.journal().logs;
                (logs.appended.get(&sequence).copied(), logs.has_retention)
            };
            // Only retention removes messages, and the consumer reports their number.
            skipped += sequence.saturating_sub(expected);
            if sequence < expected || skipped > missed * u64::from(has_retention) {
                self.fail(format_args!(
                    "a consumer skips or repeats messages: offset {sequence} instead of {expected}"
                ));
            }
            if appended.is_some_and(|it| it != received) {
                self.fail(format_args!(
                    "a consumer receives a wrong message: {sequence}"
                ));
            }
            previous = Some(sequence);
        }
        Some(())
    }
}
