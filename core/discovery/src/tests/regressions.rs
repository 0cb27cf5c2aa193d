//! Regression tests for past defects.

use smalti_base::Mutant;
use smalti_base::id::{Incarnation, SecretKey, Tag};
use smalti_base::time::{Duration, WallTime};
use smalti_base::wire::PeerAddr;

use super::super::*;
use super::laws::entry;
use super::single::SingleNode;
use crate::testing::identity;

const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn clock_correction_does_not_start_a_new_run() {
    let mut single = SingleNode::new(Config::default());
    let before = single.machine.local().clone();
    let right = WallTime::from_micros(before.started_at().as_micros() - HOUR.as_micros() as u64);
    single.input(Input::Wall(right));
    assert_eq!(single.machine.local(), &before);
    let tags = vec![Tag::from("since")];
    single
        .request(Command::Local(LocalChange::AddTags(tags)))
        .expect("the tag fits into the entry");
    let after = single.machine.local();
    assert_eq!(after.version(), before.version().next());
    assert_eq!((after.updated_at(), after.started_at()), (right, right));
}

#[test]
fn a_step_of_the_wall_clock_does_not_change_the_uptime() {
    let mut single = SingleNode::new(Config::default());
    let started_at = single.machine.local().started_at();
    single.advance(Duration::from_secs(60));
    single.input(Input::Wall(started_at));
    let change = LocalChange::AddTags(vec![Tag::from("since")]);
    single.request(Command::Local(change)).unwrap();
    let uptime = single.machine.local().announced_uptime();
    assert_eq!(uptime, Duration::from_secs(60), "the uptime has changed");
}

#[test]
#[should_panic(expected = "the uptime has changed")]
fn an_uptime_from_the_wall_clock_is_detected() {
    Mutant::enable_on_thread(Some(Mutant::UptimeFromWallClock));
    a_step_of_the_wall_clock_does_not_change_the_uptime();
}

#[test]
fn an_entry_is_overdue_after_the_announce_interval_of_its_own_peer() {
    for seconds in [2, 60] {
        let mut single = SingleNode::new(Config::default());
        let config = Config {
            announce_interval: Duration::from_secs(seconds),
            ..Config::default()
        };
        let longest = config.announce_interval_max();
        let identity = identity("test", "peer", Incarnation::from_bytes([8; 16]));
        let rng = rand::SeedableRng::seed_from_u64(2);
        let entry = Discovery::new(single.now, identity, config, rng)
            .local()
            .clone();
        single.request(Command::Feed(entry.clone())).unwrap();
        let catalog = single.machine.catalog();
        let due = single.now + longest;
        assert!(!catalog.is_overdue(due, entry.id()));
        assert!(catalog.is_overdue(due + Duration::from_millis(1), entry.id()));
    }
}

#[test]
fn node_exceeds_the_version_of_an_earlier_run_with_a_fast_clock() {
    let mut single = SingleNode::with_neighbours(1);
    let future = single.machine.local().started_at() + HOUR * 24 * 365;
    let previous = Discovery::new(
        single.now,
        Identity {
            wall: future,
            ..identity("test", "single", Incarnation::from_bytes([8; 16]))
        },
        Config::default(),
        rand::SeedableRng::seed_from_u64(2),
    );
    single.gossip(0, previous.local().clone());
    let local = single.machine.local();
    assert!(local.version().run > previous.local().version().run);
    assert!(local.started_at() < future);
}

#[test]
fn immediate_dial_failures_do_not_cause_a_busy_loop() {
    let mut single = SingleNode::new(Config::default());
    // Feed the entries of peers that are no longer running.
    for index in 0..40 {
        let known = entry(index, 0, 0, 0, false);
        single
            .request(Command::Feed(known))
            .expect("the entry is valid");
    }
    let mut dials = 0;
    for _ in 0..600 {
        for (_, output) in single.advance(Duration::from_millis(100)) {
            if let Output::Connect(peer) = output {
                dials += 1;
                single.input(Input::ConnectFailed(peer.id));
            }
        }
    }
    assert!((1..120).contains(&dials), "{dials} dials in a minute");
}

#[test]
fn the_catalog_is_bounded_in_bytes_and_still_accepts_renewals() {
    let mut single = SingleNode::new(Config::default());
    let network = single.machine.local().network;
    let large = |index: u32, renewals: u32| {
        let key = SecretKey::from(format!("large {index}").as_str());
        let mut entry = PeerEntry::new(network, PeerAddr::new(key.peer_id(), []));
        entry.content.extensions.insert(9, vec![0; 59 << 10].into());
        for _ in 0..renewals {
            entry.version = entry.version.next();
        }
        Command::Feed(VerifiedEntry::sign(entry, &key).unwrap())
    };
    let accepted = (0..2_000).take_while(|index| single.request(large(*index, 0)).is_ok());
    assert!((1_050..1_111).contains(&accepted.count()));
    single.request(large(0, 200)).unwrap();
}
