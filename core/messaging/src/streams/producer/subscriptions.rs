//! The record of a producer's subscriptions and of its waiting list.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::PeerId;

use super::interface::{SubscriptionId, SubscriptionRequest};
use super::send_queue::QueueCursor;
use crate::streams::losses::ConsumerKey;
use crate::streams::slow_consumers::SubscriptionKind;
use crate::streams::{ConsumerNumber, history};

/// An accepted subscription.
#[cfg_attr(test, derive(Clone))]
pub(super) struct Subscription<C> {
    pub(super) consumer: ConsumerKey,
    pub(super) channel: C,
    pub(super) kind: SubscriptionKind,
    pub(super) is_view: bool,
    /// The number of the send queue, if the subscription has criteria.
    pub(super) selected: Option<usize>,
    pub(super) source: MessageSource,
}

/// The place from which a subscription takes its next messages.
#[cfg_attr(test, derive(Clone))]
pub(super) enum MessageSource {
    Queue(QueueCursor),
    History(history::Cursor),
}

impl<C> Subscription<C> {
    pub(super) fn is_best_effort(&self) -> bool {
        self.kind == SubscriptionKind::BestEffort
    }
}

/// The subscriptions and the waiting requests. Each id is in at most one of the two maps.
#[cfg_attr(test, derive(Clone))]
pub(super) struct Subscriptions<C> {
    accepted: BTreeMap<SubscriptionId, Subscription<C>>,
    /// The waiting list, in order of arrival.
    waiting: BTreeMap<SubscriptionId, SubscriptionRequest<C>>,
    /// An index of both maps.
    by_consumer: BTreeMap<ConsumerKey, SubscriptionId>,
    /// An index of the subscriptions that read from the history, except for best-effort ones.
    replaying: BTreeSet<SubscriptionId>,
    /// The number of accepted subscriptions of each kind.
    counts: [usize; 3],
}

impl<C> Subscriptions<C> {
    pub(super) const fn new() -> Self {
        Self {
            accepted: BTreeMap::new(),
            waiting: BTreeMap::new(),
            by_consumer: BTreeMap::new(),
            replaying: BTreeSet::new(),
            counts: [0; 3],
        }
    }

    pub(super) const fn accepted(&self) -> &BTreeMap<SubscriptionId, Subscription<C>> {
        &self.accepted
    }

    pub(super) const fn waiting(&self) -> &BTreeMap<SubscriptionId, SubscriptionRequest<C>> {
        &self.waiting
    }

    /// Returns a subscription, so that the caller can advance its cursor.
    pub(super) fn get_mut(&mut self, id: SubscriptionId) -> Option<&mut Subscription<C>> {
        self.accepted.get_mut(&id)
    }

    pub(super) const fn count(&self, kind: SubscriptionKind) -> usize {
        self.counts[kind as usize]
    }

    /// Returns the number of subscriptions that are not best effort.
    pub(super) const fn used_slots(&self) -> usize {
        self.count(SubscriptionKind::Ordinary) + self.count(SubscriptionKind::Leaving)
    }

    /// Returns the subscription or the waiting request of a consumer.
    pub(super) fn of_consumer(&self, consumer: &ConsumerKey) -> Option<SubscriptionId> {
        self.by_consumer.get(consumer).copied()
    }

    /// Returns the subscriptions and the waiting requests of a node.
    pub(super) fn of_peer(&self, peer: PeerId) -> impl Iterator<Item = SubscriptionId> {
        let [first, last] = [0, u64::MAX].map(|number| ConsumerKey {
            peer,
            number: ConsumerNumber(number),
        });
        self.by_consumer.range(first..=last).map(|(_, id)| *id)
    }

    /// Returns the node of each subscription and each waiting request.
    pub(super) fn peers(&self) -> impl Iterator<Item = PeerId> {
        self.by_consumer.keys().map(|consumer| consumer.peer)
    }

    /// Returns a subscription that reads from the history and is not best effort.
    pub(super) fn first_replaying(&self) -> Option<SubscriptionId> {
        self.replaying.first().copied()
    }

    pub(super) fn insert(&mut self, id: SubscriptionId, subscription: Subscription<C>) {
        self.by_consumer.insert(subscription.consumer, id);
        self.counts[subscription.kind as usize] += 1;
        let is_replaying = matches!(subscription.source, MessageSource::History(_));
        if is_replaying && !subscription.is_best_effort() {
            self.replaying.insert(id);
        }
        let previous = self.accepted.insert(id, subscription);
        debug_assert!(previous.is_none(), "subscription ids are unique");
    }

    pub(super) fn remove(&mut self, id: SubscriptionId) -> Option<Subscription<C>> {
        let subscription = self.accepted.remove(&id)?;
        self.by_consumer.remove(&subscription.consumer);
        self.counts[subscription.kind as usize] -= 1;
        self.replaying.remove(&id);
        Some(subscription)
    }

    /// Changes the kind or the source of a subscription, and updates the indexes.
    pub(super) fn change(&mut self, id: SubscriptionId, change: impl FnOnce(&mut Subscription<C>)) {
        if let Some(mut subscription) = self.remove(id) {
            change(&mut subscription);
            self.insert(id, subscription);
        }
    }

    pub(super) fn insert_waiting(&mut self, request: SubscriptionRequest<C>) {
        self.by_consumer.insert(request.consumer(), request.id);
        self.waiting.insert(request.id, request);
    }

    pub(super) fn remove_waiting(&mut self, id: SubscriptionId) -> Option<SubscriptionRequest<C>> {
        let request = self.waiting.remove(&id)?;
        self.by_consumer.remove(&request.consumer());
        Some(request)
    }

    pub(super) fn pop_waiting(&mut self) -> Option<SubscriptionRequest<C>> {
        self.remove_waiting(*self.waiting.first_key_value()?.0)
    }

    pub(super) fn check_invariants(&self) {
        assert_eq!(
            self.accepted.len() + self.waiting.len(),
            self.by_consumer.len(),
            "a consumer has at most one subscription"
        );
        let mut counts = [0; 3];
        for (id, subscription) in &self.accepted {
            counts[subscription.kind as usize] += 1;
            let is_replaying = matches!(subscription.source, MessageSource::History(_));
            assert_eq!(
                self.replaying.contains(id),
                is_replaying && !subscription.is_best_effort(),
                "the index of replays is correct"
            );
        }
        assert_eq!(counts, self.counts, "the counts are correct");
    }
}
