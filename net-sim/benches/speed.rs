//! Benchmarks the simulator.
//!
//! ```text
//! cargo bench -p smalti-sim --bench speed -- [BENCHMARK]
//! ```
//!
//! `BENCHMARK` is `sans_io`, `discovery`, `group` or `warm-start`. By default, all of them run.

use std::ops::Range;
use std::time::Duration;

use smalti_base::id::StoreId;
use smalti_base::time::Instant;
use smalti_base::{Machine, unique_id};
use smalti_core::collections::{CollectionConfig, Map};
use smalti_core::groups::Storage;
use smalti_core::{Network, NetworkBuilder};
use smalti_sim::sans_io::{Context, Environment, EventLoop, LinkEvent, LinkId, LinkInput, Links};
use smalti_sim::time::SimTime;
use smalti_sim::trace::digest;
use smalti_sim::{NodeIndex, Simulation};

/// A state machine that replies to every message. Each input also postpones its deadline.
struct Echo {
    peer: NodeIndex,
    output: Option<EchoOutput>,
    deadline: Instant,
}

enum EchoOutput {
    Connect(NodeIndex),
    Send(LinkId, u64),
}

impl Machine for Echo {
    type Input = LinkInput<u64>;
    type Output = EchoOutput;

    fn handle(&mut self, now: Instant, input: LinkInput<u64>) {
        self.deadline = now + Duration::from_secs(1);
        self.output = match input {
            LinkInput::Opened(link, _) => Some(EchoOutput::Send(link, 0)),
            LinkInput::Message(link, _, number) => Some(EchoOutput::Send(link, number + 1)),
            LinkInput::Failed(..) => Some(EchoOutput::Connect(self.peer)),
            LinkInput::Incoming(..) | LinkInput::Finished(..) | LinkInput::Closed(..) => None,
        };
    }

    fn handle_timeout(&mut self, _: Instant) {
        self.deadline = Instant::FAR_FUTURE;
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        Some((self.deadline, "silence"))
    }

    fn poll_output(&mut self) -> Option<EchoOutput> {
        self.output.take()
    }

    fn check_invariants(&self) {}
}

struct Net {
    links: Links<u64>,
    nodes: u32,
}

impl Environment<Echo> for Net {
    type Event = LinkEvent<u64>;

    fn start(
        &mut self,
        node: NodeIndex,
        _: u32,
        _: &mut Context<LinkInput<u64>, Self::Event>,
    ) -> Echo {
        let peer = NodeIndex((node.0 + 1) % self.nodes);
        Echo {
            peer,
            output: Some(EchoOutput::Connect(peer)),
            deadline: Instant::FAR_FUTURE,
        }
    }

    fn output(
        &mut self,
        node: NodeIndex,
        output: EchoOutput,
        context: &mut Context<LinkInput<u64>, Self::Event>,
    ) {
        match output {
            EchoOutput::Connect(to) => {
                self.links.connect(node, to, context);
            }
            EchoOutput::Send(link, number) => self.links.send(link, node, number, 8, context),
        }
    }

    fn event(&mut self, event: Self::Event, context: &mut Context<LinkInput<u64>, Self::Event>) {
        if let Some((node, input)) = self.links.handle(event, context) {
            context.deliver(node, input);
        }
    }

    fn digest(input: &LinkInput<u64>) -> u64 {
        digest(input)
    }
}

type Configure = fn(Simulation) -> Simulation;

fn main() {
    // `cargo bench` adds the option `--bench`.
    let selected = std::env::args().skip(1).find(|it| it != "--bench");
    let is_selected = |label| selected.as_deref().is_none_or(|selected| selected == label);
    if is_selected("sans_io") {
        sans_io();
    }
    if is_selected("discovery") {
        cluster("", |simulation| simulation);
        cluster(" without tokio's timers", Simulation::without_tokio_timers);
    }
    if is_selected("group") {
        group("", |simulation| simulation);
        group(" without tokio's timers", Simulation::without_tokio_timers);
    }
    if is_selected("warm-start") {
        warm_start();
    }
}

/// Benchmarks five nodes that share a map. One node writes ten times per second.
fn group(how: &str, configure: Configure) {
    const ID: StoreId = unique_id!("map of the benchmark");
    let simulation = (0..5).fold(
        Simulation::new(1).with_production_settings(),
        |simulation, number| {
            simulation.host(&format!("host-{number}"), move |network| async move {
                let map = Map::<u32, u32>::builder(&network, ID)
                    .online_writer()
                    .await?;
                for count in 0..1_000 {
                    if number == 0 {
                        map.insert(count % 10, count).await?;
                    }
                    smalti_sim::sleep(Duration::from_millis(100)).await;
                }
                Ok(())
            })
        },
    );
    measure(&format!("5 hosts with a map{how}"), &configure(simulation));
}

