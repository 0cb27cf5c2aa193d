//! The state that a producer keeps of what it has sent: a fold of all its messages.
//!
//! Messages are folded beside the live path, in batches, and stay in memory until they are. So a state always stands for a place
//! in the sequence, and a consumer that asks for it is sent the state and what came after that place.

use std::any::type_name;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex};

use bytes::{Bytes, BytesMut};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smalti_base::id::Digest;
use smalti_base::time::{Duration, Instant};
use smalti_messaging::datum::Datum;
use smalti_messaging::streams::history::Follower;
use smalti_messaging::streams::producer::SubscriptionId;
use smalti_messaging::streams::segment::segments;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::fanout::Fanout;
use crate::runtime::{Runtime, run_blocking};

/// The longest state, encoded, in bytes.
pub(super) const STATE_LEN_MAX: usize = 64 << 20;
/// How long a message waits to be folded, where nobody asks for the state.
const INTERVAL: Duration = Duration::from_millis(100);
/// States that are sent at the same time. Further views wait.
const SENDING_MAX: usize = 16;
/// How long an encoded state is given to others as well.
const SHARED_FOR: Duration = Duration::from_secs(1);
/// What is folded at a time, in bytes, about.
const BATCH_LEN: usize = 1 << 20;

/// A state that follows from the messages of a producer, such as an order book from its orders.
///
/// A producer [keeps](super::ProducerBuilder::with_fold) it, and a [`View`](super::View) elsewhere is sent it once and then folds what is new. Both must come to the same: the state
/// depends on the messages and their order alone, and on no clock, randomness or order of a hash map. Its type must be the same on both nodes.
///
/// ```
/// use serde::{Deserialize, Serialize};
/// use smalti_core::streams::Fold;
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
    /// Takes in the next message.
    fn fold(&mut self, message: D);
}

/// A state of any type.
pub(super) trait State: Send {
    fn fold(&mut self, message: Bytes);
    /// Its encoding; `None` where it has none.
    fn encode(&self) -> Option<Bytes>;
}

/// The state of a producer of `D`.
pub(super) struct Folded<D, S> {
    state: S,
    message: PhantomData<fn(D)>,
}

impl<D, S: Default> Default for Folded<D, S> {
    fn default() -> Self {
        Self {
            state: S::default(),
            message: PhantomData,
        }
    }
}

impl<D: Datum, S: Fold<D>> State for Folded<D, S> {
    fn fold(&mut self, message: Bytes) {
        match D::decode(message) {
            Ok(message) => self.state.fold(message),
            Err(error) => {
                tracing::error!(%error, "failed to decode a sent message; the state omits it");
            }
        }
    }

