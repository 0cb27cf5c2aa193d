//! The tracer's implementation of `Deserializer`.

use serde::de::value::U32Deserializer;
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, IntoDeserializer, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

use super::error::Error;
use super::{DEPTH_MAX, EXPLORE_DEPTH_MAX, STEPS_MAX, TracePosition, Tracer, TypeKey, samples};
use crate::schema::shape::{Name, Primitive, Shape};

/// The deserializer for one position in a generated value.
pub(super) struct TracingDeserializer<'t> {
    pub(super) tracer: &'t mut Tracer,
    /// Receives the shape of this position.
    pub(super) slot: &'t mut Shape,
    pub(super) position: TracePosition,
    pub(super) exploring: bool,
    pub(super) depth: usize,
}

impl<'t> TracingDeserializer<'t> {
    /// Returns the deserializer for the child at index `step`.
    fn part<'a>(&'a mut self, step: usize, slot: &'a mut Shape) -> TracingDeserializer<'a> {
        TracingDeserializer {
            tracer: self.tracer,
            slot,
            position: self.position.within(step),
            exploring: self.exploring,
            depth: self.depth + 1,
        }
    }

    fn step(&mut self) -> Result<(), Error> {
        self.tracer.steps += 1;
        if self.depth > DEPTH_MAX || self.tracer.steps > STEPS_MAX {
            return Err(Error::Stuck);
        }
        Ok(())
    }

    /// Records a primitive shape, and returns the current sample for this position.
    fn sample<S: Copy>(&mut self, kind: Primitive, samples: &[S]) -> Result<S, Error> {
        self.step()?;
        *self.slot = Shape::Primitive(kind);
        Ok(samples[self.tracer.choose(&self.position, samples.len())])
    }

    /// Chooses a number of elements, and generates them.
    fn elements<T>(
        mut self,
        generate: impl FnOnce(&mut Self, usize) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.step()?;
        let lens = if self.exploring {
            samples::LENS_EXPLORING
        } else {
            samples::LENS_FINISHING
        };
        let position = self.position.within(usize::from(self.exploring));
        let len = lens[self.tracer.choose(&position, lens.len())];
        let exploring = self.exploring;
        let result = generate(&mut self, len);
        // If no element can be generated, retry with an empty container.
        match result {
            Err(Error::Stuck) if exploring && len == 1 && self.tracer.next_choice(&position, 2) => {
                Err(Error::Retry)
            }
            result => result,
        }
    }

    /// Generates a struct.
    fn structure<V, T>(
        mut self,
        name: &'static str,
        generate: impl FnOnce(TracingDeserializer<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.step()?;
        let (node, exploring) = self.enter(name, None, std::any::type_name::<V>());
        let depth = self.depth;
        self.tracer.generate(node, 0, exploring, |tracer, slot| {
            let position = TracePosition {
                node: Some(node),
                steps: Vec::new(),
            };
            generate(TracingDeserializer {
                tracer,
                slot,
                position,
                exploring,
                depth: depth + 1,
            })
        })
    }

    /// Records a named type at this position. Returns its node and whether to explore it.
    fn enter(
        &mut self,
        name: &'static str,
        names: Option<&'static [&'static str]>,
        visitor: &'static str,
    ) -> (usize, bool) {
        let node = self.tracer.node(TypeKey {
            name,
            names,
            visitor,
        });
        *self.slot = Shape::Type(node);
        let exploring = self.exploring
            && self.depth <= EXPLORE_DEPTH_MAX
            && self.tracer.progress[node]
                .iter()
                .all(|body| body.active == 0)
            && self.tracer.is_unfinished(node);
        (node, exploring)
    }

    /// Generates the elements of a tuple or the fields of a struct.
    fn parts<'de, V: Visitor<'de>>(
        mut self,
        len: usize,
        wrap: impl FnOnce(Vec<Shape>) -> Shape,
        visitor: V,
    ) -> Result<V::Value, Error> {
        // Do not preallocate, because the type may claim any length. The step budget limits the
        // elements.
        let mut shapes = Vec::new();
        let result = visitor.visit_seq(TupleAccess {
            at: &mut self,
            shapes: &mut shapes,
            len,
        });
        *self.slot = wrap(shapes);
        result
    }
}

