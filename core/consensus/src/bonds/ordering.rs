//! Preserves the order of each group's items across the two streams of a link.
//!
//! The sender names the offset in the other stream that an item must follow, and the receiver holds
//! the item until that offset has arrived. QPACK orders its streams in the same way (RFC 9204,
//! section 2.1.2). A group can therefore change streams without waiting for a round trip.
//!
//! - A bulk frame follows all earlier control frames.
//! - An item on the control stream follows the earlier bulk data of its group. The items of
//!   other groups pass it.
//! - A [control message](crate::messages::Priority::Control) follows only the group's *barriers*,
//!   which are its handshake items and its other control messages, such as a hello.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use smalti_base::id::GroupId;
use smalti_base::mutant;
use smalti_base::wire::CloseCode;

use super::config::Config;
use super::messages::{Item, LinkStream, Offsets};

/// The maximum total [`cost`] of the items that wait for bulk data, in bytes.
const HELD_BYTES_MAX: usize = 1 << 20;

/// Returns the number of bytes that an item with a payload of `len` bytes counts towards a limit.
/// The overhead also bounds the number of empty items.
pub(super) const fn cost(len: usize) -> usize {
    len + 256
}

/// The offsets in the bulk stream that the next items of one group must follow.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Predecessors {
    /// The offset at which all earlier items are delivered.
    pub(super) items: u64,
    /// The offset at which all earlier barriers are delivered.
    pub(super) barriers: u64,
}

/// The sender's record of the bulk data that the peer has not acknowledged.
#[derive(Debug, Default)]
pub(super) struct Dependencies {
    /// An offset is zero once it has been acknowledged.
    groups: BTreeMap<GroupId, Predecessors>,
    /// The cost of the items that the peer may be holding, by the offset that releases them.
    held: BTreeMap<u64, usize>,
    held_bytes: usize,
}

impl Dependencies {
    pub(super) fn of(&self, group: GroupId) -> Predecessors {
        self.groups.get(&group).copied().unwrap_or_default()
    }

    pub(super) fn of_mut(&mut self, group: GroupId) -> &mut Predecessors {
        self.groups.entry(group).or_default()
    }

    /// Reserves `cost` bytes at the peer until it has acknowledged `offset`. Returns `false` if the
    /// peer may have no room.
    pub(super) fn try_reserve(&mut self, offset: u64, cost: usize) -> bool {
        let fits = self.held_bytes + cost <= HELD_BYTES_MAX;
        if fits {
            self.held_bytes += cost;
            *self.held.entry(offset).or_default() += cost;
        }
        fits
    }

    /// Records that the peer has processed the bulk stream up to `offset`.
    pub(super) fn acknowledge(&mut self, offset: u64) {
        self.groups.retain(|_, group| {
            if group.barriers <= offset {
                group.barriers = 0;
            }
            group.items > offset
        });
        while let Some(entry) = self.held.first_entry().filter(|it| *it.key() <= offset) {
            self.held_bytes -= entry.remove();
        }
    }
}

/// A decoded frame.
#[derive(Debug)]
pub(super) struct ReceivedFrame {
    pub(super) items: Vec<Item>,
    /// The length of the frame in bytes.
    pub(super) len: usize,
}

/// The receiver's side, which merges the two streams.
#[derive(Debug, Default)]
pub(super) struct Sequencer {
    processed: Offsets,
    /// The bulk frames that wait for control frames. The driver reads no further bulk frame while
    /// one is waiting.
    blocked: VecDeque<ReceivedFrame>,
    /// The items of the control stream that wait for bulk data, by the offset that releases them.
    held: BTreeMap<u64, Vec<Item>>,
    held_bytes: usize,
}

impl Sequencer {
    pub(super) const fn processed(&self) -> Offsets {
        self.processed
    }

    pub(super) fn is_bulk_blocked(&self) -> bool {
        !self.blocked.is_empty()
    }

    /// Adds a frame, and returns the items that can now be delivered.
    pub(super) fn push(
        &mut self,
        stream: LinkStream,
        frame: ReceivedFrame,
        config: &Config,
    ) -> Result<Vec<Item>, CloseCode> {
        let mut ready = match stream {
            LinkStream::Control => self.push_control(frame, config)?,
            LinkStream::Bulk => {
                self.blocked.push_back(frame);
                Vec::new()
            }
        };
        while let Some(frame) = self.pop_bulk(config) {
            self.processed.bulk += frame.len as u64;
            ready.extend(frame.items);
            let offset = self.processed.bulk;
            while let Some(entry) = self.held.first_entry().filter(|it| *it.key() <= offset) {
                self.held_bytes -= entry.get().iter().map(held_cost).sum::<usize>();
                ready.extend(entry.remove());
            }
        }
        Ok(ready)
    }

    fn pop_bulk(&mut self, config: &Config) -> Option<ReceivedFrame> {
        // Safety: a long message would otherwise overtake its bond's proof, or a hello.
        if let Some(Item::After(offset)) = self.blocked.front()?.items.first()
            && *offset > self.processed.control
            && !mutant!(config, BulkStreamOvertakes)
        {
            return None;
        }
        self.blocked.pop_front()
    }

    fn push_control(
        &mut self,
        mut frame: ReceivedFrame,
        config: &Config,
    ) -> Result<Vec<Item>, CloseCode> {
        self.processed.control += frame.len as u64;
        let mut next_offset = 0;
        frame.items.retain(|item| {
            let offset = std::mem::take(&mut next_offset);
            if let Item::After(offset) = item {
                next_offset = *offset;
                return false;
            }
            // Safety: a departure and a new offer would otherwise overtake long messages, which
            // would then be delivered to the new bond.
            if offset <= self.processed.bulk || mutant!(config, ControlStreamOvertakes) {
                return true;
            }
            self.held_bytes += held_cost(item);
            self.held.entry(offset).or_default().push(detached(item));
            false
        });
        if self.held_bytes > HELD_BYTES_MAX {
            return Err(CloseCode::TOO_MANY);
        }
        Ok(frame.items)
    }
}

fn held_cost(item: &Item) -> usize {
    match item {
        Item::Message { payload, .. } => cost(payload.len()),
        Item::Fragment(_, fragment) => cost(fragment.bytes.len()),
        _ => cost(0),
    }
}

/// Returns a copy that does not retain the memory of the item's frame.
fn detached(item: &Item) -> Item {
    let mut item = item.clone();
    match &mut item {
        Item::Message { payload, .. } => *payload = Bytes::copy_from_slice(payload),
        Item::Fragment(_, fragment) => fragment.bytes = Bytes::copy_from_slice(&fragment.bytes),
        _ => {}
    }
    item
}
