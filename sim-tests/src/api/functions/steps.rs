//! The meaning of the steps that serve and call functions.

use std::time::Duration;

use crate::api::actions::{Argument, FunctionCall};

/// The number of replies of the streaming function.
pub(super) const STREAMED_REPLIES: usize = 3;
/// The number of concurrent calls of [`FunctionCall::CallMany`].
pub(super) const CONCURRENT_CALLS: usize = 8;
/// The delay of [`FunctionCall::CallLater`]. After a freeze, its timer precedes those of the node.
pub(super) const CALL_DELAY: Duration = Duration::from_millis(130);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::api) enum HandlerKind {
    Plain,
    OneSlot,
    /// Has as many slots as there are nodes, and limits each node to one call.
    SlotPerNode,
    ToCompletion,
}

impl HandlerKind {
    /// Returns the handler that `call` builds, if it builds one.
    pub(super) const fn of(call: FunctionCall) -> Option<Self> {
        Some(match call {
            FunctionCall::Serve => Self::Plain,
            FunctionCall::ServeOneSlot => Self::OneSlot,
            FunctionCall::ServeSlotPerNode => Self::SlotPerNode,
            FunctionCall::ServeToCompletion => Self::ToCompletion,
            _ => return None,
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::api) enum CallerKind {
    Plain,
    Idempotent,
    /// Excludes the local handler.
    Remote,
    /// Calls the streaming function.
    Streaming,
    IdempotentStreaming,
}

impl CallerKind {
    pub(super) const fn is_streaming(self) -> bool {
        matches!(self, Self::Streaming | Self::IdempotentStreaming)
    }

    pub(super) const fn is_idempotent(self) -> bool {
        matches!(self, Self::Idempotent | Self::IdempotentStreaming)
    }
}

/// The call that a step makes.
#[derive(Clone, Copy, Debug)]
pub(in crate::api) struct CallShape {
    pub(super) caller: CallerKind,
    pub(super) key: Option<u8>,
    pub(super) timeout: Duration,
    pub(super) idle_timeout: Option<Duration>,
    /// The time that the streaming function takes before its second reply.
    pub(super) pace: Duration,
    /// The time that the function takes before its last reply.
    pub(super) work: Duration,
    pub(super) fails: bool,
    pub(super) request_len: usize,
    pub(super) reply_len: usize,
    /// The time for which the caller pauses after the first reply of a stream.
    pub(super) read_pause: Duration,
}

impl CallShape {
    /// Returns the call that `call` makes, if it makes one.
    pub(super) fn of(call: FunctionCall, argument: Argument) -> Option<Self> {
        let millis = Duration::from_millis;
        let mut shape = Self {
            caller: CallerKind::Plain,
            key: None,
            timeout: Duration::from_secs(8),
            idle_timeout: None,
            pace: Duration::ZERO,
            work: millis(argument.choose([0, 0, 0, 20, 100])),
            fails: false,
            request_len: 0,
            reply_len: 0,
            read_pause: Duration::ZERO,
        };
        match call {
            FunctionCall::Call | FunctionCall::CallMany | FunctionCall::CallLater => {}
            FunctionCall::CallIdempotent => shape.caller = CallerKind::Idempotent,
            FunctionCall::CallRemote => shape.caller = CallerKind::Remote,
            FunctionCall::CallRouted => shape.key = Some(argument.key()),
            FunctionCall::CallFailing => shape.fails = true,
            FunctionCall::CallHastily => shape.timeout = millis(10 + 2 * u64::from(argument.0)),
            // The longest call outlasts the time for draining.
            FunctionCall::CallLong => {
                shape.work = millis(argument.choose([1_500, 1_500, 1_500, 13_000]));
                shape.timeout = Duration::from_secs(30);
            }
            FunctionCall::CallLarge if argument.key() == 0 => shape.request_len = 40_000,
            FunctionCall::CallLarge => shape.reply_len = 40_000,
            // This reply exceeds the buffers of a connection.
            FunctionCall::Download => {
                shape.reply_len = 3_000_000;
                shape.timeout = Duration::from_secs(200);
            }
            FunctionCall::Stream => {
                shape.caller = CallerKind::Streaming;
                shape.reply_len = argument.choose([0, 0, 20_000]);
                shape.read_pause = millis(argument.choose([0, 100]));
            }
            // Either the function or the caller pauses for longer than other calls wait.
            FunctionCall::StreamSlowly => {
                shape.caller = CallerKind::Streaming;
                shape.timeout = Duration::from_secs(30);
                if argument.key() == 0 {
                    shape.work = Duration::from_secs(12);
                } else {
                    shape.reply_len = 40_000;
                    shape.read_pause = Duration::from_secs(12);
                }
            }
            // The replies outlast the timeout, and sometimes one side outlasts the idle timeout.
            FunctionCall::StreamSteadily => {
                shape.caller =
                    argument.choose([CallerKind::IdempotentStreaming, CallerKind::Streaming]);
                shape.timeout = Duration::from_secs(3);
                shape.idle_timeout = Some(Duration::from_secs(5));
                shape.pace = Duration::from_secs(2);
                shape.work = millis(argument.choose([2_000, 2_000, 2_000, 4_000, 8_000]));
                shape.reply_len = argument.choose([0, 0, 20_000]);
                shape.read_pause = millis(argument.choose([0, 0, 0, 0, 0, 100, 6_000]));
            }
            _ => return None,
        }
        Some(shape)
    }

    pub(super) fn replies(&self) -> usize {
        if self.caller.is_streaming() {
            STREAMED_REPLIES
        } else {
            1
        }
    }
}

pub(in crate::api) fn describe(call: FunctionCall, argument: Argument) -> String {
    if let Some(kind) = HandlerKind::of(call) {
        return format!("replace the handlers with new ones of the kind {kind:?}");
    }
    match (call, CallShape::of(call, argument)) {
        (FunctionCall::CallMany, Some(shape)) => format!("{CONCURRENT_CALLS} calls of {shape:?}"),
        (FunctionCall::CallLater, Some(shape)) => format!("sleep({CALL_DELAY:?}), call {shape:?}"),
        (_, Some(shape)) => format!("call {shape:?}"),
        (FunctionCall::DropHandler, _) => "drop(handlers)".to_owned(),
        (FunctionCall::DropCallers, _) => "drop(callers)".to_owned(),
        _ => "caller.is_available()".to_owned(),
    }
}
