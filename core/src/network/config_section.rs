//! Adds the name of a field to the errors of its value. Most formats report only a position.

use std::fmt;

use serde::de::{self, DeserializeSeed, IntoDeserializer as _, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

/// Deserializes a struct whose errors name its fields.
pub(super) fn section<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    T::deserialize(ConfigSection(deserializer))
}

/// Wraps the deserializer or the visitor of one struct.
pub(super) struct ConfigSection<T>(pub(super) T);

impl<'de, D: Deserializer<'de>> Deserializer<'de> for ConfigSection<D> {
    type Error = D::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_any(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.0
            .deserialize_struct(name, fields, ConfigSection(visitor))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for ConfigSection<V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a map of settings")
    }

    fn visit_map<A: MapAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        let field = String::new();
        self.0.visit_map(SectionFields { inner, field })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, values: A) -> Result<V::Value, A::Error> {
        self.0.visit_seq(values)
    }
}

struct SectionFields<A> {
    inner: A,
    /// The name of the current field.
    field: String,
}

// The errors are created inside the seeds, so that the format can add the field's position.
impl<'de, A: MapAccess<'de>> MapAccess<'de> for SectionFields<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        let field = &mut self.field;
        self.inner.next_key_seed(SectionKey { seed, field })
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        let field = &self.field;
        self.inner.next_value_seed(SectionValue { seed, field })
    }
}

struct SectionKey<'a, S> {
    seed: S,
    field: &'a mut String,
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for SectionKey<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        *self.field = String::deserialize(deserializer)?;
        self.seed
            .deserialize(self.field.as_str().into_deserializer())
    }
}

struct SectionValue<'a, S> {
    seed: S,
    field: &'a str,
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for SectionValue<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        self.seed.deserialize(deserializer).map_err(|error| {
            let cause = error.to_string();
            de::Error::custom(format_args!("{}: {}", self.field, cause.trim_end()))
        })
    }
}
