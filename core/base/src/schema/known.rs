//! What was found out about each type, once for the whole program.

use std::any::TypeId;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{OnceLock, RwLock};

use bytes::BytesMut;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::checked::{Checked, Reason};
use super::filled::{self, Field};
use super::labels::Shifted;
use super::shape::{Primitive, Schema, Shape};
use super::tracer::{self, Traced};
use crate::sync::IgnorePoison;
use crate::wire::{self, DecodeError, EncodeError};

/// So many values of each type are read back before they go anywhere.
const READ_BACK_FIRST: u32 = 8;

/// The types that a thread remembers without asking the others.
const RECENT: usize = 16;

/// What is known of a type.
struct Known {
    schema: Schema,
    /// A variant that is read as another one.
    shifted: Option<Shifted>,
    /// Values that were invented came back as others, so each one is compared.
    is_flawed: bool,
    /// A value could not be read again, so each one is read back.
    is_doubtful: AtomicBool,
    /// How many more values are read back in any case.
    to_read_back: AtomicU32,
    /// The fields that are filled where they are missing, once somebody has asked.
    filled: OnceLock<Vec<Field>>,
}

/// A type that was asked for.
type Recent = Option<(TypeId, &'static Known)>;

static ALL: RwLock<BTreeMap<TypeId, &'static Known>> = RwLock::new(BTreeMap::new());

thread_local! {
    static LATEST: [Cell<Recent>; RECENT] = const { [const { Cell::new(None) }; RECENT] };
}

/// Gives the number that a [`TypeId`] is hashed by.
#[derive(Default)]
struct Low(u64);

impl Hasher for Low {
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
    /// The schema of `T`: a pure function of its `Serialize` and `Deserialize`. Takes some microseconds for each variant of an
    /// enum when it is asked for the first time, and some nanoseconds from then on.
    #[must_use]
    pub fn of<T: Serialize + DeserializeOwned + 'static>() -> &'static Self {
        &known::<T>().schema
    }
}

/// The fields of the [schema](Schema::of) of `T` that it fills where they are missing. Asked for the first time it takes some
/// microseconds for each field.
pub fn filled<T: Serialize + DeserializeOwned + 'static>() -> &'static [Field] {
    let known = known::<T>();
    known
        .filled
        .get_or_init(|| filled::find::<T>(&known.schema))
}

/// What others have to know of a type to write for it.
#[derive(Clone, Copy, Debug)]
pub struct TypeInfo {
    /// The schema of the type.
    #[doc(hidden)]
    pub schema: &'static Schema,
    /// Gives the fields that it fills.
    #[doc(hidden)]
    pub filled: fn() -> &'static [Field],
}

impl TypeInfo {
    /// That of `T`.
    #[must_use]
    pub fn of<T: Serialize + DeserializeOwned + 'static>() -> Self {
        Self {
            schema: Schema::of::<T>(),
            filled: filled::<T>,
        }
    }
}

#[inline]
fn known<T: Serialize + DeserializeOwned + 'static>() -> &'static Known {
    let id = TypeId::of::<T>();
    let mut low = Low::default();
    id.hash(&mut low);
    let place = low.finish() as usize % RECENT;
    let latest = LATEST.with(|latest| latest[place].get());
    match latest {
        Some((of, known)) if of == id => known,
        _ => {
            let known = look_up(id, find_out::<T>);
            LATEST.with(|latest| latest[place].set(Some((id, known))));
            known
        }
    }
}

/// What is known of a type, from all threads. It is kept for ever: there are no more than the program has types.
fn look_up(id: TypeId, find_out: fn() -> Known) -> &'static Known {
    let all = ALL.read().ignore_poison();
    if let Some(known) = all.get(&id) {
        return known;
    }
    drop(all);
    // Another thread may do the same at this moment, and comes to the same.
    let known = find_out();
    let mut all = ALL.write().ignore_poison();
    all.entry(id).or_insert_with(|| Box::leak(Box::new(known)))
}

fn find_out<T: Serialize + DeserializeOwned + 'static>() -> Known {
    let Traced {
        schema,
        comes_back,
        shifted,
    } = tracer::trace::<T>(|value| {
        let mut encoded = BytesMut::new();
        // What cannot be encoded is refused each time.
        encode_checked(value, &mut encoded).is_err() || read_back::<T>(&encoded, true).is_ok()
    });
    Known {
        schema,
        shifted,
        is_flawed: !comes_back,
        is_doubtful: AtomicBool::new(!comes_back),
        to_read_back: AtomicU32::new(READ_BACK_FIRST),
        filled: OnceLock::new(),
    }
}

