//! Determines the serialized names of fields and variants.
//!
//! `Deserialize` lists all names that a type accepts, including aliases, but not which of them
//! refer to the same field. `Serialize` reveals the canonical names. Each value that the
//! [tracer](super::tracer) generates is therefore serialized to record its names.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Error;

use serde::ser::{
    Serialize, SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
    SerializeTupleStruct, SerializeTupleVariant, Serializer,
};

use super::shape::{Body, Name, Shape, Type};
use super::tracer::TracedType;

/// The names in one body of a named type. A struct has one body, and an enum has one per variant.
#[derive(Debug, Default)]
struct Label {
    variant: Option<&'static str>,
    fields: Vec<&'static str>,
}

/// The names that have been recorded so far.
#[derive(Debug, Default)]
pub(super) struct Labels {
    bodies: BTreeMap<(usize, usize), Label>,
    /// A variant that follows a skipped variant, if one was found.
    shifted: Option<ShiftedVariant>,
}

/// A variant that is serialized and deserialized with different indexes, because an earlier variant
/// has `#[serde(skip)]`.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShiftedVariant {
    pub(super) of: &'static str,
    pub(super) variant: &'static str,
}

impl Labels {
    /// Records the names in a value that was traced as `root`.
    pub(super) fn record<T: Serialize>(&mut self, value: &T, root: &Shape, nodes: &[TracedType]) {
        let found = RefCell::new(std::mem::take(self));
        let writer = NameRecorder {
            shape: root,
            context: RecorderContext {
                nodes,
                found: &found,
            },
        };
        // A serialization error only leaves some names unrecorded.
        let _ = value.serialize(writer);
        *self = found.into_inner();
    }

    /// Returns a variant that would be decoded as a different variant, if there is one.
    pub(super) const fn shifted(&self) -> Option<ShiftedVariant> {
        self.shifted
    }

    /// Converts the traced nodes to named types, using the serialized names.
    pub(super) fn apply(&self, nodes: Vec<TracedType>) -> Vec<Type> {
        let types = nodes.into_iter().enumerate();
        types.map(|(at, node)| self.name(at, node)).collect()
    }

    fn name(&self, at: usize, node: TracedType) -> Type {
        let bodies = node.bodies.into_iter().enumerate();
        let mut bodies = bodies.map(|(body, shape)| self.named_body(at, body, shape));
        let body = match node.variants {
            None => Body::Struct(bodies.next().unwrap_or_default()),
            Some(names) => Body::Enum(self.variants(at, names).zip(bodies).collect()),
        };
        Type {
            name: Name::Borrowed(node.name),
            body,
        }
    }

    fn named_body(&self, at: usize, body: usize, shape: Shape) -> Shape {
        match (shape, self.bodies.get(&(at, body))) {
            (Shape::Fields(_, shapes), Some(label)) if label.fields.len() == shapes.len() => {
                let names = label.fields.iter().copied().map(Name::Borrowed);
                Shape::Fields(names.collect(), shapes)
            }
            (shape, _) => shape,
        }
        .compact()
    }

    /// Returns the serialized names of an enum's variants. `names` lists the accepted names,
    /// including aliases.
    fn variants(
        &self,
        at: usize,
        names: &'static [&'static str],
    ) -> impl Iterator<Item = Name> + '_ {
        let written = move |body| self.bodies.get(&(at, body)).and_then(|label| label.variant);
        let has_aliases = (0..names.len()).any(|i| written(i).is_some_and(|name| name != names[i]));
        let len = if has_aliases {
            // Aliases are not separate variants.
            let last = (0..names.len()).rfind(|&i| written(i).is_some());
            last.map_or(0, |last| last + 1)
        } else {
            names.len()
        };
        (0..len).map(move |i| {
            let unknown = if has_aliases { "" } else { names[i] };
            Name::Borrowed(written(i).unwrap_or(unknown))
        })
    }
}

/// The traced nodes, and the labels recorded for them.
#[derive(Clone, Copy)]
struct RecorderContext<'a> {
    nodes: &'a [TracedType],
    found: &'a RefCell<Labels>,
}

