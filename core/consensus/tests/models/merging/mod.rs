//! How generations of one group that formed apart become one.
//!
//! # The rules
//!
//! A generation *loses* to another if the other has all of its writes and more. If neither or both
//! have all writes of the other, the epoch decides, then whether a generation is established, and
//! then its age. The model uses the generation's number for its age. All generations are in memory.
//! The `conflicts` model covers durable ones.
//!
//! 1. A leader that has heard of a winning generation appends `Sealed`. The entry has no effect
//!    unless its own generation loses *at that position*.
//! 2. After an effective `Sealed`, commands and `Established` have no effect.
//! 3. If the other generation does not answer, or is sealed itself, the leader appends `Reopened`.
//!    Behind it the generation takes commands again.
//! 4. A member that knows of a committed seal goes over. Before it leaves, it needs the state of an
//!    unsealed member of any other generation. Its own generation, as of the seal, must lose to
//!    that state. The member is then a learner of the other generation.
//! 5. A member whose log has a `Reopened` behind the seal stays, whether the entry is committed or
//!    not. There is one exception: so many voters have left by that seal, or by an earlier one,
//!    that the others are no majority. Then the entry was not committed, and the member may leave.
//! 6. Members that have gone over tell the others of the seal by which they left.
//!
//! # What is modelled
//!
//! - A log is what was committed. An entry is committed by any smallest majority of the voters; the
//!   others get it later, or never. Members hear later that an entry is committed. An entry that is
//!   lost with its leader is a step that does not happen. `Reopened` is accepted by one voter at a
//!   time, as rule 5 is about members that have accepted it.
//! - Any step may be delayed for ever. This covers lost messages, slow nodes and partitions.
//! - A leader may have heard any summary that a generation has ever had. The model takes the newest
//!   one: a seal that is valid with an older one is valid with it too.
//! - Members die for good. An operator may make a new generation of what one member has applied, if
//!   its own has lost its majority. The others that are left there follow.
//! - Members are interchangeable, and places in a log that nobody refers to are forgotten. So the
//!   number of seals and reopenings has no limit, but for those on old news.
//!
//! Not modelled: elections, restarts with a disk, the removal of voters, and clients. Taking the
//! state and leaving are one step, so a member must check rules 4 and 5 at the moment it leaves.
//!
//! # What holds
//!
//! Without recoveries: seals lead to winning generations only, so that they never form a circle and
//! one generation is open. One death loses the state of one generation at most. An open generation
//! has its commands on a majority. With recoveries a circle can form, and `Reopened` opens it.
//!
//! Fair steps lead from every state to one open generation with all living members, or to a state
//! that [waits for an operator](Merging::waits_for_operator) because too many voters have died.

mod state;
mod steps;
mod tests;

use std::fmt;

use self::state::{Member, State};
use self::steps::Steps;
use crate::search::Model;

/// How often each thing may happen in a run.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
struct Bounds {
    commands: u8,
    deaths: u8,
    /// Learners that become voters.
    promotions: u8,
    /// Generations that become established.
    establishments: u8,
    /// Entries on old news: a seal into a generation that has lost its majority or is sealed by
    /// now, or a reopening although the other generation can be reached.
    old_news: u8,
    /// New generations that an operator makes.
    recoveries: u8,
}

/// The rules of the protocol, or all but one.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Rules {
    All,
    /// Not 1: a seal is valid if the generation lost at any earlier place, such as the last that
    /// the leader had applied.
    SealJudgedByLeader,
    /// Not 2: a sealed generation can become established.
    EstablishedBehindSeal,
    /// Not 3.
    NoReopening,
    /// Not 4: a member leaves first and takes the state later.
    NoStateInHand,
    /// Not 4: a member takes any state, however old.
    AnyStateInHand,
    /// Not 4: a member goes over to the generation that the seal names, and to no other.
    NamedTargetOnly,
    /// Not 5: a member leaves although its log has a `Reopened` behind the seal.
    LeavesBehindReopening,
    /// Not 5: there is no exception.
    StaysBehindReopening,
    /// Not 6.
    NobodyTells,
}

struct Merging {
    /// Voters of each generation at the start.
    voters: &'static [u8],
    bounds: Bounds,
    rules: Rules,
}

/// What happens, and in which generation.
#[derive(Clone, Copy)]
enum Action {
    Command(u8),
    Seal { generation: u8, into: u8 },
    Promote(u8),
    Establish(u8),
    CatchUp(u8),
    Apply(u8),
    AcceptReopening(u8),
    LoseReopening(u8),
    GoOver { generation: u8, into: u8 },
    Die(u8),
    Recover(u8),
    Follow { generation: u8, into: u8 },
}

