//! The subscription table of a producer or consumer, and its public statistics.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use im::OrdMap;
use im::ordmap::DiffItem;
use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};
use smalti_discovery::{Catalog, PeerEntry};
use smalti_messaging::streams::SubscriptionRefusal;

use crate::meters::StreamMeter;

/// The key of a row. The number distinguishes several subscriptions of one peer to the same
/// producer.
pub(super) type SubscriptionKey = (PeerId, u64);

/// A snapshot of the subscriptions of a producer or consumer. Cloning it is cheap.
#[derive(Clone, Default)]
pub(super) struct SubscriptionTable {
    rows: OrdMap<SubscriptionKey, SubscriptionRow>,
    subscribed: usize,
    online: bool,
    /// Whether a consumer expects the answer of a further producer.
    pub(super) awaits_answer: bool,
}

/// The state of one subscription.
#[derive(Clone)]
pub(super) struct SubscriptionRow {
    /// The peer's catalog entry, if the peer is in the catalog.
    pub(super) entry: Option<Arc<PeerEntry>>,
    pub(super) state: SubscriptionState,
    /// Whether the row is a producer's best-effort consumer, which counts towards no condition.
    pub(super) is_best_effort: bool,
    /// The time at which the subscription started.
    pub(super) since: Option<Instant>,
    pub(super) counters: Arc<SubscriptionCounters>,
}

impl PartialEq for SubscriptionRow {
    /// Compares the states by value, and the entries and counters by identity.
    fn eq(&self, other: &Self) -> bool {
        let entries = match (&self.entry, &other.entry) {
            (Some(one), Some(other)) => Arc::ptr_eq(one, other),
            (None, None) => true,
            _ => false,
        };
        entries
            && self.state == other.state
            && self.since == other.since
            && Arc::ptr_eq(&self.counters, &other.counters)
    }
}

/// The traffic counters of a subscription.
#[derive(Default)]
pub(super) struct SubscriptionCounters {
    messages: AtomicU64,
    bytes: AtomicU64,
    missing: AtomicU64,
    undecodable: AtomicU64,
    refusal: Mutex<Option<SubscriptionRefusal>>,
    /// The node's totals for all subscriptions of the stream.
    meter: Arc<StreamMeter>,
}

impl SubscriptionCounters {
    pub(super) fn new(meter: Arc<StreamMeter>) -> Self {
        Self {
            meter,
            ..Self::default()
        }
    }

    pub(super) fn add(&self, messages: u64, bytes: usize) {
        self.messages.fetch_add(messages, Ordering::Relaxed);
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.meter.add(messages, bytes);
    }

    pub(super) fn messages(&self) -> u64 {
        self.messages.load(Ordering::Relaxed)
    }

    /// Counts missed messages.
    pub(super) fn miss(&self, messages: u64) {
        self.missing.fetch_add(messages, Ordering::Relaxed);
        self.meter.record_missed(messages);
    }

    /// Counts a message that is missed because it cannot be decoded.
    pub(super) fn skip_undecodable(&self) {
        self.miss(1);
        self.undecodable.fetch_add(1, Ordering::Relaxed);
    }

    /// Sets the reason why the producer currently refuses the consumer.
    pub(super) fn set_refusal(&self, refusal: Option<SubscriptionRefusal>) {
        let mut current = self.refusal.lock().ignore_poison();
        self.meter
            .replace_refusal(current.as_ref(), refusal.as_ref());
        *current = refusal;
    }

    pub(super) fn has_missed(&self) -> bool {
        self.missing.load(Ordering::Relaxed) > 0
    }

    /// Records the latency of `messages` messages.
    pub(super) fn delayed(&self, delay: Duration, messages: u64) {
        self.meter.record_delay(delay, messages);
    }
}

impl SubscriptionTable {
    pub(super) const fn is_online(&self) -> bool {
        self.online
    }

    pub(super) const fn set_online(&mut self, online: bool) {
        self.online = online;
    }

    /// Returns the number of active subscriptions.
    pub(super) const fn subscribed(&self) -> usize {
        self.subscribed
    }

    /// Returns the known catalog entries of the subscribed peers.
    pub(super) fn entries(&self) -> impl Iterator<Item = &PeerEntry> {
        self.rows
            .values()
            .filter_map(SubscriptionRow::subscribed_entry)
    }

