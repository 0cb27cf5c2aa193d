//! A value whose Rust type is unknown.

use std::fmt;

use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smalti::primitives::{Bytes, BytesMut};

/// A MessagePack or JSON value. Unlike `serde_json::Value`, it has byte strings and all floats, and
/// its maps retain keys of any type, their order and their duplicates.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Untyped {
    Null,
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    /// An `f32` is widened, which the decoder of an `f32` reverses exactly.
    Float(f64),
    String(String),
    Bytes(Bytes),
    Array(Vec<Self>),
    #[serde(serialize_with = "serialize_entries")]
    Map(Vec<(Self, Self)>),
}

impl Untyped {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        smalti_base::value::encode(self, &mut out).expect("MessagePack has all of the variants");
        out.freeze()
    }

    pub(super) fn as_str(&self) -> Option<&str> {
        match self {
            Self::String(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the number of nested arrays and maps.
    pub(super) fn depth(&self) -> usize {
        let deepest = match self {
            Self::Array(elements) => elements.iter().map(Self::depth).max(),
            Self::Map(entries) => entries.iter().map(|(k, v)| k.depth().max(v.depth())).max(),
            _ => return 0,
        };
        1 + deepest.unwrap_or_default()
    }
}

impl From<&str> for Untyped {
    fn from(text: &str) -> Self {
        Self::String(text.to_owned())
    }
}

fn serialize_entries<S: Serializer>(
    entries: &[(Untyped, Untyped)],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(entries.iter().map(|(key, value)| (key, value)))
}

impl<'de> Deserialize<'de> for Untyped {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(UntypedVisitor)
    }
}

struct UntypedVisitor;

impl<'de> Visitor<'de> for UntypedVisitor {
    type Value = Untyped;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value without MessagePack extension types")
    }

    fn visit_unit<E>(self) -> Result<Untyped, E> {
        Ok(Untyped::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Untyped, E> {
        Ok(Untyped::Bool(value))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Untyped, E> {
        Ok(Untyped::Unsigned(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Untyped, E> {
        Ok(Untyped::Signed(value))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Untyped, E> {
        Ok(Untyped::Float(value))
    }

    fn visit_str<E>(self, value: &str) -> Result<Untyped, E> {
        Ok(value.into())
    }

    fn visit_bytes<E>(self, value: &[u8]) -> Result<Untyped, E> {
        Ok(Untyped::Bytes(Bytes::copy_from_slice(value)))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Untyped, A::Error> {
        let mut elements = Vec::new();
        while let Some(element) = access.next_element()? {
            elements.push(element);
        }
        Ok(Untyped::Array(elements))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Untyped, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = access.next_entry()? {
            entries.push(entry);
        }
        Ok(Untyped::Map(entries))
    }
}
