//! Transcodes an encoded value from one schema to another.

use serde::Serialize;

use super::content::{Content, Parts};
use super::difference::{PathSegment, ReadError, ResolveError};
use super::shape::{Name, Primitive, Schema, Shape};
use super::source::{Integer, Source, Variant};
use crate::wire;

/// The number of name comparisons that cost one step.
const NAMES_PER_STEP: usize = 8;

/// Transcodes `bytes` from the schema `from` to the schema `to`.
///
/// Fields and variants are matched by name, and an integer may change its width if the value fits.
/// Fields that `to` lacks are dropped, and optional fields that `from` lacks become `None`. To
/// detect data loss, the caller must convert the result back and compare it.
///
/// # Errors
/// Returns a [`ReadError`] with the path of the value that `to` cannot represent.
pub fn recast(bytes: &[u8], from: &Schema, to: &Schema) -> Result<Vec<u8>, ReadError> {
    let mut source = Source::new(bytes, from);
    let mut writer = Recaster {
        schema: to,
        out: Vec::with_capacity(bytes.len()),
    };
    let written = writer.write(&mut source, &from.root, &to.root, 0);
    let written = written.and_then(|()| source.end());
    written.map_err(|trouble| trouble.into_read_error(from.path_root()))?;
    Ok(writer.out)
}

/// The target schema and the output buffer.
struct Recaster<'s> {
    schema: &'s Schema,
    out: Vec<u8>,
}

impl<'t> Recaster<'t> {
    fn put(&mut self, value: &(impl Serialize + ?Sized)) {
        // Encoding a number or a string cannot fail.
        self.out.extend(wire::encode(value).unwrap_or_default());
    }

