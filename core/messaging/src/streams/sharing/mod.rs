//! Shared subscriptions, which carry the messages for all consumers of a stream on one node.
//!
//! Each consumer has a *channel* in the subscription. The consumer's node opens and closes channels
//! with [`Request`]s. The producer addresses its frames with [`Marker::Recipients`].
//!
//! If no consumer has room for more frames, the node stops reading, and the transport applies
//! backpressure. If only some consumers have no room, the node continues to read, and pauses their
//! channels. Their messages then stay in the producer's queue, and its
//! [rule for slow consumers](super::slow_consumers) applies.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};
use smalti_base::mutant;
use smalti_base::wire::{Chunks, CloseCode, WireVersion};

use super::interest::Invitation;
use super::segment::{SegmentError, has_messages, marker, parse_marker};
use super::slow_consumers::ReadState;
use super::{Marker, MessageType, SubscribeFrom};

/// The number of buffered bytes at which a channel has no room.
const FULL_LEN: usize = 256 << 10;
/// The number of buffered bytes at which a channel is paused. It resumes at half of this number.
const PAUSE_LEN: usize = 1 << 20;
/// The number of buffered bytes of one channel at which the node stops reading for all channels.
/// Only a faulty producer reaches the limit. A correct one can send two frames of 16 MiB before the
/// channel is paused, and then a flow-control window of 32 MiB and the batch that it is writing.
const BUFFER_LEN_MAX: usize = 128 << 20;
/// The memory overhead in bytes of a buffered frame.
const FRAME_COST: usize = 96;
/// The maximum number of ended channels that a producer tracks per subscription.
const ENDED_MAX: usize = 256;

/// The id of a channel. Ids increase within a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ChannelId(pub u64);

/// A message from a consumer's node to the producer, or an invitation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Adds a consumer and its criteria to the subscription.
    Open(ChannelId, Box<SubscribeFrom>),
    /// Stops the messages of a channel.
    Pause(ChannelId),
    /// Continues the messages of a paused channel.
    Resume(ChannelId),
    /// Ends a channel after the messages that are already queued.
    Leave(ChannelId),
    /// Ends a channel immediately, or acknowledges its end.
    Close(ChannelId),
    /// Reports that the application of a channel's consumer has stopped, or reads again.
    Report(ChannelId, ReadState),
    /// Invites the node's consumers. A new producer sends this as the only request of a stream that
    /// it has opened, and the node answers by finishing the stream.
    Invite(Box<Invitation>),
    /// Adds a consumer that uses the default id of its message type. Only this request can be
    /// refused with [`TypeDiffers`](super::SubscriptionRefusal::TypeDiffers), so a peer that knows
    /// neither of them never receives that refusal.
    OpenTyped(ChannelId, Box<SubscribeFrom>, MessageType),
}

/// The kind of a [`Request`]. Only the latest request of each kind is sent for a channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RequestKind {
    Open,
    Flow,
    Report,
    Leave,
    Close,
}

impl Request {
    const fn key(&self) -> Option<(ChannelId, RequestKind)> {
        Some(match *self {
            Self::Open(id, _) | Self::OpenTyped(id, ..) => (id, RequestKind::Open),
            Self::Pause(id) | Self::Resume(id) => (id, RequestKind::Flow),
            Self::Report(id, _) => (id, RequestKind::Report),
            Self::Leave(id) => (id, RequestKind::Leave),
            Self::Close(id) => (id, RequestKind::Close),
            Self::Invite(_) => return None,
        })
    }

    /// Returns the channel that the request refers to. An invitation has none.
    #[must_use]
    pub fn channel(&self) -> Option<ChannelId> {
        self.key().map(|(id, _)| id)
    }

    /// Returns the wire version that has introduced the request.
    #[must_use]
    pub const fn since(&self) -> WireVersion {
        match self {
            Self::OpenTyped(..) => WireVersion::V18,
            _ => WireVersion::V17,
        }
    }
}

/// A frame that a channel has received.
#[derive(Clone, Debug)]
pub enum ChannelFrame {
    /// A segment that has not been validated yet.
    Segment(Chunks),
    /// A marker, and the sequence number from which it applies.
    Marker(u64, Marker),
}

#[derive(Debug, Default)]
struct IncomingChannel {
    /// The unread frames, each with its memory use.
    frames: VecDeque<(ChannelFrame, usize)>,
    bytes: usize,
    is_paused: bool,
}

