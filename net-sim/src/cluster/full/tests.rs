//! Tests of the production transport on the simulated network.

use super::super::tests::{echo_cluster, nodes, swarm};

#[test]
fn echo_requests_are_answered_over_quic() {
    let over_quic = echo_cluster(1, 10).over_quic().run().unwrap();
    assert_ne!(
        over_quic.trace_hash,
        echo_cluster(1, 10).run().unwrap().trace_hash
    );
}

#[test]
fn seed_determines_the_trace_over_quic() {
    for seed in 1..6 {
        swarm(seed).over_quic().run_twice().unwrap();
    }
    let hash = |seed| swarm(seed).over_quic().run().unwrap().trace_hash;
    assert_ne!(hash(1), hash(2));
}

#[test]
#[expect(
    clippy::disallowed_methods,
    reason = "the test runs two seeds in parallel"
)]
fn concurrent_run_does_not_change_the_trace_over_quic() {
    let hash = |seed| swarm(seed).over_quic().run().unwrap().trace_hash;
    let alone = hash(5);
    let parallel = std::thread::spawn(move || hash(6));
    let together = std::thread::spawn(move || hash(5));
    assert_eq!(together.join().unwrap(), alone);
    assert_ne!(parallel.join().unwrap(), alone);
}

#[test]
fn trace_is_identical_across_processes_over_quic() {
    const CHILD: &str = "SMALTI_SIM_TEST_CHILD";
    let hash = swarm(5).over_quic().run().unwrap().trace_hash;
    if std::env::var_os(CHILD).is_some() {
        println!("trace hash {hash:016x}");
        return;
    }
    let name = "cluster::full::tests::trace_is_identical_across_processes_over_quic";
    let child = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", name, "--nocapture"])
        .env(CHILD, "1")
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&child.stdout);
    assert!(
        output.contains(&format!("trace hash {hash:016x}")),
        "{output}"
    );
}

#[test]
fn all_requests_complete_over_quic_after_faults_end() {
    for seed in 200..215 {
        if let Err(error) = swarm(seed).over_quic().run() {
            panic!("{error}");
        }
    }
}

#[test]
fn discovery_over_quic_is_deterministic() {
    nodes(1, 4).over_quic().run_twice().unwrap();
}
