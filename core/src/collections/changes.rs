//! Change streams.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::Stream;
use smalti_collections::{AnyChange, Collection, History, HistoryEntry, Key, KeyRange, Value};
use smalti_consensus::{Generation, Index, Version};

use super::kinds::{Map, TypedLeases};
use super::member::MemberShared;
use super::view::{CollectionView, ErasedView};
use crate::groups::{GroupStatus, Stopped};
use crate::watch::{self, Waiter};

/// The maximum number of changes of unwatched keys that one poll skips before it yields to other
/// tasks. This equals the capacity of the history, so that yielding does not make a watch lag.
const SKIPPED_MAX: usize = 16_384;

/// All changes that one version has made to a collection.
///
/// A version contains several changes if it is the result of a batch, or of concurrent writes that
/// were committed together. A stream never splits these changes, so a stream that resumes after
/// [`version`](Self::version) neither misses nor repeats a change.
///
/// # Examples
/// ```no_run
/// # use smalti::collections::MapWriter;
/// # async fn example(prices: MapWriter<String, u64>)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// let mut since = prices.version();
/// while let Some(Ok(changed)) = prices.changes(since).next().await {
///     for change in changed.changes {
///         println!("{change:?}");
///     }
///     since = Some(changed.version);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changed<T> {
    /// The version that includes these changes and all earlier changes.
    pub version: Version,
    /// The changes, in the order in which they were applied.
    pub changes: Vec<T>,
}

/// The error for a change stream or a client's watch that has missed changes.
///
/// The error contains the current contents. The stream continues with the changes that follow them.
///
/// # Examples
/// ```no_run
/// # use smalti::collections::MapWriter;
/// # async fn example(prices: MapWriter<String, u64>)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// let mut changes = prices.changes(None);
/// if let Some(Err(lagged)) = changes.next().await {
///     println!("reloading {} prices", lagged.view.len());
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Lagged<V> {
    /// The contents, which include the missed changes. A member receives a [`CollectionView`], and
    /// a client receives the [insertions](Changed) that fill an empty collection.
    pub view: V,
}

impl<V> fmt::Display for Lagged<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the change stream lagged; resynchronize from the current contents")
    }
}

impl<V> fmt::Debug for Lagged<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl<V> std::error::Error for Lagged<V> {}

/// A [`Stream`] of a collection's changes, with one item for each version that has changed it.
///
/// [`Reader::changes`](super::Reader::changes) creates the stream, which ends when the collection
/// stops on this node. On a map, [`watch_key`](super::Reader::watch_key) and
/// [`watch_range`](super::Reader::watch_range) create a stream that is limited to certain keys.
///
/// # Examples
/// ```no_run
/// # use smalti::collections::MapWriter;
/// # async fn example(prices: MapWriter<String, u64>)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// let mut changes = prices.changes(prices.version());
/// while let Some(next) = changes.next().await {
///     match next {
///         Ok(changed) => println!("{:?}", changed.changes),
///         Err(lagged) => println!("reloading {} prices", lagged.view.len()),
///     }
/// }
/// # Ok(()) }
/// ```
#[must_use = "streams do nothing unless polled"]
#[doc(alias("watch"))]
pub struct Changes<C: Collection> {
    follower: ChangeFollower,
    change: fn(AnyChange) -> C::Change,
    view: fn(ErasedView) -> CollectionView<C>,
}

/// A type-erased change stream.
pub(super) struct ChangeFollower {
    shared: Arc<MemberShared>,
    published: Waiter,
    status: Waiter,
    cursor: ChangeCursor,
    /// The keys whose changes are yielded, or `None` for all changes.
    pub(super) keys: Option<KeyRange>,
    /// The last version that has changed only other keys.
    pub(super) skipped: Option<Version>,
    /// The reason why the stream has ended.
    stopped: Option<Stopped>,
}

/// The position of a change stream in the history.
struct ChangeCursor {
    since: Option<Version>,
    /// The generation that the position refers to. `None` if the stream starts at the beginning and
    /// has not yielded anything yet.
    generation: Option<Generation>,
    /// The sequence number of the next history entry, once it is known.
    next: Option<u64>,
}

type ChangeResult<C> = Result<Changed<<C as Collection>::Change>, Lagged<CollectionView<C>>>;

impl<C: Collection> Changes<C> {
    pub(super) const fn new(follower: ChangeFollower) -> Self {
        Self {
            follower,
            change: C::change,
            view: CollectionView::of,
        }
    }

    /// Limits the stream of a map to the changes that affect `keys`.
    pub(super) fn with_keys(mut self, keys: KeyRange) -> Self {
        self.follower.keys = Some(keys);
        self
    }

