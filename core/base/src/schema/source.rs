//! Bytes that a type has written, and what its schema says of the next ones.

use serde::Deserialize;

use super::content::Content;
use super::difference::Trouble;
use super::shape::{Name, Primitive, Schema, Shape};
use crate::wire::DecodeError;

/// Each byte pays for so many steps from a shape into one inside. A byte in a struct takes two or three.
pub(super) const STEPS_PER_BYTE: usize = 64;
/// So many steps are there beyond that, for what takes no bytes.
const FREE_STEPS: usize = 1 << 18;

/// The bytes that are not read yet, and what is known of them.
pub(super) struct Source<'de, 's> {
    pub(super) rest: &'de [u8],
    pub(super) schema: &'s Schema,
    /// So many steps may be taken yet: a short schema may stand for types without end that take no bytes.
    pub(super) steps: usize,
    /// Whether types are compared by an example, and not a value read: what depends on the value is an error then.
    pub(super) compares_types: bool,
}

/// The variant that a value has.
#[derive(Clone, Copy)]
pub(super) struct Variant<'s> {
    pub(super) name: &'s Name,
    /// What it holds; `None` where it is alone.
    pub(super) content: Option<&'s Shape>,
}

impl<'s> Variant<'s> {
    pub(super) fn new((name, shape): &'s (Name, Shape)) -> Self {
        let content = match shape {
            Shape::Primitive(Primitive::Unit) => None,
            Shape::Newtype(inner) => Some(&**inner),
            shape => Some(shape),
        };
        Self { name, content }
    }
}

/// A number without a fraction.
pub(super) enum Whole {
    Negative(i128),
    Natural(u128),
}

impl From<i128> for Whole {
    fn from(number: i128) -> Self {
        u128::try_from(number).map_or(Self::Negative(number), Self::Natural)
    }
}

impl<'de, 's> Source<'de, 's> {
    pub(super) const fn new(bytes: &'de [u8], schema: &'s Schema) -> Self {
        Self {
            rest: bytes,
            schema,
            steps: (bytes.len().saturating_mul(STEPS_PER_BYTE)).saturating_add(FREE_STEPS),
            compares_types: false,
        }
    }

    pub(super) fn end(&self) -> Result<(), Trouble> {
        match self.rest.len() {
            0 => Ok(()),
            len => Err(Trouble::malformed(DecodeError::TrailingBytes(len))),
        }
    }

    /// The next bytes as a value that has nothing inside.
    pub(super) fn take<T: Deserialize<'de>>(&mut self) -> Result<T, Trouble> {
        let (value, rest) = postcard::take_from_bytes(self.rest)
            .map_err(|error| Trouble::malformed(DecodeError::Malformed(error)))?;
        self.rest = rest;
        Ok(value)
    }

    pub(super) fn spend(&mut self, steps: usize) -> Result<(), Trouble> {
        let left = self.steps.checked_sub(steps);
        self.steps = left.ok_or_else(|| Trouble::malformed(DecodeError::Unbounded))?;
        Ok(())
    }

    /// What is in a place of this shape, and how deep the places inside are.
    #[inline]
    pub(super) fn open(
        &mut self,
        shape: &'s Shape,
        depth: u32,
    ) -> Result<(Content<'s>, u32), Trouble> {
        let (content, inside) = self.schema.content(shape, depth)?;
        self.spend((inside - depth) as usize)?;
        Ok((content, inside))
    }

    /// The next number, where the place holds one without a fraction.
    pub(super) fn whole_number(&mut self, primitive: Primitive) -> Result<Option<Whole>, Trouble> {
        Ok(Some(match primitive {
            Primitive::U8 => Whole::Natural(self.take::<u8>()?.into()),
            Primitive::U16 => Whole::Natural(self.take::<u16>()?.into()),
            Primitive::U32 => Whole::Natural(self.take::<u32>()?.into()),
            Primitive::U64 => Whole::Natural(self.take::<u64>()?.into()),
            Primitive::U128 => Whole::Natural(self.take()?),
            Primitive::I8 => i128::from(self.take::<i8>()?).into(),
            Primitive::I16 => i128::from(self.take::<i16>()?).into(),
            Primitive::I32 => i128::from(self.take::<i32>()?).into(),
            Primitive::I64 => i128::from(self.take::<i64>()?).into(),
            Primitive::I128 => self.take::<i128>()?.into(),
            _ => return Ok(None),
        }))
    }

    /// The variant that is next.
    pub(super) fn variant(
        &mut self,
        variants: &'s [(Name, Shape)],
    ) -> Result<Variant<'s>, Trouble> {
        let index: u32 = self.take()?;
        variants
            .get(index as usize)
            .map(Variant::new)
            .ok_or_else(|| {
                Trouble::malformed(DecodeError::Malformed(postcard::Error::SerdeDeCustom))
            })
    }

    pub(super) fn pass_primitive(&mut self, primitive: Primitive) -> Result<(), Trouble> {
        match primitive {
            Primitive::Bool => self.take::<bool>().map(drop),
            Primitive::F32 => self.take::<f32>().map(drop),
            Primitive::F64 => self.take::<f64>().map(drop),
            Primitive::Char => self.take::<char>().map(drop),
            Primitive::Text => self.take::<&str>().map(drop),
            Primitive::Bytes => self.take::<&[u8]>().map(drop),
            Primitive::Unit => Ok(()),
            whole => match self.whole_number(whole)? {
                Some(_) => Ok(()),
                None => Err(Trouble::unknown()),
            },
        }
    }
}
