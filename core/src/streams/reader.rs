//! Reads from one producer of a consumer.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;

use bytes::{Buf, BytesMut};
use smalti_base::schema::{Compatibility, Difference, Schema};
use smalti_base::time::Duration;
use smalti_base::wire::{Chunks, CloseCode, decode, encode_frame};
use smalti_discovery::EntryVersion;
use smalti_messaging::datum::Datum;
use smalti_messaging::streams::segment::{
    FRAME_LEN_MAX, Progress, Segment, has_messages, parse_marker,
};
use smalti_messaging::streams::{
    Beginning, HANDSHAKE_LEN_MAX, Marker, Place, Reply, STREAMS_ALPN, Subscribe, SubscribeFrom,
    SubscriptionRefusal, Verdict,
};
use tokio::sync::mpsc;

use super::folding::STATE_LEN_MAX;
use super::inbox::{Delivery, Inbox};
use super::json::Json;
use super::subscription::{Event, Subscription};
use crate::connections::framed::{FrameReadError, FrameReader, write_all};
use crate::connections::{Connections, Lease, LinkError};
use crate::runtime::{ConnectionError, RecvStream, SendStream, StreamError};
use crate::task::{Tasks, warn_limited};

/// How long a producer is given to answer, once it is connected.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// A schema in memory takes so many times what its description does, about.
const SCHEMA_COST: usize = 8;

/// So many bytes of messages wait in the packets that they have arrived in, at most. These may have much of other streams too, so what
/// waits behind that is copied out of them.
const IN_PACKETS_MAX: usize = 2 << 20;

/// No message takes so long.
const DELAY_MAX: Duration = Duration::from_secs(3_600);

/// Reads from one producer.
pub(super) struct Reader {
    pub(super) tasks: Tasks,
    pub(super) connections: Connections,
    pub(super) subscribe: Subscribe,
    pub(super) beginning: Beginning,
    /// The version of this node's tickets.
    pub(super) tickets: Option<EntryVersion>,
    /// What has arrived of the state that it is to begin with.
    pub(super) state: BytesMut,
    /// How far the consumer's type reads another one's data.
    pub(super) fit: fn(&Schema) -> Compatibility,
    pub(super) subscription: Arc<Subscription>,
    pub(super) inbox: Arc<Inbox>,
    pub(super) events: mpsc::Sender<Event>,
}

/// How a subscription has ended.
enum End {
    Refused(SubscriptionRefusal),
    /// The producer has ended it.
    Code(CloseCode),
    Failed(LinkError),
}

impl From<LinkError> for End {
    fn from(error: LinkError) -> Self {
        match error {
            LinkError::Stream(StreamError::Reset(code)) => Self::Code(code),
            error => Self::Failed(error),
        }
    }
}

impl From<StreamError> for End {
    fn from(error: StreamError) -> Self {
        LinkError::from(error).into()
    }
}

impl From<ConnectionError> for End {
    fn from(error: ConnectionError) -> Self {
        LinkError::from(error).into()
    }
}

/// Both halves of a subscription's stream. The sending half stays open until the consumer leaves.
struct Halves {
    send: Box<dyn SendStream>,
    frames: FrameReader,
}

impl Reader {
    pub(super) async fn run(mut self) {
        let cancelled = self.subscription.cancelled.clone();
        let end = crate::select! {
            // The task that has cancelled it knows.
            () = cancelled.cancelled() => return,
            result = self.read() => match result {
                Ok(()) => End::Code(CloseCode::STREAM_ENDED),
                Err(end) => end,
            },
        };
        let attempt = self.subscription.attempt;
        let event = match end {
            End::Refused(refusal) => Event::Refused { attempt, refusal },
            End::Code(code) => Event::Ended {
                attempt,
                code: Some(code),
            },
            End::Failed(error) => {
                let peer = self.subscription.peer;
                tracing::debug!(peer = %peer.short(), %error, "a subscription has failed");
                Event::Ended {
                    attempt,
                    code: None,
                }
            }
        };
        self.tell(event).await;
    }

    /// Reads until the producer ends.
    async fn read(&mut self) -> Result<(), End> {
        let lease = self
            .connections
            .lease(self.subscription.peer, STREAMS_ALPN)
            .await?;
        let lease = (self.subscription.lease.get_or_init(|| Arc::new(lease))).clone();
        let lease = &*lease;
        let (mut halves, accepted) = self.ask(lease).await?;
        // It is there before the first message.
        let _ = self.subscription.instance.set(accepted.instance);
        self.inbox.begin(self.subscription.attempt, accepted);
        if self.subscription.cancelled.is_cancelled() {
            // The task that has cancelled it may have looked before there was anything to end.
            self.inbox.end(self.subscription.attempt);
            return Ok(());
        }
        self.tell(Event::Began {
            attempt: self.subscription.attempt,
            accepted,
        })
        .await;
        // So that the consumer knows where it stands, also where nothing follows.
        self.put(Segment::empty(accepted.next)).await;
        let mut progress = Progress::new(accepted.next);
        let leave = self.subscription.leave.clone();
        let mut leave = pin!(leave.cancelled());
        let mut has_left = false;
        loop {
            let frame = poll_fn(|cx| {
                if !has_left && leave.as_mut().poll(cx).is_ready() {
                    has_left = true;
                    halves.send.finish();
                }
                halves.frames.poll_next_in_chunks(cx)
            });
            let Some(frame) = checked(frame.await, lease)? else {
                return Ok(());
            };
            self.take(frame, &mut progress, lease).await?;
        }
    }

