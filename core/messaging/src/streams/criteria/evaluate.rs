//! Evaluates the comparisons of criteria by serializing the message into a probe.
//!
//! At each value, the probe tracks the comparisons that refer to that value or to a nested one.
//! Values that no comparison refers to are skipped.

use std::cmp::Ordering;
use std::fmt;

use serde::ser::{self, Serialize};

use super::{Comparison, STEPS_MAX, Step, Value, ValueKind};

/// The fields of a message, which [`Datum::visit_fields`](crate::datum::Datum::visit_fields)
/// provides to the criteria of consumers.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_messaging::streams::criteria as streams; }
/// use smalti::streams::Fields;
///
/// struct Packet { port: u16, payload: Vec<u8> }
///
/// // The body of `Datum::visit_fields`. Criteria can compare the port as `Criteria::field("")`.
/// fn visit_fields(packet: &Packet, fields: &mut Fields<'_>) {
///     fields.serialize(&packet.port);
/// }
/// ```
pub struct Fields<'a>(Probe<'a>);

impl Fields<'_> {
    /// Provides the fields of `value` under their serde names. Only the fields that some criteria
    /// refer to are serialized.
    pub fn serialize<T: Serialize + ?Sized>(&mut self, value: &T) {
        self.0.serialize(value);
    }

    /// Provides `bytes` as the field with the empty path.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.0.see(FieldValue::Bytes(bytes));
    }
}

impl fmt::Debug for Fields<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fields").finish_non_exhaustive()
    }
}

/// A function that receives the index of a step, its comparison, and a value at its path.
type OnValue<'a> = &'a mut dyn FnMut(usize, &Comparison, FieldValue<'_>);

/// Returns a bit mask of the comparisons in `steps` that hold for the fields that `message`
/// provides.
pub(super) fn satisfied(steps: &[Step], message: impl FnOnce(&mut Fields<'_>)) -> u64 {
    let mut found = 0;
    let mut compare = |n: usize, comparison: &Comparison, value: FieldValue<'_>| {
        found |= u64::from(holds(comparison, value)) << n;
    };
    visit(steps, &mut compare, message);
    found
}

/// Calls `found` with each value that a comparison in `steps` refers to.
pub(super) fn visit(steps: &[Step], found: OnValue<'_>, message: impl FnOnce(&mut Fields<'_>)) {
    let active = steps
        .iter()
        .enumerate()
        .take(STEPS_MAX)
        .filter(|(_, step)| matches!(step, Step::Compare { .. }))
        .fold(0, |active, (n, _)| active | 1 << n);
    message(&mut Fields(Probe {
        steps,
        active,
        depth: 0,
        found,
    }));
}

/// A serializer that is positioned at one value of a message.
pub(super) struct Probe<'a> {
    steps: &'a [Step],
    /// A bit mask of the comparisons whose paths end at this value or pass through it.
    active: u64,
    /// The length of the path to this value.
    depth: usize,
    found: OnValue<'a>,
}

/// A value of the message, in the form in which it is compared.
#[derive(Clone, Copy)]
pub(super) enum FieldValue<'a> {
    Bool(bool),
    Integer(i128),
    Float(f64),
    Text(&'a str),
    Bytes(&'a [u8]),
    /// A compound or unit value, which can only be tested for existence.
    Compound,
}

impl<'a> FieldValue<'a> {
    /// Returns the bytes of a string or byte string.
    pub(super) const fn as_bytes(self) -> Option<&'a [u8]> {
        match self {
            Self::Text(text) => Some(text.as_bytes()),
            Self::Bytes(bytes) => Some(bytes),
            Self::Bool(_) | Self::Integer(_) | Self::Float(_) | Self::Compound => None,
        }
    }
}

impl<'a> Probe<'a> {
    /// Visits `value`. Fields that fail to serialize satisfy no comparison, and the error is
    /// reported when the message is encoded.
    fn serialize<T: Serialize + ?Sized>(&mut self, value: &T) {
        let _ = value.serialize(self);
    }

