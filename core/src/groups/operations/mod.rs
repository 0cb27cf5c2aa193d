//! The operations on a group that require no handle.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `operate` | Admin commands |
//! | `backups` | Backups and restores |
//! | `departure` | Leaving and deleting a group, and erasing the node's copy |

pub(super) mod backups;
pub(super) mod departure;
pub(super) mod operate;
