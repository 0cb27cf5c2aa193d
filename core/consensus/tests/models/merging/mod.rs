//! The merge of generations of one group that were created independently.
//!
//! # Rules
//!
//! Generation A *loses* to generation B if B has all of A's writes and more. If they have the same
//! writes, or each has writes that the other lacks, three tie-breakers apply in order: the epoch,
//! whether a generation is established, and its age. The model uses the generation's number for its
//! age. All generations are in memory, and discard their writes if they lose, as leases do. The
//! `conflicts` model covers generations that retain their writes.
//!
//! 1. A leader that learns of a winning generation appends `Sealed`. The entry has no effect unless
//!    the leader's generation loses *at that position*.
//! 2. After an effective `Sealed`, commands and `Established` have no effect.
//! 3. If the other generation does not respond, or is sealed itself, the leader appends `Reopened`.
//!    After that entry, the generation accepts commands again.
//! 4. A member that knows of a committed seal switches generation. Before it leaves, it must fetch
//!    the state of another generation from a member that is not sealed. That state must win against
//!    the member's own generation as of the seal. The member then becomes a learner of the other
//!    generation.
//! 5. A member stays if its log has a `Reopened` after the seal, whether or not that entry is
//!    committed. There is one exception. So many voters may have left under that seal or an earlier
//!    one that the remaining voters are not a majority. The entry cannot have committed in that
//!    case, so the member may leave.
//! 6. Members that have switched notify the other members of the seal under which they left.
//!
//! # Scope of the model
//!
//! - A log contains only committed entries. Any minimal majority of the voters can commit an entry,
//!   and the other members receive it later or never. Members learn of the commit later. An entry
//!   that is lost with its leader is treated as never appended. Only `Reopened` is accepted by one
//!   voter at a time, because rule 5 depends on which members have accepted it.
//! - Any step may be delayed indefinitely. This covers lost messages, slow nodes and partitions.
//! - A leader may act on any summary that a generation has ever had. The model uses the newest
//!   summary, because a seal that is valid for an older summary is also valid for the newest.
//! - Members fail permanently. If a generation has lost its majority, an operator may recover a new
//!   generation from the applied state of one member. The other surviving members follow.
//! - Members are interchangeable, and unreferenced log positions are dropped. The number of seals
//!   and reopenings is therefore unbounded, except for those that are based on stale information.
//!
//! Elections, restarts with a disk, the removal of voters, and clients are not modelled. Fetching
//! the state and leaving are one step, so a member must check rules 4 and 5 at the moment it
//! leaves.
//!
//! # Properties
//!
//! Without recoveries, seals point only to winning generations, so they never form a cycle and one
//! generation is always open. Each failure loses the state of at most one generation. The commands
//! of an open generation are stored on a majority. With recoveries, a cycle can form, and
//! `Reopened` breaks it.
//!
//! From every state, fair steps lead to one open generation with all live members, or to a state
//! that [waits for an operator](Merging::waits_for_operator) because too many voters have failed.

mod state;
mod steps;
mod tests;

use std::fmt;

use self::state::{Member, MergingState};
use self::steps::MergingSteps;
use crate::models::search::Model;

/// The maximum number of events of each kind in a run.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
struct Bounds {
    commands: u8,
    deaths: u8,
    /// Learners that become voters.
    promotions: u8,
    /// Generations that become established.
    establishments: u8,
    /// Entries that are based on stale information. There are two kinds. A `Sealed` entry is stale
    /// if its target has since lost its majority or been sealed. A `Reopened` entry is stale if the
    /// target is in fact reachable.
    stale_entries: u8,
    /// Generations that an operator recovers.
    recoveries: u8,
}

/// The rules of the protocol, optionally with one rule omitted.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum MergingRules {
    All,
    /// Omits rule 1: a seal is valid if the generation lost at any earlier position, such as the
    /// leader's applied index.
    SealValidatedByLeader,
    /// Omits rule 2: a sealed generation can become established.
    EstablishedAfterSeal,
    /// Omits rule 3.
    NoReopening,
    /// Omits rule 4: a member leaves first and fetches the state later.
    LeavesWithoutState,
    /// Omits rule 4: a member accepts any state, however old.
    LeavesWithAnyState,
    /// Omits rule 4: a member switches only to the generation that the seal names.
    NamedTargetOnly,
    /// Omits rule 5: a member leaves although its log has a `Reopened` after the seal.
    LeavesAfterReopening,
    /// Omits the exception to rule 5.
    StaysAfterReopening,
    /// Omits rule 6.
    SealNotAnnounced,
}

struct Merging {
    /// The initial number of voters of each generation.
    voters: &'static [u8],
    bounds: Bounds,
    rules: MergingRules,
}

/// A step, with the generation in which it happens.
#[derive(Clone, Copy)]
enum MergingAction {
    Command(u8),
    Seal { generation: u8, into: u8 },
    Promote(u8),
    Establish(u8),
    CatchUp(u8),
    Apply(u8),
    AcceptReopening(u8),
    LoseReopening(u8),
    Switch { generation: u8, into: u8 },
    Die(u8),
    Recover(u8),
    Follow { generation: u8, into: u8 },
}

