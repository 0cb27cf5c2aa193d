//! `api`: tiny generated applications, which call the public API in random orders.
//!
//! A *world* has one to five nodes, one feature, and up to 50 steps.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `world`, `actions` | A world as plain data, which can be shrunk, printed and saved |
//! | `generator`, `traffic`, `creation`, `full_disk` | The world that a seed selects |
//! | `engine`, `faults` | The script that runs the steps and injects the faults |
//! | `audit` | The end of a run, where each node must be able to use the feature |
//! | `process`, `handles` | The application on each node |
//! | `groups`, `map`, `leases`, `guest`, `streams`, `functions`, `logs` | The features and models |
//! | `machines` | An application's own state machine, with its outbox and its versions |
//! | `operator` | The admin commands and `forget`, and their oracle |
//! | `journal`, `context`, `reach` | What the application has seen, and what that permits |
//! | `causes` | The oracles that every error has a cause, and that every call ends |
//! | `excuses`, `splits` | The failures that the oracles accept |

mod actions;
mod audit;
mod causes;
mod context;
mod creation;
mod engine;
mod excuses;
mod faults;
mod full_disk;
mod functions;
mod generator;
mod groups;
mod guest;
mod handles;
mod journal;
mod leases;
mod logs;
mod machines;
mod map;
mod minority;
mod operator;
mod process;
mod reach;
mod splits;
mod streams;
#[cfg(test)]
mod tests;
mod traffic;
mod world;

use std::sync::OnceLock;

use smalti_base::Mutant;
use smalti_sim::faults::FaultSchedule;

use self::actions::{GuestCall, StepAction};
use self::engine::CheckedRun;
use self::world::{Subject, World};
use crate::{Excuse, Nodes, Options, Outcome, Scenario};

/// The variable with the path of a saved world that every seed runs, instead of generating one.
const WORLD_VARIABLE: &str = "SMALTI_WORLD";
/// One of this many seeds of `api` is a world of creation, which simulates more time than the
/// others. The number is prime, so that these worlds displace all other kinds equally.
const CREATION_INTERVAL: u64 = 97;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WorldKind {
    Collections,
    Leases,
    Guest,
    Streams,
    Calls,
    Logs,
    Machines,
    Creation,
}

/// A scenario whose seeds take turns among some kinds of worlds.
pub struct Worlds {
    name: &'static str,
    description: &'static str,
    kinds: &'static [WorldKind],
    coverage_points: OnceLock<Vec<&'static str>>,
}

/// The scenario `api`.
pub static ALL: Worlds = Worlds::new(
    "api",
    "generated applications get the results that the book promises",
    &[
        WorldKind::Collections,
        WorldKind::Leases,
        WorldKind::Guest,
        WorldKind::Streams,
        WorldKind::Calls,
        WorldKind::Logs,
        WorldKind::Machines,
    ],
);

/// The scenario `api-collections`.
pub static COLLECTIONS: Worlds = Worlds::new(
    "api-collections",
    "the worlds of `api` that use a map",
    &[WorldKind::Collections],
);

/// The scenario `api-leases`.
pub static LEASES: Worlds = Worlds::new(
    "api-leases",
    "the worlds of `api` that use leases",
    &[WorldKind::Leases],
);

/// The scenario `api-guest`.
pub static GUEST: Worlds = Worlds::new(
    "api-guest",
    "the worlds of `api` in which one node lacks a key or a ticket",
    &[WorldKind::Guest],
);

/// The scenario `api-streams`.
pub static STREAMS: Worlds = Worlds::new(
    "api-streams",
    "the worlds of `api` that use a stream",
    &[WorldKind::Streams],
);

/// The scenario `api-calls`.
pub static CALLS: Worlds = Worlds::new(
    "api-calls",
    "the worlds of `api` that serve and call functions",
    &[WorldKind::Calls],
);

/// The scenario `api-logs`.
pub static LOGS: Worlds = Worlds::new(
    "api-logs",
    "the worlds of `api` whose workers share the messages of a log",
    &[WorldKind::Logs],
);

/// The scenario `api-machines`.
pub static MACHINES: Worlds = Worlds::new(
    "api-machines",
    "the worlds of `api` that replicate their own state machine",
    &[WorldKind::Machines],
);

