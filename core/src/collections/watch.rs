//! The watches of members and clients.

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_core::Stream;
use futures_util::FutureExt;
use smalti_base::time::Duration;
use smalti_base::wire;
use smalti_collections::remote::{CollectionReply, EncodedRange};
use smalti_collections::{AnyChange, KeyRange, Row, WatchId, WatchItem};
use smalti_consensus::Version;
use tokio_util::sync::CancellationToken;

use super::access::CollectionAccess;
use super::member::MemberShared;
use crate::groups::{GroupStatus, QueryError, ReadMode, Stopped, WatchSlot, decode_parts};
use crate::runtime::{BoxFuture, oneshot};
use crate::task::warn_limited;
use crate::watch::{self, Waiter};

/// The delay after which a client that has too many reads reloads a range again.
const BUSY_DELAY: Duration = Duration::from_millis(100);

/// All changes that one version has made to the watched keys.
///
/// A version contains several changes if it is the result of a batch, or of concurrent writes that
/// were committed together. A watch never splits these changes, so a watch that resumes after
/// [`version`](Self::version) neither misses nor repeats a change.
///
/// # Examples
/// See [`Watch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changed<T> {
    /// The version that includes these changes and all earlier changes.
    pub version: Version,
    /// The changes, in the order in which they were applied.
    pub changes: Vec<T>,
}

/// The error for a [`Watch`] that has missed changes.
///
/// The contents in the error replace everything that the watch has yielded so far. The watch
/// continues with the changes that follow them.
///
/// # Examples
/// See [`Watch`].
#[derive(Clone, PartialEq, Eq)]
pub struct Lagged<T> {
    /// The version of the contents.
    pub version: Version,
    /// The contents of the watched range, as the insertions that would create them.
    pub contents: Vec<T>,
}

impl<T> fmt::Display for Lagged<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the watch lagged; resynchronize from the current contents")
    }
}

impl<T> fmt::Debug for Lagged<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl<T> std::error::Error for Lagged<T> {}

type Watched<T> = Result<Changed<T>, Lagged<T>>;

/// Converts each change of `item`.
fn convert<T, U>(
    item: Watched<T>,
    convert: impl Fn(T) -> Result<U, QueryError>,
) -> Result<Watched<U>, QueryError> {
    let all = |changes: Vec<T>| changes.into_iter().map(convert).collect::<Result<_, _>>();
    Ok(match item {
        Ok(Changed { version, changes }) => Ok(Changed {
            version,
            changes: all(changes)?,
        }),
        Err(Lagged { version, contents }) => Err(Lagged {
            version,
            contents: all(contents)?,
        }),
    })
}

/// A [`Stream`] of the changes of a collection or of a range of its keys, with one item for each
/// version that has changed them.
///
/// Members and clients create a watch with `watch`, and on a map also with `watch_key` and
/// `watch_range`. It yields each change once and in order. A client's watch continues at another
/// gateway after a failure, and waits without a time limit while it has none.
///
/// A write does not wake the watches of other keys. The clients of one node have at most 32,768
/// watches, each of which counts once for every 128 bytes of its bounds. A member has no limit.
///
/// Each member retains its latest 16,384 changes, in at most 16 MiB of memory. The watch yields
/// [`Lagged`] if the next change that it needs is no longer retained, if writes to any keys that
/// are applied together exceed these limits, if the member has caught up from a snapshot or has had
/// an undecodable value, or after a restore or a [generation
/// change](crate::groups::GenerationChange).
///
/// # Examples
/// ```no_run
/// # use smalti::collections::MapReader;
/// # async fn example(prices: MapReader<String, u64>) {
/// let mut watch = prices.watch(prices.version());
/// while let Some(next) = watch.next().await {
///     match next {
///         Ok(changed) => println!("apply {:?}", changed.changes),
///         Err(lagged) => println!("replace the cache with {:?}", lagged.contents),
///     }
/// }
/// println!("the watch has ended: {:?}", watch.stop_reason());
/// # }
/// ```
#[must_use = "streams do nothing unless polled"]
#[doc(alias("changes"))]
pub struct Watch<T>(Source<T>);

type RowDecoder<T> = Box<dyn Fn(Row) -> Result<T, QueryError> + Send + Sync>;

enum Source<T> {
    Member(MemberWatch, fn(AnyChange) -> T),
    Client(ClientWatch, RowDecoder<T>),
    Ended(QueryError),
}