    fn encode(&self) -> Option<Bytes> {
        let mut out = BytesMut::new();
        if let Err(error) = Datum::encode(&self.state, &mut out) {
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

/// What a producer folds its messages into.
pub(super) struct Folding {
    /// Tells states of different types apart.
    pub(super) schema: Digest,
    inner: Mutex<Inner>,
    /// States that may be on their way at the same time: each may be long, and its consumer slow.
    places: Arc<Semaphore>,
}

struct Inner {
    state: Box<dyn State>,
    /// What was encoded last, for others who come at the same time.
    encoded: Option<(Instant, Encoded)>,
}

#[derive(Clone)]
struct Encoded {
    state: Bytes,
    /// The message that comes after it.
    next: u64,
}

/// A state that is on its way to a consumer.
pub(super) struct Snapshot {
    pub(super) state: Bytes,
    /// The message that comes after it.
    pub(super) next: u64,
    _place: OwnedSemaphorePermit,
}

impl Folding {
    pub(super) fn new<D: Datum, S: Fold<D>>() -> Self {
        Self {
            schema: <S as Datum>::schema(),
            inner: Mutex::new(Inner {
                state: Box::new(Folded::<D, S>::default()),
                encoded: None,
            }),
            places: Arc::new(Semaphore::new(SENDING_MAX)),
        }
    }

    /// Folds what the producer sends until it ends.
    pub(super) async fn run(
        self: Arc<Self>,
        fanout: Arc<Fanout>,
        runtime: Arc<dyn Runtime>,
        retire: CancellationToken,
    ) {
        while poll_fn(|cx| fanout.poll_behind(Follower::Fold, cx)).await {
            let pause = runtime.sleep_until(runtime.now() + INTERVAL, "batch of a fold");
            crate::select! {
                () = retire.cancelled() => {},
                () = pause => {},
            }
            let (folding, of) = (self.clone(), fanout.clone());
            let folded = run_blocking(&*runtime, "fold messages", move || folding.advance(&of));
            if folded.await != Some(true) {
                // The application's code has panicked, which was reported. Messages flow without it.
                fanout.follow_no_more(Follower::Fold);
                return;
            }
        }
        // The fold stays registered after the producer has closed, because a view that was accepted
        // earlier may not have taken its snapshot yet.
    }

    /// Folds what was sent; `false` where that has panicked before.
    fn advance(&self, fanout: &Fanout) -> bool {
        self.inner
            .lock()
            .is_ok_and(|mut inner| catch_up(&mut *inner.state, fanout).is_some())
    }

    /// The state as it is now, or was a moment ago. The subscription begins at the message after it. `None` where there is none any more.
    pub(super) async fn begin(
        self: Arc<Self>,
        fanout: Arc<Fanout>,
        runtime: &dyn Runtime,
        id: SubscriptionId,
    ) -> Option<Snapshot> {
        // It is never closed.
        let place = self.places.clone().acquire_owned().await.ok()?;
        let now = runtime.now();
        let taking = run_blocking(runtime, "encode a state", move || {
            let encoded = self.encoded(&fanout, now)?;
            fanout.read_up_to(id, encoded.next);
            Some(encoded)
        });
        let Encoded { state, next } = taking.await.flatten()?;
        Some(Snapshot {
            state,
            next,
            _place: place,
        })
    }

    fn encoded(&self, fanout: &Fanout, now: Instant) -> Option<Encoded> {
        let mut inner = self.inner.lock().ok()?;
        if let Some((at, encoded)) = &inner.encoded
            && now.since(*at) < SHARED_FOR
            && fanout.has_from(encoded.next)
        {
            return Some(encoded.clone());
        }
        let next = catch_up(&mut *inner.state, fanout)?;
        let state = inner.state.encode()?;
        let encoded = Encoded { state, next };
        inner.encoded = Some((now, encoded.clone()));
        Some(encoded)
    }
}

/// Folds all that was sent by now, and no more, however much follows; gives the message that comes next.
fn catch_up(state: &mut dyn State, fanout: &Fanout) -> Option<u64> {
    let until = fanout.next();
    let mut folded = 0;
    loop {
        let (frames, end) = fanout.take_behind(Follower::Fold, BATCH_LEN)?;
        if frames.is_empty() || folded >= until {
            // What was taken and not folded is given again.
            return Some(if frames.is_empty() { end } else { folded });
        }
        for mut segment in segments(frames.into_iter().flatten()) {
            while let Some((_, message)) = segment.take() {
                state.fold(message);
            }
        }
        fanout.followed(Follower::Fold, end);
        folded = end;
    }
}

/// A message that belongs to a key, for [`Latest`].
pub trait Keyed {
    /// What it belongs to.
    type Key: Clone + Ord + Send + Sync + 'static;

    /// Its key.
    fn key(&self) -> Self::Key;

    /// Whether the message says that there is nothing under its key any more. Default: no.
    fn is_removal(&self) -> bool {
        false
    }
}

/// The last message of each key, unless that [removes](Keyed::is_removal) it.
///
/// ```
/// use serde::{Deserialize, Serialize};
/// use smalti_core::streams::{Fold, Keyed, Latest};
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

/// As the list of messages: their keys follow from them.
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
    /// The last message of `key`.
    #[must_use]
    pub fn get<Q>(&self, key: &Q) -> Option<&T>
    where
        T::Key: std::borrow::Borrow<Q>,
        Q: Ord + ?Sized,
    {
        self.0.get(key)
    }

    /// The last message of each key, in the order of keys.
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
