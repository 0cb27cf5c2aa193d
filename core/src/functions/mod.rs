//! Calls from one node to another: request and reply, and jobs that are handed out.

// Functions on a node: those that it serves, and calls of those that others serve.
//
// | file | what it does |
// | --- | --- |
// | `handle` | [`Functions`]: what is served, how that is announced, and how calls come in |
// | `declare` | functions that are declared once and used by name |
// | `handler` | how a function is served |
// | `serving` | one call at its handler: whether there is room, its deadline, its replies |
// | `stats` | the call counters of a handler |
// | `caller` | how functions are called, and when a call is tried again |
// | `attempt` | one attempt of a call |
// | `dispatcher` | hands out jobs, each to one worker at a time |
// | `call` | the protocol, and the untyped parts of a call |
// | `error` | what can go wrong |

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
