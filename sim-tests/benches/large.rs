//! Benchmarks how a simulated network of complete nodes scales.
//!
//! There is one stream per 10 nodes and one group per 20, so 1,000 nodes have 100 streams and 50
//! groups. All nodes start simultaneously with one bootstrap address.
//!
//! `cargo bench -p smalti-sim-tests --bench large [-- NODES..]`
//!
//! Pass the sizes in ascending order. The default is 10, 100 and 1,000.

#[path = "../../net-real/benches/common/process.rs"]
mod process;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::SinkExt;
use smalti_base::id::{PeerId, StoreId, Tag};
use smalti_core::Network;
use smalti_core::collections::Map;
use smalti_sim::campaign::Stopwatch;
use smalti_sim::{AppResult, Control, Simulation};

use self::process::resident;

/// The number of nodes per stream. One node produces, and the others consume.
const STREAM: usize = 10;
/// The number of nodes per group. In each block of this many nodes, [`MEMBERS`] nodes share a map.
const GROUP_EVERY: usize = 20;
const MEMBERS: usize = 5;
/// The interval between the messages of a stream, and between the writes to a map.
const PACE: Duration = Duration::from_secs(1);
/// The duration of the steady-state measurement. On average, each node announces itself once in
/// this time.
const STEADY: Duration = Duration::from_secs(15);

/// The number of nodes that have reached each milestone.
#[derive(Default)]
struct Milestones {
    know_all: Cell<usize>,
    stream: Cell<usize>,
    have_written: Cell<usize>,
    saw_change: Cell<usize>,
    last: Cell<Option<Network>>,
}

fn main() {
    // Ignore the `--bench` argument that Cargo adds.
    let arguments = std::env::args().skip(1).filter(|it| it != "--bench");
    let size = |text: String| {
        text.parse()
            .ok()
            .filter(|nodes| *nodes > 0 && nodes % STREAM == 0)
    };
    let mut sizes: Vec<usize> = arguments
        .map(|it| size(it).expect("sizes must be multiples of 10"))
        .collect();
    if sizes.is_empty() {
        sizes = vec![10, 100, 1_000];
    }
    let memory = resident();
    for nodes in sizes {
        println!(
            "{nodes} nodes, {} streams, {} groups",
            nodes / STREAM,
            nodes.div_ceil(GROUP_EVERY)
        );
        let milestones = Rc::new(Milestones::default());
        let mut simulation = Simulation::new(1);
        let last = simulation.peer_id(&name(nodes - 1));
        for number in 0..nodes {
            let milestones = milestones.clone();
            simulation = simulation.service(&name(number), move |network| {
                run_node(network, number, nodes, last, milestones.clone())
            });
        }
        let simulation =
            simulation.script(move |control| measure(control, nodes, milestones.clone(), memory));
        if let Err(error) = simulation.run() {
            panic!("{error}");
        }
    }
}

fn name(number: usize) -> String {
    format!("n{number}")
}

/// Runs the application of one node. The node `last` gets a new tag at the end of the run.
async fn run_node(
    network: Network,
    number: usize,
    nodes: usize,
    last: PeerId,
    milestones: Rc<Milestones>,
) -> AppResult {
    if number == nodes - 1 {
        milestones.last.set(Some(network.clone()));
    }
    let all = futures_util::future::try_join3(
        watch(&network, nodes, last, &milestones),
        stream(&network, number, &milestones),
        write_map(&network, number, &milestones),
    );
    all.await.map(drop)
}

/// Waits until the node has discovered all peers, and then until it sees the new tag of `last`.
async fn watch(
    network: &Network,
    nodes: usize,
    last: PeerId,
    milestones: &Milestones,
) -> AppResult {
    let mut catalog = network.discovery().catalog_watch();
    catalog.wait_for(|it| it.peers_count() == nodes - 1).await?;
    milestones.know_all.update(|count| count + 1);
    catalog
        .wait_for(|it| it.get(&last).is_some_and(|entry| !entry.tags().is_empty()))
        .await?;
    milestones.saw_change.update(|count| count + 1);
    Ok(())
}

