//! A reference implementation of the encoding of replies.

use bytes::BytesMut;
use serde::Serialize;
use smalti_base::{value, wire};
use smalti_collections::{Inserted, Reply};

/// Encodes the result that a model expects.
pub(super) fn reply(result: impl ModelResult) -> Reply {
    wire::encode(&result.framed()).unwrap().into()
}

/// A result in which `u8`, `u16` and `String` are elements, and `u64` is a count.
pub(super) trait ModelResult {
    /// Replaces each element with its bytes.
    fn framed(self) -> impl Serialize;
}

fn element(element: &impl Serialize) -> BytesMut {
    let mut bytes = BytesMut::new();
    value::encode(element, &mut bytes).unwrap();
    bytes
}

macro_rules! results {
    ($([$($generic:ident)*] $type:ty, |$result:pat_param| $framed:expr;)*) => {$(
        impl<$($generic: ModelResult),*> ModelResult for $type {
            fn framed(self) -> impl Serialize {
                let $result = self;
                $framed
            }
        }
    )*};
}

results! {
    [] (), |()| [0_u8; 0];
    [] bool, |flag| flag;
    [] u64, |count| count;
    [] u8, |number| element(&number);
    [] u16, |number| element(&number);
    [] String, |text| element(&text);
    [T] Option<T>, |option| option.map(T::framed);
    [T E] Result<T, E>, |result| result.map(T::framed).map_err(E::framed);
    [A B] (A, B), |(a, b)| (a.framed(), b.framed());
    [A B C] (A, B, C), |(a, b, c)| (a.framed(), b.framed(), c.framed());
    [P K V] Inserted<P, K, V>, |inserted| (inserted.previous, inserted.evicted).framed();
}