/// Benchmarks one write to a durable three-node map that has already received 10,000 writes. The
/// benchmark runs once from scratch and once from a warm start.
fn warm_start() {
    const ID: StoreId = unique_id!("durable map of the benchmark");
    let writing = |simulation: Simulation, keys: Range<u32>| {
        let hosts = (0..3).fold(simulation, |simulation, number| {
            let (name, keys) = (format!("host-{number}"), keys.clone());
            let on_disk = |builder: NetworkBuilder| builder.with_data_dir("data");
            simulation.host_with(&name, on_disk, move |network| {
                let keys = keys.clone();
                async move {
                    let durable = CollectionConfig::default().with_storage(Storage::Durable);
                    let map = Map::builder(&network, ID)
                        .with_config(durable)
                        .online_writer()
                        .await?;
                    for key in keys.clone().filter(|_| number == 0) {
                        map.insert(key, key).await?;
                    }
                    while map.len() < keys.end as usize {
                        smalti_sim::sleep(Duration::from_millis(100)).await;
                    }
                    // Keep this node running, because the other nodes may still need it as a member
                    // of the map.
                    smalti_sim::sleep(Duration::from_secs(1)).await;
                    Ok(())
                }
            })
        });
        hosts
            .without_tokio_timers()
            .duration(Duration::from_secs(1_000))
    };
    let filled = writing(Simulation::new(0), 0..10_000).run_to_warm_start();
    let filled = filled.expect("the simulation should succeed");
    let from_scratch = writing(Simulation::new(1), 0..10_001);
    let warm = writing(Simulation::from_warm_start(&filled, 1), 10_000..10_001);
    for (how, simulation) in [("from scratch", from_scratch), ("from a warm start", warm)] {
        let begin = real_time();
        simulation.run().expect("the simulation should succeed");
        println!(
            "a write after 10,000 others, {how}: {:.1?}",
            real_time() - begin
        );
    }
}

/// Benchmarks nodes that discover each other and then stay idle.
fn cluster(how: &str, configure: Configure) {
    for hosts in [2, 4, 8, 10, 16] {
        let simulation = (0..hosts).fold(
            Simulation::new(1).with_production_settings(),
            |simulation, number| {
                simulation.host(
                    &format!("host-{number}"),
                    move |network: Network| async move {
                        let mut catalog = network.discovery().catalog_watch();
                        catalog
                            .wait_for(|catalog| catalog.peers_count() == hosts - 1)
                            .await?;
                        Ok(())
                    },
                )
            },
        );
        let simulation = configure(simulation)
            .duration(Duration::from_secs(120))
            .script(|control| async move { control.sleep(Duration::from_secs(100)).await });
        measure(&format!("{hosts} hosts{how}"), &simulation);
    }
}

fn measure(label: &str, simulation: &Simulation) {
    let begin = real_time();
    let report = simulation.run().expect("the simulation should succeed");
    let elapsed = (real_time() - begin).as_nanos().max(1);
    println!(
        "{label}: {} simulated seconds per real second, {} events, hash {:016x}",
        u128::from(report.time.as_nanos()) / elapsed,
        report.events,
        report.trace_hash
    );
}

/// Benchmarks the sans-IO event loop with trivial state machines.
fn sans_io() {
    for nodes in [3, 5, 100, 1_000] {
        let mut event_loop = EventLoop::new(
            1,
            Net {
                links: Links::default(),
                nodes,
            },
        );
        for _ in 0..nodes {
            event_loop.add_node();
        }
        let begin = real_time();
        let mut until = SimTime::ZERO;
        while event_loop.trace().events() < 10_000_000 {
            until = until + Duration::from_secs(1);
            event_loop.run_until(until);
        }
        let elapsed = (real_time() - begin).as_nanos();
        let per_second = u128::from(event_loop.trace().events()) * 1_000_000_000 / elapsed;
        println!(
            "{nodes} nodes: {per_second} events/s, {} simulated seconds per real second, hash \
             {:016x}",
            u128::from(until.as_nanos()) / elapsed,
            event_loop.trace().hash()
        );
    }
}

#[expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "measures the simulator from outside"
)]
fn real_time() -> std::time::Instant {
    std::time::Instant::now()
}
