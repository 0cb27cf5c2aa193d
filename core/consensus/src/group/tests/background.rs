//! A member remains available while a background job applies commands.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Returns three members that apply commands in jobs, and their leader.
fn blocking_group() -> (Net, usize) {
    let mut net = Net::new(3, Config::default().with_blocking_apply(true));
    net.run(10 * SECOND);
    let leader = net.leader().unwrap();
    (net, leader)
}

/// Runs jobs without delay until there are none left.
fn finish_jobs(net: &mut Net) {
    for _ in 0..4 {
        for node in 0..3 {
            if let Some(job) = net.take_job(node) {
                net.finish_job(node, job);
            }
        }
        net.run(SECOND / 10);
    }
}

#[test]
fn a_slow_apply_causes_no_election() {
    let (mut net, leader) = blocking_group();
    let term = net.status(leader).term;
    let first = net.execute(leader, 1);
    net.run(SECOND);
    let jobs = [0, 1, 2].map(|node| net.take_job(node).unwrap());

    let committed = net.status(leader).commit;
    let second = net.execute(leader, 2);
    net.run(20 * SECOND);
    assert!(net.status(leader).commit > committed, "the log advances");
    assert!(net.hooks.calls.is_empty());

    for (node, job) in jobs.into_iter().enumerate() {
        net.finish_job(node, job);
    }
    finish_jobs(&mut net);
    assert_eq!(net.hooks.calls.len(), 2);
    for node in 0..3 {
        assert_eq!(net.status(node).term, term);
        assert_eq!(net.list(node), [first.clone(), second.clone()]);
    }
}

#[test]
fn a_strong_read_waits_for_the_running_job() {
    let (mut net, leader) = blocking_group();
    net.execute(leader, 1);
    net.run(SECOND);
    let job = net.take_job(leader).unwrap();
    net.input(leader, Input::Read(ReadId(0)));
    net.run(SECOND);
    assert_eq!(net.hooks.reads, 0);
    net.finish_job(leader, job);
    assert_eq!(net.hooks.reads, 1);
}

#[test]
fn followers_elect_a_leader_during_a_slow_apply() {
    let (mut net, leader) = blocking_group();
    net.execute(leader, 1);
    net.run(SECOND);
    let _jobs = [0, 1, 2].map(|node| net.take_job(node).unwrap());
    net.crash(leader, 0);
    net.disconnect(leader);
    net.run(5 * SECOND);
    assert!(net.leader().is_some());
}

#[test]
fn a_member_that_cannot_keep_up_stops_accepting_entries_without_an_election() {
    let (mut net, leader) = blocking_group();
    let (slow, term) = ((leader + 1) % 3, net.status(leader).term);
    let mut job = None;
    for call in 0..20 {
        let command = Bytes::from(vec![call as u8; COMMAND_LEN_MAX]);
        net.input(leader, Input::Execute(CallId(call), command));
        net.run(SECOND);
        job = job.or_else(|| net.take_job(slow));
        finish_jobs(&mut net);
    }
    assert_eq!(net.hooks.calls.len(), 20);
    assert!(net.status(slow).last.index < net.status(leader).last.index);

    net.finish_job(slow, job.unwrap());
    for _ in 0..30 {
        finish_jobs(&mut net);
    }
    assert_eq!(net.list(slow).len(), 20);
    assert_eq!(net.status(slow).term, term);
}

#[test]
fn a_leader_whose_apply_hangs_is_replaced_once_it_accepts_no_commands() {
    let (mut net, leader) = blocking_group();
    let mut job = None;
    for call in 0..19 {
        let command = Bytes::from(vec![call as u8; COMMAND_LEN_MAX]);
        net.input((leader + 1) % 3, Input::Execute(CallId(call), command));
        net.run(SECOND);
        job = job.or_else(|| net.take_job(leader));
        finish_jobs(&mut net);
    }
    assert_eq!(net.hooks.calls.len(), 19);
    assert_ne!(net.leader(), Some(leader));
}
