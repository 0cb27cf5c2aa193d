//! The members of a node, and the components that act on all of them.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `table` | The members and the stored groups, behind one lock |
//! | `interest` | The requests for members, and their uses |
//! | `options`, `join` | The options of a join, and its steps |
//! | `stored`, `records` | The descriptors of stored groups, and their changes in the store |
//! | `passive` | Running the stored groups that the application has not opened |
//! | `advertised`, `limits` | Passing changes of the catalog and of the limits to all members |
//! | `readiness` | The readiness of the node, and the redundancy of its groups |
//! | `disk` | Measuring and verifying the data directory |
//! | `credentials` | The keys and tickets of clients and operators |
//! | `client_links`, `client_slots` | The links and the limits of the node's clients |

pub(super) mod advertised;
pub(super) mod client_links;
pub(super) mod client_slots;
pub(crate) mod credentials;
pub(super) mod disk;
pub(super) mod interest;
pub(super) mod join;
pub(super) mod limits;
pub(super) mod options;
pub(super) mod passive;
pub(super) mod readiness;
pub(super) mod records;
pub(super) mod stored;
pub(super) mod table;
#[cfg(test)]
mod tests;
