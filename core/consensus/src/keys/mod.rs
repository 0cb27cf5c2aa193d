//! The keys of a group, and the group id that is derived from them.

mod admin;
mod key;
mod write_key;

pub use admin::{MemberProof, OperatorKeys, OperatorProof, ProofProtocol, ProofScope};
pub use key::GroupKey;
pub(crate) use key::PublicKey;
pub use write_key::{WriteAccess, WriteKey, WriteVerifier};
