//! Detects application values that the wire format cannot represent.
//!
//! The format contains no field names. If a value skips a field, the decoder would therefore read
//! that field from the bytes of the next one. serde reports each skipped field, but postcard
//! ignores the report. This module wraps the serializer to turn the report into an error, at no
//! cost for valid values.

use std::cell::Cell;

use serde::ser::{
    Error as _, Serialize, SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant,
    SerializeTuple, SerializeTupleStruct, SerializeTupleVariant, Serializer,
};

use crate::wire::EncodeError;

/// The cause of an encoding failure, if it is more precise than the codec's error.
pub(super) type FailureReason = Cell<Option<UnsupportedFeature>>;

/// A serde feature that the format cannot represent.
#[derive(Clone, Copy)]
pub(super) enum UnsupportedFeature {
    FieldLeftOut {
        of: &'static str,
        field: &'static str,
    },
    UnknownLength,
}

impl From<UnsupportedFeature> for EncodeError {
    fn from(feature: UnsupportedFeature) -> Self {
        match feature {
            UnsupportedFeature::FieldLeftOut { of, field } => Self::SkippedField {
                type_name: of,
                field,
            },
            UnsupportedFeature::UnknownLength => Self::UnknownLength,
        }
    }
}

/// A value that is serialized with these checks.
pub(super) struct Checked<'a, T: ?Sized> {
    pub(super) value: &'a T,
    pub(super) reason: &'a FailureReason,
}

impl<T: Serialize + ?Sized> Serialize for Checked<'_, T> {
    #[inline(always)]
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.value.serialize(CheckedSerializer {
            inner: serializer,
            reason: self.reason,
        })
    }
}

/// A serializer wrapper that performs the checks.
struct CheckedSerializer<'a, S> {
    inner: S,
    reason: &'a FailureReason,
}

/// The wrapper for the serializer of a compound value.
struct CheckedCompound<'a, S> {
    inner: S,
    reason: &'a FailureReason,
    /// The name of the struct or variant.
    name: &'static str,
}

impl<'a, S: Serializer> CheckedSerializer<'a, S> {
    #[inline(always)]
    const fn wrap<'v, T: ?Sized>(&self, value: &'v T) -> Checked<'v, T>
    where
        'a: 'v,
    {
        Checked {
            value,
            reason: self.reason,
        }
    }
}

/// Forwards the methods for primitive values.
macro_rules! plain {
    ($($method:ident($type:ty))*) => {$(
        #[inline(always)]
        fn $method(self, value: $type) -> Result<S::Ok, S::Error> {
            self.inner.$method(value)
        }
    )*};
}

/// Forwards the methods that start a compound value.
macro_rules! parts {
    ($($method:ident($($argument:ident: $type:ty),*) -> $parts:ident, $name:expr;)*) => {$(
        #[inline(always)]
        fn $method(self, $($argument: $type),*) -> Result<Self::$parts, S::Error> {
            let inner = self.inner.$method($($argument),*)?;
            Ok(CheckedCompound { inner, reason: self.reason, name: $name })
        }
    )*};
}

