//! The replicated state machine, which holds the order book and emits execution reports.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use smalti::groups::{ApplyContext, Serialized, StateMachine};
use smalti::{PeerId, UniqueId, unique_id};

use crate::book::{Book, Fill, Order, TopOfBook};

/// The maximum quantity of an order, beyond which the excess is cancelled. This bounds the number
/// of fills, so that a report always fits into an event.
const QUANTITY_MAX: u64 = 10_000;

/// An execution report: an accepted order and its immediate fills.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The accepted order.
    pub order: Order,
    /// The order's trades with resting orders.
    pub fills: Vec<Fill>,
}

/// The state of the exchange. The reports are not part of it, because the group stores them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Exchange {
    book: Book,
    /// The number of each trader's next order.
    next: BTreeMap<PeerId, u64>,
}

impl StateMachine for Exchange {
    type Command = Order;
    type Output = ();
    type Query = ();
    type QueryResult = TopOfBook;
    type Snapshot = Serialized<Self>;

    fn signature(&self) -> UniqueId {
        unique_id!("orderbook exchange 2")
    }

    /// Matches an order and emits its report. Ignores a duplicate or out-of-sequence order.
    fn apply(&mut self, mut order: Order, context: ApplyContext) {
        let next = self.next.entry(order.id.trader).or_default();
        if order.id.number != *next {
            return;
        }
        *next += 1;
        order.quantity = order.quantity.min(QUANTITY_MAX);
        let fills = self.book.submit(&order);
        let emitted = context.emit(&Report { order, fills });
        emitted.expect("a report should be smaller than the maximum size of an event");
    }

    fn query(&self, (): ()) -> TopOfBook {
        self.book.top()
    }

    fn snapshot(&self) -> Serialized<Self> {
        Serialized(self.clone())
    }

    fn restore(&mut self, Serialized(exchange): Serialized<Self>) {
        *self = exchange;
    }
}
