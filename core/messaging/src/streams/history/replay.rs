//! Converts retained messages into the frames that one consumer receives.

use bytes::{Bytes, BytesMut};

use crate::streams::segment::{DatumTooLarge, Segment, SegmentWriter, marker, segments};
use crate::streams::{Criteria, Marker};

/// Evaluates criteria on an encoded message. Returns `None` if the message cannot be decoded.
pub type Selects = fn(&Criteria, Bytes) -> Option<bool>;

/// The replay of a history to one consumer.
///
/// A replay applies the consumer's criteria, and inserts the markers that announce filtered
/// messages and the end of the history.
#[derive(Debug)]
pub struct Replay {
    filter: Option<Filter>,
}

/// The progress of evaluating a consumer's criteria.
#[derive(Debug)]
struct Filter {
    criteria: Criteria,
    selects: Selects,
    /// All messages before this sequence number have been sent to the consumer or reported to it.
    reported: u64,
    /// The sequence number of the next message to evaluate.
    next: u64,
}

impl Replay {
    /// Creates the replay for a subscription.
    #[must_use]
    pub fn new(criteria: Option<Criteria>, selects: Selects) -> Self {
        Self {
            filter: criteria.map(|criteria| Filter {
                criteria,
                selects,
                reported: 0,
                next: 0,
            }),
        }
    }

    /// Applies the criteria to `frames`, which hold `messages` messages from sequence number `from`
    /// on. Returns the number of messages for the consumer.
    ///
    /// `live` is the next sequence number if the subscription has joined the live queue. A marker
    /// then reports the end of the history.
    pub fn convert(
        &mut self,
        from: u64,
        live: Option<u64>,
        messages: u64,
        frames: &mut Vec<Bytes>,
    ) -> u64 {
        let Some(filter) = &mut self.filter else {
            frames.extend(live.map(|end| marker(end, &Marker::Until { end, is_live: true })));
            return messages;
        };
        if filter.next != from {
            // Restart the filter at `from`. Either this is the first batch, or the consumer has
            // received the messages since the previous batch from the live queue.
            filter.restart_at(from);
        }
        let mut out = BytesMut::new();
        let messages = filter.select(frames, &mut out);
        if let Some(end) = live {
            filter.skip_to(end, &mut out);
            filter.report(true, &mut out);
        }
        if !out.is_empty() {
            frames.push(out.freeze());
        }
        messages
    }
}

impl Filter {
    /// Drains `frames`, writes the matching messages to `out`, and returns their number.
    fn select(&mut self, frames: &mut Vec<Bytes>, out: &mut BytesMut) -> u64 {
        let mut messages = 0;
        for mut segment in segments(frames.drain(..)) {
            self.skip_to(segment.first(), out);
            while segment.left() > 0 {
                messages += self.select_decodable(&mut segment, out);
            }
            self.next = segment.end();
        }
        messages
    }

    /// Takes messages from `segment` until one cannot be decoded, writes the matching ones to
    /// `out`, and returns their number.
    fn select_decodable(&mut self, segment: &mut Segment, out: &mut BytesMut) -> u64 {
        let mut writer = SegmentWriter::begin_selected(out, self.reported, segment.at());
        let mut undecodable = None;
        while let Some((sequence, message)) = segment.take() {
            let Some(is_selected) = (self.selects)(&self.criteria, message.clone()) else {
                undecodable = Some(sequence);
                break;
            };
            if is_selected {
                let pushed: Result<(), DatumTooLarge> = writer.push_at(out, sequence, |out| {
                    out.extend_from_slice(&message);
                    Ok(())
                });
                debug_assert!(pushed.is_ok(), "the message came from a segment");
            }
        }
        let messages = writer.count().into();
        if writer.is_empty() {
            writer.abandon(out);
        } else {
            self.reported = writer.next();
            writer.seal(out);
        }
        if let Some(sequence) = undecodable {
            // The message might match the criteria, so the consumer must count it as missing.
            self.next = sequence;
            self.skip_to(sequence + 1, out);
            self.report(false, out);
        }
        messages
    }

    const fn restart_at(&mut self, sequence: u64) {
        self.reported = sequence;
        self.next = sequence;
    }

    /// Skips the evicted messages before sequence number `first`. Any messages that were filtered
    /// out before the gap are reported first, so that the consumer counts only the evicted messages
    /// as missing.
    fn skip_to(&mut self, first: u64, out: &mut BytesMut) {
        if first > self.next {
            self.report_filtered(out);
            self.restart_at(first);
        }
    }

    /// Reports the messages that were filtered out since the last matching message, if any.
    fn report_filtered(&mut self, out: &mut BytesMut) {
        if self.reported < self.next {
            self.report(false, out);
        }
    }

    fn report(&mut self, is_live: bool, out: &mut BytesMut) {
        let end = self.next;
        out.extend_from_slice(&marker(self.reported, &Marker::Until { end, is_live }));
        self.reported = end;
    }
}
