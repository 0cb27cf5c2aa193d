//! The send queues of one link.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use bytes::Bytes;
use smalti_base::id::{GroupId, Signature};
use smalti_base::wire::{CloseCode, Proof};

use super::messages::{Ack, FRAGMENT_LEN, Fragment, Frame, FrameBuilder, Item, Offsets};
use super::ordering::{Dependencies, cost};
use super::window::{SendWindow, WINDOW_MIN};

/// The maximum total size of the queued messages of one link, in bytes.
pub(super) const QUEUED_BYTES_MAX: usize = 32 << 20;

/// The maximum number of items in the control queue. Further items use the bulk stream.
const CONTROL_ITEMS_MAX: usize = 4_096;

/// The maximum length of a message on the control stream, in bytes.
pub(super) const SHORT_LEN_MAX: usize = 8 << 10;

/// The part of the control stream's limit that a group cannot use while it has bulk data in flight,
/// in bytes. A flood of short messages thus leaves room for the other groups.
const CONTROL_RESERVE: usize = WINDOW_MIN as usize / 2;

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
    /// A message that may overtake the ordered messages of its group.
    Control(Bytes),
}

impl QueuedItem {
    const fn is_message(&self) -> bool {
        matches!(self, Self::Message(_) | Self::Control(_))
    }

    /// Returns whether even a control message must not overtake this item.
    ///
    /// Safety: the peer treats a message before the proof as a protocol violation, and ignores a
    /// message before the hello.
    const fn is_barrier(&self) -> bool {
        !matches!(self, Self::Message(_))
    }

    fn len(&self) -> usize {
        match self {
            Self::Message(payload) | Self::Control(payload) => payload.len(),
            Self::Offer { .. } | Self::Refuse(_) | Self::Depart => 0,
        }
    }

    fn size(&self) -> usize {
        if self.is_message() {
            cost(self.len())
        } else {
            0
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
            Self::Message(payload) | Self::Control(payload) => Item::Message { group, payload },
        }
    }
}

