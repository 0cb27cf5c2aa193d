//! Fuzzes catalog merging by delivering the entries of a few peers to a few nodes in any order, by
//! any route, at any time and with any age.
//!
//! The input is a script of deliveries, synchronizations, removals and clock advances. It runs on
//! the discovery state machines and on a reference model. After each action, the catalog of every
//! node, its tombstones and the view that its events describe must match the model.

mod model;
mod nodes;
mod pool;

use model::Model;
use nodes::CatalogNode;
use pool::{PEERS, POOL};
use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use smalti_base::Mutant;
use smalti_base::id::Incarnation;
use smalti_base::time::Duration;
use smalti_discovery::{Aged, Command, RequestError, SyncMessage, VerifiedEntry};
use smalti_sim::internal::catch;

use crate::Seed;
use crate::actions::{Failure, ScheduleTarget};
use crate::script::Script;

/// The length of an action in bytes: its kind, its node, an entry and a duration.
const ACTION_LEN: usize = 4;

/// The number of nodes whose catalogs are checked.
const NODES: usize = 3;
/// The maximum number of actions of one script. The rest of the input is ignored.
const ACTIONS_MAX: usize = 64;
/// The ages of entries and the steps of the clock in seconds. They include the boundaries of the
/// transit time and of the purge age.
const SECONDS: [i64; 10] = [0, 0, 1, 10, 11, 100, 150, 290, 299, 300];

/// The format and the checks of the target.
pub const TARGET: ScheduleTarget = ScheduleTarget {
    name: "catalog_merge",
    header_len: 0,
    action_len: ACTION_LEN,
    actions_max: ACTIONS_MAX,
    generate,
    check,
    trace: None,
};

/// Runs the target on one input.
///
/// # Panics
/// Prints a report and panics if a node differs from the model.
pub fn run(input: &[u8]) {
    TARGET.run(input);
}

/// Generates a random input. Each input uses a random subset of the kinds of actions, as in swarm
/// testing, because some actions hide the effects of others.
fn generate(seed: u64) -> Vec<u8> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut kinds = vec![0; rng.random_range(2..=16)];
    rng.fill_bytes(&mut kinds);
    let mut input = vec![0; ACTION_LEN * rng.random_range(16..=ACTIONS_MAX)];
    rng.fill_bytes(&mut input);
    for action in input.chunks_mut(ACTION_LEN) {
        action[0] = kinds[rng.random_range(0..kinds.len())];
    }
    input
}

fn check(input: &[u8], mutant: Option<Mutant>) -> Result<(), Failure> {
    let mut actions = Vec::new();
    catch(|| play(input, mutant, &mut actions)).map_err(|cause| Failure {
        input: input.to_vec(),
        actions,
        cause: POOL.with_names(cause),
    })
}

fn play(input: &[u8], mutant: Option<Mutant>, report: &mut Vec<String>) {
    let mut cluster = CatalogCluster {
        now: 0,
        report,
        nodes: (0..NODES)
            .map(|node| CatalogNode::new(node, mutant))
            .collect(),
        models: vec![Model::default(); NODES],
    };
    for action in input.chunks_exact(ACTION_LEN).take(ACTIONS_MAX) {
        cluster.act(&mut Script::new(action));
        cluster.check();
    }
    // A node may have received an entry under its own id that has higher precedence than its
    // current entry. Wait long enough for the node to publish an entry that replaces it.
    cluster.advance(nodes::RAISE_SECONDS_MAX);
    cluster.check();
    cluster
        .nodes
        .iter()
        .for_each(CatalogNode::check_own_entry_wins);
}

/// The nodes and their reference models.
struct CatalogCluster<'a> {
    /// The time in seconds.
    now: i64,
    nodes: Vec<CatalogNode>,
    models: Vec<Model>,
    /// One line for each action. The caller owns the lines, because a failed check panics.
    report: &'a mut Vec<String>,
}

