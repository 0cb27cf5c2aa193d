//! Feeds arbitrary bytes to the decoders that handle network input.
//!
//! No decoder may panic, and every decoded value must survive a round trip. The first byte of the
//! input selects the decoder, which decodes the rest.

use std::fmt::Debug;
use std::str::FromStr;
use std::sync::LazyLock;

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::id::{
    Digest, GroupId, Incarnation, NetworkId, PeerId, SecretKey, StreamId, Tag, UniqueId,
};
use smalti_base::time::WallTime;
use smalti_base::wire::{
    ChannelBinding, FRAME_HEADER_LEN, FrameBuffer, FrameError, Hello, NetworkSecret, PeerAddr,
    append_frame, decode, encode,
};
use smalti_consensus as consensus;
use smalti_consensus::clients::{ClientOpening, ClientRequest, KeyFilter, LinkNumber, Service};
use smalti_consensus::entries::{
    Batch, CommandsBuilder, Entry, Genesis, Payload, Rules, SessionId,
};
use smalti_consensus::event_log::{EventBatch, EventPosition, EventStart};
use smalti_consensus::events::{EventFollower, EventReply, FollowStep};
use smalti_consensus::ids::{Generation, Index, Member, Run, Sequence, Term};
use smalti_consensus::keys::{OperatorKeys, OperatorProof, ProofProtocol, ProofScope};
use smalti_consensus::messages::Envelope;
use smalti_discovery::{
    Aged, Catalog, EntryId, Fingerprint, Message, PeerEntry, Priority, SignedPeerEntry, StreamInfo,
    SyncMessage, VerifiedEntry,
};
use smalti_messaging::datum::Raw;
use smalti_messaging::streams::criteria::CriteriaIndex;
use smalti_messaging::streams::segment::{
    DatumTooLarge, Header, Progress, Segment, SegmentWriter, marker, parse_marker,
};
use smalti_messaging::streams::sharing::{self, ChannelId};
use smalti_messaging::streams::slow_consumers::ReadState;
use smalti_messaging::streams::{
    ConsumerNumber, Criteria, Marker, ProducerPosition, Reply, StartAt, Subscribe, SubscribeFrom,
    SubscriptionRefusal,
};

use crate::script::Script;
use crate::{Body, Seed};

/// The decoders, indexed by the first byte of the input.
const DECODERS: [(&str, Body); 12] = [
    ("frames", frames),
    ("hello", hello),
    ("message", message),
    ("sync-message", sync_message),
    ("entry", entry),
    ("text", text),
    ("subscribe", subscribe),
    ("reply", reply),
    ("segment", segment),
    ("envelope", envelope),
    ("event-request", event_request),
    ("event-replies", event_replies),
];

/// Runs the target on one input.
///
/// # Panics
/// Panics if a decoder violates one of its guarantees.
pub fn run(input: &[u8]) {
    let mut script = Script::new(input);
    let (_, decoder) = DECODERS[script.below(DECODERS.len())];
    decoder(script.rest());
}

/// Decodes a value, and checks that encoding and decoding it again returns the same value.
fn round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) -> Option<T> {
    let value: T = decode(bytes).ok()?;
    let encoded = encode(&value).expect("a decoded value can be encoded");
    assert_eq!(decode::<T>(&encoded).as_ref(), Ok(&value));
    Some(value)
}

/// Parses a value, and checks that formatting and parsing it again returns the same value.
fn round_trip_text<T: FromStr + ToString + PartialEq + Debug>(text: &str) {
    if let Ok(value) = text.parse::<T>() {
        let shown = value.to_string();
        assert_eq!(shown.parse::<T>().ok(), Some(value), "from {shown:?}");
    }
}

