//! The state into which a producer folds all its messages.
//!
//! A background task folds messages in batches, and the messages stay in memory until then. A state
//! therefore always corresponds to a sequence number. A view receives the state, followed by the
//! messages from that sequence number on.

use std::any::type_name;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex};

use bytes::{Bytes, BytesMut};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smalti_base::id::Digest;
use smalti_base::time::{Duration, Instant};
use smalti_base::value;
use smalti_messaging::datum::Datum;
use smalti_messaging::streams::history::UnfoldedBatch;
use smalti_messaging::streams::producer::SubscriptionId;
use smalti_messaging::streams::segment::segments;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::fanout::{Fanout, FanoutMachine};
use crate::runtime::{Runtime, run_blocking};

/// The maximum size in bytes of an encoded state.
pub(super) const STATE_LEN_MAX: usize = 64 << 20;
/// The delay before messages are folded, unless a view requests the state.
const INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of concurrent state transfers. Further views wait.
const TRANSFERS_MAX: usize = 16;
/// The time for which an encoded state is cached for other views.
const SNAPSHOT_TTL: Duration = Duration::from_secs(1);
/// The approximate size in bytes of a batch.
const BATCH_LEN: usize = 1 << 20;

/// A state that is computed from a producer's messages, such as an order book from orders.
///
/// A producer [maintains](super::ProducerBuilder::with_fold) the state. A
/// [`StreamView`](super::StreamView) receives one snapshot of it, and then folds the later messages
/// locally.
///
/// The fold must be deterministic. The state may depend only on the messages and their order, and
/// not on clocks, randomness or the iteration order of a hash map. Both nodes must use the same
/// fold. Smalti compares only the names of the state types, without module paths, so rename the
/// type if the meaning of the state changes.
///
/// # Examples
/// ```
/// use serde::{Deserialize, Serialize};
/// use smalti::streams::Fold;
///
/// #[derive(Serialize, Deserialize)]
/// struct Trade {
///     price: u64,
/// }
///
/// #[derive(Clone, Default, Serialize, Deserialize)]
/// struct Highest(u64);
///
/// impl Fold<Trade> for Highest {
///     fn fold(&mut self, trade: Trade) {
///         self.0 = self.0.max(trade.price);
///     }
/// }
/// ```
pub trait Fold<D>: Clone + Default + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Applies the next message to the state.
    fn fold(&mut self, message: D);
}

/// Returns the digest with which a view requests a state of type `S`. Different folds can have
/// equally encoded states, such as a sum and a maximum, so the digest covers the type's name.
pub(super) fn state_digest<S>() -> Digest {
    Digest::of("folded state", &[value::type_name::<S>().as_bytes()])
}

/// A type-erased folded state.
pub(super) trait ErasedFold: Send {
    /// Folds a message. Returns `None` if this message or an earlier one cannot be decoded.
    fn fold(&mut self, message: Bytes) -> Option<()>;
    /// Encodes the state. Returns `None` if folding or encoding has failed, or if the result is too
    /// large.
    fn encode(&self) -> Option<Bytes>;
}

/// The state `S` of a producer of `D`.
pub(super) struct Folded<D, S> {
    /// `None` after an undecodable message, because a state without that message would be wrong.
    state: Option<S>,
    message: PhantomData<fn(D)>,
}

impl<D, S: Default> Default for Folded<D, S> {
    fn default() -> Self {
        Self {
            state: Some(S::default()),
            message: PhantomData,
        }
    }
}

impl<D: Datum, S: Fold<D>> ErasedFold for Folded<D, S> {
    fn fold(&mut self, message: Bytes) -> Option<()> {
        let state = self.state.as_mut()?;
        match D::decode(message) {
            Ok(message) => {
                state.fold(message);
                Some(())
            }
            Err(error) => {
                tracing::error!(%error, "failed to fold a sent message; refusing further views");
                self.state = None;
                None
            }
        }
    }

    fn encode(&self) -> Option<Bytes> {
        let mut out = BytesMut::new();
        if let Err(error) = Datum::encode(self.state.as_ref()?, &mut out) {
            tracing::error!(
                %error,
                state = type_name::<S>(),
                "failed to encode the state of a stream"
            );
            return None;
        }
        if out.len() > STATE_LEN_MAX {
            tracing::error!(
                bytes = out.len(),
                state = type_name::<S>(),
                "state exceeds the maximum of {STATE_LEN_MAX} bytes; views do not receive it"
            );
            return None;
        }
        Some(out.freeze())
    }
}