#[derive(Debug, Default)]
struct SendQueue {
    queued: VecDeque<QueuedItem>,
    size: usize,
    /// The number of queued items that are barriers.
    barriers: usize,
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

/// An item for the control stream.
#[derive(Debug)]
struct ControlItem {
    group: GroupId,
    item: QueuedItem,
    /// The offset in the bulk stream that the item must follow, or zero.
    after: u64,
}

/// The outgoing items of one link. The control stream has one queue for all groups, one ping and
/// one pong. The bulk stream has a FIFO queue for each group.
///
/// The control stream is served first. The groups' queues are served round-robin, about one
/// fragment at a time, so that one group's backlog does not block other groups.
///
/// While the total size exceeds [`QUEUED_BYTES_MAX`], the largest queue drops its newest message.
/// Overload therefore affects only the group that causes it. Dropping an older message would make
/// the appends and commands behind it useless. Handshake items are never dropped.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    send_queues: BTreeMap<GroupId, SendQueue>,
    size: usize,
    control: VecDeque<ControlItem>,
    /// The total length of the messages in `control`, in bytes.
    control_len: usize,
    dependencies: Dependencies,
    /// The group that was served last.
    last: Option<GroupId>,
    /// The number of bytes that `last` may still send in its turn.
    quantum: usize,
    ping: Option<u64>,
    pong: Option<u64>,
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        !self.has_bulk() && !self.has_control()
    }

    pub(super) fn has_bulk(&self) -> bool {
        !self.send_queues.is_empty()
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
    pub(super) fn push(&mut self, group: GroupId, item: QueuedItem, window: &SendWindow) -> u64 {
        let Some(after) = self.admit_to_control(group, &item, window) else {
            return self.push_bulk(group, item);
        };
        if after > 0 && item.is_barrier() {
            self.dependencies.of_mut(group).barriers = after;
        }
        self.control_len += item.len();
        self.control.push_back(ControlItem { group, item, after });
        0
    }

    /// Returns the offset that `item` must follow, or `None` if it must use the bulk stream.
    fn admit_to_control(
        &mut self,
        group: GroupId,
        item: &QueuedItem,
        window: &SendWindow,
    ) -> Option<u64> {
        if item.len() > SHORT_LEN_MAX || self.control.len() == CONTROL_ITEMS_MAX {
            return None;
        }
        let queue = self.send_queues.get(&group);
        let earlier = self.dependencies.of(group);
        let after = if let QueuedItem::Control(_) = item {
            let may_overtake = queue.is_none_or(|queue| queue.barriers == 0);
            may_overtake.then_some(earlier.barriers)?
        } else {
            let reserve = if earlier.items > 0 {
                CONTROL_RESERVE
            } else {
                0
            };
            let has_room = window.accepts_ordered(self.control_len + reserve);
            (queue.is_none() && has_room).then_some(earlier.items)?
        };
        (after == 0 || self.dependencies.try_reserve(after, cost(item.len()))).then_some(after)
    }

    fn push_bulk(&mut self, group: GroupId, item: QueuedItem) -> u64 {
        let queue = self.send_queues.entry(group).or_default();
        // Liveness: if each control message waited at the end of a backlog, the queue would always
        // contain a barrier, and no control message would return to the control stream.
        let last_barrier = match item {
            QueuedItem::Control(_) => queue.queued.iter().rposition(QueuedItem::is_barrier),
            _ => None,
        };
        let index = last_barrier.map_or(queue.queued.len(), |index| index + 1);
        self.size += item.size();
        queue.size += item.size();
        queue.barriers += usize::from(item.is_barrier());
        queue.queued.insert(index, item);
        let mut dropped = 0;
        while self.size > QUEUED_BYTES_MAX && self.drop_newest().is_some() {
            dropped += 1;
        }
        dropped
    }

    /// Records that the peer has processed the bulk stream up to `offset`.
    pub(super) fn acknowledge(&mut self, offset: u64) {
        self.dependencies.acknowledge(offset);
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
        send_queue.barriers -= usize::from(queued.is_barrier());
        self.size -= queued.size();
        if send_queue.queued.is_empty() {
            self.send_queues.remove(&group);
        }
        Some(queued)
    }

    /// Discards the queued messages of `group`, and returns their number.
    pub(super) fn drop_messages(&mut self, group: GroupId) -> u64 {
        let before = self.control.len();
        self.control
            .retain(|it| it.group != group || !it.item.is_message());
        self.control_len = self.control.iter().map(|it| it.item.len()).sum();
        let mut dropped = before - self.control.len();
        if let Some(send_queue) = self.send_queues.get_mut(&group) {
            let before = send_queue.queued.len();
            send_queue.queued.retain(|queued| !queued.is_message());
            send_queue.barriers = send_queue.queued.len();
            dropped += before - send_queue.queued.len();
            self.size -= send_queue.size;
            send_queue.size = 0;
            send_queue.offset = 0;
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

    /// Returns the number of the ping that the next control frame contains.
    pub(super) const fn queued_ping(&self) -> Option<u64> {
        self.ping
    }

    /// Builds the next frame of the control stream.
    pub(super) fn control_frame(&mut self, ack: Option<Ack>) -> Frame {
        let mut frame = FrameBuilder::new();
        if let Some(number) = self.pong.take() {
            frame.push(Item::Pong(number));
        }
        if let Some(number) = self.ping.take() {
            frame.push(Item::Ping(number));
        }
        if let Some(ack) = ack {
            frame.push(Item::Ack(ack));
        }
        while !frame.is_full()
            && let Some(ControlItem { group, item, after }) = self.control.pop_front()
        {
            if after > 0 {
                frame.push(Item::After(after));
            }
            self.control_len -= item.len();
            frame.push(item.into_item(group));
        }
        frame.finish()
    }

    /// Builds the bulk frame that follows the frames up to `sent`. The frame ends with the item at
    /// which it reaches `room` bytes. The control queue must be empty.
    pub(super) fn bulk_frame(&mut self, sent: Offsets, room: usize) -> Frame {
        debug_assert!(self.control.is_empty(), "a bulk frame overtakes an item");
        let mut frame = FrameBuilder::new();
        frame.push(Item::After(sent.control));
        // The peer processes whole frames, so any offset within this frame identifies it.
        while let Some(item) = self.next(sent.bulk + 1) {
            let before = frame.len();
            frame.push(item);
            self.quantum = self.quantum.saturating_sub(frame.len() - before);
            if frame.is_full() || frame.len() >= room {
                break;
            }
        }
        frame.finish()
    }

    /// Returns the group whose turn it is. A turn is measured in bytes, because a group with many
    /// short messages could otherwise never empty its queue.
    fn next_group(&mut self) -> Option<GroupId> {
        let continues = |group: GroupId| self.quantum > 0 && self.send_queues.contains_key(&group);
        if !self.last.is_some_and(continues) {
            let after = self.last.map_or(Bound::Unbounded, Bound::Excluded);
            let mut later = self.send_queues.range((after, Bound::Unbounded));
            let (&group, _) = later
                .next()
                .or_else(|| self.send_queues.first_key_value())?;
            self.last = Some(group);
            self.quantum = FRAGMENT_LEN;
        }
        self.last
    }

    /// Returns the next item for the bulk frame at `offset`.
    fn next(&mut self, offset: u64) -> Option<Item> {
        let group = self.next_group()?;
        let send_queue = self.send_queues.get_mut(&group)?;
        let first = send_queue.queued.front()?;
        let earlier = self.dependencies.of_mut(group);
        earlier.items = offset;
        if first.is_barrier() {
            earlier.barriers = offset;
        }
        let payload = match first {
            QueuedItem::Message(payload) | QueuedItem::Control(payload)
                if payload.len() > FRAGMENT_LEN =>
            {
                payload
            }
            _ => return Some(self.remove(group, 0)?.into_item(group)),
        };
        let start = send_queue.offset;
        let total = payload.len();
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
        let frame = outbox.bulk_frame(Offsets::default(), usize::MAX);
        outbox.check_invariants();
        decode(&frame.body()).unwrap().split_off(1)
    }

    #[test]
    fn groups_are_served_round_robin_in_fifo_order() {
        let mut outbox = Outbox::default();
        for byte in 0..3 {
            outbox.push_bulk(group(1), message(FRAGMENT_LEN / 2, byte));
        }
        outbox.push_bulk(group(2), QueuedItem::Depart);
        outbox.push_bulk(group(3), message(1, 9));
        let order: Vec<_> = next_items(&mut outbox)
            .into_iter()
            .map(|item| match item {
                Item::Message { group, payload } => (group.as_bytes()[0], Some(payload[0])),
                Item::Depart(group) => (group.as_bytes()[0], None),
                other => panic!("{other:?}"),
            })
            .collect();
        let one = |byte| (1, Some(byte));
        assert_eq!(order, [one(0), one(1), (2, None), (3, Some(9)), one(2)]);
        assert!(outbox.is_empty());
    }

    #[test]
    fn overflow_drops_messages_of_the_largest_queue() {
        let mut outbox = Outbox::default();
        outbox.push_bulk(group(1), QueuedItem::Depart);
        outbox.push_bulk(group(1), message(1 << 20, 0));
        let mut dropped = 0;
        outbox.push_bulk(group(2), QueuedItem::Depart);
        for byte in 0..40 {
            dropped += outbox.push_bulk(group(2), message(1 << 20, byte));
            outbox.check_invariants();
        }
        assert_eq!(dropped, 10);
        assert_eq!(outbox.queued_bytes(group(1)), cost(1 << 20));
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
            outbox.push_bulk(group(1), message(2_000, 1));
        }
        outbox.push_bulk(group(2), message(FRAME_LEN_TARGET - 4_000, 1));
        outbox.push_bulk(group(3), message(PAYLOAD_LEN_MAX, 1));
        let mut sent = 0;
        while outbox.has_bulk() {
            let frame = outbox.bulk_frame(Offsets::default(), usize::MAX);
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
        outbox.push(group(1), QueuedItem::Depart, &SendWindow::default());
        for number in 1..=3 {
            outbox.ping(number);
            outbox.pong(10 + number);
        }
        let frame = outbox.control_frame(None);
        let items = [Item::Pong(13), Item::Ping(3), Item::Depart(group(1))];
        assert_eq!(decode(&frame.body()).unwrap(), items);
        assert!(outbox.is_empty());
    }

    #[test]
    fn ending_a_bond_drops_only_its_messages() {
        let mut outbox = Outbox::default();
        outbox.push_bulk(group(1), message(10, 1));
        outbox.push_bulk(group(1), QueuedItem::Depart);
        outbox.push_bulk(group(2), message(10, 2));
        assert_eq!(outbox.drop_messages(group(1)), 1);
        outbox.check_invariants();
        let items = next_items(&mut outbox);
        assert_eq!(items[0], Item::Depart(group(1)));
        assert!(matches!(&items[1], Item::Message { payload, .. } if payload.len() == 10));
    }

    #[test]
    fn control_messages_overtake_a_backlog_but_not_a_handshake() {
        let mut outbox = Outbox::default();
        outbox.push_bulk(group(1), message(1 << 20, 0));
        next_items(&mut outbox);
        outbox.push_bulk(group(2), QueuedItem::Depart);
        let vote = |number| Item::Message {
            group: group(number),
            payload: "vote".into(),
        };
        outbox.push_bulk(group(2), message(1 << 20, 0));
        for number in [2, 1] {
            let item = QueuedItem::Control("vote".into());
            outbox.push(group(number), item, &SendWindow::default());
        }
        let frame = outbox.control_frame(None);
        assert_eq!(decode(&frame.body()).unwrap(), [vote(1)]);
        let items = next_items(&mut outbox);
        assert_eq!(items[..2], [Item::Depart(group(2)), vote(2)]);
    }

    #[test]
    fn overflow_spares_a_partly_sent_message() {
        let mut outbox = Outbox::default();
        outbox.push_bulk(group(1), message(PAYLOAD_LEN_MAX, 0));
        next_items(&mut outbox);
        assert_eq!(
            outbox.push_bulk(group(2), message(PAYLOAD_LEN_MAX - 1, 0)),
            1
        );
        assert_eq!(outbox.queued_bytes(group(2)), 0);
    }
}
