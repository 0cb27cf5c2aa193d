//! Whether two generations under equal load ever find out which one is the lighter.
//!
//! A leader asks the other one for its weight, and seals its generation if its own log weighs less.
//! The answer is old when it arrives, and the asker's log has grown since. So each of them may find
//! itself the heavier one, again and again. Nothing is lost by this, but they never merge.
//!
//! Hence a rule: a leader whose log weighed less *when it asked* than the answer says takes no
//! commands until the next answer. It must not compare the answer with what its log weighs by then.
//!
//! The model moves in ticks. A message takes one tick, and each leader appends [`LOAD`] commands in
//! it. What is modelled has no choices. The search shows for each start that the same state comes
//! again, or that one generation is sealed.

use crate::search::{Model, Step, search};

/// Commands that a leader appends in a tick.
const LOAD: u8 = 2;

/// Ticks from one question of a leader to its next.
const PERIOD: u8 = 5;

#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
struct Leader {
    /// Commands in its log. Only differences matter, so all numbers of commands are kept small.
    commands: u8,
    /// Ticks since its last question.
    ticks: u8,
    /// Commands that its log had at the last question.
    asked_with: u8,
    /// Commands that the other log had when the question arrived.
    answer: u8,
    /// Whether it takes no commands.
    holds_back: bool,
    is_sealed: bool,
}

struct Passing {
    /// Whether the lighter one takes no commands until the next answer.
    lighter_holds_back: bool,
}

impl Passing {
    /// The leader with this number gets the answer to its question.
    fn compare(&self, leader: &mut Leader, number: usize) {
        // Of two generations with as many commands, the first is the lighter one.
        let is_less = |commands| (commands, number) < (leader.answer, 1 - number);
        leader.is_sealed = is_less(leader.commands);
        leader.holds_back = self.lighter_holds_back && is_less(leader.asked_with);
    }
}

impl Model for Passing {
    type State = [Leader; 2];
    type Action = &'static str;

    /// One of them is ahead by some commands, and asks some ticks earlier or later.
    fn starts(&self) -> Vec<[Leader; 2]> {
        let mut starts = Vec::new();
        for commands in 0..=2 * LOAD {
            for ticks in 2..PERIOD {
                let first = Leader {
                    ticks: 2,
                    ..Leader::default()
                };
                let second = Leader {
                    commands,
                    ticks,
                    ..first
                };
                starts.extend([[first, second], [second, first]]);
            }
        }
        starts
    }

    fn steps(&self, leaders: &[Leader; 2], steps: &mut Vec<Step<[Leader; 2], &'static str>>) {
        if self.is_goal(leaders) {
            return;
        }
        let mut next = *leaders;
        for leader in &mut next {
            leader.commands += if leader.holds_back { 0 } else { LOAD };
            leader.ticks = (leader.ticks + 1) % PERIOD;
        }
        for number in 0..2 {
            let others = next[1 - number].commands;
            let leader = &mut next[number];
            match leader.ticks {
                0 => leader.asked_with = leader.commands,
                1 => leader.answer = others,
                2 => self.compare(leader, number),
                _ => {}
            }
        }
        let numbers = next.map(|leader| leader.commands.min(leader.asked_with).min(leader.answer));
        let least = numbers[0].min(numbers[1]);
        for leader in &mut next {
            leader.commands -= least;
            leader.asked_with -= least;
            leader.answer -= least;
        }
        steps.push(Step {
            action: "a tick passes",
            next,
            fair: true,
        });
    }

    fn broken_by(&self, _: &[Leader; 2]) -> Option<&'static str> {
        None
    }

    fn is_goal(&self, leaders: &[Leader; 2]) -> bool {
        leaders.iter().any(|leader| leader.is_sealed)
    }
}

#[test]
fn under_equal_load_both_can_find_themselves_the_heavier_one_for_ever() {
    let report = search(
        &Passing {
            lighter_holds_back: false,
        },
        10_000,
    );
    println!("{report}");
    assert!(report.complete && report.stuck > 0, "{report}");
}

#[test]
fn one_is_sealed_if_the_lighter_one_holds_back_commands() {
    let report = search(
        &Passing {
            lighter_holds_back: true,
        },
        10_000,
    );
    println!("{report}");
    report.assert_sound();
}
