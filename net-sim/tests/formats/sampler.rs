//! Generates and describes the postcard encodings of any type, by acting as its deserializer.
//!
//! Postcard encodes neither names nor types, so bytes that still decode may have changed their
//! meaning. A description therefore lists each field and variant by name, with its value.

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Write;

use serde::de::value::{Error, U32Deserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, EnumAccess, Error as _, Expected, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};
use serde::{Deserialize, Deserializer, Serialize};
use smalti_base::wire;

/// The length from which a description shows only the first element of an array.
const ARRAY_LEN_MIN: usize = 8;

/// The maximum number of default elements that precede the generated element of a list.
const PADDING_MAX: usize = 2;

/// A byte string that is also a valid range of peer ids.
const BYTES: &[u8] = &[2, 0x51];

/// A variant of an enum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Variant {
    type_name: &'static str,
    names: &'static [&'static str],
    index: usize,
}

impl Variant {
    /// Returns all variants of the same enum.
    pub(crate) fn siblings(self) -> impl Iterator<Item = Self> {
        (0..self.names.len()).map(move |index| Self { index, ..self })
    }

    pub(crate) fn name(self) -> String {
        format!("{}::{}", self.type_name, self.names[self.index])
    }
}

/// Returns encodings of `T` that together contain every variant of every enum in `T`.
pub(crate) fn generate<T: Serialize + DeserializeOwned>() -> Vec<Vec<u8>> {
    let mut samples = Vec::new();
    let mut seen = BTreeSet::new();
    let mut pending = VecDeque::from([Vec::new()]);
    while let Some(choices) = pending.pop_front() {
        // The operators of criteria are valid only after their operands.
        let generated = (0..=PADDING_MAX).find_map(|padding| {
            let mut sampler = Sampler {
                choices: &choices,
                padding,
                ..Sampler::default()
            };
            Some((T::deserialize(&mut sampler).ok()?, sampler.variants))
        });
        let name = std::any::type_name::<T>();
        let (value, variants) =
            generated.unwrap_or_else(|| panic!("{name} rejects the variants {choices:?}"));
        samples.push(wire::encode(&value).expect("a decoded value can be encoded"));
        seen.extend(variants.iter().copied());
        for (position, variant) in variants.iter().enumerate() {
            for sibling in variant.siblings().filter(|sibling| seen.insert(*sibling)) {
                let path = variants[..position].iter().chain([&sibling]);
                pending.push_back(path.map(|variant| variant.index).collect());
            }
        }
    }
    samples
}

/// Decodes `bytes` as a `T`, and returns the description of the value and the variants in it.
pub(crate) fn describe<T: DeserializeOwned>(bytes: &[u8]) -> Result<(String, Vec<Variant>), Error> {
    let mut sampler = Sampler {
        encoded: Some(bytes),
        ..Sampler::default()
    };
    T::deserialize(&mut sampler)?;
    Ok((sampler.text, sampler.variants))
}

/// The fields of a type that can hold arbitrary contents, each as `Type.field` or `Type::Variant`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct OpenFields {
    /// The strings that are neither a `Name` nor a `DisplayText`.
    pub(crate) strings: BTreeSet<String>,
    pub(crate) byte_strings: BTreeSet<String>,
}

/// Adds the open fields of all variants of the format `name` to `fields`.
pub(crate) fn find_open_fields<T: Serialize + DeserializeOwned>(
    name: &str,
    fields: &mut OpenFields,
) {
    for bytes in generate::<T>() {
        let mut sampler = Sampler {
            encoded: Some(&bytes),
            owner: name.to_owned(),
            ..Sampler::default()
        };
        T::deserialize(&mut sampler).expect("a sample can be decoded");
        fields.strings.append(&mut sampler.open.strings);
        fields.byte_strings.append(&mut sampler.open.byte_strings);
    }
}

/// Returns the types of the lists, sets and maps in `T` that accept any number of elements.
pub(crate) fn unbounded_lists<T: Serialize + DeserializeOwned>() -> BTreeSet<&'static str> {
    let lists = |bytes: &Vec<u8>| {
        let mut sampler = Sampler {
            encoded: Some(bytes),
            ..Sampler::default()
        };
        T::deserialize(&mut sampler).expect("a sample can be decoded");
        sampler.unbounded_lists
    };
    generate::<T>().iter().flat_map(lists).collect()
}

