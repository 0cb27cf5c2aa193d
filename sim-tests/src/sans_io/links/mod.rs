//! Reliable, ordered links between two nodes, modelled on QUIC streams.

mod liveness;
mod types;

use smalti_sim::NodeIndex;
use smalti_sim::faults::Fault;
use smalti_sim::time::SimTime;

use types::{ACCEPTOR, DIAL_RETRY_INTERVAL, DIALER, Link, LinkEnd, LinkEndState, LinkItem, other};
pub use types::{LinkClosed, LinkConfig, LinkEvent, LinkId, LinkInput};

use super::Context;

struct LinkSlot<P> {
    generation: u32,
    link: Option<Link<P>>,
}

/// A network of reliable, ordered links that carry messages of type `P`.
///
/// # Guarantees
///
/// - Messages on a link arrive exactly once and in order, so packet loss appears as delay. If the
///   link closes, undelivered messages are lost.
/// - There is no ordering between links.
/// - Each end closes independently after receiving nothing for [`LinkConfig::idle_timeout`]. In a
///   one-way partition, the end that cannot receive closes first, and the other end times out
///   later.
/// - A crashed node sends no close notification, but its messages in flight still arrive. After a
///   restart, the node resets its old links, so its peers do not have to wait for the timeout.
///
/// # Examples
///
/// An [`Environment`](super::Environment) that uses links must pass their events to
/// [`Links::handle`], deliver the resulting inputs, and report faults to [`Links::fault`].
///
/// ```
/// use smalti_sim::faults::Fault;
/// use smalti_sim_tests::sans_io::{Context, LinkEvent, LinkInput, Links};
///
/// type LinkContext = Context<LinkInput<u64>, LinkEvent<u64>>;
///
/// // Call this from `Environment::event`.
/// fn on_event(links: &mut Links<u64>, event: LinkEvent<u64>, context: &mut LinkContext) {
///     if let Some((node, input)) = links.handle(event, context) {
///         context.deliver(node, input);
///     }
/// }
///
/// // Call this from `Environment::fault`.
/// fn on_fault(links: &mut Links<u64>, fault: &Fault, context: &mut LinkContext) {
///     links.fault(fault, context);
/// }
/// ```
pub struct Links<P> {
    config: LinkConfig,
    slots: Vec<LinkSlot<P>>,
    free: Vec<u32>,
}

impl<P> std::fmt::Debug for Links<P> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Links").finish_non_exhaustive()
    }
}

impl<P> Default for Links<P> {
    fn default() -> Self {
        Self::new(LinkConfig::default())
    }
}

impl<P> Links<P> {
    /// Creates a network with no links.
    #[must_use]
    pub const fn new(config: LinkConfig) -> Self {
        Self {
            config,
            slots: Vec::new(),
            free: Vec::new(),
        }
    }

    /// Returns the number of links that are not yet closed at both ends.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Returns `true` if all links are closed.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Starts opening a link from `from` to `to`.
    ///
    /// `from` later receives [`LinkInput::Opened`] or [`LinkInput::Failed`]. Messages that it sends
    /// before then are queued. A link from a node to itself always fails.
    pub fn connect<I, T: From<LinkEvent<P>>>(
        &mut self,
        from: NodeIndex,
        to: NodeIndex,
        context: &mut Context<I, T>,
    ) -> LinkId {
        let link = Link {
            ends: [
                LinkEnd::new(from, context.boot(from)),
                LinkEnd::new(to, u32::MAX),
            ],
        };
        let id = match self.free.pop() {
            Some(slot) => {
                let entry = &mut self.slots[slot as usize];
                entry.generation += 1;
                entry.link = Some(link);
                LinkId {
                    slot,
                    generation: entry.generation,
                }
            }
            None => {
                let slot =
                    u32::try_from(self.slots.len()).expect("there are fewer than 2^32 links");
                self.slots.push(LinkSlot {
                    generation: 0,
                    link: Some(link),
                });
                LinkId {
                    slot,
                    generation: 0,
                }
            }
        };
        if from != to {
            self.transmit(id, ACCEPTOR, LinkItem::Dial, 0, context);
        }
        let timeout = context.now() + self.config.connect_timeout;
        context.schedule(timeout, LinkEvent::ConnectTimeout { link: id }.into());
        id
    }