    /// Takes in a frame, once there is room in the inbox.
    async fn take(
        &mut self,
        frame: Chunks,
        progress: &mut Progress,
        lease: &Lease,
    ) -> Result<(), End> {
        if !has_messages(&frame)
            && let Some((first, marker)) = parse_marker(&frame.clone().into_bytes())
                .map_err(|error| violation(lease, &error))?
        {
            return self.heed(first, marker, progress, lease).await;
        }
        let len = frame.remaining();
        let segment = if self.subscribe.criteria.is_some() {
            Segment::parse_selected(frame)
        } else {
            Segment::parse(frame)
        };
        let segment = segment.map_err(|error| violation(lease, &error))?;
        let count = segment.left();
        let (sent, now) = (segment.at(), self.tasks.runtime().wall());
        let missing = progress
            .advance_over(&segment)
            .map_err(|error| violation(lease, &error))?;
        self.miss(missing).await?;
        self.put(segment).await;
        let counters = &self.subscription.counters;
        counters.add(count.into(), len);
        // Else one of the two clocks is wrong.
        if sent <= now && now.since(sent) < DELAY_MAX {
            counters.delayed(now.since(sent), count.into());
        }
        Ok(())
    }

    /// Does as a marker says, which speaks of the messages from `first` on.
    async fn heed(
        &mut self,
        first: u64,
        marker: Marker,
        progress: &mut Progress,
        lease: &Lease,
    ) -> Result<(), End> {
        let (end, is_live) = match marker {
            Marker::Until { end, is_live } => (end, is_live),
            Marker::Life {
                place,
                missing,
                schema,
                description,
            } => {
                let description = description.unwrap_or_default();
                let described = description.len() * SCHEMA_COST;
                let is_opaque = description.is_empty() && self.subscribe.schema == Json::schema();
                let writer = if schema == self.subscribe.schema || is_opaque {
                    None
                } else {
                    let writer = Schema::from_bytes(&description);
                    Some(writer.map_err(|error| violation(lease, &error))?)
                };
                self.miss(missing).await?;
                *progress = Progress::new(place.next);
                self.enter(place, writer, described).await;
                return Ok(());
            }
            Marker::State { part, is_last } => {
                self.state.extend_from_slice(&part);
                if self.state.len() > STATE_LEN_MAX {
                    return Err(violation(lease, &"a state is longer than may be"));
                }
                if is_last {
                    *self.subscription.state() = Some(self.state.split().freeze());
                    self.put(Segment::empty(first)).await;
                }
                return Ok(());
            }
        };
        let missing = progress
            .pass_over(first, end)
            .map_err(|error| violation(lease, &error))?;
        self.miss(missing).await?;
        self.put(Segment::empty(end)).await;
        if is_live {
            self.tell(Event::Live(self.subscription.attempt)).await;
        }
        Ok(())
    }

    /// Goes on with messages that were sent in another life of the producer, which `writer` describes if they are not of the consumer's type.
    async fn enter(&mut self, place: Place, writer: Option<Schema>, described: usize) {
        let attempt = self.subscription.attempt;
        let there = self.subscription.in_life(place.instance, writer, described);
        self.subscription = Arc::new(there);
        self.inbox.enter(attempt, place);
        self.put(Segment::empty(place.next)).await;
        self.tell(Event::Entered { attempt, place }).await;
    }

    /// Tells that messages are missing. A state that lacks some is wrong: another one is asked for then.
    async fn miss(&self, messages: u64) -> Result<(), End> {
        if messages > 0 {
            let attempt = self.subscription.attempt;
            self.tell(Event::Missing { attempt, messages }).await;
            if matches!(self.beginning, Beginning::State(_)) {
                return Err(End::Code(CloseCode::STREAM_TOO_SLOW));
            }
        }
        Ok(())
    }

    /// Puts a segment into the inbox, once there is room.
    async fn put(&self, mut segment: Segment) {
        if self.inbox.bytes() + segment.len() > IN_PACKETS_MAX {
            segment.gather();
        }
        let from = self.subscription.clone();
        let mut delivery = Some(Delivery { segment, from });
        let attempt = self.subscription.attempt;
        poll_fn(|cx| self.inbox.poll_push(cx, attempt, &mut delivery)).await;
    }

