//! The conversions of specific errors to [`Error`].

use smalti_base::error::Classify;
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

impl<V: Send + Sync + 'static> From<Lagged<V>> for Error {
    fn from(error: Lagged<V>) -> Self {
        Self::new(ErrorKind::LimitExceeded, error)
    }
}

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
        Self::Undecodable { .. } => Incompatible,
    } applied if |it| it.may_have_applied();

    type TryRecvError {
        Self::Empty => Unavailable,
        Self::Closed(_) => Stopped,
    }

    type LinkError {
        Self::Refused { .. } | Self::Unauthenticated { .. } => PermissionDenied,
        Self::Hello { .. }
        | Self::Frame(_)
        | Self::Decode(_)
        | Self::Violation { .. } => Incompatible,
        Self::HelloTimeout { .. } | Self::NoResponse { .. } => TimedOut,
        Self::LocalPeer => InvalidInput,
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
    } applied if |error| error.may_have_applied();

    type Stopped { _ => Stopped, }

    for<C> type CommandError<C> {
        Self::Unencodable { .. } | Self::TooLong { .. } => InvalidInput,
        Self::IncompatibleVersion { .. } | Self::Refused(_) | Self::Undecodable(_) => Incompatible,
        Self::Busy(_) => Busy,
        Self::DiskFull(_) => LimitExceeded,
        Self::ReadOnly(_) => PermissionDenied,
        Self::Conflict { .. } | Self::NotLeader(_) => FailedPrecondition,
        Self::TimedOut(_) => TimedOut,
        Self::Stopped { .. } => Stopped,
        Self::Unknown | Self::Discarded { .. } | Self::NotEnoughVoters(_) => Unavailable,
        Self::OutputLost | Self::UnencodableOutput(_) => ResultLost,
    } applied if |error| error.may_have_applied();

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
        | Self::ReadOnly => PermissionDenied,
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
        Self::NotCommitted => TimedOut,
    } applied if |error| matches!(error, Self::NotCommitted);

    for<C> type WriteError<C> {
        Self::Command(error) => error.kind(),
        Self::OutOfBounds(_) | Self::ConditionFailed { .. } => FailedPrecondition,
        Self::IncompatibleKey(_) | Self::Undecodable(_) => Incompatible,
        Self::Unordered | Self::ResultsTooLong => InvalidInput,
    } applied if |error| error.may_have_applied();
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