/// Generates elements that each have their own shape.
struct TupleAccess<'a, 't> {
    at: &'a mut TracingDeserializer<'t>,
    shapes: &'a mut Vec<Shape>,
    len: usize,
}

impl<'de> SeqAccess<'de> for TupleAccess<'_, '_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        if self.shapes.len() == self.len {
            return Ok(None);
        }
        let start = self.at.tracer.recent.len();
        let mut shape = Shape::Unknown;
        let result = seed.deserialize(self.at.part(self.shapes.len(), &mut shape));
        self.shapes.push(shape);
        result
            .map(Some)
            .map_err(|error| self.at.tracer.backtrack(error, start))
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.len - self.shapes.len())
    }
}

/// Generates elements or map entries that share one shape.
struct ElementAccess<'a, 't> {
    at: &'a mut TracingDeserializer<'t>,
    key: &'a mut Shape,
    value: &'a mut Shape,
    left: usize,
}

impl ElementAccess<'_, '_> {
    fn generate<'de, S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
        is_key: bool,
    ) -> Result<S::Value, Error> {
        let start = self.at.tracer.recent.len();
        let mut shape = Shape::Unknown;
        // Each map key has its own position, so that keys can use different samples.
        let step = 2 + 2 * self.left + usize::from(is_key);
        let result = seed.deserialize(self.at.part(step, &mut shape));
        if is_key {
            &mut *self.key
        } else {
            &mut *self.value
        }
        .merge(shape);
        result.map_err(|error| self.at.tracer.backtrack(error, start))
    }
}

impl<'de> SeqAccess<'de> for ElementAccess<'_, '_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        self.generate(seed, false).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left)
    }
}

impl<'de> MapAccess<'de> for ElementAccess<'_, '_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        self.generate(seed, true).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.generate(seed, false)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left)
    }
}

/// The enum variant that the tracer has chosen.
struct ChosenVariant<'t> {
    at: TracingDeserializer<'t>,
    variant: usize,
}

impl<'de, 't> EnumAccess<'de> for ChosenVariant<'t> {
    type Error = Error;
    type Variant = TracingDeserializer<'t>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, TracingDeserializer<'t>), Error> {
        let index = u32::try_from(self.variant).map_err(|_| Error::Stuck)?;
        let index: U32Deserializer<Error> = index.into_deserializer();
        Ok((seed.deserialize(index)?, self.at))
    }
}

impl<'de> VariantAccess<'de> for TracingDeserializer<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        *self.slot = Shape::Primitive(Primitive::Unit);
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(mut self, seed: S) -> Result<S::Value, Error> {
        let mut inner = Shape::Unknown;
        let result = seed.deserialize(self.part(0, &mut inner));
        *self.slot = Shape::Newtype(Box::new(inner));
        result
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.parts(len, |shapes| Shape::Tuple(len, shapes), visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.parts(fields.len(), |shapes| named(fields, shapes), visitor)
    }
}

/// Returns the shape of named fields. `shapes` covers the leading fields that were reached.
fn named(names: &'static [&'static str], shapes: Vec<Shape>) -> Shape {
    let names = names.iter().copied().map(Name::Borrowed);
    Shape::Fields(names.collect(), shapes)
}

/// Implements deserializer methods that generate a primitive.
macro_rules! primitive {
    ($($method:ident => $visit:ident($kind:ident, $samples:expr $(, $convert:expr)?);)*) => {$(
        fn $method<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
            let sample = self.sample(Primitive::$kind, $samples)?;
            $(let sample = $convert(sample);)?
            visitor.$visit(sample)
        }
    )*};
}

