//! The oracles for the time that `send` and the delivery take.

use std::time::Duration;

use super::losses::ObservedPair;
use super::steps::{LagPolicy, SendMethod};
use crate::api::reach::DISCOVERY;

/// The time by which other consumers may delay a consumer that has kept up.
const DELAY_MAX: Duration = Duration::from_millis(100);
/// The number of round trips that the first `send` of a running node may take without faults.
const FIRST_SEND_ROUND_TRIPS: u32 = 10;

impl ObservedPair<'_> {
    pub(super) fn check_delays(&self) -> Result<(), String> {
        if !self.consumer.is_ordinary() {
            return Ok(());
        }
        self.check_first_send()?;
        if self.producer.settings.policy == LagPolicy::Wait {
            return Ok(());
        }
        // `try_send` does not end the first wait.
        let mut sent = self.producer.sent.iter();
        let waited = sent.position(|it| it.is_certain && it.method != SendMethod::TrySend);
        let ranks = waited.map_or(0..0, |rank| rank + 1..self.producer.sent.len());
        ranks.into_iter().try_for_each(|it| self.check_delay(it))
    }

    fn check_first_send(&self) -> Result<(), String> {
        let journal = self.journal;
        let first = self.producer.sent.first();
        let Some(first) = first.filter(|it| it.method == SendMethod::Send) else {
            return Ok(());
        };
        let started = journal.process(self.producer.process).started;
        // The first `send` waits for every node with a consumer, so each of them can delay it.
        let awaited = journal.streams.consumers.iter().map(|it| it.process);
        let is_applicable = self.arrivals.contains_key(&0)
            && self.consumer.period.from.max(started).plus(DISCOVERY) <= self.producer.period.from
            && journal.is_light(first.period.until)
            && !journal.hides_peers(self.producer.process, awaited, first.period)
            && !journal.is_disturbed(first.period);
        let limit = DELAY_MAX + FIRST_SEND_ROUND_TRIPS * journal.setup.longest_round_trip();
        if is_applicable && first.period.length() > limit {
            return Err(self.violation("the first `send` takes over 10 round trips", &(0..1)));
        }
        Ok(())
    }

    /// Checks the message of `rank`, if the consumer had all earlier ones when `send` was called.
    fn check_delay(&self, rank: usize) -> Result<(), String> {
        let journal = self.journal;
        let message = &self.producer.sent[rank];
        let previous = self.arrivals.get(&(rank - 1));
        let Some(&arrival) = self.arrivals.get(&rank) else {
            return Ok(());
        };
        let period = message.period.from.until(arrival);
        if message.method != SendMethod::Send
            || previous.is_none_or(|at| *at > message.period.from)
            || self.is_faulty(period)
        {
            return Ok(());
        }
        let ranks = rank..rank + 1;
        if message.period.length() > DELAY_MAX {
            return Err(self.violation("`send` waits although a consumer has kept up", &ranks));
        }
        // Consumers on one node share their link, and a large message takes several round trips.
        let mut consumers = journal.streams.consumers.iter();
        let shares_link = consumers
            .any(|it| it.process == self.consumer.process && !std::ptr::eq(it, self.consumer));
        let has_free_link = journal.is_light(arrival)
            || (!shares_link && message.padding == 0 && journal.setup.bandwidth.is_none());
        let limit = DELAY_MAX + 2 * journal.setup.longest_round_trip();
        if has_free_link && self.consumer.is_prompt() && period.length() > limit {
            return Err(self.violation("a consumer that has kept up is delayed", &ranks));
        }
        Ok(())
    }
}
