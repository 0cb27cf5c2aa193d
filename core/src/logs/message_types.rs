//! The message types of a member, against which it checks the appends of its clients.

use std::any::TypeId;
use std::panic::catch_unwind;
use std::sync::{Arc, Mutex};

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smalti_base::sync::IgnorePoison;
use smalti_base::value::{self, DecodeError};

/// The message type of a member that accepts every message from clients.
///
/// A member rejects a client's message unless one of the types with which its node has opened the
/// log can decode it. This type decodes every message, and retains nothing of it. Use it on a node
/// that only stores the log, or open a second handle with it to disable the check on a node.
/// Appending an `AnyMessage` fails.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
/// use smalti::logs::{AnyMessage, Log};
///
/// let log = Log::<AnyMessage>::builder(&network, "audit").online_writer().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AnyMessage;

impl<'de> Deserialize<'de> for AnyMessage {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        IgnoredAny::deserialize(deserializer).map(|IgnoredAny| Self)
    }
}

impl Serialize for AnyMessage {
    fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        let reason = "it has no content; open the log with the type of its messages to append one";
        Err(serde::ser::Error::custom(reason))
    }
}

/// The decoder of a message type.
#[derive(Clone, Copy)]
pub(crate) struct MessageType {
    id: TypeId,
    check: fn(&[u8]) -> Result<(), DecodeError>,
}

impl MessageType {
    pub(super) fn of<T: DeserializeOwned + 'static>() -> Self {
        Self {
            id: TypeId::of::<T>(),
            // Unknown fields are harmless, because members store the bytes of the client.
            check: |message| {
                catch_unwind(|| value::decode::<T>(message).map(drop)).unwrap_or_else(|_| {
                    Err(DecodeError::of::<T>(
                        &"its serde implementation has panicked",
                    ))
                })
            },
        }
    }
}

/// The types with which this node has opened a log. They remain as long as the member runs, because
/// it continues to serve clients without a handle.
#[derive(Default)]
pub(super) struct MessageTypes(Mutex<Arc<[MessageType]>>);

impl MessageTypes {
    pub(super) fn add(&self, added: MessageType) {
        let mut types = self.0.lock().ignore_poison();
        if types.iter().all(|known| known.id != added.id) {
            *types = types.iter().copied().chain([added]).collect();
        }
    }

    /// Checks that one of the types can decode `message`. A member that only hosts the log has no
    /// type, and accepts every message.
    pub(super) fn check(&self, message: &[u8]) -> Result<(), DecodeError> {
        let types = self.0.lock().ignore_poison().clone();
        let mut results = types.iter().map(|it| (it.check)(message));
        let first = results.next().unwrap_or(Ok(()));
        first.or_else(|error| results.find(Result::is_ok).unwrap_or(Err(error)))
    }
}
