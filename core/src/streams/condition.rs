//! Futures that wait for conditions on the subscriptions of a stream.

use std::collections::BTreeSet;
use std::fmt;
use std::task::Context;

use super::subscription_table::{SubscriptionKey, SubscriptionTable};
use crate::discovery::{MatchingPeers, PeerCondition, PeerSource};
use crate::task::condition::Condition;
use crate::task::stopped::Stopped;
use crate::watch::{self, Waiter};

impl PeerCondition {
    pub(super) fn is_met(&self, subscriptions: &SubscriptionTable) -> bool {
        if self.counts_all() {
            self.is_met_by(subscriptions.subscribed())
        } else {
            self.is_met_among(subscriptions.entries())
        }
    }

    /// Evaluates the condition incrementally, using the result for an earlier state of the table.
    pub(super) fn is_met_incrementally(
        &self,
        counted: &mut MatchCache,
        subscriptions: &SubscriptionTable,
    ) -> bool {
        self.is_met_by(if self.counts_all() {
            subscriptions.subscribed()
        } else {
            counted.update(self, subscriptions)
        })
    }
}

/// The cached set of peers that match a condition. Only changed peers are evaluated, because
/// evaluating all peers on every change would take quadratic time with thousands of peers.
#[derive(Clone, Default)]
pub(super) struct MatchCache {
    subscriptions: SubscriptionTable,
    matching: BTreeSet<SubscriptionKey>,
}

impl MatchCache {
    fn update(&mut self, subscribers: &PeerCondition, subscriptions: &SubscriptionTable) -> usize {
        for (key, entry) in subscriptions.changes_since(&self.subscriptions) {
            if entry.is_some_and(|entry| subscribers.counts(entry)) {
                self.matching.insert(key);
            } else {
                self.matching.remove(&key);
            }
        }
        self.subscriptions = subscriptions.clone();
        self.matching.len()
    }
}

/// Creates conditions on a producer or a consumer.
///
/// A condition is a future that resolves to `Ok` as soon as it is met. It can be polled again, and
/// then resolves the next time it changes from unmet to met. It observes only the latest state, so
/// it can miss a state that lasts for a very short time. Conditions are cancel safe. A clone
/// behaves like a condition that has not been polled yet.
///
/// # Errors
/// If the producer or consumer has stopped or could not be created, a condition that is not met
/// resolves to [`Stopped`].
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// let producer = network.streams().produce::<String>();
/// producer.when().subscribed().minimum_of(2).await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct StreamConditions(watch::Sender<SubscriptionTable>);

impl StreamConditions {
    pub(super) const fn new(subscriptions: watch::Sender<SubscriptionTable>) -> Self {
        Self(subscriptions)
    }

    /// Returns a condition that is met while the stream is online, as defined by the builder's
    /// `online_when`.
    ///
    /// # Errors
    /// The condition resolves to [`Stopped`] if it is not met and the producer or consumer has
    /// stopped.
    pub fn online(&self) -> Condition {
        Condition::when(&self.0, SubscriptionTable::is_online)
    }

    /// Returns a condition that is met while the stream is not online.
    ///
    /// # Errors
    /// The condition resolves to [`Stopped`] if it is not met and the producer or consumer has
    /// stopped.
    pub fn offline(&self) -> Condition {
        self.online().unmet()
    }

    /// Returns a condition that is met while there is at least one subscription.
    ///
    /// The methods of [`MatchingPeers`] restrict which peers count and how many are required.
    ///
    /// # Errors
    /// The condition resolves to [`Stopped`] if it is not met and the producer or consumer has
    /// stopped.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(producer: smalti::Producer<String>)
    /// #     -> Result<(), Box<dyn std::error::Error>> {
    /// producer.when().subscribed().await?;
    /// println!("subscribed consumers: {:?}", producer.consumers());
    /// # Ok(()) }
    /// ```
    pub fn subscribed(&self) -> MatchingPeers {
        MatchingPeers::new(SubscribedPeers::of(&self.0), PeerCondition::default())
    }

