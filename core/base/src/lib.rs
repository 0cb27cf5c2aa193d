//! Types that all of Smalti's protocol crates share: identifiers, time, the wire format, the value
//! codec, and the [`Machine`] trait that every sans-IO state machine implements.
//!
//! This is an internal crate. Applications depend on `smalti`.

pub mod backoff;
pub mod duration_text;
pub mod error;
pub mod id;
pub mod liveness;
mod machine;
mod mutants;
pub mod rtt;
mod setters;
pub mod setting;
pub mod sync;
#[cfg(feature = "testing")]
pub mod testing;
pub mod text;
pub mod tie_break;
#[cfg(feature = "testing")]
mod tiers;
pub mod time;
pub mod value;
pub mod wire;

pub use error::{Error, ErrorKind};
pub use machine::Machine;
#[cfg(feature = "testing")]
pub use mutants::{Mutant, MutantTest, assert_noticed};
#[cfg(feature = "testing")]
pub use tiers::by_tier;