impl fmt::Debug for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Command(id) => write!(f, "{id} commits a command"),
            Self::Seal { generation, into } => write!(f, "{generation} is sealed into {into}"),
            Self::Promote(id) => write!(f, "a learner of {id} becomes a voter"),
            Self::Establish(id) => write!(f, "{id} becomes established"),
            Self::CatchUp(id) => write!(f, "a member of {id} gets all entries"),
            Self::Apply(id) => write!(f, "a member of {id} hears that its entries are committed"),
            Self::AcceptReopening(id) => write!(f, "a voter of {id} accepts a reopening"),
            Self::LoseReopening(id) => write!(f, "a new leader of {id} lacks the reopening"),
            Self::GoOver { generation, into } => {
                write!(f, "a member of {generation} goes over to {into}")
            }
            Self::Die(id) => write!(f, "a member of {id} dies"),
            Self::Recover(id) => {
                write!(f, "an operator makes a new generation of a member of {id}")
            }
            Self::Follow { generation, into } => {
                write!(f, "a member of {generation} follows the recovery to {into}")
            }
        }
    }
}

impl Model for Merging {
    type State = State;
    type Action = Action;

    fn starts(&self) -> Vec<State> {
        vec![State::new(self.voters, self.bounds).canonical()]
    }

    fn steps(&self, state: &State, steps: &mut Steps) {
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
            // What one can do, its equal can.
            if !member.is_alive() || number > 0 && state.members[number - 1] == *member {
                continue;
            }
            self.catch_up(state, number, steps);
            self.accept_reopening(state, number, steps);
            self.leave(state, number, steps);
            self.fail(state, number, steps);
        }
    }

    fn broken_by(&self, state: &State) -> Option<&'static str> {
        // An operator may give up anything.
        if self.bounds.recoveries > 0 {
            return None;
        }
        let deaths = self.bounds.deaths - state.left.deaths;
        // This is why one is open. Variants are to show what goes wrong when it does not hold.
        if self.rules == Rules::All && !is_sealed_upwards(state) {
            return Some(SEALED_UPWARDS);
        }
        let rules = [
            (ONE_IS_OPEN, is_one_open(state)),
            (STATE_IS_KEPT, is_state_kept(state, deaths)),
            (MAJORITY_HOLDS, is_held_by_majorities(state, deaths)),
        ];
        let broken = rules.iter().find(|(_, holds)| !holds);
        broken.map(|(rule, _)| *rule)
    }

    fn is_goal(&self, state: &State) -> bool {
        is_merged(state) || self.waits_for_operator(state)
    }
}

const SEALED_UPWARDS: &str = "seals lead to winning generations";
const ONE_IS_OPEN: &str = "one generation is open";
const STATE_IS_KEPT: &str = "a death loses the state of one generation at most";
const MAJORITY_HOLDS: &str = "a majority of an open generation has its commands";

fn is_sealed_upwards(state: &State) -> bool {
    state.generations().all(|id| {
        let into = state.log(id).newest().sealed;
        into.is_none_or(|into| state.newest_rank(id) < state.newest_rank(into))
    })
}

fn is_one_open(state: &State) -> bool {
    let mut generations = state.generations();
    generations.any(|id| state.log(id).newest().sealed.is_none())
}

/// Whether at most `deaths` generations are lost: they had more than any living member has.
fn is_state_kept(state: &State, deaths: u8) -> bool {
    let kept = state
        .living()
        .map(|member| state.rank(member.generation, member.accepted));
    let Some(best) = kept.max() else {
        return true;
    };
    let lost = state
        .generations()
        .filter(|&id| state.newest_rank(id) > best);
    lost.count() <= deaths.into()
}

/// Whether majorities have all that open generations have committed, if members that have died
/// count.
fn is_held_by_majorities(state: &State, deaths: u8) -> bool {
    state.generations().all(|id| {
        let log = state.log(id);
        let has_all = |member: &&Member| member.votes && member.accepted == log.last;
        let holders = state.members_of(id).filter(has_all).count();
        log.newest().sealed.is_some() || holders + usize::from(deaths) >= log.majority()
    })
}

/// Whether all living members are in one open generation.
fn is_merged(state: &State) -> bool {
    let mut generations = state.living().map(|member| member.generation);
    let Some(first) = generations.next() else {
        return true;
    };
    state.is_open(first) && generations.all(|generation| generation == first)
}

impl Merging {
    /// Whether too many voters have died. Each living member is in the only open generation, or in
    /// one that has lost its majority and that the member has no way out of.
    fn waits_for_operator(&self, state: &State) -> bool {
        let with_majority = state.generations().filter(|&id| state.has_majority(id));
        state.left.deaths < self.bounds.deaths
            && with_majority.count() <= 1
            && state.living().all(|member| {
                let id = member.generation;
                state.is_open(id)
                    || !state.has_majority(id) && self.ways_out(state, member).is_empty()
            })
    }
}
