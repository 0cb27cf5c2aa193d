//! Checks that every list in a message, a query, a command or a reply has a maximum length, and
//! that the longest lists stay within the limits on allocations.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smalti_base::wire::bounded_list;
use smalti_consensus::testing::{Format, FormatVisitor};
use smalti_core::testing::{INNER_MESSAGES, visit_formats, with_list};

use crate::sampler::unbounded_lists;

/// The parts of a snapshot, whose lists are as long as the state of the group requires.
const STATE: [&str; 4] = ["snapshot header", "session", "effects", "log snapshot"];

#[derive(Default)]
struct UnboundedLists(Vec<String>);

impl FormatVisitor for UnboundedLists {
    fn visit<T: Serialize + DeserializeOwned>(&mut self, format: Format, name: &str) {
        if format != Format::Store && !STATE.contains(&name) {
            let lists = unbounded_lists::<T>().into_iter();
            self.0.extend(lists.map(|list| format!("{name}: {list}")));
        }
    }
}

#[test]
fn every_list_from_a_peer_is_bounded() {
    let mut unbounded = UnboundedLists::default();
    visit_formats(&mut unbounded);
    assert!(
        unbounded.0.is_empty(),
        "Decode these lists with `wire::bounded_list`, and make their senders respect the limit: \
         {:#?}",
        unbounded.0
    );
}

#[test]
fn unbounded_lists_are_found_at_any_depth() {
    #[derive(Serialize, Deserialize)]
    enum Message {
        Bounded(#[serde(deserialize_with = "bounded_list::vec::<_, _, 3>")] Vec<u16>),
        Nested(#[serde(deserialize_with = "bounded_list::vec::<_, _, 3>")] Vec<BTreeSet<u32>>),
        Optional(Option<BTreeMap<u64, u64>>),
    }
    let expected = [
        std::any::type_name::<BTreeSet<u32>>(),
        std::any::type_name::<BTreeMap<u64, u64>>(),
    ];
    assert_eq!(unbounded_lists::<Message>(), expected.into());
}

#[test]
fn long_lists_stay_within_the_limit_on_allocations() {
    for kind in INNER_MESSAGES {
        for flood in kind.floods {
            for count in [1 << 17, 1 << 20, flood.count_max, flood.count_max + 1] {
                let message = with_list(flood.prefix, flood.element, count, flood.suffix);
                let mut is_accepted = false;
                let cost = allocation_counter::measure(|| is_accepted = (kind.evaluate)(&message));
                let case = format!("{} with {count} times {:?}", kind.name, flood.element);
                assert!(
                    cost.bytes_max <= kind.allocation_max(message.len()) as u64,
                    "{case} has allocated {} bytes",
                    cost.bytes_max
                );
                assert_eq!(is_accepted, count <= flood.count_max, "{case}");
            }
        }
    }
}
