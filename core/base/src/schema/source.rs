//! A cursor over encoded bytes and their schema.

use serde::Deserialize;

use super::content::Content;
use super::difference::ResolveError;
use super::shape::{Name, Primitive, Schema, Shape};
use crate::wire::DecodeError;

/// The number of traversal steps that each input byte adds to the budget. A byte in a struct
/// requires two or three steps.
pub(super) const STEPS_PER_BYTE: usize = 64;
/// The additional step budget for zero-length values.
const FREE_STEPS: usize = 1 << 18;

/// The unread input and its schema.
pub(super) struct Source<'de, 's> {
    pub(super) rest: &'de [u8],
    pub(super) schema: &'s Schema,
    /// The remaining step budget. A short schema can describe an unbounded number of zero-length
    /// values.
    pub(super) steps: usize,
    /// Whether the input is an example in a compatibility check. If so, a conversion that depends
    /// on the individual value is an error.
    pub(super) compares_types: bool,
}

/// The variant of a decoded enum.
#[derive(Clone, Copy)]
pub(super) struct Variant<'s> {
    pub(super) name: &'s Name,
    /// The shape of the content, or `None` for a unit variant.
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

/// An integer of any width.
pub(super) enum Integer {
    Negative(i128),
    NonNegative(u128),
}

impl From<i128> for Integer {
    fn from(number: i128) -> Self {
        u128::try_from(number).map_or(Self::Negative(number), Self::NonNegative)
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

    pub(super) fn end(&self) -> Result<(), ResolveError> {
        match self.rest.len() {
            0 => Ok(()),
            len => Err(ResolveError::malformed(DecodeError::TrailingBytes(len))),
        }
    }

    /// Decodes the next primitive value.
    pub(super) fn take<T: Deserialize<'de>>(&mut self) -> Result<T, ResolveError> {
        let (value, rest) = postcard::take_from_bytes(self.rest)
            .map_err(|error| ResolveError::malformed(DecodeError::Malformed(error)))?;
        self.rest = rest;
        Ok(value)
    }

    pub(super) fn spend(&mut self, steps: usize) -> Result<(), ResolveError> {
        let left = self.steps.checked_sub(steps);
        self.steps = left.ok_or_else(|| ResolveError::malformed(DecodeError::Unbounded))?;
        Ok(())
    }

    /// Returns the content of `shape` and the depth of its children, and charges the step budget.
    #[inline]
    pub(super) fn open(
        &mut self,
        shape: &'s Shape,
        depth: u32,
    ) -> Result<(Content<'s>, u32), ResolveError> {
        let (content, inside) = self.schema.content(shape, depth)?;
        self.spend((inside - depth) as usize)?;
        Ok((content, inside))
    }

    /// Decodes the next integer. Returns `None` if `primitive` is not an integer type.
    pub(super) fn integer(
        &mut self,
        primitive: Primitive,
    ) -> Result<Option<Integer>, ResolveError> {
        Ok(Some(match primitive {
            Primitive::U8 => Integer::NonNegative(self.take::<u8>()?.into()),
            Primitive::U16 => Integer::NonNegative(self.take::<u16>()?.into()),
            Primitive::U32 => Integer::NonNegative(self.take::<u32>()?.into()),
            Primitive::U64 => Integer::NonNegative(self.take::<u64>()?.into()),
            Primitive::U128 => Integer::NonNegative(self.take()?),
            Primitive::I8 => i128::from(self.take::<i8>()?).into(),
            Primitive::I16 => i128::from(self.take::<i16>()?).into(),
            Primitive::I32 => i128::from(self.take::<i32>()?).into(),
            Primitive::I64 => i128::from(self.take::<i64>()?).into(),
            Primitive::I128 => self.take::<i128>()?.into(),
            _ => return Ok(None),
        }))
    }

    /// Decodes the next variant index.
    pub(super) fn variant(
        &mut self,
        variants: &'s [(Name, Shape)],
    ) -> Result<Variant<'s>, ResolveError> {
        let index: u32 = self.take()?;
        variants
            .get(index as usize)
            .map(Variant::new)
            .ok_or_else(|| {
                ResolveError::malformed(DecodeError::Malformed(postcard::Error::SerdeDeCustom))
            })
    }

    pub(super) fn skip_primitive(&mut self, primitive: Primitive) -> Result<(), ResolveError> {
        match primitive {
            Primitive::Bool => self.take::<bool>().map(drop),
            Primitive::F32 => self.take::<f32>().map(drop),
            Primitive::F64 => self.take::<f64>().map(drop),
            Primitive::Char => self.take::<char>().map(drop),
            Primitive::Text => self.take::<&str>().map(drop),
            Primitive::Bytes => self.take::<&[u8]>().map(drop),
            Primitive::Unit => Ok(()),
            integer => match self.integer(integer)? {
                Some(_) => Ok(()),
                None => Err(ResolveError::unknown()),
            },
        }
    }
}