/// The folded state of a producer, and its snapshot cache.
pub(super) struct Folding {
    /// The [`state_digest`] of the state type.
    pub(super) digest: Digest,
    inner: Mutex<FoldingInner>,
    /// Limits concurrent state transfers, because states may be large and consumers may be slow.
    transfer_permits: Arc<Semaphore>,
}

struct FoldingInner {
    state: Box<dyn ErasedFold>,
    /// The most recent snapshot, for views that subscribe at about the same time.
    encoded: Option<EncodedFoldState>,
}

#[derive(Clone)]
struct EncodedFoldState {
    state: Bytes,
    /// The sequence number of the first message that the state does not include.
    next: u64,
    created_at: Instant,
}

/// A snapshot that is being sent to a view.
pub(super) struct FoldSnapshot {
    pub(super) state: Bytes,
    /// The sequence number of the first message that the state does not include.
    pub(super) next: u64,
    _permit: OwnedSemaphorePermit,
}

impl Folding {
    pub(super) fn new<D: Datum, S: Fold<D>>() -> Self {
        Self {
            digest: state_digest::<S>(),
            inner: Mutex::new(FoldingInner {
                state: Box::new(Folded::<D, S>::default()),
                encoded: None,
            }),
            transfer_permits: Arc::new(Semaphore::new(TRANSFERS_MAX)),
        }
    }

    /// Folds messages until the producer ends.
    pub(super) async fn run(
        self: Arc<Self>,
        fanout: Arc<Fanout>,
        runtime: Arc<dyn Runtime>,
        retire: CancellationToken,
    ) {
        while poll_fn(|cx| fanout.update(|it| it.poll_unfolded(cx.waker()))).await {
            let pause = runtime.sleep_until(runtime.now() + INTERVAL, "fold batch delay");
            crate::select! {
                () = retire.cancelled() => {},
                () = pause => {},
            }
            let folding = self.clone();
            let of = fanout.clone();
            let folded = run_blocking(&*runtime, "fold messages", move || folding.advance(&of));
            if folded.await != Some(true) {
                // The application's fold has failed, which has already been reported. The stream
                // continues without it.
                fanout.update(FanoutMachine::detach_fold);
                return;
            }
        }
        // Do not unregister the fold when the producer closes. A view that was accepted earlier may
        // not have taken its snapshot yet.
    }

    /// Folds all pending messages. Returns `false` if the fold has failed.
    fn advance(&self, fanout: &Fanout) -> bool {
        self.inner
            .lock()
            .is_ok_and(|mut inner| catch_up(&mut *inner.state, fanout).is_some())
    }

    /// Returns a current or recently cached snapshot, and moves the subscription `id` to the
    /// message after it. Returns `None` if the state is unavailable.
    pub(super) async fn begin(
        self: Arc<Self>,
        fanout: Arc<Fanout>,
        runtime: &dyn Runtime,
        id: SubscriptionId,
    ) -> Option<FoldSnapshot> {
        // The semaphore is never closed.
        let permit = self.transfer_permits.clone().acquire_owned().await.ok()?;
        let now = runtime.now();
        let taking = run_blocking(runtime, "encode a state", move || {
            let encoded = self.encoded(&fanout, now)?;
            fanout.update(|it| it.skip_to(id, encoded.next));
            Some(encoded)
        });
        let EncodedFoldState { state, next, .. } = taking.await.flatten()?;
        Some(FoldSnapshot {
            state,
            next,
            _permit: permit,
        })
    }

    fn encoded(&self, fanout: &Fanout, now: Instant) -> Option<EncodedFoldState> {
        let mut inner = self.inner.lock().ok()?;
        if let Some(encoded) = &inner.encoded
            && now.since(encoded.created_at) < SNAPSHOT_TTL
            && fanout.read(|it| it.history().is_some_and(|it| it.has_from(encoded.next)))
        {
            return Some(encoded.clone());
        }
        let next = catch_up(&mut *inner.state, fanout)?;
        let state = inner.state.encode()?;
        let encoded = EncodedFoldState {
            state,
            next,
            created_at: now,
        };
        inner.encoded = Some(encoded.clone());
        Some(encoded)
    }
}

