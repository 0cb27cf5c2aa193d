//! Loss recovery, RTT estimation and timers, based on RFC 9002.

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use smalti_base::time::Instant;
use smalti_core::runtime::ConnectionError;
use smalti_core::runtime::flow_control::RoundTrip;

use super::super::packet::Frame;
use super::super::{IDLE_TIMEOUT, KEEP_ALIVE_INTERVAL};
use super::{ACK_DELAY_MAX, Connection, ConnectionEvent, SentFrame, SentPacket};

/// The initial reordering threshold. A packet is declared lost once the peer acknowledges a packet
/// whose number is higher by at least this amount (RFC 9002, section 6.1.1). The threshold grows if
/// more reordering is observed.
pub(super) const REORDERING_PACKETS: u64 = 3;
/// The maximum reordering threshold.
const REORDERING_PACKETS_MAX: u64 = 1_024;
/// The number of lost packets that are retained to recognize late acknowledgements.
const LOST_RETAINED_MAX: usize = 1_024;
/// The round-trip time assumed before the first sample.
const RTT_INITIAL: Duration = Duration::from_millis(100);
/// The timer granularity, which is added to the probe timeout.
const GRANULARITY: Duration = Duration::from_millis(5);
/// The maximum number of times that the probe timeout is doubled.
const BACKOFF_MAX: u32 = 6;

/// Removes and returns the first packet whose number is in `numbers`. `packets` must be sorted by
/// number.
fn take_first(
    packets: &mut VecDeque<SentPacket>,
    numbers: &RangeInclusive<u64>,
) -> Option<SentPacket> {
    // Most ranges in an acknowledgement have already been processed.
    if packets.front()?.number > *numbers.end() {
        return None;
    }
    let index = packets.partition_point(|packet| packet.number < *numbers.start());
    if numbers.contains(&packets.get(index)?.number) {
        packets.remove(index)
    } else {
        None
    }
}

impl Connection {
    pub(in crate::link) fn rtt(&self) -> Duration {
        self.rtt.map_or(RTT_INITIAL, |(smoothed, _)| smoothed)
    }

    pub(in crate::link) fn round_trip(&self) -> RoundTrip {
        let smoothed = self.rtt();
        let min = self.min_rtt.min(smoothed);
        RoundTrip { min, smoothed }
    }

    pub(in crate::link) fn set_first_rtt(&mut self, sample: Duration) {
        self.update_rtt(sample);
    }

    pub(super) fn receive_ack(&mut self, now: Instant, ranges: &[(u64, u64)], delay: Duration) {
        let Some((_, largest)) = ranges.first().copied() else {
            return;
        };
        if largest >= self.next_number {
            return;
        }
        let in_flight = self.in_flight;
        for &(first, last) in ranges.iter().filter(|(first, last)| first <= last) {
            self.handle_spurious_loss(largest, &(first..=last));
            while let Some(packet) = take_first(&mut self.sent, &(first..=last)) {
                self.in_flight -= packet.len;
                if packet.number == largest {
                    self.update_rtt(now.since(packet.at).saturating_sub(delay));
                }
                self.acknowledge_contents(packet.contents);
            }
        }
        if self.in_flight == in_flight {
            return;
        }
        self.probes = 0;
        let largest = self
            .largest_acknowledged
            .map_or(largest, |known| known.max(largest));
        self.largest_acknowledged = Some(largest);
        while let Some(oldest) = self.sent.front()
            && oldest.number < largest
            && (largest - oldest.number >= self.reordering_threshold
                || now.since(oldest.at) >= self.loss_delay())
        {
            self.declare_oldest_lost();
        }
    }

    /// Handles acknowledgements of packets that were declared lost but were only reordered.
    ///
    /// Raises the reordering threshold, as section 6.1.1 recommends. Otherwise, almost every packet
    /// would be sent twice on a path with variable latency.
    fn handle_spurious_loss(&mut self, largest: u64, numbers: &RangeInclusive<u64>) {
        while let Some(packet) = take_first(&mut self.lost, numbers) {
            self.reordering_threshold = (largest - packet.number + 1)
                .clamp(self.reordering_threshold, REORDERING_PACKETS_MAX);
            self.acknowledge_contents(packet.contents);
        }
    }

    fn acknowledge_contents(&mut self, contents: Vec<SentFrame>) {
        for sent in contents {
            if let SentFrame::Stream(id, range, fin) = sent {
                self.acknowledge_stream(id, range, fin);
            }
        }
    }

    pub(super) fn acknowledge_stream(&mut self, id: u64, range: Range<u64>, fin: bool) {
        if let Some(stream) = self.streams.get_mut(&id) {
            let before = stream.send.unacknowledged();
            stream.send.acknowledge(range, fin);
            self.unacknowledged -= before - stream.send.unacknowledged();
            if stream.send.is_delivered() {
                self.events.push_back(ConnectionEvent::Writable(id));
                self.remove_if_done(id);
            }
        }
    }