/// The consumers' end of a shared subscription, which distributes frames to the channels.
#[derive(Debug, Default)]
pub struct Demultiplexer {
    channels: BTreeMap<ChannelId, IncomingChannel>,
    /// The channels that hold at least [`FULL_LEN`] bytes.
    full: BTreeSet<ChannelId>,
    /// The channels that hold at least [`BUFFER_LEN_MAX`] bytes.
    overflowing: BTreeSet<ChannelId>,
    recipients: BTreeSet<ChannelId>,
    requests: BTreeMap<(ChannelId, RequestKind), Request>,
    next_id: u64,
    /// The deliberate bug to enable.
    #[cfg(feature = "testing")]
    pub mutant: Option<smalti_base::Mutant>,
}

impl Demultiplexer {
    /// Opens a channel for a consumer, which has a `message_type` if it uses a default stream id.
    pub fn open(&mut self, request: SubscribeFrom, message_type: Option<MessageType>) -> ChannelId {
        let id = ChannelId(self.next_id);
        self.next_id += 1;
        self.channels.insert(id, IncomingChannel::default());
        self.request(match message_type {
            Some(message_type) => Request::OpenTyped(id, Box::new(request), message_type),
            None => Request::Open(id, Box::new(request)),
        });
        id
    }

    /// Requests the end of a channel after the messages that the producer has queued for it.
    pub fn leave(&mut self, id: ChannelId) {
        self.request(Request::Leave(id));
    }

    /// Sends a report, which replaces any report that has not been sent yet.
    pub fn report(&mut self, id: ChannelId, report: ReadState) {
        self.request(Request::Report(id, report));
    }

    /// Removes a channel and discards its frames.
    pub fn close(&mut self, id: ChannelId) {
        self.channels.remove(&id);
        self.full.remove(&id);
        self.overflowing.remove(&id);
        self.requests.remove(&(id, RequestKind::Flow));
        self.requests.remove(&(id, RequestKind::Report));
        self.requests.remove(&(id, RequestKind::Leave));
        if self.requests.remove(&(id, RequestKind::Open)).is_none() {
            self.request(Request::Close(id));
        }
    }

    fn request(&mut self, request: Request) {
        self.requests
            .extend(request.key().map(|key| (key, request)));
    }

    /// Removes and returns the next request for a producer of wire version `version`.
    pub fn poll_request(&mut self, version: WireVersion) -> Option<Request> {
        let (_, request) = self.requests.pop_first()?;
        let is_known = request.since() <= version;
        Some(match request {
            // An older producer cannot compare types, and would close the connection.
            Request::OpenTyped(id, from, _) if !is_known => Request::Open(id, from),
            request => request,
        })
    }

    /// Returns whether there are requests for the producer.
    #[must_use]
    pub fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Returns whether there are no channels.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.channels.is_empty()
    }

    /// Returns whether the node should read another frame.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.full.len() < self.channels.len() && self.overflowing.is_empty()
    }

    /// Distributes a frame, which excludes the length prefix, and calls `notify` for each channel
    /// that has received it.
    ///
    /// # Errors
    /// Returns [`SegmentError`] if the frame is an invalid marker.
    pub fn receive(
        &mut self,
        frame: Chunks,
        mut notify: impl FnMut(ChannelId),
    ) -> Result<(), SegmentError> {
        let cost = frame.remaining() + FRAME_COST;
        let parsed = if has_messages(&frame) {
            None
        } else {
            parse_marker(&frame.clone().into_bytes())?
        };
        let frame = match parsed {
            Some((_, Marker::Recipients(mut recipients))) => {
                recipients.retain(|id| self.channels.contains_key(id));
                self.recipients = recipients;
                return Ok(());
            }
            Some((first, marker)) => ChannelFrame::Marker(first, marker),
            // Copy a segment that has to wait, because it references whole packets, which also
            // contain the frames of other channels.
            None if !self.recipients.is_disjoint(&self.full) => {
                ChannelFrame::Segment(Bytes::copy_from_slice(&frame.into_bytes()).into())
            }
            None => ChannelFrame::Segment(frame),
        };
        for &id in &self.recipients {
            let Some(channel) = self.channels.get_mut(&id) else {
                continue;
            };
            // Safety: the frames of a consumer that does not read would otherwise reach the
            // buffer limit, which blocks all consumers of the node.
            if channel.bytes >= PAUSE_LEN
                && !channel.is_paused
                && !mutant!(self, SlowChannelNotPaused)
            {
                channel.is_paused = true;
                self.requests
                    .insert((id, RequestKind::Flow), Request::Pause(id));
            }
            channel.frames.push_back((frame.clone(), cost));
            channel.bytes += cost;
            if channel.bytes >= FULL_LEN {
                self.full.insert(id);
            }
            if channel.bytes >= BUFFER_LEN_MAX {
                self.overflowing.insert(id);
            }
            notify(id);
        }
        Ok(())
    }

    /// Returns whether a channel has unread frames.
    #[must_use]
    pub fn has_frames(&self, id: ChannelId) -> bool {
        self.channels.get(&id).is_some_and(|it| it.bytes > 0)
    }

    /// Removes and returns the oldest frame of a channel.
    pub fn take(&mut self, id: ChannelId) -> Option<ChannelFrame> {
        let channel = self.channels.get_mut(&id)?;
        let (frame, cost) = channel.frames.pop_front()?;
        channel.bytes -= cost;
        if channel.bytes < FULL_LEN {
            self.full.remove(&id);
        }
        if channel.bytes < BUFFER_LEN_MAX {
            self.overflowing.remove(&id);
        }
        if channel.is_paused && channel.bytes <= PAUSE_LEN / 2 {
            channel.is_paused = false;
            self.request(Request::Resume(id));
        }
        Some(frame)
    }
}

