//! Type-erased elements, whose types are known only to the code that writes and reads them.
//!
//! Type erasure lets all other code, especially the data structures, be compiled once instead of
//! once per element type.

use std::any::{Any, TypeId};
use std::cmp::Ordering;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use smalti_base::schema::{ReadError, Schema};
use smalti_base::wire::{DecodeError, EncodeError, Values};
use smalti_base::{schema, wire};

use super::codec::{
    Decode, Decoder, ElementDecodeError, ElementEncodeError, Encode, EncodePurpose, Encoder,
};
use super::collection::{Key, Value};
use super::order::is_ordered;

/// The object-safe interface of a [`Value`].
pub trait Element: Any + Send + Sync {
    /// Returns whether `other` has the same type and is equal.
    fn equals(&self, other: &dyn Any) -> bool;

    /// Appends the element's encoding.
    ///
    /// # Errors
    /// Fails if the element cannot be encoded.
    fn append(&self, to: &mut BytesMut) -> Result<(), EncodeError>;

    /// Appends the element's encoding and verifies that it round-trips.
    ///
    /// # Errors
    /// Fails if the element cannot be encoded, or if its encoding does not decode to the same
    /// value.
    fn append_exactly(&self, to: &mut BytesMut) -> Result<(), EncodeError>;

    /// Returns whether `bytes` is the element's encoding.
    fn is_encoded_as(&self, bytes: &[u8]) -> bool;
}

/// The object-safe interface of a [`Key`].
pub trait OrderedElement: Element {
    /// Compares this key with another key of the same type.
    fn compare(&self, other: &dyn Any) -> Ordering;
}

impl<T: Value> Element for T {
    fn equals(&self, other: &dyn Any) -> bool {
        other.downcast_ref().is_some_and(|other| self == other)
    }

    fn append(&self, to: &mut BytesMut) -> Result<(), EncodeError> {
        wire::encode_into(self, to)
    }

    fn append_exactly(&self, to: &mut BytesMut) -> Result<(), EncodeError> {
        if always_round_trips::<T>() {
            return self.append(to);
        }
        schema::encode_exactly(self, to)
    }

    fn is_encoded_as(&self, bytes: &[u8]) -> bool {
        wire::is_encoded_as(self, bytes)
    }
}

impl<T: Key> OrderedElement for T {
    fn compare(&self, other: &dyn Any) -> Ordering {
        self.cmp(downcast(other))
    }
}

/// Returns whether every value of `T` is known to round-trip, so that the check can be skipped.
/// This holds for strings and byte buffers, which are the most common large values.
fn always_round_trips<T: 'static>() -> bool {
    let id = TypeId::of::<T>();
    id == TypeId::of::<String>() || id == TypeId::of::<Vec<u8>>() || id == TypeId::of::<Bytes>()
}

/// Downcasts an element to its concrete type.
fn downcast<T: 'static>(element: &dyn Any) -> &T {
    element.downcast_ref().unwrap_or_else(|| type_mismatch())
}

/// Panics because an element does not have its collection's type. This is unreachable, because
/// every element is created from the collection's own types.
#[cold]
#[inline(never)]
pub fn type_mismatch() -> ! {
    unreachable!("a collection contains data of a different kind or type")
}

/// A type-erased [`Key`]. Clones share the key.
pub type AnyKey = ErasedElement<dyn OrderedElement>;

/// An element that is accessed only through the trait object `I`.
pub enum ErasedElement<I: ?Sized> {
    /// A small element that is stored inline.
    Plain(Plain),
    /// An element on the heap, shared by all clones.
    Shared(Arc<I>),
}

/// Defines the types that are stored inline. List the most common types first.
macro_rules! plain {
    ($($name:ident($type:ty))*) => {
        /// A small element that is stored inline.
        ///
        /// Most keys are numbers. Storing each behind a pointer would dominate the time of a lookup
        /// and use several times as much memory.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Plain {
            $(
                /// An element of this primitive type.
                $name($type),
            )*
        }

        impl Plain {
            /// Copies `element` if it has one of the inline types.
            fn of(element: &dyn Any) -> Option<Self> {
                let id = element.type_id();
                $(
                    if id == TypeId::of::<$type>() {
                        return element.downcast_ref().copied().map(Self::$name);
                    }
                )*
                None
            }

            /// Downcasts the element to its concrete type.
            #[inline]
            fn get<T: 'static>(&self) -> Option<&T> {
                match self {
                    $(Self::$name(element) => (element as &dyn Any).downcast_ref(),)*
                }
            }

            fn append(&self, to: &mut BytesMut) -> Result<(), EncodeError> {
                match self {
                    $(Self::$name(element) => wire::encode_into(element, to),)*
                }
            }

            fn is_encoded_as(&self, bytes: &[u8]) -> bool {
                match self {
                    $(Self::$name(element) => wire::is_encoded_as(element, bytes),)*
                }
            }
        }
    };
}