/// Produces or consumes the node's stream.
async fn stream(network: &Network, number: usize, milestones: &Milestones) -> AppResult {
    let (streams, id) = (network.streams(), format!("stream {}", number / STREAM));
    if number % STREAM == STREAM - 1 {
        let mut producer = streams.producer::<u64>().with_stream_id(&*id).build()?;
        milestones.stream.update(|count| count + 1);
        loop {
            producer.when().subscribed().await?;
            producer.send(7).await?;
            network.clock().sleep(PACE).await;
        }
    }
    let mut consumer = streams.consumer::<u64>().with_stream_id(&*id).build()?;
    consumer.recv().await.ok_or("the stream has ended")?;
    milestones.stream.update(|count| count + 1);
    while consumer.recv().await.is_some() {}
    Ok(())
}

/// Writes to the node's map, if the node is a member of one.
async fn write_map(network: &Network, number: usize, milestones: &Milestones) -> AppResult {
    if number % GROUP_EVERY >= MEMBERS {
        return Ok(());
    }
    let id = StoreId::from(&*format!("map {}", number / GROUP_EVERY));
    let map = Map::<usize, u64>::builder(network, id)
        .online_writer()
        .await?;
    map.insert(number, 0).await?;
    milestones.have_written.update(|count| count + 1);
    for value in 1.. {
        network.clock().sleep(PACE * MEMBERS as u32).await;
        map.insert(number, value).await?;
    }
    Ok(())
}

/// Prints each result as soon as it is available. `memory` is the resident memory of the process
/// before any node started, in KiB.
async fn measure(control: Control, nodes: usize, milestones: Rc<Milestones>, memory: f64) {
    let reached = async |description: &str, count: &Cell<usize>, all: usize| {
        let begun = control.elapsed();
        control.wait_until(|| count.get() == all).await;
        println!("  {description} after {:.2?}", control.elapsed() - begun);
    };
    let sent = || -> Vec<u64> {
        (0..nodes)
            .map(|number| control.bytes_sent(&name(number)))
            .collect()
    };
    futures_util::future::join3(
        reached("each node knows all others", &milestones.know_all, nodes),
        reached("each consumer has a message", &milestones.stream, nodes),
        reached(
            "each member has written",
            &milestones.have_written,
            nodes.div_ceil(GROUP_EVERY) * MEMBERS,
        ),
    )
    .await;
    println!("  sent during startup: {}", spread(sent(), 1.0, "kB"));

    control.sleep(STEADY / 2).await;
    let (before, stopwatch) = (sent(), Stopwatch::start());
    control.sleep(STEADY).await;
    let busy = stopwatch.cpu_time().div_duration_f64(STEADY) / nodes as f64;
    let since = sent()
        .into_iter()
        .zip(before)
        .map(|(now, before)| now - before);
    println!(
        "  sent in steady state: {}",
        spread(since.collect(), STEADY.as_secs_f64(), "kB/s")
    );
    println!(
        "  each node, with its share of the simulator: {:.3} % of a core, {:.0} KiB",
        100.0 * busy,
        (resident() - memory) / nodes as f64
    );

    let last = milestones.last.take().expect("all nodes have started");
    let tagged = last.discovery().add_tags([Tag::from("new")]);
    tagged.expect("the node should be running");
    reached(
        "each node knows of a new tag",
        &milestones.saw_change,
        nodes,
    )
    .await;
}

/// Formats the mean and the maximum of the nodes' traffic. Each value is converted to kB and
/// divided by `per`.
fn spread(bytes: Vec<u64>, per: f64, unit: &str) -> String {
    let mean = bytes.iter().sum::<u64>() as f64 / bytes.len() as f64 / 1e3 / per;
    let most = bytes.into_iter().max().unwrap_or(0) as f64 / 1e3 / per;
    format!("{mean:.1} {unit} by each node, {most:.1} {unit} by the busiest")
}
