//! Tests with skewed clocks, before and after the clocks are corrected.

use smalti_base::id::Tag;
use smalti_base::time::{Duration, WallTime};

use super::super::*;
use super::harness::TestNetwork;
use crate::testing::EPOCH;

const SIZE: usize = 6;
/// The TTL is short, so that the metadata of purged entries also expires within a test.
const PURGE_AFTER: Duration = Duration::from_secs(60);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(60 * 60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

fn announce_interval() -> Duration {
    Config::default().announce_interval
}

/// Starts node `index` with a clock that is `ahead`, and with a tag that no earlier run has used.
fn start(net: &mut TestNetwork, index: usize, ahead: Duration, tag: &str) {
    let config = Config {
        bootstrap: (index > 0)
            .then(|| net.address(0).into())
            .into_iter()
            .collect(),
        tags: vec![Tag::from(tag)],
        purge_after: PURGE_AFTER,
        ..Config::default()
    };
    net.start_with(index, config, net.wall() + ahead);
}

fn assert_converges(net: &mut TestNetwork, case: &str) {
    let end = net.now + announce_interval();
    assert!(net.run_until(end, TestNetwork::has_converged), "{case}");
}

/// Asserts that membership is stable for longer than the metadata of purged entries is retained.
fn assert_stable(net: &mut TestNetwork, case: &str) {
    let events = |net: &TestNetwork| {
        let events = (0..SIZE).flat_map(|index| net.events(index));
        events
            .filter(|event| !matches!(event, Event::ClockBehind { .. }))
            .count()
    };
    let before = events(net);
    net.run(PURGE_AFTER * 2 + MINUTE);
    assert!(net.has_converged(), "{case}");
    assert_eq!(events(net), before, "{case}: membership changed");
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn catalogs_converge_before_and_after_clocks_are_corrected() {
    let one = 3;
    let restarts = [
        None,
        Some(Duration::from_secs(1)),
        Some(PURGE_AFTER + announce_interval()),
    ];
    for (seed, ahead) in [MINUTE, HOUR, DAY].into_iter().enumerate() {
        for (who, wrong) in [("one", one..one + 1), ("all", 0..SIZE)] {
            for down_for in restarts {
                let case = format!("{who} ahead by {ahead:?}, one down for {down_for:?}");
                let mut net = TestNetwork::new(seed as u64, SIZE);
                for index in 0..SIZE {
                    let ahead = if wrong.contains(&index) {
                        ahead
                    } else {
                        Duration::ZERO
                    };
                    start(&mut net, index, ahead, "before");
                }
                assert_converges(&mut net, &case);
                net.run(MINUTE);
                assert!(
                    net.has_converged(),
                    "{case}: before the clocks are corrected"
                );
                for index in wrong.clone() {
                    net.input(net.ids[index], Input::Wall(net.wall()));
                }
                if let Some(down_for) = down_for {
                    net.crash(one);
                    net.run(down_for);
                    start(&mut net, one, Duration::ZERO, "after");
                    assert_converges(&mut net, &case);
                }
                assert_stable(&mut net, &case);
            }
        }
    }
}

#[test]
fn clock_jumps_do_not_change_membership() {
    let mut net = TestNetwork::new(1, SIZE);
    for index in 0..SIZE {
        start(&mut net, index, Duration::ZERO, "before");
    }
    assert_converges(&mut net, "before");
    let before = net.machine(3).local().version();
    for round in 0..60 {
        let ahead = if round % 2 == 0 { DAY } else { Duration::ZERO };
        net.input(net.ids[3], Input::Wall(net.wall() + ahead));
        net.run(Duration::from_secs(10));
        assert!(net.has_converged(), "round {round}");
    }
    let after = net.machine(3).local().version();
    assert_eq!(after.run, before.run);
    assert!(
        after.sequence < before.sequence + 100,
        "{after:?}: too many announcements"
    );
}

#[test]
fn restarts_with_ever_earlier_clocks_are_discovered() {
    let mut net = TestNetwork::new(2, SIZE);
    for index in 0..SIZE {
        start(&mut net, index, Duration::ZERO, "first");
    }
    assert_converges(&mut net, "first");
    for round in 1..10 {
        net.crash(3);
        let tag = format!("round {round}");
        let config = Config {
            bootstrap: vec![net.address(0).into()],
            tags: vec![Tag::from(tag.as_str())],
            purge_after: PURGE_AFTER,
            ..Config::default()
        };
        net.start_with(3, config, WallTime::from_micros(EPOCH / (1 << round)));
        assert_converges(&mut net, &tag);
    }
    assert_stable(&mut net, "last restart");
}

#[test]
fn replayed_entry_does_not_resurrect_a_departed_node() {
    let mut net = TestNetwork::new(3, SIZE);
    for index in 0..SIZE {
        start(
            &mut net,
            index,
            if index == 3 { HOUR } else { Duration::ZERO },
            "here",
        );
    }
    assert_converges(&mut net, "all");
    let replayed = net.machine(3).local().clone();
    net.request(3, 0, Command::Leave);
    assert_converges(
        &mut net,
        "the departure must converge although the node's clock is ahead",
    );
    // Replay the old entry repeatedly with an age of zero.
    let end = net.now + PURGE_AFTER * 2 - announce_interval();
    let mut request = 0;
    while net.now < end {
        request += 1;
        net.request(5, request, Command::Feed(replayed.clone()));
        assert!(matches!(
            net.nodes[&net.ids[5]].done[&request],
            Err(RequestError::Refused(_))
        ));
        net.run(Duration::from_secs(5));
        assert!(net.has_converged());
    }
}
