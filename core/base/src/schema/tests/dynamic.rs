//! Types that are constructed at run time. They make the same serde calls as
//! `#[derive(Serialize, Deserialize)]`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Mutex;

use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected,
    VariantAccess, Visitor,
};
use serde::ser::{
    SerializeStruct, SerializeStructVariant, SerializeTuple, SerializeTupleStruct,
    SerializeTupleVariant,
};
use serde::{Deserialize, Serialize, Serializer};

use crate::schema::Schema;
use crate::schema::shape::{Body, Name, Primitive, Shape, Type as NamedType};
use crate::sync::IgnorePoison;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum DynamicType {
    Unit,
    Bool,
    Char,
    Text,
    Number(Primitive),
    Option(Box<DynamicType>),
    Sequence(Box<DynamicType>),
    /// A map with string keys.
    Map(Box<DynamicType>),
    Tuple(Vec<DynamicType>),
    Struct(&'static str, DynamicParts),
    Enum(&'static str, Vec<DynamicVariant>),
}

/// The body of a struct or a variant.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum DynamicParts {
    None,
    /// Unnamed fields. A single field is a newtype.
    Tuple(Vec<DynamicType>),
    Fields {
        fields: Vec<DynamicField>,
        denies_unknown: bool,
    },
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct DynamicField {
    pub(super) name: &'static str,
    pub(super) alias: Option<&'static str>,
    /// Whether the field has `#[serde(default)]`.
    pub(super) has_default: bool,
    pub(super) of: DynamicType,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct DynamicVariant {
    pub(super) name: &'static str,
    pub(super) alias: Option<&'static str>,
    /// Whether the variant has `#[serde(other)]`, which requires a unit variant.
    pub(super) is_other: bool,
    pub(super) parts: DynamicParts,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Value {
    Unit,
    Bool(bool),
    Char(char),
    Text(String),
    Signed(i128),
    Unsigned(u128),
    Option(Option<Box<Value>>),
    /// Elements or fields, in declaration order.
    Parts(Vec<Value>),
    Map(BTreeMap<String, Value>),
    Variant(usize, Box<Value>),
}

impl DynamicType {
    pub(super) fn schema(&self) -> Schema {
        let mut types = Vec::new();
        let root = self.shape(&mut types);
        Schema::new(root.compact(), types)
    }

    fn shape(&self, types: &mut Vec<NamedType>) -> Shape {
        let (name, body) = match self {
            Self::Unit => return Shape::Primitive(Primitive::Unit),
            Self::Bool => return Shape::Primitive(Primitive::Bool),
            Self::Char => return Shape::Primitive(Primitive::Char),
            Self::Text => return Shape::Primitive(Primitive::Text),
            Self::Number(kind) => return Shape::Primitive(*kind),
            Self::Option(inner) => return Shape::Option(Box::new(inner.shape(types))),
            Self::Sequence(inner) => return Shape::Sequence(Box::new(inner.shape(types))),
            Self::Map(value) => {
                let key = Shape::Primitive(Primitive::Text);
                return Shape::Map(Box::new(key), Box::new(value.shape(types)));
            }
            Self::Tuple(parts) => {
                let shapes = parts.iter().map(|part| part.shape(types)).collect();
                return Shape::Tuple(parts.len(), shapes);
            }
            Self::Struct(name, parts) => (*name, Body::Struct(parts.shape(types).compact())),
            Self::Enum(name, variants) => {
                let of = |it: &DynamicVariant| (it.name.into(), it.parts.shape(types).compact());
                (*name, Body::Enum(variants.iter().map(of).collect()))
            }
        };
        let name = name.into();
        types.push(NamedType { name, body });
        Shape::Type(types.len() - 1)
    }

    /// Returns the default value. The default of an enum is its first unit variant.
    pub(super) fn default(&self) -> Option<Value> {
        Some(match self {
            Self::Unit => Value::Unit,
            Self::Bool => Value::Bool(false),
            Self::Char => Value::Char('\0'),
            Self::Text => Value::Text(String::new()),
            Self::Number(kind) if is_signed(*kind) => Value::Signed(0),
            Self::Number(_) => Value::Unsigned(0),
            Self::Option(_) => Value::Option(None),
            Self::Sequence(_) => Value::Parts(Vec::new()),
            Self::Map(_) => Value::Map(BTreeMap::new()),
            Self::Struct(_, DynamicParts::None) => Value::Unit,
            Self::Tuple(parts) | Self::Struct(_, DynamicParts::Tuple(parts)) => {
                Value::Parts(parts.iter().map(Self::default).collect::<Option<_>>()?)
            }
            Self::Struct(_, DynamicParts::Fields { fields, .. }) => {
                let fields = fields.iter().map(|field| field.of.default());
                Value::Parts(fields.collect::<Option<_>>()?)
            }
            Self::Enum(_, variants) => {
                let first = variants
                    .iter()
                    .position(|it| it.parts == DynamicParts::None);
                Value::Variant(first?, Box::new(Value::Unit))
            }
        })
    }
}

impl DynamicParts {
    fn shape(&self, types: &mut Vec<NamedType>) -> Shape {
        match self {
            Self::None => Shape::Primitive(Primitive::Unit),
            Self::Tuple(parts) => match &parts[..] {
                [part] => Shape::Newtype(Box::new(part.shape(types))),
                _ => DynamicType::Tuple(parts.clone()).shape(types),
            },
            Self::Fields { fields, .. } => {
                let names = fields.iter().map(|field| Name::Borrowed(field.name));
                let shapes = fields.iter().map(|field| field.of.shape(types));
                Shape::Fields(names.collect(), shapes.collect())
            }
        }
    }
}

pub(super) const fn is_signed(kind: Primitive) -> bool {
    use Primitive::{I8, I16, I32, I64, I128};
    matches!(kind, I8 | I16 | I32 | I64 | I128)
}

/// A value together with its type.
pub(super) struct Typed<'a>(pub(super) &'a DynamicType, pub(super) &'a Value);

/// Serializes `$values`, whose types are `$types`, by calling `$method` on `$writer`.
macro_rules! parts {
    ($writer:expr, $method:ident($($name:ident)?), $types:expr, $values:expr) => {{
        let mut writer = $writer?;
        for (of, value) in $types.iter().zip($values) {
            writer.$method($(of.$name,)? &Typed(of.as_ref(), value))?;
        }
        writer.end()
    }};
}

impl AsRef<Self> for DynamicType {
    fn as_ref(&self) -> &Self {
        self
    }
}

impl AsRef<DynamicType> for DynamicField {
    fn as_ref(&self) -> &DynamicType {
        &self.of
    }
}

impl Serialize for Typed<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match (self.0, self.1) {
            (DynamicType::Unit, Value::Unit) => to.serialize_unit(),
            (DynamicType::Bool, Value::Bool(value)) => to.serialize_bool(*value),
            (DynamicType::Char, Value::Char(value)) => to.serialize_char(*value),
            (DynamicType::Text, Value::Text(value)) => to.serialize_str(value),
            (DynamicType::Number(kind), Value::Signed(number)) => match kind {
                Primitive::I8 => to.serialize_i8(*number as i8),
                Primitive::I16 => to.serialize_i16(*number as i16),
                Primitive::I32 => to.serialize_i32(*number as i32),
                Primitive::I64 => to.serialize_i64(*number as i64),
                _ => to.serialize_i128(*number),
            },
            (DynamicType::Number(kind), Value::Unsigned(number)) => match kind {
                Primitive::U8 => to.serialize_u8(*number as u8),
                Primitive::U16 => to.serialize_u16(*number as u16),
                Primitive::U32 => to.serialize_u32(*number as u32),
                Primitive::U64 => to.serialize_u64(*number as u64),
                _ => to.serialize_u128(*number),
            },
            (DynamicType::Option(of), Value::Option(value)) => match value {
                Some(value) => to.serialize_some(&Typed(of, value)),
                None => to.serialize_none(),
            },
            (DynamicType::Sequence(of), Value::Parts(values)) => {
                to.collect_seq(values.iter().map(|value| Typed(of, value)))
            }
            (DynamicType::Map(of), Value::Map(entries)) => {
                to.collect_map(entries.iter().map(|(key, value)| (key, Typed(of, value))))
            }
            (DynamicType::Tuple(types), Value::Parts(values)) => {
                let len = types.len();
                parts!(to.serialize_tuple(len), serialize_element(), types, values)
            }
            (DynamicType::Struct(name, DynamicParts::None), Value::Unit) => {
                to.serialize_unit_struct(name)
            }
            (DynamicType::Struct(name, DynamicParts::Tuple(types)), Value::Parts(values)) => {
                match &values[..] {
                    [value] => to.serialize_newtype_struct(name, &Typed(&types[0], value)),
                    _ => {
                        let to = to.serialize_tuple_struct(name, types.len());
                        parts!(to, serialize_field(), types, values)
                    }
                }
            }
            (
                DynamicType::Struct(name, DynamicParts::Fields { fields, .. }),
                Value::Parts(values),
            ) => {
                let to = to.serialize_struct(name, fields.len());
                parts!(to, serialize_field(name), fields, values)
            }
            (DynamicType::Enum(name, variants), Value::Variant(at, value)) => {
                let (variant, index) = (&variants[*at], *at as u32);
                match (&variant.parts, &**value) {
                    (DynamicParts::Tuple(types), Value::Parts(values)) => match &values[..] {
                        [value] => {
                            let value = Typed(&types[0], value);
                            to.serialize_newtype_variant(name, index, variant.name, &value)
                        }
                        _ => {
                            let len = types.len();
                            let to = to.serialize_tuple_variant(name, index, variant.name, len);
                            parts!(to, serialize_field(), types, values)
                        }
                    },
                    (DynamicParts::Fields { fields, .. }, Value::Parts(values)) => {
                        let len = fields.len();
                        let to = to.serialize_struct_variant(name, index, variant.name, len);
                        parts!(to, serialize_field(name), fields, values)
                    }
                    _ => to.serialize_unit_variant(name, index, variant.name),
                }
            }
            (of, value) => panic!("{value:?} is not a value of {of:?}"),
        }
    }
}

/// Interns a list of names, because serde requires a `'static` slice.
fn names(names: impl Iterator<Item = &'static str>) -> &'static [&'static str] {
    static INTERNED: Mutex<BTreeSet<&'static [&'static str]>> = Mutex::new(BTreeSet::new());
    let names: Vec<_> = names.collect();
    let mut interned = INTERNED.lock().ignore_poison();
    if let Some(names) = interned.get(&names[..]) {
        return names;
    }
    let names = Vec::leak(names);
    interned.insert(names);
    names
}

fn field_names(fields: &[DynamicField]) -> &'static [&'static str] {
    names(
        fields
            .iter()
            .flat_map(|it| it.alias.into_iter().chain([it.name])),
    )
}

fn variant_names(variants: &[DynamicVariant]) -> &'static [&'static str] {
    names(
        variants
            .iter()
            .flat_map(|it| it.alias.into_iter().chain([it.name])),
    )
}