plain! {
    U64(u64) U32(u32) U16(u16) U8(u8) I64(i64) I32(i32) I16(i16) I8(i8) Bool(bool) Char(char) Unit(())
}

/// Returns the inline representation of `element`, if its type has one.
fn plain<T: 'static>(element: &T) -> Option<Plain> {
    if size_of::<T>() <= size_of::<u64>() {
        Plain::of(element)
    } else {
        None
    }
}

/// Upcasts for the trait objects of values and keys.
pub trait UpcastElement {
    /// Upcasts a reference to `Any`.
    fn any(&self) -> &dyn Any;
    /// Upcasts an `Arc` to `Any`.
    fn any_shared(self: Arc<Self>) -> Arc<dyn Any + Send + Sync>;
    /// Upcasts a reference to `Element`.
    fn element(&self) -> &dyn Element;
}

impl UpcastElement for dyn Element {
    fn any(&self) -> &dyn Any {
        self
    }

    fn any_shared(self: Arc<Self>) -> Arc<dyn Any + Send + Sync> {
        self
    }

    fn element(&self) -> &dyn Element {
        self
    }
}

impl UpcastElement for dyn OrderedElement {
    fn any(&self) -> &dyn Any {
        self
    }

    fn any_shared(self: Arc<Self>) -> Arc<dyn Any + Send + Sync> {
        self
    }

    fn element(&self) -> &dyn Element {
        self
    }
}

impl ErasedElement<dyn Element> {
    /// Erases the type of a value.
    pub fn value<T: Value>(value: T) -> Self {
        match plain(&value) {
            Some(value) => Self::Plain(value),
            None => Self::Shared(Arc::new(value)),
        }
    }
}

impl AnyKey {
    /// Erases the type of a key.
    pub fn new<T: Key>(key: T) -> Self {
        match plain(&key) {
            Some(key) => Self::Plain(key),
            None => Self::Shared(Arc::new(key)),
        }
    }
}

impl<I: UpcastElement + ?Sized> ErasedElement<I> {
    /// Returns whether the element is stored inline, so that handling it runs no application code.
    pub(super) const fn is_plain(&self) -> bool {
        matches!(self, Self::Plain(_))
    }

    /// Appends the element's encoding.
    ///
    /// # Errors
    /// Fails if the element cannot be encoded.
    pub(super) fn append(&self, to: &mut BytesMut) -> Result<(), EncodeError> {
        match self {
            Self::Plain(element) => element.append(to),
            Self::Shared(element) => element.element().append(to),
        }
    }

    /// Appends the element's encoding and verifies that it round-trips.
    ///
    /// # Errors
    /// Fails if the element cannot be encoded, or if its encoding does not decode to the same
    /// value.
    pub(super) fn append_exactly(&self, to: &mut BytesMut) -> Result<(), EncodeError> {
        match self {
            Self::Plain(element) => element.append(to),
            Self::Shared(element) => {
                // The application's serde code may panic. Report that to the caller like any other
                // error.
                let append = AssertUnwindSafe(|| element.element().append_exactly(to));
                catch_unwind(append).unwrap_or(Err(EncodeError::Panicked))
            }
        }
    }

    /// Returns whether `bytes` is the element's encoding.
    pub(super) fn is_encoded_as(&self, bytes: &[u8]) -> bool {
        match self {
            Self::Plain(element) => element.is_encoded_as(bytes),
            Self::Shared(element) => element.element().is_encoded_as(bytes),
        }
    }