    /// Sends `message`, with a size of `len` bytes, from `node` to the other end of the link.
    ///
    /// Does nothing if the link is closed at `node`. Closes the link if [`LinkConfig::queue_max`]
    /// messages are already in flight.
    pub fn send<I, T: From<LinkEvent<P>>>(
        &mut self,
        id: LinkId,
        node: NodeIndex,
        message: P,
        len: usize,
        context: &mut Context<I, T>,
    ) {
        let Some(end) = self.end_of(id, node) else {
            return;
        };
        let queue_max = self.config.queue_max;
        let Some(link) = self.link_mut(id) else {
            return;
        };
        if link.ends[end as usize].overflowed {
            return;
        }
        if link.ends[other(end) as usize].in_flight >= queue_max {
            link.ends[end as usize].overflowed = true;
            self.send_close(id, end, LinkClosed::Overflow, context);
            let now = context.now();
            let close_notice = LinkEvent::Gone {
                link: id,
                end,
                leaves: SimTime::ZERO,
                reason: LinkClosed::Overflow,
            };
            context.schedule(now, close_notice.into());
            return;
        }
        self.transmit(id, other(end), LinkItem::Message(message), len, context);
    }

    /// Closes the link gracefully at `node`. The peer receives all earlier messages and then
    /// [`LinkInput::Finished`]. `node` receives no further inputs for the link.
    pub fn finish<I, T: From<LinkEvent<P>>>(
        &mut self,
        id: LinkId,
        node: NodeIndex,
        context: &mut Context<I, T>,
    ) {
        let Some(end) = self.end_of(id, node) else {
            return;
        };
        self.transmit(id, other(end), LinkItem::Finish, 0, context);
        self.close_end(id, end, LinkEndState::ClosedWithNotice);
    }

    /// Closes the link immediately at `node`, which receives no further inputs for it. Messages in
    /// flight are lost if the close notification overtakes them.
    pub fn close<I, T: From<LinkEvent<P>>>(
        &mut self,
        id: LinkId,
        node: NodeIndex,
        context: &mut Context<I, T>,
    ) {
        if let Some(end) = self.end_of(id, node) {
            let closed_state = self.send_close(id, end, LinkClosed::ByPeer, context);
            self.close_end(id, end, closed_state);
            self.update_idle_timers(id, context);
        }
    }

    /// Processes a link event, and returns the resulting input and its destination node, if any.
    pub fn handle<I, T: From<LinkEvent<P>>>(
        &mut self,
        event: LinkEvent<P>,
        context: &mut Context<I, T>,
    ) -> Option<(NodeIndex, LinkInput<P>)> {
        match event {
            LinkEvent::Arrival {
                link,
                end,
                leaves,
                batch,
                sequence,
                item,
            } => {
                let receiver = &mut self.link_mut(link)?.ends[end as usize];
                if batch != receiver.batch {
                    return None;
                }
                if leaves > receiver.sender_crashed_at {
                    // The sender crashed before this item was transmitted, so it and all later
                    // items are lost.
                    receiver.discard_in_flight();
                    self.remove_if_closed(link);
                    return None;
                }
                let too_late = receiver
                    .partitioned_since
                    .is_some_and(|since| leaves > since);
                let first_blocked = receiver.blocked.first_key_value();
                if too_late || first_blocked.is_some_and(|(first, _)| *first < sequence) {
                    receiver.blocked.insert(sequence, (item, 0));
                    return None;
                }
                self.arrive(link, end, batch, sequence, item, context)
            }
            LinkEvent::Gone {
                link,
                end,
                leaves,
                reason,
            } => {
                let receiver = &self.link_mut(link)?.ends[end as usize];
                if leaves > receiver.sender_crashed_at {
                    return None;
                }
                self.end_closed(link, end, reason, LinkEndState::ClosedWithNotice)
            }
            LinkEvent::Silence {
                link,
                end,
                silence: epoch,
            } => {
                let here = &self.link_mut(link)?.ends[end as usize];
                if !here.silent || here.silence != epoch || here.state.is_closed() {
                    return None;
                }
                let input = self.end_closed(link, end, LinkClosed::TimedOut, LinkEndState::Gone);
                // A timeout sends no notification, so the other end must time out too.
                self.update_idle_timers(link, context);
                input
            }
            LinkEvent::ConnectTimeout { link } => {
                let dialer = &self.link_mut(link)?.ends[DIALER as usize];
                if dialer.state != LinkEndState::Waiting {
                    return None;
                }
                let input =
                    self.end_closed(link, DIALER, LinkClosed::Unreachable, LinkEndState::Gone);
                self.update_idle_timers(link, context);
                input
            }
        }
    }

