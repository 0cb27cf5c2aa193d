//! Randomized tests on sparse topologies. The safety invariants must always hold. At the end, the
//! leader must be stable, and every member that is connected to it must be able to write and read.
//! The other members must catch up once they are connected again.

use std::fmt::Write as _;

use rand::Rng;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;
use smalti_consensus::config::Config;

use crate::raft::commands::Interpreter;

const NODES: u64 = 5;
const RUNS: u64 = 40;
/// The number of random steps before the faults stop.
const STEPS: u32 = 60;

/// The pairs to disconnect, as indexes into a shuffled member list. `RING` leaves a ring, and
/// `BRIDGE` leaves two halves that share one member.
const RING: &[(usize, usize)] = &[(0, 2), (0, 3), (1, 3), (1, 4), (2, 4)];
const BRIDGE: &[(usize, usize)] = &[(0, 3), (0, 4), (1, 3), (1, 4)];

struct SparseRun {
    cluster: Interpreter,
    rng: ChaCha8Rng,
    /// The executed commands, which are printed on failure.
    script: String,
}

impl SparseRun {
    fn below(&mut self, bound: u64) -> u64 {
        self.rng.next_u64() % bound
    }

    fn node(&mut self) -> u64 {
        1 + self.below(NODES)
    }

    /// Runs a command, and returns whether it was valid. For example, there may be no message to
    /// deliver, or the node may be down.
    fn command(&mut self, line: &str) -> bool {
        writeln!(self.script, "{line}").expect("writing to a string cannot fail");
        self.cluster.command(line).is_ok()
    }

    /// Connects the members in a random order, as a ring or as two bridged halves. Returns the
    /// disconnected pairs.
    fn make_sparse(&mut self) -> Vec<[u64; 2]> {
        let mut left: Vec<u64> = (1..=NODES).collect();
        let mut order = Vec::new();
        while !left.is_empty() {
            let index = self.below(left.len() as u64) as usize;
            order.push(left.remove(index));
        }
        let apart = if self.below(2) == 0 { RING } else { BRIDGE };
        for one in 0..order.len() {
            for other in one + 1..order.len() {
                let name = if apart.contains(&(one, other)) {
                    "unbond"
                } else {
                    "bond"
                };
                self.command(&format!("{name} n{} n{}", order[one], order[other]));
            }
        }
        let pairs = apart.iter();
        pairs
            .map(|(one, other)| [order[*one], order[*other]])
            .collect()
    }

    fn random_step(&mut self, step: u32) {
        let one = self.node();
        let other = self.node();
        match self.below(16) {
            0..4 => self.command(&format!("execute n{one} c{step}")),
            4 => self.command(&format!("read n{one} r{step}")),
            5 if one != other => self.command(&format!("hold n{one}->n{other}")),
            6 => self.command("release"),
            7 => self.command("duplicate count=3"),
            8 => self.command("drop count=2"),
            9 => self.command("deliver last"),
            10 if one != other => self.command(&format!("unbond n{one} n{other}")),
            11 if one != other => self.command(&format!("bond n{one} n{other}")),
            12 => {
                self.make_sparse();
                true
            }
            13 => {
                self.command(&format!("crash n{one}")) && self.command(&format!("restart n{one}"))
            }
            _ => {
                let time = 10 + self.below(3_000);
                self.command(&format!("run {time}ms quiet"))
            }
        };
    }

    /// Runs a command and returns its trace.
    fn trace_of(&mut self, line: &str) -> String {
        self.cluster.take_trace();
        assert!(self.command(line), "{line}, after\n{}", self.script);
        self.cluster.take_trace()
    }

    /// Returns the leader and its term.
    fn leader(&mut self) -> (u64, String) {
        let status = self.trace_of("status");
        let leader = (1..=NODES).find_map(|node| {
            let (_, rest) = status.split_once(&format!("n{node} Leader of "))?;
            Some((node, rest.split_once(',')?.0.to_owned()))
        });
        leader.unwrap_or_else(|| panic!("no leader in\n{status}after\n{}", self.script))
    }

    /// Checks that each of `nodes` can write and read. `label` distinguishes the requests.
    fn assert_available(&mut self, nodes: &[u64], label: &str) {
        for node in nodes {
            self.command(&format!("execute n{node} {label}{node}"));
            self.command(&format!("read n{node} {label}{node}"));
        }
        let answers = self.trace_of("run 3s");
        for node in nodes {
            for answer in [
                format!("call {label}{node} applied"),
                format!("read {label}{node} at"),
            ] {
                let is_there = answers.contains(&answer);
                assert!(
                    is_there,
                    "no {answer:?} in\n{answers}after\n{}",
                    self.script
                );
            }
        }
    }
}

#[test]
fn members_make_progress_after_random_faults() {
    for seed in 0..smalti_base::by_tier(2, RUNS) {
        let mut run = SparseRun {
            cluster: Interpreter::new(Config::default()),
            rng: ChaCha8Rng::seed_from_u64(seed),
            script: format!("# seed {seed}\n"),
        };
        run.command("config storage=durable");
        run.command("start n1 n2 n3 n4 n5");
        run.command("run 6s quiet");
        run.make_sparse();
        for step in 0..STEPS {
            run.random_step(step);
        }
        run.command("release");
        let apart = run.make_sparse();
        run.command("run 30s quiet");
        let leader = run.leader();
        let all = Vec::from_iter(1..=NODES);
        let mut connected = all.clone();
        connected.retain(|node| {
            !apart.contains(&[*node, leader.0]) && !apart.contains(&[leader.0, *node])
        });
        run.assert_available(&connected, "apart");
        // The members without the leader cause no election and no recovery.
        let changes = run.trace_of("run 30s");
        assert_eq!(changes, "ok\n", "after\n{}", run.script);

        for [one, other] in apart {
            run.command(&format!("bond n{one} n{other}"));
        }
        run.assert_available(&all, "healed");
        assert_eq!(run.leader(), leader, "after\n{}", run.script);
    }
}