/// Checks that framing does not depend on how the bytes are chunked, and that the frames reproduce
/// the input.
fn frames(input: &[u8]) {
    let mut script = Script::new(input);
    let len_max = 1 << script.below(8);
    let chunk_len_max = 1 + script.below(16);
    let stream = Bytes::copy_from_slice(script.rest());
    let mut whole = FrameBuffer::new(len_max);
    whole.push(stream.clone());
    let (expected, end) = drain(&mut whole);

    let mut chunked = FrameBuffer::new(len_max);
    let mut frames = Vec::new();
    let mut chunked_end = Ok(());
    let mut left = stream.clone();
    while !left.is_empty() && chunked_end.is_ok() {
        // The chunk lengths are derived from the stream's bytes, so that they consume no input.
        let len = 1 + usize::from(left[0]) % chunk_len_max;
        chunked.push(left.split_to(len.min(left.len())));
        let (more, now) = drain(&mut chunked);
        frames.extend(more);
        chunked_end = now;
    }
    assert_eq!((&frames, &chunked_end), (&expected, &end));

    let mut encoded = BytesMut::new();
    for frame in &frames {
        append_frame(frame, len_max, &mut encoded).expect("the frame is within the limit");
    }
    assert!(stream.starts_with(&encoded));
    if end.is_ok() {
        assert_eq!(whole.is_empty(), encoded.len() == stream.len());
    }
}

fn drain(buffer: &mut FrameBuffer) -> (Vec<Bytes>, Result<(), FrameError>) {
    let mut frames = Vec::new();
    loop {
        match buffer.next_frame() {
            Ok(Some(frame)) => frames.push(frame),
            Ok(None) => return (frames, Ok(())),
            Err(error) => return (frames, Err(error)),
        }
    }
}

fn hello(input: &[u8]) {
    let Some(hello) = round_trip::<Hello>(input) else {
        return;
    };
    let open = hello.verify(&BINDING, NETWORK, &[]);
    let closed = hello.verify(&BINDING, NETWORK, std::slice::from_ref(&SECRET));
    assert!(
        open.is_err() || closed.is_err(),
        "a hello is valid for both an open and a closed network"
    );
}

fn message(input: &[u8]) {
    round_trip::<Message<SignedPeerEntry>>(input);
    let catalog = Catalog::default();
    if let Ok(message) = Message::decode(input, &catalog) {
        let decoded = Message::decode(&message.encode(), &catalog);
        assert_eq!(decoded, Ok(message));
    }
}

fn sync_message(input: &[u8]) {
    round_trip::<SyncMessage<SignedPeerEntry>>(input);
    let catalog = Catalog::default();
    if let Ok(message) = SyncMessage::decode(input, &catalog) {
        let decoded = SyncMessage::decode(&message.encode(), &catalog);
        assert_eq!(decoded, Ok(message));
    }
}

fn entry(input: &[u8]) {
    round_trip::<PeerEntry>(input);
    let Some(signed) = round_trip::<SignedPeerEntry>(input) else {
        return;
    };
    if let Ok(verified) = signed.verify() {
        assert_eq!(verified.signed(), &signed);
        assert_eq!(signed.verify_with(&Catalog::default()), Ok(verified));
    }
}

/// Decodes a subscription and evaluates its criteria, as a producer does.
fn subscribe(input: &[u8]) {
    round_trip::<sharing::Request>(input);
    let Some(subscribe) = round_trip::<Subscribe>(input) else {
        return;
    };
    if let Some(criteria) = subscribe.criteria {
        let mut index = CriteriaIndex::default();
        index.insert(criteria.clone().into(), || ());
        let mut matching = Vec::new();
        let message = (7, "text".to_owned(), [Some(true), None], 0.5);
        index.select(&message, &mut matching);
        assert_eq!(matching.len(), usize::from(criteria.selects(&message)));
        index.select(&Raw::from(input.to_vec()), &mut matching);
        assert_eq!(
            matching.len(),
            usize::from(criteria.matches(&Raw::from(input.to_vec())))
        );
    }
}

fn reply(input: &[u8]) {
    round_trip::<Reply>(input);
}

/// Decodes a message between group members, and iterates over its commands as a replica does.
fn envelope(input: &[u8]) {
    let Some(envelope) = round_trip::<Envelope>(input) else {
        return;
    };
    let batches = match envelope.message {
        consensus::messages::Message::Forward { batches } => batches,
        consensus::messages::Message::Append(consensus::messages::Append { entries, .. })
        | consensus::messages::Message::Fetched { entries, .. } => {
            let payloads = entries.into_iter().map(|entry| entry.payload);
            let batches = payloads.filter_map(|payload| match payload {
                Payload::Commands(batch) => Some(batch),
                _ => None,
            });
            batches.collect()
        }
        _ => return,
    };
    for batch in batches {
        let count = batch.commands.count() as usize;
        let read = batch.commands.iter().count();
        assert!(read <= count);
        assert!(read == count || !batch.commands.is_well_formed());
        assert!(batch.last() >= batch.first || batch.commands.is_empty());
    }
}