    fn comparisons(
        &self,
    ) -> impl Iterator<Item = (usize, &'a [Box<str>], &'a Comparison)> + use<'a> {
        let active = self.active;
        self.steps.iter().enumerate().filter_map(move |(n, step)| {
            let Step::Compare { path, comparison } = step else {
                return None;
            };
            (n < STEPS_MAX && active >> n & 1 == 1).then_some((n, &path[..], comparison))
        })
    }

    /// Reports this value for the comparisons whose paths end at it.
    fn see(&mut self, value: FieldValue<'_>) {
        for (n, path, comparison) in self.comparisons() {
            if path.len() == self.depth {
                (self.found)(n, comparison, value);
            }
        }
    }

    /// Returns the comparisons whose next path segment satisfies `is_named`.
    fn below(&self, is_named: impl Fn(&str) -> bool) -> u64 {
        self.comparisons()
            .filter(|(_, path, _)| path.get(self.depth).is_some_and(|part| is_named(part)))
            .fold(0, |active, (n, ..)| active | 1 << n)
    }

    /// Visits a nested value, unless no comparison refers to it.
    fn enter<T: Serialize + ?Sized>(&mut self, active: u64, value: &T) {
        if active != 0 {
            let mut part = Probe {
                steps: self.steps,
                active,
                depth: self.depth + 1,
                found: self.found,
            };
            part.serialize(value);
        }
    }

    fn enter_named<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) {
        self.enter(self.below(|part| part == name), value);
    }

    fn enter_numbered<T: Serialize + ?Sized>(&mut self, number: usize, value: &T) {
        self.enter(self.below(|part| part.parse() == Ok(number)), value);
    }

    /// Compares the name of an enum variant, and returns the probe for its contents.
    fn variant(&mut self, name: &'static str) -> Probe<'_> {
        self.see(FieldValue::Text(name));
        let active = self.below(|part| part == name);
        let mut inside = Probe {
            steps: self.steps,
            active,
            depth: self.depth + 1,
            found: self.found,
        };
        inside.see(FieldValue::Compound);
        inside
    }
}

fn holds(comparison: &Comparison, actual: FieldValue<'_>) -> bool {
    match comparison {
        Comparison::Is(value) => compare(actual, value) == Some(Ordering::Equal),
        Comparison::Below(value) => compare(actual, value) == Some(Ordering::Less),
        Comparison::Above(value) => compare(actual, value) == Some(Ordering::Greater),
        Comparison::StartsWith(Value(prefix)) => match (actual, prefix) {
            (FieldValue::Text(text), ValueKind::Text(prefix)) => text.starts_with(&**prefix),
            (FieldValue::Bytes(bytes), ValueKind::Bytes(prefix)) => bytes.starts_with(prefix),
            (FieldValue::Bytes(bytes), ValueKind::Text(prefix)) => {
                bytes.starts_with(prefix.as_bytes())
            }
            _ => false,
        },
        Comparison::Exists => true,
    }
}

/// Compares two values. Returns `None` if they have different types or are unordered.
fn compare(actual: FieldValue<'_>, Value(value): &Value) -> Option<Ordering> {
    match (actual, value) {
        (FieldValue::Bool(actual), ValueKind::Bool(value)) => Some(actual.cmp(value)),
        (FieldValue::Integer(actual), ValueKind::Integer(value)) => Some(actual.cmp(value)),
        (FieldValue::Integer(actual), ValueKind::Float(value)) => {
            (actual as f64).partial_cmp(&f64::from_bits(*value))
        }
        (FieldValue::Float(actual), ValueKind::Integer(value)) => {
            actual.partial_cmp(&(*value as f64))
        }
        (FieldValue::Float(actual), ValueKind::Float(value)) => {
            actual.partial_cmp(&f64::from_bits(*value))
        }
        (FieldValue::Text(actual), ValueKind::Text(value)) => Some(actual.cmp(value)),
        (FieldValue::Bytes(actual), ValueKind::Bytes(value)) => Some(actual.cmp(value)),
        (FieldValue::Bytes(actual), ValueKind::Text(value)) => Some(actual.cmp(value.as_bytes())),
        _ => None,
    }
}

