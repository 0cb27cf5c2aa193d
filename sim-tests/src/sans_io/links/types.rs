//! The configuration, inputs and internal state of links.

use std::collections::BTreeMap;
use std::time::Duration;

use smalti_sim::NodeIndex;
use smalti_sim::time::SimTime;

/// The timeouts and limits of [`Links`](super::Links). The defaults match the real transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkConfig {
    /// The time after which an end that receives nothing closes its link. Idle links to a reachable
    /// peer stay open because of keep-alives. The default is 10 seconds.
    pub idle_timeout: Duration,
    /// The time allowed for opening a link. The default is 5 seconds.
    pub connect_timeout: Duration,
    /// The maximum number of messages in flight in one direction. Sending more closes the link,
    /// just as a real node disconnects a peer that cannot keep up. The default is 1,024.
    pub queue_max: usize,
}

impl Default for LinkConfig {
    fn default() -> Self {
        Self {
            idle_timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(5),
            queue_max: 1_024,
        }
    }
}

/// The identifier of a link. It is the same at both ends and is valid only within one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId {
    pub(super) slot: u32,
    pub(super) generation: u32,
}

#[cfg(test)]
impl LinkId {
    pub(in super::super) const fn for_test(slot: u32) -> Self {
        Self {
            slot,
            generation: 0,
        }
    }
}

/// The reason why a link closed or failed to open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LinkClosed {
    /// The peer closed the link.
    ByPeer,
    /// Nothing was received from the peer within the idle timeout.
    TimedOut,
    /// The peer has no state for the link, because it restarted or timed out.
    Reset,
    /// The number of messages in flight exceeded [`LinkConfig::queue_max`].
    Overflow,
    /// The peer closed the link instead of accepting it.
    Refused,
    /// The peer was not reached within the connect timeout.
    Unreachable,
}

/// An input for the state machine at one end of a link. Each variant identifies the link and the
/// peer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum LinkInput<P> {
    /// The peer opened a link to this node. Closing the link immediately refuses it.
    Incoming(LinkId, NodeIndex),
    /// The link that this node requested is open.
    Opened(LinkId, NodeIndex),
    /// The link that this node requested failed to open.
    Failed(LinkId, NodeIndex, LinkClosed),
    /// A message arrived from the peer.
    Message(LinkId, NodeIndex, P),
    /// The peer closed the link gracefully, and all its messages have been delivered.
    Finished(LinkId, NodeIndex),
    /// The link closed. Undelivered messages are lost.
    Closed(LinkId, NodeIndex, LinkClosed),
}

/// An internal event of [`Links`](super::Links). Pass it to
/// [`Links::handle`](super::Links::handle).
#[derive(Clone, Debug)]
pub enum LinkEvent<P> {
    /// An item arrives at one end.
    #[doc(hidden)]
    Arrival {
        link: LinkId,
        end: u8,
        leaves: SimTime,
        batch: u32,
        sequence: u64,
        item: LinkItem<P>,
    },
    /// A close notification arrives at one end.
    #[doc(hidden)]
    Gone {
        link: LinkId,
        end: u8,
        leaves: SimTime,
        reason: LinkClosed,
    },
    /// The idle timer of one end expires.
    #[doc(hidden)]
    Silence { link: LinkId, end: u8, silence: u32 },
    /// The connect timeout expires.
    #[doc(hidden)]
    ConnectTimeout { link: LinkId },
}

/// The unit of transmission on a link.
#[doc(hidden)]
#[derive(Clone, Debug)]
pub enum LinkItem<P> {
    Dial,
    Accept,
    Message(P),
    Finish,
}

/// The interval between attempts to dial an unresponsive node.
pub(super) const DIAL_RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub(super) const DIALER: u8 = 0;
pub(super) const ACCEPTOR: u8 = 1;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LinkEndState {
    /// The acceptor has not received the dial, or the dialer has not received the accept.
    Waiting,
    Open,
    /// Closed, and a notification was sent to the peer.
    ClosedWithNotice,
    /// Closed without notifying the peer.
    Gone,
}

impl LinkEndState {
    pub(super) const fn is_closed(self) -> bool {
        matches!(self, Self::ClosedWithNotice | Self::Gone)
    }
}

/// One end of a link, including the traffic in flight to it.
pub(super) struct LinkEnd<P> {
    pub(super) node: NodeIndex,
    pub(super) boot: u32,
    pub(super) state: LinkEndState,
    /// The latest scheduled arrival. To preserve order, no later item arrives before this time.
    pub(super) last_arrival: SimTime,
    /// The time since which the path to this end has been partitioned.
    pub(super) partitioned_since: Option<SimTime>,
    /// The items for this end that are blocked by a partition or by the handshake, keyed by
    /// sequence number.
    pub(super) blocked: BTreeMap<u64, (LinkItem<P>, usize)>,
    pub(super) next_sequence: u64,
    /// The number of items in flight to this end, including blocked ones.
    pub(super) in_flight: usize,
    /// A counter that is incremented to invalidate the scheduled arrivals.
    pub(super) batch: u32,
    /// Whether this end exceeded the queue limit and is about to be closed.
    pub(super) overflowed: bool,
    /// Whether this end is receiving no traffic. `silence` counts the changes of this flag, so that
    /// stale idle timers can be detected.
    pub(super) silent: bool,
    pub(super) silence: u32,
    /// The time at which the sender crashed. Items that would have been transmitted later are lost.
    pub(super) sender_crashed_at: SimTime,
}

impl<P> LinkEnd<P> {
    pub(super) const fn new(node: NodeIndex, boot: u32) -> Self {
        Self {
            node,
            boot,
            state: LinkEndState::Waiting,
            last_arrival: SimTime::ZERO,
            partitioned_since: None,
            blocked: BTreeMap::new(),
            next_sequence: 0,
            in_flight: 0,
            batch: 0,
            overflowed: false,
            silent: false,
            silence: 0,
            sender_crashed_at: SimTime::NEVER,
        }
    }

    /// Discards everything in flight to this end.
    pub(super) fn discard_in_flight(&mut self) {
        self.batch += 1;
        self.in_flight = 0;
        self.blocked.clear();
    }
}

pub(super) struct Link<P> {
    pub(super) ends: [LinkEnd<P>; 2],
}

pub(super) const fn other(end: u8) -> u8 {
    1 - end
}
