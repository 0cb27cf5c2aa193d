//! Typed RPC with load balancing and retries.
//!
//! A [`Handler`] serves a function and announces it in the catalog. A [`Caller`] on any node,
//! including the same one, calls the function.
//!
//! # Examples
//! ```no_run
//! # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
//! use smalti::declare::FunctionDef;
//!
//! smalti::function!(Double = fn(u64) -> u64, "math.double", idempotent);
//!
//! let _handler = Double::handler(&network).serve(|n, _call| async move { Ok(n * 2) })?;
//! let caller = Double::caller(&network).build();
//! assert_eq!(caller.call(21).await?, 42);
//! # Ok(()) }
//! ```
//!
//! # Guarantees
//! - **At-most-once execution.** A function runs at most once per call, unless it is declared
//!   [idempotent](CallerBuilder::idempotent). After an error, [`CallError::may_have_applied`]
//!   reports whether it may have run.
//! - **Timeouts.** Every call has a timeout, which covers its retries and is 30 s by default. A
//!   streamed call can instead [limit each wait](Caller::with_idle_timeout) for a later reply.
//! - **Backpressure.** A handler limits its running and queued calls. Requests and replies are
//!   limited to 16 MiB each.

mod attempt;
mod call;
mod caller;
pub(crate) mod declare;
mod error;
mod handle;
mod handler;
mod inbound;
mod outbound;
mod responder;
#[cfg(feature = "tower")]
mod service;
mod serving;
mod slots;
mod stats;

pub(crate) use call::FunctionProtocol;
pub use caller::{Caller, CallerBuilder, CallerConditions, Replies};
pub use error::{CallError, Never};
pub use handle::Functions;
pub(crate) use handle::{FunctionDependencies, start};
pub use handler::{Handler, HandlerBuilder};
pub use serving::CallContext;
pub use smalti_messaging::functions::CallRefusal;
pub use stats::HandlerStats;

pub use crate::task::stopped::Stopped;
