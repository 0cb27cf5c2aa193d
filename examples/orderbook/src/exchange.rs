//! The replicated state machine, which holds the order book and the tape of execution reports.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use smalti::groups::{ApplyContext, Serialized, StateMachine};
use smalti::{PeerId, UniqueId, unique_id};

use crate::book::{Book, Fill, Order};

/// An execution report: an accepted order and its immediate fills.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The sequence number of the report, starting at 0.
    pub number: u64,
    /// The accepted order.
    pub order: Order,
    /// The order's trades with resting orders.
    pub fills: Vec<Fill>,
}

/// A query for the reports starting at the given sequence number.
#[derive(Clone, Copy, Debug)]
pub struct ReportsFrom(pub u64);

/// The state of the exchange, including the tape of the whole session.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Exchange {
    book: Book,
    /// The number of each trader's next order.
    next: BTreeMap<PeerId, u64>,
    tape: Vec<Report>,
}

/// The maximum number of reports that one query returns.
const REPORTS_MAX: usize = 500;

impl StateMachine for Exchange {
    type Command = Order;
    type Output = Option<Report>;
    type Query = ReportsFrom;
    type QueryResult = Vec<Report>;
    type Snapshot = Serialized<Self>;

    fn signature(&self) -> UniqueId {
        unique_id!("orderbook exchange 1")
    }

    /// Matches an order. Returns `None` for a duplicate or out-of-sequence order.
    fn apply(&mut self, order: Order, _: ApplyContext) -> Option<Report> {
        let next = self.next.entry(order.id.trader).or_default();
        if order.id.number != *next {
            return None;
        }
        *next += 1;
        let report = Report {
            number: self.tape.len() as u64,
            fills: self.book.submit(&order),
            order,
        };
        self.tape.push(report.clone());
        Some(report)
    }

    fn query(&self, ReportsFrom(first): ReportsFrom) -> Vec<Report> {
        let first = usize::try_from(first).unwrap_or(usize::MAX);
        let reports = self.tape.iter().skip(first);
        reports.take(REPORTS_MAX).cloned().collect()
    }

    fn snapshot(&self) -> Serialized<Self> {
        Serialized(self.clone())
    }

    fn restore(&mut self, Serialized(exchange): Serialized<Self>) {
        *self = exchange;
    }
}
