//! The send queues of one link.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use bytes::Bytes;
use smalti_base::id::{GroupId, Signature};
use smalti_base::wire::CloseCode;

use super::messages::{Ack, FRAGMENT_LEN, Fragment, Frame, FrameBuilder, Item};
use super::proof::Proof;

/// The maximum total size of the queued messages of one link, in bytes.
pub(super) const QUEUED_BYTES_MAX: usize = 32 << 20;

/// The maximum number of messages in the control queue. Further control messages are queued like
/// other messages.
const CONTROL_MESSAGES_MAX: usize = 4_096;

/// The maximum length of a message in the control queue, in bytes.
const CONTROL_LEN_MAX: usize = 2_048;

/// The number of bytes that each message counts in addition to its payload, so that the size limit
/// also bounds the number of empty messages.
const MESSAGE_OVERHEAD: usize = 256;

/// A queued item of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum QueuedItem {
    Offer {
        proof: Proof,
        reply: bool,
        write: Option<Signature>,
    },
    Refuse(CloseCode),
    Depart,
    Message(Bytes),
}

impl QueuedItem {
    const fn is_message(&self) -> bool {
        matches!(self, Self::Message(_))
    }

    fn size(&self) -> usize {
        match self {
            Self::Message(payload) => payload.len() + MESSAGE_OVERHEAD,
            Self::Offer { .. } | Self::Refuse(_) | Self::Depart => 0,
        }
    }

    fn into_item(self, group: GroupId) -> Item {
        match self {
            Self::Offer {
                proof,
                reply,
                write,
            } => Item::Offer {
                group,
                proof,
                reply,
                write,
            },
            Self::Refuse(code) => Item::Refuse { group, code },
            Self::Depart => Item::Depart(group),
            Self::Message(payload) => Item::Message { group, payload },
        }
    }
}

#[derive(Debug, Default)]
struct SendQueue {
    queued: VecDeque<QueuedItem>,
    size: usize,
    /// The number of queued items that are not messages.
    handshakes: usize,
    /// The number of bytes of the first message that have been sent.
    offset: usize,
}

impl SendQueue {
    /// Returns the total size of the messages of which nothing has been sent.
    fn unsent_size(&self) -> usize {
        let started = self.queued.front().filter(|_| self.offset > 0);
        self.size - started.map_or(0, QueuedItem::size)
    }
}

