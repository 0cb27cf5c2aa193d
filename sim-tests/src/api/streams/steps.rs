//! The meaning of the steps on a stream.

use std::time::Duration;

use crate::api::actions::{Argument, StreamCall};

/// The bytes per second that a [steady](ConsumerKind::Steady) consumer processes.
const STEADY_RATE: u64 = 5_000_000;
/// The sizes of the messages of a bulk transfer in bytes.
const BULK_SIZES: [usize; 8] = [
    100, 500, 2_000, 30_000, 100_000, 1_000_000, 5_000_000, 16_000_000,
];
/// A number of bytes that exceeds the default limit of a producer's queues.
const BULK_LEN: usize = 72_000_000;

/// The way in which a producer treats a consumer that falls behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::api) enum LagPolicy {
    Disconnect,
    /// `disconnect_lagging(false)`.
    Wait,
    History,
    /// A history and a fold, which views can subscribe to.
    Fold,
}

#[derive(Clone, Copy, Debug)]
pub(in crate::api) struct ProducerSettings {
    pub(super) policy: LagPolicy,
    /// Whether the producer is online only while a consumer is subscribed.
    pub(super) needs_consumer: bool,
}

impl ProducerSettings {
    pub(in crate::api) fn of(argument: Argument) -> Self {
        use LagPolicy::{Disconnect, Fold, History, Wait};
        let policies = [Disconnect, Disconnect, Disconnect, Wait, History, Fold];
        let policy = policies[usize::from(argument.0 / 20) % policies.len()];
        Self {
            policy,
            needs_consumer: matches!(policy, Disconnect | Wait) && argument.0 % 5 != 4,
        }
    }

    pub(in crate::api) fn is_default(self) -> bool {
        self.policy == LagPolicy::Disconnect && self.needs_consumer
    }

    pub(super) const fn has_history(self) -> bool {
        matches!(self.policy, LagPolicy::History | LagPolicy::Fold)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::api) enum ConsumerKind {
    Plain,
    /// Receives one topic. No message has topic 2.
    Filtered(u8),
    /// Starts at the oldest retained message.
    Replaying,
    BestEffort,
    /// Has a buffer of two messages, and pauses after each message.
    Slow,
    /// Has the default buffer, and takes the [`processing_time`] for each message.
    Steady,
    View,
}

impl ConsumerKind {
    /// Returns the consumer that `call` builds, if it builds one.
    pub(super) const fn of(call: StreamCall, argument: Argument) -> Option<Self> {
        Some(match call {
            StreamCall::Consume => Self::Plain,
            StreamCall::Filter => Self::Filtered(argument.variant()),
            StreamCall::Replay => Self::Replaying,
            StreamCall::Tap => Self::BestEffort,
            StreamCall::ReadSlowly => Self::Slow,
            StreamCall::ReadSteadily => Self::Steady,
            StreamCall::View => Self::View,
            _ => return None,
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::api) enum SendMethod {
    Send,
    TrySend,
    SendMany,
}

/// The messages that one step sends.
#[derive(Clone, Copy, Debug)]
pub(super) struct MessageSeries {
    pub(super) method: SendMethod,
    pub(super) count: usize,
    /// The number of bytes with which each message is padded.
    pub(super) padding: usize,
    pub(super) interval: Duration,
    /// The topic of all messages, or `None` if the topics alternate.
    pub(super) topic: Option<u8>,
}

impl MessageSeries {
    /// Returns the messages that `call` sends, if it sends any.
    pub(super) fn of(call: StreamCall, argument: Argument) -> Option<Self> {
        let single = Self {
            method: SendMethod::Send,
            count: 1,
            padding: 0,
            interval: Duration::ZERO,
            topic: Some(argument.variant()).filter(|topic| *topic < 2),
        };
        Some(match call {
            StreamCall::Send => single,
            StreamCall::TrySend => Self {
                method: SendMethod::TrySend,
                ..single
            },
            StreamCall::SendMany => Self {
                method: SendMethod::SendMany,
                count: 30,
                ..single
            },
            StreamCall::Pace => Self {
                count: 8,
                interval: Duration::from_millis(60),
                ..single
            },
            StreamCall::Burst => Self {
                count: 20,
                padding: 4_000,
                ..single
            },
            // This exceeds the buffers between a producer and a consumer on another node.
            StreamCall::Flood => Self {
                count: 120,
                padding: 30_000,
                interval: Duration::from_millis(30 * u64::from(argument.key())),
                ..single
            },
            StreamCall::SendBulk => {
                let padding = argument.choose(BULK_SIZES);
                // Small messages would take too long to simulate until they reach the limit.
                let count = Some(BULK_LEN / padding + 3).filter(|count| *count < 1_000);
                Self {
                    count: count.unwrap_or(100),
                    padding,
                    ..single
                }
            }
            _ => return None,
        })
    }
}

/// Returns the time that a steady consumer takes for a message with this `padding`.
pub(super) const fn processing_time(padding: usize) -> Duration {
    Duration::from_micros(padding as u64 * 1_000_000 / STEADY_RATE)
}

/// Returns the time for which a consumer stops reading.
pub(super) fn stall(argument: Argument) -> Duration {
    match argument.0 % 15 {
        0 => Duration::from_secs(40),
        _ => argument.pause(),
    }
}

pub(in crate::api) fn describe(call: StreamCall, argument: Argument) -> String {
    let settings = ProducerSettings::of(argument);
    if let Some(kind) = ConsumerKind::of(call, argument) {
        return format!("build a consumer of the kind {kind:?}");
    }
    if let Some(series) = MessageSeries::of(call, argument) {
        return format!("send {series:?}, from a new producer with {settings:?} if there is none");
    }
    let consumer = format!("consumers[{}]", argument.handle());
    match call {
        StreamCall::Close => "producer.close(), after the pending sends".to_owned(),
        StreamCall::DropProducer => "drop(producer), after the pending sends".to_owned(),
        StreamCall::Stall => format!("do not read {consumer} for {:?}", stall(argument)),
        StreamCall::DropConsumer => format!("drop({consumer})"),
        _ => format!("build a producer with {settings:?}"),
    }
}