impl<'a, S: Serializer> Serializer for CheckedSerializer<'a, S> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeSeq = CheckedCompound<'a, S::SerializeSeq>;
    type SerializeTuple = CheckedCompound<'a, S::SerializeTuple>;
    type SerializeTupleStruct = CheckedCompound<'a, S::SerializeTupleStruct>;
    type SerializeTupleVariant = CheckedCompound<'a, S::SerializeTupleVariant>;
    type SerializeMap = CheckedCompound<'a, S::SerializeMap>;
    type SerializeStruct = CheckedCompound<'a, S::SerializeStruct>;
    type SerializeStructVariant = CheckedCompound<'a, S::SerializeStructVariant>;

    plain! {
        serialize_bool(bool) serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128) serialize_f32(f32)
        serialize_f64(f64) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8]) serialize_unit_struct(&'static str)
    }

    parts! {
        serialize_tuple(len: usize) -> SerializeTuple, "";
        serialize_tuple_struct(name: &'static str, len: usize) -> SerializeTupleStruct, name;
        serialize_tuple_variant(of: &'static str, index: u32, name: &'static str, len: usize) -> SerializeTupleVariant, name;
        serialize_struct(name: &'static str, len: usize) -> SerializeStruct, name;
        serialize_struct_variant(of: &'static str, index: u32, name: &'static str, len: usize) -> SerializeStructVariant, name;
    }

    #[inline(always)]
    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }

    #[inline(always)]
    fn serialize_none(self) -> Result<S::Ok, S::Error> {
        self.inner.serialize_none()
    }

    #[inline(always)]
    fn serialize_unit(self) -> Result<S::Ok, S::Error> {
        self.inner.serialize_unit()
    }

    #[inline(always)]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        let value = self.wrap(value);
        self.inner.serialize_some(&value)
    }

    #[inline(always)]
    fn serialize_unit_variant(
        self,
        of: &'static str,
        index: u32,
        name: &'static str,
    ) -> Result<S::Ok, S::Error> {
        self.inner.serialize_unit_variant(of, index, name)
    }

    #[inline(always)]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        let value = self.wrap(value);
        self.inner.serialize_newtype_struct(name, &value)
    }

    #[inline(always)]
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        of: &'static str,
        index: u32,
        name: &'static str,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        let value = self.wrap(value);
        self.inner
            .serialize_newtype_variant(of, index, name, &value)
    }

    #[inline(always)]
    fn serialize_seq(self, len: Option<usize>) -> Result<Self::SerializeSeq, S::Error> {
        self.require_len(len)?;
        let inner = self.inner.serialize_seq(len)?;
        Ok(CheckedCompound {
            inner,
            reason: self.reason,
            name: "",
        })
    }

    #[inline(always)]
    fn serialize_map(self, len: Option<usize>) -> Result<Self::SerializeMap, S::Error> {
        self.require_len(len)?;
        let inner = self.inner.serialize_map(len)?;
        Ok(CheckedCompound {
            inner,
            reason: self.reason,
            name: "",
        })
    }

    #[inline(always)]
    fn collect_str<T: std::fmt::Display + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.inner.collect_str(value)
    }
}

impl<S: Serializer> CheckedSerializer<'_, S> {
    #[inline(always)]
    fn require_len(&self, len: Option<usize>) -> Result<(), S::Error> {
        match len {
            Some(_) => Ok(()),
            None => {
                self.reason.set(Some(UnsupportedFeature::UnknownLength));
                Err(S::Error::custom("the length is unknown"))
            }
        }
    }
}

impl<S> CheckedCompound<'_, S> {
    #[cold]
    fn skipped_field<E: serde::ser::Error>(&self, field: &'static str) -> E {
        let of = self.name;
        self.reason
            .set(Some(UnsupportedFeature::FieldLeftOut { of, field }));
        E::custom("a field is skipped")
    }
}

macro_rules! unnamed {
    ($($trait:ident $method:ident)*) => {$(
        impl<S: $trait> $trait for CheckedCompound<'_, S> {
            type Ok = S::Ok;
            type Error = S::Error;

            #[inline(always)]
            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), S::Error> {
                let value = Checked { value, reason: self.reason };
                self.inner.$method(&value)
            }

            #[inline(always)]
            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }
        }
    )*};
}

unnamed! {
    SerializeSeq serialize_element
    SerializeTuple serialize_element
    SerializeTupleStruct serialize_field
    SerializeTupleVariant serialize_field
}

macro_rules! named {
    ($($trait:ident)*) => {$(
        impl<S: $trait> $trait for CheckedCompound<'_, S> {
            type Ok = S::Ok;
            type Error = S::Error;

            #[inline(always)]
            fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<(), S::Error> {
                let value = Checked { value, reason: self.reason };
                self.inner.serialize_field(name, &value)
            }

            fn skip_field(&mut self, name: &'static str) -> Result<(), S::Error> {
                Err(self.skipped_field(name))
            }

            #[inline(always)]
            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }
        }
    )*};
}

named!(SerializeStruct SerializeStructVariant);

impl<S: SerializeMap> SerializeMap for CheckedCompound<'_, S> {
    type Ok = S::Ok;
    type Error = S::Error;

    #[inline(always)]
    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), S::Error> {
        let key = Checked {
            value: key,
            reason: self.reason,
        };
        self.inner.serialize_key(&key)
    }

    #[inline(always)]
    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), S::Error> {
        let value = Checked {
            value,
            reason: self.reason,
        };
        self.inner.serialize_value(&value)
    }

    #[inline(always)]
    fn end(self) -> Result<S::Ok, S::Error> {
        self.inner.end()
    }
}
