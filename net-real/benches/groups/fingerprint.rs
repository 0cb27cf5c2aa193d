//! Compares the cost of the fingerprint of a `Serialized` state with the cost of a write.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::time::Instant;

use serde::Serialize;
use smalti_base::value;

use super::counters::Cost;
use super::{Add, Cluster, NODES, SPAN};

/// The maximum number of bytes of state that a member fingerprints per log entry.
const BYTES_PER_ENTRY: f64 = 64.0;

/// Prints the highest share that fingerprints can have in the CPU time of a write.
pub(super) async fn highest_share(cluster: &Cluster) {
    let (start, before) = (Instant::now(), Cost::so_far());
    let mut writes = 0;
    while start.elapsed() < SPAN {
        let written = cluster.leader().execute(Add(1)).await;
        written.expect("a quorum should be available");
        writes += 1;
    }
    let write = (Cost::so_far().cpu - before.cpu).as_secs_f64() / (writes * NODES) as f64;
    println!(
        "  a write takes {:.1} us of CPU time per member",
        write * 1e6
    );
    let accounts = (0..50_000_u64).map(|id| (format!("account {id}"), id * id));
    print("names and numbers", &BTreeMap::from_iter(accounts), write);
    print("one-byte numbers", &vec![7_u8; 1 << 20], write);
}

/// Prints the share for `state`, if a write takes `write` seconds.
fn print(name: &str, state: &impl Serialize, write: f64) {
    const ROUNDS: usize = 20;
    let mut encoded = bytes::BytesMut::new();
    value::encode(state, &mut encoded).expect("the state can be encoded");
    let start = Instant::now();
    for _ in 0..ROUNDS {
        // A member also joins the chunks of the snapshot.
        let joined = black_box(encoded.to_vec());
        black_box(value::event_fingerprint(&joined));
    }
    let per_byte = start.elapsed().as_secs_f64() / (ROUNDS * encoded.len()) as f64;
    println!(
        "  fingerprint of {name}: {:.1} ns per byte, at most {:.2} % of a write",
        per_byte * 1e9,
        per_byte * BYTES_PER_ENTRY / write * 100.0
    );
}