    /// Asks for the subscription, and waits where the producer says so.
    async fn ask(&self, lease: &Lease) -> Result<(Halves, Place), End> {
        let asked = self
            .tasks
            .timeout(REPLY_TIMEOUT, "reply to a subscription", self.open(lease));
        let Some(asked) = asked.await else {
            return Err(StreamError::Reset(CloseCode::TIMED_OUT).into());
        };
        let (mut halves, mut reply) = asked?;
        if let Reply::Described(schema) = &reply {
            self.judge(schema, &mut halves, lease).await?;
            reply = reply_of(&mut halves.frames, lease).await?;
        }
        if let Reply::Waiting { max } = reply {
            let attempt = self.subscription.attempt;
            self.tell(Event::Waiting { attempt, max }).await;
            reply = reply_of(&mut halves.frames, lease).await?;
        }
        match reply {
            Reply::Accepted(accepted) => Ok((halves, accepted)),
            Reply::Refused(refusal) => Err(End::Refused(refusal)),
            Reply::Waiting { .. } | Reply::Described(_) => {
                Err(violation(lease, &"a producer says the same twice"))
            }
        }
    }

    /// Says whether messages of this schema can be read. Where they cannot, another reply comes only when the producer ends, or
    /// knows enough consumers of that kind.
    async fn judge(&self, schema: &[u8], halves: &mut Halves, lease: &Lease) -> Result<(), End> {
        let writer = Schema::from_bytes(schema).map_err(|error| violation(lease, &error))?;
        let Compatibility {
            is_readable,
            differences,
        } = (self.fit)(&writer);
        let difference = differences.into_iter().next().map(Difference::shortened);
        // A state of some of the messages alone would be a wrong one.
        let is_whole = difference.is_none() || !matches!(self.beginning, Beginning::State(_));
        let is_readable = is_readable && is_whole;
        let attempt = self.subscription.attempt;
        let stream = self.subscribe.stream.label();
        let peer = self.subscription.peer.short();
        let turned = difference.clone().map(Difference::reversed);
        let verdict = match (is_readable, turned) {
            (false, Some(difference)) => Verdict::Unreadable(difference),
            (_, turned) => Verdict::Readable(turned),
        };
        // It is there before the first message.
        let _ = self.subscription.writer.set(writer);
        let mut frame = BytesMut::new();
        encode_frame(&verdict, HANDSHAKE_LEN_MAX, &mut frame).map_err(LinkError::from)?;
        write_all(&mut halves.send, &mut frame.freeze()).await?;
        let Some(difference) = difference else {
            return Ok(());
        };
        if is_readable {
            warn_limited!(
                self.tasks,
                %stream,
                %peer,
                %difference,
                "cannot decode some messages of a producer"
            );
            self.tell(Event::Differs {
                attempt,
                difference,
            })
            .await;
        } else {
            warn_limited!(
                self.tasks,
                %stream,
                %peer,
                %difference,
                "producer has an incompatible schema"
            );
            self.tell(Event::Unreadable {
                attempt,
                difference,
            })
            .await;
        }
        Ok(())
    }

    /// Asks, and gives the first reply.
    async fn open(&self, lease: &Lease) -> Result<(Halves, Reply), End> {
        let stream = lease.connection().open().await?;
        let (mut send, recv): (Box<dyn SendStream>, Box<dyn RecvStream>) = stream;
        let mut frame = BytesMut::new();
        let asked = SubscribeFrom {
            subscribe: self.subscribe.clone(),
            beginning: self.beginning,
            tickets: self.tickets,
        };
        encode_frame(&asked, HANDSHAKE_LEN_MAX, &mut frame).map_err(LinkError::from)?;
        write_all(&mut send, &mut frame.freeze()).await?;
        let mut frames = FrameReader::new(recv, FRAME_LEN_MAX);
        let reply = reply_of(&mut frames, lease).await?;
        Ok((Halves { send, frames }, reply))
    }

    async fn tell(&self, event: Event) {
        // Fails only where the consumer has ended.
        let _ = self.events.send(event).await;
    }
}

async fn reply_of(frames: &mut FrameReader, lease: &Lease) -> Result<Reply, End> {
    let Some(reply) = checked(frames.next().await, lease)? else {
        return Err(StreamError::Reset(CloseCode::CANCELLED).into());
    };
    decode(&reply).map_err(|error| violation(lease, &error))
}

fn checked<T>(frame: Result<T, FrameReadError>, lease: &Lease) -> Result<T, End> {
    match frame {
        Ok(frame) => Ok(frame),
        Err(FrameReadError::Stream(error)) => Err(error.into()),
        Err(FrameReadError::Frame(error)) => {
            let error = LinkError::from(error);
            lease.report_violation(&error);
            Err(error.into())
        }
        Err(FrameReadError::Truncated) => {
            lease.report_violation(&LinkError::Truncated);
            Err(LinkError::Truncated.into())
        }
    }
}

/// A producer that breaks the protocol loses its connection, and is told why.
fn violation(lease: &Lease, error: &impl std::fmt::Display) -> End {
    let error = LinkError::Violation(error.to_string());
    lease.report_violation(&error);
    error.into()
}
