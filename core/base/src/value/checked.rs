//! A serializer wrapper that rejects the values that MessagePack would silently change.

use serde::ser::{self, Serialize, Serializer};

const AMBIGUOUS: &str = "`Some(None)`, `Some(())` and `Some(Value::Null)` would be decoded as \
                         `None`; use an enum instead of the nested option";

pub(super) type ItemName = &'static str;

/// A wrapper for a value or a serializer.
pub(super) struct Checked<X> {
    inner: X,
    /// Whether the value is directly inside `Some`, which adds no bytes to the encoding.
    is_in_some: bool,
}

impl<X> Checked<X> {
    #[inline]
    pub(super) const fn new(inner: X) -> Self {
        Self {
            inner,
            is_in_some: false,
        }
    }

    #[inline]
    const fn wrap<Y>(&self, inner: Y) -> Checked<Y> {
        Checked {
            inner,
            is_in_some: self.is_in_some,
        }
    }
}

impl<T: Serialize + ?Sized> Serialize for Checked<&T> {
    #[inline]
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.inner.serialize(self.wrap(serializer))
    }
}

macro_rules! scalars {
    ($($method:ident($($argument:ident: $type:ty),*);)*) => {$(
        #[inline]
        fn $method(self, $($argument: $type),*) -> Result<S::Ok, S::Error> {
            self.inner.$method($($argument),*)
        }
    )*};
}

macro_rules! compounds {
    ($($method:ident($($argument:ident: $type:ty),*) -> $parts:ident;)*) => {$(
        type $parts = Checked<S::$parts>;

        #[inline]
        fn $method(self, $($argument: $type),*) -> Result<Self::$parts, S::Error> {
            self.inner.$method($($argument),*).map(Checked::new)
        }
    )*};
}

impl<S: Serializer> Serializer for Checked<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    scalars! {
        serialize_bool(value: bool);
        serialize_i8(value: i8);
        serialize_i16(value: i16);
        serialize_i32(value: i32);
        serialize_i64(value: i64);
        serialize_u8(value: u8);
        serialize_u16(value: u16);
        serialize_u32(value: u32);
        serialize_u64(value: u64);
        serialize_f32(value: f32);
        serialize_f64(value: f64);
        serialize_char(value: char);
        serialize_str(value: &str);
        serialize_bytes(value: &[u8]);
        serialize_unit_struct(name: ItemName);
        serialize_unit_variant(name: ItemName, index: u32, variant: ItemName);
    }

    compounds! {
        serialize_seq(len: Option<usize>) -> SerializeSeq;
        serialize_map(len: Option<usize>) -> SerializeMap;
        serialize_tuple(len: usize) -> SerializeTuple;
        serialize_tuple_struct(name: ItemName, len: usize) -> SerializeTupleStruct;
        serialize_struct(name: ItemName, len: usize) -> SerializeStruct;
        serialize_tuple_variant(name: ItemName, index: u32, variant: ItemName, len: usize)
            -> SerializeTupleVariant;
        serialize_struct_variant(name: ItemName, index: u32, variant: ItemName, len: usize)
            -> SerializeStructVariant;
    }

    // rmp-serde encodes every 128-bit integer as a byte string, which narrower types cannot decode.
    fn serialize_u128(self, value: u128) -> Result<S::Ok, S::Error> {
        match u64::try_from(value) {
            Ok(value) => self.inner.serialize_u64(value),
            Err(_) => self.inner.serialize_u128(value),
        }
    }

    fn serialize_i128(self, value: i128) -> Result<S::Ok, S::Error> {
        match (u64::try_from(value), i64::try_from(value)) {
            (Ok(value), _) => self.inner.serialize_u64(value),
            (_, Ok(value)) => self.inner.serialize_i64(value),
            _ => self.inner.serialize_i128(value),
        }
    }

    #[inline]
    fn serialize_none(self) -> Result<S::Ok, S::Error> {
        self.serialize_unit()
    }

    #[inline]
    fn serialize_unit(self) -> Result<S::Ok, S::Error> {
        if self.is_in_some {
            return Err(ser::Error::custom(AMBIGUOUS));
        }
        self.inner.serialize_unit()
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.inner.serialize_some(&Checked {
            inner: value,
            is_in_some: true,
        })
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: ItemName,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        let value = self.wrap(value);
        self.inner.serialize_newtype_struct(name, &value)
    }

    #[inline]
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: ItemName,
        index: u32,
        variant: ItemName,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.inner
            .serialize_newtype_variant(name, index, variant, &Checked::new(value))
    }
}

macro_rules! parts {
    ($($parts:ident: $($method:ident($($name:ident)?)),+;)*) => {$(
        impl<S: ser::$parts> ser::$parts for Checked<S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(
                #[inline]
                fn $method<T: Serialize + ?Sized>(
                    &mut self,
                    $($name: ItemName,)?
                    value: &T,
                ) -> Result<(), S::Error> {
                    self.inner.$method($($name,)? &Checked::new(value))
                }
            )+

            #[inline]
            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }
        }
    )*};
}

parts! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeStruct: serialize_field(name);
    SerializeStructVariant: serialize_field(name);
    SerializeMap: serialize_key(), serialize_value();
}
