//! The common error type, and the classification of each operation's errors.

use std::error::Error as StdError;
use std::fmt;

use smalti_base::id::ParseIdError;
use smalti_base::wire::ParsePeerAddrError;

use crate::collections::{Collection, Lagged, OpenError, WriteError};
use crate::functions::{CallError, CallRefusal, DispatchError, HandlerError};
use crate::groups::{
    BackupError, CommandError, DeleteError, JoinError, LeaveError, OperationError,
    OperationRefused, QueryError, RestoreError, Stopped, TransferError,
};
use crate::leases::LeaseError;
use crate::logs::{LogError, LogRefusal};
use crate::network::LinkError;
use crate::streams::{
    ConsumerError, DecodeError, EncodeError, EventsLagged, ProducerError, SendError, TryRecvError,
    TrySendError,
};
use crate::tickets::InvalidTicket;
use crate::{discovery, network};

/// An error of any Smalti operation.
///
/// Each operation has its own error type, which lists the exact causes and may return the rejected
/// value. All of these types convert to `Error` with `?`, so that an application can handle them in
/// one place. `Display` and `source` are those of the original error, and
/// [`downcast_ref`](Self::downcast_ref) returns the original error.
///
/// # Examples
/// ```
/// use smalti::collections::MapWriter;
///
/// async fn store(prices: &MapWriter<u32, u64>) -> Result<(), smalti::Error> {
///     prices.when().online().await?;
///     prices.insert(7, 100).await?;
///     Ok(())
/// }
///
/// fn advice(error: &smalti::Error) -> &'static str {
///     if error.is_retryable() {
///         "retry after a delay"
///     } else if error.may_have_applied() {
///         "read the price before you retry"
///     } else {
///         "report the error"
///     }
/// }
/// ```
#[derive(Debug)]
pub struct Error {
    kind: ErrorKind,
    may_have_applied: bool,
    inner: Box<dyn StdError + Send + Sync>,
}

/// The category of an [`Error`]. The categories are modelled on gRPC's status codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A setting or an argument is invalid, or a value is too large or cannot be encoded.
    InvalidInput,
    /// This node has already opened the group, collection, stream or function.
    AlreadyExists,
    /// A key, a ticket or an operator's authorization is missing or was rejected.
    PermissionDenied,
    /// The current state does not allow the operation, for example because a condition is false.
    FailedPrecondition,
    /// Two nodes use incompatible schemas or versions.
    Incompatible,
    /// A limit is reached, such as the number of streams of a node or the size of its disk.
    LimitExceeded,
    /// A queue is full. The caller should apply backpressure.
    Busy,
    /// No leader, quorum, handler or peer is reachable, or the connection was lost.
    Unavailable,
    /// The operation has not completed within its timeout.
    TimedOut,
    /// The node has shut down, or the group or stream has stopped on this node.
    Stopped,
    /// The disk or a socket has failed.
    Io,
    /// A remote function has returned an error or no reply.
    Application,
    /// The operation has taken effect, but its result is no longer available.
    ResultLost,
}

impl Error {
    /// Creates an error of an operation that has had no effect.
    ///
    /// # Examples
    /// ```
    /// use smalti::{Error, ErrorKind};
    ///
    /// let error = Error::new(ErrorKind::InvalidInput, "the price must be positive");
    /// assert!(!error.may_have_applied());
    /// ```
    pub fn new(kind: ErrorKind, error: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        Self {
            kind,
            may_have_applied: false,
            inner: error.into(),
        }
    }

