//! The appends that an application can repeat, which must store their message once.

use smalti::logs::{Appended, Log, LogError};

use super::calls::{Job, TypedLog, with_log};
use crate::api::process::AppProcess;

/// No step uses this key, so a read of another offset returns another job.
const KEY: u8 = u8::MAX;
const JOB: Job = Job::valid(Some(KEY));
const ID: &str = "request";
const PRODUCER: &str = "importer";

impl AppProcess {
    /// Repeats an append with an id, and another one of a named producer.
    pub(super) async fn retry_appends(&self) {
        let retries = async {
            with_log!(self, |log| self.retry_with_id(&log.with_key([KEY])).await)?;
            with_log!(self, |log| self.retry_in_order(&log.with_key([KEY])).await)?;
            if let TypedLog::Client(client) = self.log().await {
                let stats = client.stats().await?;
                if stats.producers != 1 {
                    self.fail(format_args!("the statistics are wrong: {stats:?}"));
                }
            }
            with_log!(self, |log| log.forget_producer(PRODUCER).await)?;
            if with_log!(self, |log| log.next_sequence(PRODUCER).await)? != 0 {
                self.fail("a forgotten producer retains its sequence number");
            }
            Ok::<_, LogError>(())
        };
        self.checked(retries).await;
    }

    async fn retry_with_id<A>(&self, log: &Log<Job, A>) -> Result<(), LogError> {
        let first = log.append_with_id(ID, JOB).await?;
        let second = log.append_with_id(ID, JOB).await?;
        self.check_retry(log, first, second).await
    }

    async fn retry_in_order<A>(&self, log: &Log<Job, A>) -> Result<(), LogError> {
        let first = log.append_once(PRODUCER, 0, JOB).await?;
        let second = log.append_once(PRODUCER, 0, JOB).await?;
        let next = log.next_sequence(PRODUCER).await?;
        let producers = log.producers().await?;
        if next != 1 || producers.get(PRODUCER) != Some(&1) {
            self.fail(format_args!(
                "a producer has a wrong sequence number: {next}, {producers:?}"
            ));
        }
        self.check_retry(log, first, second).await
    }

    async fn check_retry<A>(
        &self,
        log: &Log<Job, A>,
        first: Appended,
        second: Appended,
    ) -> Result<(), LogError> {
        let offset = match first {
            Appended::New(offset) if second == Appended::Duplicate(Some(offset)) => offset,
            _ => {
                self.fail(format_args!(
                    "a repeated append is not stored once: {first:?}, {second:?}"
                ));
                return Ok(());
            }
        };
        match log.read(offset).await {
            // The log retains only its last message, and a cancelled append can still follow.
            Ok(JOB) | Err(LogError::NotRetained { .. }) => {}
            Ok(other) => self.fail(format_args!("a read returns a wrong message: {other:?}")),
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