impl<T> Watch<T> {
    pub(super) const fn of_member(watch: MemberWatch, convert: fn(AnyChange) -> T) -> Self {
        Self(Source::Member(watch, convert))
    }

    pub(super) fn of_client(
        access: &Arc<CollectionAccess>,
        keys: Result<EncodedRange, QueryError>,
        since: Option<Version>,
        decode: impl Fn(Row) -> Result<T, QueryError> + Send + Sync + 'static,
    ) -> Self {
        Self(
            match keys.and_then(|keys| ClientWatch::new(access, keys, since)) {
                Ok(watch) => Source::Client(watch, Box::new(decode)),
                Err(error) => Source::Ended(reported(access, error)),
            },
        )
    }

    /// Waits for the changes of the next version. Returns `None` once the watch has
    /// [ended](Self::stop_reason).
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
    /// # async fn example(prices: smalti::collections::MapReader<String, u64>) {
    /// if let Some(Ok(changed)) = prices.watch(prices.version()).next().await {
    ///     println!("{:?}", changed.changes);
    /// }
    /// # }
    /// ```
    pub async fn next(&mut self) -> Option<Result<Changed<T>, Lagged<T>>> {
        std::future::poll_fn(|cx| self.poll(cx)).await
    }

    /// Returns why the watch has ended, or `None` if it has not ended.
    ///
    /// - [`QueryError::Stopped`] if the collection has stopped on this node. If it was
    ///   [deleted](super::Stopped::Deleted), discard everything that the watch has yielded.
    /// - [`QueryError::TooManyWatches`] if the node's clients had reached their limit.
    /// - [`QueryError::Undecodable`] if a client cannot decode a change.
    /// - [`QueryError::Invalid`] if a client has another key type than the members.
    ///
    /// # Examples
    /// See [`Watch`].
    #[must_use]
    pub fn stop_reason(&self) -> Option<QueryError> {
        match &self.0 {
            Source::Ended(reason) => Some(reason.clone()),
            Source::Member(..) | Source::Client(..) => None,
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Watched<T>>> {
        let item = match &mut self.0 {
            Source::Member(watch, change) => {
                ready!(watch.poll(cx)).and_then(|item| convert(item, |it| Ok(change(it))))
            }
            Source::Client(watch, decode) => {
                let item = ready!(watch.poll(cx)).and_then(|item| convert(item, &*decode));
                item.map_err(|error| reported(&watch.access, error))
            }
            Source::Ended(_) => return Poll::Ready(None),
        };
        Poll::Ready(item.map_err(|reason| self.0 = Source::Ended(reason)).ok())
    }
}

/// Logs why a client's watch ends, because a loop over its items would not notice the error.
fn reported(access: &CollectionAccess, error: QueryError) -> QueryError {
    let commands = &access.access.commands;
    if !matches!(error, QueryError::Stopped(_)) {
        warn_limited!(commands.tasks, group = %commands.name, %error, "watch ended");
    }
    error
}

impl<T> Stream for Watch<T> {
    type Item = Result<Changed<T>, Lagged<T>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll(cx)
    }
}

impl<T> fmt::Debug for Watch<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

/// A watch of the local replica.
pub(super) struct MemberWatch {
    shared: Arc<MemberShared>,
    id: WatchId,
    keys: KeyRange,
    stop: Waiter,
}

impl MemberWatch {
    pub(super) fn new(
        shared: Arc<MemberShared>,
        status: &watch::Sender<GroupStatus>,
        keys: KeyRange,
        since: Option<Version>,
    ) -> Self {
        let id = (
            shared.snapshot.with_watches(|table, _| table.open(false)),
            0,
        );
        shared.snapshot.add_watch(id, keys.clone(), since);
        let stop = status.stop_waiter();
        Self {
            shared,
            id,
            keys,
            stop,
        }
    }

