//! Checks the order of the messages that one node sends to another in one group.

use std::collections::BTreeMap;

use crate::messages::Priority;

#[derive(Clone, Copy)]
struct SentMessage {
    priority: Priority,
    /// The number of bonds that the sender had established.
    bond: u64,
}

/// Messages have increasing numbers.
#[derive(Default)]
pub(super) struct OrderChecker {
    bonds: u64,
    in_flight: BTreeMap<u64, SentMessage>,
    /// The highest number that has arrived.
    last: u64,
    /// The highest number of an ordered message that has arrived.
    last_ordered: u64,
    last_bond: u64,
}

impl OrderChecker {
    pub(super) const fn bonded(&mut self) {
        self.bonds += 1;
    }

    pub(super) fn sent(&mut self, number: u64, priority: Priority) {
        let bond = self.bonds;
        self.in_flight
            .insert(number, SentMessage { priority, bond });
    }

    pub(super) fn arrived(&mut self, number: u64) {
        let message = self.in_flight.remove(&number);
        let message = message.expect("a message was duplicated");
        assert!(
            message.bond >= self.last_bond,
            "a message was delivered to a later bond"
        );
        if message.priority == Priority::Control {
            assert!(number > self.last, "a control message was overtaken");
        } else {
            assert!(
                number > self.last_ordered,
                "an ordered message was overtaken"
            );
            self.last_ordered = number;
        }
        self.last = self.last.max(number);
        self.last_bond = message.bond;
    }
}
