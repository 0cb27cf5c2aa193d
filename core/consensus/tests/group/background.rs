//! A member remains available while a background job applies commands.

use smalti_consensus::driver::ReadId;
use smalti_consensus::entries::COMMAND_LEN_MAX;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Returns three members that apply commands in jobs, and their leader.
fn blocking_group() -> (Net, usize) {
    let mut net = Net::new(3, Config::default().with_blocking_apply(true));
    net.run(10 * SECOND);
    let leader = net.leader().unwrap();
    (net, leader)
}

/// Runs the jobs of a stalled node.
fn resume(net: &mut Net, node: usize) {
    net.hooks.stalled.remove(&node);
    net.run_jobs(node);
}

#[test]
fn a_slow_apply_causes_no_election() {
    let (mut net, leader) = blocking_group();
    let term = net.status(leader).term;
    net.hooks.stalled.extend(0..3);
    let first = net.execute(leader, 1);
    net.run(SECOND);

    let committed = net.status(leader).commit;
    let second = net.execute(leader, 2);
    net.run(20 * SECOND);
    assert!(net.status(leader).commit > committed, "the log advances");
    assert!(net.hooks.calls.is_empty());

    (0..3).for_each(|node| resume(&mut net, node));
    net.run(SECOND);
    assert_eq!(net.hooks.calls.len(), 2);
    for node in 0..3 {
        assert_eq!(net.status(node).term, term);
        assert_eq!(net.list(node), [first.clone(), second.clone()]);
    }
}

#[test]
fn a_strong_read_waits_for_the_running_job() {
    let (mut net, leader) = blocking_group();
    net.hooks.stalled.insert(leader);
    net.execute(leader, 1);
    net.run(SECOND);
    net.input(leader, Input::Read(ReadId(0), Duration::ZERO));
    net.run(SECOND);
    assert_eq!(net.hooks.reads, 0);
    resume(&mut net, leader);
    assert_eq!(net.hooks.reads, 1);
}

#[test]
fn followers_elect_a_leader_during_a_slow_apply() {
    let (mut net, leader) = blocking_group();
    net.hooks.stalled.extend(0..3);
    net.execute(leader, 1);
    net.run(SECOND);
    net.crash(leader, 0);
    net.disconnect(leader);
    net.run(5 * SECOND);
    assert!(net.leader().is_some());
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn a_member_that_cannot_keep_up_stops_accepting_entries_without_an_election() {
    let (mut net, leader) = blocking_group();
    let slow = (leader + 1) % 3;
    let term = net.status(leader).term;
    net.hooks.stalled.insert(slow);
    for call in 0..20 {
        let command = Bytes::from(vec![call as u8; COMMAND_LEN_MAX]);
        net.input(leader, Input::Execute(CallId(call), command));
        net.run(SECOND);
    }
    assert_eq!(net.hooks.calls.len(), 20);
    assert!(net.status(slow).last.index < net.status(leader).last.index);

    resume(&mut net, slow);
    net.run(12 * SECOND);
    assert_eq!(net.list(slow).len(), 20);
    assert_eq!(net.status(slow).term, term);
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn a_leader_whose_apply_hangs_is_replaced_once_it_accepts_no_commands() {
    let (mut net, leader) = blocking_group();
    net.hooks.stalled.insert(leader);
    for call in 0..19 {
        let command = Bytes::from(vec![call as u8; COMMAND_LEN_MAX]);
        net.input((leader + 1) % 3, Input::Execute(CallId(call), command));
        net.run(SECOND);
    }
    assert_eq!(net.hooks.calls.len(), 19);
    assert_ne!(net.leader(), Some(leader));
}
