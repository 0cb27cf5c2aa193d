//! Finds the first difference between two schemas, regardless of whether they are compatible.

use std::collections::BTreeSet;

use super::difference::{Difference, PathSegment, ReadError, ResolveError};
use super::shape::{Body, Name, Schema, Shape};

/// The maximum number of nested shapes that are compared. Even shallow schemas need this limit. If
/// two recursive types have cycles of different lengths, the comparison can reach a depth of the
/// product of these lengths.
const DEPTH_MAX: usize = 128;

/// Returns the first difference between two schemas. `fallback_name` is the root of the path if the
/// type has no name.
pub fn difference(there: &Schema, here: &Schema, fallback_name: &str) -> Difference {
    let mut comparison = Comparison {
        there,
        here,
        compared: BTreeSet::new(),
        depth: 0,
    };
    let root = there.name().unwrap_or(fallback_name);
    match comparison.compare(&there.root, &here.root) {
        Err(trouble) => match trouble.into_read_error(root) {
            ReadError::Differs(difference) => difference,
            error => unnamed(root, &error.to_string()),
        },
        // The digests differ at a position that this comparison does not visit.
        Ok(()) => unnamed(root, "another type"),
    }
}

fn unnamed(path: &str, here: &str) -> Difference {
    Difference::escaped(path, "a type", here)
}

struct Comparison<'s> {
    there: &'s Schema,
    here: &'s Schema,
    /// The pairs of named types whose comparison has started.
    compared: BTreeSet<(usize, usize)>,
    /// The current nesting depth.
    depth: usize,
}

impl<'s> Comparison<'s> {
    fn compare(&mut self, there: &'s Shape, here: &'s Shape) -> Result<(), ResolveError> {
        if self.depth == DEPTH_MAX {
            return Ok(());
        }
        self.depth += 1;
        let compared = self.compare_shapes(there, here);
        self.depth -= 1;
        compared
    }

    fn compare_shapes(&mut self, there: &'s Shape, here: &'s Shape) -> Result<(), ResolveError> {
        match (there, here) {
            (Shape::Type(a), Shape::Type(b)) => self.compare_types(*a, *b),
            (Shape::Option(a), Shape::Option(b)) => self.compare(a, b),
            (Shape::Newtype(a), Shape::Newtype(b)) => {
                within(PathSegment::Part(0), self.compare(a, b))
            }
            (Shape::Sequence(a), Shape::Sequence(b)) => {
                within(PathSegment::Element, self.compare(a, b))
            }
            (Shape::Array(a_len, a), Shape::Array(b_len, b)) if a_len == b_len => {
                within(PathSegment::Element, self.compare(a, b))
            }
            (Shape::Map(a_key, a), Shape::Map(b_key, b)) => {
                let keys = self.compare(a_key, b_key);
                within(PathSegment::Element, keys.and_then(|()| self.compare(a, b)))
            }
            (Shape::Tuple(a_len, a), Shape::Tuple(b_len, b)) if a_len == b_len => {
                let mut parts = a.iter().zip(b).enumerate();
                parts.try_for_each(|(part, (a, b))| {
                    within(PathSegment::Part(part), self.compare(a, b))
                })
            }
            (Shape::Fields(a_names, a), Shape::Fields(b_names, b)) => {
                let [a, b] = [(a_names, a), (b_names, b)].map(|(names, shapes)| {
                    let known = names.iter().zip(shapes);
                    known.collect::<Vec<(&Name, &Shape)>>()
                });
                self.compare_named(&a, &b, PathSegment::Field)
            }
            (a, b) if a == b => Ok(()),
            (a, b) => Err(ResolveError::differs(
                self.there.describe(a),
                self.here.describe(b),
            )),
        }
    }

    fn compare_types(&mut self, a: usize, b: usize) -> Result<(), ResolveError> {
        let (Some(there), Some(here)) = (self.there.types.get(a), self.here.types.get(b)) else {
            return Ok(());
        };
        if !self.compared.insert((a, b)) {
            return Ok(());
        }
        if there.name != here.name {
            return Err(ResolveError::differs(there.name.clone(), here.name.clone()));
        }
        match (&there.body, &here.body) {
            (Body::Struct(a), Body::Struct(b)) => self.compare(a, b),
            (Body::Enum(a), Body::Enum(b)) => {
                let [a, b] = [a, b].map(|variants| {
                    let variants = variants.iter().map(|(name, shape)| (name, shape));
                    variants.collect::<Vec<_>>()
                });
                self.compare_named(&a, &b, PathSegment::Variant)
            }
            (Body::Struct(_), Body::Enum(_)) => Err(ResolveError::differs("a struct", "an enum")),
            (Body::Enum(_), Body::Struct(_)) => Err(ResolveError::differs("an enum", "a struct")),
        }
    }