    /// Downcasts the element to its concrete type.
    pub fn get<T: 'static>(&self) -> &T {
        match self {
            Self::Plain(element) => element.get().unwrap_or_else(|| type_mismatch()),
            Self::Shared(element) => downcast(element.any()),
        }
    }

    /// Converts the element into an owned value, cloning it if it is shared.
    pub fn into_owned<T: Value>(self) -> T {
        match self {
            Self::Plain(element) => element.get().cloned().unwrap_or_else(|| type_mismatch()),
            Self::Shared(element) => match element.any_shared().downcast() {
                Ok(element) => Arc::unwrap_or_clone(element),
                Err(_) => type_mismatch(),
            },
        }
    }
}

impl<I: ?Sized> Clone for ErasedElement<I> {
    fn clone(&self) -> Self {
        match self {
            Self::Plain(element) => Self::Plain(*element),
            Self::Shared(element) => Self::Shared(element.clone()),
        }
    }
}

impl<I: UpcastElement + ?Sized> PartialEq for ErasedElement<I> {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Plain(this), Self::Plain(other)) => this == other,
            (Self::Shared(this), Self::Shared(other)) => this.element().equals(other.any()),
            _ => false,
        }
    }
}

impl Eq for AnyKey {}

impl PartialOrd for AnyKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for AnyKey {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Plain(this), Self::Plain(other)) => this.cmp(other),
            (Self::Shared(this), Self::Shared(other)) => this.compare(other.any()),
            _ => type_mismatch(),
        }
    }
}

/// Elements are not required to implement `Debug`.
impl<I: ?Sized> fmt::Debug for ErasedElement<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

impl Encode for AnyKey {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        match to.purpose {
            EncodePurpose::Operation { .. } => {
                self.append_exactly(&mut to.bytes)?;
                if !self.is_plain() && !is_ordered(self, self) {
                    return Err(ElementEncodeError::Unordered);
                }
            }
            EncodePurpose::SchemaScan { .. } => {}
            EncodePurpose::Reply { .. } | EncodePurpose::Item { .. } | EncodePurpose::Size => {
                self.append(&mut to.bytes)?;
            }
        }
        Ok(())
    }
}

/// The decoder of a key type.
pub(super) type KeyType = ElementDecoder<AnyKey>;

/// The functions that decode elements of one type.
pub struct ElementDecoder<E> {
    /// Decodes an element that was encoded by the same type, at the given nesting depth.
    pub(super) read: fn(&mut Values<'_>, u32) -> Result<E, DecodeError>,
    /// Decodes an element using the schema of the type that encoded it.
    pub(super) read_as: fn(&[u8], &Schema) -> Result<E, ReadError>,
    /// The index among the collection's key types.
    key_type: u8,
}

impl ElementDecoder<AnyKey> {
    /// Creates the decoder for keys of type `T`, which has this index among the key types.
    pub const fn key<T: Key>(key_type: u8) -> Self {
        Self {
            read: |from, depth| from.next_nested(depth).map(AnyKey::new::<T>),
            read_as: |bytes, writer| schema::decode_as(bytes, writer).map(AnyKey::new::<T>),
            key_type,
        }
    }
}

impl ElementDecoder<ErasedElement<dyn Element>> {
    /// Creates the decoder for values of type `T`.
    pub const fn value<T: Value>() -> Self {
        Self {
            read: |from, depth| from.next_nested(depth).map(ErasedElement::value::<T>),
            read_as: |bytes, writer| {
                schema::decode_as(bytes, writer).map(ErasedElement::value::<T>)
            },
            key_type: 0,
        }
    }
}

impl<E> Clone for ElementDecoder<E> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<E> Copy for ElementDecoder<E> {}

impl Decode for AnyKey {
    type Types = ElementDecoder<Self>;

    fn decode(
        from: &mut Decoder<'_>,
        types: ElementDecoder<Self>,
        depth: u32,
    ) -> Result<Self, ElementDecodeError> {
        let schemas = from.schemas;
        let schema = || {
            let described = schemas.keys()?.schemas.get(usize::from(types.key_type))?;
            described.as_ref()
        };
        if from.is_skipping {
            from.copy(schema(), depth)?;
            return Ok(Self::Plain(Plain::Unit(())));
        }
        let read = (types.read)(&mut from.values, depth);
        let key = read.map_err(|error| from.explain(schema(), depth, types.read_as, &error))?;
        if let Some(order) = &mut from.order {
            order.check(types.key_type, &key)?;
        }
        Ok(key)
    }
}
