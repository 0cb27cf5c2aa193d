//! The conversions of specific errors to [`Error`].

use smalti_base::{Error, ErrorKind, classify, debug_as_display};

use crate::admin::protocol::OperationError;
use crate::collections::{Lagged, WriteError};
use crate::connections::LinkError;
use crate::functions::{CallError, CallRefusal};
use crate::groups::{BackupError, CommandError, OperationRefused, QueryError, Stopped};
use crate::logs::LogError;
use crate::runtime::BindError;
use crate::streams::{EventsLagged, ProducerError, TryRecvError, TrySendError};
use crate::tickets::InvalidTicket;

impl From<OperationError> for Error {
    fn from(error: OperationError) -> Self {
        match error {
            OperationError::Refused(error) => error.into(),
            OperationError::Backup(error) => error.into(),
            // The request may have been sent before the connection failed.
            OperationError::Link(error) => smalti_base::error::uncertain(error.kind(), error),
            OperationError::Unauthenticated => Self::new(ErrorKind::PermissionDenied, error),
        }
    }
}

classify! {
    type BindError { _ => Io, }

    type InvalidTicket { _ => PermissionDenied, }

    type LogError {
        Self::Open(error) => error.kind(),
        Self::Command(error) => error.kind(),
        Self::Refused(error) => error.kind(),
        Self::Query(error) => error.kind(),
        Self::Stopped(error) => error.kind(),
        Self::InvalidSetting(_) | Self::ForeignPosition | Self::UnsupportedStart | Self::UnsupportedFilter | Self::InvalidOffset { .. } => InvalidInput,
        Self::NotRetained { .. } | Self::Missed { .. } => LimitExceeded,
        Self::Damaged { .. } => Io,
        Self::Undecodable { .. } | Self::RulesTooOld => Incompatible,
    } applied if |error| match error {
        Self::Open(error) => error.may_have_applied(),
        Self::Command(error) => error.may_have_applied(),
        _ => false,
    };

    type TryRecvError {
        Self::Empty => Unavailable,
        Self::Closed(_) => Stopped,
    }

    type LinkError {
        Self::Refused { .. } | Self::Unauthenticated { .. } => PermissionDenied,
        Self::Hello { .. }
        | Self::PeerTooOld { .. }
        | Self::Frame(_)
        | Self::Decode(_)
        | Self::Violation { .. } => Incompatible,
        Self::HelloTimeout { .. } | Self::NoResponse { .. } => TimedOut,
        Self::LocalPeer | Self::OtherMachine { .. } => InvalidInput,
        Self::Dial(_)
        | Self::Unstable { .. }
        | Self::Stream(_)
        | Self::Connection(_)
        | Self::Truncated => Unavailable,
        Self::ShuttingDown => Stopped,
    }

    for<D> type ProducerError<D> {
        Self::AlreadyExists(_) => AlreadyExists,
        Self::TypeDiffers { .. } => Incompatible,
        Self::NoEgress
        | Self::HistoryAndUndelivered => InvalidInput,
        Self::TooMany { .. } => LimitExceeded,
        Self::ShuttingDown => Stopped,
    }

    for<D> type TrySendError<D> {
        Self::Offline(_) => Unavailable,
        Self::Full(_) => Busy,
        Self::Closed(..) => Stopped,
        Self::Encode { .. } | Self::TooLarge { .. } => InvalidInput,
    }

    for<E> type CallError<E> {
        Self::Application(_) | Self::NoReply | Self::UnencodableReply(_) => Application,
        Self::Unavailable
        | Self::Unreachable(_)
        | Self::Unknown
        | Self::Rejected(CallRefusal::UnknownFunction) => Unavailable,
        Self::Busy
        | Self::Rejected(CallRefusal::Busy) => Busy,
        Self::Rejected(CallRefusal::Rejected)
        | Self::CallerTicketExpired
        | Self::HandlerTicketExpired => PermissionDenied,
        Self::Rejected(CallRefusal::IncompatibleSchema | CallRefusal::Undecodable(_))
        | Self::Decode(_) => Incompatible,
        Self::Rejected(_) => FailedPrecondition,
        Self::TimedOut => TimedOut,
        Self::Encode(_) | Self::TooLarge(_) => InvalidInput,
        Self::ShuttingDown => Stopped,
    }
    /// If the result is `false`, the function has not run, so a retry is safe even if the function
    /// is not idempotent.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(caller: smalti::functions::Caller<u64, u64, ()>)
    /// #     -> Result<(), Box<dyn std::error::Error>> {
    /// match caller.call(21).await {
    ///     Ok(reply) => println!("{reply}"),
    ///     Err(error) if error.may_have_applied() => eprintln!("check before retrying: {error}"),
    ///     Err(error) => eprintln!("safe to retry: {error}"),
    /// }
    /// # Ok(()) }
    /// ```
    applied if |error| match error {
        Self::Application(_)
        | Self::TimedOut
        | Self::Unknown
        | Self::CallerTicketExpired
        | Self::HandlerTicketExpired
        | Self::NoReply
        | Self::UnencodableReply(_)
        | Self::Decode(_) => true,
        Self::Unavailable
        | Self::Unreachable(_)
        | Self::Rejected(_)
        | Self::Busy
        | Self::Encode(_)
        | Self::TooLarge(_)
        | Self::ShuttingDown => false,
    };

    type Stopped { _ => Stopped, }

    for<C> type CommandError<C> {
        Self::Unencodable { .. } | Self::TooLong { .. } => InvalidInput,
        Self::IncompatibleVersion { .. } | Self::Refused(_) | Self::Undecodable(_) => Incompatible,
        Self::UnknownFields { .. } => Incompatible,
        Self::Busy(_) => Busy,
        Self::DiskFull(_) => LimitExceeded,
        Self::ReadOnly(_) => PermissionDenied,
        Self::Conflict { .. } | Self::NotLeader(_) => FailedPrecondition,
        Self::TimedOut(_) | Self::Contended { .. } => TimedOut,
        Self::Stopped { .. } => Stopped,
        Self::Unknown | Self::Discarded { .. } | Self::NotEnoughVoters(_) => Unavailable,
        Self::OutputLost | Self::UnencodableOutput(_) => ResultLost,
    }
    /// This includes a [discarded](Self::Discarded) generation. If the result is `false`, a retry
    /// is safe.
    ///
    /// There is one exception. If an operator or a timeout forces a
    /// [recovery](crate::groups::GenerationChange) while the unreachable voters are still
    /// alive, two generations exist. The recovered generation retains the undecided commands in its
    /// log, so it may apply a command that the original generation has rejected.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     counter: smalti::Group<impl smalti::groups::StateMachine<Command = u64>>,
    /// # ) {
    /// match counter.execute(5).await {
    ///     Ok(_) => println!("applied"),
    ///     Err(error) if error.may_have_applied() => println!("may have been applied: {error}"),
    ///     Err(error) => println!("not applied: {error}"),
    /// }
    /// # }
    /// ```
    applied if |error| matches!(
        error,
        Self::Unknown
            | Self::Discarded { .. }
            | Self::OutputLost
            | Self::Undecodable(_)
            | Self::UnencodableOutput(_)
    );

    type QueryError {
        Self::Undecodable(_) | Self::Invalid(_) => Incompatible,
        Self::Busy => Busy,
        Self::TooManyWatches => LimitExceeded,
        Self::Discarded | Self::Unreachable(_) => Unavailable,
        Self::Conflict(_) => FailedPrecondition,
        Self::TimedOut | Self::Lagging => TimedOut,
        Self::Stopped(_) => Stopped,
    }

    type EventsLagged { _ => LimitExceeded, }

    for<V> type Lagged<V> { _ => LimitExceeded, }

    type BackupError {
        Self::NotAMember | Self::HasMessages => FailedPrecondition,
        Self::NotABackup | Self::Corrupt | Self::Void => InvalidInput,
        Self::Io(_) => Io,
        Self::DiskFull(_) => LimitExceeded,
        Self::Unavailable(_) | Self::Interrupted | Self::Unknown => Unavailable,
        Self::StateMachineMismatch | Self::Undecodable(_) => Incompatible,
    } applied if |error| matches!(error, Self::Unknown);

    type OperationRefused {
        Self::NotAnOperator
        | Self::MissingGroupKey
        | Self::MissingWriteKey
        | Self::MissingTicket
        | Self::CannotCheckTickets
        | Self::NodeLacksTicket
        | Self::ReadOnly => PermissionDenied,
        Self::RulesTooOld => Incompatible,
        Self::NotAMember
        | Self::CopyInUse
        | Self::NotLeader
        | Self::HasQuorum
        | Self::NoConflict
        | Self::NotInConflict
        | Self::InConflict
        | Self::UnknownConsumerGroup | Self::NoDeadLetters | Self::UnknownKey
        | Self::NotPending | Self::OffsetOutOfRange
        | Self::NotMissing | Self::NotPoisoned
        | Self::Passive
        | Self::NotWaiting => FailedPrecondition,
        Self::Exists => AlreadyExists,
        Self::NotStored => Io,
        Self::NoQuorum => Unavailable,
        Self::NotCommitted | Self::TicketCheckTimedOut => TimedOut,
    } applied if |error| matches!(error, Self::NotCommitted);

    for<C> type WriteError<C> {
        Self::Command(error) => error.kind(),
        Self::OutOfBounds(_) | Self::ConditionFailed { .. } => FailedPrecondition,
        Self::IncompatibleKey(_) | Self::Undecodable(_) | Self::UnknownFields(_) => Incompatible,
        Self::RulesTooOld(_) => Incompatible,
        Self::Unordered | Self::ResultsTooLong => InvalidInput,
    }
    /// A result of `false` also covers generations that were later discarded. The only
    /// [exception](CommandError::may_have_applied) is a recovery that was forced while the missing
    /// voters were still alive. The recovered generation may then apply a write that those voters
    /// have rejected.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::MapWriter;
    /// # async fn example(prices: MapWriter<String, u64>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// match prices.insert("bread".to_owned(), 310).await {
    ///     Ok(_) => println!("applied"),
    ///     Err(error) if error.may_have_applied() => println!("outcome unknown: {error}"),
    ///     Err(error) => println!("not applied: {error}"),
    /// }
    /// # Ok(()) }
    /// ```
    applied if |error| matches!(error, Self::Command(error) if error.may_have_applied());
}

