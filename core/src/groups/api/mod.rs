//! The public interface of groups, and the node's registry of them.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `registry` | The node's groups, their catalog state and their shutdown |
//! | `builder`, `join` | The options of a group, and the steps of joining it |
//! | `storage` | The default storage, and the checks of the selected one |
//! | `supervision` | The driver of the supervisor, which decides who starts and stops a member |
//! | `departure` | Leaving a group without a handle, and erasing the node's copy |
//! | `stored` | Running the stored groups that the application has not opened |
//! | `handle` | The public handle |
//! | `membership` | The state that the handles of a group share with its worker |
//! | `commands`, `pending`, `backlog` | Commands, from submission to result |
//! | `service` | The checks and the reads that a gateway performs for its clients |
//! | `client_slots`, `client_links` | The limits and the requested links of the node's clients |
//! | `conditions` | Futures that wait for the status |
//! | `admin`, `backups`, `credentials` | The operations of administrators |
//! | `readiness` | The readiness of the node, and the redundancy of its groups |

pub(super) mod admin;
mod advertised;
pub(super) mod backlog;
pub(crate) mod backups;
pub(super) mod builder;
pub(super) mod client_links;
pub(super) mod client_slots;
pub(super) mod commands;
pub(super) mod conditions;
pub(super) mod context;
pub(crate) mod credentials;
mod departure;
mod disk;
pub(super) mod feature;
pub(super) mod handle;
pub(super) mod join;
mod limits;
pub(super) mod local;
mod machine_service;
pub(super) mod membership;
pub(crate) mod operate;
pub(super) mod options;
mod passive;
pub(super) mod pending;
pub(super) mod readiness;
mod records;
pub(super) mod registry;
pub(super) mod service;
pub(super) mod stored;
mod supervision;
pub(super) mod table;
