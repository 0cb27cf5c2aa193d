//! Tests of `GroupMachine`, in a cluster without latency or alone with impersonated peers.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod background;
mod departures;
mod hostile;
mod lifecycle;
mod partial_partitions;
mod regressions;
mod smoke;

use std::collections::BTreeSet;

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;
use smalti_base::id::{GroupId, Incarnation, PeerId};
use smalti_base::testing::{Adapter, Driver};
use smalti_base::time::{Duration, Instant};
use smalti_consensus::config::{Config, LeadershipPreference};
use smalti_consensus::driver::{CallId, Input, Job, Outcome, Output, Role, Status};
use smalti_consensus::entries::{Entry, Payload, SharedOptions};
use smalti_consensus::group::GroupMachine;
use smalti_consensus::ids::{Generation, Index, Position, Run, Runs, Term};
use smalti_consensus::limits::DiskLevel;
use smalti_consensus::messages::{Envelope, Hello, Intent, Message};
use smalti_consensus::testing::{
    Boot, Cluster, Harness, Hooks, Ledger, LedgerOptions, List, MemberBehavior, peer,
};

/// The calls and reads that have completed.
#[derive(Default)]
struct Results {
    calls: Vec<(CallId, Outcome)>,
    reads: usize,
    /// The nodes whose jobs do not run.
    stalled: BTreeSet<usize>,
}

impl Hooks for Results {
    fn output(&mut self, _: &GroupMachine, output: &Output, _: &mut Ledger) {
        self.calls.extend(output.completions());
        self.reads += usize::from(matches!(output, Output::ReadReady(..)));
    }

    fn runs_immediately(&self, node: usize, _: &Job) -> bool {
        !self.stalled.contains(&node)
    }
}

/// A cluster whose network and disks have no latency.
struct Net {
    cluster: Cluster<Results>,
    config: Config,
}

impl Net {
    fn new(count: usize, config: Config) -> Self {
        let expected = LedgerOptions { is_canonical: true };
        let harness = Harness::new(expected, MemberBehavior::Compatible);
        let mut net = Self {
            cluster: Cluster::new(harness, Results::default()),
            config,
        };
        (0..count).for_each(|node| net.join(node, node as u64));
        net
    }

    /// Starts a node and bonds it with all others.
    fn join(&mut self, node: usize, seed: u64) {
        self.join_as(node, seed, LeadershipPreference::Normal);
    }

    fn join_as(&mut self, node: usize, seed: u64, preference: LeadershipPreference) {
        let mut boot = boot(node, self.config.clone(), seed);
        boot.identity.preference = preference;
        self.start(boot).unwrap();
        self.connect(node);
    }

    /// Submits a command that is unique to `call`, and returns the command.
    fn execute(&mut self, node: usize, call: u64) -> Bytes {
        assert!(self.is_up(node));
        let command = Bytes::from(call.to_string());
        self.input(node, Input::Execute(CallId(call), command.clone()));
        command
    }

    fn status(&self, node: usize) -> Status<'_> {
        self.machine(node).unwrap().status()
    }

    fn leader(&self) -> Option<usize> {
        let mut nodes = self.running().into_iter();
        nodes.find(|node| self.status(*node).role == Role::Leader)
    }

    fn list(&self, node: usize) -> &[Bytes] {
        self.machine(node)
            .unwrap()
            .state()
            .unwrap()
            .downcast::<List>()
            .commands()
    }
}

smalti_base::deref_to!(Net, cluster: Cluster<Results>);

/// A single member, whose peers the test impersonates.
type Single = Driver<GroupMachine>;

fn boot(node: usize, config: Config, seed: u64) -> Boot<List> {
    let group = GroupId::named("test");
    let rng = ChaCha8Rng::seed_from_u64(seed);
    Boot::new(group, peer(node), config, List::default(), rng)
}

/// Returns a member with an empty disk.
fn single() -> Single {
    let machine = boot(0, Config::default(), 1).build(Instant::ZERO, None);
    Driver::new(machine.unwrap(), Instant::ZERO)
}

fn incarnation(peer: PeerId) -> Incarnation {
    Incarnation::from_bytes([peer.as_bytes()[0]; 16])
}

/// Addresses a message from a peer in `generation` to `member`.
fn envelope(
    member: &Single,
    from: PeerId,
    generation: Option<Generation>,
    message: Message,
) -> Envelope {
    Envelope {
        from: incarnation(from),
        run: Run::default(),
        to: Some(member.machine.status().me.incarnation),
        generation,
        message,
    }
}

/// Delivers a message from a peer in `generation`, and returns the outputs.
fn receive_in(
    member: &mut Single,
    from: PeerId,
    message: Message,
    generation: Option<Generation>,
) -> Vec<Output> {
    let envelope = envelope(member, from, generation, message);
    member.input(Input::Message(from, envelope))
}

fn position(index: u64, term: u64) -> Position {
    Position {
        term: Term(term),
        index: Index(index),
    }
}

fn blank(index: u64, term: u64) -> Entry {
    Entry {
        term: Term(term),
        index: Index(index),
        payload: Payload::Blank,
    }
}

/// Returns the first hello of a peer with an empty log.
fn hello() -> Hello {
    Hello {
        disk: DiskLevel::Normal,
        options: SharedOptions::default(),
        leader_timeout: Duration::ZERO,
        preference: LeadershipPreference::Normal,
        intent: Intent::Running,
        ping: 1,
        pong: 0,
        awaits_ack: true,
        runs: Runs::NONE,
        recovered: Index::ZERO,
        leader: None,
        sealed: None,
        succeeds: None,
        winner: None,
        name: None,
        voters: Vec::new(),
        clock: None,
        zone: None,
        is_standby: false,
        commit: Index::ZERO,
    }
}
