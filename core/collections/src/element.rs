//! Elements whose types are known only where they are written and read.
//!
//! Whatever lies between, the structures that hold them first of all, is compiled once and not for
//! each element type.

use std::any::{Any, TypeId};
use std::cmp::Ordering;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use smalti_base::schema::{ReadError, Schema};
use smalti_base::wire::{DecodeError, EncodeError, Values};
use smalti_base::{schema, wire};

use super::codec::{Decode, Decoder, Encode, Encoder, Purpose, Unreadable, Unwritable};
use super::collection::{Key, Value};
use super::order::is_ordered;

/// What can be done with a [`Value`] of any type.
pub trait Element: Any + Send + Sync {
    /// Whether the other one is of the same type and equal.
    fn equals(&self, other: &dyn Any) -> bool;

    /// Appends its encoding.
    ///
    /// # Errors
    /// Where it has none.
    fn append(&self, to: &mut BytesMut) -> Result<(), EncodeError>;

    /// The same, where what is read from the encoding has the same one.
    ///
    /// # Errors
    /// Where it has none, or another value is read from it, or none.
    fn append_exactly(&self, to: &mut BytesMut) -> Result<(), EncodeError>;

    /// Whether these bytes are its encoding.
    fn is_encoded_as(&self, bytes: &[u8]) -> bool;
}

/// What can be done with a [`Key`] of any type.
pub trait Sorted: Element {
    /// Its place beside another one of the same type.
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
        if comes_back::<T>() {
            return self.append(to);
        }
        schema::encode_exactly(self, to)
    }

    fn is_encoded_as(&self, bytes: &[u8]) -> bool {
        wire::is_encoded_as(self, bytes)
    }
}

impl<T: Key> Sorted for T {
    fn compare(&self, other: &dyn Any) -> Ordering {
        self.cmp(typed(other))
    }
}

/// Whether all elements of this type are known to be read as what they are: most texts and long values need not be looked at.
fn comes_back<T: 'static>() -> bool {
    let id = TypeId::of::<T>();
    id == TypeId::of::<String>() || id == TypeId::of::<Vec<u8>>() || id == TypeId::of::<Bytes>()
}

/// The element as what it is.
fn typed<T: 'static>(element: &dyn Any) -> &T {
    element.downcast_ref().unwrap_or_else(|| mixed())
}

/// Called where an element is of another type than its collection: all have come by its own types.
#[cold]
#[inline(never)]
pub fn mixed() -> ! {
    unreachable!("a collection holds something of another kind or type")
}

/// A [`Key`] of any type. A clone is the same key.
pub type AnyKey = Held<dyn Sorted>;

/// An element, where only `I` is known of its type.
pub enum Held<I: ?Sized> {
    /// It is held in place.
    Plain(Plain),
    /// It is held elsewhere, once for all who have it.
    Shared(Arc<I>),
}