impl CatalogCluster<'_> {
    fn act(&mut self, script: &mut Script<'_>) {
        let kind = script.below(12);
        let node = script.below(NODES);
        let choice = usize::from(script.byte());
        let (facts, entry) = &POOL.entries[choice % POOL.entries.len()];
        let seconds = SECONDS[script.below(SECONDS.len())];
        match kind {
            0..=3 => {
                self.note(format_args!("gossip {facts} to n{node}, {seconds}s old"));
                self.nodes[node].gossip(Aged {
                    entry: entry.clone(),
                    age_ms: seconds as u32 * 1_000,
                });
                self.models[node].offer(self.now, *facts, seconds);
            }
            4 => {
                self.note(format_args!("feed {facts} to n{node}"));
                let result = self.nodes[node].request(Command::Feed(entry.clone()));
                let is_accepted = self.models[node].offer(self.now, *facts, 0);
                assert!(
                    result.is_ok() == is_accepted,
                    "a node must accept the same entries as the model, but n{node} returns \
                     {result:?}"
                );
            }
            5 | 6 => self.advance(seconds),
            7 | 8 => self.synchronise(node, (node + 1 + choice % (NODES - 1)) % NODES),
            9 => {
                self.note(format_args!("remove p{} from n{node}", facts.peer));
                let result = self.nodes[node].request(Command::Remove(*entry.id()));
                assert_eq!(result, Ok(()));
                self.models[node].remove(self.now, facts.peer);
            }
            10 => {
                self.note(format_args!("feed an entry of another network to n{node}"));
                let result = self.nodes[node].request(Command::Feed(POOL.foreign.clone()));
                assert!(
                    matches!(result, Err(RequestError::Refused(_))),
                    "a node must refuse an entry of another network, but n{node} returns {result:?}"
                );
            }
            _ => {
                self.note(format_args!(
                    "gossip an entry of another process of n{node} to n{node}"
                ));
                let own = &POOL.own[node];
                self.nodes[node].receive_own_entry(&own[choice % own.len()]);
            }
        }
    }

    fn note(&mut self, text: std::fmt::Arguments<'_>) {
        self.report.push(format!("{:5}s  {text}", self.now));
    }

    /// Advances the clock of all nodes.
    fn advance(&mut self, seconds: i64) {
        self.note(format_args!("wait {seconds}s"));
        self.now += seconds;
        for node in &mut self.nodes {
            node.advance(Duration::from_secs(seconds.unsigned_abs()));
        }
    }

    /// Exchanges the catalogs of two nodes.
    fn synchronise(&mut self, dialer: usize, acceptor: usize) {
        self.note(format_args!("synchronise n{dialer} with n{acceptor}"));
        let [a, b] = self
            .nodes
            .get_disjoint_mut([dialer, acceptor])
            .expect("the nodes are distinct");
        nodes::synchronise(a, b);
        assert!(a.catalog().get_signed(&b.id).is_some());
        assert!(b.catalog().get_signed(&a.id).is_some());
        for peer in 0..PEERS {
            for (to, from) in [(dialer, acceptor), (acceptor, dialer)] {
                if let Some((entry, age)) = self.models[from].entry(self.now, peer) {
                    self.models[to].offer(self.now, entry, age);
                }
            }
        }
    }

    fn check(&self) {
        for (node, model) in self.nodes.iter().zip(&self.models) {
            let catalog = node.catalog();
            assert!(catalog.get_signed(&node.id).is_some());
            for (peer, id) in POOL.peers.iter().enumerate() {
                let expected = model.entry(self.now, peer).map(|(facts, _)| facts);
                let entry = |is_tombstone| {
                    let facts = expected.filter(|facts| facts.is_tombstone == is_tombstone)?;
                    Some(&POOL.entries[facts.index].1)
                };
                assert!(
                    catalog.get_signed(id) == entry(false),
                    "a catalog must have the same entries as the model, but {} has {} instead \
                     of {}",
                    node.id,
                    describe(catalog.get_signed(id)),
                    describe(entry(false))
                );
                let departure = entry(true).map(|tombstone| *tombstone.incarnation());
                assert!(
                    catalog.departure_of(id) == departure,
                    "a catalog must have the same tombstones as the model, but {} has {} instead \
                     of {}",
                    node.id,
                    describe_departure(catalog.departure_of(id)),
                    describe(entry(true))
                );
                let reported = node.reported.get(id).map(|entry| entry.tags());
                assert!(
                    reported == entry(false).map(|entry| entry.tags()),
                    "events must report every change of a catalog, but {} has not reported that \
                     it has {} for {id}",
                    node.id,
                    describe(entry(false))
                );
            }
        }
    }
}

fn describe_departure(incarnation: Option<Incarnation>) -> String {
    let mut tombstones = POOL.entries.iter().filter(|(facts, _)| facts.is_tombstone);
    let tombstone = tombstones.find(|(_, entry)| Some(*entry.incarnation()) == incarnation);
    describe(tombstone.map(|(_, entry)| entry))
}

fn describe(entry: Option<&VerifiedEntry>) -> String {
    let Some(entry) = entry else {
        return "none".to_owned();
    };
    match POOL.entries.iter().find(|(_, known)| known == entry) {
        Some((facts, _)) => facts.to_string(),
        None => format!("{entry:?}"),
    }
}

/// Returns the messages of a synchronization between two nodes with many differences.
pub(crate) fn session() -> Vec<SyncMessage> {
    let mut nodes = [CatalogNode::new(0, None), CatalogNode::new(1, None)];
    for (i, newcomer) in (NODES..NODES + 40).enumerate() {
        let entry = CatalogNode::new(newcomer, None).own().clone();
        for (_, node) in nodes.iter_mut().enumerate().filter(|(n, _)| i % 20 != *n) {
            let done = node.request(Command::Feed(entry.clone()));
            assert_eq!(done, Ok(()));
        }
    }
    let [a, b] = &mut nodes;
    nodes::synchronise(a, b)
}

/// Returns a generated input. The inputs that detect the deliberate bugs complete the corpus.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    vec![("generated".to_owned(), generate(0))]
}