    /// Returns the category of the error.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(error: smalti::Error) {
    /// use smalti::ErrorKind;
    ///
    /// let http_status = match error.kind() {
    ///     ErrorKind::InvalidInput => 400,
    ///     ErrorKind::Busy | ErrorKind::Unavailable => 503,
    ///     _ => 500,
    /// };
    /// # }
    /// ```
    #[must_use]
    pub const fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns whether a retry is safe and can succeed without any other change.
    ///
    /// This is the case if the cause is temporary and the operation has certainly had no effect. An
    /// idempotent operation can also be retried if it [may have applied](Self::may_have_applied).
    ///
    /// # Examples
    /// ```
    /// use smalti::{Error, ErrorKind};
    ///
    /// assert!(Error::new(ErrorKind::Busy, "the queue is full").is_retryable());
    /// assert!(!Error::new(ErrorKind::InvalidInput, "the name is empty").is_retryable());
    /// ```
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        let is_temporary = matches!(
            self.kind,
            ErrorKind::Busy | ErrorKind::Unavailable | ErrorKind::TimedOut
        );
        is_temporary && !self.may_have_applied
    }

    /// Returns whether the write, call or command may have taken effect despite the error.
    ///
    /// # Examples
    /// ```
    /// use smalti::Error;
    /// use smalti::groups::CommandError;
    ///
    /// assert!(Error::from(CommandError::<u64>::Unknown).may_have_applied());
    /// assert!(!Error::from(CommandError::Busy(5_u64)).may_have_applied());
    /// ```
    #[must_use]
    pub const fn may_have_applied(&self) -> bool {
        self.may_have_applied
    }

    /// Returns the original error if it has the type `E`.
    ///
    /// # Examples
    /// ```
    /// use smalti::groups::QueryError;
    ///
    /// let error = smalti::Error::from(QueryError::Busy);
    /// assert_eq!(error.downcast_ref(), Some(&QueryError::Busy));
    /// ```
    #[must_use]
    pub fn downcast_ref<E: StdError + 'static>(&self) -> Option<&E> {
        self.inner.downcast_ref()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.inner.source()
    }
}

impl<C: Collection> From<Lagged<C>> for Error {
    fn from(error: Lagged<C>) -> Self {
        Self::new(ErrorKind::LimitExceeded, error)
    }
}

/// Determines the properties of an operation's error.
trait Classify {
    fn kind(&self) -> ErrorKind;

    fn may_have_applied(&self) -> bool;
}

/// Implements [`Classify`] and the conversion to [`Error`] for each listed type.
///
/// The matches have no wildcard for the types of this crate, so a new variant must be classified.
macro_rules! classify {
    ($(
        $(for<$generic:ident>)? type $error:ty {
            $($pattern:pat => $kind:expr,)+
        } $(applied if |$it:ident| $applied:expr;)?
    )*) => {$(
        impl<$($generic)?> Classify for $error {
            fn kind(&self) -> ErrorKind {
                use ErrorKind::*;
                match self {
                    $($pattern => $kind,)+
                }
            }

            fn may_have_applied(&self) -> bool {
                false $(|| { let $it = self; $applied })?
            }
        }

        impl<$($generic)?> From<$error> for Error
        where
            $error: StdError + Send + Sync + 'static,
        {
            fn from(error: $error) -> Self {
                Self {
                    kind: error.kind(),
                    may_have_applied: error.may_have_applied(),
                    inner: Box::new(error),
                }
            }
        }
    )*};
}