#[derive(Default)]
struct Sampler<'de> {
    /// The remaining input, or `None` if the values are generated.
    encoded: Option<&'de [u8]>,
    /// The index of each variant to generate, in order. Later enums get their first variant.
    choices: &'de [usize],
    padding: usize,
    is_padding: bool,
    /// The latest generated number. Neighbouring fields get different values.
    counter: u8,
    text: String,
    variants: Vec<Variant>,
    /// The innermost struct or variant, and the field of it that is being read.
    owner: String,
    field: Option<&'static str>,
    /// Whether the next string is the contents of a `Name` or a `DisplayText`.
    is_safe_string: bool,
    open: OpenFields,
    unbounded_lists: Vec<&'static str>,
}

impl<'de> Sampler<'de> {
    /// Reads the contents of the struct or variant `owner`.
    fn within<V>(&mut self, owner: String, read: impl FnOnce(&mut Self) -> V) -> V {
        let outer_owner = std::mem::replace(&mut self.owner, owner);
        let outer_field = self.field.take();
        let value = read(self);
        self.owner = outer_owner;
        self.field = outer_field;
        value
    }

    fn location(&self) -> String {
        match self.field {
            Some(field) => format!("{}.{field}", self.owner),
            None => self.owner.clone(),
        }
    }

    /// Returns the next value of the input, or `generated` if there is no input.
    fn next<T: Deserialize<'de>>(&mut self, generated: T) -> Result<T, Error> {
        match &mut self.encoded {
            Some(bytes) => wire::take(bytes).map_err(Error::custom),
            None => Ok(generated),
        }
    }

    /// Returns the next value like [`next`](Self::next), and adds it to the description.
    fn scalar<T>(&mut self, generated: T, suffix: &str) -> Result<T, Error>
    where
        T: Deserialize<'de> + std::fmt::Debug,
    {
        let value = self.next(generated)?;
        write!(self.text, "{value:?}{suffix}").map_err(Error::custom)?;
        Ok(value)
    }

    /// Records a list if its `visitor` has no limit.
    fn check_bound<V: Visitor<'de>>(&mut self, visitor: &V) {
        let expected: &dyn Expected = visitor;
        if !expected
            .to_string()
            .starts_with(wire::bounded_list::EXPECTING)
        {
            self.unbounded_lists.push(std::any::type_name::<V::Value>());
        }
    }

    fn advance(&mut self) {
        self.counter = self.counter % 100 + 1;
    }

    fn elements<V>(
        &mut self,
        shape: Shape,
        len: usize,
        visit: impl FnOnce(Elements<'_, 'de>) -> Result<V, Error>,
    ) -> Result<V, Error> {
        let (open, close) = match shape {
            Shape::Struct(_) => ('{', '}'),
            Shape::Tuple => ('(', ')'),
            Shape::List => ('[', ']'),
        };
        self.text.push(open);
        let value = visit(Elements {
            sampler: self,
            shape,
            len,
            index: 0,
        })?;
        self.text.push(close);
        Ok(value)
    }
}

