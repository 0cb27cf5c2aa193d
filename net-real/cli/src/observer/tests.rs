//! Tests with the inspections of hostile peers. Every string is hostile, including those of future
//! fields.

#[path = "../../../../net-sim/tests/formats/sampler.rs"]
#[expect(dead_code, reason = "these tests only generate samples")]
mod sampler;

use std::net::{Ipv4Addr, SocketAddr};

use smalti::NetworkBuilder;
use smalti_base::text::escape;
use smalti_base::wire::decode;

use super::*;

/// The encoding of each string in a sample.
const PLACEHOLDER: &[u8] = b"\x04text";

/// ESC, a line break and CSI, which JSON encoders do not escape. It is as long as the placeholder.
const HOSTILE: &str = "\u{1b}\n\u{9b}";

fn node() -> NetworkBuilder {
    let builder = Network::builder("hostile").no_auto_bootstrap();
    builder.with_addresses([SocketAddr::from((Ipv4Addr::LOCALHOST, 0))])
}

/// Replaces the strings in the encoded sample, so that no code of a sender can escape them.
fn with_hostile_strings(mut sample: Vec<u8>) -> Inspection {
    for start in 0..sample.len() {
        if sample[start..].starts_with(PLACEHOLDER) {
            sample[start + 1..][..HOSTILE.len()].copy_from_slice(HOSTILE.as_bytes());
        }
    }
    decode(&sample).unwrap()
}

#[track_caller]
fn assert_printable(output: &str) {
    // A hostile line break precedes CSI or its escape.
    let is_forged = |line: &str| line.starts_with(r"\u{9b}") || line.starts_with(r"\u009b");
    let is_printable = |line: &str| {
        line.chars()
            .all(|it| escape(&it.to_string()).starts_with(it))
    };
    for line in output.split('\n') {
        assert!(is_printable(line) && !is_forged(line), "{line:?}");
    }
}

#[tokio::test]
async fn no_string_of_an_inspection_is_printed_unescaped() {
    let tag = smalti::Tag::from("tag");
    let config = Config::builder().with_tags(tag);
    let peer = node().with_discovery(config).build().await.unwrap();
    let network = node().build().await.unwrap();
    let discovery = network.discovery();
    discovery.sync_with(peer.local().addr()).await.unwrap();
    let mut watch = discovery.catalog_watch();
    watch.wait_for(|it| it.peers_count() > 0).await.unwrap();
    let catalog = discovery.catalog();

    for sample in sampler::generate::<Inspection>() {
        let mut inspection = with_hostile_strings(sample);
        // A report shows only the tags that the catalog has.
        let (_, name) = inspection.tags.pop_first().unwrap();
        inspection.tags.insert(tag, name);
        // A report omits the reasons of members if it can blame a lost quorum.
        let mut with_quorum = inspection.clone();
        with_quorum.groups[0].missing = None;
        for inspection in [inspection, with_quorum] {
            let round = InspectionRound {
                at: Instant::ZERO,
                catalog: catalog.clone(),
                answers: [(peer.local().id(), inspection)].into(),
            };
            let responses = InspectionResponses {
                first: &round.answers,
                second: &round.answers,
                interval: Duration::from_secs(1),
            };
            let names = Names::new(&[], round.answers.values());
            let now = WallTime::default();
            let report = Report::new(&network, &catalog, &responses, &names, now, true);
            let table = report.to_table();
            assert_printable(&table);
            assert!(table.contains(&escape(HOSTILE)), "{table}");
            assert_printable(&search(&round.claims(), "other").unwrap_err());

            let json = report.to_json();
            assert_printable(&json);
            let json: serde_json::Value = serde_json::from_str(&json).unwrap();
            assert_eq!(json["groups"][0]["name"], HOSTILE);
            let mut peers = json["peers"].as_array().unwrap().iter();
            assert!(peers.any(|it| it["tags"][0] == HOSTILE), "{json}");
        }
    }
    network.shutdown().await;
    peer.shutdown().await;
}

#[test]
fn only_listed_bootstrap_peers_tell_which_groups_are_registered() {
    let peer = |byte| PeerId::from_bytes([byte; 32]);
    let mut liar = Inspection::default();
    liar.is_bootstrap_peer = true;
    let mut answers = BTreeMap::from_iter((1..9).map(|byte| (peer(byte), liar.clone())));
    let groups = BTreeMap::from([(GroupId::from("prices"), Name::from("prices"))]);
    for byte in [1, 2] {
        let real = answers.get_mut(&peer(byte)).unwrap();
        real.bootstrap_peers = vec![Some(peer(1)), Some(peer(2)), None];
        real.registered = groups.clone();
    }
    assert_eq!(registered(&answers, peer(1)), Some(groups));
    answers.remove(&peer(2));
    assert_eq!(registered(&answers, peer(1)), None);
}
