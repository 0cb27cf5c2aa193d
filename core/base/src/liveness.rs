//! The failure detector of a node, as a sans-IO state machine.
//!
//! The detector samples the packet counters of the connections to each watched peer twice per
//! heartbeat interval. Any received packet counts as a heartbeat. A peer is *suspected* after 2.5
//! intervals without a packet. The threshold adapts to the link's *gaps*, which are periods without
//! a packet. If a gap in the last one to two minutes exceeded one interval, the threshold rises to
//! 2.5 times the longest gap, up to 10 intervals. A higher threshold causes fewer false alarms but
//! delays detection (Chen, Toueg and Aguilera, *On the Quality of Service of Failure Detectors*,
//! 2002).
//!
//! The detector counts samples instead of measuring time, so a node that was paused itself does not
//! suspect its peers. A suspicion is only a hint: no safety property may depend on it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

#[cfg(feature = "testing")]
use crate::Mutant;
use crate::id::{Incarnation, PeerId};
use crate::mutant;
use crate::time::{Duration, Instant};

/// The number of consecutive samples without a packet after which a peer is probed. Peers that send
/// heartbeats are not probed.
const PROBE_AFTER: u32 = 2;
/// The number of consecutive samples without a packet that is normal on any link.
const GAP_MIN: u32 = 2;
/// The longest gap between packets that is recorded, in samples. A longer gap is an outage, which
/// does not reflect the quality of the link.
const GAP_MAX: u32 = 40;
/// The upper limit of the number of consecutive samples without a packet after which a peer is
/// suspected.
const THRESHOLD_MAX: u32 = 20;
/// The minimum time for which the longest gap is remembered.
const GAP_MEMORY: Duration = Duration::from_secs(60);
/// How long the detector retains a peer's gaps and suspicion after it has stopped watching the
/// peer.
const RETENTION: Duration = Duration::from_secs(30);

/// The delay of a tick from which the process counts as paused.
const PAUSE_MIN: Duration = Duration::from_millis(500);

/// The source of traffic from a watched peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// The peer sends heartbeats, so the detector sends nothing.
    Heartbeats,
    /// The detector probes the peer if nothing else arrives.
    Probes,
}

/// The state of the connections to one peer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sample {
    /// A counter that increases whenever a packet arrives.
    pub received: u64,
    /// The round-trip time.
    pub rtt: Duration,
}

#[derive(Debug, Default)]
struct WatchedPeer {
    /// The number of watches, by [`Traffic`].
    watches: [u32; 2],
    unwatched_at: Instant,
    incarnation: Option<Incarnation>,
    received: u64,
    /// The number of consecutive samples without a packet.
    gap: u32,
    /// The longest gap since `period_start`, and in the period before.
    longest: [u32; 2],
    period_start: Instant,
}

impl WatchedPeer {
    fn is_watched(&self) -> bool {
        self.watches != [0, 0]
    }

    /// Returns whether a packet has arrived since the previous sample.
    fn record(&mut self, now: Instant, received: u64) -> bool {
        // A lower counter also means that nothing has arrived. The counter decreases if a
        // connection closes.
        if std::mem::replace(&mut self.received, received) >= received {
            return false;
        }
        if now.since(self.period_start) >= GAP_MEMORY {
            self.longest = [0, self.longest[0]];
            self.period_start = now;
        }
        if self.gap <= GAP_MAX {
            self.longest[0] = self.longest[0].max(self.gap);
        }
        self.gap = 0;
        true
    }
}

/// Decides which peers are suspected to have failed. See the [module](self).
#[derive(Debug)]
pub struct Detector {
    period: Duration,
    peers: BTreeMap<PeerId, WatchedPeer>,
    suspects: BTreeSet<PeerId>,
    /// The last time at which the process ran, unless the detector is idle.
    ran_at: Option<Instant>,
    /// The time of the last tick, unless the detector is idle.
    ticked_at: Option<Instant>,
    last_pause: Option<Range<Instant>>,
    #[cfg(feature = "testing")]
    mutant: Option<Mutant>,
}

impl Detector {
    /// Creates a detector for a node with this heartbeat interval.
    #[must_use]
    pub fn new(heartbeat_interval: Duration) -> Self {
        Self {
            period: (heartbeat_interval / 2).max(Duration::from_millis(1)),
            peers: BTreeMap::new(),
            suspects: BTreeSet::new(),
            ran_at: None,
            ticked_at: None,
            last_pause: None,
            #[cfg(feature = "testing")]
            mutant: None,
        }
    }

