//! Node names as proof that a voter of an in-memory group has ended.
//!
//! The model follows one member, called the observer, which has lost contact with the two other
//! voters. It cannot tell whether they have crashed or are partitioned. It recovers the group
//! automatically if both have *successors*, which are new processes with the same names. That is
//! safe only if the two voters can never form a quorum again.

use super::{Steps, breaks, gets_stuck, holds};
use crate::models::search::{Model, Step};

const SPLIT: &str = "the observer recovers a group that still has a quorum";

/// A process that has the name of a voter and another key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Hash)]
enum Namesake {
    #[default]
    None,
    /// The process started after the observer last heard from the voter.
    Later,
    /// The observer has heard from the voter since the process started.
    Concurrent,
}

#[derive(Clone, Copy, Debug, Default, Hash)]
struct Voter {
    has_ended: bool,
    namesake: Namesake,
}

#[derive(Clone, Copy, Debug, Default, Hash)]
struct NamesState {
    voters: [Voter; 2],
    /// The observer's log records that two members have held the name at the same time.
    is_name_shared: bool,
    has_recovered: bool,
    is_split: bool,
}

/// How the operator assigns names.
#[derive(Clone, Copy, PartialEq)]
enum Naming {
    /// No process has a name.
    None,
    /// A name is reused only after its holder has ended.
    Unique,
    /// A second process with the same name may start at any time, and the observer then hears from
    /// the first process again.
    VisibleClones,
    /// A second process with the same name may start during a partition.
    HiddenClones,
    /// All processes have the same name.
    OneForAll,
}

#[derive(Clone, Copy)]
struct Names {
    naming: Naming,
    /// A successor must have started after its predecessor was last heard.
    compares_times: bool,
    /// Whether a shared name is logged before the configuration that makes its holders voters.
    records_early: bool,
}

const DESIGN: Names = Names {
    naming: Naming::Unique,
    compares_times: true,
    records_early: true,
};

/// The name of a step and the voter concerned.
type NamesAction = (&'static str, usize);

impl Model for Names {
    type State = NamesState;
    type Action = NamesAction;

    fn starts(&self) -> Vec<NamesState> {
        vec![NamesState {
            is_name_shared: self.naming == Naming::OneForAll && self.records_early,
            ..NamesState::default()
        }]
    }

    fn steps(&self, from: &NamesState, found: &mut Vec<Step<NamesState, NamesAction>>) {
        let steps = &mut Steps { from, found };
        for (i, voter) in from.voters.iter().enumerate() {
            steps.fault(("end", i), |next| next.voters[i].has_ended = true);
            let namesake = match self.naming {
                Naming::None => Namesake::None,
                _ if voter.has_ended => Namesake::Later,
                Naming::Unique => voter.namesake,
                Naming::VisibleClones => Namesake::Concurrent,
                Naming::HiddenClones | Naming::OneForAll => Namesake::Later,
            };
            steps.fair(("start", i), |next| next.voters[i].namesake = namesake);
            if !voter.has_ended && voter.namesake != Namesake::None {
                steps.fair(("hear", i), |next| {
                    next.voters[i].namesake = Namesake::Concurrent;
                });
            }
        }
        let have_quorum = from.voters.iter().all(|voter| !voter.has_ended);
        if self.naming == Naming::OneForAll && have_quorum {
            steps.fair(("record", 0), |next| next.is_name_shared = true);
        }
        let has_successor = |voter: &Voter| match voter.namesake {
            Namesake::None => false,
            Namesake::Later => !from.is_name_shared,
            Namesake::Concurrent => !from.is_name_shared && !self.compares_times,
        };
        if from.voters.iter().all(has_successor) {
            steps.fair(("recover", 0), |next| {
                next.has_recovered = true;
                next.is_split = have_quorum;
            });
        }
    }

    fn broken_by(&self, state: &NamesState) -> Option<&'static str> {
        state.is_split.then_some(SPLIT)
    }

    /// If the name is shared, the group waits for an operator by design.
    fn is_goal(&self, state: &NamesState) -> bool {
        let has_quorum = state.voters.iter().any(|voter| !voter.has_ended);
        has_quorum || state.has_recovered || state.is_name_shared
    }
}

#[test]
fn recovery_is_automatic_with_names_and_not_without() {
    holds(DESIGN);
    gets_stuck(Names {
        naming: Naming::None,
        ..DESIGN
    });
}

#[test]
fn a_process_that_ran_alongside_a_voter_is_not_its_successor() {
    let clones = Names {
        naming: Naming::VisibleClones,
        ..DESIGN
    };
    holds(clones);
    breaks(
        SPLIT,
        Names {
            compares_times: false,
            ..clones
        },
    );
}

#[test]
fn a_shared_name_must_be_recorded_before_its_holders_vote() {
    let shared = Names {
        naming: Naming::OneForAll,
        ..DESIGN
    };
    holds(shared);
    breaks(
        SPLIT,
        Names {
            records_early: false,
            ..shared
        },
    );
}

#[test]
fn clones_that_start_during_a_partition_split_the_group() {
    breaks(
        SPLIT,
        Names {
            naming: Naming::HiddenClones,
            ..DESIGN
        },
    );
}
