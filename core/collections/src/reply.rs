//! Decodes the results of operations.
//!
//! A reply is not a single application value, because that encoding could not distinguish an absent
//! value from a stored `None` or `()`. A [`Layout`] describes which parts of a reply are elements.

use std::marker::PhantomData;

use bytes::Bytes;
use serde::Deserialize;
use smalti_base::value::DecodeError;
use smalti_base::wire;
use smalti_base::wire::bounded_list::BoundedVec;

use crate::leases::UpdateOutcome;
use crate::{COMMAND_ITEMS_MAX, Inserted, Value, element};

/// The structure of a reply: its result type, with each element type `T` replaced by `Stored<T>`.
pub trait Layout {
    /// The result type.
    type Output;

    /// Decodes a result from the start of `reply`, and advances `reply`.
    ///
    /// # Errors
    /// Fails if the reply has another structure, or if the local type rejects an element.
    fn take(reply: &mut &[u8]) -> Result<Self::Output, DecodeError>;
}

/// The layout of a key, priority or value of type `T`.
pub struct Stored<T>(PhantomData<T>);

/// The layout of a set's previous entry, whose result is `true` if the item was present.
pub struct WasPresent;

/// The layout of a set's previous entry, whose result is `true` if the item was absent.
pub struct WasAbsent;

/// Decodes an entire reply.
///
/// # Errors
/// Fails if the reply has another structure, or if the local type rejects an element.
pub fn decode<L: Layout>(mut reply: &[u8]) -> Result<L::Output, DecodeError> {
    let output = L::take(&mut reply)?;
    reply
        .is_empty()
        .then_some(output)
        .ok_or_else(other_operation)
}

/// Returns whether the reply of a conditional operation is an `Err`.
#[must_use]
pub fn is_failure(mut reply: &[u8]) -> bool {
    take(&mut reply) == Ok(true)
}

fn take<'a, T: Deserialize<'a>>(reply: &mut &'a [u8]) -> Result<T, DecodeError> {
    wire::take(reply).map_err(|_| other_operation())
}

fn other_operation() -> DecodeError {
    DecodeError::custom("the result belongs to a different operation")
}

/// Implements [`Layout`], given the generic parameters, the result type and the decoder.
macro_rules! layouts {
    ($([$($generics:tt)*] $layout:ty => $output:ty, |$reply:ident| $take:expr;)*) => {$(
        impl<$($generics)*> Layout for $layout {
            type Output = $output;

            fn take($reply: &mut &[u8]) -> Result<$output, DecodeError> {
                $take
            }
        }
    )*};
}

layouts! {
    [] () => (), |reply| take(reply);
    [] bool => bool, |reply| take(reply);
    [] u64 => u64, |reply| take(reply);
    [] usize => usize, |reply| take(reply);
    [] Vec<u64> => Vec<u64>,
        |reply| take(reply).map(|BoundedVec::<_, COMMAND_ITEMS_MAX>(all)| all);
    [] UpdateOutcome => UpdateOutcome, |reply| take(reply);
    [] Bytes => Bytes, |reply| take(reply).map(Bytes::copy_from_slice);
    [] WasPresent => bool, |reply| Ok(take::<Option<&[u8]>>(reply)?.is_some());
    [] WasAbsent => bool, |reply| Ok(!WasPresent::take(reply)?);
    [T: Value] Stored<T> => T, |reply| element::decode(take(reply)?);
    [T: Layout] Option<T> => Option<T::Output>, |reply| if take(reply)? {
T::take(reply).map(Some)
} else {
Ok(None)
};
    [T: Layout, E: Layout] Result<T, E> => Result<T::Output, E::Output>,
        |reply| if take(reply)? {
E::take(reply).map(Err)
} else {
T::take(reply).map(Ok)
};
    [A: Layout, B: Layout] (A, B) => (A::Output, B::Output),
        |reply| Ok((A::take(reply)?, B::take(reply)?));
    [A: Layout, B: Layout, C: Layout] (A, B, C) => (A::Output, B::Output, C::Output),
        |reply| Ok((A::take(reply)?, B::take(reply)?, C::take(reply)?));
    [P: Layout, K: Layout, V: Layout] Inserted<P, K, V>
        => Inserted<P::Output, K::Output, V::Output>,
        |reply| Ok(Inserted {
            previous: <Option<(P, V)> as Layout>::take(reply)?,
            evicted: <Option<(P, K, V)> as Layout>::take(reply)?,
        });
}