/// The message cannot be serialized.
#[derive(Debug)]
pub(super) struct Unserializable;

impl fmt::Display for Unserializable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the message cannot be serialized")
    }
}

impl std::error::Error for Unserializable {}

impl ser::Error for Unserializable {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self
    }
}

type ProbeResult = Result<(), Unserializable>;

macro_rules! see {
    ($($method:ident($type:ty) => $actual:ident as $as:ty;)*) => {
        $(fn $method(self, value: $type) -> ProbeResult {
            self.see(FieldValue::$actual(<$as>::from(value)));
            Ok(())
        })*
    };
}

impl<'p, 'a> ser::Serializer for &'p mut Probe<'a> {
    type Ok = ();
    type Error = Unserializable;
    type SerializeSeq = &'p mut Probe<'a>;
    type SerializeTuple = FieldSerializer<'p>;
    type SerializeTupleStruct = FieldSerializer<'p>;
    type SerializeTupleVariant = FieldSerializer<'p>;
    type SerializeMap = MapSerializer<'p>;
    type SerializeStruct = FieldSerializer<'p>;
    type SerializeStructVariant = FieldSerializer<'p>;

    see! {
        serialize_bool(bool) => Bool as bool;
        serialize_i8(i8) => Integer as i128;
        serialize_i16(i16) => Integer as i128;
        serialize_i32(i32) => Integer as i128;
        serialize_i64(i64) => Integer as i128;
        serialize_i128(i128) => Integer as i128;
        serialize_u8(u8) => Integer as i128;
        serialize_u16(u16) => Integer as i128;
        serialize_u32(u32) => Integer as i128;
        serialize_u64(u64) => Integer as i128;
        serialize_f32(f32) => Float as f64;
        serialize_f64(f64) => Float as f64;
    }

    fn serialize_u128(self, value: u128) -> ProbeResult {
        match i128::try_from(value) {
            Ok(value) => self.see(FieldValue::Integer(value)),
            Err(_) => self.see(FieldValue::Float(value as f64)),
        }
        Ok(())
    }

    fn serialize_char(self, value: char) -> ProbeResult {
        self.see(FieldValue::Text(value.encode_utf8(&mut [0; 4])));
        Ok(())
    }

    fn serialize_str(self, value: &str) -> ProbeResult {
        self.see(FieldValue::Text(value));
        Ok(())
    }

    fn serialize_bytes(self, value: &[u8]) -> ProbeResult {
        self.see(FieldValue::Bytes(value));
        Ok(())
    }

    fn serialize_none(self) -> ProbeResult {
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> ProbeResult {
        value.serialize(self)
    }

    fn serialize_unit(self) -> ProbeResult {
        self.see(FieldValue::Compound);
        Ok(())
    }

    fn serialize_unit_struct(self, _: &'static str) -> ProbeResult {
        self.see(FieldValue::Compound);
        Ok(())
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, variant: &'static str) -> ProbeResult {
        self.variant(variant);
        Ok(())
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> ProbeResult {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> ProbeResult {
        let mut inside = self.variant(variant);
        if inside.active != 0 {
            inside.serialize(value);
        }
        Ok(())
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self::SerializeSeq, Unserializable> {
        Ok(self)
    }

    fn serialize_tuple(self, _: usize) -> Result<FieldSerializer<'p>, Unserializable> {
        self.see(FieldValue::Compound);
        Ok(FieldSerializer::of(self))
    }

    fn serialize_tuple_struct(
        self,
        _: &'static str,
        _: usize,
    ) -> Result<FieldSerializer<'p>, Unserializable> {
        self.see(FieldValue::Compound);
        Ok(FieldSerializer::of(self))
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<FieldSerializer<'p>, Unserializable> {
        Ok(FieldSerializer {
            parent: self.variant(variant),
            next: 0,
        })
    }

    fn serialize_map(self, _: Option<usize>) -> Result<MapSerializer<'p>, Unserializable> {
        self.see(FieldValue::Compound);
        Ok(MapSerializer {
            parent: FieldSerializer::of(self).parent,
            active: 0,
        })
    }

    fn serialize_struct(
        self,
        _: &'static str,
        _: usize,
    ) -> Result<FieldSerializer<'p>, Unserializable> {
        self.see(FieldValue::Compound);
        Ok(FieldSerializer::of(self))
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<FieldSerializer<'p>, Unserializable> {
        Ok(FieldSerializer {
            parent: self.variant(variant),
            next: 0,
        })
    }

