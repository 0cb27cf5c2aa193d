//! A replicated exchange. Traders publish orders, a Raft group of three nodes matches them, and
//! every fill is published on a tape.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`book`] | The matching engine, with price-time priority and no I/O |
//! | [`exchange`] | The replicated state machine, which holds the book and the tape |
//! | [`matcher`] | A group member, which consumes orders and publishes reports |
//! | [`trader`] | A node that retries its orders until they appear on the tape |
//! | [`tape`] | A reader that returns every report exactly once, in order |
//!
//! Streams may lose messages when a node fails, but the group never loses an acknowledged command.
//! Orders and reports therefore carry sequence numbers. A trader resends an order until it appears
//! on the tape, and the exchange ignores duplicates. A tape reader requests a replay of the reports
//! that it missed. As a result, every order is matched exactly once despite node failures.

pub mod book;
pub mod exchange;
pub mod matcher;
pub mod tape;
pub mod trader;
