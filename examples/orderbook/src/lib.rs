//! A replicated exchange for ETH/USDC. Traders publish orders on a stream, a Raft group of three
//! nodes matches them, and the group emits an execution report for each order.
//!
//! ```text
//! traders --stream of orders--> matchers (Raft group) --outputs--> traders and reporters
//! ```
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`book`] | The matching engine, with price-time priority and no I/O |
//! | [`exchange`] | The replicated state machine, which holds the book and emits the reports |
//! | [`matcher`] | A group member, which submits the orders from the stream |
//! | [`trader`] | A node that resends its orders until they are reported |
//! | [`auditor`] | A consumer that checks the reports against its own book |
//!
//! A stream may lose messages when a node fails. Orders therefore carry sequence numbers, a trader
//! resends them, and the exchange ignores duplicates. The reports need no such logic, because a
//! consumer of a group's outputs continues at another member without a gap or a duplicate.

pub mod auditor;
pub mod book;
pub mod exchange;
pub mod matcher;
pub mod trader;