/// The outgoing items of one link: a FIFO queue for each group, a queue for the control messages of
/// all groups, one ping and one pong.
///
/// The control queue is served first. The other queues are served round-robin, one item or fragment
/// at a time, so that one group's backlog does not block other groups.
///
/// While the total size exceeds [`QUEUED_BYTES_MAX`], the largest queue drops its newest message.
/// Overload therefore affects only the group that causes it. Dropping an older message would make
/// the appends and commands behind it useless. Handshake items are never dropped.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    send_queues: BTreeMap<GroupId, SendQueue>,
    size: usize,
    control: VecDeque<(GroupId, Bytes)>,
    /// The group that was served last.
    last: Option<GroupId>,
    ping: Option<u64>,
    pong: Option<u64>,
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        self.send_queues.is_empty() && !self.has_control()
    }

    /// Returns whether an item is queued that is sent regardless of the send window.
    pub(super) fn has_control(&self) -> bool {
        !self.control.is_empty() || self.ping.is_some() || self.pong.is_some()
    }

    /// Returns the total size of the queued messages of `group`.
    pub(super) fn queued_bytes(&self, group: GroupId) -> usize {
        self.send_queues.get(&group).map_or(0, |queue| queue.size)
    }

    /// Queues an item for `group`. Returns the number of messages that were dropped to make room.
    pub(super) fn push(&mut self, group: GroupId, queued: QueuedItem) -> u64 {
        let size = queued.size();
        let send_queue = self.send_queues.entry(group).or_default();
        send_queue.size += size;
        send_queue.handshakes += usize::from(!queued.is_message());
        send_queue.queued.push_back(queued);
        self.size += size;
        let mut dropped = 0;
        while self.size > QUEUED_BYTES_MAX && self.drop_newest().is_some() {
            dropped += 1;
        }
        dropped
    }

    /// Queues a message ahead of the backlog. Returns the number of messages that were dropped to
    /// make room.
    pub(super) fn push_control(&mut self, group: GroupId, payload: Bytes) -> u64 {
        // The message must not overtake this node's queued proof. The peer would treat that as a
        // protocol violation.
        let send_queue = self.send_queues.get(&group);
        if send_queue.is_some_and(|queue| queue.handshakes > 0)
            || self.control.len() == CONTROL_MESSAGES_MAX
            || payload.len() > CONTROL_LEN_MAX
        {
            return self.push(group, QueuedItem::Message(payload));
        }
        self.control.push_back((group, payload));
        0
    }

    /// Drops a message. A partly sent message is never dropped, because the peer would retain its
    /// fragments.
    fn drop_newest(&mut self) -> Option<QueuedItem> {
        let queues = self.send_queues.iter();
        let (&group, largest) = queues.max_by_key(|(_, queue)| queue.unsent_size())?;
        let at = largest.queued.iter().rposition(QueuedItem::is_message)?;
        self.remove(group, at)
    }

    fn remove(&mut self, group: GroupId, at: usize) -> Option<QueuedItem> {
        let send_queue = self.send_queues.get_mut(&group)?;
        let queued = send_queue.queued.remove(at)?;
        send_queue.size -= queued.size();
        send_queue.handshakes -= usize::from(!queued.is_message());
        self.size -= queued.size();
        if send_queue.queued.is_empty() {
            self.send_queues.remove(&group);
        }
        Some(queued)
    }

    /// Discards the queued messages of `group`, and returns their number.
    pub(super) fn drop_messages(&mut self, group: GroupId) -> u64 {
        let before = self.control.len();
        self.control.retain(|(of, _)| *of != group);
        let mut dropped = before - self.control.len();
        if let Some(send_queue) = self.send_queues.get_mut(&group) {
            dropped += send_queue.queued.len() - send_queue.handshakes;
            send_queue.queued.retain(|queued| !queued.is_message());
            self.size -= send_queue.size;
            (send_queue.size, send_queue.offset) = (0, 0);
            if send_queue.queued.is_empty() {
                self.send_queues.remove(&group);
            }
        }
        dropped as u64
    }

    /// Queues a ping, replacing any queued ping.
    pub(super) const fn ping(&mut self, number: u64) {
        self.ping = Some(number);
    }

    /// Queues a pong, replacing any queued pong.
    pub(super) const fn pong(&mut self, number: u64) {
        self.pong = Some(number);
    }

    /// Builds the next frame. Also returns the number of the ping in the frame, if there is one.
    ///
    /// The groups' queues are served only until the frame has `room` bytes.
    pub(super) fn next_frame(
        &mut self,
        ack: Option<Ack>,
        room: usize,
    ) -> Option<(Frame, Option<u64>)> {
        let mut frame = FrameBuilder::new();
        let ping = self.ping.take();
        if let Some(number) = self.pong.take() {
            frame.push(Item::Pong(number));
        }
        if let Some(number) = ping {
            frame.push(Item::Ping(number));
        }
        if let Some(ack) = ack {
            frame.push(Item::Ack(ack));
        }
        while !frame.is_full()
            && let Some((group, payload)) = self.control.pop_front()
        {
            frame.push(Item::Message { group, payload });
        }
        while !frame.is_full()
            && frame.len() < room
            && let Some(item) = self.next()
        {
            frame.push(item);
        }
        (!frame.is_empty()).then(|| (frame.finish(), ping))
    }

    fn next(&mut self) -> Option<Item> {
        let after = self.last.map_or(Bound::Unbounded, Bound::Excluded);
        let mut later = self.send_queues.range((after, Bound::Unbounded));
        let (&group, _) = later
            .next()
            .or_else(|| self.send_queues.first_key_value())?;
        self.last = Some(group);
        let send_queue = self.send_queues.get_mut(&group)?;
        let payload = match send_queue.queued.front()? {
            QueuedItem::Message(payload) if payload.len() > FRAGMENT_LEN => payload,
            _ => return Some(self.remove(group, 0)?.into_item(group)),
        };
        let (start, total) = (send_queue.offset, payload.len());
        let end = total.min(start + FRAGMENT_LEN);
        let fragment = Fragment {
            offset: u32::try_from(start).expect("payloads are bounded"),
            total: u32::try_from(total).expect("payloads are bounded"),
            bytes: payload.slice(start..end),
        };
        send_queue.offset = end % total;
        if end == total {
            self.remove(group, 0);
        }
        Some(Item::Fragment(group, fragment))
    }

    pub(super) fn check_invariants(&self) {
        let mut size = 0;
        for send_queue in self.send_queues.values() {
            assert!(
                !send_queue.queued.is_empty(),
                "an empty send queue was not removed"
            );
            let of_send_queue: usize = send_queue.queued.iter().map(QueuedItem::size).sum();
            assert_eq!(
                send_queue.size, of_send_queue,
                "the size of a send queue is wrong"
            );
            size += of_send_queue;
        }
        assert_eq!(
            self.size, size,
            "the total size of the send queues is wrong"
        );
        assert!(
            size <= QUEUED_BYTES_MAX,
            "the send queues exceed their size limit"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::super::messages::{FRAME_LEN_MAX, FRAME_LEN_TARGET, PAYLOAD_LEN_MAX, decode};
    use super::*;

    fn group(number: u8) -> GroupId {
        GroupId::from_bytes([number; 32])
    }

    fn message(len: usize, byte: u8) -> QueuedItem {
        QueuedItem::Message(vec![byte; len].into())
    }

    fn next_items(outbox: &mut Outbox) -> Vec<Item> {
        let (frame, _) = outbox.next_frame(None, usize::MAX).unwrap();
        outbox.check_invariants();
        decode(&frame.body()).unwrap()
    }

    #[test]
    fn groups_are_served_round_robin_in_fifo_order() {
        let mut outbox = Outbox::default();
        for byte in 0..3 {
            outbox.push(group(1), message(1, byte));
        }
        outbox.push(group(2), QueuedItem::Depart);
        outbox.push(group(3), message(1, 9));
        let order: Vec<_> = next_items(&mut outbox)
            .into_iter()
            .map(|item| match item {
                Item::Message { group, payload } => (group.as_bytes()[0], Some(payload[0])),
                Item::Depart(group) => (group.as_bytes()[0], None),
                other => panic!("{other:?}"),
            })
            .collect();
        let one = |byte| (1, Some(byte));
        assert_eq!(order, [one(0), (2, None), (3, Some(9)), one(1), one(2)]);
        assert!(outbox.is_empty());
    }

    #[test]
    fn overflow_drops_messages_of_the_largest_queue() {
        let mut outbox = Outbox::default();
        outbox.push(group(1), QueuedItem::Depart);
        outbox.push(group(1), message(1 << 20, 0));
        let mut dropped = 0;
        outbox.push(group(2), QueuedItem::Depart);
        for byte in 0..40 {
            dropped += outbox.push(group(2), message(1 << 20, byte));
            outbox.check_invariants();
        }
        assert_eq!(dropped, 10);
        assert_eq!(outbox.queued_bytes(group(1)), (1 << 20) + MESSAGE_OVERHEAD);
        assert!(outbox.queued_bytes(group(2)) <= QUEUED_BYTES_MAX - outbox.queued_bytes(group(1)));
        assert_eq!(outbox.queued_bytes(group(3)), 0);
        let mut retained = Vec::new();
        let mut departs = 0;
        while !outbox.is_empty() {
            for item in next_items(&mut outbox) {
                match item {
                    Item::Fragment(group, fragment) => {
                        retained.push((group.as_bytes()[0], fragment.bytes[0]));
                    }
                    Item::Depart(_) => departs += 1,
                    other => panic!("{other:?}"),
                }
            }
        }
        assert_eq!(departs, 2, "only messages are dropped");
        assert!(
            retained.contains(&(1, 0)),
            "the message of the quiet group was dropped"
        );
        let of_loud: Vec<_> = retained.iter().filter(|(group, _)| *group == 2).collect();
        assert_eq!(
            of_loud.first(),
            Some(&&(2, 0)),
            "the newest messages are dropped first"
        );
        assert_eq!(of_loud.last(), Some(&&(2, 29)));
    }

    #[test]
    fn frames_stay_near_the_target_length_and_within_the_limit() {
        let mut outbox = Outbox::default();
        for _ in 0..100 {
            outbox.push(group(1), message(2_000, 1));
        }
        outbox.push(group(2), message(FRAME_LEN_TARGET - 4_000, 1));
        outbox.push(group(3), message(PAYLOAD_LEN_MAX, 1));
        let mut sent = 0;
        while let Some((frame, _)) = outbox.next_frame(None, usize::MAX) {
            let len = frame.body_len();
            assert!(len <= FRAME_LEN_MAX);
            assert!(len >= FRAME_LEN_TARGET || outbox.is_empty(), "{len} bytes");
            sent += len;
        }
        assert!(sent > PAYLOAD_LEN_MAX + 200_000);
    }

    #[test]
    fn pings_and_pongs_come_first_and_once() {
        let mut outbox = Outbox::default();
        outbox.push(group(1), QueuedItem::Depart);
        for number in 1..=3 {
            outbox.ping(number);
            outbox.pong(10 + number);
        }
        let (frame, ping) = outbox.next_frame(None, usize::MAX).unwrap();
        assert_eq!(ping, Some(3));
        let items = [Item::Pong(13), Item::Ping(3), Item::Depart(group(1))];
        assert_eq!(decode(&frame.body()).unwrap(), items);
        assert!(outbox.next_frame(None, usize::MAX).is_none());
    }

    #[test]
    fn ending_a_bond_drops_only_its_messages() {
        let mut outbox = Outbox::default();
        outbox.push(group(1), message(10, 1));
        outbox.push(group(1), QueuedItem::Depart);
        outbox.push(group(2), message(10, 2));
        assert_eq!(outbox.drop_messages(group(1)), 1);
        outbox.check_invariants();
        let items = next_items(&mut outbox);
        assert_eq!(items[0], Item::Depart(group(1)));
        assert!(matches!(&items[1], Item::Message { payload, .. } if payload.len() == 10));
    }

    #[test]
    fn control_messages_overtake_a_backlog_but_not_a_handshake() {
        let mut outbox = Outbox::default();
        outbox.push(group(1), message(1 << 20, 0));
        next_items(&mut outbox);
        outbox.push(group(2), QueuedItem::Depart);
        let vote = |number| Item::Message {
            group: group(number),
            payload: "vote".into(),
        };
        outbox.push_control(group(2), "vote".into());
        outbox.push_control(group(1), "vote".into());
        let (frame, _) = outbox.next_frame(None, 0).unwrap();
        assert_eq!(decode(&frame.body()).unwrap(), [vote(1)]);
        let items = next_items(&mut outbox);
        assert_eq!((&items[0], &items[2]), (&Item::Depart(group(2)), &vote(2)));
    }

    #[test]
    fn overflow_spares_a_partly_sent_message() {
        let mut outbox = Outbox::default();
        outbox.push(group(1), message(PAYLOAD_LEN_MAX, 0));
        next_items(&mut outbox);
        assert_eq!(outbox.push(group(2), message(PAYLOAD_LEN_MAX - 1, 0)), 1);
        assert_eq!(outbox.queued_bytes(group(2)), 0);
    }
}