/// Declares what is small enough to be held in place, and what is most often asked for first.
macro_rules! plain {
    ($($name:ident($type:ty))*) => {
        /// A small element. Most keys are numbers: to follow a pointer to each would take most of
        /// the time of a search, and several times the room.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Plain {
            $(
                /// One of this type.
                $name($type),
            )*
        }

        impl Plain {
            /// The element, if it is of one of these types.
            fn of(element: &dyn Any) -> Option<Self> {
                let id = element.type_id();
                $(
                    if id == TypeId::of::<$type>() {
                        return element.downcast_ref().copied().map(Self::$name);
                    }
                )*
                None
            }

            /// The element as what it is.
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

/// The element where it is small, as those of few types are.
fn plain<T: 'static>(element: &T) -> Option<Plain> {
    if size_of::<T>() <= size_of::<u64>() {
        Plain::of(element)
    } else {
        None
    }
}

/// A view of elements of which `Self` is known.
pub trait Known {
    /// The element, to be told its type.
    fn any(&self) -> &dyn Any;
    /// The same of a share of it.
    fn any_shared(self: Arc<Self>) -> Arc<dyn Any + Send + Sync>;
    /// The element as a value.
    fn element(&self) -> &dyn Element;
}

impl Known for dyn Element {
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

impl Known for dyn Sorted {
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

impl Held<dyn Element> {
    /// A value whose type is known here for the last time.
    pub fn value<T: Value>(value: T) -> Self {
        match plain(&value) {
            Some(value) => Self::Plain(value),
            None => Self::Shared(Arc::new(value)),
        }
    }
}

impl AnyKey {
    /// A key whose type is known here for the last time.
    pub fn new<T: Key>(key: T) -> Self {
        match plain(&key) {
            Some(key) => Self::Plain(key),
            None => Self::Shared(Arc::new(key)),
        }
    }
}

impl<I: Known + ?Sized> Held<I> {
    /// Whether none of the application's code is run for it.
    pub(super) const fn is_plain(&self) -> bool {
        matches!(self, Self::Plain(_))
    }

    /// Appends its encoding.
    ///
    /// # Errors
    /// Where it has none.
    pub(super) fn append(&self, to: &mut BytesMut) -> Result<(), EncodeError> {
        match self {
            Self::Plain(element) => element.append(to),
            Self::Shared(element) => element.element().append(to),
        }
    }

    /// Appends its encoding, where what is read from it has the same one.
    ///
    /// # Errors
    /// Where it has none, or another element is read from it, or none.
    pub(super) fn append_exactly(&self, to: &mut BytesMut) -> Result<(), EncodeError> {
        match self {
            Self::Plain(element) => element.append(to),
            Self::Shared(element) => {
                // The type's code may panic. That is its caller's affair, who learns it as any other reason.
                let append = AssertUnwindSafe(|| element.element().append_exactly(to));
                catch_unwind(append).unwrap_or(Err(EncodeError::Panicked))
            }
        }
    }

    /// Whether these bytes are its encoding.
    pub(super) fn is_encoded_as(&self, bytes: &[u8]) -> bool {
        match self {
            Self::Plain(element) => element.is_encoded_as(bytes),
            Self::Shared(element) => element.element().is_encoded_as(bytes),
        }
    }

    /// The element as what it is.
    pub fn get<T: 'static>(&self) -> &T {
        match self {
            Self::Plain(element) => element.get().unwrap_or_else(|| mixed()),
            Self::Shared(element) => typed(element.any()),
        }
    }

    /// The element as a value of its own, cloned where others hold it too.
    pub fn into_owned<T: Value>(self) -> T {
        match self {
            Self::Plain(element) => element.get().cloned().unwrap_or_else(|| mixed()),
            Self::Shared(element) => match element.any_shared().downcast() {
                Ok(element) => Arc::unwrap_or_clone(element),
                Err(_) => mixed(),
            },
        }
    }
}

impl<I: ?Sized> Clone for Held<I> {
    fn clone(&self) -> Self {
        match self {
            Self::Plain(element) => Self::Plain(*element),
            Self::Shared(element) => Self::Shared(element.clone()),
        }
    }
}

impl<I: Known + ?Sized> PartialEq for Held<I> {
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
            _ => mixed(),
        }
    }
}

/// Elements need not be printable.
impl<I: ?Sized> fmt::Debug for Held<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

impl Encode for AnyKey {
    fn encode(&self, to: &mut Encoder) -> Result<(), Unwritable> {
        match to.purpose {
            Purpose::Operation { .. } => {
                self.append_exactly(&mut to.bytes)?;
                if !self.is_plain() && !is_ordered(self, self) {
                    return Err(Unwritable::Unordered);
                }
            }
            Purpose::Census { .. } => {}
            Purpose::Reply { .. } | Purpose::Item { .. } | Purpose::Weight => {
                self.append(&mut to.bytes)?;
            }
        }
        Ok(())
    }
}

/// The type of keys.
pub(super) type KeyType = TypeOf<AnyKey>;

/// The type of an element, for decoding one with so many levels around it.
pub struct TypeOf<E> {
    /// Reads one that the same type has written.
    pub(super) read: fn(&mut Values<'_>, u32) -> Result<E, DecodeError>,
    /// Reads one by the schema of the type that has written it.
    pub(super) read_as: fn(&[u8], &Schema) -> Result<E, ReadError>,
    /// Which of a collection's types of keys it is.
    place: u8,
}

impl TypeOf<AnyKey> {
    /// Keys of type `T`, which is at this place among the collection's types of keys.
    pub const fn key<T: Key>(place: u8) -> Self {
        Self {
            read: |from, depth| from.next_inside(depth).map(AnyKey::new::<T>),
            read_as: |bytes, writer| schema::decode_as(bytes, writer).map(AnyKey::new::<T>),
            place,
        }
    }
}

impl TypeOf<Held<dyn Element>> {
    /// Values of type `T`.
    pub const fn value<T: Value>() -> Self {
        Self {
            read: |from, depth| from.next_inside(depth).map(Held::value::<T>),
            read_as: |bytes, writer| schema::decode_as(bytes, writer).map(Held::value::<T>),
            place: 0,
        }
    }
}

impl<E> Clone for TypeOf<E> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<E> Copy for TypeOf<E> {}

impl Decode for AnyKey {
    type Types = TypeOf<Self>;

    fn decode(from: &mut Decoder<'_>, types: TypeOf<Self>, depth: u32) -> Result<Self, Unreadable> {
        let schemas = from.schemas;
        let schema = || {
            let described = schemas.keys()?.schemas.get(usize::from(types.place))?;
            described.as_ref()
        };
        if from.is_measured {
            from.copy(schema(), depth)?;
            return Ok(Self::Plain(Plain::Unit(())));
        }
        let read = (types.read)(&mut from.values, depth);
        let key = read.map_err(|error| from.explain(schema(), depth, types.read_as, &error))?;
        if let Some(order) = &mut from.order {
            order.check(types.place, &key)?;
        }
        Ok(key)
    }
}
