//! A watcher that waits for changes of the catalog.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use futures_util::FutureExt;
use smalti_discovery::Catalog;
use tokio_util::sync::ReusableBoxFuture;

use crate::task::stopped::Stopped;
use crate::watch;

/// A watcher of the catalog, created by
/// [`Discovery::catalog_watch`](super::Discovery::catalog_watch).
///
/// As a [`Stream`], the watcher yields the latest catalog after each change, and ends when the node
/// shuts down. It never lags, because a slow receiver skips intermediate states.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) {
/// let mut watch = network.discovery().catalog_watch();
/// while let Ok(catalog) = watch.changed().await {
///     println!("{} peers", catalog.peers_count());
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct CatalogWatch {
    receiver: watch::Receiver<Catalog>,
    /// Wakes a task that polls the stream.
    wakeup: Option<ReusableBoxFuture<'static, ()>>,
}

impl CatalogWatch {
    pub(super) const fn new(receiver: watch::Receiver<Catalog>) -> Self {
        Self {
            receiver,
            wakeup: None,
        }
    }

    /// Returns the current catalog.
    #[must_use]
    pub fn current(&self) -> Catalog {
        self.receiver.borrow().clone()
    }

    /// Waits until the catalog has changed since this watcher last saw it, and returns it.
    ///
    /// # Errors
    /// Returns [`Stopped::ShutDown`] if the node has shut down.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) {
    /// let mut watch = network.discovery().catalog_watch();
    /// while let Ok(catalog) = watch.changed().await {
    ///     println!("the catalog now has {} peers", catalog.peers_count());
    /// }
    /// # }
    /// ```
    pub async fn changed(&mut self) -> Result<Catalog, Stopped> {
        let changed = self.receiver.changed().await;
        changed.map_err(|_| Stopped::ShutDown)?;
        Ok(self.receiver.borrow_and_update().clone())
    }

    /// Waits until `condition` returns `true` for the catalog, and returns that catalog.
    ///
    /// # Errors
    /// Returns [`Stopped::ShutDown`] if the node shuts down before the condition is met.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut watch = network.discovery().catalog_watch();
    /// let catalog = watch.wait_for(|catalog| catalog.peers_count() >= 2).await?;
    /// # Ok(()) }
    /// ```
    pub async fn wait_for(
        &mut self,
        condition: impl FnMut(&Catalog) -> bool,
    ) -> Result<Catalog, Stopped> {
        let catalog = self.receiver.wait_for(condition).await;
        Ok(catalog.map_err(|_| Stopped::ShutDown)?.clone())
    }

    /// Marks the current catalog as seen.
    pub(crate) fn mark_seen(&mut self) {
        self.receiver.borrow_and_update();
    }
}

impl Clone for CatalogWatch {
    fn clone(&self) -> Self {
        Self::new(self.receiver.clone())
    }
}

impl Stream for CatalogWatch {
    type Item = Catalog;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Catalog>> {
        let this = self.get_mut();
        loop {
            if let Some(changed) = this.changed().now_or_never() {
                return Poll::Ready(changed.ok());
            }
            let wakeup = this.wakeup.get_or_insert_with(|| {
                let mut receiver = this.receiver.clone();
                // The next iteration distinguishes a change from a shutdown.
                ReusableBoxFuture::new(async move { drop(receiver.changed().await) })
            });
            ready!(wakeup.poll(cx));
            this.wakeup = None;
        }
    }
}
