//! The state of one member that its worker shares with the rest of the node.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `context`, `resources` | The services, the disk and the memory that all members share |
//! | `local`, `storage` | The record of one member |
//! | `feature`, `service` | The interfaces of collections, logs and state machines |
//! | `inbox`, `query`, `transfers` | The requests to a worker |
//! | `machine_query`, `wait` | The requests of clients to a state machine, and `wait_for` |
//! | `commands`, `backlog`, `calls`, `pending` | Commands, from submission to result |

mod backlog;
pub(super) mod calls;
pub(super) mod commands;
pub(super) mod context;
pub(super) mod feature;
pub(super) mod inbox;
pub(super) mod local;
pub(super) mod machine_query;
pub(super) mod pending;
pub(super) mod query;
pub(super) mod resources;
pub(super) mod service;
pub(super) mod storage;
pub(super) mod transfers;
pub(super) mod wait;
