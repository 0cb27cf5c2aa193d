//! Functions that are declared once and used by name.

use smalti_base::id::FunctionId;
use smalti_messaging::datum::Datum;

use super::caller::CallerBuilder;
use super::error::CallError;
use super::handler::HandlerBuilder;
use crate::Network;

/// A function under the name of a type. [`function!`](crate::function) makes these.
pub trait FunctionDef {
    /// What it is asked.
    type Request: Datum;
    /// What it replies.
    type Reply: Datum;
    /// What it fails with.
    type Error: Datum;

    /// Its id.
    const ID: FunctionId;
    /// Whether it does no more when it runs twice than when it runs once.
    const IS_IDEMPOTENT: bool;

    /// Adds the ticket requirements for callers to a handler. By default there are none.
    fn admit_callers(
        handler: HandlerBuilder<Self::Request, Self::Reply, Self::Error>,
    ) -> HandlerBuilder<Self::Request, Self::Reply, Self::Error> {
        handler
    }

    /// Adds the ticket requirements for handlers to a caller. By default there are none.
    fn admit_handlers(
        caller: CallerBuilder<Self::Request, Self::Reply, Self::Error>,
    ) -> CallerBuilder<Self::Request, Self::Reply, Self::Error> {
        caller
    }

    /// Prepares to serve it.
    fn handler(network: &Network) -> HandlerBuilder<Self::Request, Self::Reply, Self::Error> {
        Self::admit_callers(network.functions().handler(Self::ID))
    }

    /// Prepares to call it.
    fn caller(network: &Network) -> CallerBuilder<Self::Request, Self::Reply, Self::Error> {
        let caller = Self::admit_handlers(network.functions().caller(Self::ID));
        match Self::IS_IDEMPOTENT {
            true => caller.idempotent(),
            false => caller,
        }
    }
}

/// The errors of a declared function's calls.
pub type ErrorOf<F> = CallError<<F as FunctionDef>::Error>;

/// Declares a function: a type that stands for it, with its types and its id, so that callers and handlers agree.
///
/// The signature is `fn(Request) -> Reply`, or `fn(Request) -> Result<Reply, Error>`.
///
/// Options follow the id, separated by commas. `V` is a
/// [validator](crate::tickets::TicketValidator). If several ticket options apply to a node, it
/// needs a valid ticket for each. A dispatcher counts as a caller.
///
/// | Option | Effect |
/// | --- | --- |
/// | `idempotent` | If a handler fails during a call, the call is retried on another handler. |
/// | `require_ticket V` | Callers and handlers need a ticket. |
/// | `caller require_ticket V` | Only callers need a ticket. |
/// | `handler require_ticket V` | Only handlers need a ticket. |
///
/// ```
/// use serde::{Deserialize, Serialize};
/// use smalti_core::declare::FunctionDef;
/// use smalti_core::functions::{CallError, Handler, HandlerError};
/// use smalti_core::{Network, function};
///
/// #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
/// pub struct NoPrice;
///
/// function! {
///     /// What a thing costs, in cents.
///     pub Price = fn(String) -> Result<u64, NoPrice>, "shop.price", idempotent
/// }
/// function!(pub Length = fn(String) -> u64, "shop.length");
///
/// fn serve(network: &Network) -> Result<Handler, HandlerError> {
///     Price::handler(network).serve(|thing, _call| async move {
///         if thing == "bread" { Ok(310) } else { Err(NoPrice) }
///     })
/// }
///
/// async fn ask(network: &Network) -> Result<u64, CallError<NoPrice>> {
///     Price::caller(network).build().call("bread".to_owned()).await
/// }
/// ```
#[macro_export]
macro_rules! function {
    ($(#[$meta:meta])* $visibility:vis $name:ident = fn($request:ty) -> Result<$reply:ty, $error:ty>, $id:expr $(;)? $(, $($options:tt)+)?) => {
        $crate::function!(@define [$(#[$meta])* $visibility] $name, $request, $reply, $error, $id; $($($options)+)?);
    };
    ($(#[$meta:meta])* $visibility:vis $name:ident = fn($request:ty) -> $reply:ty, $id:expr $(;)? $(, $($options:tt)+)?) => {
        $crate::function!(@define [$(#[$meta])* $visibility] $name, $request, $reply, $crate::functions::Never, $id; $($($options)+)?);
    };
    (@define [$(#[$meta:meta])* $visibility:vis] $name:ident, $request:ty, $reply:ty, $error:ty, $id:expr; $($options:tt)*) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug)]
        $visibility struct $name;

        impl $crate::declare::FunctionDef for $name {
            type Request = $request;
            type Reply = $reply;
            type Error = $error;
            const ID: $crate::FunctionId = $crate::unique_id!($id);
            const IS_IDEMPOTENT: bool = $crate::function!(@idempotent $($options)*);

            fn admit_callers(handler: $crate::functions::HandlerBuilder<$request, $reply, $error>) -> $crate::functions::HandlerBuilder<$request, $reply, $error> {
                $crate::function!(@admit caller handler; $($options)*)
            }

            fn admit_handlers(caller: $crate::functions::CallerBuilder<$request, $reply, $error>) -> $crate::functions::CallerBuilder<$request, $reply, $error> {
                $crate::function!(@admit handler caller; $($options)*)
            }
        }
    };
    (@idempotent idempotent $($rest:tt)*) => {
        true
    };
    (@idempotent $(caller)? $(handler)? require_ticket $validator:expr, $($rest:tt)*) => {
        $crate::function!(@idempotent $($rest)*)
    };
    // `@admit` reports invalid options.
    (@idempotent $($other:tt)*) => {
        false
    };
    // Applies the options to the builder that validates the tickets of `$holder`.
    (@admit $holder:ident $builder:expr;) => {
        $builder
    };
    (@admit $holder:ident $builder:expr; require_ticket $validator:expr $(;)? $(, $($rest:tt)*)?) => {
        $crate::function!(@admit $holder $builder.require_ticket($validator); $($($rest)*)?)
    };
    (@admit caller $builder:expr; caller require_ticket $validator:expr $(;)? $(, $($rest:tt)*)?) => {
        $crate::function!(@admit caller $builder.require_ticket($validator); $($($rest)*)?)
    };
    (@admit caller $builder:expr; handler require_ticket $validator:expr $(;)? $(, $($rest:tt)*)?) => {
        $crate::function!(@admit caller $builder; $($($rest)*)?)
    };
    (@admit handler $builder:expr; caller require_ticket $validator:expr $(;)? $(, $($rest:tt)*)?) => {
        $crate::function!(@admit handler $builder; $($($rest)*)?)
    };
    (@admit handler $builder:expr; handler require_ticket $validator:expr $(;)? $(, $($rest:tt)*)?) => {
        $crate::function!(@admit handler $builder.require_ticket($validator); $($($rest)*)?)
    };
    (@admit $holder:ident $builder:expr; idempotent $(;)? $(, $($rest:tt)*)?) => {
        $crate::function!(@admit $holder $builder; $($($rest)*)?)
    };
    (@admit $holder:ident $builder:expr; $($other:tt)+) => {
        compile_error!(concat!("invalid function option `", stringify!($($other)+), "`; expected `idempotent`, or `require_ticket V`, optionally after `caller` or `handler`"))
    };
}
