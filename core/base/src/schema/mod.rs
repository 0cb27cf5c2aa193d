//! The shape of types: what an encoding holds, by the names that serde knows.
//!
//! The encoding itself has no names in it. So each type has a [`Schema`], which travels beside the data: nodes with equal
//! schemas read each other's data as they are, and others by the names of fields and variants.
//!
//! The schema is found by letting the type deserialize itself from a tracer, a deserializer that invents a value and notes what
//! it is asked for. One value shows one variant of each enum, so the type is deserialized again and again, each time by way of a
//! variant not seen yet. Recursion is cut where a type meets itself. A type may refuse the invented values (a text that must be an
//! address, say): then other samples are tried, and if all are refused, what lies behind it stays *unknown*. Passes, depth and
//! work are bounded; what lies beyond the bounds is unknown too. Each value that was invented is serialized again, which tells
//! the names, and whether it comes back.
//!
//! Nothing of it depends on the compiler: where a type lives and what `type_name` says of it play no part, so two builds of one
//! source agree.
//!
//! | file | what is in it |
//! | --- | --- |
//! | `shape` | the schema as a value, its digest, and its bytes |
//! | `tracer` | invents values of a type |
//! | `labels` | what fields and variants are called |
//! | `known` | the schema of each type, once for the whole program; encodes values that can be read again |
//! | `checked` | notices what the format cannot carry |
//! | `content` | what is in a place, whatever it is called |
//! | `source` | bytes, and what their schema says of them |
//! | `resolve` | reads a value by the schema of the type that has written it |
//! | `recast` | writes a value as another type would have written it |
//! | `examples` | values that show all of a schema |
//! | `fit` | whether a type can read what another one writes |
//! | `filled` | which fields a type fills by itself |
//! | `common` | what two types have in common |
//! | `lost` | what a value has lost on its way through another type |
//! | `copy` | finds the end of a value among others |
//! | `json` | converts a value to JSON |
//! | `compare` | where two schemas are not the same |
//! | `difference` | where that fails, and why |

/// Types for tests, each in a module of its own, so that names can repeat. Many are there for their schemas alone.
#[cfg(test)]
macro_rules! types {
    ($($module:ident { $($item:item)* })*) => {$(
        #[allow(dead_code, unreachable_pub)]
        mod $module {
            use super::*;
            $(#[derive(Serialize, Deserialize)] $item)*
        }
    )*};
}

mod checked;
mod common;
mod compare;
mod content;
mod copy;
mod difference;
mod examples;
mod filled;
mod fit;
mod json;
mod known;
mod labels;
mod lost;
mod recast;
mod resolve;
mod shape;
mod source;
mod tracer;

#[cfg(test)]
mod tests;

pub use common::common;
pub use compare::difference;
pub use copy::{Copier, CopyError};
pub use difference::{Difference, ReadError};
pub use filled::Field;
pub use fit::{Compatibility, fit};
pub use json::to_json;
pub use known::{TypeInfo, encode_exactly, encode_into, encode_readable, filled, is_same};
pub use lost::lost;
pub use recast::recast;
pub use resolve::decode_as;
pub use shape::{Name, SCHEMA_LEN_MAX, Schema};

/// How many types deep a recursive shape is unfolded for its digest.
pub const UNFOLD_DEPTH: usize = 64;