/// The state of an open channel at the producer.
#[derive(Clone, Copy, Debug, Default)]
pub struct ChannelState {
    is_paused: bool,
    is_writing: bool,
    /// Whether the last frame has been queued.
    is_finished: bool,
    /// Whether the consumer is unsubscribing gracefully.
    pub is_leaving: bool,
    /// The consumer's latest report.
    pub report: ReadState,
}

impl ChannelState {
    /// Returns whether all frames have been written and the consumer has room for more.
    #[must_use]
    pub const fn is_ready(&self) -> bool {
        !self.is_paused && !self.is_writing
    }
}

/// Frames that are written once for one or more channels.
#[derive(Debug)]
pub struct Transmission {
    /// The channels that receive the frames.
    pub recipients: BTreeSet<ChannelId>,
    /// The bytes to write.
    pub chunks: Vec<Bytes>,
}

/// The error for a request that opens a channel with an id that is not higher than all earlier ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the consumer reused a channel id")]
pub struct ChannelReused;

/// The producer's end of a shared subscription, which writes the frames of its channels in rounds.
#[derive(Debug, Default)]
pub struct Multiplexer {
    channels: BTreeMap<ChannelId, ChannelState>,
    /// The frames of the next round, including those of channels that have ended.
    queued: BTreeMap<ChannelId, Vec<Bytes>>,
    /// The number of channels that have ended since the last round.
    ended: usize,
    /// The most recent channels that ended cleanly, until their consumers acknowledge the end.
    finished: BTreeSet<ChannelId>,
    /// The close code of the last channel that did not end cleanly.
    aborted: Option<CloseCode>,
    recipients: BTreeSet<ChannelId>,
    last_id: Option<ChannelId>,
    /// The deliberate bug to enable.
    #[cfg(feature = "testing")]
    pub mutant: Option<smalti_base::Mutant>,
}

impl Multiplexer {
    /// Applies a request. Requests for channels that have ended have no effect.
    ///
    /// # Errors
    /// Returns [`ChannelReused`] if the request opens a channel out of order.
    pub fn handle(&mut self, request: &Request) -> Result<(), ChannelReused> {
        let Some(id) = request.channel() else {
            return Ok(());
        };
        match (request, self.channels.get_mut(&id)) {
            (Request::Open(..) | Request::OpenTyped(..), _) => {
                if Some(id) <= self.last_id {
                    return Err(ChannelReused);
                }
                self.last_id = Some(id);
                self.channels.insert(id, ChannelState::default());
            }
            (Request::Close(_), _) => {
                self.channels.remove(&id);
                self.queued.remove(&id);
                self.finished.remove(&id);
            }
            (Request::Pause(_) | Request::Resume(_), Some(channel)) => {
                channel.is_paused = matches!(request, Request::Pause(_));
            }
            (Request::Report(_, report), Some(channel)) => channel.report = *report,
            (Request::Leave(_), Some(channel)) => channel.is_leaving = true,
            (Request::Invite(_), _) | (_, None) => {}
        }
        Ok(())
    }

