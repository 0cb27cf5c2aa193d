//! A world, which is a generated application as plain data.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;
use std::{fmt, fs};

use serde::{Deserialize, Serialize};
use smalti::groups::ConsensusConfig;
use smalti_sim::faults::{Latency, LinkFaults};
use smalti_sim::{NodeIndex, OperationId};

use super::actions::StepAction;
use super::reach::CLOCK_STEP;

/// The settings of a few nodes, and the steps that they perform.
///
/// Every sublist of the steps is a valid world, because a call opens the handle that it lacks, and
/// a step that is impossible does nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct World {
    /// The seed of the simulation, which determines the schedule but not the steps.
    pub(super) seed: u64,
    pub(super) setup: WorldSetup,
    pub(super) steps: Vec<WorldStep>,
}

/// The dimensions of a world. The default of each field is its simplest value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct WorldSetup {
    pub(super) subject: Subject,
    /// The settings of each node. The last node may be the guest.
    pub(super) nodes: Vec<NodeSettings>,
    pub(super) is_durable: bool,
    pub(super) protection: Protection,
    /// The credential that the guest lacks, if there is a guest.
    pub(super) guest: Option<Credential>,
    /// Whether a guest without a ticket requires tickets, so that its settings match the group's.
    pub(super) guest_requires_tickets: bool,
    /// The mean one-way latency in milliseconds, or `None` for the simulator's default links.
    pub(super) latency_ms: Option<u64>,
    pub(super) has_jitter: bool,
    /// The bytes per second that the paths from and to the last node carry, if they are limited.
    pub(super) bandwidth: Option<u64>,
    /// The limit on the queues of each producer in bytes, or `None` for the default.
    pub(super) queue_limit: Option<usize>,
    pub(super) bootstrap: BootstrapList,
    /// The nodes that still reach each other if they are partitioned.
    pub(super) far_side: BTreeSet<usize>,
    /// Whether the far side is partitioned before its nodes have met the others.
    pub(super) starts_partitioned: bool,
    /// Whether the nodes lack a data directory, so that their keys change at a restart.
    pub(super) is_diskless: bool,
    pub(super) has_small_disks: bool,
    /// The node whose disk cannot hold the large values until it is enlarged for the audit.
    pub(super) tiny_disk: Option<usize>,
    /// Whether a sync takes long enough that a crash can interrupt it.
    pub(super) has_slow_disks: bool,
    /// Whether the simulator lowers the product's limits.
    pub(super) has_lowered_limits: bool,
    /// Whether the hosts run on turmoil, which is slower than the simulator's own executor.
    pub(super) uses_turmoil: bool,
    /// The fault of one node that begins after the audit and never ends.
    pub(super) lasting_fault: Option<PermanentFault>,
}

/// The feature that a world uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Subject {
    #[default]
    Map,
    /// Leases that publish a value.
    Leases,
    /// Leases without a value.
    Locks,
    Stream,
    Functions,
    Log,
    /// An application's own state machine.
    Machine,
}

impl Subject {
    /// Returns whether the world opens and ends the members of a group.
    pub(super) const fn is_group(self) -> bool {
        matches!(self, Self::Map | Self::Leases | Self::Locks)
    }

    /// Returns whether each node is either a durable member or a client throughout the run.
    pub(super) const fn has_fixed_members(self) -> bool {
        matches!(self, Self::Log | Self::Machine)
    }
}

/// The bootstrap list of the nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum BootstrapList {
    /// The id and the address of node 0, which retains its key.
    #[default]
    OnePeer,
    /// The id and the address of any running node, whose key changes at each start. The first
    /// processes list node 0.
    Contact,
    /// The ids and the addresses of the first three nodes. All nodes retain their keys.
    ThreePeers,
    /// No list. The nodes find each other with mDNS.
    Empty,
}

/// The settings in which one node differs from the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum NodeSettings {
    #[default]
    Defaults,
    /// A command timeout and a lease TTL of 5 s.
    ShortTimeouts,
    /// An election timeout of 3 s.
    SlowElections,
    /// A snapshot after every four entries.
    FrequentSnapshots,
    /// A call that lacks a handle opens a client instead of a writer, if a client can make it.
    PrefersClient,
    /// The earlier version of the state machine, until a step upgrades the node.
    OldVersion,
}