    /// Returns the rows that differ from `previous`, each with its peer's entry if the peer is
    /// subscribed and in the catalog.
    ///
    /// If `previous` is an earlier version of this table, the time is proportional to the number of
    /// changes.
    pub(super) fn changes_since(
        &self,
        previous: &Self,
    ) -> Vec<(SubscriptionKey, Option<&PeerEntry>)> {
        let changes = previous.rows.diff(&self.rows).map(|item| match item {
            DiffItem::Add(key, row)
            | DiffItem::Update {
                new: (key, row), ..
            } => (*key, row.subscribed_entry()),
            DiffItem::Remove(key, _) => (*key, None),
        });
        // Collect the changes, because the iterator borrows both tables.
        changes.collect()
    }

    /// Returns the peer of each active subscription.
    pub(super) fn peers(&self) -> impl Iterator<Item = PeerId> {
        let subscribed = self.rows.iter().filter(|(_, row)| row.is_subscribed());
        subscribed.map(|(key, _)| key.0)
    }

    pub(super) fn set(&mut self, key: SubscriptionKey, row: SubscriptionRow) {
        self.subscribed += usize::from(row.is_subscribed());
        if let Some(previous) = self.rows.insert(key, row) {
            self.subscribed -= usize::from(previous.is_subscribed());
        }
    }

    pub(super) fn remove(&mut self, key: &SubscriptionKey) {
        if let Some(previous) = self.rows.remove(key) {
            self.subscribed -= usize::from(previous.is_subscribed());
        }
    }

    /// Updates the catalog entries of the peers in `touched`, and returns whether any changed.
    pub(super) fn refresh(&mut self, catalog: &Catalog, touched: &BTreeSet<PeerId>) -> bool {
        let mut changed = Vec::new();
        for peer in touched {
            for (key, row) in self.rows.range((*peer, 0)..=(*peer, u64::MAX)) {
                let known = row.entry.as_ref().map(|entry| entry.version());
                if catalog.get(peer).map(PeerEntry::version) != known {
                    changed.push((
                        *key,
                        SubscriptionRow {
                            entry: entry(catalog, peer),
                            ..row.clone()
                        },
                    ));
                }
            }
        }
        let any = !changed.is_empty();
        changed
            .into_iter()
            .for_each(|(key, row)| self.set(key, row));
        any
    }

    pub(super) fn stats(&self, now: Instant) -> Stats {
        let rows = self.rows.iter().map(|(key, row)| SubscriptionStats {
            peer: key.0,
            state: row.state,
            messages: row.counters.messages(),
            bytes: row.counters.bytes.load(Ordering::Relaxed),
            lagged: row.counters.missing.load(Ordering::Relaxed),
            undecodable: row.counters.undecodable.load(Ordering::Relaxed),
            uptime: row.since.map(|since| now.since(since)),
            refusal: row.counters.refusal.lock().ignore_poison().clone(),
        });
        Stats(rows.collect())
    }

    #[cfg(test)]
    pub(super) fn set_subscribed_for_test(&mut self, key: SubscriptionKey, entry: Arc<PeerEntry>) {
        let state = SubscriptionState::Subscribed;
        self.set(
            key,
            SubscriptionRow {
                entry: Some(entry),
                state,
                is_best_effort: false,
                since: None,
                counters: Arc::default(),
            },
        );
    }
}

impl SubscriptionRow {
    fn subscribed_entry(&self) -> Option<&PeerEntry> {
        self.entry.as_deref().filter(|_| self.is_subscribed())
    }

    fn is_subscribed(&self) -> bool {
        !self.is_best_effort
            && matches!(
                self.state,
                SubscriptionState::Subscribed | SubscriptionState::Leaving
            )
    }
}

/// Returns the catalog entry of `peer`.
pub(super) fn entry(catalog: &Catalog, peer: &PeerId) -> Option<Arc<PeerEntry>> {
    match catalog.get_signed(peer) {
        Some(signed) => Some(signed.entry().clone()),
        None => catalog.get(peer).cloned().map(Arc::new),
    }
}

/// The state of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SubscriptionState {
    /// The producer is not used, because the consumer has enough preferred producers.
    Standby,
    /// The consumer is requesting a subscription.
    Connecting,
    /// The producer is at capacity, and the consumer is waiting for a slot.
    Waiting,
    /// The subscription is active.
    Subscribed,
    /// Another producer has replaced this one, which is sending its last messages.
    Leaving,
    /// The producer refused or ended the subscription, or is unreachable. The consumer retries
    /// after a delay.
    BackingOff,
}

