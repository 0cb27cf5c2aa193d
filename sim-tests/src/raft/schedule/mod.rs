//! The schedules of the scenario `raft-small` and of the fuzz target `raft`.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `action` | The actions and their encoding |
//! | `setup` | Derives the cluster and a theme from a seed |
//! | `generator` | Generates the actions for a theme |
//! | `player` | Waits for the triggers of the actions, and selects their nodes |
//! | `effects` | Performs the actions |

mod action;
mod effects;
mod generator;
mod player;
mod setup;
#[cfg(test)]
mod tests;

use smalti_sim::faults::FaultSchedule;
use smalti_sim::{NodeIndex, OperationId};

use self::action::RaftAction;
use self::player::SchedulePlayer;
use self::setup::ScheduleSetup;
use super::chaos::{RaftChaos, run_cluster};
use super::{excuses, rare};
use crate::{Excuse, Nodes, Options, Outcome, Scenario};

/// The scenario `raft-small`, which runs the [`RaftSchedule`] of each seed.
pub struct Small;

impl Scenario for Small {
    fn name(&self) -> &'static str {
        "raft-small"
    }

    fn description(&self) -> &'static str {
        "short schedules hit leaders, elections, snapshots, merges and recoveries at chosen moments"
    }

    fn nodes(&self) -> Nodes {
        Nodes {
            default: 3,
            min: 2,
            ..RaftChaos.nodes()
        }
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        rare::OF_SMALL
    }

    fn required_points(&self) -> &'static [&'static str] {
        &rare::REQUIRED_OF_SMALL
    }

    fn excuses(&self) -> &'static [Excuse] {
        excuses::ALL
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        RaftSchedule::generate(seed).run(options)
    }
}

/// A cluster, and the faults and requests that it must tolerate.
///
/// # Examples
/// ```
/// use smalti_sim::campaign::Options;
/// use smalti_sim_tests::raft::RaftSchedule;
///
/// let input = RaftSchedule::generate(7).encode();
/// let outcome = RaftSchedule::decode(&input).run(&Options::default());
/// assert_eq!(outcome.failure, None);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftSchedule {
    /// The seed of the settings, the random timeouts and the latencies.
    seed: u64,
    actions: Vec<RaftAction>,
}

impl RaftSchedule {
    /// The length in bytes of the seed with which an encoded schedule starts.
    pub const HEADER_LEN: usize = size_of::<u64>();
    /// The length of each encoded action in bytes.
    pub const ACTION_LEN: usize = action::ACTION_LEN;
    /// The maximum number of actions.
    pub const ACTIONS_MAX: usize = 64;

    /// Generates the schedule of a seed.
    #[must_use]
    pub fn generate(seed: u64) -> Self {
        let actions = generator::generate(seed);
        Self { seed, actions }
    }

    /// Decodes any bytes. An incomplete action and the actions beyond the maximum are ignored.
    #[must_use]
    pub fn decode(input: &[u8]) -> Self {
        let (header, actions) = input.split_at(input.len().min(Self::HEADER_LEN));
        let mut seed = [0; Self::HEADER_LEN];
        seed[..header.len()].copy_from_slice(header);
        let actions = actions.as_chunks().0.iter().take(Self::ACTIONS_MAX);
        Self {
            seed: u64::from_le_bytes(seed),
            actions: actions.copied().map(RaftAction::decode).collect(),
        }
    }

    /// Encodes the schedule as an input of the fuzzer.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let actions = self.actions.iter().flat_map(RaftAction::encode);
        self.seed.to_le_bytes().into_iter().chain(actions).collect()
    }

    /// Runs the schedule, ends its faults, and checks that the group recovers.
    ///
    /// [`Outcome::generated`] describes the cluster and each action. Every action counts as an
    /// operation, so shrinking removes actions through [`Options::operations`].
    #[must_use]
    pub fn run(&self, options: &Options) -> Outcome {
        self.run_with(&ScheduleSetup::generate(self.seed, options), options)
    }

    fn run_with(&self, setup: &ScheduleSetup, options: &Options) -> Outcome {
        let mut generated = vec![setup.to_string()];
        let mut operations = Vec::new();
        let mut outcome = run_cluster(self.seed, &setup.cluster, options, |sim| {
            let mut player = SchedulePlayer::start(sim, setup, &mut generated);
            for (number, action) in (0..).zip(&self.actions) {
                let id = OperationId {
                    host: NodeIndex(0),
                    boot: 0,
                    point: None,
                    number,
                };
                let enabled = options.operations.as_ref();
                if enabled.is_none_or(|enabled| enabled.contains(&id)) {
                    operations.push(id);
                    player.play(action);
                }
            }
            Some(player.finish())
        });
        if outcome.failure.is_some() {
            let seconds = outcome.simulated.as_secs_f64();
            generated.push(format!("{seconds:7.3}s  a check fails"));
        }
        outcome.measured.push(format!("{setup:?}"));
        Outcome {
            generated,
            operations,
            schedule: Some(FaultSchedule::default()),
            ..outcome
        }
    }
}