/// Folds the messages that were sent before this call, and returns the next sequence number. The
/// call does not try to catch up with later messages, so it returns even if the producer keeps
/// sending.
fn catch_up(state: &mut dyn ErasedFold, fanout: &Fanout) -> Option<u64> {
    let until = fanout.read(FanoutMachine::next_sequence);
    let mut folded = 0;
    loop {
        let UnfoldedBatch { chunks, end } = fanout.update(|it| it.take_unfolded(BATCH_LEN))?;
        if chunks.is_empty() || folded >= until {
            // A batch that was taken but not marked as processed is returned again next time.
            return Some(if chunks.is_empty() { end } else { folded });
        }
        for mut segment in segments(chunks) {
            while let Some((_, message)) = segment.take() {
                state.fold(message)?;
            }
        }
        fanout.update(|it| it.mark_folded(end));
        folded = end;
    }
}

/// A message that has a key, for use with [`Latest`].
///
/// See [`Latest`] for an example.
pub trait Keyed {
    /// The type of the key.
    type Key: Clone + Ord + Send + Sync + 'static;

    /// Returns the key of the message.
    fn key(&self) -> Self::Key;

    /// Returns whether the message is a tombstone, which removes its key. The default is `false`.
    fn is_removal(&self) -> bool {
        false
    }
}

/// A [`Fold`] that stores the latest message for each key, like a compacted topic.
///
/// A [tombstone](Keyed::is_removal) removes its key.
///
/// # Examples
/// ```
/// use serde::{Deserialize, Serialize};
/// use smalti::streams::{Fold, Keyed, Latest};
///
/// #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
/// struct Price {
///     symbol: String,
///     cents: u64,
/// }
///
/// impl Keyed for Price {
///     type Key = String;
///
///     fn key(&self) -> String {
///         self.symbol.clone()
///     }
/// }
///
/// let mut prices = Latest::<Price>::default();
/// for cents in [900, 950] {
///     let symbol = "corn".to_owned();
///     prices.fold(Price { symbol, cents });
/// }
/// assert_eq!(prices.get("corn").unwrap().cents, 950);
/// assert_eq!(prices.iter().count(), 1);
/// ```
#[derive(Clone, Debug)]
pub struct Latest<T: Keyed>(im::OrdMap<T::Key, T>);

/// Serializes only the messages, because the keys can be derived from them.
impl<T: Keyed + Clone + Serialize> Serialize for Latest<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.values())
    }
}

impl<'de, T: Keyed + Clone + Deserialize<'de>> Deserialize<'de> for Latest<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let messages = Vec::<T>::deserialize(deserializer)?.into_iter();
        let keyed = messages.map(|message| (message.key(), message));
        Ok(Self(keyed.collect()))
    }
}

impl<T: Keyed> Default for Latest<T> {
    fn default() -> Self {
        Self(im::OrdMap::new())
    }
}

impl<T: Keyed + Clone> Latest<T> {
    /// Returns the latest message with `key`.
    #[must_use]
    pub fn get<Q>(&self, key: &Q) -> Option<&T>
    where
        T::Key: std::borrow::Borrow<Q>,
        Q: Ord + ?Sized,
    {
        self.0.get(key)
    }

    /// Returns an iterator over the keys and their latest messages, in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&T::Key, &T)> {
        self.0.iter()
    }
}

impl<T> Fold<T> for Latest<T>
where
    T: Keyed + Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    fn fold(&mut self, message: T) {
        if message.is_removal() {
            self.0.remove(&message.key());
        } else {
            self.0.insert(message.key(), message);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Total(u64);

    impl Fold<u64> for Total {
        fn fold(&mut self, amount: u64) {
            self.0 += amount;
        }
    }

    #[test]
    fn a_state_that_lacks_a_message_is_never_encoded() {
        let five = Bytes::from_static(&[5]);
        let mut folded = Folded::<u64, Total>::default();
        assert_eq!(folded.fold(five.clone()), Some(()));
        assert_eq!(folded.encode(), Some(five.clone()));
        assert_eq!(folded.fold(Bytes::new()), None);
        assert_eq!(folded.fold(five), None);
        assert_eq!(folded.encode(), None);
    }
}
