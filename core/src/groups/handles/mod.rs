//! The public interface of groups.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `registry` | `Groups`, which starts and stops the components of a node |
//! | `builder` | The options of a group |
//! | `group`, `admin` | The handles of a group |
//! | `opened` | The state that the clones of a handle share |
//! | `conditions` | Futures that wait for the status |
//! | `led_term` | The period in which the task of `while_leader` runs |
//! | `machine_service` | The feature of an application's state machine |

pub(super) mod admin;
pub(super) mod builder;
pub(super) mod conditions;
pub(super) mod group;
mod led_term;
mod machine_service;
mod opened;
pub(super) mod registry;