    fn collect_str<T: fmt::Display + ?Sized>(self, value: &T) -> ProbeResult {
        self.see(FieldValue::Text(&value.to_string()));
        Ok(())
    }

    fn is_human_readable(&self) -> bool {
        // This must match the value codec, so that types serialize exactly as they are sent.
        true
    }
}

/// A comparison holds for a list if it holds for any element.
impl ser::SerializeSeq for &mut Probe<'_> {
    type Ok = ();
    type Error = Unserializable;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> ProbeResult {
        value.serialize(&mut **self)
    }

    fn end(self) -> ProbeResult {
        Ok(())
    }
}

/// The serializer for the fields of a struct or tuple.
pub(super) struct FieldSerializer<'a> {
    parent: Probe<'a>,
    next: usize,
}

impl<'p> FieldSerializer<'p> {
    fn of(probe: &'p mut Probe<'_>) -> Self {
        let parent = Probe {
            steps: probe.steps,
            active: probe.active,
            depth: probe.depth,
            found: probe.found,
        };
        Self { parent, next: 0 }
    }

    fn part<T: Serialize + ?Sized>(&mut self, value: &T) {
        self.parent.enter_numbered(self.next, value);
        self.next += 1;
    }
}

macro_rules! numbered_parts {
    ($($trait:ident::$method:ident)*) => {
        $(impl ser::$trait for FieldSerializer<'_> {
            type Ok = ();
            type Error = Unserializable;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> ProbeResult {
                self.part(value);
                Ok(())
            }

            fn end(self) -> ProbeResult {
                Ok(())
            }
        })*
    };
}

numbered_parts!(
    SerializeTuple::serialize_element
    SerializeTupleStruct::serialize_field
    SerializeTupleVariant::serialize_field
);

macro_rules! named_parts {
    ($($trait:ident)*) => {
        $(impl ser::$trait for FieldSerializer<'_> {
            type Ok = ();
            type Error = Unserializable;

            fn serialize_field<T: Serialize + ?Sized>(&mut self, key: &'static str, value: &T) -> ProbeResult {
                self.parent.enter_named(key, value);
                Ok(())
            }

            fn end(self) -> ProbeResult {
                Ok(())
            }
        })*
    };
}

named_parts!(SerializeStruct SerializeStructVariant);

/// The serializer for the entries of a map.
pub(super) struct MapSerializer<'a> {
    parent: Probe<'a>,
    /// The comparisons whose paths continue with the most recent key.
    active: u64,
}

impl ser::SerializeMap for MapSerializer<'_> {
    type Ok = ();
    type Error = Unserializable;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> ProbeResult {
        // Compare the key with the next segment of each active path, as a string and as a number.
        let depth = self.parent.depth;
        let named = |part: &str| {
            let number = part.parse::<i128>().ok();
            let values = [
                Some(ValueKind::Text(part.into())),
                number.map(ValueKind::Integer),
            ];
            values.into_iter().flatten().any(|kind| {
                let steps = [Step::Compare {
                    path: Vec::new(),
                    comparison: Comparison::Is(Value(kind)),
                }];
                satisfied(&steps, |probe| probe.serialize(key)) != 0
            })
        };
        self.active = self
            .parent
            .comparisons()
            .filter(|(_, path, _)| path.get(depth).is_some_and(|part| named(part)))
            .fold(0, |active, (n, ..)| active | 1 << n);
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> ProbeResult {
        let active = self.active;
        self.parent.enter(active, value);
        Ok(())
    }

    fn end(self) -> ProbeResult {
        Ok(())
    }
}
