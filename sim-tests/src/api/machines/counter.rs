//! The state machine, in two versions.

use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smalti::UniqueId;
use smalti::groups::{ApplyContext, Serialized, StateMachine};

/// One of this many orders sets a timer.
const TIMER_INTERVAL: u64 = 8;
/// The delay of each timer, which exceeds the length of a run.
const TIMER_DELAY: Duration = Duration::from_secs(86_400);

/// The state, which is also the result of each command and query.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CounterState {
    pub(super) shop: ShopState,
    /// The number of commands and restores. It orders all states of a run.
    pub(super) changes: u64,
    pub(super) restores: u64,
    /// The id of the order at each offset, including the undone orders.
    pub(super) orders: Vec<u64>,
    /// The offsets whose events a restore must have erased.
    pub(super) erased: BTreeSet<u64>,
    pub(super) highest_required_version: u32,
}

/// The part of the state that a restore replaces. The other parts record the history of the run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ShopState {
    count: u64,
    /// The offset of the first event that the outbox has not relayed.
    pub(super) cursor: u64,
    has_hold: bool,
    pub(super) timers: u64,
}

impl CounterState {
    /// Returns the offset of the next event.
    pub(super) const fn end(&self) -> u64 {
        self.orders.len() as u64
    }

    /// Returns the first offset from `from` on whose event is not erased.
    pub(super) fn first_event(&self, from: u64) -> Option<u64> {
        (from..self.end()).find(|offset| !self.erased.contains(offset))
    }
}

/// A command of version 1, which has added the bonus.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum NewCommand {
    Add {
        id: u64,
        bonus: Option<u64>,
    },
    Relayed(u64),
    /// Lifts the hold until the next command.
    LiftHold,
}

/// A command of version 0.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum OldCommand {
    Add { id: u64 },
    Relayed(u64),
    LiftHold,
}

/// The command type of one version.
pub(super) trait VersionedCommand:
    Serialize + DeserializeOwned + Send + Sync + 'static
{
    const VERSION: u32;

    /// Converts a command that this version can express.
    fn of(command: NewCommand) -> Self;

    fn upgrade(self) -> NewCommand;

    fn has_bonus(&self) -> bool;
}

impl VersionedCommand for NewCommand {
    const VERSION: u32 = 1;

    fn of(command: Self) -> Self {
        command
    }

    fn upgrade(self) -> Self {
        self
    }

    fn has_bonus(&self) -> bool {
        matches!(self, Self::Add { bonus: Some(_), .. })
    }
}

impl VersionedCommand for OldCommand {
    const VERSION: u32 = 0;

    fn of(command: NewCommand) -> Self {
        assert!(!command.has_bonus(), "version 0 has no bonus");
        match command {
            NewCommand::Add { id, .. } => Self::Add { id },
            NewCommand::Relayed(next) => Self::Relayed(next),
            NewCommand::LiftHold => Self::LiftHold,
        }
    }

    fn upgrade(self) -> NewCommand {
        match self {
            Self::Add { id } => NewCommand::Add { id, bonus: None },
            Self::Relayed(next) => NewCommand::Relayed(next),
            Self::LiftHold => NewCommand::LiftHold,
        }
    }

    fn has_bonus(&self) -> bool {
        false
    }
}

/// Counts orders, and emits the id of each.
pub(super) struct OrderCounter<C>(CounterState, PhantomData<C>);

impl<C> Default for OrderCounter<C> {
    fn default() -> Self {
        Self(CounterState::default(), PhantomData)
    }
}

impl<C: VersionedCommand> StateMachine for OrderCounter<C> {
    type Command = C;
    type Output = CounterState;
    type Query = ();
    type QueryResult = CounterState;
    type Snapshot = Serialized<CounterState>;

    const VERSION: u32 = C::VERSION;

    fn required_version(command: &C) -> u32 {
        command.has_bonus().into()
    }

    fn signature(&self) -> UniqueId {
        UniqueId::from("order counter")
    }

    fn apply(&mut self, command: C, context: ApplyContext) -> CounterState {
        let state = &mut self.0;
        let shop = &mut state.shop;
        state.changes += 1;
        state.highest_required_version |= Self::required_version(&command);
        shop.has_hold = true;
        match command.upgrade() {
            NewCommand::Add { id, bonus } => {
                let offset = context.emit(&id).expect("the event is small");
                assert_eq!(offset, state.orders.len() as u64, "an offset is reused");
                state.orders.push(id);
                shop.count += 1 + bonus.unwrap_or(0);
                if id % TIMER_INTERVAL == TIMER_INTERVAL - 1 {
                    let timer = context.set_timer(id, TIMER_DELAY);
                    timer.expect("a run has few timers");
                    shop.timers += 1;
                }
            }
            NewCommand::Relayed(next) => shop.cursor = shop.cursor.max(next),
            NewCommand::LiftHold => shop.has_hold = false,
        }
        context.retain_from(shop.has_hold.then_some(shop.cursor));
        state.clone()
    }

    fn query(&self, (): ()) -> CounterState {
        self.0.clone()
    }

    fn snapshot(&self) -> Self::Snapshot {
        Serialized(self.0.clone())
    }

    fn restore(&mut self, Serialized(state): Self::Snapshot) {
        self.0 = state;
    }

    fn restore_backup(&mut self, Serialized(backup): Self::Snapshot) {
        let state = &mut self.0;
        state.changes += 1;
        state.restores += 1;
        if backup.shop.has_hold {
            state.erased.extend(backup.end()..state.end());
        }
        state.shop = backup.shop;
    }
}
