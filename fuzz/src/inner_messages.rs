//! Evaluates the queries, commands and replies of collections, leases and logs under a limit on
//! their allocations.
//!
//! The peak of the heap must not exceed 8 bytes for each byte of the message, plus 1 MiB for a
//! query or 64 MiB for a command or a reply. An input describes a message with a repeated element,
//! so that short inputs reach long lists.

use smalti_core::testing::{INNER_MESSAGES, with_list};

use crate::Seed;
use crate::script::Script;

/// The byte from which an input selects a long list. Most lists are short, because a long one takes
/// many milliseconds.
const FIRST_LONG: u8 = 243;

/// The length of an element is below this number of bytes.
const ELEMENT_LEN_BOUND: usize = 9;

/// Runs the target on one input.
///
/// # Panics
/// Panics if the message causes a panic or exceeds the limit.
pub fn run(input: &[u8]) {
    let mut script = Script::new(input);
    let kind = INNER_MESSAGES[script.below(INNER_MESSAGES.len())];
    let count = usize::from(script.byte()) << script.byte().saturating_sub(FIRST_LONG);
    let prefix = script.bytes();
    let element_len = script.below(ELEMENT_LEN_BOUND);
    let message = with_list(prefix, script.take(element_len), count, script.rest());
    let peak = allocation_counter::measure(|| _ = (kind.evaluate)(&message)).bytes_max;
    assert!(
        peak <= kind.allocation_max(message.len()) as u64,
        "a {} of {} bytes has allocated {peak} bytes",
        kind.name,
        message.len()
    );
}

/// Returns a short and a very long list for each kind of message.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let mut seeds = Vec::new();
    for (choice, kind) in (0..).zip(INNER_MESSAGES) {
        for (number, flood) in kind.floods.iter().enumerate() {
            for (length, count) in [("short", [2, 0]), ("long", [u8::MAX, u8::MAX])] {
                let input = [
                    &[choice][..],
                    &count,
                    &[flood.prefix.len() as u8],
                    flood.prefix,
                    &[flood.element.len() as u8],
                    flood.element,
                    flood.suffix,
                ];
                seeds.push((format!("{}-{number}-{length}", kind.name), input.concat()));
            }
        }
    }
    seeds
}