impl fmt::Display for SubscriptionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Standby => "standby",
            Self::Connecting => "connecting",
            Self::Waiting => "waiting",
            Self::Subscribed => "subscribed",
            Self::Leaving => "leaving",
            Self::BackingOff => "backing off",
        })
    }
}

/// The statistics of all subscriptions of a producer or consumer.
///
/// This type dereferences to a slice of [`SubscriptionStats`]. Its `Display` output has one line
/// per subscription.
///
/// # Examples
/// ```no_run
/// # fn example(consumer: smalti::Consumer<String>) {
/// let stats = consumer.stats();
/// let missed: u64 = stats.iter().map(|subscription| subscription.lagged).sum();
/// println!("{stats}\n{missed} messages missed in total");
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stats(Vec<SubscriptionStats>);

impl std::ops::Deref for Stats {
    type Target = [SubscriptionStats];

    fn deref(&self) -> &[SubscriptionStats] {
        &self.0
    }
}

impl IntoIterator for Stats {
    type Item = SubscriptionStats;
    type IntoIter = std::vec::IntoIter<SubscriptionStats>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl fmt::Display for Stats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for row in &self.0 {
            write!(f, "{separator}{row}")?;
            separator = "\n";
        }
        Ok(())
    }
}

/// The statistics of one subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SubscriptionStats {
    /// The peer at the other end.
    pub peer: PeerId,
    /// The state of the subscription.
    pub state: SubscriptionState,
    /// The number of messages received, or written to the connection. For a consumer, this is the
    /// total of all subscriptions to the producer.
    pub messages: u64,
    /// The encoded size of those messages in bytes, including framing.
    pub bytes: u64,
    /// The number of messages that the consumer is known to have missed. Always zero for a
    /// producer.
    pub lagged: u64,
    /// The number of missed messages that the consumer has skipped because it cannot decode them.
    pub undecodable: u64,
    /// The age of the subscription, or `None` if it is not active.
    pub uptime: Option<Duration>,
    /// The reason why the producer has refused the consumer's last attempt to subscribe. Always
    /// `None` for a producer.
    pub refusal: Option<SubscriptionRefusal>,
}

impl fmt::Display for SubscriptionStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            peer,
            state,
            messages,
            bytes,
            lagged,
            undecodable,
            uptime,
            refusal,
        } = self;
        write!(
            f,
            "{} {state}, {messages} messages, {}",
            peer.short(),
            Size(*bytes)
        )?;
        if *lagged > 0 {
            write!(f, ", {lagged} missed")?;
        }
        if *undecodable > 0 {
            write!(f, " ({undecodable} undecodable)")?;
        }
        if let Some(refusal) = refusal {
            write!(f, ", refused: {refusal}")?;
        }
        match uptime {
            Some(uptime) => write!(f, ", for {:.1} s", uptime.as_secs_f64()),
            None => Ok(()),
        }
    }
}

/// A byte count that is displayed with a binary unit.
struct Size(u64);

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const UNITS: [&str; 4] = ["KiB", "MiB", "GiB", "TiB"];
        if self.0 < 1_024 {
            return write!(f, "{} B", self.0);
        }
        let mut size = self.0 as f64 / 1_024.0;
        let mut unit = 0;
        while size >= 1_024.0 && unit + 1 < UNITS.len() {
            size /= 1_024.0;
            unit += 1;
        }
        write!(f, "{size:.1} {}", UNITS[unit])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stats_are_displayed_as_one_line_per_subscription() {
        let stats = SubscriptionStats {
            peer: PeerId::from_bytes([0xab; 32]),
            state: SubscriptionState::Subscribed,
            messages: 1_234,
            bytes: 5 * 1_024 * 1_024 + 300 * 1_024,
            lagged: 0,
            undecodable: 0,
            uptime: Some(Duration::from_millis(3_440)),
            refusal: None,
        };
        let ended = SubscriptionStats {
            state: SubscriptionState::BackingOff,
            bytes: 1_023,
            lagged: 7,
            undecodable: 2,
            uptime: None,
            refusal: Some(SubscriptionRefusal::ShuttingDown),
            ..stats.clone()
        };
        assert_eq!(
            Stats(vec![stats, ended]).to_string(),
            "ababababab subscribed, 1234 messages, 5.3 MiB, for 3.4 s\n\
             ababababab backing off, 1234 messages, 1023 B, 7 missed (2 undecodable), \
             refused: the producer is shutting down"
        );
    }
}