impl fmt::Debug for MergingAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Command(id) => write!(f, "{id} commits a command"),
            Self::Seal { generation, into } => write!(f, "{generation} is sealed into {into}"),
            Self::Promote(id) => write!(f, "a learner of {id} becomes a voter"),
            Self::Establish(id) => write!(f, "{id} becomes established"),
            Self::CatchUp(id) => write!(f, "a member of {id} catches up"),
            Self::Apply(id) => write!(f, "a member of {id} learns that its entries are committed"),
            Self::AcceptReopening(id) => write!(f, "a voter of {id} accepts a reopening"),
            Self::LoseReopening(id) => write!(f, "a new leader of {id} lacks the reopening"),
            Self::Switch { generation, into } => {
                write!(f, "a member of {generation} switches to {into}")
            }
            Self::Die(id) => write!(f, "a member of {id} fails"),
            Self::Recover(id) => {
                write!(
                    f,
                    "an operator recovers a new generation from a member of {id}"
                )
            }
            Self::Follow { generation, into } => {
                write!(f, "a member of {generation} follows the recovery to {into}")
            }
        }
    }
}

impl Model for Merging {
    type State = MergingState;
    type Action = MergingAction;

    fn starts(&self) -> Vec<MergingState> {
        vec![MergingState::new(self.voters, self.bounds).canonical()]
    }

    fn steps(&self, state: &MergingState, steps: &mut MergingSteps) {
        for generation in state.generations() {
            if state.has_majority(generation) {
                self.command(state, generation, steps);
                self.seal(state, generation, steps);
                self.promote(state, generation, steps);
                self.establish(state, generation, steps);
                self.lose_reopening(state, generation, steps);
            }
        }
        for (number, member) in state.members.iter().enumerate() {
            // Identical members have the same steps, so one of them suffices.
            if !member.is_alive() || number > 0 && state.members[number - 1] == *member {
                continue;
            }
            self.catch_up(state, number, steps);
            self.accept_reopening(state, number, steps);
            self.leave(state, number, steps);
            self.fail(state, number, steps);
        }
    }

    fn broken_by(&self, state: &MergingState) -> Option<&'static str> {
        // A forced recovery may discard anything.
        if self.bounds.recoveries > 0 {
            return None;
        }
        let deaths = self.bounds.deaths - state.left.deaths;
        // This invariant implies that one generation is open. Variants that omit a rule skip the
        // check, so that the search continues until it finds the actual harm.
        if self.rules == MergingRules::All && !is_sealed_upwards(state) {
            return Some(SEALED_UPWARDS);
        }
        let rules = [
            (ONE_IS_OPEN, is_one_open(state)),
            (STATE_IS_PRESERVED, is_state_preserved(state, deaths)),
            (MAJORITY_HOLDS, is_held_by_majorities(state, deaths)),
        ];
        let broken = rules.iter().find(|(_, holds)| !holds);
        broken.map(|(rule, _)| *rule)
    }

    fn is_goal(&self, state: &MergingState) -> bool {
        is_merged(state) || self.waits_for_operator(state)
    }
}

const SEALED_UPWARDS: &str = "seals lead to winning generations";
const ONE_IS_OPEN: &str = "one generation is open";
const STATE_IS_PRESERVED: &str = "each failure loses the state of at most one generation";
const MAJORITY_HOLDS: &str = "a majority of an open generation has its commands";

fn is_sealed_upwards(state: &MergingState) -> bool {
    state.generations().all(|id| {
        let into = state.log(id).newest().sealed;
        into.is_none_or(|into| state.newest_rank(id) < state.newest_rank(into))
    })
}

fn is_one_open(state: &MergingState) -> bool {
    let mut generations = state.generations();
    generations.any(|id| state.log(id).newest().sealed.is_none())
}

/// Returns whether at most `deaths` generations are lost. A generation is lost if it outranks the
/// state of every live member.
fn is_state_preserved(state: &MergingState, deaths: u8) -> bool {
    let preserved = state
        .live_members()
        .map(|member| state.rank(member.generation, member.accepted));
    let Some(best) = preserved.max() else {
        return true;
    };
    let lost = state
        .generations()
        .filter(|&id| state.newest_rank(id) > best);
    lost.count() <= deaths.into()
}

/// Returns whether a majority of each open generation, counting failed members, has all committed
/// entries.
fn is_held_by_majorities(state: &MergingState, deaths: u8) -> bool {
    state.generations().all(|id| {
        let log = state.log(id);
        let has_all = |member: &&Member| member.votes && member.accepted == log.last;
        let holders = state.members_of(id).filter(has_all).count();
        log.newest().sealed.is_some() || holders + usize::from(deaths) >= log.majority()
    })
}

/// Returns whether all live members are in one open generation.
fn is_merged(state: &MergingState) -> bool {
    let mut generations = state.live_members().map(|member| member.generation);
    let Some(first) = generations.next() else {
        return true;
    };
    state.is_open(first) && generations.all(|generation| generation == first)
}

impl Merging {
    /// Returns whether progress requires an operator, because too many voters have failed. In such
    /// a state, each live member is either in the only open generation, or unable to leave a
    /// generation that has lost its majority.
    fn waits_for_operator(&self, state: &MergingState) -> bool {
        let with_majority = state.generations().filter(|&id| state.has_majority(id));
        state.left.deaths < self.bounds.deaths
            && with_majority.count() <= 1
            && state.live_members().all(|member| {
                let id = member.generation;
                state.is_open(id)
                    || !state.has_majority(id) && self.switch_options(state, member).is_empty()
            })
    }
}