/// The scenario `api-creation`.
pub static CREATION: Worlds = Worlds::new(
    "api-creation",
    "the worlds of `api` that open a group together, or during a long partition",
    &[WorldKind::Creation],
);

/// Returns the scenario that must detect a deliberate bug in the guarantees of its feature.
pub(crate) const fn scenario_of(mutant: Mutant) -> Option<&'static str> {
    match mutant {
        Mutant::ReadBeforeApplied
        | Mutant::AppliedTwice
        | Mutant::UnknownRejected
        | Mutant::TimedOutUndecided
        | Mutant::StateNotPublished
        | Mutant::CancelledUpdateSubmitted
        | Mutant::CancelledStartRetained
        | Mutant::BatchAppliedInPart
        | Mutant::ResumedWatchSkipsChange
        | Mutant::WatchEndsBeforeTarget
        | Mutant::WriteAssumedDurable
        | Mutant::OnlineBeforeCaughtUp
        | Mutant::ReadyBeforeVoting
        | Mutant::LastCopyDeleted
        | Mutant::LeaverAwaitsOwnLog
        | Mutant::AvailableCopyErased
        | Mutant::DroppedWriterLeaves
        | Mutant::UsedMemberRestarted
        | Mutant::ConflictIgnored
        | Mutant::DeclarationIgnored
        | Mutant::TransactionOmitsCondition
        | Mutant::TransactionOmitsCount
        | Mutant::TransactionSkipsRevalidation
        | Mutant::StartedWhileStopping => Some("api-collections"),
        Mutant::SessionOutlivesTtl
        | Mutant::ReleasedWhileHeld
        | Mutant::ClientAcquiresInMemory
        | Mutant::FencingTokenReused
        | Mutant::RevokedKeyFreedEarly
        | Mutant::RevokedLeaseRenewed
        | Mutant::WaiterOvertakes => Some("api-leases"),
        Mutant::TicketNotRequired | Mutant::UncheckedTicketAccepted => Some("api-guest"),
        Mutant::KnownConsumersNotAwaited
        | Mutant::UnsyncedCatalogTrusted
        | Mutant::InterruptedInvitationFails
        | Mutant::SoleSlowConsumerDropped
        | Mutant::IdleTopicHeldBack
        | Mutant::BufferedCountsAsRead
        | Mutant::StoppedSoleConsumerDropped
        | Mutant::LostConsumerIgnored => Some("api-streams"),
        Mutant::LostCallRetried
        | Mutant::SuspicionRepeatsCall
        | Mutant::UnansweredCallNotStarted
        | Mutant::WithdrawnCallNotStarted
        | Mutant::ReplyRetainsSlot
        | Mutant::NodeLimitIgnored
        | Mutant::ProgressTimesOut
        | Mutant::SuspectedStreamAwaited
        | Mutant::GoAwayNotAwaited
        | Mutant::GoAwayEndsCalls
        | Mutant::ConnectedAfterDrain
        | Mutant::PausedConnectionUsed => Some("api-calls"),
        Mutant::FailedNodeNotAvoided
        | Mutant::FailureCountsAsLoss
        | Mutant::PoisonPrecedesBacklog
        | Mutant::DeferredNeedsEmptyBatch
        | Mutant::UnreadKeysHideDeferred
        | Mutant::MoveRetainsRequeued
        | Mutant::ShutdownCountsNoAttempt
        | Mutant::SubscribedBeforeStart
        | Mutant::MoveSkipsDrain => Some("api-logs"),
        Mutant::WaiterHoldsTurn
        | Mutant::LeaderTaskOutlivesTerm
        | Mutant::RestoreKeepsLaterEvents => Some("api-machines"),
        _ => None,
    }
}

impl Worlds {
    const fn new(
        name: &'static str,
        description: &'static str,
        kinds: &'static [WorldKind],
    ) -> Self {
        Self {
            name,
            description,
            kinds,
            coverage_points: OnceLock::new(),
        }
    }
}