fn event_request(input: &[u8]) {
    round_trip::<KeyFilter>(input);
    let transcode = |bytes: &[u8]| encode(&decode::<ClientOpening>(bytes).ok()?).ok();
    if let Some(encoded) = transcode(input) {
        assert_eq!(transcode(&encoded).as_ref(), Some(&encoded));
    }
}

/// Checks that no sequence of replies makes a consumer repeat events or skip them silently.
fn event_replies(input: &[u8]) {
    let mut follower = EventFollower::new(EventStart::Oldest);
    let mut next = None;
    for reply in decode::<Vec<EventReply>>(input).unwrap_or_default() {
        match follower.handle(reply) {
            Ok(FollowStep::Started(position)) => {
                assert_eq!(*next.get_or_insert(position.next), position.next);
            }
            Ok(FollowStep::Missed(count, position)) => {
                assert_eq!(next.replace(position.next), Some(position.next - count));
            }
            Ok(FollowStep::Events(events)) => {
                assert_eq!(next.replace(events.end()), Some(events.first));
                let header = Header {
                    first: events.first,
                    count: events.count,
                    at: events.time.wall,
                };
                // A consumer panics if accepted events do not form a segment.
                assert!(Segment::from_parts(header, &events.bytes).is_ok());
            }
            Ok(FollowStep::Filtered(events)) => {
                assert_eq!(next.replace(events.end.next), Some(events.first));
                let mut unseen = events.first..events.end.next;
                for event in events.selected {
                    assert!(unseen.contains(&event.offset));
                    unseen.start = event.offset + 1;
                }
            }
            Ok(FollowStep::Live | FollowStep::Idle) => {}
            Err(_) => follower.ended(),
        }
    }
}

/// Checks that a segment has a canonical encoding: rewriting its messages reproduces the input.
fn segment(input: &[u8]) {
    selected_segment(input);
    if let Ok(Some((first, parsed))) = parse_marker(input) {
        let written = marker(first, &parsed);
        assert_eq!(
            parse_marker(&written[FRAME_HEADER_LEN..]),
            Ok(Some((first, parsed)))
        );
    }
    let Ok(segment) = Segment::parse(Bytes::copy_from_slice(input)) else {
        return;
    };
    let first = segment.next_sequence();
    let count = segment.left();
    let mut written = BytesMut::new();
    let mut writer = SegmentWriter::begin(&mut written, first, segment.at());
    let mut left = segment;
    let mut position = Progress::new(first);
    while let Some((sequence, message)) = left.take() {
        assert_eq!(position.advance(sequence, 1), Ok(0), "a message is missing");
        let pushed: Result<(), DatumTooLarge> = writer.push(&mut written, |out| {
            out.extend_from_slice(&message);
            Ok(())
        });
        assert_eq!(pushed, Ok(()));
    }
    assert!(left.is_empty());
    assert_eq!(writer.count(), count);
    writer.seal(&mut written);
    assert_eq!(&written[FRAME_HEADER_LEN..], input);
}

/// Checks the canonical encoding of a filtered segment, which skips messages.
fn selected_segment(input: &[u8]) {
    let Ok(mut left) = Segment::parse_selected(Bytes::copy_from_slice(input)) else {
        return;
    };
    let first = left.first();
    let end = left.end();
    let mut position = Progress::new(first);
    assert_eq!(position.advance_over(&left), Ok(0), "nothing is missing");
    assert_eq!(position.next(), end);
    let mut written = BytesMut::new();
    let mut writer = SegmentWriter::begin_selected(&mut written, first, left.at());
    while let Some((sequence, message)) = left.take() {
        let pushed: Result<(), DatumTooLarge> = writer.push_at(&mut written, sequence, |out| {
            out.extend_from_slice(&message);
            Ok(())
        });
        assert_eq!(pushed, Ok(()));
    }
    assert_eq!(writer.next(), end);
    writer.seal(&mut written);
    assert_eq!(&written[FRAME_HEADER_LEN..], input);
}

