//! Encodes the messages of streams and calls, and checks that they can be decoded.

use std::sync::atomic::{AtomicU32, Ordering};

use bytes::{Bytes, BytesMut};
use smalti_base::value;
use smalti_messaging::datum::{Datum, EncodeError};

use crate::runtime::Runtime;

/// The number of messages that an encoder checks in a release build.
const CHECKED_MESSAGES: u32 = 8;

/// The encoder of one producer, caller or handler.
///
/// A type that cannot decode its own encoding would otherwise fail only on other nodes. Decoding
/// costs more than encoding, so by default only the first messages are checked.
#[derive(Default)]
pub(crate) struct MessageEncoder {
    /// The number of messages that have passed the check. It remains zero if all are checked.
    passed: AtomicU32,
    checks_all: bool,
}

impl MessageEncoder {
    pub(crate) fn new(runtime: &dyn Runtime) -> Self {
        Self {
            passed: AtomicU32::new(0),
            // A seed of a simulation must have the same outcome in debug and release builds.
            checks_all: cfg!(debug_assertions) || runtime.is_simulated(),
        }
    }

    /// Appends `message` to `out`. After an error, the caller must discard the appended bytes.
    #[inline]
    pub(crate) fn encode<D: Datum>(
        &self,
        message: &D,
        out: &mut BytesMut,
    ) -> Result<(), EncodeError> {
        if self.passed.load(Ordering::Relaxed) < CHECKED_MESSAGES {
            return self.encode_and_check(message, out);
        }
        message.encode(out)
    }

    #[cold]
    fn encode_and_check<D: Datum>(
        &self,
        message: &D,
        out: &mut BytesMut,
    ) -> Result<(), EncodeError> {
        let start = out.len();
        message.encode(out)?;
        // A faulty implementation may have shortened the buffer, which the caller detects.
        let encoded = Bytes::copy_from_slice(out.get(start..).unwrap_or_default());
        let decoded =
            D::decode(encoded.clone()).map_err(|error| EncodeError::unreadable(&error))?;
        // Only the encoding of serde types can be compared regardless of the order of a `HashMap`.
        if D::schema() == <()>::schema() {
            let mut again = BytesMut::new();
            decoded.encode(&mut again)?;
            if again != encoded && !value::is_contained(&encoded, &again) {
                return Err(EncodeError::of::<D>(
                    &"the value changes when it is decoded",
                ));
            }
        }
        if !self.checks_all {
            self.passed.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(serde::Serialize, serde::Deserialize)]
    enum Message {
        Readable,
        #[serde(skip_deserializing)]
        Unreadable,
    }

    #[test]
    fn messages_are_checked_until_eight_have_passed() {
        for checks_all in [false, true] {
            let encoder = MessageEncoder {
                checks_all,
                ..MessageEncoder::default()
            };
            let mut out = BytesMut::new();
            for _ in 0..8 {
                let error = encoder.encode(&Message::Unreadable, &mut out).unwrap_err();
                assert!(error.to_string().contains("`Message`"), "{error}");
                encoder.encode(&Message::Readable, &mut out).unwrap();
            }
            let ninth = encoder.encode(&Message::Unreadable, &mut out);
            assert_eq!(ninth.is_err(), checks_all);
        }
    }
}
