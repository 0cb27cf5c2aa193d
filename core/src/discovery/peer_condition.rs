//! Conditions on a set of peers, shared by streams and functions.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use smalti_base::id::Tag;
use smalti_discovery::{OneOrMany, PeerEntry};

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