macro_rules! numbers {
    ($($deserialize:ident $visit:ident $type:ty),*) => {$(
        fn $deserialize<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.advance();
            visitor.$visit(self.scalar(self.counter as $type, stringify!($type))?)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Sampler<'de> {
    type Error = Error;

    numbers!(
        deserialize_u16 visit_u16 u16, deserialize_u32 visit_u32 u32, deserialize_u64 visit_u64 u64,
        deserialize_i32 visit_i32 i32, deserialize_i64 visit_i64 i64,
        deserialize_u128 visit_u128 u128, deserialize_i128 visit_i128 i128
    );

    serde::forward_to_deserialize_any!(i8 i16 f32 f64 char identifier ignored_any);

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        let name = std::any::type_name::<V::Value>();
        panic!("the sampler does not support {name}; add its method to the deserializer")
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_u8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        // All bytes of an id are equal, which keeps the fixtures legible.
        visitor.visit_u8(self.scalar(self.counter, "u8")?)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.advance();
        visitor.visit_bool(self.scalar(self.counter.is_multiple_of(2), "")?)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if !std::mem::take(&mut self.is_safe_string) {
            self.open.strings.insert(self.location());
        }
        visitor.visit_borrowed_str(self.scalar("text", "")?)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.open.byte_strings.insert(self.location());
        visitor.visit_borrowed_bytes(self.scalar(BYTES, "")?)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.next(true)? {
            self.text.push('?');
            return visitor.visit_some(self);
        }
        self.text.push_str("None");
        visitor.visit_none()
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.is_safe_string = ["Name", "DisplayText"].contains(&name);
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.check_bound(&visitor);
        let len = self.next(1 + self.padding)?;
        self.elements(Shape::List, len, |elements| visitor.visit_seq(elements))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.check_bound(&visitor);
        let len = self.next(1)?;
        self.elements(Shape::List, len, |elements| visitor.visit_map(elements))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.advance();
        self.elements(Shape::Tuple, len, |elements| visitor.visit_seq(elements))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.within(name.to_owned(), |it| it.struct_variant(fields, visitor))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        enum_name: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let choice = self.choices.get(self.variants.len()).copied();
        let index = self.next(choice.filter(|_| !self.is_padding).unwrap_or(0))?;
        let name = names.get(index).ok_or(Error::custom("unknown variant"))?;
        self.text.push_str(name);
        if !self.is_padding {
            self.variants.push(Variant {
                type_name: std::any::type_name::<V::Value>(),
                names,
                index,
            });
        }
        let owner = format!("{enum_name}::{name}");
        self.within(owner, |it| visitor.visit_enum(Chosen(it, index as u32)))
    }
}

/// An enum whose variant has been read.
struct Chosen<'a, 'de>(&'a mut Sampler<'de>, u32);

impl<'a, 'de> EnumAccess<'de> for Chosen<'a, 'de> {
    type Error = Error;
    type Variant = &'a mut Sampler<'de>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self::Variant), Error> {
        Ok((
            seed.deserialize(U32Deserializer::<Error>::new(self.1))?,
            self.0,
        ))
    }
}

impl<'de> VariantAccess<'de> for &mut Sampler<'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        self.elements(Shape::Tuple, 1, |mut elements| elements.element(seed))
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let shape = Shape::Struct(fields);
        self.elements(shape, fields.len(), |elements| visitor.visit_seq(elements))
    }
}

#[derive(Clone, Copy)]
enum Shape {
    Struct(&'static [&'static str]),
    Tuple,
    List,
}

/// The fields of a struct or a tuple, or the elements of a list or a map.
struct Elements<'a, 'de> {
    sampler: &'a mut Sampler<'de>,
    shape: Shape,
    len: usize,
    index: usize,
}

impl<'de> Elements<'_, 'de> {
    fn element<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        let sampler = &mut *self.sampler;
        let start = sampler.text.len();
        let was_padding = sampler.is_padding;
        if self.index > 0 {
            sampler.text.push(' ');
        }
        match self.shape {
            Shape::Struct(fields) => {
                sampler.field = Some(fields[self.index]);
                sampler.text.extend([fields[self.index], ":"]);
            }
            Shape::List => sampler.is_padding |= sampler.padding > self.index,
            Shape::Tuple => {}
        }
        let value = seed.deserialize(&mut *sampler)?;
        sampler.is_padding = was_padding;
        if matches!(self.shape, Shape::Tuple) && self.len >= ARRAY_LEN_MIN && self.index > 0 {
            sampler.text.truncate(start);
            if self.index + 1 == self.len {
                write!(sampler.text, ";{}", self.len).map_err(Error::custom)?;
            }
        }
        self.index += 1;
        Ok(value)
    }
}

impl<'de> SeqAccess<'de> for Elements<'_, 'de> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        let has_next = self.index < self.len;
        has_next.then(|| self.element(seed)).transpose()
    }
}

impl<'de> MapAccess<'de> for Elements<'_, 'de> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.sampler.text.push('=');
        seed.deserialize(&mut *self.sampler)
    }
}
