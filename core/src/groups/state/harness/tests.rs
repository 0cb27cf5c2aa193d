//! Tests the harness with a state machine that has one selectable defect.
#![expect(
    clippy::disallowed_types,
    reason = "the harness must detect hash order"
)]

use std::collections::HashMap;
use std::panic::catch_unwind;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti_base::id::UniqueId;
use smalti_base::unique_id;

use crate::groups::{ApplyContext, Serialized, StateMachine, StateMachineHarness};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Defect {
    HashOrderInState,
    HashOrderInOutput,
    HashOrderInEvent,
    HashOrderInTimer,
    HashOrderInOnTimer,
    HashOrderInQuery,
    FieldNotRestored,
    IndexNotRebuilt,
    RestoreMerges,
    SnapshotShared,
    SkippedFieldUsed,
    BatchReversed,
}

#[derive(Serialize, Deserialize)]
struct Reserve {
    seat: u64,
    #[serde(skip)]
    discount: u64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Seats {
    /// The price of each reserved seat.
    reserved: HashMap<u64, u64>,
    history: Vec<u64>,
}

/// Reserves seats for a minute.
#[derive(Default)]
struct Reservations {
    defect: Option<Defect>,
    seats: Arc<Mutex<Seats>>,
    /// The number of reserved seats, which is derived from `seats`.
    count: usize,
}

impl Reservations {
    fn has(&self, defect: Defect) -> bool {
        self.defect == Some(defect)
    }

    /// Returns the reserved seats, which are sorted unless the state machine has `defect`.
    fn list(&self, defect: Defect) -> Vec<u64> {
        let mut list: Vec<_> = self
            .seats
            .lock()
            .unwrap()
            .reserved
            .keys()
            .copied()
            .collect();
        if !self.has(defect) {
            list.sort_unstable();
        }
        list
    }
}

/// A mutex serializes its contents, so the snapshot can share them with the state machine.
type SeatsSnapshot = Serialized<Arc<Mutex<Seats>>>;

impl StateMachine for Reservations {
    type Command = Reserve;
    type Output = Vec<u64>;
    type Query = ();
    type QueryResult = (usize, Vec<u64>);
    type Snapshot = SeatsSnapshot;

    const VERSION: u32 = 2;

    fn signature(&self) -> UniqueId {
        unique_id!("reservations")
    }

    fn apply(&mut self, command: Reserve, context: ApplyContext) -> Vec<u64> {
        let mut price = 100 + u64::from(context.highest_required_version);
        if self.has(Defect::SkippedFieldUsed) {
            price -= command.discount;
        }
        let list = self.list(Defect::HashOrderInState);
        let mut seats = self.seats.lock().unwrap();
        seats.history.extend(list);
        seats.reserved.insert(command.seat, price);
        self.count = seats.reserved.len();
        drop(seats);
        context.emit(&self.list(Defect::HashOrderInEvent)).unwrap();
        for (delay, seat) in (60..).zip(self.list(Defect::HashOrderInTimer)) {
            context.set_timer(seat, Duration::from_secs(delay)).unwrap();
        }
        self.list(Defect::HashOrderInOutput)
    }

    fn apply_batch(
        &mut self,
        commands: impl Iterator<Item = Reserve>,
        context: ApplyContext,
        mut output: impl FnMut(Vec<u64>),
    ) {
        let mut commands: Vec<_> = commands.collect();
        if self.has(Defect::BatchReversed) {
            commands.reverse();
        }
        for command in commands {
            output(self.apply(command, context));
        }
    }

    fn on_timer(&mut self, seat: u64, context: ApplyContext) {
        let list = self.list(Defect::HashOrderInOnTimer);
        context.emit(&(list, context.required_version)).unwrap();
        self.seats.lock().unwrap().reserved.remove(&seat);
        self.count = self.seats.lock().unwrap().reserved.len();
    }

    fn query(&self, (): ()) -> (usize, Vec<u64>) {
        (self.count, self.list(Defect::HashOrderInQuery))
    }

    fn snapshot(&self) -> SeatsSnapshot {
        if self.has(Defect::SnapshotShared) {
            return Serialized(self.seats.clone());
        }
        Serialized(Arc::new(self.seats.lock().unwrap().clone().into()))
    }

    fn restore(&mut self, Serialized(snapshot): SeatsSnapshot) {
        let mut restored = snapshot.lock().unwrap().clone();
        let mut seats = self.seats.lock().unwrap();
        if self.has(Defect::FieldNotRestored) {
            restored.history.clear();
        }
        if self.has(Defect::RestoreMerges) {
            restored.reserved.extend(seats.reserved.drain());
        }
        if !self.has(Defect::IndexNotRebuilt) {
            self.count = restored.reserved.len();
        }
        *seats = restored;
    }
}

/// Reserves 16 seats and lets the reservations expire. Two hash maps of that size practically never
/// have the same order.
fn run(defect: Option<Defect>) {
    let mut harness = StateMachineHarness::new(move || Reservations {
        defect,
        ..Reservations::default()
    });
    let outputs = harness.apply_batch((0..15).map(|seat| Reserve { seat, discount: 5 }));
    assert_eq!(outputs[2], [0, 1, 2]);
    let all = harness.apply(Reserve {
        seat: 15,
        discount: 0,
    });
    assert_eq!(harness.query(()), (16, all));
    harness.advance(Duration::from_secs(60));
    assert_eq!(harness.machine().count, 15);
    harness.advance(Duration::from_secs(60));
    assert_eq!(harness.query(()), (0, Vec::new()));
}

#[test]
fn correct_state_machine_with_a_hash_map_passes() {
    run(None);
}

#[test]
fn each_defect_is_reported_with_its_cause() {
    for (defect, cause, values) in [
        (Defect::HashOrderInState, "not deterministic", "states"),
        (Defect::HashOrderInOutput, "not deterministic", "outputs"),
        (Defect::HashOrderInEvent, "not deterministic", "events"),
        (Defect::HashOrderInTimer, "not deterministic", "timers"),
        (Defect::HashOrderInOnTimer, "not deterministic", "events"),
        (Defect::HashOrderInQuery, "not deterministic", "query"),
        (Defect::FieldNotRestored, "include every field", "states"),
        (Defect::IndexNotRebuilt, "include every field", "query"),
        (Defect::RestoreMerges, "over an older state", "states"),
        (Defect::SnapshotShared, "copies the state", "snapshot"),
        (Defect::SkippedFieldUsed, "when it is encoded", "states"),
        (Defect::BatchReversed, "batch boundaries", "outputs"),
    ] {
        let Err(panic) = catch_unwind(|| run(Some(defect))) else {
            panic!("{defect:?} was not detected");
        };
        let message = panic.downcast::<String>().unwrap();
        assert!(
            message.contains(cause) && message.contains(values),
            "{defect:?}: {message}"
        );
    }
}
