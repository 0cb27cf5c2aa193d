//! Views, which replicate the folded states of producers.

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex, MutexGuard};

use smalti_base::Error;
use smalti_base::id::{PeerId, StreamId};
use smalti_base::sync::IgnorePoison;
use smalti_discovery::PeerInfo;
use smalti_messaging::datum::{Datum, DecodeError};
use smalti_messaging::streams::consumer::Event;
use tokio_util::sync::CancellationToken;

use super::condition::StreamConditions;
use super::consumer::{Consumer, ConsumerBuilder};
use super::folding::{Fold, state_digest};
use super::handle::Streams;
use super::inbox::Delivery;
use super::subscription::Subscription;
use super::subscription_table::SubscriptionTable;
use crate::runtime::{Runtime, run_blocking};
use crate::task::HandleGuard;
use crate::task::condition::Condition;
use crate::task::events::{Events, WeakEventSender};
use crate::task::stopped::Stopped;
use crate::tickets::TicketValidator;
use crate::watch;

/// A live local replica of the folded state `S` of each producer of a stream.
///
/// Each producer with a matching [fold](super::ProducerBuilder::with_fold) sends a snapshot of its
/// state, followed by its messages, which the view folds locally. If the view misses a message, it
/// requests a new snapshot.
///
/// A view never skips a message. If it [cannot decode](Event::Undecodable) a message or a snapshot,
/// it retains the previous state, unsubscribes from that producer, and requests a new snapshot
/// within 5 s.
///
/// Clones share the same states. Dropping the last clone unsubscribes.
///
/// # Examples
/// ```no_run
/// # async fn example(a: smalti::Network, b: smalti::Network)
/// #     -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::streams::Fold;
///
/// #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// struct Total(u64);
///
/// impl Fold<u64> for Total {
///     fn fold(&mut self, amount: u64) {
///         self.0 += amount;
///     }
/// }
///
/// let producer = a.streams().producer::<u64>().with_fold::<Total>().build()?;
/// producer.try_send(5)?;
///
/// let mut view = b.streams().view::<u64, Total>().build()?;
/// view.changed().await?;
/// for (producer, total) in view.all() {
///     println!("{producer}: {}", total.0);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct StreamView<S> {
    states: Arc<ViewStates<S>>,
    changes: watch::Receiver<u64>,
    table: watch::Sender<SubscriptionTable>,
    events: WeakEventSender<Event>,
    _close_guard: Arc<ViewCloseGuard>,
}

struct ViewStates<S>(Mutex<BTreeMap<PeerId, Arc<S>>>);

impl<S> ViewStates<S> {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<PeerId, Arc<S>>> {
        // If the application's code has panicked, the view has stopped and its last states remain
        // readable.
        self.0.lock().ignore_poison()
    }
}

/// Closes the underlying consumer when it is dropped.
struct ViewCloseGuard {
    close: CancellationToken,
    _handle: HandleGuard,
}

impl Drop for ViewCloseGuard {
    fn drop(&mut self) {
        self.close.cancel();
    }
}

impl<S> StreamView<S> {
    /// Returns a snapshot of the state of `producer`, or `None` if no state has been received.
    ///
    /// Later messages do not modify the snapshot. For a departed producer, this is the last known
    /// state.
    #[must_use]
    pub fn get(&self, producer: &PeerId) -> Option<Arc<S>> {
        self.states.lock().get(producer).cloned()
    }

    /// Returns a snapshot of the state of each producer, including departed producers.
    #[must_use]
    pub fn all(&self) -> BTreeMap<PeerId, Arc<S>> {
        self.states.lock().clone()
    }

    /// Waits until a state has changed since the last call, or since the view was created.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has shut down, or if folding or decoding has panicked.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example<S: std::fmt::Debug>(mut view: smalti::streams::StreamView<S>) {
    /// while view.changed().await.is_ok() {
    ///     println!("{:?}", view.all());
    /// }
    /// # }
    /// ```
    pub async fn changed(&mut self) -> Result<(), Stopped> {
        if self.changes.changed().await.is_ok() {
            return Ok(());
        }
        match Condition::when(&self.table, |_| false).await {
            // While the view exists, only a panic closes its consumer.
            Err(Stopped::Closed) => Err(Stopped::Failed(
                "the view panicked while it was folding or decoding a state".into(),
            )),
            stopped => stopped,
        }
    }