/// A serializer that traverses a value together with its traced shape.
#[derive(Clone, Copy)]
struct NameRecorder<'a> {
    shape: &'a Shape,
    context: RecorderContext<'a>,
}

const UNKNOWN_SHAPE: &Shape = &Shape::Unknown;

impl<'a> NameRecorder<'a> {
    fn at(self, shape: &'a Shape) -> Self {
        Self { shape, ..self }
    }

    /// Returns the indexes and the shape of the struct body at this position.
    fn body(self) -> (Option<(usize, usize)>, &'a Shape) {
        match self.shape {
            Shape::Type(at) => match self.context.nodes.get(*at) {
                Some(node) if node.variants.is_none() => (Some((*at, 0)), &node.bodies[0]),
                _ => (None, UNKNOWN_SHAPE),
            },
            shape => (None, shape),
        }
    }

    /// Records the name of a variant, and returns the indexes and the shape of its body.
    fn variant(self, index: u32, name: &'static str) -> (Option<(usize, usize)>, &'a Shape) {
        let Shape::Type(at) = self.shape else {
            return (None, UNKNOWN_SHAPE);
        };
        let (Some(node), index) = (self.context.nodes.get(*at), index as usize) else {
            return (None, UNKNOWN_SHAPE);
        };
        let mut found = self.context.found.borrow_mut();
        let read_by = node.variants.unwrap_or_default();
        // Detect a skipped variant. Aliases can only move a name to a later position in the list of
        // accepted names. If the name's position is below its serialized index, an earlier variant
        // must therefore be skipped.
        if read_by.iter().position(|it| *it == name) < Some(index) {
            let of = node.name;
            found.shifted = Some(ShiftedVariant { of, variant: name });
        }
        let Some(body) = node.bodies.get(index) else {
            return (None, UNKNOWN_SHAPE);
        };
        let variant_key = (*at, index);
        found.bodies.entry(variant_key).or_default().variant = Some(name);
        (Some(variant_key), body)
    }

    fn parts(self, (variant_key, shape): (Option<(usize, usize)>, &'a Shape)) -> FieldRecorder<'a> {
        let shapes = match shape {
            Shape::Tuple(_, shapes) | Shape::Fields(_, shapes) => shapes,
            _ => &[][..],
        };
        FieldRecorder {
            writer: self,
            variant_key,
            shapes,
            names: Vec::new(),
        }
    }

    fn newtype<T: Serialize + ?Sized>(self, shape: &'a Shape, value: &T) -> Result<(), Error> {
        match shape {
            Shape::Newtype(inner) => value.serialize(self.at(inner)),
            _ => value.serialize(self.at(UNKNOWN_SHAPE)),
        }
    }
}

/// Records the fields of a struct or the elements of a tuple.
struct FieldRecorder<'a> {
    writer: NameRecorder<'a>,
    variant_key: Option<(usize, usize)>,
    shapes: &'a [Shape],
    names: Vec<&'static str>,
}

impl FieldRecorder<'_> {
    fn part<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<(), Error> {
        let shape = self.shapes.get(self.names.len()).unwrap_or(UNKNOWN_SHAPE);
        self.names.push(name);
        value.serialize(self.writer.at(shape))
    }

    fn record(self) {
        if let Some(variant_key) = self.variant_key {
            let mut found = self.writer.context.found.borrow_mut();
            let label = found.bodies.entry(variant_key).or_default();
            if label.fields.len() < self.names.len() {
                label.fields = self.names;
            }
        }
    }
}

/// Visits the elements of a sequence or map, which all have the same shape.
struct ElementRecorder<'a> {
    writer: NameRecorder<'a>,
    key: &'a Shape,
    value: &'a Shape,
}

macro_rules! plain {
    ($($method:ident($type:ty))*) => {$(
        fn $method(self, _: $type) -> Result<(), Error> {
            Ok(())
        }
    )*};
}