fn text(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    round_trip_text::<PeerAddr>(&text);
    round_trip_text::<PeerId>(&text);
    round_trip_text::<StreamId>(&text);
    round_trip_text::<Digest>(&text);
}

const NETWORK: NetworkId = NetworkId::named("fuzz");

const BINDING: ChannelBinding = ChannelBinding {
    local: PeerId::from_bytes([1; 32]),
    peer: PeerId::from_bytes([2; 32]),
    exporter: [7; 32],
};

static SECRET: LazyLock<NetworkSecret> = LazyLock::new(|| NetworkSecret::new("secret", NETWORK));

/// Returns valid messages for each decoder.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let mut seeds = Vec::new();
    let mut add = |name: &str, bytes: &[u8]| {
        let kind = |(decoder, _): &(&str, Body)| name.starts_with(decoder);
        let selector = DECODERS.iter().position(kind).expect("a decoder's name");
        let mut input = vec![selector as u8];
        input.extend_from_slice(bytes);
        seeds.push((name.to_owned(), input));
    };

    let key = SecretKey::from("fuzz peer");
    let address = PeerAddr::new(
        key.peer_id(),
        ["10.0.0.1:4433", "[2001:db8::1]:4433"].map(|text| text.parse().expect("an address")),
    );
    let stream = StreamInfo {
        schema: Digest::of("seed", &[]),
    };
    let content = PeerEntry::new(NETWORK, address.clone())
        .with_tags(["matcher", "eu"].map(Tag::from))
        .with_stream(StreamId::from("orders"), stream);
    let verified =
        VerifiedEntry::sign(content.clone(), &key).expect("the entry is within the limits");

    let mut wire = BytesMut::new();
    for message in [&b"first"[..], b"", b"second"] {
        append_frame(message, 16, &mut wire).expect("the message is short");
    }
    let mut framed = vec![4, 4];
    framed.extend_from_slice(&wire);
    add("frames-three", &framed);
    add("frames-too-long", &[2, 0, 0xff, 0xff, 0xff, 0xff]);

    for (name, secret) in [("hello-open", None), ("hello-closed", Some(&*SECRET))] {
        let incarnation = Incarnation::from_bytes([3; 16]);
        let hello = Hello::new(&BINDING.reversed(), NETWORK, secret, incarnation);
        add(name, &encode(&hello).expect("a hello can be encoded"));
    }

    for (name, message) in messages(&address, &verified) {
        add(&format!("message-{name}"), &message.encode());
    }
    for (i, message) in crate::catalog_merge::session().iter().enumerate() {
        add(&format!("sync-message-{i}"), &message.encode());
    }
    add(
        "entry-signed",
        &encode(&verified).expect("the entry can be encoded"),
    );
    add(
        "entry-content",
        &encode(&content).expect("the entry can be encoded"),
    );
    add("text-address", address.to_string().as_bytes());

    let subscribe = Subscribe {
        stream: StreamId::from("orders"),
        schema: stream.schema,
        consumer: ConsumerNumber(1),
        criteria: None,
        is_best_effort: false,
    };
    add(
        "subscribe",
        &encode(&subscribe).expect("the message can be encoded"),
    );
    let urgent = Criteria::field("tags").is("urgent") | Criteria::field("2.price").above(1.5);
    let selective = Subscribe {
        criteria: Some(urgent & !Criteria::field("1").starts_with("old")),
        ..subscribe
    };
    add(
        "subscribe-criteria",
        &encode(&selective).expect("the message can be encoded"),
    );
    let position = ProducerPosition {
        instance: UniqueId::from("life"),
        next: 7,
    };
    let from = SubscribeFrom {
        subscribe: selective,
        start_at: StartAt::At(position),
        tickets: None,
    };
    let open = sharing::Request::Open(ChannelId(3), Box::new(from));
    add(
        "subscribe-from",
        &encode(&open).expect("the message can be encoded"),
    );
    let report = sharing::Request::Report(ChannelId(3), ReadState::Stopped);
    add(
        "subscribe-report",
        &encode(&report).expect("the message can be encoded"),
    );
    let until = Marker::Until {
        end: 9,
        is_live: true,
    };
    add("segment-marker", &marker(7, &until)[FRAME_HEADER_LEN..]);
    let recipients = Marker::Recipients([ChannelId(3), ChannelId(300)].into());
    add(
        "segment-recipients",
        &marker(0, &recipients)[FRAME_HEADER_LEN..],
    );
    for (name, reply) in replies() {
        add(name, &encode(&reply).expect("the reply can be encoded"));
    }
    let mut frame = BytesMut::new();
    let mut writer = SegmentWriter::begin(&mut frame, 7, WallTime::from_micros(1));
    for message in [&b"first"[..], b"", b"third"] {
        let pushed: Result<(), DatumTooLarge> = writer.push(&mut frame, |out| {
            out.extend_from_slice(message);
            Ok(())
        });
        pushed.expect("the message is short");
    }
    writer.seal(&mut frame);
    add("segment", &frame[FRAME_HEADER_LEN..]);
    let mut frame = BytesMut::new();
    let mut writer = SegmentWriter::begin_selected(&mut frame, 7, WallTime::from_micros(1));
    for (sequence, message) in [(9, &b"first"[..]), (10, b""), (1 << 40, b"third")] {
        let pushed: Result<(), DatumTooLarge> = writer.push_at(&mut frame, sequence, |out| {
            out.extend_from_slice(message);
            Ok(())
        });
        pushed.expect("the message is short");
    }
    writer.seal(&mut frame);
    add("segment-selected", &frame[FRAME_HEADER_LEN..]);
    for (name, message) in envelopes(key.peer_id()) {
        let envelope = Envelope {
            from: Incarnation::from_bytes([3; 16]),
            run: Run { boot: 1, id: 2 },
            to: Some(Incarnation::from_bytes([4; 16])),
            generation: Some(Generation(Digest::of("seed", &[]))),
            message,
        };
        let encoded = encode(&envelope).expect("the envelope can be encoded");
        add(&format!("envelope-{name}"), &encoded);
    }
    let (request, replies) = event_messages();
    add(
        "event-request",
        &encode(&request).expect("the request can be encoded"),
    );
    add(
        "event-replies",
        &encode(&replies).expect("the replies can be encoded"),
    );
    seeds
}