    /// Removes the state of a departed producer. This has no effect while the view is subscribed to
    /// the producer.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    /// # struct Total(u64);
    /// # impl smalti::streams::Fold<u64> for Total { fn fold(&mut self, n: u64) { self.0 += n } }
    /// # let view = network.streams().view::<u64, Total>().build()?;
    /// // Retains only the states of the current producers.
    /// for producer in view.all().keys() {
    ///     view.forget(producer);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn forget(&self, producer: &PeerId) {
        if !self.producers().contains(producer) {
            self.states.lock().remove(producer);
        }
    }

    /// Returns a factory for conditions on this view's subscriptions.
    pub fn when(&self) -> StreamConditions {
        StreamConditions::new(self.table.clone())
    }

    /// Returns the producers that the view is currently subscribed to.
    #[must_use]
    pub fn producers(&self) -> Vec<PeerId> {
        self.table.get().peers().collect()
    }

    /// Returns a receiver of future subscription events. For example, a producer without a state of
    /// this type refuses the subscription.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    /// # struct Total(u64);
    /// # impl smalti::streams::Fold<u64> for Total { fn fold(&mut self, n: u64) { self.0 += n } }
    /// # let view = network.streams().view::<u64, Total>().build()?;
    /// use smalti::streams::ConsumerEvent;
    ///
    /// let mut events = view.events();
    /// while let Some(event) = events.recv().await {
    ///     if let Ok(ConsumerEvent::Refused { peer, refusal }) = event {
    ///         eprintln!("{peer} refused the subscription: {refusal:?}");
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn events(&self) -> Events<Event> {
        self.events.subscribe()
    }
}

impl<S> fmt::Debug for StreamView<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let states = self.states.lock();
        f.debug_struct("StreamView")
            .field("producers", &states.len())
            .finish_non_exhaustive()
    }
}

impl Streams {
    /// Returns a builder for a view of the state `S` into which producers of `D`
    /// [fold](super::ProducerBuilder::with_fold) their messages.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    /// # struct Total(u64);
    /// # impl smalti::streams::Fold<u64> for Total { fn fold(&mut self, n: u64) { self.0 += n } }
    /// // `Total` implements `Fold<u64>` by adding up the messages.
    /// let view = network.streams().view::<u64, Total>().build()?;
    /// # Ok(()) }
    /// ```
    pub fn view<D: Datum, S: Fold<D>>(&self) -> ViewBuilder<D, S> {
        ViewBuilder::new(self.consumer())
    }
}

/// A builder for a [`StreamView`], created by [`Streams::view`].
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Total(u64);
/// # impl smalti::streams::Fold<u64> for Total { fn fold(&mut self, n: u64) { self.0 += n } }
/// // `Total` implements `Fold<u64>` by adding up the messages.
/// let builder = network.streams().view::<u64, Total>();
/// let view = builder.with_stream_id("sales").build()?;
/// # Ok(()) }
/// ```
#[must_use]
pub struct ViewBuilder<D, S> {
    consumer: ConsumerBuilder<D>,
    state: PhantomData<fn() -> S>,
}

impl<D: Datum, S: Fold<D>> ViewBuilder<D, S> {
    fn new(consumer: ConsumerBuilder<D>) -> Self {
        Self {
            consumer: consumer.with_state(state_digest::<S>()),
            state: PhantomData,
        }
    }

    /// Sets the stream id. By default, the id is derived from the message type, and the types of
    /// both ends are compared. See [`ConsumerBuilder::with_stream_id`].
    pub fn with_stream_id(mut self, stream: impl Into<StreamId>) -> Self {
        self.consumer = self.consumer.with_stream_id(stream);
        self
    }

    /// Subscribes only to producers whose node satisfies `predicate`. See
    /// [`ConsumerBuilder::require`].
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    /// # struct Total(u64);
    /// # impl smalti::streams::Fold<u64> for Total { fn fold(&mut self, n: u64) { self.0 += n } }
    /// # let builder = network.streams().view::<u64, Total>();
    /// let view = builder.require(|peer| peer.has_tag(&"eu".into())).build()?;
    /// # Ok(()) }
    /// ```
    pub fn require(
        mut self,
        predicate: impl Fn(&PeerInfo<'_>) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.consumer = self.consumer.require(predicate);
        self
    }

    /// Subscribes only to producers whose node has a [ticket](crate::tickets) that `validator`
    /// accepts. See [`ConsumerBuilder::require_ticket`].
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network, keys: smalti::tickets::KeySet)
    /// #     -> Result<(), Box<dyn std::error::Error>> {
    /// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    /// # struct Total(u64);
    /// # impl smalti::streams::Fold<u64> for Total { fn fold(&mut self, n: u64) { self.0 += n } }
    /// # let builder = network.streams().view::<u64, Total>();
    /// use smalti::tickets::Jwt;
    ///
    /// let validator = Jwt::with_keys(&keys).allow_issuer("ops");
    /// let view = builder.require_ticket(validator).build()?;
    /// # Ok(()) }
    /// ```
    pub fn require_ticket(mut self, validator: impl TicketValidator) -> Self {
        self.consumer = self.consumer.require_ticket(validator);
        self
    }

