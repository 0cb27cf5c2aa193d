//! Broadcast channels for the events of discovery, streams and groups.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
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

impl<E: Clone + Send + 'static> Events<E> {
    /// Subscribes to future events. The source's handles store a `WeakSender`, which does not keep
    /// the channel open. The stream therefore ends when the source stops, even if the application
    /// still has a handle.
    pub(crate) fn new(sender: &broadcast::WeakSender<E>) -> Self {
        let receiver = match sender.upgrade() {
            Some(sender) => sender.subscribe(),
            None => broadcast::channel(1).1,
        };
        Self(ReusableBoxFuture::new(receive(receiver)))
    }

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
        let (sender, _) = broadcast::channel(2);
        let mut events = Events::new(&sender.downgrade());
        assert_eq!(events.recv().now_or_never(), None);
        for event in 1..=5 {
            sender.send(event).unwrap();
        }
        drop(sender);
        let received = events.by_ref().collect::<Vec<_>>().now_or_never();
        assert_eq!(received, Some(vec![Err(EventsLagged(3)), Ok(4), Ok(5)]));
        assert_eq!(events.recv().now_or_never(), Some(None));
    }
}