fn event_messages() -> (ClientOpening, Vec<EventReply>) {
    let at = |next| EventPosition {
        next,
        ..EventPosition::default()
    };
    let group = GroupId::named("fuzz");
    let scope = ProofScope {
        kind: ProofProtocol::Client,
        group,
        binding: BINDING,
    };
    let request = ClientRequest {
        group,
        proof: OperatorProof::new(&scope, &OperatorKeys::default()),
        service: Service::Events(EventStart::At(at(3)), None),
    };
    let request = ClientOpening::Request(LinkNumber(0), Box::new(request));
    let replies = vec![
        EventReply::Started(at(3)),
        EventReply::Trimmed(at(7)),
        EventReply::Events(EventBatch {
            first: 7,
            count: 2,
            epoch: at(7).epoch,
            index: Index(3),
            time: consensus::ids::LogTime::default(),
            digests: consensus::event_log::BatchDigests::default(),
            bytes: Bytes::from_static(b"\x03\0\0\0one\0\0\0\0"),
        }),
        EventReply::Filtered(consensus::events::FilteredEvents {
            first: 9,
            end: at(12),
            before: consensus::event_log::EventDigest::default(),
            after: consensus::event_log::EventDigest::default(),
            selected: vec![consensus::events::SelectedEvent {
                offset: 10,
                time: consensus::ids::LogTime::default().wall,
                message: Bytes::from_static(b"two"),
            }],
        }),
        EventReply::Live,
    ];
    (request, replies)
}