/// Deserializes a value of the type.
impl<'de> DeserializeSeed<'de> for &DynamicType {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        /// Deserializes an integer of the type `$kind`.
        macro_rules! number {
            ($kind:expr, $($name:ident $type:ident $value:ident),*) => {
                match $kind {
                    $(Primitive::$name => $type::deserialize(from).map(|it| Value::$value(it.into())),)*
                    other => panic!("{other:?} is not an integer type"),
                }
            };
        }
        match self {
            DynamicType::Unit => <()>::deserialize(from).map(|()| Value::Unit),
            DynamicType::Bool => bool::deserialize(from).map(Value::Bool),
            DynamicType::Char => char::deserialize(from).map(Value::Char),
            DynamicType::Text => String::deserialize(from).map(Value::Text),
            DynamicType::Number(kind) => number!(
                kind, I8 i8 Signed, I16 i16 Signed, I32 i32 Signed, I64 i64 Signed, I128 i128 Signed,
                U8 u8 Unsigned, U16 u16 Unsigned, U32 u32 Unsigned, U64 u64 Unsigned, U128 u128 Unsigned
            ),
            DynamicType::Option(_) => from.deserialize_option(self),
            DynamicType::Sequence(_) => from.deserialize_seq(self),
            DynamicType::Map(_) => from.deserialize_map(self),
            DynamicType::Tuple(types) => from.deserialize_tuple(types.len(), self),
            DynamicType::Struct(name, parts) => match parts {
                DynamicParts::None => from.deserialize_unit_struct(name, parts),
                DynamicParts::Tuple(types) => match types.len() {
                    1 => from.deserialize_newtype_struct(name, parts),
                    len => from.deserialize_tuple_struct(name, len, parts),
                },
                DynamicParts::Fields { fields, .. } => {
                    from.deserialize_struct(name, field_names(fields), parts)
                }
            },
            DynamicType::Enum(name, variants) => {
                from.deserialize_enum(name, variant_names(variants), self)
            }
        }
    }
}