    /// Transcodes the next value of `source` from the shape `from` to the shape `to`.
    fn write<'s>(
        &mut self,
        source: &mut Source<'_, 's>,
        from: &'s Shape,
        to: &'t Shape,
        depth: u32,
    ) -> Result<(), ResolveError> {
        let (there, here, depth) = self.open(source, from, to, depth)?;
        // Each case has its own function, which keeps the frame of this recursive function small.
        match (there, here) {
            (Content::Option(_), _) | (_, Content::Option(_)) => {
                match self.write_option(source, (from, there), (to, here))? {
                    Some((from, to)) => self.write(source, from, to, depth),
                    None => Ok(()),
                }
            }
            (Content::Sequence(from), Content::Sequence(to)) => {
                self.write_elements(source, &[(from, to)], depth)
            }
            (Content::Map(key, value), Content::Map(to_key, to_value)) => {
                self.write_elements(source, &[(key, to_key), (value, to_value)], depth)
            }
            (Content::Parts(there), Content::Parts(here)) if there.len() == here.len() => {
                self.write_parts(source, there, here, depth)
            }
            (Content::Fields(names, shapes), Content::Fields(to_names, to_shapes)) => {
                self.write_fields(source, (names, shapes), (to_names, to_shapes), depth)
            }
            (Content::Enum(there), Content::Enum(here)) => {
                self.write_variant(source, there, here, depth)
            }
            _ => self.write_primitive(source, (from, there), (to, here)),
        }
    }

    /// Returns the contents of both shapes, and the depth inside them.
    fn open<'s>(
        &self,
        source: &mut Source<'_, 's>,
        from: &'s Shape,
        to: &'t Shape,
        depth: u32,
    ) -> Result<(Content<'s>, Content<'t>, u32), ResolveError> {
        let (there, there_depth) = source.open(from, depth)?;
        let (here, here_depth) = self.schema.content(to, depth)?;
        source.spend((here_depth - depth) as usize)?;
        Ok((there, here, there_depth.max(here_depth)))
    }

    /// Writes a primitive, or returns an error if the shapes are not compatible primitives.
    fn write_primitive(
        &mut self,
        source: &mut Source<'_, '_>,
        (from, there): (&Shape, Content<'_>),
        (to, here): (&Shape, Content<'_>),
    ) -> Result<(), ResolveError> {
        match (there, here) {
            (Content::Primitive(there), Content::Primitive(here)) if there == here => {
                let before = source.rest;
                source.skip_primitive(there)?;
                let len = before.len() - source.rest.len();
                self.out.extend_from_slice(&before[..len]);
                return Ok(());
            }
            (Content::Primitive(there), Content::Primitive(here)) => {
                let number = source.integer(there)?;
                if number.is_some_and(|it| self.put_number(&it, here)) {
                    return Ok(());
                }
            }
            (Content::Unknown, _) | (_, Content::Unknown) => return Err(ResolveError::unknown()),
            _ => {}
        }
        Err(ResolveError::differs(
            source.schema.describe(from),
            self.schema.describe(to),
        ))
    }

    /// Converts the tag if either shape is an option. Returns the shapes of the inner value, if
    /// there is one.
    fn write_option<'s>(
        &mut self,
        source: &mut Source<'_, 's>,
        (from, there): (&'s Shape, Content<'s>),
        (to, here): (&'t Shape, Content<'t>),
    ) -> Result<Option<(&'s Shape, &'t Shape)>, ResolveError> {
        let from = match there {
            Content::Option(inner) => source.take::<bool>()?.then_some(inner),
            Content::Primitive(Primitive::Unit) => None,
            _ => Some(from),
        };
        match (from, here) {
            (from, Content::Option(inner)) => {
                self.put(&from.is_some());
                Ok(from.map(|from| (from, inner)))
            }
            (Some(from), _) => Ok(Some((from, to))),
            (None, _) => Err(ResolveError::differs("nothing", self.schema.describe(to))),
        }
    }

    /// Writes a sequence or a map, each of whose elements consists of `shapes`.
    fn write_elements<'s>(
        &mut self,
        source: &mut Source<'_, 's>,
        shapes: &[(&'s Shape, &'t Shape)],
        depth: u32,
    ) -> Result<(), ResolveError> {
        let len: usize = source.take()?;
        self.put(&len);
        for _ in 0..len {
            for (from, to) in shapes {
                let written = self.write(source, from, to, depth);
                written.map_err(|trouble| trouble.within(PathSegment::Element))?;
            }
        }
        Ok(())
    }

    fn write_parts<'s>(
        &mut self,
        source: &mut Source<'_, 's>,
        there: Parts<'s>,
        here: Parts<'t>,
        depth: u32,
    ) -> Result<(), ResolveError> {
        for part in 0..there.len() {
            let written = self.write(source, there.get(part), here.get(part), depth);
            written.map_err(|trouble| trouble.within(PathSegment::Part(part)))?;
        }
        Ok(())
    }

    fn write_variant<'s>(
        &mut self,
        source: &mut Source<'_, 's>,
        there: &'s [(Name, Shape)],
        here: &'t [(Name, Shape)],
        depth: u32,
    ) -> Result<(), ResolveError> {
        let there = source.variant(there)?;
        let written = match self.write_variant_index(source, there, here) {
            Ok(Some((from, to))) => self.write(source, from, to, depth),
            other => other.map(drop),
        };
        written.map_err(|trouble| trouble.within(PathSegment::Variant(there.name.clone())))
    }

    /// Writes the index of the variant with the same name, and returns the shapes of its content.
    fn write_variant_index<'s>(
        &mut self,
        source: &mut Source<'_, 's>,
        there: Variant<'s>,
        here: &'t [(Name, Shape)],
    ) -> Result<Option<(&'s Shape, &'t Shape)>, ResolveError> {
        let index = here.iter().position(|(here, _)| here == there.name);
        source.spend(index.unwrap_or(here.len()) / NAMES_PER_STEP)?;
        let index = index.ok_or_else(|| ResolveError::differs("a variant", "unknown"))?;
        self.put(&index);
        match (there.content, Variant::new(&here[index]).content) {
            (None, Some(to)) => Err(ResolveError::differs(
                "a unit variant",
                self.schema.describe(to),
            )),
            (Some(from), None) => Err(ResolveError::differs(
                source.schema.describe(from),
                "a unit variant",
            )),
            (from, to) => Ok(from.zip(to)),
        }
    }

    /// Writes the fields of `to` in their declaration order.
    fn write_fields<'s>(
        &mut self,
        source: &mut Source<'_, 's>,
        (names, shapes): (&'s [Name], &'s [Shape]),
        to: (&'t [Name], &'t [Shape]),
        depth: u32,
    ) -> Result<(), ResolveError> {
        // The start of each source field that has been reached so far.
        let mut starts = Vec::new();
        for (name, to) in to.0.iter().zip(to.1) {
            // The matching field is usually the next one.
            let next = starts.len();
            let mut in_turn = (next..names.len()).chain(0..next).enumerate();
            let found = in_turn.find(|(_, at)| names[*at] == *name);
            let compared = found.map_or(names.len(), |(compared, _)| compared);
            source.spend(1 + compared / NAMES_PER_STEP)?;
            let written = match found {
                Some((_, at)) if at < next => {
                    let rest = std::mem::replace(&mut source.rest, starts[at]);
                    let written = self.write(source, &shapes[at], to, depth);
                    source.rest = rest;
                    written
                }
                Some((_, at)) => {
                    for shape in &shapes[next..at] {
                        starts.push(source.rest);
                        source.deserializer(shape, depth).skip()?;
                    }
                    starts.push(source.rest);
                    self.write(source, &shapes[at], to, depth)
                }
                // A missing option becomes `None`. serde fills in no other missing field unless an
                // attribute requests it.
                None if matches!(to, Shape::Option(_)) => {
                    self.put(&false);
                    Ok(())
                }
                None => Err(ResolveError::differs("missing", "needed")),
            };
            written.map_err(|trouble| trouble.within(PathSegment::Field(name.clone())))?;
        }
        let mut left = shapes[starts.len()..].iter();
        left.try_for_each(|shape| source.deserializer(shape, depth).skip())
    }

    /// Writes an integer as the primitive `kind`. Returns `false` if it is out of range.
    fn put_number(&mut self, number: &Integer, kind: Primitive) -> bool {
        macro_rules! put {
            ($($kind:ident $type:ty),*) => {
                match (kind, number) {
                    $((Primitive::$kind, Integer::Negative(number)) => {
                        <$type>::try_from(*number).map(|it| self.put(&it)).is_ok()
                    }
                    (Primitive::$kind, Integer::NonNegative(number)) => {
                        <$type>::try_from(*number).map(|it| self.put(&it)).is_ok()
                    })*
                    _ => false,
                }
            };
        }
        put!(U8 u8, U16 u16, U32 u32, U64 u64, U128 u128, I8 i8, I16 i16, I32 i32, I64 i64, I128 i128)
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;

    mod old {
        use super::*;
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        pub(super) struct Order {
            pub(super) id: u32,
            pub(super) kind: Kind,
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        pub(super) enum Kind {
            Limit(i16),
            Market,
        }
    }

    mod new {
        use super::*;
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        pub(super) struct Order {
            pub(super) kind: Kind,
            pub(super) note: Option<String>,
            pub(super) id: u64,
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        pub(super) enum Kind {
            Market,
            Stop { at: i64 },
            Limit(i64),
        }
    }

    fn older(order: &new::Order) -> Result<old::Order, String> {
        let [from, to] = [Schema::of::<new::Order>(), Schema::of::<old::Order>()];
        let recast = recast(&wire::encode(order).unwrap(), from, to);
        recast
            .map(|bytes| wire::decode(&bytes).unwrap())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn value_is_transcoded_to_another_schema() {
        let order = |kind, id| new::Order {
            kind,
            note: None,
            id,
        };
        let limit = older(&order(new::Kind::Limit(-7), 5));
        let kind = old::Kind::Limit(-7);
        assert_eq!(limit, Ok(old::Order { id: 5, kind }));
        let market = older(&order(new::Kind::Market, 5));
        let kind = old::Kind::Market;
        assert_eq!(market, Ok(old::Order { id: 5, kind }));
        let error_for = |order| older(&order).unwrap_err();
        assert_eq!(
            error_for(order(new::Kind::Stop { at: 1 }, 5)),
            "`Order.kind::Stop`: a variant there, unknown here"
        );
        assert_eq!(
            error_for(order(new::Kind::Market, 1 << 40)),
            "`Order.id`: u64 there, u32 here"
        );
        assert_eq!(
            error_for(order(new::Kind::Limit(1 << 20), 5)),
            "`Order.kind::Limit`: i64 there, i16 here"
        );
    }
}