    /// Returns whether the producer should read another request. A node that does not read its
    /// refusals therefore cannot make the producer queue an unlimited number of them.
    #[must_use]
    pub const fn has_room(&self) -> bool {
        self.ended < ENDED_MAX
    }

    /// Returns the state of a channel, or `None` if the channel has ended.
    #[must_use]
    pub fn state(&self, id: ChannelId) -> Option<ChannelState> {
        self.channels.get(&id).copied()
    }

    /// Returns the open channels.
    pub fn ids(&self) -> impl Iterator<Item = ChannelId> {
        self.channels.keys().copied()
    }

    /// Returns whether there are no open channels.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.channels.is_empty()
    }

    /// Returns whether there are frames to write.
    #[must_use]
    pub fn has_frames(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Queues complete frames for a channel, unless the channel has ended.
    pub fn push(&mut self, id: ChannelId, chunks: impl IntoIterator<Item = Bytes>) {
        if let Some(channel) = self.channels.get_mut(&id).filter(|it| !it.is_finished) {
            channel.is_writing = true;
            self.queued.entry(id).or_default().extend(chunks);
        }
    }

    /// Queues the clean end of a channel, which stays open until its consumer has received all
    /// frames and closes it.
    pub fn finish(&mut self, id: ChannelId) {
        if let Some(channel) = self.channels.get_mut(&id)
            && !std::mem::replace(&mut channel.is_finished, true)
        {
            self.queue_end(id, CloseCode::STREAM_ENDED);
        }
    }

    /// Ends a channel. Its queued frames are discarded, unless it is [finished](Self::finish) or
    /// `code` is [`STREAM_ENDED`](CloseCode::STREAM_ENDED).
    pub fn end(&mut self, id: ChannelId, code: CloseCode) {
        if self.channels.remove(&id).is_some_and(|it| !it.is_finished) {
            self.queue_end(id, code);
        }
    }

    fn queue_end(&mut self, id: ChannelId, code: CloseCode) {
        let queued = self.queued.entry(id).or_default();
        if code == CloseCode::STREAM_ENDED {
            self.finished.insert(id);
            if self.finished.len() > ENDED_MAX {
                self.finished.pop_first();
            }
        } else {
            queued.clear();
            self.aborted = Some(code);
        }
        queued.push(marker(0, &Marker::End(code)));
        self.ended += 1;
    }

    /// Returns the code with which to reset a subscription that has no channels, or `None` if its
    /// remaining frames must be delivered.
    #[must_use]
    pub fn reset_code(&self) -> Option<CloseCode> {
        // Safety: a reset discards the data in flight, including the last messages of consumers
        // that have kept up.
        self.aborted
            .filter(|_| self.finished.is_empty() || mutant!(self, FinishedChannelReset))
    }

    /// Removes all queued frames, and returns them in the order in which they must be written.
    /// Channels that have queued the same segments share one transmission.
    pub fn next_round(&mut self) -> Vec<Transmission> {
        self.ended = 0;
        let mut round: Vec<Transmission> = Vec::new();
        // The addresses are only compared for equality, so they do not affect determinism.
        let identity = |chunk: &Bytes| (chunk.as_ptr().addr(), chunk.len());
        let mut by_first_chunk = BTreeMap::new();
        for (id, chunks) in std::mem::take(&mut self.queued) {
            let first = by_first_chunk.entry(chunks.first().map(identity));
            let index = *first.or_insert(round.len());
            match round.get_mut(index) {
                // Safety: batches can start with the same segment and end with different ones. A
                // consumer would then miss a segment or receive it twice.
                Some(same)
                    if same
                        .chunks
                        .iter()
                        .map(identity)
                        .eq(chunks.iter().map(identity))
                        || mutant!(self, DifferentBatchesMerged) =>
                {
                    same.recipients.insert(id);
                }
                Some(_) | None => round.push(Transmission {
                    recipients: BTreeSet::from([id]),
                    chunks,
                }),
            }
        }
        for Transmission { recipients, chunks } in &mut round {
            if *recipients != self.recipients {
                self.recipients.clone_from(recipients);
                chunks.insert(0, marker(0, &Marker::Recipients(recipients.clone())));
            }
        }
        round
    }

    /// Records that a channel's frames of the last round have been written.
    pub fn written(&mut self, id: ChannelId) {
        if let Some(channel) = self.channels.get_mut(&id) {
            channel.is_writing = self.queued.contains_key(&id);
        }
    }
}
