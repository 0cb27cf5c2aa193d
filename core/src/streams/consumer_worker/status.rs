//! The subscriptions and the statistics that a consumer shows to the application.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::time::Instant;
use smalti_discovery::Catalog;
use smalti_messaging::streams::consumer::{ConsumerMachine, State};

use crate::discovery::PeerCondition;
use crate::meters::StreamMeter;
use crate::streams::subscription_table::{
    SubscriptionCounters, SubscriptionRow, SubscriptionState, SubscriptionTable, entry,
};
use crate::task::stopped::Stopped;
use crate::watch;

/// Maintains and publishes the subscription table of a consumer.
pub(super) struct StatusPublisher {
    published: watch::Sender<SubscriptionTable>,
    online_when: PeerCondition,
    meter: Arc<StreamMeter>,
    /// The counters of each producer in the table.
    counters: BTreeMap<PeerId, Arc<SubscriptionCounters>>,
    /// The time at which each subscription has started.
    since: BTreeMap<PeerId, Instant>,
    table: SubscriptionTable,
    is_table_changed: bool,
    /// The producers whose row is out of date.
    changed: BTreeSet<PeerId>,
    is_closed: bool,
}

impl StatusPublisher {
    pub(super) fn new(
        published: watch::Sender<SubscriptionTable>,
        online_when: PeerCondition,
        meter: Arc<StreamMeter>,
    ) -> Self {
        Self {
            published,
            online_when,
            meter,
            counters: BTreeMap::new(),
            since: BTreeMap::new(),
            table: SubscriptionTable::default(),
            is_table_changed: true,
            changed: BTreeSet::new(),
            is_closed: false,
        }
    }

    pub(super) fn counters(&mut self, peer: PeerId) -> &Arc<SubscriptionCounters> {
        let new = || Arc::new(SubscriptionCounters::new(self.meter.clone()));
        self.counters.entry(peer).or_insert_with(new)
    }

    /// Updates the catalog entries of the `touched` producers.
    pub(super) fn refresh(&mut self, catalog: &Catalog, touched: &BTreeSet<PeerId>) {
        self.is_table_changed |= self.table.refresh(catalog, touched);
    }

    pub(super) fn mark_changed(&mut self, peer: PeerId) {
        self.changed.insert(peer);
    }

    pub(super) fn record_subscribed(&mut self, peer: PeerId, now: Instant) {
        self.since.insert(peer, now);
    }

    pub(super) fn record_unsubscribed(&mut self, peer: &PeerId) {
        self.since.remove(peer);
    }

    pub(super) const fn close(&mut self) {
        self.is_closed = true;
    }

    pub(super) const fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Returns whether the published table is out of date.
    pub(super) fn has_changed(&self) -> bool {
        self.is_table_changed || !self.changed.is_empty()
    }

    /// Publishes an empty table, and the reason why the consumer has stopped.
    pub(super) fn end(&self, reason: Stopped) {
        self.counters.values().for_each(|it| it.set_refusal(None));
        self.published.send_replace(SubscriptionTable::default());
        self.published.end(reason);
    }

    /// Updates the subscription table and publishes it to the application.
    pub(super) fn publish(
        &mut self,
        machine: &ConsumerMachine,
        catalog: &Catalog,
        suspects: &BTreeSet<PeerId>,
    ) {
        self.is_table_changed = false;
        for peer in std::mem::take(&mut self.changed) {
            let Some(state) = machine.state(&peer) else {
                self.table.remove(&(peer, 0));
                if let Some(counters) = self.counters.remove(&peer) {
                    counters.set_refusal(None);
                }
                continue;
            };
            match &state {
                State::BackingOff { refusal, .. } => {
                    self.counters(peer).set_refusal(refusal.clone());
                }
                // A refusal applies until the next attempt has a result.
                State::Connecting => {}
                _ => self.counters(peer).set_refusal(None),
            }
            let state = match state {
                State::Standby => SubscriptionState::Standby,
                State::Connecting => SubscriptionState::Connecting,
                State::Waiting => SubscriptionState::Waiting,
                State::Subscribed => SubscriptionState::Subscribed,
                State::Leaving => SubscriptionState::Leaving,
                State::BackingOff { .. } => SubscriptionState::BackingOff,
            };
            let row = SubscriptionRow {
                entry: entry(catalog, &peer),
                state,
                is_best_effort: false,
                since: self.since.get(&peer).copied(),
                counters: self.counters(peer).clone(),
            };
            self.table.set((peer, 0), row);
        }
        let online = !self.is_closed && self.online_when.is_met(&self.table);
        self.table.set_online(online);
        self.table.awaits_answer = machine.awaits_answer(suspects);
        self.published.send_replace(self.table.clone());
    }
}
