//! A consumer that checks the reports of the exchange.

use std::collections::BTreeMap;

use smalti::groups::Stopped;
use smalti::{Consumer, PeerId};

use crate::book::Book;
use crate::exchange::Report;

/// A consumer that matches the reported orders in its own book, and compares the results.
pub struct Auditor {
    /// The consumer, which must have started at the first report.
    pub reports: Consumer<Report>,
    book: Book,
    /// The number of reported orders of each trader.
    orders: BTreeMap<PeerId, u64>,
}

impl Auditor {
    /// Creates an auditor with an empty book.
    #[must_use]
    pub fn new(reports: Consumer<Report>) -> Self {
        Self {
            reports,
            book: Book::default(),
            orders: BTreeMap::new(),
        }
    }

    /// Returns the number of orders of `trader` that have been reported.
    #[must_use]
    pub fn orders_of(&self, trader: PeerId) -> u64 {
        self.orders.get(&trader).copied().unwrap_or(0)
    }

    /// Waits for the next report, and checks it.
    ///
    /// # Errors
    /// Fails if a report was lost or duplicated, if its fills are wrong, or if the consumer has
    /// stopped.
    pub async fn recv(&mut self) -> Result<Report, String> {
        let Some((report, meta)) = self.reports.recv_with_meta().await else {
            let cause = self.reports.stopped().unwrap_or(Stopped::ShutDown);
            return Err(format!("consumer stopped: {cause}"));
        };
        let id = report.order.id;
        let offset = meta.sequence;
        if offset != self.orders.values().sum::<u64>() || id.number != self.orders_of(id.trader) {
            return Err(format!("report {offset} is a duplicate or follows a gap"));
        }
        if report.fills != self.book.submit(&report.order) {
            return Err(format!("report {offset} has the wrong fills"));
        }
        self.orders.insert(id.trader, id.number + 1);
        Ok(report)
    }
}
