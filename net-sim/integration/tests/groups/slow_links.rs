//! Tests groups with default settings on links with little bandwidth.

#![expect(clippy::disallowed_types, reason = "tokio's clock is simulated")]

use std::cell::Cell;
use std::error::Error;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::try_join_all;
use smalti_core::Network;
use smalti_core::collections::{Map, MapWriter};
use smalti_core::groups::LeadershipPreference;
use smalti_sim::faults::LinkFaults;
use smalti_sim::{AppResult, Simulation};
use tokio::time::{Instant, sleep};

const HOSTS: [&str; 3] = ["leader", "follower", "third"];
const SECOND: Duration = Duration::from_secs(1);
const RTT: Duration = Duration::from_millis(40);

/// The bandwidth of each path in bytes per second, which is 10 Mbit/s.
const BANDWIDTH: u64 = 1_250_000;

/// The length of a value whose command is just within the limit of 8 MiB.
const LONGEST: usize = (8 << 20) - 1_024;

type Maps = [MapWriter<u64, String>; 2];

/// Opens two maps that the first host leads, and waits until they are idle.
async fn open(network: &Network, host: &str) -> Result<Maps, Box<dyn Error + Send + Sync>> {
    let leads = host == HOSTS[0];
    sleep(if leads { Duration::ZERO } else { 5 * SECOND }).await;
    let maps = [
        Map::builder(network, "busy").online_writer().await?,
        Map::builder(network, "other").online_writer().await?,
    ];
    for map in maps.iter().filter(|_| !leads) {
        // With this factor, the election timeout remains the default.
        map.set_leadership_preference(LeadershipPreference::Reluctant { factor: 1 })?;
    }
    sleep(20 * SECOND).await;
    for map in &maps {
        assert_eq!(map.status().leader == Some(network.local().id()), leads);
    }
    Ok(maps)
}

/// Runs `work` on the host `actor`, and asserts that no election takes place. Returns the number of
/// bytes that the host has sent.
fn run(actor: &'static str, work: impl AsyncFn(&Maps) -> AppResult + Copy + 'static) -> u64 {
    let is_done = Rc::new(Cell::new(false));
    let sent = Rc::new(Cell::new(0));
    let mut simulation = Simulation::new(1)
        .with_production_settings()
        .duration(120 * SECOND);
    for host in HOSTS {
        let is_done = is_done.clone();
        simulation = simulation.service(host, move |network| {
            let is_done = is_done.clone();
            async move {
                let maps = open(&network, host).await?;
                if host == actor {
                    let terms = || maps.each_ref().map(|map| map.status().term);
                    let before = terms();
                    work(&maps).await?;
                    sleep(3 * SECOND).await;
                    assert_eq!(terms(), before, "a healthy leader was deposed");
                    is_done.set(true);
                }
                std::future::pending().await
            }
        });
    }
    let result = sent.clone();
    let simulation = simulation.script(move |control| {
        let is_done = is_done.clone();
        let sent = sent.clone();
        async move {
            control.links(
                LinkFaults::constant(RTT / 2)
                    .with_bandwidth(BANDWIDTH)
                    .with_buffer(Duration::from_secs(60)),
            );
            control.wait_until(|| is_done.get()).await;
            sent.set(control.bytes_sent(actor));
        }
    });
    simulation.run().expect("the work succeeds");
    result.get()
}

/// Writes `count` values of `len` bytes concurrently, and asserts that they cross `hops` links in
/// little more than the transmission time. Meanwhile, both maps must stay responsive.
async fn write([busy, other]: &Maps, count: u64, len: usize, hops: u32) -> AppResult {
    let begun = Instant::now();
    let is_done = Cell::new(false);
    let writes = async {
        let result = try_join_all((0..count).map(|key| busy.insert(key, "x".repeat(len)))).await;
        is_done.set(true);
        result.map(|_| begun.elapsed())
    };
    let others = async {
        // The first seconds show that the bulk data alone causes no election.
        sleep(4 * SECOND).await;
        while !is_done.get() {
            let begun = Instant::now();
            other.insert(0, String::new()).await?;
            assert!(begun.elapsed() < SECOND, "{:?}", begun.elapsed());
            sleep(SECOND).await;
        }
        AppResult::Ok(())
    };
    let (took, others) = futures_util::future::join(writes, others).await;
    let took = took?;
    let transmission = SECOND * (count as usize * len) as u32 / BANDWIDTH as u32;
    println!("{count} x {len} B: {took:.1?}, of which one link requires {transmission:.1?}");
    assert!(took < transmission * hops * 3 / 2, "{took:?}");
    others
}

#[track_caller]
fn assert_copies(sent: u64, len: usize, copies: f64) {
    let ratio = sent as f64 / len as f64;
    println!("sent {ratio:.2} times the bytes");
    assert!(ratio < copies * 1.15, "sent {ratio:.2} times the bytes");
}

#[test]
fn longest_write_at_the_leader_causes_no_election() {
    let sent = run("leader", async |maps| write(maps, 1, LONGEST, 1).await);
    assert_copies(sent, LONGEST, 2.0);
}

#[test]
fn longest_write_at_a_follower_is_sent_once() {
    let sent = run("follower", async |maps| write(maps, 1, LONGEST, 2).await);
    assert_copies(sent, LONGEST, 1.0);
}

#[test]
fn many_writes_at_a_follower_are_pipelined_and_sent_once() {
    let sent = run("follower", async |maps| write(maps, 8_000, 1_000, 1).await);
    assert_copies(sent, 8_000_000, 1.0);
}

#[test]
fn strong_read_does_not_wait_for_a_large_write() {
    run("leader", async |[busy, _]| {
        let read = async {
            sleep(SECOND / 2).await;
            busy.strong().await.map(|view| view.len())
        };
        let (write, read) =
            futures_util::future::join(busy.insert(0, "x".repeat(4_000_000)), read).await;
        write?;
        assert_eq!(read?, 0);
        Ok(())
    });
}

#[test]
fn strong_read_at_a_quiet_leader_takes_one_round_trip() {
    run("leader", async |[map, _]| {
        for pause in [0, 1, 2, 3, 30] {
            sleep(pause * SECOND).await;
            let begun = Instant::now();
            map.strong().await?;
            assert!(begun.elapsed() < RTT * 5 / 4, "{:?}", begun.elapsed());
        }
        Ok(())
    });
}