    /// Returns the interval between two calls of [`tick`](Self::tick).
    #[must_use]
    pub const fn period(&self) -> Duration {
        self.period
    }

    /// Returns whether ticks are unnecessary until the next [`watch`](Self::watch).
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.peers.is_empty()
    }

    /// Returns the suspected peers.
    #[must_use]
    pub const fn suspects(&self) -> &BTreeSet<PeerId> {
        &self.suspects
    }

    /// Returns the latest period in which the process did not run, or ran too slowly to tick.
    pub fn last_pause(&mut self, now: Instant) -> Option<Range<Instant>> {
        self.record_delay(self.ran_at, now);
        self.ran_at = (!self.is_idle()).then_some(now);
        self.last_pause.clone()
    }

    /// Records the time from `since` until `now` as a pause, if a tick is long overdue. Pauses
    /// without a tick between them are merged, because a slow caller could miss one of them.
    fn record_delay(&mut self, since: Option<Instant>, now: Instant) {
        if let Some(since) = since.filter(|at| now.since(*at) > self.period + PAUSE_MIN) {
            let recovered_at = self.ticked_at.map_or(since, |at| at.min(since));
            let previous = self.last_pause.take().filter(|it| it.end >= recovered_at);
            self.last_pause = Some(previous.map_or(since, |it| it.start.min(since))..now);
        }
    }

    /// Starts to watch `peer`, whose connections are in the state `sample`.
    pub fn watch(&mut self, now: Instant, peer: PeerId, traffic: Traffic, sample: Sample) {
        let state = self.peers.entry(peer).or_default();
        if !state.is_watched() && state.record(now, sample.received) {
            self.suspects.remove(&peer);
        }
        state.watches[traffic as usize] += 1;
    }

    /// Ends one watch.
    pub fn unwatch(&mut self, now: Instant, peer: PeerId, traffic: Traffic) {
        if let Some(state) = self.peers.get_mut(&peer) {
            state.watches[traffic as usize] -= 1;
            state.unwatched_at = now;
        }
    }

    /// Records that `peer` has completed a handshake.
    pub fn connected(&mut self, peer: PeerId, incarnation: Incarnation) {
        self.suspects.remove(&peer);
        if let Some(state) = self.peers.get_mut(&peer) {
            state.gap = 0;
            // Forget the packet gaps of a restarted peer. Its downtime would otherwise count as a
            // gap, which would raise the suspicion threshold and delay the detection of the next
            // crash.
            if state.incarnation.replace(incarnation) != Some(incarnation) {
                state.longest = [0, 0];
            }
        }
    }

    /// Samples the watched peers, and returns those that must be probed.
    pub fn tick(&mut self, now: Instant, sample: impl Fn(&PeerId) -> Sample) -> Vec<PeerId> {
        self.peers
            .retain(|_, it| it.is_watched() || now.since(it.unwatched_at) < RETENTION);
        self.suspects.retain(|peer| self.peers.contains_key(peer));
        self.last_pause(now);
        // A process that is starved of CPU time never stops, but notices failures just as late.
        self.record_delay(self.ticked_at, now);
        self.ticked_at = self.ran_at;
        let mut probes = Vec::new();
        for (peer, state) in &mut self.peers {
            if !state.is_watched() && !self.suspects.contains(peer) {
                continue;
            }
            let Sample { received, rtt } = sample(peer);
            if state.record(now, received) {
                self.suspects.remove(peer);
                continue;
            }
            if !state.is_watched() {
                continue;
            }
            state.gap = state.gap.saturating_add(1);
            let mut threshold = state.longest[0].max(state.longest[1]).max(GAP_MIN) * 5 / 2;
            if state.watches[Traffic::Heartbeats as usize] == 0
                || mutant!(self, ProbesDespiteHeartbeats)
            {
                let round_trip = u32::try_from(rtt.as_nanos() / self.period.as_nanos());
                threshold = threshold.saturating_add(round_trip.unwrap_or(u32::MAX));
                if state.gap >= PROBE_AFTER {
                    probes.push(*peer);
                }
            }
            if state.gap >= threshold.min(THRESHOLD_MAX) && !mutant!(self, PeersNeverSuspected) {
                self.suspects.insert(*peer);
            }
        }
        probes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: PeerId = PeerId::from_bytes([1; 32]);

    struct Harness {
        detector: Detector,
        now: Instant,
        sample: Sample,
    }

    fn detector() -> Detector {
        Detector::new(Duration::from_millis(250))
    }

    impl Harness {
        fn new(mut detector: Detector, traffic: Traffic) -> Self {
            let now = Instant::ZERO;
            let sample = Sample::default();
            detector.watch(now, PEER, traffic, sample);
            Self {
                detector,
                now,
                sample,
            }
        }

        /// Runs for `ticks` without a packet, and returns the number of probes.
        fn wait(&mut self, ticks: u32) -> usize {
            let tick = |_| {
                self.now += self.detector.period();
                self.detector.tick(self.now, |_| self.sample).len()
            };
            (0..ticks).map(tick).sum()
        }

        fn receive(&mut self) {
            self.sample.received += 1;
            self.wait(1);
            assert!(self.detector.suspects().is_empty());
        }

        fn ticks_until_suspected(&mut self) -> usize {
            let is_suspected = |_: &usize| {
                self.wait(1);
                self.detector.suspects().contains(&PEER)
            };
            (1..100).find(is_suspected).unwrap()
        }
    }

    #[test]
    fn suspicion_threshold_follows_the_longest_recent_gap() {
        let mut it = Harness::new(detector(), Traffic::Heartbeats);
        for expected in [5, 12, 20] {
            assert_eq!(it.ticks_until_suspected(), expected);
            it.receive();
        }
        for _ in 0..1_000 {
            it.receive();
        }
        assert_eq!(it.ticks_until_suspected(), 5);
    }

    #[test]
    fn late_ticks_count_as_one_pause_although_other_tasks_run() {
        let mut it = Harness::new(detector(), Traffic::Heartbeats);
        it.wait(4);
        assert_eq!(it.detector.last_pause(it.now), None);
        let start = it.now;
        for _ in 0..3 {
            for _ in 0..10 {
                it.now += Duration::from_millis(200);
                it.detector.last_pause(it.now);
            }
            it.wait(1);
        }
        let end = it.now;
        it.wait(4);
        assert_eq!(it.detector.last_pause(it.now), Some(start..end));
    }

    #[test]
    fn only_a_tick_separates_two_pauses() {
        for ticks in [0, 1] {
            let mut it = Harness::new(detector(), Traffic::Heartbeats);
            it.wait(4);
            let first = it.now;
            it.now += Duration::from_secs(2);
            it.wait(1 + ticks);
            it.now += Duration::from_millis(10);
            it.detector.last_pause(it.now);
            let second = it.now;
            it.now += Duration::from_secs(2);
            let start = if ticks == 0 { first } else { second };
            assert_eq!(it.detector.last_pause(it.now), Some(start..it.now));
        }
    }

    #[test]
    fn restart_clears_suspicion_and_resets_the_threshold() {
        let mut it = Harness::new(detector(), Traffic::Heartbeats);
        it.wait(10);
        it.receive();
        it.wait(30);
        it.detector
            .connected(PEER, Incarnation::from_bytes([2; 16]));
        assert_eq!(it.ticks_until_suspected(), 5);
    }

    #[test]
    fn a_local_pause_raises_no_suspicion() {
        let mut it = Harness::new(detector(), Traffic::Heartbeats);
        it.now += Duration::from_secs(60);
        it.wait(1);
        assert!(it.detector.suspects().is_empty());
    }

    #[test]
    fn a_probe_has_time_for_a_round_trip() {
        let mut it = Harness::new(detector(), Traffic::Probes);
        it.sample.rtt = Duration::from_millis(500);
        assert_eq!(it.ticks_until_suspected(), 9);
    }

    fn probes_only_without_other_traffic(detector: Detector) {
        let mut it = Harness::new(detector, Traffic::Probes);
        assert_eq!((it.wait(1), it.wait(1)), (0, 1));
        it.detector
            .watch(it.now, PEER, Traffic::Heartbeats, it.sample);
        assert_eq!(it.wait(10), 0, "heartbeats replace probes");
        it.detector.unwatch(it.now, PEER, Traffic::Heartbeats);
        it.detector.unwatch(it.now, PEER, Traffic::Probes);
        assert_eq!(it.wait(240), 0);
        assert!(it.detector.is_idle() && it.detector.suspects().is_empty());
    }

    #[test]
    fn idle_peers_are_not_probed() {
        probes_only_without_other_traffic(detector());
        #[cfg(feature = "testing")]
        crate::assert_noticed(
            &[(
                Mutant::ProbesDespiteHeartbeats,
                probes_only_without_other_traffic,
                "heartbeats replace probes",
            )],
            |mutant| Detector {
                mutant: Some(mutant),
                ..detector()
            },
        );
    }
}
