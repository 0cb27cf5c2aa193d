//! `overlay-scale`: a large network joins through one node, and the traffic is measured.

use std::time::Duration;

use smalti_base::id::Tag;
use smalti_base::wire::PeerAddr;
use smalti_discovery::tickets::{TicketClass, TicketVersionTag, TicketVersionTags};
use smalti_discovery::{Command, Config, Input, LocalChange, RequestId, VerifiedEntry};
use smalti_sim::NodeIndex;
use smalti_sim::faults::{FaultSchedule, Latency, LinkFaults};
use smalti_sim::rng::{Streams, below, between};
use smalti_sim::time::SimTime;

use super::checks::{ACTIVE_MAX, check_catalogs, check_connectivity, observe, settle};
use super::network::{Overlay, OverlayEnvironment};
use crate::sans_io::EventLoop;
use crate::{Nodes, Options, Outcome, Scenario};

/// The scenario `overlay-scale`.
pub struct Scale;

/// The time limit for convergence after the last node has joined.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time limit for an announcement to reach every node and for the resulting traffic to end.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum traffic per node for an announcement, as a multiple of entry size times fan-out.
const ANNOUNCEMENT_FACTOR: usize = 3;
/// The number of entries that the last node is missing when it joins.
const UNKNOWN: usize = 10;
/// The maximum synchronisation traffic for those missing entries, in bytes.
const SYNC_BYTES_MAX: usize = 40_000;

impl Scenario for Scale {
    fn name(&self) -> &'static str {
        "overlay-scale"
    }

    fn description(&self) -> &'static str {
        "a large network joins through one node; announcement and join traffic stays within \
         bounds"
    }

    fn nodes(&self) -> Nodes {
        Nodes {
            default: 1_000,
            min: 20,
            max: 5_000,
        }
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[]
    }

    fn accepts_faults(&self) -> bool {
        false
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let nodes = options.nodes(self.nodes());
        let streams = Streams::new(seed);
        let plan = ScalePlan::generate(&streams);
        let unseeded = NodeIndex(nodes - 1);
        let network = OverlayEnvironment::new(&streams, nodes, 1, plan.config.clone())
            .with_unseeded(unseeded);
        let mut world = EventLoop::new(seed, network);
        world.trace_mut().record_lines(options.lines.clone());
        world.add_faults(&FaultSchedule {
            links: plan.links,
            events: Vec::new(),
        });
        let generated = vec![format!("{plan:?}")];
        observe(world, generated, |world, measured| {
            join(world, &plan, nodes - 1, &streams, measured)?;
            let node = below(&mut streams.stream("announcer"), u64::from(nodes - 1));
            let node = NodeIndex(node as u32);
            let tag = LocalChange::AddTags(vec![Tag::from("announced")]);
            let plain = announce(world, node, tag, nodes - 1, measured)?;
            // Simulate the announcement of a node that has tickets of one class.
            let mark = TicketVersionTag::of(&[1; 16], std::iter::empty());
            let marks = TicketVersionTags::default().with(TicketClass::from("a class"), Some(mark));
            let marks = smalti_base::wire::encode(&marks).expect("marks can be encoded");
            let marks = LocalChange::SetExtension(TicketVersionTags::EXTENSION, marks.into());
            let with_ticket = announce(world, node, marks, nodes - 1, measured)?;
            if with_ticket * 10 > plain * 11 {
                return Err(format!(
                    "an announcement has {with_ticket} bytes with a ticket, and {plain} without"
                ));
            }
            join_knowing_most(world, unseeded, &plan, &streams, measured)
        })
    }
}

/// The parameters generated from the seed.
#[derive(Debug)]
struct ScalePlan {
    links: LinkFaults,
    /// The period over which nodes join. If it is zero, all nodes join simultaneously.
    join_period: Duration,
    /// Whether periodic announcements are effectively disabled, so that nodes only announce
    /// changes.
    quiet: bool,
    config: Config,
}

impl ScalePlan {
    fn generate(streams: &Streams) -> Self {
        let mut rng = streams.stream("plan");
        let latency = match below(&mut rng, 3) {
            0 => Latency::constant(between(
                &mut rng,
                Duration::from_micros(100),
                Duration::from_millis(5),
            )),
            _ => {
                let min = between(
                    &mut rng,
                    Duration::from_millis(1),
                    Duration::from_millis(50),
                );
                let mean = min + between(&mut rng, Duration::ZERO, Duration::from_millis(50));
                let max = mean * 5;
                Latency { min, mean, max }
            }
        };
        let links = LinkFaults::default()
            .with_latency(latency)
            .with_loss_ppm(below(&mut rng, 2) as u32 * 10_000);
        let join_period = match below(&mut rng, 4) {
            0 => Duration::ZERO,
            1 => Duration::from_secs(1),
            _ => Duration::from_secs(20),
        };
        let mut config = Config::default();
        // Half of the runs have no periodic announcements, so the join protocol alone must achieve
        // convergence.
        let quiet = below(&mut rng, 2) == 0;
        if quiet {
            config.announce_interval = Duration::from_secs(20 * 60);
            config.purge_after = Duration::from_secs(2 * 60 * 60);
        }
        Self {
            links,
            join_period,
            quiet,
            config,
        }
    }
}