    fn poll(&mut self, cx: &Context<'_>) -> Poll<Result<Watched<AnyChange>, QueryError>> {
        // Read the status first, so that changes that precede the stop are not missed.
        let stopped = self.stop.register(cx);
        let next = self.shared.snapshot.with_watches(|table, published| {
            let next = published.filter(|it| !it.is_hidden).and_then(|published| {
                Some(match table.next(self.id, published.changes)? {
                    WatchItem::Changes(version, changes) => Ok(Changed { version, changes }),
                    WatchItem::Lagged(version) => Err((version, (published.view)()?)),
                })
            });
            next.ok_or_else(|| table.wait(self.id.0, cx.waker()))
        });
        let Ok(next) = next else {
            return stopped.map_or(Poll::Pending, |it| {
                Poll::Ready(Err(QueryError::Stopped(it)))
            });
        };
        Poll::Ready(Ok(next.map_err(|(version, view)| Lagged {
            version,
            contents: view.contents.as_changes(self.keys.clone()).collect(),
        })))
    }
}

impl Drop for MemberWatch {
    fn drop(&mut self) {
        drop((self.shared.snapshot).with_watches(|table, _| table.close(self.id.0)));
    }
}

/// The next items of a client's watch, and the version after them.
type WatchedRows = Result<(VecDeque<Watched<Row>>, Option<Version>), QueryError>;

/// A watch through a gateway. It always has one request, whose position advances while it is idle.
struct ClientWatch {
    access: Arc<CollectionAccess>,
    /// The encoding of an [`EncodedRange`].
    keys: Bytes,
    received: VecDeque<Watched<Row>>,
    request: BoxFuture<'static, WatchedRows>,
    /// Follows `request`, so that the gateway learns of the cancellation before the next watch.
    slot: WatchSlot,
}

impl ClientWatch {
    fn new(
        access: &Arc<CollectionAccess>,
        keys: EncodedRange,
        since: Option<Version>,
    ) -> Result<Self, QueryError> {
        let keys = wire::encode(&keys).expect("byte strings can always be encoded");
        let (slot, keys) = (access.access.watch_slot(keys.len())?, Bytes::from(keys));
        Ok(Self {
            request: Self::request(access, &slot, &keys, since),
            access: access.clone(),
            keys,
            received: VecDeque::new(),
            slot,
        })
    }

    fn request(
        access: &Arc<CollectionAccess>,
        slot: &WatchSlot,
        keys: &Bytes,
        since: Option<Version>,
    ) -> BoxFuture<'static, WatchedRows> {
        let (answer, reloads) = (slot.request(keys.clone(), since), slot.reloads());
        let (access, keys) = (access.clone(), keys.clone());
        Box::pin(async move {
            let answer = answer.await?;
            let Some(last) = answer.version else {
                // The application may stop polling this future, which must then retain no permit.
                let (cancelled, (reply, reloaded)) = (CancellationToken::new(), oneshot::channel());
                let (_guard, commands) = (
                    cancelled.clone().drop_guard(),
                    access.access.commands.clone(),
                );
                let task = cancelled.run_until_cancelled_owned(async move {
                    let _permit = reloads.acquire().await;
                    let keys = wire::decode(&keys).expect("the watch has encoded its keys");
                    let _ = reply.send(reload(&access, keys).await);
                });
                commands.tasks.spawn("reload a watch", task.map(drop));
                return (reloaded.await).unwrap_or(Err(QueryError::Stopped(Stopped::ShutDown)));
            };
            let versions = decode_parts(answer)?
                .into_iter()
                .flat_map(|reply| match reply {
                    CollectionReply::Changes(versions) => versions,
                    _ => Vec::new(),
                });
            let items = versions.map(|(version, changes)| Ok(Changed { version, changes }));
            Ok((items.collect(), Some(last)))
        })
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Watched<Row>, QueryError>> {
        loop {
            if let Some(item) = self.received.pop_front() {
                return Poll::Ready(Ok(item));
            }
            let (items, since) = ready!(self.request.as_mut().poll(cx))?;
            self.received = items;
            self.request = Self::request(&self.access, &self.slot, &self.keys, since);
        }
    }
}

/// Reads the contents of a watch that has lagged, however long that takes.
async fn reload(access: &CollectionAccess, keys: EncodedRange) -> WatchedRows {
    loop {
        match access
            .rows(ReadMode::Strong, (keys.clone(), usize::MAX, true), Ok)
            .await
        {
            Ok(rows) => {
                let contents = rows.result;
                let lagged = rows
                    .version
                    .map(|version| Err(Lagged { version, contents }));
                return Ok((lagged.into_iter().collect(), rows.version));
            }
            Err(QueryError::Busy | QueryError::Unreachable(_)) => {
                (access.access.groups.sleep(BUSY_DELAY, "reload a watch")).await;
            }
            Err(error) => return Err(error),
        }
    }
}