    /// Returns a condition that is met while a consumer is subscribed to all producers that it
    /// knows and can reach.
    ///
    /// One producer must have accepted the consumer. Every other selected producer must have
    /// answered, be suspected, or have been unresponsive for 2 s. Await this condition before you
    /// cause messages that any producer may send. For a producer, it is met while there is at least
    /// one subscription, once the [wait for the known consumers](super::Producer::send) has ended.
    ///
    /// A producer also counts as unresponsive while its connection is being established, which
    /// matters if the round-trip time exceeds 1 s.
    ///
    /// # Errors
    /// The condition resolves to [`Stopped`] if it is not met and the producer or consumer has
    /// stopped.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// let consumer = network.streams().consume::<String>();
    /// consumer.when().settled().await?;
    /// println!("subscribed to {:?}", consumer.producers());
    /// # Ok(()) }
    /// ```
    pub fn settled(&self) -> Condition {
        Condition::when(&self.0, |table| {
            table.subscribed() > 0 && !table.awaits_answer
        })
    }

    /// Returns a condition that is met while there are no subscriptions.
    ///
    /// # Errors
    /// The condition resolves to [`Stopped`] if it is not met and the producer or consumer has
    /// stopped.
    pub fn unsubscribed(&self) -> MatchingPeers {
        self.subscribed().unmet()
    }
}

impl fmt::Debug for StreamConditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StreamConditions")
    }
}

/// The peers that are subscribed at the other end of a stream.
struct SubscribedPeers {
    table: watch::Sender<SubscriptionTable>,
    waiter: Waiter,
    counted: MatchCache,
}

impl SubscribedPeers {
    fn of(table: &watch::Sender<SubscriptionTable>) -> Box<Self> {
        Box::new(Self {
            table: table.clone(),
            waiter: table.waiter(),
            counted: MatchCache::default(),
        })
    }
}

impl PeerSource for SubscribedPeers {
    fn is_met(&self, condition: &PeerCondition) -> bool {
        condition.is_met(&self.table.get())
    }

    fn poll(&mut self, condition: &PeerCondition, cx: &mut Context<'_>) -> (bool, Option<Stopped>) {
        let stopped = self.waiter.register(cx);
        // The table is copied so that it is not locked while the application's predicates run.
        let table = self.table.get();
        (
            condition.is_met_incrementally(&mut self.counted, &table),
            stopped,
        )
    }

    fn restart(&self) -> Box<dyn PeerSource> {
        Self::of(&self.table)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Waker;

    use smalti_base::id::{NetworkId, PeerId, Tag};
    use smalti_base::wire::PeerAddr;
    use smalti_discovery::PeerEntry;

    use super::*;

    fn entry(n: u8, tags: &[&str]) -> Arc<PeerEntry> {
        let address = PeerAddr::new(PeerId::from_bytes([n; 32]), Vec::new());
        let entry = PeerEntry::new(NetworkId::from("test"), address);
        Arc::new(entry.with_tags(tags.iter().map(|tag| Tag::from(*tag))))
    }

    fn subscriptions(tags: &[&[&str]]) -> SubscriptionTable {
        tags.iter().enumerate().fold(
            SubscriptionTable::default(),
            |mut subscriptions, (n, tags)| {
                let entry = entry(n as u8, tags);
                let key = (*entry.id(), 0);
                subscriptions.set_subscribed_for_test(key, entry);
                subscriptions
            },
        )
    }

    fn is_ready(condition: &mut (impl Future + Unpin)) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        Pin::new(condition).poll(&mut cx).is_ready()
    }

    #[test]
    fn a_condition_resolves_once_per_transition_to_met() {
        let state = watch::Sender::new(subscriptions(&[]));
        let mut two = StreamConditions::new(state.clone())
            .subscribed()
            .minimum_of(2);
        assert!(!is_ready(&mut two));
        state.send_replace(subscriptions(&[&[], &[]]));
        assert!(two.is_condition_met());
        assert!(is_ready(&mut two));
        assert!(!is_ready(&mut two));
        state.send_replace(subscriptions(&[&[], &[], &[]]));
        assert!(!is_ready(&mut two));
        state.send_replace(subscriptions(&[&[]]));
        assert!(!is_ready(&mut two));
        state.send_replace(subscriptions(&[&[], &[]]));
        assert!(is_ready(&mut two));
    }