impl<'de> Deserializer<'de> for TracingDeserializer<'_> {
    type Error = Error;

    fn is_human_readable(&self) -> bool {
        false
    }

    primitive! {
        deserialize_bool => visit_bool(Bool, samples::BOOLS);
        deserialize_i8 => visit_i8(I8, samples::SIGNED);
        deserialize_i16 => visit_i16(I16, samples::SIGNED, i16::from);
        deserialize_i32 => visit_i32(I32, samples::SIGNED, i32::from);
        deserialize_i64 => visit_i64(I64, samples::SIGNED, i64::from);
        deserialize_i128 => visit_i128(I128, samples::SIGNED, i128::from);
        deserialize_u8 => visit_u8(U8, samples::UNSIGNED);
        deserialize_u16 => visit_u16(U16, samples::UNSIGNED, u16::from);
        deserialize_u32 => visit_u32(U32, samples::UNSIGNED, u32::from);
        deserialize_u64 => visit_u64(U64, samples::UNSIGNED, u64::from);
        deserialize_u128 => visit_u128(U128, samples::UNSIGNED, u128::from);
        deserialize_f32 => visit_f32(F32, samples::FLOATS);
        deserialize_f64 => visit_f64(F64, samples::FLOATS, f64::from);
        deserialize_char => visit_char(Char, samples::CHARS);
        deserialize_str => visit_str(Text, samples::TEXTS);
        deserialize_string => visit_string(Text, samples::TEXTS, String::from);
        deserialize_identifier => visit_str(Identifier, samples::TEXTS);
    }

    fn deserialize_bytes<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        let len = self.sample(Primitive::Bytes, samples::BYTES_LENS)?;
        visitor.visit_bytes(&samples::ZEROES[..len])
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        let len = self.sample(Primitive::Bytes, samples::BYTES_LENS)?;
        visitor.visit_byte_buf(samples::ZEROES[..len].to_vec())
    }

    fn deserialize_unit<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        self.sample(Primitive::Unit, &[()])?;
        visitor.visit_unit()
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        self.sample(Primitive::Ignored, &[()])?;
        visitor.visit_unit()
    }

    /// The wire format cannot represent a type that requires a self-describing format. The shape
    /// records only that requirement.
    fn deserialize_any<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        match self.sample(Primitive::Any, &[0u8, 1, 2, 3])? {
            0 => visitor.visit_unit(),
            1 => visitor.visit_u64(1),
            2 => visitor.visit_str(""),
            _ => visitor.visit_bool(false),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.elements(|at, len| {
            let mut inner = Shape::Unknown;
            let result = if len == 0 {
                visitor.visit_none()
            } else {
                let start = at.tracer.recent.len();
                let result = visitor.visit_some(at.part(2, &mut inner));
                result.map_err(|error| at.tracer.backtrack(error, start))
            };
            *at.slot = Shape::Option(Box::new(inner));
            result
        })
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.elements(|at, left| {
            let (mut key, mut value) = (Shape::Unknown, Shape::Unknown);
            let result = visitor.visit_seq(ElementAccess {
                at,
                key: &mut key,
                value: &mut value,
                left,
            });
            *at.slot = Shape::Sequence(Box::new(value));
            result
        })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.elements(|at, left| {
            let (mut key, mut value) = (Shape::Unknown, Shape::Unknown);
            let result = visitor.visit_map(ElementAccess {
                at,
                key: &mut key,
                value: &mut value,
                left,
            });
            *at.slot = Shape::Map(Box::new(key), Box::new(value));
            result
        })
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        mut self,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.step()?;
        self.parts(len, |shapes| Shape::Tuple(len, shapes), visitor)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.structure::<V, _>(name, |at| {
            *at.slot = Shape::Primitive(Primitive::Unit);
            visitor.visit_unit()
        })
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.structure::<V, _>(name, |mut at| {
            let mut inner = Shape::Unknown;
            let result = visitor.visit_newtype_struct(at.part(0, &mut inner));
            *at.slot = Shape::Newtype(Box::new(inner));
            result
        })
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.structure::<V, _>(name, |at| {
            at.parts(len, |shapes| Shape::Tuple(len, shapes), visitor)
        })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.structure::<V, _>(name, |at| {
            at.parts(fields.len(), |shapes| named(fields, shapes), visitor)
        })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        mut self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.step()?;
        let (node, exploring) = self.enter(name, Some(variants), std::any::type_name::<V>());
        let variant = self.tracer.body(node, exploring).ok_or(Error::Stuck)?;
        let depth = self.depth + 1;
        self.tracer
            .generate(node, variant, exploring, |tracer, slot| {
                let position = TracePosition {
                    node: Some(node),
                    steps: vec![variant],
                };
                visitor.visit_enum(ChosenVariant {
                    at: TracingDeserializer {
                        tracer,
                        slot,
                        position,
                        exploring,
                        depth,
                    },
                    variant,
                })
            })
    }
}