impl WorldKind {
    fn coverage_points(self) -> Vec<&'static str> {
        let actions = match self {
            Self::Collections => generator::actions_of(Subject::Map),
            Self::Leases => generator::actions_of(Subject::Leases),
            Self::Streams => traffic::actions_of(Subject::Stream),
            Self::Calls => traffic::actions_of(Subject::Functions),
            Self::Logs => logs::steps::actions(),
            Self::Machines => machines::steps::actions(),
            Self::Creation => Vec::new(),
            Self::Guest => GuestCall::ALL
                .iter()
                .copied()
                .map(StepAction::Guest)
                .collect(),
        };
        let mut points: Vec<_> = actions
            .into_iter()
            .map(StepAction::coverage_point)
            .collect();
        if self == Self::Collections {
            points.push(map::transactions::TRANSACTION_REPEATED);
        }
        match self {
            Self::Streams => points.extend(streams::losses::COVERAGE),
            Self::Calls => points.extend(functions::model::COVERAGE),
            Self::Logs => points.extend(logs::model::COVERAGE),
            Self::Machines => points.extend(machines::model::COVERAGE),
            Self::Creation => points.push(audit::OPERATOR_NEEDED),
            Self::Guest => points.extend([
                guest::COMMAND_ACCEPTED,
                guest::COMMAND_DENIED,
                guest::FORGET_DENIED,
                guest::BACKUP_DENIED,
            ]),
            Self::Collections | Self::Leases => points.extend([
                audit::OPERATOR_NEEDED,
                audit::MINORITY_FAILED,
                minority::WRITE_MASKED,
                operator::COPY_FORGOTTEN,
                operator::GROUP_DELETED,
                audit::NOTHING_REMAINED,
                faults::ROLLED_BACK,
            ]),
        }
        points
    }
}

impl Scenario for Worlds {
    fn name(&self) -> &'static str {
        self.name
    }

    fn description(&self) -> &'static str {
        self.description
    }

    fn nodes(&self) -> Nodes {
        Nodes {
            default: 3,
            min: 2,
            max: 4,
        }
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        let scenario = [
            &ALL,
            &COLLECTIONS,
            &LEASES,
            &GUEST,
            &STREAMS,
            &CALLS,
            &LOGS,
            &MACHINES,
            &CREATION,
        ]
        .into_iter()
        .find(|it| it.name == self.name);
        scenario
            .expect("each scenario is a static")
            .coverage_points
            .get_or_init(|| {
                let mut points: Vec<_> = self
                    .kinds
                    .iter()
                    .flat_map(|kind| kind.coverage_points())
                    .collect();
                if self.kinds.len() > 1 {
                    points.extend(causes::ERROR_KINDS.map(|(_, point)| point));
                }
                points.sort_unstable();
                points.dedup();
                points
            })
    }

    fn required_points(&self) -> &'static [&'static str] {
        self.coverage_points()
    }

    fn excuses(&self) -> &'static [Excuse] {
        match self.kinds {
            [WorldKind::Streams] => &excuses::OF_STREAMS,
            [WorldKind::Calls] => &[excuses::CALL_FAULT],
            [WorldKind::Logs | WorldKind::Machines] => &[excuses::FAILOVER],
            [WorldKind::Creation] => &excuses::OF_CREATION,
            [_] => &excuses::OF_GROUPS,
            _ => &excuses::ALL,
        }
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let kind = if self.kinds.len() > 1 && seed % CREATION_INTERVAL == CREATION_INTERVAL - 1 {
            WorldKind::Creation
        } else {
            self.kinds[(seed % self.kinds.len() as u64) as usize]
        };
        let nodes = options.nodes.map(|_| options.nodes(self.nodes()) as usize);
        let mut world = match std::env::var_os(WORLD_VARIABLE) {
            Some(path) => World {
                seed,
                ..World::load(path.as_ref())
            },
            None => generator::generate(kind, seed, nodes),
        };
        let operations = world.restrict(options.operations.as_ref());
        Mutant::enable_on_thread(options.mutant);
        let CheckedRun { outcome, journal } = engine::run(&world, options);
        Outcome {
            generated: world.describe(),
            operations,
            failure: outcome.failure.or(journal.violations.into_iter().next()),
            // The faults are steps, so shrinking removes them as operations.
            schedule: Some(FaultSchedule::default()),
            ..outcome
        }
    }
}