impl<'a> Serializer for NameRecorder<'a> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = ElementRecorder<'a>;
    type SerializeTuple = FieldRecorder<'a>;
    type SerializeTupleStruct = FieldRecorder<'a>;
    type SerializeTupleVariant = FieldRecorder<'a>;
    type SerializeMap = ElementRecorder<'a>;
    type SerializeStruct = FieldRecorder<'a>;
    type SerializeStructVariant = FieldRecorder<'a>;

    plain! {
        serialize_bool(bool) serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128) serialize_f32(f32)
        serialize_f64(f64) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8]) serialize_unit_struct(&'static str)
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn serialize_none(self) -> Result<(), Error> {
        Ok(())
    }

    fn serialize_unit(self) -> Result<(), Error> {
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        let inner = match self.shape {
            Shape::Option(inner) => inner,
            _ => UNKNOWN_SHAPE,
        };
        value.serialize(self.at(inner))
    }

    fn serialize_unit_variant(
        self,
        _: &'static str,
        index: u32,
        name: &'static str,
    ) -> Result<(), Error> {
        self.variant(index, name);
        Ok(())
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        self.newtype(self.body().1, value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        index: u32,
        name: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        self.newtype(self.variant(index, name).1, value)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<ElementRecorder<'a>, Error> {
        let value = match self.shape {
            Shape::Sequence(inner) => inner,
            _ => UNKNOWN_SHAPE,
        };
        Ok(ElementRecorder {
            writer: self,
            key: UNKNOWN_SHAPE,
            value,
        })
    }

    fn serialize_map(self, _: Option<usize>) -> Result<ElementRecorder<'a>, Error> {
        let (key, value): (&Shape, &Shape) = match self.shape {
            Shape::Map(key, value) => (key, value),
            _ => (UNKNOWN_SHAPE, UNKNOWN_SHAPE),
        };
        Ok(ElementRecorder {
            writer: self,
            key,
            value,
        })
    }

    fn serialize_tuple(self, _: usize) -> Result<FieldRecorder<'a>, Error> {
        Ok(self.parts((None, self.shape)))
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<FieldRecorder<'a>, Error> {
        Ok(self.parts(self.body()))
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        index: u32,
        name: &'static str,
        _: usize,
    ) -> Result<FieldRecorder<'a>, Error> {
        Ok(self.parts(self.variant(index, name)))
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<FieldRecorder<'a>, Error> {
        Ok(self.parts(self.body()))
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        index: u32,
        name: &'static str,
        _: usize,
    ) -> Result<FieldRecorder<'a>, Error> {
        Ok(self.parts(self.variant(index, name)))
    }
}

/// Implements the serializer traits for compound values with unnamed fields.
macro_rules! unnamed {
    ($($trait:ident $method:ident)*) => {$(
        impl $trait for FieldRecorder<'_> {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
                self.part("", value)
            }

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        }
    )*};
}

unnamed! {
    SerializeTuple serialize_element
    SerializeTupleStruct serialize_field
    SerializeTupleVariant serialize_field
}

macro_rules! named {
    ($($trait:ident)*) => {$(
        impl $trait for FieldRecorder<'_> {
            type Ok = ();
            type Error = Error;

            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                name: &'static str,
                value: &T,
            ) -> Result<(), Error> {
                self.part(name, value)
            }

            /// A skipped field still has a position, which other values of the type use.
            fn skip_field(&mut self, name: &'static str) -> Result<(), Error> {
                self.names.push(name);
                Ok(())
            }

            fn end(self) -> Result<(), Error> {
                self.record();
                Ok(())
            }
        }
    )*};
}

named!(SerializeStruct SerializeStructVariant);

impl SerializeSeq for ElementRecorder<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        value.serialize(self.writer.at(self.value))
    }

    fn end(self) -> Result<(), Error> {
        Ok(())
    }
}

impl SerializeMap for ElementRecorder<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        key.serialize(self.writer.at(self.key))
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        value.serialize(self.writer.at(self.value))
    }

    fn end(self) -> Result<(), Error> {
        Ok(())
    }
}
