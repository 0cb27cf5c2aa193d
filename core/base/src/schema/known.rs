//! A process-wide cache of schemas, and encoding functions that check round trips.

use std::any::TypeId;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{OnceLock, RwLock};

use bytes::BytesMut;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::checked::{Checked, FailureReason};
use super::filled::{self, Field};
use super::labels::ShiftedVariant;
use super::shape::{Primitive, Schema, Shape};
use super::tracer::{self, TraceResult};
use crate::sync::IgnorePoison;
use crate::wire::{self, DecodeError, EncodeError};

/// The first this many values of each type are decoded after encoding, to check that they
/// round-trip.
const READ_BACK_FIRST: u32 = 8;

/// The number of slots in the thread-local cache.
const CACHE_SLOTS: usize = 16;

/// The cached information about one type.
struct TypeRecord {
    schema: Schema,
    /// A variant that would be decoded as a different variant.
    shifted: Option<ShiftedVariant>,
    /// Whether a value that the tracer generated failed to round-trip. If so, every encoded value
    /// is decoded and compared with the original.
    compares_values: bool,
    /// Whether a value has failed the round-trip check. If so, all later values are checked too.
    checks_all_values: AtomicBool,
    /// The number of upcoming values that are checked even if no check has failed.
    to_read_back: AtomicU32,
    /// The fields that have defaults, computed on first use.
    filled: OnceLock<Vec<Field>>,
}

/// A slot of the thread-local cache.
type CacheSlot = Option<(TypeId, &'static TypeRecord)>;

static GLOBAL_CACHE: RwLock<BTreeMap<TypeId, &'static TypeRecord>> = RwLock::new(BTreeMap::new());

thread_local! {
    static LOCAL_CACHE: [Cell<CacheSlot>; CACHE_SLOTS] = const { [const { Cell::new(None) }; CACHE_SLOTS] };
}

/// A hasher that extracts the hash value of a [`TypeId`].
#[derive(Default)]
struct TypeIdHasher(u64);

impl Hasher for TypeIdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = self.0.rotate_left(8) ^ u64::from(*byte);
        }
    }

    fn write_u64(&mut self, number: u64) {
        self.0 = number;
    }
}

impl Schema {
    /// Returns the schema of `T`, which depends only on its `Serialize` and `Deserialize`
    /// implementations.
    ///
    /// The first call for a type takes a few microseconds per enum variant. Later calls return a
    /// cached result in a few nanoseconds.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub mod streams { pub use smalti_base::schema::Schema; } }
    /// use smalti::streams::Schema;
    ///
    /// #[derive(serde::Serialize, serde::Deserialize)]
    /// struct Order { id: u64 }
    ///
    /// assert_eq!(Schema::of::<Order>().name(), Some("Order"));
    /// ```
    #[must_use]
    pub fn of<T: Serialize + DeserializeOwned + 'static>() -> &'static Self {
        &type_record::<T>().schema
    }
}

/// Returns the fields in the [schema](Schema::of) of `T` that have defaults.
///
/// The first call for a type takes a few microseconds per field.
pub fn filled<T: Serialize + DeserializeOwned + 'static>() -> &'static [Field] {
    let type_record = type_record::<T>();
    type_record
        .filled
        .get_or_init(|| filled::find::<T>(&type_record.schema))
}

/// The information that a peer requires to encode values for a type.
#[derive(Clone, Copy, Debug)]
pub struct TypeInfo {
    /// The schema of the type.
    #[doc(hidden)]
    pub schema: &'static Schema,
    /// Returns the fields that have defaults.
    #[doc(hidden)]
    pub filled: fn() -> &'static [Field],
}

impl TypeInfo {
    /// Returns the information for `T`.
    #[must_use]
    pub fn of<T: Serialize + DeserializeOwned + 'static>() -> Self {
        Self {
            schema: Schema::of::<T>(),
            filled: filled::<T>,
        }
    }
}

#[inline]
fn type_record<T: Serialize + DeserializeOwned + 'static>() -> &'static TypeRecord {
    let id = TypeId::of::<T>();
    let mut hasher = TypeIdHasher::default();
    id.hash(&mut hasher);
    let slot = hasher.finish() as usize % CACHE_SLOTS;
    let latest = LOCAL_CACHE.with(|latest| latest[slot].get());
    match latest {
        Some((of, type_record)) if of == id => type_record,
        _ => {
            let type_record = look_up(id, analyze::<T>);
            LOCAL_CACHE.with(|latest| latest[slot].set(Some((id, type_record))));
            type_record
        }
    }
}

/// Looks up a type in the global cache. Entries are never freed, because a binary has a fixed
/// number of types.
fn look_up(id: TypeId, analyze: fn() -> TypeRecord) -> &'static TypeRecord {
    let all = GLOBAL_CACHE.read().ignore_poison();
    if let Some(type_record) = all.get(&id) {
        return type_record;
    }
    drop(all);
    // Another thread may trace the same type concurrently, with the same result.
    let type_record = analyze();
    let mut all = GLOBAL_CACHE.write().ignore_poison();
    all.entry(id)
        .or_insert_with(|| Box::leak(Box::new(type_record)))
}

fn analyze<T: Serialize + DeserializeOwned + 'static>() -> TypeRecord {
    let TraceResult {
        schema,
        round_trips: comes_back,
        shifted,
    } = tracer::trace::<T>(|value| {
        let mut encoded = BytesMut::new();
        // A value that cannot be encoded is always rejected, so it requires no round-trip check.
        encode_checked(value, &mut encoded).is_err() || read_back::<T>(&encoded, true).is_ok()
    });
    TypeRecord {
        schema,
        shifted,
        compares_values: !comes_back,
        checks_all_values: AtomicBool::new(!comes_back),
        to_read_back: AtomicU32::new(READ_BACK_FIRST),
        filled: OnceLock::new(),
    }
}

