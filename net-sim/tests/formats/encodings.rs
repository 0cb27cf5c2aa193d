//! The fixtures of single messages and records.
//!
//! Each line of a file has a name, the bytes in hexadecimal and a description, separated by tabs.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use bytes::BytesMut;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Incarnation, NetworkId, SecretKey, Tag};
use smalti_base::time::{Instant, WallTime};
use smalti_base::wire::{self, ChannelBinding, Hello, NetworkSecret, PeerAddr};
use smalti_consensus::keys::{
    GroupKey, MemberProof, OperatorKeys, OperatorProof, ProofProtocol, ProofScope, WriteAccess,
    WriteKey,
};
use smalti_consensus::testing::{Format, FormatVisitor};
use smalti_core::testing::{transcode, visit_formats};
use smalti_discovery::paths::{PathTable, RelayedPath};
use smalti_discovery::{PeerEntry, VerifiedEntry};
use smalti_messaging::streams::Marker;
use smalti_messaging::streams::segment::{DatumTooLarge, SegmentWriter, marker};

use crate::Files;
use crate::sampler::{Variant, describe, generate};

const FILES: [(Format, &str); 3] = [
    (Format::Wire, "wire.txt"),
    (Format::Store, "store.txt"),
    (Format::Rules, "rules.txt"),
];

/// The file for the encodings that do not use serde, and for proofs and signatures.
const COMPUTED: &str = "computed.txt";

/// Adds the fixtures of this build to `files`.
pub(crate) fn write(files: &mut Files) {
    for (format, file) in FILES {
        let mut writer = FixtureWriter(format, String::new());
        visit_formats(&mut writer);
        files.insert(file.to_owned(), writer.1.into());
    }
    let line = |(name, bytes)| format!("{name}\t{}\n", hex::encode(bytes));
    let lines: String = computed().into_iter().map(line).collect();
    files.insert(COMPUTED.to_owned(), lines.into());
}

struct FixtureWriter(Format, String);

impl FormatVisitor for FixtureWriter {
    fn visit<T: Serialize + DeserializeOwned>(&mut self, format: Format, name: &str) {
        if format == self.0 {
            for bytes in generate::<T>() {
                let (text, _) = describe::<T>(&bytes).expect("a sample can be decoded");
                self.1 += &format!("{name}\t{}\t{text}\n", hex::encode(bytes));
            }
        }
    }
}

/// The result of reading the fixtures of one version.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// The fixtures that this build reads or writes differently.
    pub(crate) changed: Vec<String>,
    /// The types and variants of this build that have no fixture.
    pub(crate) missing: Vec<String>,
}

/// Reads all fixtures in `files`.
pub(crate) fn read(files: &Files) -> Findings {
    let mut findings = Findings::default();
    for (format, file) in FILES {
        let mut reader = FixtureReader::new(format, file, text(files, file), &mut findings);
        visit_formats(&mut reader);
        reader.finish();
    }
    let frozen = text(files, COMPUTED);
    let computed = computed();
    for (name, bytes) in frozen.lines().filter_map(|line| line.split_once('\t')) {
        let current = computed.iter().find(|(other, _)| *other == name);
        if current.is_none_or(|(_, current)| hex::encode(current) != bytes) {
            findings.changed.push(format!("{COMPUTED}: {name}"));
        }
    }
    findings
}

/// Returns whether `files` have a message of the protocol.
pub(crate) fn has_protocol(files: &Files, protocol: &str) -> bool {
    let mut lines = text(files, FILES[0].1).lines();
    lines.any(|line| line.split([' ', '\t']).next() == Some(protocol))
}

fn text<'a>(files: &'a Files, name: &str) -> &'a str {
    str::from_utf8(&files[name]).expect("the file is text")
}

struct FixtureReader<'a> {
    format: Format,
    file: &'a str,
    unread: Vec<[&'a str; 3]>,
    variants: BTreeSet<Variant>,
    findings: &'a mut Findings,
}

impl<'a> FixtureReader<'a> {
    fn new(format: Format, file: &'a str, text: &'a str, findings: &'a mut Findings) -> Self {
        let columns = |line: &'a str| Vec::from_iter(line.split('\t')).try_into();
        let lines: Result<_, _> = text.lines().map(columns).collect();
        Self {
            format,
            file,
            unread: lines.expect("each line has three columns"),
            variants: BTreeSet::new(),
            findings,
        }
    }

    fn finish(self) {
        let file = self.file;
        let removed = BTreeSet::from_iter(self.unread.iter().map(|[name, ..]| name));
        let removed = removed.iter().map(|name| format!("{file}: {name} is gone"));
        self.findings.changed.extend(removed);
        let all: BTreeSet<_> = self.variants.iter().flat_map(|it| it.siblings()).collect();
        let missing = all.difference(&self.variants);
        let missing = missing.map(|variant| format!("{file}: {}", variant.name()));
        self.findings.missing.extend(missing);
    }
}

impl FormatVisitor for FixtureReader<'_> {
    fn visit<T: Serialize + DeserializeOwned>(&mut self, format: Format, name: &str) {
        if format != self.format {
            return;
        }
        let file = self.file;
        let lines = Vec::from_iter(self.unread.extract_if(.., |line| line[0] == name));
        if lines.is_empty() {
            self.findings.missing.push(format!("{file}: {name}"));
        }
        for [_, bytes, frozen] in lines {
            let bytes = hex::decode(bytes).expect("the second column is hexadecimal");
            let (text, variants) = describe::<T>(&bytes)
                .unwrap_or_else(|error| (format!("an error: {error}"), Vec::new()));
            self.variants.extend(variants);
            if text != frozen || transcode::<T>(&bytes) != Some(bytes) {
                let change = format!("{file}: {name}\n  was {frozen}\n  is  {text}");
                self.findings.changed.push(change);
            }
        }
    }
}

