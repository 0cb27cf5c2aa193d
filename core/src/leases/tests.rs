//! Tests that need no other node. `smalti-sim` tests who holds what while nodes crash and are cut off.

use std::sync::Arc;

use smalti_base::id::StoreId;
use smalti_base::time::{Duration, Instant, WallTime};

use super::expiry::Expiry;
use super::slot::Slot;
use super::{LeaseConfig, Leases};
use crate::network::alone::Alone;

const TIME_TO_LIVE: Duration = Duration::from_secs(8);

fn at(seconds: u64) -> Instant {
    Instant::ZERO + Duration::from_secs(seconds)
}

fn held(former: Option<&Slot<u8>>, wall: u64) -> Slot<u8> {
    let wall = WallTime::from_micros(wall);
    Slot::held(
        former,
        crate::PeerId::from_bytes([1; 32]),
        wall,
        TIME_TO_LIVE,
        1,
    )
}

#[test]
fn tokens_rise_whatever_the_clocks_say() {
    let first = held(None, 500);
    let (renewed, freed) = (first.clone().renewed(), first.clone().freed());
    assert_eq!((first.token, renewed.token, freed.token), (500, 500, 500));
    assert!(first != renewed && first.is_held_by(500) && !freed.is_held_by(500));
    assert_eq!(held(Some(&freed), 100).token, 501);
    assert_eq!(held(Some(&freed), 900).token, 900);
}

#[test]
fn a_lease_is_given_up_a_quarter_after_its_time_and_the_leader_is_first() {
    for (leads, given_up_at) in [(true, 10), (false, 15)] {
        let mut expiry = Expiry::default();
        let slot = held(None, 1);
        expiry.see(at(0), "a", slot.clone());
        assert!(expiry.given_up(at(9), leads).is_empty());
        let mut now = at(9);
        let given_up = loop {
            now = expiry.next().unwrap().max(now);
            let given_up = expiry.given_up(now, leads);
            if !given_up.is_empty() {
                break given_up;
            }
        };
        assert_eq!((now, given_up), (at(given_up_at), vec![("a", slot)]));
        assert!(expiry.next().unwrap() > now, "it is tried again later");
    }
}

#[test]
fn what_changes_is_watched_anew_and_what_does_not_is_not() {
    let mut expiry = Expiry::default();
    let first = held(None, 1);
    expiry.see(at(0), "a", first.clone());
    expiry.see(at(5), "a", first.clone());
    assert_eq!(expiry.next(), Some(at(10)));
    expiry.see(at(6), "a", first.clone().renewed());
    assert_eq!(expiry.next(), Some(at(16)));
    expiry.see(at(7), "a", first.freed());
    assert!(expiry.next() > Some(at(600_000)), "tokens outlive a holder");
    expiry.see(at(8), "b", held(None, 1));
    expiry.retain(|key| *key == "a");
    assert!(expiry.next() > Some(at(600_000)));
    expiry.forget(&"a");
    assert_eq!(expiry.next(), None);
}

#[test]
fn a_key_is_held_by_one_and_free_again_once_it_is_released() {
    let runtime = Arc::new(Alone::default());
    let network = runtime.node();
    let id = StoreId::from("locks");
    let config = LeaseConfig::default().with_time_to_live(TIME_TO_LIVE);
    let locks = runtime.run(Leases::<u8>::open_with_config(&network, id, config));
    let locks = locks.unwrap();
    let first = runtime.run(locks.lock(1)).unwrap();
    assert!(first.is_held() && locks.get(&1).is_some());
    assert!(runtime.run(locks.try_lock(1)).unwrap().is_none());
    let other = runtime.run(locks.try_lock(2)).unwrap().unwrap();
    assert_eq!(locks.iter().count(), 2);
    // It is renewed meanwhile.
    let lost = runtime.run(network.clock().timeout(4 * TIME_TO_LIVE, first.lost()));
    assert!(lost.is_none() && first.is_held());
    let token = first.token();
    assert!(runtime.run(first.release()));
    let second = runtime.run(locks.lock(1)).unwrap();
    assert!(second.token() > token);
    drop((second, other));
    while locks.iter().count() > 0 {
        runtime.run(locks.updated()).unwrap();
    }
}