    /// Compares two lists of fields or variants.
    fn compare_named(
        &mut self,
        there: &[(&'s Name, &'s Shape)],
        here: &[(&'s Name, &'s Shape)],
        step: fn(Name) -> PathSegment,
    ) -> Result<(), ResolveError> {
        let find = |among: &[(&'s Name, &'s Shape)], name: &Name| {
            among.iter().position(|(other, _)| *other == name)
        };
        for (position, (name, shape)) in there.iter().enumerate() {
            let compared = match find(here, name) {
                None => Err(ResolveError::differs(self.there.describe(shape), "missing")),
                Some(at) => self
                    .compare(shape, here[at].1)
                    .and_then(|()| match at == position {
                        true => Ok(()),
                        false => Err(ResolveError::differs(
                            format!("position {position}"),
                            format!("position {at}"),
                        )),
                    }),
            };
            if compared.is_ok() {
                continue;
            }
            // An insertion shifts all later entries. Report the insertion instead of the shift.
            let added = here
                .iter()
                .take(position + 1)
                .find(|(name, _)| find(there, name).is_none());
            match added {
                Some((name, shape)) => {
                    let added = ResolveError::differs("missing", self.here.describe(shape));
                    return within(step((*name).clone()), Err(added));
                }
                None => within(step((*name).clone()), compared)?,
            }
        }
        match here.iter().find(|(name, _)| find(there, name).is_none()) {
            Some((name, shape)) => {
                let added = ResolveError::differs("missing", self.here.describe(shape));
                within(step((*name).clone()), Err(added))
            }
            None => Ok(()),
        }
    }
}

fn within(step: PathSegment, compared: Result<(), ResolveError>) -> Result<(), ResolveError> {
    compared.map_err(|trouble| trouble.within(step))
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;
    use serde::{Deserialize, Serialize};

    use super::*;

    types! {
        base {
            pub struct Key { id: u32, of: Vec<Kind> }
            pub enum Kind { Shop(u8), Person { name: String } }
            pub struct Chain { next: Option<Box<Chain>> }
        }
        retyped { pub struct Key { id: String, of: Vec<Kind> } pub enum Kind { Shop(u8), Person { name: String } } }
        added { pub struct Key { new: u8, id: u32, of: Vec<Kind> } pub enum Kind { Shop(u8), Person { name: String } } }
        longer { pub struct Key { id: u32, of: Vec<Kind>, new: u8 } pub enum Kind { Shop(u8), Person { name: String } } }
        shorter { pub struct Key { id: u32 } }
        turned { pub struct Key { of: Vec<Kind>, id: u32 } pub enum Kind { Shop(u8), Person { name: String } } }
        deep { pub struct Key { id: u32, of: Vec<Kind> } pub enum Kind { Shop(u8), Person { name: char } } }
        variant { pub struct Key { id: u32, of: Vec<Kind> } pub enum Kind { Shop(u8), Person { name: String }, Robot } }
        renamed { pub struct Id { id: u32 } }
    }

    fn difference_text<A, B>() -> String
    where
        A: Serialize + DeserializeOwned + 'static,
        B: Serialize + DeserializeOwned + 'static,
    {
        let [there, here] = [Schema::of::<A>(), Schema::of::<B>()];
        assert_ne!(there.digest(), here.digest());
        difference(there, here, "key").to_string()
    }

    #[test]
    fn the_first_difference_is_named() {
        let all = [
            difference_text::<u32, String>(),
            difference_text::<base::Key, retyped::Key>(),
            difference_text::<base::Key, added::Key>(),
            difference_text::<base::Key, longer::Key>(),
            difference_text::<base::Key, shorter::Key>(),
            difference_text::<base::Key, turned::Key>(),
            difference_text::<base::Key, deep::Key>(),
            difference_text::<base::Key, variant::Key>(),
            difference_text::<base::Key, renamed::Id>(),
            difference_text::<(u8, base::Key), (u8, String)>(),
            difference_text::<base::Chain, [u8; 3]>(),
        ];
        assert_eq!(
            all,
            [
                "`key`: u32 there, String here",
                "`Key.id`: u32 there, String here",
                "`Key.new`: missing there, u8 here",
                "`Key.new`: missing there, u8 here",
                "`Key.of`: Vec<Kind> there, missing here",
                "`Key.id`: position 0 there, position 1 here",
                "`Key.of[]::Person.name`: String there, char here",
                "`Key.of[]::Robot`: missing there, () here",
                "`Key`: Key there, Id here",
                "`key.1`: Key there, String here",
                "`Chain`: Chain there, [u8; 3] here",
            ]
        );
    }
}
