//! Tests of the redial policy for the peers that mDNS or the DHT lists.

use std::collections::BTreeSet;

use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::PeerAddr;

use super::super::*;
use super::laws::entry;
use super::seeds::dials;
use super::single::{SingleNode, peer};

/// The time after which a NAT forgets an unanswered dial.
const NAT_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn listed_peer_is_dialled_with_a_backoff_until_it_is_unlisted() {
    let mut single = SingleNode::new(Config::default());
    let start = single.now;
    list(&mut single, peer(1));
    let mut times = dials(&mut single, 1, 7_200);
    assert_eq!(times[0], start);
    assert!(times.len() < 7_200 / 12, "{}", times.len());
    times.push(single.now);
    // The peer therefore gets through this node's NAT whenever it starts to dial.
    let gaps = times.windows(2).map(|pair| pair[1].since(pair[0]));
    assert!(gaps.max() < Some(NAT_TIMEOUT), "{times:?}");

    let unlisted = ListingChange::Unlisted(peer(1).id);
    single.request(Command::Listing(unlisted)).unwrap();
    assert_eq!(dials(&mut single, 1, 100), []);
}

#[test]
fn a_new_record_is_dialled_immediately_at_its_addresses() {
    let mut single = SingleNode::new(Config::default());
    list(&mut single, peer(1));
    dials(&mut single, 1, 100);
    let moved = PeerAddr::new(peer(1).id, [([10, 0, 0, 2], 2).into()]);
    list(&mut single, moved.clone());
    let outputs = single.advance(Duration::from_millis(1));
    let connect = Output::Connect(moved);
    assert!(outputs.iter().any(|(_, output)| *output == connect));
}

#[test]
fn listed_peer_is_dialled_only_while_it_is_absent_from_the_catalog() {
    let mut single = SingleNode::new(Config::default());
    // Fill the active view, so that the node has no other reason to dial.
    for index in 2..7 {
        single.neighbour(index, Priority::Low);
    }
    single.gossip(2, entry(1, 0, 0, 0, false));
    list(&mut single, peer(1));
    assert_eq!(dials(&mut single, 1, 40), []);
    dials(&mut single, 1, 400);
    assert!(single.machine.catalog().get(&peer(1).id).is_none());
    assert!(dials(&mut single, 1, 100).len() > 3);
}

#[test]
fn stopped_peers_are_all_tried_early_and_then_redialled_slowly() {
    let mut single = SingleNode::new(Config::default());
    (0..128).for_each(|number| list(&mut single, stranger(number)));
    // No dial is answered, so each one lasts 10 s.
    assert_eq!(dialled(&mut single, 9).len(), 64);
    assert_eq!(BTreeSet::from_iter(dialled(&mut single, 9)).len(), 64);
    let later = dialled(&mut single, 1_500);
    assert!(later.len() <= 1_501, "{}", later.len());
    assert_eq!(BTreeSet::from_iter(later).len(), 128);
}

#[test]
fn a_new_peer_replaces_the_oldest_listing_if_there_are_too_many() {
    let mut single = SingleNode::new(Config::default());
    list(&mut single, peer(1));
    dials(&mut single, 1, 1);
    (0..1_023).for_each(|number| list(&mut single, stranger(number)));
    list(&mut single, peer(2));
    assert_ne!(dials(&mut single, 2, 20), []);
    for number in 0..1_023 {
        let unlisted = ListingChange::Unlisted(stranger(number).id);
        single.request(Command::Listing(unlisted)).unwrap();
    }
    assert_eq!(dials(&mut single, 1, 60), []);
}

fn list(single: &mut SingleNode, address: PeerAddr) {
    let listed = ListingChange::Listed(address);
    single.request(Command::Listing(listed)).unwrap();
}

fn stranger(number: u16) -> PeerAddr {
    let mut id = [0; 32];
    id[..2].copy_from_slice(&number.to_be_bytes());
    PeerAddr::new(PeerId::from_bytes(id), [([10, 0, 0, 1], 1).into()])
}

/// Advances time, and returns the peers that were dialled.
fn dialled(single: &mut SingleNode, seconds: u64) -> Vec<PeerId> {
    let outputs = single.advance(Duration::from_secs(seconds));
    let peer_of = |(_, output): (Instant, Output)| match output {
        Output::Connect(address) => Some(address.id),
        _ => None,
    };
    outputs.into_iter().filter_map(peer_of).collect()
}
