//! Functions that are declared once and used by name.

use smalti_base::id::FunctionId;
use smalti_messaging::datum::Datum;

use super::caller::CallerBuilder;
use super::handler::HandlerBuilder;
use crate::Network;

/// A type that names a function. Use [`function!`](crate::function) to implement this trait.
pub trait FunctionDef {
    /// The request type.
    type Request: Datum;
    /// The reply type.
    type Reply: Datum;
    /// The application error type.
    type Error: Datum;

    /// The id of the function.
    const ID: FunctionId;
    /// Whether the function is idempotent, so that a call can be retried after its handler fails.
    const IS_IDEMPOTENT: bool;

    /// Applies the declared options to a handler. By default there are none.
    fn configure_handler(
        handler: HandlerBuilder<Self::Request, Self::Reply, Self::Error>,
    ) -> HandlerBuilder<Self::Request, Self::Reply, Self::Error> {
        handler
    }

    /// Applies the declared options to a caller. By default there are none.
    fn configure_caller(
        caller: CallerBuilder<Self::Request, Self::Reply, Self::Error>,
    ) -> CallerBuilder<Self::Request, Self::Reply, Self::Error> {
        caller
    }

    /// Returns a handler builder with the declared id and options.
    fn handler(network: &Network) -> HandlerBuilder<Self::Request, Self::Reply, Self::Error> {
        Self::configure_handler(network.functions().handler(Self::ID))
    }

    /// Returns a caller builder with the declared id and options.
    fn caller(network: &Network) -> CallerBuilder<Self::Request, Self::Reply, Self::Error> {
        let caller = Self::configure_caller(network.functions().caller(Self::ID));
        if Self::IS_IDEMPOTENT {
            caller.idempotent()
        } else {
            caller
        }
    }
}

/// Declares a type that names a function, so that callers and handlers use the same types, id and
/// options.
///
/// The signature is `fn(Request) -> Reply`, or `fn(Request) -> Result<Reply, Error>`.
///
/// The id is a constant string or a constant [`FunctionId`].
///
/// Options follow the id, separated by commas. `V` is a
/// [validator](crate::tickets::TicketValidator). If several ticket options apply to a node, it
/// needs a valid ticket for each.
///
/// | Option | Effect |
/// | --- | --- |
/// | `idempotent` | If a handler fails before its first reply, the call is retried elsewhere. |
/// | `require_ticket: V` | Callers and handlers need a ticket. |
/// | `caller require_ticket: V` | Only callers need a ticket. |
/// | `handler require_ticket: V` | Only handlers need a ticket. |
/// | `handler require: PREDICATE` | Handlers must [match](CallerBuilder::require) the predicate. |
/// | `timeout: DURATION` | Sets the [timeout](CallerBuilder::with_timeout) of a call. |
/// | `max_concurrent: N` | Limits [running calls](HandlerBuilder::with_max_concurrent). |
///
/// # Examples
/// ```
/// use serde::{Deserialize, Serialize};
/// use smalti::declare::FunctionDef;
/// use smalti::functions::{CallError, Handler};
/// use smalti::{Network, function};
///
/// #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
/// pub struct NoPrice;
///
/// function! {
///     /// Returns the price of a product, in cents.
///     pub Price = fn(String) -> Result<u64, NoPrice>, "shop.price", idempotent
/// }
/// function!(pub Length = fn(String) -> u64, "shop.length");
///
/// fn serve(network: &Network) -> Result<Handler, smalti::Error> {
///     Price::handler(network).serve(|product, _call| async move {
///         if product == "bread" { Ok(310) } else { Err(NoPrice) }
///     })
/// }
///
/// async fn bread_price(network: &Network) -> Result<u64, CallError<NoPrice>> {
///     Price::caller(network).build().call("bread".to_owned()).await
/// }
/// ```
#[macro_export]
macro_rules! function {
    ($(#[$meta:meta])* $visibility:vis $name:ident = fn($request:ty) -> Result<$reply:ty, $error:ty>, $id:expr $(, $($word:ident)+ $(: $value:expr)?)* $(,)? $(;)?) => {
        $crate::function!(@define [$(#[$meta])* $visibility] $name, $request, $reply, $error, $id; $([$($word)+ $(: $value)?])*);
    };
    ($(#[$meta:meta])* $visibility:vis $name:ident = fn($request:ty) -> $reply:ty, $id:expr $(, $($word:ident)+ $(: $value:expr)?)* $(,)? $(;)?) => {
        $crate::function!(@define [$(#[$meta])* $visibility] $name, $request, $reply, $crate::functions::Never, $id; $([$($word)+ $(: $value)?])*);
    };
    (@define [$(#[$meta:meta])* $visibility:vis] $name:ident, $request:ty, $reply:ty, $error:ty, $id:expr; $([$($option:tt)+])*) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug)]
        $visibility struct $name;

        impl $crate::declare::FunctionDef for $name {
            type Request = $request;
            type Reply = $reply;
            type Error = $error;
            const ID: $crate::FunctionId = $crate::id::ConstId($id).get();
            const IS_IDEMPOTENT: bool = $crate::function!(@idempotent $([$($option)+])*);

            fn configure_handler(builder: $crate::functions::HandlerBuilder<$request, $reply, $error>) -> $crate::functions::HandlerBuilder<$request, $reply, $error> {
                $(let builder = $crate::function!(@option handler builder, $($option)+);)*
                builder
            }

            fn configure_caller(builder: $crate::functions::CallerBuilder<$request, $reply, $error>) -> $crate::functions::CallerBuilder<$request, $reply, $error> {
                $(let builder = $crate::function!(@option caller builder, $($option)+);)*
                builder
            }
        }
    };
    (@idempotent) => { false };
    (@idempotent [idempotent] $($rest:tt)*) => { true };
    (@idempotent $other:tt $($rest:tt)*) => { $crate::function!(@idempotent $($rest)*) };
    // `$side` names the builder that is being configured, `caller` or `handler`. The caller
    // validates the handler's ticket, and the handler validates the caller's ticket.
    (@option $side:ident $builder:ident, require_ticket: $value:expr) => { $builder.require_ticket($value) };
    (@option caller $builder:ident, handler require_ticket: $value:expr) => { $builder.require_ticket($value) };
    (@option caller $builder:ident, caller require_ticket: $value:expr) => { $builder };
    (@option handler $builder:ident, caller require_ticket: $value:expr) => { $builder.require_ticket($value) };
    (@option handler $builder:ident, handler require_ticket: $value:expr) => { $builder };
    (@option $side:ident $builder:ident, idempotent) => { $builder };
    (@option caller $builder:ident, handler require: $value:expr) => { $builder.require($value) };
    (@option handler $builder:ident, handler require: $value:expr) => { $builder };
    (@option caller $builder:ident, timeout: $value:expr) => { $builder.with_timeout($value) };
    (@option handler $builder:ident, timeout: $value:expr) => { $builder };
    (@option handler $builder:ident, max_concurrent: $value:expr) => { $builder.with_max_concurrent($value) };
    (@option caller $builder:ident, max_concurrent: $value:expr) => { $builder };
    (@option $side:ident $builder:ident, $($other:tt)+) => {
        compile_error!(concat!("invalid option `", stringify!($($other)+), "`; the documentation of `function!` lists the options"))
    };
}