    /// Updates the links after a fault has been injected.
    pub fn fault<I, T: From<LinkEvent<P>>>(&mut self, fault: &Fault, context: &mut Context<I, T>) {
        match fault {
            Fault::Crash(node) => self.crashed(*node, context),
            Fault::Restart(node) => self.restarted(*node, context),
            Fault::Pause(_) | Fault::Resume(_) => self.update_all_links(context),
            Fault::PartitionOneWay(..)
            | Fault::Partition(..)
            | Fault::RepairOneWay(..)
            | Fault::Repair(..)
            | Fault::EndPartitionOneWay(..)
            | Fault::EndPartition(..)
            | Fault::RepairAll => {
                self.update_all_links(context);
                for (id, end) in self.all_ends() {
                    self.release_blocked(id, end, context);
                }
            }
            _ => {}
        }
    }

    fn arrive<I, T: From<LinkEvent<P>>>(
        &mut self,
        id: LinkId,
        end: u8,
        batch: u32,
        sequence: u64,
        item: LinkItem<P>,
        context: &mut Context<I, T>,
    ) -> Option<(NodeIndex, LinkInput<P>)> {
        let link = self.link_mut(id)?;
        let dialer = link.ends[DIALER as usize].state;
        let from = link.ends[other(end) as usize].node;
        let receiver = &mut link.ends[end as usize];
        let node = receiver.node;
        let state = receiver.state;
        if matches!(item, LinkItem::Dial)
            && dialer == LinkEndState::Waiting
            && (!context.is_up(node) || context.is_paused(node))
        {
            // The acceptor is down or paused, so retry the dial.
            let now = context.now();
            let again = LinkEvent::Arrival {
                link: id,
                end,
                leaves: now,
                batch,
                sequence,
                item,
            };
            context.schedule(now + DIAL_RETRY_INTERVAL, again.into());
            return None;
        }
        receiver.in_flight = receiver.in_flight.saturating_sub(1);
        if state.is_closed() || !context.is_up(node) {
            self.remove_if_closed(id);
            return None;
        }
        match item {
            LinkItem::Dial => {
                receiver.state = LinkEndState::Open;
                receiver.boot = context.boot(node);
                self.transmit(id, DIALER, LinkItem::Accept, 0, context);
                self.update_idle_timers(id, context);
                Some((node, LinkInput::Incoming(id, from)))
            }
            LinkItem::Accept => {
                receiver.state = LinkEndState::Open;
                self.update_idle_timers(id, context);
                self.release_blocked(id, ACCEPTOR, context);
                Some((node, LinkInput::Opened(id, from)))
            }
            LinkItem::Message(message) => Some((node, LinkInput::Message(id, from, message))),
            LinkItem::Finish => {
                self.close_end(id, end, LinkEndState::ClosedWithNotice);
                Some((node, LinkInput::Finished(id, from)))
            }
        }
    }

    /// Sends `item` to `end`.
    fn transmit<I, T: From<LinkEvent<P>>>(
        &mut self,
        id: LinkId,
        end: u8,
        item: LinkItem<P>,
        len: usize,
        context: &mut Context<I, T>,
    ) {
        if let Some(link) = self.link_mut(id) {
            let receiver = &mut link.ends[end as usize];
            let sequence = receiver.next_sequence;
            receiver.next_sequence += 1;
            receiver.in_flight += 1;
            self.send_or_block(id, end, sequence, item, len, context);
        }
    }

    fn send_or_block<I, T: From<LinkEvent<P>>>(
        &mut self,
        id: LinkId,
        end: u8,
        sequence: u64,
        item: LinkItem<P>,
        len: usize,
        context: &mut Context<I, T>,
    ) {
        let Some(link) = self.link_mut(id) else {
            return;
        };
        let not_open = end == ACCEPTOR
            && link.ends[DIALER as usize].state == LinkEndState::Waiting
            && !matches!(item, LinkItem::Dial);
        let from = link.ends[other(end) as usize].node;
        let receiver = &mut link.ends[end as usize];
        // To preserve order, an item must queue behind any blocked items.
        if not_open
            || !receiver.blocked.is_empty()
            || context.faults.is_partitioned(from, receiver.node)
        {
            receiver.blocked.insert(sequence, (item, len));
            return;
        }
        let now = context.now();
        let sent = context.faults.reliable(now, from, receiver.node, len);
        receiver.last_arrival = receiver.last_arrival.max(sent.arrives);
        let at = receiver.last_arrival;
        let batch = receiver.batch;
        let leaves = sent.leaves;
        let arrival = LinkEvent::Arrival {
            link: id,
            end,
            leaves,
            batch,
            sequence,
            item,
        };
        context.schedule(at, arrival.into());
    }

