//! The version that all nodes run initially.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use smalti_base::id::UniqueId;
use smalti_core::groups::{ApplyContext, Serialized, StateMachine};
use ulid::Ulid;

use super::application::{AppVersion, Counts, SIGNATURE};
use crate::values::{Payload, SeededState};

/// The first version.
pub struct Old;

/// The commands of the group.
#[derive(Debug, Serialize, Deserialize)]
pub enum Op {
    /// Records the next number of a writer.
    Count(Count),
}

/// A number of a writer.
#[derive(Debug, Serialize, Deserialize)]
pub struct Count {
    writer: u32,
    number: Payload,
}

/// The heartbeat message.
#[derive(Debug, Serialize, Deserialize)]
pub struct Tick {
    payload: Payload,
    writer: u32,
}

/// The value type of the map.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Note {
    payload: Payload,
    number: u32,
}

/// The state of the group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Ledger {
    next: Counts,
    /// The id of each writer's latest command.
    latest: HashMap<u32, Ulid, SeededState>,
}

impl AppVersion for Old {
    type Machine = Ledger;
    type Tick = Tick;
    type Note = Note;

    const NAME: &'static str = "old";

    fn count(writer: u32, number: u64) -> Op {
        Op::Count(Count {
            writer,
            number: Payload(number),
        })
    }

    fn new_command(_writer: u32) -> Option<Op> {
        None
    }

    fn tick(writer: u32) -> Tick {
        Tick {
            payload: Payload(writer.into()),
            writer,
        }
    }

    fn writer(tick: &Tick) -> u32 {
        tick.writer
    }

    fn note(number: u64) -> Note {
        let number = u32::try_from(number).expect("a test does not count that far");
        Note {
            payload: Payload(number.into()),
            number,
        }
    }

    fn number(note: &Note) -> u64 {
        note.number.into()
    }
}

impl StateMachine for Ledger {
    type Command = Op;
    type Output = ();
    type Query = ();
    type QueryResult = Counts;
    type Snapshot = Serialized<Self>;

    fn signature(&self) -> UniqueId {
        SIGNATURE
    }

    fn apply(&mut self, Op::Count(Count { writer, number }): Op, _context: ApplyContext) {
        self.next.note(writer, number.0);
        self.latest.insert(writer, Ulid::from_parts(number.0, 0));
    }

    fn query(&self, (): ()) -> Counts {
        self.next.clone()
    }

    fn snapshot(&self) -> Serialized<Self> {
        Serialized(self.clone())
    }

    fn restore(&mut self, Serialized(state): Serialized<Self>) {
        *self = state;
    }
}
