//! The new version, in which fields are added, reordered and widened, and which has an additional
//! command.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use smalti_base::id::UniqueId;
use smalti_core::groups::{ApplyContext, Serialized, StateMachine};
use ulid::Ulid;

use super::application::{AppVersion, Counts, SIGNATURE};
use crate::values::{Payload, SeededState};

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
    number: Payload,
    #[serde(skip_serializing_if = "Option::is_none")]
    is_urgent: Option<bool>,
    writer: u64,
}

/// The heartbeat message.
#[derive(Debug, Serialize, Deserialize)]
pub struct Tick {
    payload: Payload,
    #[serde(default)]
    load: f32,
    #[serde(rename = "writer")]
    from: u32,
}

/// The value type of the map.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Note {
    payload: Payload,
    text: Option<String>,
    number: u64,
    #[serde(default)]
    weight: f64,
}

/// The state of the group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Ledger {
    #[serde(default, skip_serializing_if = "is_zero")]
    skipped: u64,
    /// The number of commands since the upgrade became permanent.
    #[serde(default, skip_serializing_if = "is_zero")]
    commands: u64,
    next: Counts,
    /// The id of each writer's latest command.
    latest: HashMap<u64, Ulid, SeededState>,
}

/// The old version restores a snapshot only if the new fields are omitted.
const fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl AppVersion for New {
    type Machine = Ledger;
    type Tick = Tick;
    type Note = Note;

    const NAME: &'static str = "new";

    fn count(writer: u32, number: u64) -> Op {
        Op::Count(Count {
            note: None,
            number: Payload(number),
            is_urgent: None,
            writer: writer.into(),
        })
    }

    fn new_command(writer: u32) -> Option<Op> {
        Some(Op::Skip { writer, by: 1 })
    }

    fn tick(writer: u32) -> Tick {
        Tick {
            payload: Payload(writer.into()),
            load: 0.5,
            from: writer,
        }
    }

    fn writer(tick: &Tick) -> u32 {
        tick.from
    }

    fn note(number: u64) -> Note {
        Note {
            payload: Payload(number),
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

    const VERSION: u32 = 1;

    fn required_version(op: &Op) -> u32 {
        match op {
            Op::Count(Count {
                note: None,
                is_urgent: None,
                ..
            }) => 0,
            Op::Count(_) | Op::Skip { .. } => 1,
        }
    }

    fn signature(&self) -> UniqueId {
        SIGNATURE
    }

    fn apply(&mut self, op: Op, context: ApplyContext) {
        match op {
            Op::Count(Count { writer, number, .. }) => {
                // The values of both versions fit into the narrower type.
                self.next.note(writer as u32, number.0);
                self.latest.insert(writer, Ulid::from_parts(number.0, 0));
            }
            Op::Skip { by, .. } => self.skipped += by,
        }
        // The old version does not count commands, so counting earlier would cause divergence.
        let is_upgraded = context.highest_required_version >= 1;
        assert_eq!(is_upgraded, self.skipped > 0, "the version in use is wrong");
        self.commands += u64::from(is_upgraded);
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