fn read_parts<'de, A: SeqAccess<'de>>(
    types: &[DynamicType],
    mut from: A,
) -> Result<Value, A::Error> {
    let mut values = Vec::new();
    for of in types {
        let value = from.next_element_seed(of)?;
        values.push(value.ok_or_else(|| Error::invalid_length(values.len(), &"more parts"))?);
    }
    Ok(Value::Parts(values))
}

impl<'de> Visitor<'de> for &DynamicType {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        self.visit_none()
    }

    fn visit_none<E: Error>(self) -> Result<Value, E> {
        match self {
            DynamicType::Option(_) => Ok(Value::Option(None)),
            _ => Err(E::invalid_type(Unexpected::Unit, &self)),
        }
    }

    fn visit_some<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        match self {
            DynamicType::Option(of) => Ok(Value::Option(Some(Box::new(of.deserialize(from)?)))),
            _ => Err(Error::invalid_type(Unexpected::Option, &self)),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<Value, A::Error> {
        match self {
            DynamicType::Tuple(types) => read_parts(types, from),
            DynamicType::Sequence(of) => {
                let mut values = Vec::new();
                while let Some(value) = from.next_element_seed(&**of)? {
                    values.push(value);
                }
                Ok(Value::Parts(values))
            }
            _ => Err(Error::invalid_type(Unexpected::Seq, &self)),
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<Value, A::Error> {
        let DynamicType::Map(of) = self else {
            return Err(Error::invalid_type(Unexpected::Map, &self));
        };
        let mut entries = BTreeMap::new();
        while let Some(key) = from.next_key()? {
            entries.insert(key, from.next_value_seed(&**of)?);
        }
        Ok(Value::Map(entries))
    }

    fn visit_enum<A: EnumAccess<'de>>(self, from: A) -> Result<Value, A::Error> {
        let DynamicType::Enum(_, variants) = self else {
            return Err(Error::invalid_type(Unexpected::Enum, &self));
        };
        let (at, from) = from.variant_seed(Named::Variants(variants))?;
        let parts = &variants[at].parts;
        let value = match parts {
            DynamicParts::None => from.unit_variant().map(|()| Value::Unit),
            DynamicParts::Tuple(types) => match &types[..] {
                [of] => from
                    .newtype_variant_seed(of)
                    .map(|it| Value::Parts(vec![it])),
                _ => from.tuple_variant(types.len(), parts),
            },
            DynamicParts::Fields { fields, .. } => from.struct_variant(field_names(fields), parts),
        };
        Ok(Value::Variant(at, Box::new(value?)))
    }
}

impl<'de> Visitor<'de> for &DynamicParts {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        match self {
            DynamicParts::None => Ok(Value::Unit),
            _ => Err(E::invalid_type(Unexpected::Unit, &self)),
        }
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        match self {
            DynamicParts::Tuple(types) => {
                types[0].deserialize(from).map(|it| Value::Parts(vec![it]))
            }
            _ => Err(Error::invalid_type(Unexpected::NewtypeStruct, &self)),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<Value, A::Error> {
        let fields = match self {
            DynamicParts::None => return Err(Error::invalid_type(Unexpected::Seq, &self)),
            DynamicParts::Tuple(types) => return read_parts(types, from),
            DynamicParts::Fields { fields, .. } => fields,
        };
        let mut values = Vec::new();
        for field in fields {
            let value = match from.next_element_seed(&field.of)? {
                None if field.has_default => field.of.default(),
                value => value,
            };
            values.push(value.ok_or_else(|| Error::invalid_length(values.len(), &self))?);
        }
        Ok(Value::Parts(values))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<Value, A::Error> {
        let DynamicParts::Fields {
            fields,
            denies_unknown,
        } = self
        else {
            return Err(Error::invalid_type(Unexpected::Map, &self));
        };
        let mut values = vec![None; fields.len()];
        while let Some(at) = from.next_key_seed(Named::Fields(fields, *denies_unknown))? {
            match fields.get(at) {
                None => drop(from.next_value::<IgnoredAny>()?),
                Some(field) if values[at].is_some() => {
                    return Err(Error::duplicate_field(field.name));
                }
                Some(field) => values[at] = Some(from.next_value_seed(&field.of)?),
            }
        }
        let missing = |field: &DynamicField| match &field.of {
            of if field.has_default => of.default(),
            DynamicType::Option(_) => Some(Value::Option(None)),
            _ => None,
        };
        let values = values.into_iter().zip(fields).map(|(value, field)| {
            let value = value.or_else(|| missing(field));
            value.ok_or_else(|| Error::missing_field(field.name))
        });
        values.collect::<Result<_, _>>().map(Value::Parts)
    }
}

/// Deserializes a field or variant name to its index. Ignored fields have the index one past the
/// end.
enum Named<'a> {
    /// The fields, and whether unknown fields are rejected.
    Fields(&'a [DynamicField], bool),
    Variants(&'a [DynamicVariant]),
}

impl<'de> DeserializeSeed<'de> for Named<'_> {
    type Value = usize;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<usize, D::Error> {
        from.deserialize_identifier(self)
    }
}

impl Visitor<'_> for Named<'_> {
    type Value = usize;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a name")
    }

    fn visit_u64<E: Error>(self, at: u64) -> Result<usize, E> {
        let at = at as usize;
        let (len, others) = match self {
            Self::Fields(fields, denies_unknown) => {
                (fields.len(), (!denies_unknown).then_some(fields.len()))
            }
            Self::Variants(variants) => {
                (variants.len(), variants.iter().position(|it| it.is_other))
            }
        };
        let known = (at < len).then_some(at);
        let refused = || E::invalid_value(Unexpected::Unsigned(at as u64), &"a valid index");
        known.or(others).ok_or_else(refused)
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<usize, E> {
        let is_it = |it: &'static str, alias| it == name || alias == Some(name);
        match self {
            Self::Fields(fields, denies_unknown) => {
                let at = fields.iter().position(|it| is_it(it.name, it.alias));
                let others = (!denies_unknown).then_some(fields.len());
                let refused = || E::unknown_field(name, field_names(fields));
                at.or(others).ok_or_else(refused)
            }
            Self::Variants(variants) => {
                let at = variants.iter().position(|it| is_it(it.name, it.alias));
                let others = variants.iter().position(|it| it.is_other);
                let refused = || E::unknown_variant(name, variant_names(variants));
                at.or(others).ok_or_else(refused)
            }
        }
    }

    fn visit_bytes<E: Error>(self, name: &[u8]) -> Result<usize, E> {
        self.visit_str(&String::from_utf8_lossy(name))
    }
}
