//! Schemas, which describe the encoding of a type using its serde names.
//!
//! The encoding itself contains no names, so each type has a [`Schema`] that is sent alongside the
//! data. Nodes with equal schemas decode each other's data directly. Nodes with different schemas
//! match fields and variants by name.
//!
//! A schema is derived by deserializing the type from a tracer, which is a deserializer that
//! generates a value and records each request. One value covers only one variant of each enum, so
//! tracing is repeated, each time with a variant that has not been visited. Recursion stops when a
//! type contains itself. If a type rejects a generated value (for example, a string that must be an
//! address), the tracer tries other samples. If the type rejects all samples, the shapes that
//! follow remain *unknown*. The number of passes, the depth and the total work are bounded, and
//! shapes beyond these limits are also unknown. Each generated value is serialized, which reveals
//! the names and shows whether the value round-trips.
//!
//! A schema does not depend on the compiler, on the module of a type or on `type_name`, so two
//! builds of the same source have the same schemas.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `shape` | Defines the schema, its digest and its encoding |
//! | `tracer` | Generates values of a type to discover its shape |
//! | `labels` | Records the names of fields and variants |
//! | `known` | Caches schemas and checks that values round-trip |
//! | `checked` | Detects values that the format cannot represent |
//! | `content` | Resolves named types and newtypes |
//! | `source` | Reads encoded bytes according to their schema |
//! | `resolve` | Decodes a value using the writer's schema |
//! | `recast` | Transcodes a value to another schema |
//! | `examples` | Generates values that cover a schema |
//! | `fit` | Checks whether a type can decode another type's values |
//! | `filled` | Finds the fields that have defaults |
//! | `common` | Computes the fields that two schemas share |
//! | `lost` | Detects data loss in a round trip through another schema |
//! | `copy` | Finds the end of a value among concatenated values |
//! | `json` | Converts a value to JSON |
//! | `compare` | Finds the first difference between two schemas |
//! | `difference` | Defines the errors that describe incompatibilities |

/// Defines test types in separate modules, so that names can repeat. Many types are used only for
/// their schemas.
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

/// The number of nested named types to which a recursive shape is unfolded for its digest.
pub const UNFOLD_DEPTH: usize = 64;
