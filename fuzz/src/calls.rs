//! Fuzzes both ends of a shared stream of calls, with the model of their exhaustive test.
//!
//! The first byte selects whether the caller, the handler or neither of them sends arbitrary
//! messages. Each further byte selects one of the possible steps. The [`StreamModel`] checks its
//! rules after each step.

use bytes::Bytes;
use smalti_messaging::functions::model::{ModelStep, StreamModel, header};
use smalti_messaging::functions::{CallId, CallRefusal, Message, Response};

use crate::Seed;
use crate::script::Script;

const CALLS: usize = 24;
/// The maximum number of steps of one script. The rest of the input is ignored.
const STEPS_MAX: usize = 1_000;

/// Passes a forged message to one end.
type Forge = fn(&mut StreamModel, Message);

const FORGERS: [Option<Forge>; 3] = [
    None,
    Some(StreamModel::forge_for_handler),
    Some(StreamModel::forge_for_caller),
];

/// Runs the target on one input.
///
/// # Panics
/// Panics if a rule of the model is violated.
pub fn run(input: &[u8]) {
    let mut script = Script::new(input);
    let mut model = StreamModel::new(CALLS);
    let forge = FORGERS[script.below(FORGERS.len())];
    for _ in 0..STEPS_MAX {
        if script.is_empty() {
            break;
        }
        // Most deviations end the stream, so a script rarely selects one.
        let kind = script.below(16);
        if let Some(forge) = forge.filter(|_| kind == 15) {
            forge(&mut model, message(&mut script));
            continue;
        }
        let mut steps = model.steps();
        steps.retain(|step| step.is_deviation() == (kind >= 13));
        if !steps.is_empty() {
            model.run(steps[script.short() % steps.len()]);
        }
    }
    let is_plain = |step: &ModelStep| !step.is_deviation();
    while let Some(step) = model.steps().into_iter().find(is_plain) {
        model.run(step);
    }
    model.check_at_rest();
}

/// Returns one script for each kind of forgery, with all kinds of steps.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let steps = (0..64_u8).flat_map(|step| [step, step.wrapping_mul(37), 0]);
    let seed = |(kind, name): (u8, &str)| {
        let script = [kind].into_iter().chain(steps.clone());
        (name.to_owned(), script.collect())
    };
    let names = ["honest", "hostile-caller", "hostile-handler"];
    (0..).zip(names).map(seed).collect()
}

fn message(script: &mut Script<'_>) -> Message {
    let id = match script.below(CALLS + 2) {
        CALLS => CallId::MAX,
        id => id as CallId,
    };
    let answer = |response| Message::Answer {
        id,
        response,
        payload: Bytes::new(),
    };
    match script.below(9) {
        0 => Message::Start {
            id,
            call: header(),
            request: vec![0; script.below(2)].into(),
        },
        1 => Message::Cancel(id),
        2 => answer(Response::Last),
        3 => answer(Response::Item),
        4 => answer(Response::Refused(CallRefusal::Busy)),
        5 => Message::Moved { id, token: id },
        6 => Message::GoAway,
        7 => Message::Fetch(id),
        _ => Message::Share,
    }
}