/// The credentials that the group requires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Protection {
    #[default]
    Open,
    /// A group key and a write key.
    Keys,
    /// Both keys, and a ticket that changes at every restart.
    Tickets,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Credential {
    GroupKey,
    WriteKey,
    Ticket,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PermanentFault {
    pub(super) node: usize,
    /// A crash, a partition or a freeze.
    pub(super) action: StepAction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct WorldStep {
    pub(super) node: usize,
    pub(super) action: StepAction,
    /// Selects a handle, a key, a duration or a variant of the action.
    #[serde(default)]
    pub(super) argument: u8,
    /// The time after which the future of the call is dropped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) cancel_after_ms: Option<u64>,
    /// The time until the next step. By default, the next step waits for this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) next_after_ms: Option<u64>,
}

impl WorldStep {
    pub(super) const fn new(node: usize, action: StepAction) -> Self {
        Self {
            node,
            action,
            argument: 0,
            cancel_after_ms: None,
            next_after_ms: None,
        }
    }
}

impl NodeSettings {
    pub(super) fn consensus_config(self) -> ConsensusConfig {
        match self {
            Self::SlowElections => {
                ConsensusConfig::default().with_election_timeout(Duration::from_secs(3))
            }
            Self::FrequentSnapshots => ConsensusConfig::default().with_snapshot_interval(4),
            _ => ConsensusConfig::default(),
        }
    }

    pub(super) const fn command_timeout(self) -> Duration {
        Duration::from_secs(match self {
            Self::ShortTimeouts => 5,
            _ => 30,
        })
    }

    pub(super) const fn time_to_live(self) -> Duration {
        Duration::from_secs(match self {
            Self::ShortTimeouts => 5,
            _ => 10,
        })
    }
}

impl WorldSetup {
    pub(super) fn uses_mdns(&self) -> bool {
        self.bootstrap == BootstrapList::Empty
    }

    /// Returns whether the nodes choose their bootstrap peers themselves.
    pub(super) const fn uses_seats(&self) -> bool {
        matches!(
            self.bootstrap,
            BootstrapList::Empty | BootstrapList::Contact
        )
    }

    /// Returns the number of listed nodes, which are the first ones. Without a list, node 0 counts.
    pub(super) fn bootstrap_peers(&self) -> usize {
        match self.bootstrap {
            BootstrapList::ThreePeers => self.nodes.len().min(3),
            _ => 1,
        }
    }

    /// Returns whether two nodes still reach each other if they are partitioned.
    pub(super) fn share_far_side(&self, first: usize, second: usize) -> bool {
        self.far_side.contains(&first) && self.far_side.contains(&second)
    }

    pub(super) fn is_guest(&self, node: usize) -> bool {
        self.guest.is_some() && node + 1 == self.nodes.len()
    }

    /// Returns whether `node` is a client throughout the run, and therefore has no disk.
    pub(super) fn is_diskless_client(&self, node: usize) -> bool {
        self.subject.has_fixed_members() && self.nodes[node] == NodeSettings::PrefersClient
    }

    pub(super) fn has_data_dir(&self, node: usize) -> bool {
        !self.is_diskless && !self.is_diskless_client(node)
    }

    /// Returns a bound on the time of one round trip, including a sync at the peer.
    pub(super) fn round_trip(&self) -> Duration {
        let mean = 2 * Duration::from_millis(self.latency_ms.unwrap_or(20));
        let sync = Duration::from_millis(if self.has_slow_disks { 200 } else { 0 });
        sync + if self.has_jitter { 2 * mean } else { mean }
    }

    /// Returns the longest time of one round trip, including the buffers of a slow link.
    pub(super) fn loaded_round_trip(&self) -> Duration {
        let buffer = self.bandwidth.map(|_| LinkFaults::default().buffer);
        self.longest_round_trip() + 2 * buffer.unwrap_or_default()
    }

    /// Returns the longest time of one round trip on links that are not saturated.
    pub(super) fn longest_round_trip(&self) -> Duration {
        match self.latency_ms {
            // Each node handles a packet in the step after its arrival.
            Some(_) => self.round_trip() + 2 * CLOCK_STEP,
            None => 2 * Latency::default().max,
        }
    }
}

/// The kinds of parts that shrinking can remove. The search first tries to remove a whole kind.
#[derive(Clone, Copy)]
enum WorldPart {
    Step,
    Cancellation,
    Delay,
    Node,
    Settings,
    Dimension,
}

/// Presents the parts of a world to `campaign shrink` as operations.
struct PartFilter<'a> {
    enabled: Option<&'a BTreeSet<OperationId>>,
    retained: Vec<OperationId>,
}

impl PartFilter<'_> {
    fn retains(&mut self, part: WorldPart, number: usize) -> bool {
        let id = OperationId {
            host: NodeIndex(part as u32),
            boot: 0,
            point: None,
            number: number as u32,
        };
        let is_retained = self.enabled.is_none_or(|enabled| enabled.contains(&id));
        if is_retained {
            self.retained.push(id);
        }
        is_retained
    }

    /// Resets `value` to its default, unless the part is retained.
    fn simplify<T: Default + PartialEq>(&mut self, part: WorldPart, number: usize, value: &mut T) {
        if *value != T::default() && !self.retains(part, number) {
            *value = T::default();
        }
    }
}

