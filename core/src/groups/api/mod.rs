//! The public interface of groups, and the node's registry of them.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `registry` | The node's groups, their catalog state and their shutdown |
//! | `builder`, `join` | The options of a group, and the steps of joining it |
//! | `handle` | The public handle |
//! | `membership` | The state that the handles of a group share with its worker |
//! | `pending`, `backlog` | Commands, from submission to result |
//! | `status`, `health`, `event` | Status, conditions and events |
//! | `generation_changes` | The history of generation changes |
//! | `placement` | The measurements for leader placement |
//! | `error` | Error types |

pub(super) mod backlog;
pub(super) mod builder;
pub(super) mod error;
pub(super) mod event;
pub(super) mod generation_changes;
pub(super) mod handle;
pub(super) mod health;
pub(super) mod join;
pub(super) mod membership;
pub(super) mod pending;
pub(super) mod placement;
pub(super) mod registry;
pub(super) mod status;