/// Returns the bytes that this build computes from fixed inputs.
fn computed() -> Vec<(&'static str, Vec<u8>)> {
    let key = SecretKey::from("dialer");
    let network = NetworkId::from("formats");
    let binding = ChannelBinding {
        local: key.peer_id(),
        peer: SecretKey::from("acceptor").peer_id(),
        exporter: [7; 32],
    };
    let incarnation = Incarnation::from_bytes([3; 16]);
    let hello = |secret| Hello::new(&binding, network, secret, incarnation).proof;
    let secret = NetworkSecret::new("secret", network);

    let address = SocketAddr::from(([10, 0, 0, 1], 4433));
    let entry = PeerEntry::new(network, PeerAddr::new(key.peer_id(), [address]));
    let entry = VerifiedEntry::sign(entry.with_tags([Tag::from("eu")]), &key);
    let entry = entry.expect("the entry is within the limits");

    let group_key = GroupKey::from_secret("key");
    let write_key = WriteKey::from_secret("write");
    let group = group_key.group_id(Some(&write_key.verifier()));
    let scope = |kind| ProofScope {
        kind,
        group,
        binding,
    };
    let access = WriteAccess::Writer(write_key.clone());
    let answer = |kind| encoded(&MemberProof::new(&scope(kind), &group_key, &access));
    let keys = OperatorKeys {
        candidates: vec![group_key.clone()],
        is_secret: true,
        write_key: Some(write_key),
    };
    let request = |kind| encoded(&OperatorProof::new(&scope(kind), &keys));
    let bond = binding.local_transcript(wire::Purpose::Bond(group));

    vec![
        ("hello of an open network", hello(None).into()),
        ("hello with a secret", hello(Some(&secret)).into()),
        ("signed peer entry", encoded(&entry)),
        ("group id", encoded(&group)),
        ("bond transcript", bond.as_bytes().into()),
        ("client request proof", request(ProofProtocol::Client)),
        ("client answer proof", answer(ProofProtocol::Client)),
        ("admin request proof", request(ProofProtocol::Admin)),
        ("admin answer proof", answer(ProofProtocol::Admin)),
        ("stream segment", segment(false)),
        ("filtered stream segment", segment(true)),
        (
            "stream marker",
            marker(
                7,
                &Marker::Until {
                    end: 9,
                    is_live: true,
                },
            )
            .to_vec(),
        ),
        ("relay packets", relay_packets(address)),
    ]
}

fn encoded(value: &impl Serialize) -> Vec<u8> {
    wire::encode(value).expect("a message can be encoded")
}

fn segment(is_filtered: bool) -> Vec<u8> {
    let mut frame = BytesMut::new();
    let at = WallTime::from_micros(5);
    let mut writer = if is_filtered {
        SegmentWriter::begin_selected(&mut frame, 7, at)
    } else {
        SegmentWriter::begin(&mut frame, 7, at)
    };
    for (sequence, message) in [(9, "first"), (300, "second")] {
        let encode = |out: &mut BytesMut| {
            out.extend_from_slice(message.as_bytes());
            Ok::<_, DatumTooLarge>(())
        };
        let pushed = if is_filtered {
            writer.push_at(&mut frame, sequence, encode)
        } else {
            writer.push(&mut frame, encode)
        };
        pushed.expect("the message is short");
    }
    writer.seal(&mut frame);
    frame.to_vec()
}

/// Returns the first packets on a relayed path, which include a hole punching probe.
fn relay_packets(relay: SocketAddr) -> Vec<u8> {
    let path = RelayedPath {
        relay,
        to_peer: 1,
        from_peer: 2,
        secret: [1; 32],
        candidates: vec![([10, 0, 0, 2], 4433).into()],
    };
    let mut table = PathTable::default();
    table.open(Instant::ZERO, path);
    let packets = table.due(Instant::ZERO, || 9).into_iter();
    let bytes = packets.flat_map(|(_, packet, len)| packet.into_iter().take(len));
    bytes.collect()
}

#[test]
fn changed_and_new_variants_are_found() {
    macro_rules! version {
        ($name:ident { $($variants:tt)* }) => {
            #[derive(Serialize, Deserialize)]
            enum $name { $($variants)* }
        };
    }
    version!(Frozen { Stop, Move { from: u32, to: u32 } });
    version!(Swapped { Stop, Move { to: u32, from: u32 } });
    version!(Widened { Stop, Move { from: u64, to: u32 } });
    version!(Shortened { Stop, Move { from: u32 } });
    version!(Replaced { Start, Move { from: u32, to: u32 } });
    version!(Appended { Stop, Move { from: u32, to: u32 }, Start });

    /// Returns the numbers of changed and of missing fixtures.
    fn count<T: Serialize + DeserializeOwned>(name: &str) -> (usize, usize) {
        let mut writer = FixtureWriter(Format::Wire, String::new());
        writer.visit::<Vec<Frozen>>(Format::Wire, "message");
        let mut findings = Findings::default();
        let mut reader = FixtureReader::new(Format::Wire, "file", &writer.1, &mut findings);
        reader.visit::<Vec<T>>(Format::Wire, name);
        reader.finish();
        (findings.changed.len(), findings.missing.len())
    }
    assert_eq!(count::<Frozen>("message"), (0, 0));
    assert_eq!(count::<Frozen>("another message"), (1, 1));
    assert_eq!(count::<Swapped>("message"), (1, 0));
    assert_eq!(count::<Widened>("message"), (1, 0));
    assert_eq!(count::<Shortened>("message"), (1, 0));
    assert_eq!(count::<Replaced>("message"), (1, 0));
    assert_eq!(count::<Appended>("message"), (0, 1));
}