impl World {
    /// Reads a saved world.
    ///
    /// # Panics
    /// Panics if the file cannot be read or is not a world.
    pub(super) fn load(path: &Path) -> Self {
        let name = path.display();
        let text = fs::read_to_string(path)
            .unwrap_or_else(|error| panic!("failed to read {name}: {error}"));
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{name} is not a world: {error}"))
    }

    /// Removes the steps, cancellations, delays, nodes and dimensions that are not `enabled`, and
    /// returns the ids of the remaining parts.
    pub(super) fn restrict(&mut self, enabled: Option<&BTreeSet<OperationId>>) -> Vec<OperationId> {
        let mut filter = PartFilter {
            enabled,
            retained: Vec::new(),
        };
        let setup = &mut self.setup;
        filter.simplify(WorldPart::Dimension, 0, &mut setup.latency_ms);
        filter.simplify(WorldPart::Dimension, 1, &mut setup.has_jitter);
        filter.simplify(WorldPart::Dimension, 2, &mut setup.bootstrap);
        filter.simplify(WorldPart::Dimension, 3, &mut setup.is_diskless);
        filter.simplify(WorldPart::Dimension, 4, &mut setup.has_small_disks);
        filter.simplify(WorldPart::Dimension, 5, &mut setup.has_lowered_limits);
        filter.simplify(WorldPart::Dimension, 6, &mut setup.uses_turmoil);
        filter.simplify(WorldPart::Dimension, 7, &mut setup.lasting_fault);
        filter.simplify(WorldPart::Dimension, 8, &mut setup.has_slow_disks);
        filter.simplify(WorldPart::Dimension, 10, &mut setup.bandwidth);
        filter.simplify(WorldPart::Dimension, 11, &mut setup.queue_limit);
        filter.simplify(WorldPart::Dimension, 12, &mut setup.starts_partitioned);
        if setup.guest.is_none() {
            filter.simplify(WorldPart::Dimension, 9, &mut setup.protection);
        }

        let is_retained = |node: &usize| {
            *node == 0 || setup.is_guest(*node) || filter.retains(WorldPart::Node, *node)
        };
        let nodes: Vec<usize> = (0..setup.nodes.len()).filter(is_retained).collect();
        let renumber = |node| nodes.iter().position(|retained| *retained == node);
        let settings = nodes.iter().map(|node| {
            let mut settings = setup.nodes[*node];
            filter.simplify(WorldPart::Settings, *node, &mut settings);
            settings
        });
        setup.nodes = settings.collect();
        let far_side = setup.far_side.iter().copied();
        setup.far_side = far_side.filter_map(renumber).collect();
        setup.lasting_fault = setup.lasting_fault.and_then(|fault| {
            let node = renumber(fault.node)?;
            Some(PermanentFault { node, ..fault })
        });

        let steps = self.steps.iter().copied().enumerate();
        let steps = steps.filter_map(|(number, mut step)| {
            step.node = renumber(step.node)?;
            filter.retains(WorldPart::Step, number).then(|| {
                filter.simplify(WorldPart::Cancellation, number, &mut step.cancel_after_ms);
                filter.simplify(WorldPart::Delay, number, &mut step.next_after_ms);
                step
            })
        });
        self.steps = steps.collect();
        filter.retained
    }

    /// Returns the setup, each step as an API call, and the form in which the world can be saved.
    pub(super) fn describe(&self) -> Vec<String> {
        let mut lines = vec![format!("{:?}", self.setup)];
        let steps = self.steps.iter().enumerate();
        lines.extend(steps.map(|(number, step)| format!("step {}: {step}", number + 1)));
        let saved = serde_json::to_string(self).expect("a world has only string keys");
        lines.push(format!("as JSON: {saved}"));
        lines
    }
}

impl fmt::Display for WorldStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}: {}", self.node, self.action.describe(self.argument))?;
        if let Some(delay) = self.cancel_after_ms {
            write!(f, ", cancelled after {delay} ms")?;
        }
        match self.next_after_ms {
            Some(0) => write!(f, ", concurrently with the next step"),
            Some(delay) => write!(f, ", {delay} ms before the next step"),
            None => Ok(()),
        }
    }
}
