//! The version that all nodes run initially.

use serde::{Deserialize, Serialize};
use smalti_base::id::UniqueId;
use smalti_core::groups::{ApplyContext, Serialized, StateMachine};

use super::application::{AppVersion, Counts, SIGNATURE};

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
    number: u64,
}

/// The heartbeat message.
#[derive(Debug, Serialize, Deserialize)]
pub struct Tick {
    writer: u32,
}

/// The value type of the map.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Note {
    number: u32,
}

/// The state of the group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Ledger {
    next: Counts,
}

impl AppVersion for Old {
    type Machine = Ledger;
    type Tick = Tick;
    type Note = Note;

    const NAME: &'static str = "old";

    fn count(writer: u32, number: u64) -> Op {
        Op::Count(Count { writer, number })
    }

    fn new_command(_writer: u32) -> Option<Op> {
        None
    }

    fn tick(writer: u32) -> Tick {
        Tick { writer }
    }

    fn writer(tick: &Tick) -> u32 {
        tick.writer
    }

    fn note(number: u64) -> Note {
        let number = u32::try_from(number).expect("a test does not count that far");
        Note { number }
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
        self.next.note(writer, number);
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