    /// Waits for the changes of the next version. Returns `None` once the collection has stopped on
    /// this node.
    ///
    /// # Errors
    /// Returns [`Lagged`] if changes are no longer available. The next call continues after the
    /// contents in the error.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::MapWriter;
    /// # async fn example(prices: MapWriter<String, u64>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let mut changes = prices.changes(prices.version());
    /// while let Some(changed) = changes.next().await {
    ///     println!("{:?}", changed?.changes);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn next(&mut self) -> Option<ChangeResult<C>> {
        std::future::poll_fn(|cx| self.poll(cx)).await
    }

    /// Returns why the stream has ended, or `None` if it has not ended.
    ///
    /// After [`Stopped::Deleted`], discard everything that the stream has yielded.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::MapReader;
    /// # async fn example(prices: MapReader<String, u64>) {
    /// let mut changes = prices.changes(None);
    /// while changes.next().await.is_some() {}
    /// println!("the stream has ended: {:?}", changes.stop_reason());
    /// # }
    /// ```
    #[must_use]
    pub fn stop_reason(&self) -> Option<Stopped> {
        self.follower.stopped.clone()
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<ChangeResult<C>>> {
        let next = std::task::ready!(self.follower.poll(cx));
        Poll::Ready(next.map(|next| match next {
            Ok(Changed { version, changes }) => Ok(Changed {
                version,
                changes: changes.into_iter().map(self.change).collect(),
            }),
            Err(seen) => Err(Lagged {
                view: (self.view)(seen),
            }),
        }))
    }
}

impl<K: Key, V: Value> Changes<TypedLeases<K, V>> {
    /// Presents the changes of the holders as those of a map.
    pub(crate) fn into_map(self) -> Changes<Map<K, V>> {
        Changes {
            follower: self.follower,
            change: self.change,
            view: |view| CollectionView::<TypedLeases<K, V>>::of(view).map(TypedLeases::into_map),
        }
    }
}

impl ChangeFollower {
    pub(super) fn new(
        shared: Arc<MemberShared>,
        status: &watch::Sender<GroupStatus>,
        since: Option<Version>,
    ) -> Self {
        Self {
            published: shared.snapshot.published().waiter(),
            shared,
            status: status.waiter(),
            cursor: ChangeCursor::new(since),
            keys: None,
            skipped: None,
            stopped: None,
        }
    }

    fn is_watched(&self, change: &AnyChange) -> bool {
        self.keys.as_ref().is_none_or(|keys| change.is_in(keys))
    }

    /// Polls for the changes of the next version. Returns the current contents if changes were
    /// missed, and `None` once the collection has stopped.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Changed<AnyChange>, ErasedView>>> {
        let mut skipped = 0;
        // Writers on other threads could keep an unbounded loop running indefinitely.
        while skipped < SKIPPED_MAX {
            // Read the status first, so that changes that precede the stop are not missed.
            let stopped = self.status.register(cx);
            // The history is unavailable while commands are being applied. Register a wakeup, so
            // that the stream is polled again once the changes of those commands are published.
            self.published.register(cx);
            let cursor = &mut self.cursor;
            let advance =
                self.shared.snapshot.with_history(|history, version, view| {
                    match cursor.advance(history, version) {
                        Advance::Lagged => {
                            cursor.begin_after(history, version);
                            Err(view())
                        }
                        other => Ok(other),
                    }
                });
            let (version, entries) = match advance {
                Some(Ok(Advance::Version(version, entries))) => (version, entries),
                Some(Err(seen)) => return Poll::Ready(Some(Err(seen))),
                _ if stopped.is_some() => {
                    self.stopped = stopped;
                    return Poll::Ready(None);
                }
                _ => return Poll::Pending,
            };
            let all = entries.iter().flat_map(|entry| &entry.changes);
            let watched = all.clone().filter(|change| self.is_watched(change));
            let changes: Vec<_> = watched.cloned().collect();
            if !changes.is_empty() {
                return Poll::Ready(Some(Ok(Changed { version, changes })));
            }
            skipped += all.count();
            self.skipped = Some(version);
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

impl ChangeCursor {
    fn new(since: Option<Version>) -> Self {
        Self {
            since,
            generation: since.map(|since| since.generation),
            next: None,
        }
    }

    /// Moves the position to the end of the history, which is at version `now`.
    fn begin_after<T>(&mut self, history: &History<T>, now: Option<Version>) {
        self.since = now;
        self.generation = now.map(|now| now.generation);
        self.next = Some(history.end());
    }

    /// Moves past all history entries of the next version, if there is one.
    fn advance<T>(&mut self, history: &History<T>, now: Option<Version>) -> Advance<T> {
        let Some(now) = now else {
            return Advance::CaughtUp;
        };
        // Detect a switch to another generation, whose log indexes are not comparable with the
        // stream's position. Checking for a gap in the history is not enough, because there is no
        // gap if the new generation began with the same state.
        if self
            .generation
            .is_some_and(|generation| generation != now.generation)
        {
            return Advance::Lagged;
        }
        let since = self.since.map_or(Index::ZERO, |since| since.index);
        let Some(mut next) = self.next.or_else(|| history.above(since)) else {
            return Advance::Lagged;
        };
        // A log entry is published as a whole, so the history contains all commands of a version.
        let mut entries: Vec<Arc<HistoryEntry<T>>> = Vec::new();
        loop {
            let Some(entry) = history.get(next) else {
                return Advance::Lagged;
            };
            let Some(entry) = entry else { break };
            if entries
                .first()
                .is_some_and(|first| first.index != entry.index)
            {
                break;
            }
            next += 1;
            // This node may be behind the requested start version.
            if entry.index > since {
                entries.push(entry.clone());
            }
        }
        self.next = Some(next);
        let Some(first) = entries.first() else {
            return Advance::CaughtUp;
        };
        self.generation = Some(now.generation);
        let version = Version {
            generation: now.generation,
            index: first.index,
        };
        Advance::Version(version, entries)
    }
}

/// The result of advancing a change stream.
enum Advance<T> {
    /// The next version, and the entries of all its commands.
    Version(Version, Vec<Arc<HistoryEntry<T>>>),
    /// There are no further entries yet.
    CaughtUp,
    /// The next changes are no longer available.
    Lagged,
}

impl<C: Collection> Stream for Changes<C> {
    type Item = ChangeResult<C>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll(cx)
    }
}

impl<C: Collection> fmt::Debug for Changes<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes")
            .field("since", &self.follower.cursor.since)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Digest;

