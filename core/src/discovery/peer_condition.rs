//! Conditions on a set of peers, shared by streams and functions.

use std::collections::BTreeSet;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use smalti_base::id::Tag;
use smalti_discovery::{OneOrMany, PeerEntry};

use crate::task::stopped::Stopped;
use crate::watch::outcome;

type Predicate = Arc<dyn Fn(&PeerEntry) -> bool + Send + Sync>;

/// A requirement for a minimum number of matching peers.
///
/// The `online_when` methods of producers, consumers and callers use it. The default requires one
/// peer of any kind.
///
/// # Examples
/// ```
/// use smalti::discovery::PeerCondition;
///
/// let two_matchers = PeerCondition::default().minimum_of(2).with_tags("matcher");
/// ```
#[derive(Clone)]
#[must_use]
pub struct PeerCondition {
    minimum: usize,
    tags: BTreeSet<Tag>,
    predicates: Vec<Predicate>,
    negated: bool,
}

impl Default for PeerCondition {
    fn default() -> Self {
        Self {
            minimum: 1,
            tags: BTreeSet::new(),
            predicates: Vec::new(),
            negated: false,
        }
    }
}

impl PeerCondition {
    /// Sets the minimum number of matching peers. The default is 1.
    pub const fn minimum_of(mut self, minimum: usize) -> Self {
        self.minimum = minimum;
        self
    }

    /// Counts only peers that have all of `tags`, in addition to the tags of earlier calls.
    pub fn with_tags<M>(mut self, tags: impl OneOrMany<Tag, M>) -> Self {
        let mut list = Vec::new();
        tags.append_to(&mut list);
        self.tags.extend(list);
        self
    }

    /// Counts only peers that `predicate` accepts, in addition to the predicates of earlier calls.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(network: smalti::Network) {
    /// let builder = network.streams().producer::<String>();
    /// let builder = builder.online_when(|consumers| {
    ///     consumers.with_predicate(|peer| peer.name() == Some("archiver-0"))
    /// });
    /// # }
    /// ```
    pub fn with_predicate(
        mut self,
        predicate: impl Fn(&PeerEntry) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.predicates.push(Arc::new(predicate));
        self
    }

    /// Negates the condition, so that it is met if there are fewer matching peers than the minimum.
    pub const fn unmet(mut self) -> Self {
        self.negated = !self.negated;
        self
    }

    /// Returns whether `peers` meet the condition.
    pub(crate) fn is_met_among<'a>(&self, peers: impl Iterator<Item = &'a PeerEntry>) -> bool {
        let matching = peers.filter(|entry| self.counts(entry));
        self.is_met_by(matching.take(self.minimum).count())
    }

    /// Returns whether `count` matching peers meet the condition.
    pub(crate) fn is_met_by(&self, count: usize) -> bool {
        (count >= self.minimum) != self.negated
    }

    /// Returns whether every peer matches.
    pub(crate) fn counts_all(&self) -> bool {
        self.tags.is_empty() && self.predicates.is_empty()
    }

    /// Returns whether a peer matches.
    pub(crate) fn counts(&self, entry: &PeerEntry) -> bool {
        self.tags.iter().all(|tag| entry.has_tag(tag))
            && self.predicates.iter().all(|predicate| predicate(entry))
    }
}

impl fmt::Debug for PeerCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerCondition")
            .field("minimum", &self.minimum)
            .field("tags", &self.tags)
            .field("predicates", &self.predicates.len())
            .field("negated", &self.negated)
            .finish()
    }
}

/// The peers of a producer, a consumer or a caller.
pub(crate) trait PeerSource: Send + Sync {
    /// Returns whether the current peers meet `condition`.
    fn is_met(&self, condition: &PeerCondition) -> bool;

    /// Registers for the next change. Returns whether the peers meet `condition`, which must be the
    /// same in each call, and the reason if the source has stopped.
    fn poll(&mut self, condition: &PeerCondition, cx: &mut Context<'_>) -> (bool, Option<Stopped>);

    /// Returns a source of the same peers that has not been polled yet.
    fn restart(&self) -> Box<dyn PeerSource>;
}

/// A future that resolves when enough matching peers are subscribed to a stream, or are available
/// as handlers of a function.
///
/// The future behaves like a [`Condition`](crate::streams::Condition), and has the methods of a
/// [`PeerCondition`] to refine the requirement.
///
/// # Errors
/// Resolves to [`Stopped`] if the condition is not met and the stream or the node has stopped.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// let consumer = network.streams().consume::<String>();
/// consumer.when().subscribed().minimum_of(2).with_tags("eu").await?;
/// # Ok(()) }
/// ```
#[must_use = "a condition does nothing unless it is awaited"]
pub struct MatchingPeers {
    source: Box<dyn PeerSource>,
    condition: PeerCondition,
    was_met: bool,
}

impl MatchingPeers {
    pub(crate) const fn new(source: Box<dyn PeerSource>, condition: PeerCondition) -> Self {
        Self {
            source,
            condition,
            was_met: false,
        }
    }

    /// Sets the minimum number of matching peers. The default is 1.
    pub fn minimum_of(self, minimum: usize) -> Self {
        Self::new(self.source.restart(), self.condition.minimum_of(minimum))
    }

    /// Counts only peers that have all of `tags`, in addition to the tags of earlier calls.
    pub fn with_tags<M>(self, tags: impl OneOrMany<Tag, M>) -> Self {
        Self::new(self.source.restart(), self.condition.with_tags(tags))
    }

    /// Counts only peers that `predicate` accepts, in addition to the predicates of earlier calls.
    pub fn with_predicate(
        self,
        predicate: impl Fn(&PeerEntry) -> bool + Send + Sync + 'static,
    ) -> Self {
        let condition = self.condition.with_predicate(predicate);
        Self::new(self.source.restart(), condition)
    }

    /// Returns the negated condition.
    pub fn unmet(self) -> Self {
        Self::new(self.source.restart(), self.condition.unmet())
    }

    /// Returns whether the condition is met now.
    #[must_use]
    pub fn is_condition_met(&self) -> bool {
        self.source.is_met(&self.condition)
    }
}

impl Future for MatchingPeers {
    type Output = Result<(), Stopped>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let (is_met, stopped) = this.source.poll(&this.condition, cx);
        let was_met = std::mem::replace(&mut this.was_met, is_met);
        outcome((is_met && !was_met).then_some(()), stopped)
    }
}

/// A clone behaves like a condition that has not been polled yet.
impl Clone for MatchingPeers {
    fn clone(&self) -> Self {
        Self::new(self.source.restart(), self.condition.clone())
    }
}

impl fmt::Debug for MatchingPeers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("MatchingPeers")
            .field(&self.condition)
            .finish()
    }
}
