//! Converts quinn's errors to the transport's errors.

use std::sync::{Arc, OnceLock};

use quinn::VarInt;
use smalti_base::text;
use smalti_base::wire::CloseCode;
use smalti_core::runtime::{ConnectionError, StreamError};

use super::congestion::yield_to_close;

/// The maximum length of a peer's close reason, in bytes. Longer reasons are truncated.
const REASON_LEN_MAX: usize = 256;

/// The code with which this node closed a connection, which quinn does not retain.
///
/// The handles of a connection and of its streams share one instance. The connection closes when
/// the last handle is dropped.
#[derive(Debug)]
pub(super) struct LocalClose {
    code: OnceLock<CloseCode>,
    endpoint: Arc<OnceLock<CloseCode>>,
    connection: Option<quinn::Connection>,
}

impl LocalClose {
    /// Creates the shared state. `connection` is `None` if the handshake has not completed.
    pub(super) fn new(
        endpoint: Arc<OnceLock<CloseCode>>,
        connection: Option<quinn::Connection>,
    ) -> Arc<Self> {
        Arc::new(Self {
            code: OnceLock::new(),
            endpoint,
            connection,
        })
    }

    /// Records `code`, unless a code has already been recorded.
    fn set(&self, code: CloseCode) {
        let _ = self.code.set(code);
    }

    /// Closes the connection, unless it is closed already.
    pub(super) fn close(&self, code: CloseCode, reason: &str) {
        if let Some(connection) = &self.connection
            && connection.close_reason().is_none()
        {
            self.set(code);
            yield_to_close(connection);
            connection.close(var_int(code), reason.as_bytes());
        }
    }

    fn code(&self) -> CloseCode {
        let code = self.code.get().or_else(|| self.endpoint.get());
        code.copied().unwrap_or(CloseCode::NONE)
    }

    pub(super) fn connection_error(&self, error: quinn::ConnectionError) -> ConnectionError {
        match error {
            quinn::ConnectionError::LocallyClosed => {
                ConnectionError::ClosedLocally { code: self.code() }
            }
            quinn::ConnectionError::ApplicationClosed(close) => ConnectionError::ClosedByPeer {
                code: close_code(close.error_code),
                reason: reason(&close.reason),
            },
            quinn::ConnectionError::TimedOut => ConnectionError::TimedOut,
            quinn::ConnectionError::Reset => ConnectionError::Reset,
            error @ (quinn::ConnectionError::VersionMismatch
            | quinn::ConnectionError::TransportError(_)
            | quinn::ConnectionError::ConnectionClosed(_)
            | quinn::ConnectionError::CidsExhausted) => {
                // A transport-level close also carries a reason from the peer.
                ConnectionError::Transport(text::escape(&error.to_string()).into())
            }
        }
    }

    pub(super) fn write_error(&self, error: quinn::WriteError) -> StreamError {
        match error {
            quinn::WriteError::Stopped(code) => StreamError::Stopped(close_code(code)),
            quinn::WriteError::ConnectionLost(error) => self.connection_error(error).into(),
            // Early data is disabled, so `ZeroRttRejected` cannot occur.
            quinn::WriteError::ClosedStream | quinn::WriteError::ZeroRttRejected => {
                StreamError::Closed
            }
        }
    }

    pub(super) fn stopped_error(&self, error: quinn::StoppedError) -> StreamError {
        match error {
            quinn::StoppedError::ConnectionLost(error) => self.connection_error(error).into(),
            quinn::StoppedError::ZeroRttRejected => StreamError::Closed,
        }
    }

    pub(super) fn read_error(&self, error: quinn::ReadError) -> StreamError {
        match error {
            quinn::ReadError::Reset(code) => StreamError::Reset(close_code(code)),
            quinn::ReadError::ConnectionLost(error) => self.connection_error(error).into(),
            quinn::ReadError::ClosedStream
            | quinn::ReadError::IllegalOrderedRead
            | quinn::ReadError::ZeroRttRejected => StreamError::Closed,
        }
    }
}

