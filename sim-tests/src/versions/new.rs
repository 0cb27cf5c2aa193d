//! The new version, in which fields are added, reordered and widened, and which has an additional
//! command.

use serde::{Deserialize, Serialize};
use smalti_base::id::UniqueId;
use smalti_core::groups::{ApplyContext, Serialized, StateMachine};

use super::application::{AppVersion, Counts, SIGNATURE};

/// The second version.
pub struct New;

/// The commands of the group.
#[derive(Debug, Serialize, Deserialize)]
pub enum Op {
    /// Adds to a count of skipped numbers. The old version does not know this command.
    Skip {
        /// The writer.
        writer: u32,
        /// The number of skipped numbers.
        by: u64,
    },
    /// Records the next number of a writer.
    Count(Count),
}

/// A number of a writer.
#[derive(Debug, Serialize, Deserialize)]
pub struct Count {
    note: Option<String>,
    number: u128,
    #[serde(default)]
    is_urgent: bool,
    writer: u64,
}

/// The heartbeat message.
#[derive(Debug, Serialize, Deserialize)]
pub struct Tick {
    #[serde(default)]
    load: f32,
    #[serde(rename = "writer")]
    from: u32,
}

/// The value type of the map.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Note {
    text: Option<String>,
    number: u64,
    #[serde(default)]
    weight: f64,
}

/// The state of the group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Ledger {
    #[serde(default)]
    skipped: u64,
    next: Counts,
}

impl AppVersion for New {
    type Machine = Ledger;
    type Tick = Tick;
    type Note = Note;

    const NAME: &'static str = "new";

    fn count(writer: u32, number: u64) -> Op {
        Op::Count(Count {
            note: None,
            number: number.into(),
            is_urgent: false,
            writer: writer.into(),
        })
    }

    fn new_command(writer: u32) -> Option<Op> {
        Some(Op::Skip { writer, by: 0 })
    }

    fn tick(writer: u32) -> Tick {
        Tick {
            load: 0.5,
            from: writer,
        }
    }

    fn writer(tick: &Tick) -> u32 {
        tick.from
    }

    fn note(number: u64) -> Note {
        Note {
            text: Some(format!("{number}")),
            number,
            weight: 0.5,
        }
    }

    fn number(note: &Note) -> u64 {
        note.number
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

    fn apply(&mut self, op: Op, _context: ApplyContext) {
        match op {
            Op::Count(Count { writer, number, .. }) => {
                // The values of both versions fit into the narrower types.
                self.next.note(writer as u32, number as u64);
            }
            Op::Skip { by, .. } => self.skipped += by,
        }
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