    #[test]
    fn conditions_count_peers_that_match_tags_and_predicates() {
        type Change = fn(PeerCondition) -> PeerCondition;
        let table: [(&str, Change, bool); 9] = [
            ("one", |c| c, true),
            ("three", |c| c.minimum_of(3), true),
            ("four", |c| c.minimum_of(4), false),
            ("none needed", |c| c.minimum_of(0), true),
            ("one red", |c| c.with_tags(Tag::from("red")), true),
            (
                "two red",
                |c| c.minimum_of(2).with_tags(Tag::from("red")),
                true,
            ),
            (
                "one red and blue",
                |c| c.with_tags([Tag::from("red"), Tag::from("blue")]),
                true,
            ),
            (
                "two red and blue",
                |c| {
                    c.minimum_of(2)
                        .with_tags(Tag::from("red"))
                        .with_tags(Tag::from("blue"))
                },
                false,
            ),
            (
                "two that are not red",
                |c| {
                    c.minimum_of(2)
                        .with_predicate(|entry| !entry.has_tag(&Tag::from("red")))
                },
                false,
            ),
        ];
        let subscriptions = subscriptions(&[&["red"], &["red", "blue"], &["blue"]]);
        for (name, change, expected) in table {
            let subscribers = change(PeerCondition::default());
            assert_eq!(subscribers.is_met(&subscriptions), expected, "{name}");
            let counted = &mut MatchCache::default();
            assert_eq!(
                subscribers.is_met_incrementally(counted, &subscriptions),
                expected,
                "{name}"
            );
            assert_eq!(
                subscribers.unmet().is_met(&subscriptions),
                !expected,
                "{name}, unmet"
            );
        }
    }

    #[test]
    fn a_condition_evaluates_only_changed_peers() {
        const PEERS: u8 = 200;
        let evaluations = Arc::new(AtomicUsize::new(0));
        let counted = evaluations.clone();
        let mut subscriptions = SubscriptionTable::default();
        let state = watch::Sender::new(subscriptions.clone());
        let mut all = StreamConditions::new(state.clone())
            .subscribed()
            .minimum_of(usize::from(PEERS))
            .with_predicate(move |_| {
                counted.fetch_add(1, Ordering::Relaxed);
                true
            });
        for n in 0..PEERS {
            assert!(!is_ready(&mut all));
            let entry = entry(n, &[]);
            subscriptions.set_subscribed_for_test((*entry.id(), 0), entry);
            state.send_replace(subscriptions.clone());
        }
        assert!(is_ready(&mut all));
        assert_eq!(evaluations.load(Ordering::Relaxed), usize::from(PEERS));
        subscriptions.remove(&(PeerId::from_bytes([7; 32]), 0));
        state.send_replace(subscriptions.clone());
        assert!(!is_ready(&mut all));
        let entry = entry(7, &["again"]);
        subscriptions.set_subscribed_for_test((*entry.id(), 0), entry);
        state.send_replace(subscriptions);
        assert!(is_ready(&mut all));
    }

    #[test]
    fn online_and_unsubscribed_follow_the_subscription_table() {
        let state = watch::Sender::new(subscriptions(&[]));
        let when = StreamConditions::new(state.clone());
        let mut online = when.online();
        let mut offline = when.offline();
        let mut unsubscribed = when.unsubscribed();
        assert!(!is_ready(&mut online) && is_ready(&mut offline) && is_ready(&mut unsubscribed));
        let mut with_one = subscriptions(&[&[]]);
        with_one.set_online(true);
        state.send_replace(with_one);
        assert!(is_ready(&mut online) && !is_ready(&mut offline) && !is_ready(&mut unsubscribed));
        assert!(online.unmet().unmet().is_condition_met());
    }
}