/// Adds `nodes` nodes and waits until they converge.
fn join(
    world: &mut Overlay,
    plan: &ScalePlan,
    nodes: u32,
    streams: &Streams,
    measured: &mut Vec<String>,
) -> Result<(), String> {
    let mut rng = streams.stream("joins");
    let mut times: Vec<Duration> = (1..nodes)
        .map(|_| between(&mut rng, Duration::ZERO, plan.join_period))
        .collect();
    times.sort_unstable();
    world.add_node();
    for time in times {
        world.run_until(SimTime::from(time));
        world.add_node();
    }
    let joined = world.now();
    settle(world, CONVERGENCE_TIMEOUT, |world| {
        check_catalogs(world)?;
        check_connectivity(world)
    })
    .map_err(|cause| {
        format!("the network has not converged after {CONVERGENCE_TIMEOUT:?}: {cause}")
    })?;
    let elapsed = world.now().since(joined);
    measured.push(format!(
        "converged {elapsed:?} after the last of {nodes} nodes joined"
    ));
    Ok(())
}

/// Applies `change` at `node` and measures the resulting traffic of each node. Returns the length
/// of the announced entry.
fn announce(
    world: &mut Overlay,
    node: NodeIndex,
    change: LocalChange,
    nodes: u32,
    measured: &mut Vec<String>,
) -> Result<usize, String> {
    let id = world.environment().members.id(node);
    // The change gets the next version, because only the node itself creates versions of its entry.
    let version = local_entry(world, node)?.version().next();
    world.environment_mut().0.meter.announcement = Some((id, version));
    world.environment_mut().0.meter.sent.fill(0);
    world.input(
        node,
        Input::Request {
            request: RequestId(1),
            command: Command::Local(change),
        },
    );
    let announced = world.now();
    settle(world, PROPAGATION_TIMEOUT, |world| {
        let mut machines = world.machines();
        let lacking = machines.find(|(_, machine)| {
            machine
                .catalog()
                .get(&id)
                .is_none_or(|it| it.version() < version)
        });
        lacking.map_or(Ok(()), |(node, _)| {
            Err(format!("{node} has not received it"))
        })
    })
    .map_err(|cause| {
        format!("an announcement did not propagate within {PROPAGATION_TIMEOUT:?}: {cause}")
    })?;
    let elapsed = world.now().since(announced);
    world.run_until(announced + PROPAGATION_TIMEOUT);
    let meter = &mut world.environment_mut().0.meter;
    meter.announcement = None;
    let most = meter.sent.iter().max().copied().unwrap_or_default();
    let mean = meter.sent.iter().sum::<usize>() / nodes as usize;
    let entry = local_entry(world, node)?.wire_len();
    let allowed = ANNOUNCEMENT_FACTOR * entry * ACTIVE_MAX;
    measured.push(format!(
        "an announcement of {entry} bytes reached all nodes after {elapsed:?}; bytes sent per \
         node: mean {mean}, maximum {most}, limit {allowed}"
    ));
    if most > allowed {
        return Err(format!(
            "a node sent {most} bytes for an announcement of {entry}; {allowed} are allowed"
        ));
    }
    Ok(entry)
}

/// Adds the last node, which already knows all but a few of the other nodes.
fn join_knowing_most(
    world: &mut Overlay,
    unseeded: NodeIndex,
    plan: &ScalePlan,
    streams: &Streams,
    measured: &mut Vec<String>,
) -> Result<(), String> {
    let mut known: Vec<VerifiedEntry> = world
        .machine(NodeIndex(0))
        .into_iter()
        .flat_map(|machine| machine.catalog().signed_peers().cloned())
        .collect();
    let mut rng = streams.stream("unknown");
    for _ in 0..UNKNOWN.min(known.len()) {
        let index = below(&mut rng, known.len() as u64) as usize;
        known.swap_remove(index);
    }
    assert_eq!(world.add_node(), unseeded);
    let mut request = 0;
    let mut submit = |world: &mut Overlay, command| {
        request += 1;
        let request = RequestId(request);
        world.input(unseeded, Input::Request { request, command });
    };
    for entry in known {
        submit(world, Command::Feed(entry));
    }
    world.environment_mut().0.meter.joiner = Some(unseeded);
    let bootstrap: PeerAddr = world.environment().members.address(NodeIndex(0));
    submit(world, Command::Dial(vec![bootstrap]));
    let joined = world.now();
    settle(world, CONVERGENCE_TIMEOUT, check_catalogs).map_err(|cause| {
        format!("a node with an almost complete catalog failed to join: {cause}")
    })?;
    let elapsed = world.now().since(joined);
    world.run_until(joined + PROPAGATION_TIMEOUT);
    let meter = &world.environment().meter;
    let bytes = meter.sync_bytes;
    let messages = meter.messages;
    measured.push(format!(
        "a node that knew all but {UNKNOWN} entries joined in {elapsed:?}, \
         with {bytes} bytes in {messages} messages of synchronisation"
    ));
    // Check the limit only in runs without periodic announcements. With a thousand nodes, some
    // announcements are always in flight. They make the catalogs differ and thereby add
    // synchronisation traffic that is not a cost of joining.
    if plan.quiet && bytes >= SYNC_BYTES_MAX {
        return Err(format!(
            "a node that knew all but {UNKNOWN} entries cost {bytes} bytes of synchronisation; \
             {SYNC_BYTES_MAX} are allowed"
        ));
    }
    Ok(())
}

/// Returns the local entry of `node`.
fn local_entry(world: &Overlay, node: NodeIndex) -> Result<VerifiedEntry, String> {
    let machine = world.machine(node);
    let own = machine.and_then(|machine| machine.catalog().local().cloned());
    own.ok_or_else(|| format!("{node} has no local entry"))
}
