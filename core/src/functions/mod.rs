//! Typed RPC with load balancing and retries, and job queues.
//!
//! A [`Handler`] serves a function and announces it in the catalog. A [`Caller`] on any node,
//! including the same one, calls the function, and a [`Dispatcher`] distributes calls as jobs.
//! A function runs at most once per call, unless it is declared idempotent.

mod attempt;
mod call;
mod caller;
pub(crate) mod declare;
mod dispatcher;
mod error;
mod handle;
mod handler;
#[cfg(feature = "tower")]
mod service;
mod serving;
mod stats;

pub(crate) use call::Calls;
pub use caller::{Caller, CallerBuilder, Condition, Replies, When};
pub use dispatcher::{DispatchError, Dispatcher, DispatcherBuilder};
pub use error::{CallError, HandlerError, Never};
pub use handle::Functions;
pub(crate) use handle::{Foundation, start};
pub use handler::{Handler, HandlerBuilder};
pub use serving::CallContext;
pub use smalti_messaging::functions::{CallRefusal, Key, PAYLOAD_LEN_MAX};
pub use stats::HandlerStats;

pub use crate::admin::inspection::FunctionReport;
pub use crate::task::stopped::Stopped;
