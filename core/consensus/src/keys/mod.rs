//! The keys of a group, and its id, which follows from them.

mod key;
mod write_key;

pub use key::GroupKey;
pub(crate) use key::PublicKey;
pub use write_key::{WriteAccess, WriteKey, WriteKeyMismatch, WriteVerifier};
