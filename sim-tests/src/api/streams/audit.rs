//! The end of a world of streams: the calls end, and each consumer receives a last message.

use std::time::Duration;

use smalti_sim::sleep;

use super::steps::{ConsumerKind, LagPolicy, processing_time};
use crate::api::actions::{Argument, StreamCall};
use crate::api::engine::{Completion, Script};
use crate::api::journal::{Journal, Stamp};

/// The time in which all steps must end. It covers the longest stall and a flood on a slow link.
const STEPS_END_WITHIN: Duration = Duration::from_secs(150);

impl Script {
    pub(in crate::api) async fn finish_stream(&self, steps: &[Completion]) {
        self.repair_faults().await;
        let nodes = Vec::from_iter(0..self.run.setup.nodes.len());
        // `send` may wait for a consumer without a limit.
        self.on_each(&nodes[nodes.len() - 1..], "consume", async |process| {
            let argument = Argument::default();
            process.call_stream(StreamCall::Consume, argument).await;
            Ok(())
        })
        .await;
        let is_over = || steps.iter().all(Completion::is_done) && !self.journal().has_stall();
        if !self.wait(STEPS_END_WITHIN, is_over).await {
            let violation = "`send` or `close` does not end, although all consumers are reading";
            self.journal().time_out(violation.to_owned());
        }
        self.on_each(&nodes, "reach all consumers", async |process| {
            let expected = process.journal().final_subscriptions(process.index.0);
            while let Some(subscriptions) = process.subscriptions().await {
                if subscriptions >= expected {
                    let argument = Argument::default();
                    process.call_stream(StreamCall::Send, argument).await;
                    break;
                }
                sleep(Duration::from_millis(50)).await;
            }
            Ok(())
        })
        .await;
        let close = |node: &usize| {
            self.send(*node, async |process| {
                let argument = Argument::default();
                process.call_stream(StreamCall::Close, argument).await;
            })
        };
        let closing = Vec::from_iter(nodes.iter().map(close));
        let has_closed = || closing.iter().all(Completion::is_done);
        if !self.wait(STEPS_END_WITHIN, has_closed).await {
            let violation = "the last `close` does not end, although all consumers are reading";
            self.journal().time_out(violation.to_owned());
        }
        // The consumers still read their buffers, and the messages of dropped producers.
        let quiet = Duration::from_millis(200)
            + 2 * self.run.setup.longest_round_trip()
            + self.journal().longest_processing_time();
        loop {
            let arrivals = self.journal().arrivals();
            self.sleep(quiet).await;
            if self.journal().arrivals() == arrivals {
                break;
            }
        }
    }
}

impl Journal {
    fn has_stall(&self) -> bool {
        let mut survivors = self.streams.consumers.iter().filter(|it| self.survives(it));
        survivors.any(|it| it.stalls.iter().any(|stall| stall.until == Stamp::NEVER))
    }

    fn longest_processing_time(&self) -> Duration {
        let messages = self.streams.producers.iter().flat_map(|it| &it.sent);
        processing_time(messages.map(|it| it.padding).max().unwrap_or(0))
    }

    fn arrivals(&self) -> usize {
        let consumers = self.streams.consumers.iter();
        let received = consumers.flat_map(|consumer| consumer.received.values());
        received.map(Vec::len).sum()
    }

    /// Returns the number of ordinary consumers that must subscribe to the producer of a process.
    fn final_subscriptions(&self, process: usize) -> usize {
        let mut producers = self.streams.producers.iter();
        let producer = producers.rfind(|producer| producer.process.0 == process);
        let has_fold = producer.is_some_and(|it| it.settings.policy == LagPolicy::Fold);
        let survivors = self.streams.consumers.iter().filter(|it| self.survives(it));
        survivors
            .filter(|it| it.is_ordinary() && (has_fold || it.kind != ConsumerKind::View))
            .count()
    }
}