debug_as_display! {
    type EventsLagged;
    type InvalidTicket;
    type LogError;
    type QueryError;
    type Stopped;
    type TryRecvError;
    for<C> type CommandError<C>;
    for<C> type WriteError<C>;
    for<D> type ProducerError<D>;
    for<D> type TrySendError<D>;
    for<E: std::fmt::Debug> type CallError<E>;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn properties(error: impl Into<Error>) -> (ErrorKind, bool, bool) {
        let error = error.into();
        (error.kind(), error.is_retryable(), error.may_have_applied())
    }

    #[test]
    fn timeout_is_retryable_only_if_the_operation_had_no_effect() {
        let command = properties(CommandError::TimedOut(1));
        assert_eq!(command, (ErrorKind::TimedOut, true, false));
        let call = properties(CallError::<u8>::TimedOut);
        assert_eq!(call, (ErrorKind::TimedOut, false, true));
    }

    #[test]
    fn specific_errors_answer_like_the_general_one() {
        macro_rules! check {
            ($($error:expr => $expected:expr,)*) => {$(
                let error = $error;
                let answers = (error.kind(), error.is_retryable(), error.may_have_applied());
                assert_eq!(answers, $expected, "{error}");
                assert_eq!(properties(error), answers);
            )*};
        }
        let timed_out = smalti_base::error::uncertain(ErrorKind::TimedOut, "no reply");
        check! {
            CommandError::TimedOut(1) => (ErrorKind::TimedOut, true, false),
            WriteError::<()>::from(CommandError::Unknown) => (ErrorKind::Unavailable, false, true),
            LogError::from(timed_out) => (ErrorKind::TimedOut, false, true),
            CallError::<u8>::Busy => (ErrorKind::Busy, true, false),
            QueryError::Lagging => (ErrorKind::TimedOut, true, false),
            TrySendError::Full(1) => (ErrorKind::Busy, true, false),
            Stopped::ShutDown => (ErrorKind::Stopped, false, false),
        }
    }

    #[test]
    fn nested_errors_retain_their_properties() {
        let write = properties(WriteError::<()>::from(CommandError::Unknown));
        assert_eq!(write, (ErrorKind::Unavailable, false, true));
        let restore = properties(OperationError::Backup(BackupError::Unknown));
        assert_eq!(restore, (ErrorKind::Unavailable, false, true));
    }

    #[test]
    fn original_error_is_available() {
        let error = Error::from(QueryError::Busy);
        assert_eq!(error.to_string(), QueryError::Busy.to_string());
        assert_eq!(error.downcast_ref(), Some(&QueryError::Busy));
        assert_eq!(error.downcast_ref::<Stopped>(), None);
    }

    #[test]
    fn main_prints_the_message_of_an_error() {
        let errors: [Box<dyn std::error::Error>; 6] = [
            Error::from(QueryError::Busy).into(),
            QueryError::TimedOut.into(),
            Stopped::ShutDown.into(),
            CallError::<u8>::Unavailable.into(),
            WriteError::<()>::from(CommandError::Unknown).into(),
            LogError::Missed { messages: 3 }.into(),
        ];
        for error in errors {
            assert_eq!(format!("{error:?}"), error.to_string());
        }
    }
}
