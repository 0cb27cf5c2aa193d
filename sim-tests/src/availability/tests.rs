//! Fixed disruptions, which show that each promise has a check.

use smalti_sim::faults::Latency;

use super::setup::{Disruption, NodeFault, Service, Victim};
use super::*;

/// Returns three durable servers under a high load, with the longest round trip.
fn setup(service: Service, disruption: Disruption) -> AvailabilitySetup {
    AvailabilitySetup {
        seed: 0,
        servers: 3,
        is_durable: true,
        latency: Latency::constant(Duration::from_millis(15)),
        lists_servers: false,
        has_fixed_addresses: false,
        shares_dns_cache: false,
        probe_period: SECOND,
        pace: SECOND / 5,
        services: vec![service],
        disruptions: vec![disruption],
    }
}

const fn crash(victim: Victim) -> Disruption {
    Disruption::Fault {
        victim,
        fault: NodeFault::Crash,
        lasts: Duration::from_secs(5),
    }
}

fn failure(setup: &AvailabilitySetup, mutant: Option<Mutant>) -> Option<String> {
    Mutant::enable_on_thread(mutant);
    let result = simulation(&AvailabilityRun::new(setup.clone())).run();
    Mutant::enable_on_thread(None);
    result.err().map(|error| error.to_string())
}

#[track_caller]
fn assert_detects(setup: &AvailabilitySetup, mutant: Mutant, expected: &str) {
    assert_eq!(failure(setup, None), None);
    let cause = failure(setup, Some(mutant)).unwrap_or_default();
    assert!(cause.contains(expected), "{mutant:?}: {cause}");
}

#[test]
fn a_rolling_restart_must_fail_no_call() {
    let setup = setup(Service::Calls, Disruption::RollingRestart);
    assert_detects(&setup, Mutant::ShutdownAbortsCalls, "during a restart");
}

#[test]
fn a_rolling_restart_must_not_outrun_a_shared_dns_cache() {
    let setup = AvailabilitySetup {
        is_durable: false,
        shares_dns_cache: true,
        pace: 2 * SECOND,
        ..setup(Service::Calls, Disruption::RollingRestart)
    };
    assert_detects(&setup, Mutant::ReadyWithoutPeer, "is late");
}

#[test]
fn operations_must_resume_after_the_crash_of_the_leader() {
    let setup = setup(Service::Map, crash(Victim::Leader));
    assert_detects(&setup, Mutant::PeersNeverSuspected, "after the crash");
}

#[test]
fn the_crash_of_a_reader_must_delay_no_write() {
    let setup = setup(Service::Map, crash(Victim::Visitor));
    assert_detects(&setup, Mutant::CommitAwaitsEveryMember, "that take part");
}