    /// Creates the view, which discovers and subscribes to producers until it is dropped.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    /// # struct Total(u64);
    /// # impl smalti::streams::Fold<u64> for Total { fn fold(&mut self, n: u64) { self.0 += n } }
    /// let mut view = network.streams().view::<u64, Total>().build()?;
    /// view.changed().await?;
    /// println!("received the state of {} producers", view.all().len());
    /// # Ok(()) }
    /// ```
    pub fn build(self) -> Result<StreamView<S>, Error> {
        let (consumer, tasks) = self.consumer.build_with_tasks()?;
        let (changed, changes) = watch::channel(0);
        let states = Arc::new(ViewStates(Mutex::new(BTreeMap::new())));
        let view = StreamView {
            states: states.clone(),
            changes,
            table: consumer.table.clone(),
            events: consumer.events.clone(),
            _close_guard: Arc::new(ViewCloseGuard {
                close: consumer.close.clone(),
                _handle: tasks.open_handle(),
            }),
        };
        let runtime = tasks.runtime().clone();
        let following = follow::<D, S>(runtime, consumer, states, changed);
        tasks.spawn("follow states", following);
        Ok(view)
    }
}

impl<D, S> fmt::Debug for ViewBuilder<D, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ViewBuilder").field(&self.consumer).finish()
    }
}

/// Applies received snapshots and messages until the consumer ends.
async fn follow<D: Datum, S: Fold<D>>(
    runtime: Arc<dyn Runtime>,
    consumer: Consumer<D>,
    states: Arc<ViewStates<S>>,
    changed: watch::Sender<u64>,
) {
    let mut begun: BTreeMap<PeerId, Arc<Subscription>> = BTreeMap::new();
    while let Some(delivery) = poll_fn(|cx| consumer.inbox.poll_take(cx)).await {
        let from = &delivery.from;
        consumer.inbox.count_read(delivery.segment.left().into());
        if let Some(state) = from.take_state() {
            // The state may be large, so decode it on a blocking thread.
            let decoding =
                run_blocking(&*runtime, "decode a state", || <S as Datum>::decode(state));
            match decoding.await {
                Some(Ok(state)) => {
                    begun.insert(from.peer, from.clone());
                    states.lock().insert(from.peer, Arc::new(state));
                }
                Some(Err(error)) => invalidate(&consumer, from, delivery.segment.first(), error),
                // The application's code has panicked, which has already been reported.
                None => return,
            }
        } else if delivery.segment.is_empty() {
            continue;
        }
        // Fold only the messages of the subscription that delivered the current snapshot. The
        // snapshot already includes the messages of earlier subscriptions.
        if begun
            .get(&from.peer)
            .is_some_and(|current| Arc::ptr_eq(current, from))
            && !from.invalidated.is_cancelled()
        {
            fold_segment(&consumer, &states, delivery);
            changed.send_modify(|changes| *changes += 1);
        }
    }
}

/// Folds the messages of a segment.
fn fold_segment<D: Datum, S: Fold<D>>(
    consumer: &Consumer<D>,
    states: &ViewStates<S>,
    mut delivery: Delivery,
) {
    let mut states = states.lock();
    let Some(state) = states.get_mut(&delivery.from.peer) else {
        return;
    };
    // The state is cloned only if the application still holds a snapshot of it.
    let state = Arc::make_mut(state);
    while let Some((sequence, bytes)) = delivery.segment.take() {
        match delivery.from.decode(bytes) {
            Ok(message) => state.fold(message),
            Err(error) => return invalidate(consumer, &delivery.from, sequence, error),
        }
    }
}

/// Ends a subscription whose snapshot or message cannot be decoded. Folding its later messages
/// would create a state that the producer never had.
fn invalidate<D>(consumer: &Consumer<D>, from: &Subscription, sequence: u64, error: DecodeError) {
    let peer = from.peer;
    tracing::warn!(
        stream = %consumer.stream_id().label(),
        peer = %peer.short(),
        %error,
        "view cannot decode a snapshot or a message; requesting a new snapshot"
    );
    consumer.emit(Event::Undecodable {
        peer,
        sequence,
        error,
    });
    from.invalidated.cancel();
}
