//! Finds the sequences of a value whose type defines their order.

use std::any::type_name;
use std::slice;

use rmp_serde::encode::Error;
use serde::ser::{self, Serialize, Serializer};

use super::checked::ItemName;

/// Returns one item for each MessagePack array in the encoding of `value`, in the order in which
/// they start. The item is `true` for a tuple, an array, a `Vec` or a slice.
pub(super) fn ordered_sequences<T: Serialize + ?Sized>(value: &T) -> Result<Vec<bool>, Error> {
    let mut sequences = Sequences(Vec::new());
    value.serialize(&mut sequences)?;
    Ok(sequences.0)
}

/// Returns whether `I` iterates over a `Vec` or a slice of the application.
///
/// serde passes a `Vec` and a `HashSet` to the same method, so only the iterator's type tells them
/// apart. Inside `flatten`, serde copies some sequences of any type to a `Vec` of `Content`.
fn is_slice<I: Iterator>() -> bool {
    let path = |name: ItemName| name.split('<').next();
    path(type_name::<I>()) == path(type_name::<slice::Iter<'_, ()>>())
        && !(type_name::<I::Item>().starts_with("&serde::")
            && type_name::<I::Item>().ends_with("::Content"))
}

/// A serializer that only lists the sequences.
struct Sequences(Vec<bool>);

macro_rules! scalars {
    ($($method:ident($($type:ty),*);)*) => {$(
        fn $method(self, $(_: $type),*) -> Result<(), Error> {
            Ok(())
        }
    )*};
}

macro_rules! compounds {
    ($($method:ident($($type:ty),*) -> $parts:ident $(, ordered: $is_ordered:literal)?;)*) => {$(
        type $parts = Self;

        fn $method(self, $(_: $type),*) -> Result<Self, Error> {
            $(self.0.push($is_ordered);)?
            Ok(self)
        }
    )*};
}

impl Serializer for &mut Sequences {
    type Ok = ();
    type Error = Error;

    scalars! {
        serialize_bool(bool);
        serialize_i8(i8);
        serialize_i16(i16);
        serialize_i32(i32);
        serialize_i64(i64);
        serialize_i128(i128);
        serialize_u8(u8);
        serialize_u16(u16);
        serialize_u32(u32);
        serialize_u64(u64);
        serialize_u128(u128);
        serialize_f32(f32);
        serialize_f64(f64);
        serialize_char(char);
        serialize_str(&str);
        serialize_bytes(&[u8]);
        serialize_none();
        serialize_unit();
        serialize_unit_variant(ItemName, u32, ItemName);
    }

    compounds! {
        serialize_seq(Option<usize>) -> SerializeSeq, ordered: false;
        serialize_tuple(usize) -> SerializeTuple, ordered: true;
        serialize_tuple_struct(ItemName, usize) -> SerializeTupleStruct, ordered: true;
        serialize_tuple_variant(ItemName, u32, ItemName, usize)
            -> SerializeTupleVariant, ordered: true;
        serialize_map(Option<usize>) -> SerializeMap;
        serialize_struct(ItemName, usize) -> SerializeStruct;
        serialize_struct_variant(ItemName, u32, ItemName, usize) -> SerializeStructVariant;
    }

    fn collect_seq<I>(self, items: I) -> Result<(), Error>
    where
        I: IntoIterator<Item: Serialize>,
    {
        self.0.push(is_slice::<I::IntoIter>());
        let mut items = items.into_iter();
        items.try_for_each(|item| item.serialize(&mut *self))
    }

    /// A unit struct is encoded as an empty array.
    fn serialize_unit_struct(self, _: ItemName) -> Result<(), Error> {
        self.0.push(false);
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: ItemName,
        value: &T,
    ) -> Result<(), Error> {
        // The tuple inside an extension type is not encoded as an array.
        if name == rmp_serde::MSGPACK_EXT_STRUCT_NAME {
            return Ok(());
        }
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: ItemName,
        _: u32,
        _: ItemName,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self)
    }
}

macro_rules! parts {
    ($($parts:ident: $($method:ident($($name:ty)?)),+;)*) => {$(
        impl ser::$parts for &mut Sequences {
            type Ok = ();
            type Error = Error;

            $(
                fn $method<T: Serialize + ?Sized>(
                    &mut self,
                    $(_: $name,)?
                    value: &T,
                ) -> Result<(), Error> {
                    value.serialize(&mut **self)
                }
            )+

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        }
    )*};
}

parts! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeStruct: serialize_field(ItemName);
    SerializeStructVariant: serialize_field(ItemName);
    SerializeMap: serialize_key(), serialize_value();
}
