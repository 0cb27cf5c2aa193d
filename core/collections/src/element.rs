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
use smalti_base::value::{self, DecodeError, EncodeError};

use super::collection::{Key, Value};

/// The bytes that a shared element occupies apart from its fields and their contents: the reference
/// counts, and the allocator's headers and padding for the element and for one buffer.
pub(crate) const SHARED_OVERHEAD: usize = 48;

/// The object-safe interface of a [`Value`].
pub trait Element: Any + Send + Sync {
    /// Returns whether `other` has the same type and is equal.
    fn equals(&self, other: &dyn Any) -> bool;

    /// Appends the element's encoding.
    ///
    /// # Errors
    /// Fails if the element cannot be encoded.
    fn append(&self, to: &mut BytesMut) -> Result<(), EncodeError>;

    /// Appends the element's encoding, and checks that it can be decoded.
    ///
    /// # Errors
    /// Fails if the element cannot be encoded or decoded, or if its serde implementation panics.
    fn append_readable(&self, to: &mut BytesMut) -> Result<(), EncodeError>;

    /// Decodes another element of the same type.
    ///
    /// # Errors
    /// Fails if the type rejects the bytes.
    fn decode_other(&self, bytes: &[u8]) -> Result<Box<dyn Element>, DecodeError>;

    /// Returns whether the element's encoding contains all data in `bytes`, in any order.
    fn is_lossless(&self, bytes: &[u8]) -> bool;

    /// Returns whether `bytes` is the element's encoding.
    fn is_encoded_as(&self, bytes: &[u8]) -> bool;
}

/// The object-safe interface of a [`Key`].
pub trait OrderedElement: Element {
    /// Compares this key with another key of the same type.
    fn compare(&self, other: &dyn Any) -> Ordering;

    /// Appends the key's encoding, and checks that members of the same build will accept it.
    ///
    /// # Errors
    /// Fails unless the encoding decodes to an equal key that has the same encoding.
    fn append_key(&self, to: &mut BytesMut) -> Result<(), EncodeError>;
}

impl<T: Value> Element for T {
    fn equals(&self, other: &dyn Any) -> bool {
        other.downcast_ref().is_some_and(|other| self == other)
    }

    fn append(&self, to: &mut BytesMut) -> Result<(), EncodeError> {
        value::encode(self, to)
    }

    fn append_readable(&self, to: &mut BytesMut) -> Result<(), EncodeError> {
        if is_builtin::<T>() {
            return self.append(to);
        }
        catch_encoder_panic::<T>(|| value::encode_readable(self, to).map(drop))
    }

    fn decode_other(&self, bytes: &[u8]) -> Result<Box<dyn Element>, DecodeError> {
        Ok(Box::new(decode::<T>(bytes)?))
    }

    fn is_lossless(&self, bytes: &[u8]) -> bool {
        value::is_lossless(bytes, self)
    }

    fn is_encoded_as(&self, bytes: &[u8]) -> bool {
        value::is_encoded_as(self, bytes)
    }
}

impl<T: Key> OrderedElement for T {
    fn compare(&self, other: &dyn Any) -> Ordering {
        self.cmp(downcast(other))
    }

    fn append_key(&self, to: &mut BytesMut) -> Result<(), EncodeError> {
        if is_builtin::<T>() {
            return self.append(to);
        }
        catch_encoder_panic::<T>(|| {
            let start = to.len();
            let decoded = value::encode_readable(self, to)?;
            if decoded.cmp(self).is_eq() && decoded.is_encoded_as(&to[start..]) {
                return Ok(());
            }
            Err(EncodeError::of::<T>(&"the key changes when it is decoded"))
        })
    }
}

fn catch_encoder_panic<T>(
    encode: impl FnOnce() -> Result<(), EncodeError>,
) -> Result<(), EncodeError> {
    catch_unwind(AssertUnwindSafe(encode)).unwrap_or_else(|_| {
        Err(EncodeError::of::<T>(
            &"its serde implementation has panicked",
        ))
    })
}

/// Decodes an element. A panic counts as a rejection, so that no value can stop a member.
pub(crate) fn decode<T: Value>(bytes: &[u8]) -> Result<T, DecodeError> {
    catch_unwind(|| value::decode(bytes)).unwrap_or_else(|_| {
        Err(DecodeError::of::<T>(
            &"its serde implementation has panicked",
        ))
    })
}

/// Returns whether `T` is a primitive, a string or a byte buffer. The encoding of these types is
/// deterministic, can always be decoded, and does not depend on the application.
pub(crate) fn is_builtin<T: 'static>() -> bool {
    macro_rules! is_one_of {
        ($($type:ty),*) => { $(TypeId::of::<T>() == TypeId::of::<$type>())||* };
    }
    is_one_of!(String, Vec<u8>, Bytes, (), bool, char, f32, f64)
        || is_one_of!(
            u8, u16, u32, u64, u128, usize, i8, i16, i32, i64, i128, isize
        )
}

/// Downcasts an element to its concrete type.
pub(crate) fn downcast<T: 'static>(element: &dyn Any) -> &T {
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

            fn element(&self) -> &dyn Element {
                match self {
                    $(Self::$name(element) => element,)*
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
    /// The key of a cell's value.
    pub const UNIT: Self = Self::Plain(Plain::Unit(()));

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

    /// Returns the approximate bytes that the element occupies on the heap, in addition to its
    /// encoded size.
    pub(crate) fn overhead(&self) -> usize {
        match self {
            Self::Plain(_) => 0,
            Self::Shared(element) => SHARED_OVERHEAD + size_of_val(&**element),
        }
    }

    /// Returns the element as a trait object.
    pub(super) fn element(&self) -> &dyn Element {
        match self {
            Self::Plain(element) => element.element(),
            Self::Shared(element) => element.element(),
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

/// The decoder of a key type.
#[derive(Clone, Copy)]
pub struct KeyType {
    pub(super) decode: fn(&[u8]) -> Result<AnyKey, DecodeError>,
    /// Creates an error that names the type.
    pub(super) error: fn(&dyn fmt::Display) -> DecodeError,
    pub(super) name: fn() -> &'static str,
    /// The index among the collection's key types.
    pub(super) index: u8,
}

impl KeyType {
    /// Creates the decoder for keys of type `T`, which has this index among the key types.
    pub const fn of<T: Key>(index: u8) -> Self {
        Self {
            decode: |bytes| decode(bytes).map(AnyKey::new::<T>),
            error: DecodeError::of::<T>,
            name: std::any::type_name::<T>,
            index,
        }
    }
}