    fn declare_oldest_lost(&mut self) {
        if let Some(packet) = self.sent.pop_front() {
            self.in_flight -= packet.len;
            self.retransmit(packet.contents.clone());
            self.lost.push_back(packet);
            if self.lost.len() > LOST_RETAINED_MAX {
                self.lost.pop_front();
            }
        }
    }

    /// Queues the frames of a packet for retransmission, unless they are obsolete.
    pub(super) fn retransmit(&mut self, contents: Vec<SentFrame>) {
        for sent in contents {
            match sent {
                SentFrame::Stream(id, range, fin) => {
                    if let Some(stream) = self.streams.get_mut(&id) {
                        stream.send.mark_lost(range, fin);
                    }
                }
                SentFrame::MaxData => self.control.push_back(Frame::MaxData(self.max_data)),
                SentFrame::MaxStreamData(id) => {
                    if let Some(stream) = self.streams.get(&id) {
                        let credit = stream.recv.window.granted();
                        self.control.push_back(Frame::credit(id, credit));
                    }
                }
                SentFrame::MaxStreams => {
                    self.control.push_back(Frame::MaxStreams(self.max_streams));
                }
                SentFrame::Reset(id, code, len) => {
                    self.control.push_back(Frame::Reset { id, code, len });
                }
                SentFrame::Stop(id, code) => self.control.push_back(Frame::Stop { id, code }),
            }
        }
    }

    /// Updates the RTT estimate (RFC 9002, section 5.3).
    pub(super) fn update_rtt(&mut self, sample: Duration) {
        self.min_rtt = self.min_rtt.min(sample);
        self.rtt = Some(match self.rtt {
            None => (sample, sample / 2),
            Some((smoothed, variation)) => {
                let deviation = smoothed.abs_diff(sample);
                ((smoothed * 7 + sample) / 8, (variation * 3 + deviation) / 4)
            }
        });
    }

    /// Returns the time threshold for loss detection. A packet is declared lost if it is this old
    /// and a later packet has been acknowledged. This is the threshold of section 6.1.2, extended
    /// to allow for RTT variation.
    fn loss_delay(&self) -> Duration {
        let (smoothed, variation) = self.rtt.unwrap_or((RTT_INITIAL, RTT_INITIAL / 2));
        (smoothed / 8 * 9).max(smoothed + variation * 4)
    }

    pub(super) fn probe_timeout(&self) -> Duration {
        let (smoothed, variation) = self.rtt.unwrap_or((RTT_INITIAL, RTT_INITIAL / 2));
        (smoothed + variation * 4 + GRANULARITY + ACK_DELAY_MAX)
            * (1 << self.probes.min(BACKOFF_MAX))
    }

    pub(in crate::link) fn draining_time(&self) -> Duration {
        let (smoothed, variation) = self.rtt.unwrap_or((RTT_INITIAL, RTT_INITIAL / 2));
        (smoothed + variation * 4 + GRANULARITY) * 3
    }

    pub(in crate::link) fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        if self.closed.is_some() {
            return None;
        }
        let idle = (self.last_received + IDLE_TIMEOUT, "idle");
        let keep_alive = (self.keep_alive_at(), "keep alive");
        let mut next = if idle.0 <= keep_alive.0 {
            idle
        } else {
            keep_alive
        };
        if let Some(packet) = self.sent.back() {
            let probe = packet.at + self.probe_timeout();
            if probe < next.0 {
                next = (probe, "probe");
            }
        }
        if let Some(due_at) = self.acks.due_at()
            && due_at < next.0
        {
            next = (due_at, "acknowledge");
        }
        Some(next)
    }

    /// Returns the time of the next keep-alive, which is sent if neither end has sent anything for
    /// the keep-alive interval.
    fn keep_alive_at(&self) -> Instant {
        self.last_sent.max(self.last_received) + KEEP_ALIVE_INTERVAL
    }

    pub(in crate::link) fn handle_timeout(&mut self, now: Instant) {
        if self.closed.is_some() {
            return;
        }
        if now >= self.last_received + IDLE_TIMEOUT {
            self.close(ConnectionError::TimedOut);
            return;
        }
        if now >= self.keep_alive_at() {
            self.ping = true;
        }
        if let Some(packet) = self.sent.back()
            && now >= packet.at + self.probe_timeout()
        {
            self.probes += 1;
            // Retransmit the oldest packets without declaring them lost. They may still be
            // acknowledged, which would show that the RTT is higher than estimated.
            let oldest = self
                .sent
                .iter()
                .take(2)
                .flat_map(|packet| packet.contents.clone());
            let oldest: Vec<SentFrame> = oldest.collect();
            self.retransmit(oldest);
            self.ping = true;
        }
    }
}