    /// Sends the blocked items for `end`. Items that still cannot be sent are queued again.
    fn release_blocked<I, T: From<LinkEvent<P>>>(
        &mut self,
        id: LinkId,
        end: u8,
        context: &mut Context<I, T>,
    ) {
        let Some(link) = self.link_mut(id) else {
            return;
        };
        for (sequence, (item, len)) in std::mem::take(&mut link.ends[end as usize].blocked) {
            self.send_or_block(id, end, sequence, item, len, context);
        }
    }

    /// Notifies the other end that `end` is closing, and returns the new state for `end`.
    fn send_close<I, T: From<LinkEvent<P>>>(
        &mut self,
        id: LinkId,
        end: u8,
        reason: LinkClosed,
        context: &mut Context<I, T>,
    ) -> LinkEndState {
        let Some(link) = self.link_mut(id) else {
            return LinkEndState::Gone;
        };
        let from = link.ends[end as usize].node;
        let to = link.ends[other(end) as usize].node;
        let refuses = end == ACCEPTOR && link.ends[DIALER as usize].state == LinkEndState::Waiting;
        if refuses {
            // Discard the pending accept, so that the dialer sees only the refusal.
            link.ends[DIALER as usize].discard_in_flight();
        }
        // The close notification is sent only once, so a partition drops it.
        if context.faults.is_partitioned(from, to) {
            return LinkEndState::Gone;
        }
        let reason = if refuses { LinkClosed::Refused } else { reason };
        let now = context.now();
        let sent = context.faults.reliable(now, from, to, 0);
        let close_notice = LinkEvent::Gone {
            link: id,
            end: other(end),
            leaves: sent.leaves,
            reason,
        };
        context.schedule(sent.arrives, close_notice.into());
        LinkEndState::ClosedWithNotice
    }

    /// Closes `end` and returns the input that notifies its node, if any.
    fn end_closed(
        &mut self,
        id: LinkId,
        end: u8,
        reason: LinkClosed,
        closed_state: LinkEndState,
    ) -> Option<(NodeIndex, LinkInput<P>)> {
        let link = self.link_mut(id)?;
        let from = link.ends[other(end) as usize].node;
        let receiver = &link.ends[end as usize];
        let node = receiver.node;
        let state = receiver.state;
        if !state.is_closed() {
            self.close_end(id, end, closed_state);
        }
        match state {
            LinkEndState::ClosedWithNotice | LinkEndState::Gone => None,
            LinkEndState::Waiting if end == DIALER => {
                Some((node, LinkInput::Failed(id, from, reason)))
            }
            LinkEndState::Waiting => None,
            LinkEndState::Open => Some((node, LinkInput::Closed(id, from, reason))),
        }
    }

    /// Moves `end` to a closed state and discards everything in flight to it.
    fn close_end(&mut self, id: LinkId, end: u8, closed_state: LinkEndState) {
        if let Some(link) = self.link_mut(id) {
            link.ends[end as usize].state = closed_state;
            link.ends[end as usize].discard_in_flight();
        }
        self.remove_if_closed(id);
    }

    fn remove_if_closed(&mut self, id: LinkId) {
        let closed = |link: &mut Link<P>| {
            let [dialer, acceptor] = &link.ends;
            // If the acceptor has not seen the link yet, retain the link while anything is in
            // flight to the acceptor, because the dial may still arrive.
            dialer.state.is_closed()
                && (acceptor.state.is_closed()
                    || acceptor.state == LinkEndState::Waiting && acceptor.in_flight == 0)
        };
        if self.link_mut(id).is_some_and(closed) {
            self.slots[id.slot as usize].link = None;
            self.free.push(id.slot);
        }
    }

    fn link_mut(&mut self, id: LinkId) -> Option<&mut Link<P>> {
        let slot = self.slots.get_mut(id.slot as usize)?;
        if slot.generation == id.generation {
            slot.link.as_mut()
        } else {
            None
        }
    }

    /// Returns the end of the link at `node`, unless that end is closed.
    fn end_of(&mut self, id: LinkId, node: NodeIndex) -> Option<u8> {
        let link = self.link_mut(id)?;
        let is_here = |end: u8| {
            let here = &link.ends[end as usize];
            here.node == node && !here.state.is_closed()
        };
        [DIALER, ACCEPTOR].into_iter().find(|end| is_here(*end))
    }

    fn all_ends(&self) -> Vec<(LinkId, u8)> {
        let numbered = (0..)
            .zip(&self.slots)
            .filter(|(_, slot)| slot.link.is_some());
        numbered
            .flat_map(|(slot, entry)| {
                let id = LinkId {
                    slot,
                    generation: entry.generation,
                };
                [(id, DIALER), (id, ACCEPTOR)]
            })
            .collect()
    }
}
