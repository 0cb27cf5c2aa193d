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

    /// Prepares to serve it.
    fn handler(network: &Network) -> HandlerBuilder<Self::Request, Self::Reply, Self::Error> {
        network.functions().handler(Self::ID)
    }

    /// Prepares to call it.
    fn caller(network: &Network) -> CallerBuilder<Self::Request, Self::Reply, Self::Error> {
        let caller = network.functions().caller(Self::ID);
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
/// It is written as `fn(Request) -> Reply`, or `fn(Request) -> Result<Reply, Error>`. With `idempotent` after the id, a call whose handler was lost is tried again at another one:
/// say it of functions that do no more when they run twice than when they run once.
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
    ($(#[$meta:meta])* $visibility:vis $name:ident = fn($request:ty) -> Result<$reply:ty, $error:ty>, $id:expr $(, $idempotent:ident)? $(;)?) => {
        $crate::function!(@define [$(#[$meta])* $visibility] $name, $request, $reply, $error, $id $(, $idempotent)?);
    };
    ($(#[$meta:meta])* $visibility:vis $name:ident = fn($request:ty) -> $reply:ty, $id:expr $(, $idempotent:ident)? $(;)?) => {
        $crate::function!(@define [$(#[$meta])* $visibility] $name, $request, $reply, $crate::functions::Never, $id $(, $idempotent)?);
    };
    (@define [$(#[$meta:meta])* $visibility:vis] $name:ident, $request:ty, $reply:ty, $error:ty, $id:expr $(, $idempotent:ident)?) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug)]
        $visibility struct $name;

        impl $crate::declare::FunctionDef for $name {
            type Request = $request;
            type Reply = $reply;
            type Error = $error;
            const ID: $crate::FunctionId = $crate::unique_id!($id);
            const IS_IDEMPOTENT: bool = $crate::function!(@idempotent $($idempotent)?);
        }
    };
    (@idempotent) => {
        false
    };
    (@idempotent idempotent) => {
        true
    };
    (@idempotent $other:ident) => {
        compile_error!(concat!("a function has no option `", stringify!($other), "`: there is `idempotent`"))
    };
}