impl Drop for LocalClose {
    fn drop(&mut self) {
        // Close the connection explicitly. Quinn closes a connection when its last reference is
        // dropped, but the tasks that exchange credits still hold references.
        self.close(CloseCode::NONE, "");
    }
}

/// Converts a wire code to a `CloseCode`, saturating at `u32::MAX`.
pub(super) fn close_code(code: VarInt) -> CloseCode {
    CloseCode::from_u32(u32::try_from(code.into_inner()).unwrap_or(u32::MAX))
}

pub(super) fn var_int(code: CloseCode) -> VarInt {
    VarInt::from_u32(code.as_u32())
}

fn reason(bytes: &[u8]) -> Arc<str> {
    text::escape_within(&String::from_utf8_lossy(bytes), REASON_LEN_MAX).into()
}

/// The TLS alert that ended a handshake (RFC 9001, section 4.8).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Alert {
    /// This node rejected the peer.
    Sent(u8),
    /// The peer rejected this node.
    Received(u8),
}

impl Alert {
    /// The peer's certificate, which here is its raw key, is not acceptable.
    pub(super) const ACCESS_DENIED: u8 = 49;
    /// The peer's signature does not match its key.
    pub(super) const DECRYPT_ERROR: u8 = 51;
    /// The two nodes have no protocol in common.
    pub(super) const NO_APPLICATION_PROTOCOL: u8 = 120;

    pub(super) fn of(error: &quinn::ConnectionError) -> Option<Self> {
        match error {
            quinn::ConnectionError::TransportError(error) => alert(error.code).map(Self::Sent),
            quinn::ConnectionError::ConnectionClosed(close) => {
                alert(close.error_code).map(Self::Received)
            }
            quinn::ConnectionError::VersionMismatch
            | quinn::ConnectionError::ApplicationClosed(_)
            | quinn::ConnectionError::Reset
            | quinn::ConnectionError::TimedOut
            | quinn::ConnectionError::LocallyClosed
            | quinn::ConnectionError::CidsExhausted => None,
        }
    }
}

fn alert(code: quinn::TransportErrorCode) -> Option<u8> {
    let offset = u64::from(code).checked_sub(0x100)?;
    u8::try_from(offset).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_close_code_saturates() {
        assert_eq!(close_code(VarInt::MAX), CloseCode::from_u32(u32::MAX));
        assert_eq!(
            close_code(var_int(CloseCode::REPLACED)),
            CloseCode::REPLACED
        );
    }

    #[test]
    fn close_reason_is_truncated_and_invalid_utf8_is_replaced() {
        assert_eq!(reason(&[b'x'; 1_000]).len(), REASON_LEN_MAX);
        assert_eq!(&*reason(&[0xff, b'a']), "\u{fffd}a");
    }

    #[test]
    fn both_kinds_of_close_reasons_are_escaped() {
        let reason = smalti_core::Bytes::from_static(b"a\nb");
        for error in [
            quinn::ConnectionError::ApplicationClosed(quinn::ApplicationClose {
                error_code: VarInt::from_u32(1),
                reason: reason.clone(),
            }),
            quinn::ConnectionError::ConnectionClosed(quinn::ConnectionClose {
                error_code: quinn::TransportErrorCode::INTERNAL_ERROR,
                frame_type: None,
                reason,
            }),
        ] {
            let error = LocalClose::new(Arc::default(), None).connection_error(error);
            assert!(error.to_string().ends_with(r"a\nb"), "{error:?}");
        }
    }

    #[test]
    fn connection_close_code_takes_precedence_over_endpoint_code() {
        let endpoint = Arc::new(OnceLock::new());
        let close = LocalClose::new(endpoint.clone(), None);
        assert_eq!(close.code(), CloseCode::NONE);
        endpoint.set(CloseCode::GRACEFUL_SHUTDOWN).unwrap();
        assert_eq!(close.code(), CloseCode::GRACEFUL_SHUTDOWN);
        close.set(CloseCode::REPLACED);
        close.set(CloseCode::IDLE);
        assert_eq!(close.code(), CloseCode::REPLACED);
    }
}