/// Appends the encoding of `value` to `out`, where it can be read again.
///
/// # Errors
/// [`EncodeError`], which names the attribute of serde's that the format cannot carry. `out` then ends with a part of the
/// encoding, which the caller cuts off.
#[inline]
pub fn encode_into<T: Serialize + DeserializeOwned + 'static>(
    value: &T,
    out: &mut BytesMut,
) -> Result<(), EncodeError> {
    let start = out.len();
    encode_checked(value, out)?;
    let known = known::<T>();
    if known.is_doubtful.load(Ordering::Relaxed) || known.to_read_back.load(Ordering::Relaxed) > 0 {
        return known.look_at::<T>(&out[start..]);
    }
    Ok(())
}

/// Appends the encoding of `value` to `out`, where the type reads it again. Each value is read back.
///
/// So whoever writes what others must not refuse has not been refused itself.
///
/// # Errors
/// As [`encode_into`].
#[inline]
pub fn encode_readable<T: Serialize + DeserializeOwned + 'static>(
    value: &T,
    out: &mut BytesMut,
) -> Result<(), EncodeError> {
    let start = out.len();
    encode_into(value, out)?;
    match wire::decode_bounded::<T>(&out[start..]) {
        Ok(_) => Ok(()),
        Err(error) => Err(known::<T>().explain(Some(error))),
    }
}

/// Appends the encoding of `value` to `out`, where the value that is read from it has the same one. Each value is read back.
///
/// So where some keep the value and others its encoding, all keep the same.
///
/// # Errors
/// As [`encode_into`].
pub fn encode_exactly<T: Serialize + DeserializeOwned + 'static>(
    value: &T,
    out: &mut BytesMut,
) -> Result<(), EncodeError> {
    let start = out.len();
    encode_checked(value, out)?;
    let encoded = &out[start..];
    let read: T =
        wire::decode_bounded(encoded).map_err(|error| known::<T>().explain(Some(error)))?;
    if wire::is_encoded_as(&read, encoded) {
        Ok(())
    } else {
        Err(known::<T>().explain(None))
    }
}

impl Known {
    #[cold]
    fn look_at<T: Serialize + DeserializeOwned>(&self, encoded: &[u8]) -> Result<(), EncodeError> {
        // Two threads may take the same number: then one value more is read back.
        let left = self.to_read_back.load(Ordering::Relaxed);
        self.to_read_back
            .store(left.saturating_sub(1), Ordering::Relaxed);
        read_back::<T>(encoded, self.is_flawed).map_err(|error| {
            self.is_doubtful.store(true, Ordering::Relaxed);
            self.explain(error)
        })
    }

    /// Why a value does not come back.
    fn explain(&self, error: Option<DecodeError>) -> EncodeError {
        let of = self.schema.name().unwrap_or("the value").into();
        match (self.shifted, error) {
            _ if self.schema.is_self_describing() => EncodeError::SelfDescribing { of },
            (Some(Shifted { of, variant }), _) => EncodeError::VariantShifted { of, variant },
            (None, Some(error)) => EncodeError::Unreadable { of, error },
            (None, None) => EncodeError::OtherValue { of },
        }
    }
}

#[inline]
fn encode_checked<T: Serialize>(value: &T, out: &mut BytesMut) -> Result<(), EncodeError> {
    let reason = Reason::default();
    let checked = Checked {
        value,
        reason: &reason,
    };
    wire::encode_into(&checked, out).map_err(|error| reason.get().map_or(error, EncodeError::from))
}

/// Decodes a value, and looks whether it is still the same where that `is_compared`.
///
/// # Errors
/// Where it cannot be decoded, or is another one: then there is no error of the codec's.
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

/// Whether two encodings of one type are of the same value, where one has come of the other. The entries of a map that hashes may
/// have changed their places.
pub fn is_same(one: &[u8], other: &[u8]) -> bool {
    let sorted = |bytes: &[u8]| {
        let mut bytes = bytes.to_vec();
        bytes.sort_unstable();
        bytes
    };
    one == other || (one.len() == other.len() && sorted(one) == sorted(other))
}

impl Schema {
    /// Whether the type asks the data what they are, which these do not say.
    fn is_self_describing(&self) -> bool {
        fn asks(shape: &Shape) -> bool {
            matches!(shape, Shape::Primitive(Primitive::Any | Primitive::Ignored))
                || shape.inside().into_iter().any(asks)
        }
        asks(&self.root) || self.types.iter().any(|it| it.body.shapes().any(asks))
    }
}
