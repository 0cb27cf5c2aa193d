//! Checks whether a type can decode the values of another type, before any data is received.
//!
//! Only serde knows which fields have defaults, and it reveals that only during deserialization.
//! The check therefore generates examples from the writer's schema and decodes them.

use std::marker::PhantomData;

use serde::de::DeserializeOwned;

use super::difference::{Difference, ReadError, ResolveError};
use super::examples::{Branch, Examples};
use super::shape::Schema;
use super::source::Source;

/// The maximum number of reported differences.
const DIFFERENCES_MAX: usize = 8;

/// The extent to which a type can decode the values of another type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compatibility {
    /// Whether at least some values can be decoded. This may be limited to values in which the
    /// incompatible part is an empty sequence or a `None`.
    pub is_readable: bool,
    /// The first differences that prevent some values from being decoded.
    ///
    /// The list is empty if the types are fully compatible. An individual value can still be
    /// rejected, for example if a number is out of range.
    pub differences: Vec<Difference>,
}

impl Compatibility {
    /// Returns the result for a type that cannot decode any value of the schema `writer`, because
    /// it uses a custom encoding.
    #[must_use]
    pub fn none(writer: &Schema) -> Self {
        let (there, here) = ("a serde type", "a custom encoding");
        let difference = Difference::escaped(writer.path_root(), there, here);
        Self {
            is_readable: false,
            differences: vec![difference],
        }
    }
}

/// Checks whether `T` can decode values of the schema `writer`.
#[must_use]
pub fn fit<T: DeserializeOwned>(writer: &Schema) -> Compatibility {
    fit_with(writer, &|source| {
        source.read_all(PhantomData::<T>).map(drop)
    })
}

/// Checks compatibility like [`fit`], using `read` to decode each example.
pub(super) fn fit_with(
    writer: &Schema,
    read: &dyn Fn(&mut Source<'_, '_>) -> Result<(), ResolveError>,
) -> Compatibility {
    let (mut is_readable, mut differences) = (false, Vec::new());
    let mut note = |trouble: ResolveError| {
        if let ReadError::Differs(difference) = trouble.into_read_error(writer.path_root())
            && !differences.contains(&difference)
        {
            differences.push(difference);
        }
        differences.len()
    };
    let mut examples = Examples::new(writer);
    let mut value = Branch::new(0);
    let mut noted = 0;
    while value.is_open && examples.write_next(&mut value) {
        let mut source = Source::new(&examples.example, writer);
        source.compares_types = true;
        let outcome = read(&mut source);
        let read_to = examples.example.len() - source.rest.len();
        let is_refused = outcome.as_ref().is_err_and(ResolveError::is_type_mismatch);
        noted = outcome.map_or_else(&mut note, |()| noted);
        if !is_refused {
            is_readable = true;
            value.close();
        } else if !value.reject(read_to) {
            break;
        }
        if is_readable && noted >= DIFFERENCES_MAX {
            break;
        }
    }
    if !writer.is_known() || (!is_readable && noted == 0) {
        note(ResolveError::unknown());
    }
    differences.truncate(DIFFERENCES_MAX);
    Compatibility {
        // If the step budget is exhausted, an untested value may still be decodable.
        is_readable: is_readable || examples.steps == 0,
        differences,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Serialize};

    use super::*;

    types! {
        old {
            pub struct Order { id: u32, price: u32, lines: Vec<Line>, kind: Kind }
            pub struct Line { item: String, count: u8 }
            pub enum Kind { Limit(u32), Market }
        }
        grown {
            pub struct Order { kind: Kind, id: u64, price: u64, lines: Vec<Line>, note: Option<String>, #[serde(default)] flags: u8 }
            pub struct Line { #[serde(alias = "item")] name: String, count: u16 }
            pub enum Kind { Stop { at: u32 }, Market, Limit(u64) }
        }
        changed {
            pub struct Order { id: u32, price: String, lines: Vec<Line>, kind: Kind }
            pub struct Line { item: String, count: u8 }
            pub enum Kind { Limit(u32), Market }
        }
        needy {
            pub struct Order { id: u32, price: u32, lines: Vec<Line>, kind: Kind }
            pub struct Line { item: String, count: u8, weight: u8 }
            pub enum Kind { Limit(u32), Market }
        }
        recursive {
            pub enum Tree { Leaf, Node(Box<Tree>, Vec<Tree>), Named { name: String, inside: Option<Box<Tree>> } }
        }
        pruned {
            pub enum Tree { Leaf, Node(Box<Tree>, Vec<Tree>) }
        }
    }

    fn messages(fit: &Compatibility) -> Vec<String> {
        fit.differences.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn defaulted_and_ignored_fields_are_compatible() {
        let both = [
            fit::<grown::Order>(Schema::of::<old::Order>()),
            fit::<old::Order>(Schema::of::<old::Order>()),
        ];
        let whole = Compatibility {
            is_readable: true,
            differences: Vec::new(),
        };
        assert_eq!(both, [whole.clone(), whole]);
        // In the opposite direction, a field is missing and one variant is unknown. The other
        // variants can be decoded.
        let back = fit::<old::Line>(Schema::of::<grown::Line>());
        assert!(!back.is_readable);
        assert_eq!(messages(&back), ["`Line.item`: missing there, needed here"]);
        let back = fit::<old::Kind>(Schema::of::<grown::Kind>());
        assert!(back.is_readable);
        assert_eq!(
            messages(&back),
            ["`Kind::Stop`: a variant there, unknown here"]
        );
    }

    #[test]
    fn incompatibilities_are_reported_with_their_paths() {
        let fit_of = |fit: Compatibility| (fit.is_readable, messages(&fit).join("; "));
        let retyped = fit_of(fit::<changed::Order>(Schema::of::<old::Order>()));
        let expected = "`Order.price`: u32 there, String here".to_owned();
        assert_eq!(retyped, (false, expected));
        // Orders without lines can be decoded.
        let missing = fit_of(fit::<needy::Order>(Schema::of::<old::Order>()));
        let expected = "`Order.lines[].weight`: missing there, needed here".to_owned();
        assert_eq!(missing, (true, expected));
        let other = fit_of(fit::<BTreeMap<u8, u8>>(Schema::of::<Vec<u8>>()));
        assert_eq!(
            other,
            (false, "`value`: Vec<u8> there, a map here".to_owned())
        );
    }

    #[test]
    fn examples_cover_nested_variants() {
        let schema = Schema::of::<recursive::Tree>();
        assert_eq!(
            messages(&fit::<recursive::Tree>(schema)),
            Vec::<String>::new()
        );
        let pruned = fit::<pruned::Tree>(schema);
        assert!(pruned.is_readable);
        let expected = "::Named`: a variant there, unknown here";
        assert!(
            messages(&pruned).iter().any(|it| it.ends_with(expected)),
            "{pruned:?}"
        );
    }
}