classify! {
    type ParseIdError { _ => InvalidInput, }
    type ParsePeerAddrError { _ => InvalidInput, }
    type InvalidTicket { _ => PermissionDenied, }
    type RestoreError { _ => Incompatible, }
    type DecodeError { _ => Incompatible, }
    type EncodeError { _ => InvalidInput, }

    type crate::groups::EmitError { _ => InvalidInput, }
    type crate::groups::TooManyTimers { _ => LimitExceeded, }

    type LogRefusal {
        Self::TooManyProducers | Self::TooManyConsumerGroups => LimitExceeded,
        Self::ProducerExpired => FailedPrecondition,
        _ => InvalidInput,
    }

    type LogError {
        Self::Join(error) => error.kind(),
        Self::Command(error) => error.kind(),
        Self::Refused(error) => error.kind(),
        Self::Query(error) => error.kind(),
        Self::Stopped(error) => error.kind(),
        Self::InvalidSetting(_) | Self::ForeignPosition | Self::InvalidOffset { .. } => InvalidInput,
        Self::NotRetained { .. } | Self::Missed { .. } => LimitExceeded,
        Self::Damaged { .. } => Io,
        Self::Undecodable { .. } => Incompatible,
    } applied if |it| matches!(it, Self::Command(error) if error.may_have_applied());

    type TryRecvError {
        Self::Empty => Unavailable,
        Self::Closed(_) => Stopped,
    }

    type network::Error {
        Self::Bind(_) | Self::Storage(_) | Self::Dht(_) | Self::Metrics { .. } => Io,
        Self::InvalidName(_)
        | Self::EmptySecret
        | Self::EmptyKey
        | Self::AcceptedSecretWithoutPrimary
        | Self::OpenNetworkWithSecret
        | Self::Discovery(_)
        | Self::BootstrapWithoutId(_)
        | Self::Consensus(_)
        | Self::Bonds(_) => InvalidInput,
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

    type discovery::Error {
        Self::Refused(discovery::RequestError::SyncFailed { .. }) | Self::NoAddress(_) => {
            Unavailable
        },
        Self::Refused(discovery::RequestError::SyncBusy(_)) => Busy,
        Self::Refused(discovery::RequestError::Left) | Self::ShuttingDown => Stopped,
        Self::Refused(_) | Self::Entry(_) => InvalidInput,
        Self::TooManyTickets => LimitExceeded,
    }

    type discovery::RenewalError {
        Self::Fetch(_) => Unavailable,
        Self::TimedOut => TimedOut,
        Self::Discovery(error) => error.kind(),
    }

    for<D> type ProducerError<D> {
        Self::AlreadyExists(_) => AlreadyExists,
        Self::TypeDiffers { .. } => Incompatible,
        Self::NoEgress
        | Self::HistoryAndUndelivered => InvalidInput,
        Self::TooMany { .. } => LimitExceeded,
        Self::ShuttingDown => Stopped,
    }

    type ConsumerError {
        Self::Criteria(_) => InvalidInput,
        Self::ShuttingDown => Stopped,
    }

    type SendError {
        Self::Closed(_) => Stopped,
        Self::Encode(_) | Self::TooLarge { .. } => InvalidInput,
    }

    for<D> type TrySendError<D> {
        Self::Offline(_) => Unavailable,
        Self::Full(_) => Busy,
        Self::Closed(..) => Stopped,
        Self::Encode { .. } | Self::TooLarge { .. } => InvalidInput,
    }


    for<E> type CallError<E> {
        Self::Application(_) | Self::NoReply | Self::UnencodableReply(_) => Application,
        Self::Unavailable | Self::Unknown | Self::Rejected(CallRefusal::UnknownFunction) => {
            Unavailable
        },
        Self::Busy | Self::Rejected(CallRefusal::Busy) => Busy,
        Self::Rejected(CallRefusal::Rejected)
        | Self::CallerTicketExpired
        | Self::HandlerTicketExpired => PermissionDenied,
        Self::Rejected(CallRefusal::IncompatibleSchema | CallRefusal::Undecodable(_))
        | Self::Decode(_) => Incompatible,
        Self::Rejected(_) => FailedPrecondition,
        Self::TimedOut => TimedOut,
        Self::Encode(_) | Self::TooLarge(_) => InvalidInput,
        Self::ShuttingDown | Self::Cancelled => Stopped,
    } applied if |error| error.may_have_run();

    type HandlerError {
        Self::AlreadyServed(_) => AlreadyExists,
        Self::TooMany => LimitExceeded,
        Self::ShuttingDown => Stopped,
    }

    type DispatchError {
        Self::Closed => Stopped,
        Self::Encode(_) | Self::TooLarge(_) => InvalidInput,
    }

    type Stopped { _ => Stopped, }

    type JoinError {
        Self::Config(_)
        | Self::WriteKey(_)
        | Self::EmptyKey
        | Self::NoDataDir
        | Self::StorageMismatch(_) => InvalidInput,
        Self::AlreadyJoined(_) => AlreadyExists,
        Self::Storage { .. } => Io,
        Self::Restore { .. } | Self::Incompatible(_) => Incompatible,
        Self::Unreachable { .. } => Unavailable,
        Self::Unauthorized { .. } => PermissionDenied,
        Self::Announce(_) => LimitExceeded,
        Self::ShuttingDown => Stopped,
    }

    for<C> type CommandError<C> {
        Self::Unencodable { .. } | Self::TooLong { .. } => InvalidInput,
        Self::IncompatibleVersion { .. } | Self::Refused(_) | Self::Undecodable(_) => Incompatible,
        Self::Busy(_) => Busy,
        Self::DiskFull(_) => LimitExceeded,
        Self::ReadOnly(_) => PermissionDenied,
        Self::Conflict { .. } | Self::NotLeader(_) => FailedPrecondition,
        Self::TimedOut(_) => TimedOut,
        Self::Stopped { .. } => Stopped,
        Self::Unknown | Self::Discarded { .. } | Self::NotEnoughReplicas(_) => Unavailable,
        Self::OutputLost | Self::UnencodableOutput(_) => ResultLost,
    } applied if |error| !error.is_rejected();

    type QueryError {
        Self::Undecodable(_) | Self::Invalid(_) => Incompatible,
        Self::Busy => Busy,
        Self::Discarded | Self::Unreachable(_) => Unavailable,
        Self::Conflict(_) => FailedPrecondition,
        Self::TimedOut => TimedOut,
        Self::Stopped(_) => Stopped,
    }

    type TransferError {
        Self::Unavailable(_) | Self::NoCandidate => Unavailable,
        Self::Busy => Busy,
        Self::TimedOut => TimedOut,
        Self::Stopped => Stopped,
        _ => FailedPrecondition,
    } applied if |error| matches!(error, Self::TimedOut | Self::OtherElected(_) | Self::Stopped);

    type EventsLagged { _ => LimitExceeded, }

    type LeaveError {
        Self::LastCopy => FailedPrecondition,
        Self::NoQuorum => Unavailable,
        Self::Stopped(_) => Stopped,
    }

    type DeleteError {
        Self::ReadOnly | Self::MissingTicket => PermissionDenied,
        Self::Stopped(_) => Stopped,
        Self::TimedOut => TimedOut,
    } applied if |error| matches!(error, Self::Stopped(_) | Self::TimedOut);

    type BackupError {
        Self::NotAMember | Self::HasMessages => FailedPrecondition,
        Self::NotABackup | Self::Corrupt => InvalidInput,
        Self::Io(_) => Io,
        Self::ReadOnly => PermissionDenied,
        Self::Unavailable(_) | Self::Interrupted | Self::Unknown => Unavailable,
        Self::StateMachineMismatch | Self::Undecodable(_) => Incompatible,
    } applied if |error| matches!(error, Self::Unknown);

    type OperationRefused {
        Self::NotAnOperator
        | Self::MissingGroupKey
        | Self::MissingWriteKey
        | Self::MissingTicket
        | Self::ReadOnly => PermissionDenied,
        Self::NotAMember
        | Self::NotLeader
        | Self::HasQuorum
        | Self::NoConflict
        | Self::NotInConflict
        | Self::UnknownConsumerGroup | Self::NoDeadLetters
        | Self::NotMissing | Self::NotPoisoned
        | Self::Passive
        | Self::NotWaiting => FailedPrecondition,
        Self::Exists => AlreadyExists,
        Self::NotStored => Io,
        Self::Unconfirmed | Self::NotCommitted => TimedOut,
    } applied if |error| matches!(error, Self::Unconfirmed | Self::NotCommitted);

    type OperationError {
        Self::Refused(error) => error.kind(),
        Self::Backup(error) => error.kind(),
        Self::Link(error) => error.kind(),
        Self::Unauthenticated => PermissionDenied,
    } applied if |error| match error {
        Self::Refused(error) => error.may_have_applied(),
        Self::Backup(error) => error.may_have_applied(),
        Self::Link(_) => true,
        Self::Unauthenticated => false,
    };

    type OpenError {
        Self::Join(error) => error.kind(),
        Self::IncompatibleKey(_) | Self::Undecodable(_) => Incompatible,
        Self::ReadOnly => PermissionDenied,
        Self::Stopped(_) => Stopped,
    }

    for<C> type WriteError<C> {
        Self::Command(error) => error.kind(),
        Self::OutOfBounds(_) | Self::ConditionFailed { .. } => FailedPrecondition,
        Self::IncompatibleKey(_) | Self::Undecodable(_) => Incompatible,
        Self::Unordered | Self::ResultsTooLong => InvalidInput,
    } applied if |error| !error.is_rejected();

    type LeaseError {
        Self::Command(error) => error.kind(),
        Self::Refused(_) => InvalidInput,
    } applied if |error| matches!(error, Self::Command(error) if !error.is_rejected());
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
        let deletion = properties(DeleteError::TimedOut);
        assert_eq!(deletion, (ErrorKind::TimedOut, false, true));
    }

    #[test]
    fn nested_errors_retain_their_properties() {
        let write = properties(WriteError::<()>::from(CommandError::Unknown));
        assert_eq!(write, (ErrorKind::Unavailable, false, true));
        let open = properties(OpenError::Join(JoinError::NoDataDir));
        assert_eq!(open, (ErrorKind::InvalidInput, false, false));
        let restore = properties(OperationError::Backup(BackupError::Unknown));
        assert_eq!(restore, (ErrorKind::Unavailable, false, true));
    }

    #[test]
    fn original_error_is_available() {
        let error = Error::from(QueryError::Busy);
        assert_eq!(error.to_string(), QueryError::Busy.to_string());
        assert_eq!(error.downcast_ref(), Some(&QueryError::Busy));
        assert_eq!(error.downcast_ref::<JoinError>(), None);
    }
}
