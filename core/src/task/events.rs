//! Broadcast channels for the events of discovery, streams and groups.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;
use tokio_util::sync::ReusableBoxFuture;

/// The number of events that are buffered for a slow receiver.
pub(crate) const BACKLOG: usize = 100;

/// The error returned if a receiver of [`Events`] fell behind. It contains the number of dropped
/// events.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the receiver fell behind and missed {0} events")]
pub struct EventsLagged(pub u64);

/// An ordered [`Stream`] of the events of discovery, a producer, a consumer or a group.
///
/// A slow receiver never blocks the source. If it falls behind by more than the backlog (100
/// events, or [as configured](crate::discovery::ConfigBuilder::with_events_backlog) for discovery),
/// the stream yields [`EventsLagged`] and continues with the oldest retained event. The stream ends
/// when the source stops on this node.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) {
/// let mut events = network.discovery().events();
/// while let Some(event) = events.recv().await {
///     match event {
///         Ok(event) => println!("{event:?}"),
///         Err(lagged) => println!("missed {} events", lagged.0),
///     }
/// }
/// # }
/// ```
pub struct Events<E>(ReusableBoxFuture<'static, RecvOutput<E>>);

type RecvOutput<E> = (Result<E, RecvError>, broadcast::Receiver<E>);

async fn receive<E: Clone>(mut receiver: broadcast::Receiver<E>) -> RecvOutput<E> {
    (receiver.recv().await, receiver)
}

/// The sending end of a source's [`Events`]. Dropping it ends their streams.
pub(crate) struct EventSender<E>(Arc<EventRing<E>>);

/// A reference to an [`EventSender`] for the source's handles. It does not keep the channel open,
/// so the streams end when the source stops, even if the application still has a handle.
#[derive(Clone)]
pub(crate) struct WeakEventSender<E>(Weak<EventRing<E>>);

struct EventRing<E> {
    backlog: usize,
    /// Created for the first receiver, because a channel allocates all its slots at once, and most
    /// sources never have a receiver.
    channel: OnceLock<broadcast::Sender<E>>,
}

impl<E> EventSender<E> {
    /// Creates a sender that buffers `backlog` events for a slow receiver, and at least one.
    pub(crate) fn new(backlog: usize) -> Self {
        Self(Arc::new(EventRing {
            backlog: backlog.max(1),
            channel: OnceLock::new(),
        }))
    }

    pub(crate) fn downgrade(&self) -> WeakEventSender<E> {
        WeakEventSender(Arc::downgrade(&self.0))
    }

    /// Sends `event` to the current receivers, if there are any.
    pub(crate) fn send(&self, event: E) {
        if let Some(channel) = self.0.channel.get() {
            // Sending fails only if there are no receivers.
            let _ = channel.send(event);
        }
    }
}

impl<E: Clone + Send + 'static> WeakEventSender<E> {
    /// Returns the reference of a source that has already stopped.
    pub(crate) const fn ended() -> Self {
        Self(Weak::new())
    }

    /// Sends `event` to the current receivers, unless the source has stopped.
    pub(crate) fn send(&self, event: E) {
        if let Some(ring) = self.0.upgrade() {
            EventSender(ring).send(event);
        }
    }

    /// Subscribes to future events.
    pub(crate) fn subscribe(&self) -> Events<E> {
        let receiver = match self.0.upgrade() {
            Some(ring) => {
                let create = || broadcast::Sender::new(ring.backlog);
                ring.channel.get_or_init(create).subscribe()
            }
            None => broadcast::channel(1).1,
        };
        Events(ReusableBoxFuture::new(receive(receiver)))
    }
}

impl<E: Clone + Send + 'static> Events<E> {
    /// Waits for the next event. Returns `None` once the source has stopped on this node.
    ///
    /// # Errors
    /// Returns [`EventsLagged`] if events were dropped. The next call returns the oldest retained
    /// event.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(group: smalti::Group) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut events = group.events();
    /// while let Some(event) = events.recv().await {
    ///     println!("{:?}", event?);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn recv(&mut self) -> Option<Result<E, EventsLagged>> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

impl<E: Clone + Send + 'static> Stream for Events<E> {
    type Item = Result<E, EventsLagged>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let (received, receiver) = ready!(self.0.poll(cx));
        self.0.set(receive(receiver));
        Poll::Ready(match received {
            Ok(event) => Some(Ok(event)),
            Err(RecvError::Lagged(count)) => Some(Err(EventsLagged(count))),
            Err(RecvError::Closed) => None,
        })
    }
}

impl<E> fmt::Debug for Events<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Events").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, StreamExt};

    use super::*;

    #[test]
    fn the_stream_reports_lag_and_continues_until_the_sender_is_dropped() {
        let sender = EventSender::new(2);
        let mut events = sender.downgrade().subscribe();
        assert_eq!(events.recv().now_or_never(), None);
        for event in 1..=5 {
            sender.send(event);
        }
        drop(sender);
        let received = events.by_ref().collect::<Vec<_>>().now_or_never();
        assert_eq!(received, Some(vec![Err(EventsLagged(3)), Ok(4), Ok(5)]));
        assert_eq!(events.recv().now_or_never(), Some(None));
    }

    #[test]
    fn the_ring_is_allocated_for_the_first_receiver_and_shared_with_later_ones() {
        let sender = EventSender::new(BACKLOG);
        let weak = sender.downgrade();
        sender.send(1);
        assert!(sender.0.channel.get().is_none());
        let first = weak.subscribe();
        sender.send(2);
        let second = weak.subscribe();
        weak.send(3);
        drop(sender);
        weak.send(4);
        let received = [first, second, weak.subscribe()]
            .map(|events| events.collect::<Vec<_>>().now_or_never().unwrap());
        assert_eq!(received, [vec![Ok(2), Ok(3)], vec![Ok(3)], vec![]]);
    }
}