fn envelopes(peer: PeerId) -> Vec<(&'static str, consensus::messages::Message)> {
    let member = Member {
        peer,
        incarnation: Incarnation::from_bytes([4; 16]),
    };
    let position = consensus::ids::Position {
        term: Term(2),
        index: Index(3),
    };
    let mut commands = CommandsBuilder::default();
    commands.push(b"one");
    commands.push_cancelled();
    let batch = Batch {
        session: SessionId(Index(2)),
        first: Sequence(1),
        acked_through: Sequence::ZERO,
        time: smalti_consensus::ids::LogTime::default(),
        commands: commands.take(),
    };
    let entry = Entry {
        term: Term(2),
        index: Index(4),
        payload: Payload::Commands(batch.clone()),
    };
    let genesis = Genesis {
        retention: smalti_consensus::entries::Retention::default(),
        rules: Rules::default(),
        group: GroupId::named("fuzz"),
        nonce: [7; 32],
        creator: member,
        epoch: 0,
        created_at: WallTime::default(),
        parent: None,
    };
    vec![
        (
            "append",
            consensus::messages::Message::Append(consensus::messages::Append {
                term: Term(2),
                previous: position,
                entries: vec![entry],
                commit: Index(3),
                first_retained: Index(1),
                round: 9,
                can_wait: false,
            }),
        ),
        (
            "forward",
            consensus::messages::Message::Forward {
                batches: vec![batch],
            },
        ),
        (
            "genesis",
            consensus::messages::Message::Fetched {
                first: Index(1),
                entries: vec![Entry {
                    term: Term(1),
                    index: Index(1),
                    payload: Payload::Genesis(Box::new(genesis)),
                }],
                commit: Index(1),
            },
        ),
        (
            "merge",
            consensus::messages::Message::Merge(consensus::messages::Merge::Summary {
                round: 3,
                summary: Box::new(consensus::entries::Summary::empty(Generation(Digest::of(
                    "fuzz",
                    &[b"other"],
                )))),
            }),
        ),
        (
            "chunk",
            consensus::messages::Message::Chunk {
                position,
                number: 0,
                bytes: Some(Bytes::from_static(b"state")),
            },
        ),
    ]
}

fn replies() -> Vec<(&'static str, Reply)> {
    let accepted = ProducerPosition {
        instance: UniqueId::from("life"),
        next: 7,
    };
    let differs = SubscriptionRefusal::IncompatibleSchema;
    vec![
        (
            "reply-accepted",
            Reply::Accepted(
                accepted,
                Digest::of("seed", &[]),
                std::time::Duration::from_secs(1),
            ),
        ),
        ("reply-waiting", Reply::Waiting { max: 16 }),
        (
            "reply-unknown",
            Reply::Refused(SubscriptionRefusal::UnknownStream),
        ),
        ("reply-schema", Reply::Refused(differs)),
        (
            "reply-capacity",
            Reply::Refused(SubscriptionRefusal::NoCapacity { max: 16 }),
        ),
    ]
}

fn messages(address: &PeerAddr, entry: &VerifiedEntry) -> Vec<(&'static str, Message)> {
    let peers = vec![address.clone()];
    let path = vec![address.id];
    let id = EntryId {
        peer: address.id,
        version: entry.version(),
    };
    let record = Aged {
        entry: entry.clone(),
        age_ms: 1_500,
    };
    vec![
        (
            "neighbor",
            Message::Neighbor {
                priority: Priority::Join,
                sender: address.clone(),
            },
        ),
        (
            "neighbor-reply",
            Message::NeighborReply {
                accepted: true,
                summary: Fingerprint::default(),
            },
        ),
        ("disconnect", Message::Disconnect),
        (
            "forward-join",
            Message::ForwardJoin {
                peer: address.clone(),
                ttl: 3,
            },
        ),
        (
            "shuffle",
            Message::Shuffle {
                path: path.clone(),
                ttl: 3,
                peers: peers.clone(),
            },
        ),
        ("shuffle-reply", Message::ShuffleReply { path, peers }),
        (
            "gossip",
            Message::Gossip {
                records: vec![record],
            },
        ),
        ("i-have", Message::IHave { entries: vec![id] }),
        (
            "graft",
            Message::Graft {
                peers: vec![address.id],
            },
        ),
        ("prune", Message::Prune),
    ]
}