    use super::*;

    fn version(generation: u8, index: u64) -> Option<Version> {
        Some(Version {
            generation: Generation(Digest::from_bytes([generation; 32])),
            index: Index(index),
        })
    }

    /// Returns the changes of each available version, with `"lagged"` for each gap.
    fn drain(
        cursor: &mut ChangeCursor,
        history: &History<u64>,
        now: Option<Version>,
    ) -> Vec<String> {
        let mut all = Vec::new();
        loop {
            match cursor.advance(history, now) {
                Advance::Version(_, entries) => {
                    let changes = entries.iter().flat_map(|entry| &entry.changes);
                    all.push(changes.map(u64::to_string).collect::<Vec<_>>().join(" "));
                }
                Advance::CaughtUp => return all,
                Advance::Lagged => {
                    cursor.begin_after(history, now);
                    all.push("lagged".to_owned());
                }
            }
        }
    }

    #[test]
    fn indexes_are_not_compared_across_generations() {
        // This node installs an empty snapshot at index 5 of generation 1. That generation is
        // discarded before the node applies any command. Generation 2 begins with the same empty
        // state, so the history records no gap between the generations.
        let mut history = History::new();
        history.restart();
        history.begin(Index(5));
        let mut cursor = ChangeCursor::new(None);
        assert_eq!(drain(&mut cursor, &history, version(1, 5)), ["lagged"]);
        history.push(Index(3), 1, vec![30]);
        assert_eq!(drain(&mut cursor, &history, version(2, 3)), ["lagged"]);
        history.push(Index(4), 1, vec![40]);
        assert_eq!(drain(&mut cursor, &history, version(2, 4)), ["40"]);
    }

    #[test]
    fn generation_change_lags_a_stream_that_is_ahead() {
        let mut history = History::new();
        history.push(Index(3), 1, vec![30]);
        let mut ahead = ChangeCursor::new(version(1, 5));
        let mut caught_up = ChangeCursor::new(version(1, 2));
        assert_eq!(
            drain(&mut ahead, &history, version(1, 3)),
            Vec::<String>::new()
        );
        assert_eq!(drain(&mut caught_up, &history, version(1, 3)), ["30"]);
        // The entries at indexes 4 and 5 are lost and replaced by those of a new generation.
        history.push(Index(5), 1, vec![50]);
        for cursor in [&mut ahead, &mut caught_up] {
            assert_eq!(drain(cursor, &history, version(2, 5)), ["lagged"]);
        }
    }

    #[test]
    fn all_changes_of_a_log_entry_are_yielded_together() {
        let mut history = History::new();
        history.push(Index(2), 1, vec![20, 21]);
        history.push(Index(2), 1, vec![22]);
        history.push(Index(3), 1, vec![30]);
        let now = version(1, 3);
        let mut cursor = ChangeCursor::new(None);
        assert_eq!(drain(&mut cursor, &history, now), ["20 21 22", "30"]);
        assert_eq!(
            drain(&mut ChangeCursor::new(version(1, 2)), &history, now),
            ["30"]
        );
    }
}
