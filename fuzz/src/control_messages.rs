//! Decodes admin commands, inspection reports, calls, remote reads, relay messages and relay
//! packets on a small stack. The first byte of the input selects the decoder.

use std::net::SocketAddr;

use smalti_base::text::escape;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::decode;
use smalti_core::admin::FunctionReport;
use smalti_core::admin::GroupReport;
use smalti_core::admin::StreamReport;
use smalti_core::internal::BackupError;
use smalti_core::testing::{ADMIN, CLIENT, GATEWAY, INSPECTION, RELAY, Transcoder, transcode};
use smalti_discovery::paths::{HEADER_LEN, PacketAction, PathTable, RelayedPath, is_synthetic};
use smalti_messaging::functions::{Message, Response};

use crate::script::Script;
use crate::{Body, Seed, small_stack};

/// The name, the transcoder and the further checks of each kind of message.
const MESSAGES: [(&str, Transcoder, Body); 6] = [
    ("admin", ADMIN, admin),
    ("inspection", INSPECTION, inspection),
    ("call", transcode::<Message>, call),
    ("relay", RELAY, |_| {}),
    ("client", CLIENT, |_| {}),
    ("gateway", GATEWAY, |_| {}),
];

/// Runs the target on one input.
///
/// # Panics
/// Panics if a decoder violates one of its guarantees.
pub fn run(input: &[u8]) {
    small_stack::run(select, input);
}

fn select(input: &[u8]) {
    let mut script = Script::new(input);
    let Some((_, transcode, check)) = MESSAGES.get(script.below(MESSAGES.len() + 1)) else {
        return relay_packets(script);
    };
    if let Some(encoded) = transcode(script.rest()) {
        assert_eq!(transcode(&encoded).as_ref(), Some(&encoded));
        check(&encoded);
    }
}

fn assert_printable(text: &str) {
    assert_eq!(text, escape(text));
}

fn assert_one_line(text: &impl ToString) {
    assert!(!text.to_string().contains(char::is_control));
}

fn admin(message: &[u8]) {
    // Skip the two enum tags, of the message and of its result, that precede an encoded error.
    if let Some(Ok(error)) = message.get(2..).map(decode::<BackupError>) {
        assert_one_line(&error);
    }
}

fn inspection(message: &[u8]) {
    let report = &message[1..];
    if let Ok(group) = decode::<GroupReport>(report) {
        assert_one_line(&group.name);
        group.unavailable.iter().for_each(assert_one_line);
        group.conflict.iter().for_each(assert_one_line);
    }
    if let Ok(stream) = decode::<StreamReport>(report) {
        assert_one_line(&stream.name);
    }
    if let Ok(function) = decode::<FunctionReport>(report) {
        assert_one_line(&function.name);
    }
}

fn call(message: &[u8]) {
    let message = decode(message).expect("the message was decoded before");
    let (Message::Response(response) | Message::Answer { response, .. }) = message else {
        return;
    };
    match response {
        Response::Unencodable(reason) => assert_printable(&reason),
        Response::Refused(refusal) => assert_one_line(&refusal),
        _ => {}
    }
}

/// Drives the path table of a node that is both a relay and the end of a relayed path. A second
/// table acts as the peer, so that the script can obtain probes with a valid proof.
fn relay_packets(mut script: Script<'_>) {
    let address = |script: &mut Script<'_>| SocketAddr::from(([10, 0, 0, script.byte() % 4], 7));
    let mut tables = [PathTable::default(), PathTable::default()];
    let mut now = Instant::ZERO;
    let mut in_flight = Vec::new();
    let mut ends = Vec::new();
    while !script.is_empty() {
        let action = script.byte();
        let table = &mut tables[usize::from(action & 1)];
        let packet = match (action >> 1) % 6 {
            0 => {
                let path = RelayedPath {
                    relay: address(&mut script),
                    to_peer: script.byte().into(),
                    from_peer: script.byte().into(),
                    secret: [1; 32],
                    candidates: vec![address(&mut script)],
                };
                let forged = table.open(now, path);
                assert!(table.send(now, &forged).is_some());
                continue;
            }
            1 => {
                let routes = [script.byte().into(), script.byte().into()];
                let both = [address(&mut script), address(&mut script)];
                table.relay(now, routes, both);
                ends.extend(both);
                continue;
            }
            2 => {
                let from = address(&mut script);
                let to = address(&mut script);
                table.moved(from, to);
                ends.push(to);
                continue;
            }
            3 => {
                now += Duration::from_millis(300) * script.byte().into();
                in_flight = table.due(now, || 1);
                assert!(table.next_due(now) > now);
                continue;
            }
            4 => match in_flight.pop() {
                Some((_, packet, len)) => packet[..len].to_vec(),
                None => continue,
            },
            _ => script.bytes().to_vec(),
        };
        let from = address(&mut script);
        let before = in_flight.len();
        let _ = table.knows(&packet);
        match table.take(now, from, &packet, None, || 1, &mut in_flight) {
            PacketAction::Quic(peer) => assert!(is_synthetic(&peer) && packet.len() > HEADER_LEN),
            PacketAction::Forward(to, _) => assert!(ends.contains(&to)),
            PacketAction::Done => {}
        }
        // Replies go only to the sender, so that a packet cannot direct traffic at a third party.
        let replies = &in_flight[before..];
        assert!(replies.len() <= 2 && replies.iter().all(|(to, ..)| *to == from));
    }
}

/// Returns a message of every variant, and a script for relay packets.
///
/// # Panics
/// Panics if a seed cannot be encoded.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let mut seeds = Vec::new();
    // Find the variants by decoding instead of listing them, so that the seeds stay complete when
    // the private message enums change.
    for (choice, (name, transcode, _)) in (0..).zip(MESSAGES) {
        for (variant, filler) in (0..16).flat_map(|variant| [(variant, 0), (variant, 1)]) {
            let padded = |len| [vec![variant], vec![filler; len]].concat();
            if let Some(message) = (0..512).map(padded).find(|it| transcode(it).is_some()) {
                let input = [vec![choice], message].concat();
                seeds.push((format!("{name}-{variant}-{filler}"), input));
            }
        }
    }
    let packets = [
        &[MESSAGES.len() as u8][..],
        // Both ends open a path, and exchange probes and answers.
        &[0, 0, 1, 2, 2, 1, 0, 2, 1, 1, 6, 0, 9, 1, 8, 2, 8, 2],
        // A data packet arrives, and another one is relayed.
        &[10, 9, 0x20, 0, 0, 0, 0, 0, 0, 2, 7, 0],
        &[2, 5, 6, 1, 2, 10, 9, 0x20, 0, 0, 0, 0, 0, 0, 5, 7, 1],
    ];
    seeds.push(("relay-packets".to_owned(), packets.concat()));
    seeds
}