/// Appends the encoding of `value` to `out`.
///
/// For the first few values of each type, this function checks that the encoding can be decoded.
/// Once a value has failed that check, all later values of its type are checked.
///
/// # Errors
/// Returns an [`EncodeError`] that names the unsupported serde attribute. `out` may then end with a
/// partial encoding, which the caller must truncate.
#[inline]
pub fn encode_into<T: Serialize + DeserializeOwned + 'static>(
    value: &T,
    out: &mut BytesMut,
) -> Result<(), EncodeError> {
    let start = out.len();
    encode_checked(value, out)?;
    let type_record = type_record::<T>();
    if type_record.checks_all_values.load(Ordering::Relaxed)
        || type_record.to_read_back.load(Ordering::Relaxed) > 0
    {
        return type_record.check_round_trip::<T>(&out[start..]);
    }
    Ok(())
}

/// Appends the encoding of `value` to `out`, and always checks that `T` can decode it.
///
/// Use this function for values that receivers must not reject.
///
/// # Errors
/// Fails like [`encode_into`], and also if the encoding cannot be decoded.
#[inline]
pub fn encode_readable<T: Serialize + DeserializeOwned + 'static>(
    value: &T,
    out: &mut BytesMut,
) -> Result<(), EncodeError> {
    let start = out.len();
    encode_into(value, out)?;
    match wire::decode_bounded::<T>(&out[start..]) {
        Ok(_) => Ok(()),
        Err(error) => Err(type_record::<T>().explain(Some(error))),
    }
}

/// Appends the encoding of `value` to `out`, and always checks that decoding and re-encoding it
/// produces the same bytes.
///
/// The check ensures that a replica that stores the decoded value agrees with a replica that stores
/// the bytes.
///
/// # Errors
/// Fails like [`encode_into`], and also if the value does not round-trip exactly.
pub fn encode_exactly<T: Serialize + DeserializeOwned + 'static>(
    value: &T,
    out: &mut BytesMut,
) -> Result<(), EncodeError> {
    let start = out.len();
    encode_checked(value, out)?;
    let encoded = &out[start..];
    let read: T =
        wire::decode_bounded(encoded).map_err(|error| type_record::<T>().explain(Some(error)))?;
    if wire::is_encoded_as(&read, encoded) {
        Ok(())
    } else {
        Err(type_record::<T>().explain(None))
    }
}

impl TypeRecord {
    #[cold]
    fn check_round_trip<T: Serialize + DeserializeOwned>(
        &self,
        encoded: &[u8],
    ) -> Result<(), EncodeError> {
        // The decrement is not atomic. A race only causes one additional value to be checked.
        let left = self.to_read_back.load(Ordering::Relaxed);
        self.to_read_back
            .store(left.saturating_sub(1), Ordering::Relaxed);
        read_back::<T>(encoded, self.compares_values).map_err(|error| {
            self.checks_all_values.store(true, Ordering::Relaxed);
            self.explain(error)
        })
    }

    /// Returns the most specific error for a value that does not round-trip.
    fn explain(&self, error: Option<DecodeError>) -> EncodeError {
        let of = self.schema.name().unwrap_or("the value").into();
        match (self.shifted, error) {
            _ if self.schema.is_self_describing() => EncodeError::SelfDescribing { type_name: of },
            (Some(ShiftedVariant { of, variant }), _) => EncodeError::VariantShifted {
                type_name: of,
                variant,
            },
            (None, Some(error)) => EncodeError::Unreadable {
                type_name: of,
                error,
            },
            (None, None) => EncodeError::RoundTripMismatch { type_name: of },
        }
    }
}

#[inline]
fn encode_checked<T: Serialize>(value: &T, out: &mut BytesMut) -> Result<(), EncodeError> {
    let reason = FailureReason::default();
    let checked = Checked {
        value,
        reason: &reason,
    };
    wire::encode_into(&checked, out).map_err(|error| reason.get().map_or(error, EncodeError::from))
}

/// Decodes a value. If `is_compared` is true, also checks that it has the same encoding again.
///
/// # Errors
/// Returns the decoding error, or `Err(None)` if the value has changed.
fn read_back<T: Serialize + DeserializeOwned>(
    encoded: &[u8],
    is_compared: bool,
) -> Result<(), Option<DecodeError>> {
    let value: T = wire::decode_bounded(encoded).map_err(Some)?;
    let is_same = || {
        let mut again = BytesMut::new();
        encode_checked(&value, &mut again).is_ok() && is_same(&again, encoded)
    };
    if is_compared && !is_same() {
        return Err(None);
    }
    Ok(())
}

/// Returns whether an encoding and its re-encoding represent the same value. The order of the bytes
/// is ignored, because a hash map may reorder its entries.
pub fn is_same(one: &[u8], other: &[u8]) -> bool {
    let sorted = |bytes: &[u8]| {
        let mut bytes = bytes.to_vec();
        bytes.sort_unstable();
        bytes
    };
    one == other || (one.len() == other.len() && sorted(one) == sorted(other))
}

impl Schema {
    /// Returns whether the type requires a self-describing format, which the wire format is not.
    fn is_self_describing(&self) -> bool {
        fn needs_type_tags(shape: &Shape) -> bool {
            matches!(shape, Shape::Primitive(Primitive::Any | Primitive::Ignored))
                || shape.children().into_iter().any(needs_type_tags)
        }
        needs_type_tags(&self.root)
            || self
                .types
                .iter()
                .any(|it| it.body.shapes().any(needs_type_tags))
    }
}
