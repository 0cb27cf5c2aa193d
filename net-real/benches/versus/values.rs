//! The keys, values and messages that all systems receive.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::SystemTime;

use bytes::BytesMut;
use serde::{Deserialize, Serialize};
use smalti::streams::Datum;

use crate::Result;

/// The size of a value in a single put, and of a small message, in bytes.
pub(crate) const SMALL_LEN: usize = 100;
/// The size of a value in a batch, in bytes.
const LARGE_LEN: usize = 1_000;
/// The number of values per batch. A batch must fit into the initial window of an HTTP/2 stream.
const BATCH_LEN: u64 = 50;
/// The total size of the values in a batch, in bytes.
pub(crate) const BATCH_BYTES: u64 = BATCH_LEN * LARGE_LEN as u64;
/// The number of large values per key that receives single puts.
const LARGE_PER_SMALL: u64 = 10;

/// Returns the wall-clock time, which all processes share.
pub(crate) fn unix_nanos() -> u64 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed();
    elapsed.unwrap_or_default().as_nanos() as u64
}

/// The key space of a map. Large values have even keys, and small values have odd keys between
/// them, so that single puts touch all parts of an index.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct State {
    /// The number of batches that fill the state.
    pub(crate) batches: u64,
}

impl State {
    pub(crate) fn of_megabytes(megabytes: u64) -> Self {
        let batches = megabytes * 1_000_000 / BATCH_BYTES;
        Self { batches }
    }

    pub(crate) fn small_keys(self) -> u64 {
        self.batches * BATCH_LEN / LARGE_PER_SMALL
    }

    pub(crate) fn small_key(self, number: u64) -> u64 {
        // Multiplying by a prime visits every key. The remainder of this one is large for each
        // power of ten, so consecutive keys are far apart.
        let slot = number % self.small_keys() * 2_654_435_761 % self.small_keys();
        slot * LARGE_PER_SMALL * 2 + 1
    }

    /// Returns the contents after every key has been written.
    pub(crate) fn to_map(self) -> BTreeMap<u64, String> {
        let small = (0..self.small_keys()).map(|it| (self.small_key(it), small_value(it)));
        let mut map = BTreeMap::new();
        map.extend((0..self.batches).flat_map(batch).chain(small));
        map
    }
}

/// Returns the keys and the large values of the batch with this index.
pub(crate) fn batch(index: u64) -> impl Iterator<Item = (u64, String)> {
    let slots = index * BATCH_LEN..(index + 1) * BATCH_LEN;
    slots.map(|slot| (slot * 2, "x".repeat(LARGE_LEN)))
}

/// Returns a value that starts with its [`Stamp`] as two hexadecimal numbers.
pub(crate) fn small_value(number: u64) -> String {
    let mut value = format!("{number:016x}{:016x}", unix_nanos());
    value.extend(std::iter::repeat_n('x', SMALL_LEN - value.len()));
    value
}

/// The number of a value or a message, and the wall-clock time of its creation.
pub(crate) struct Stamp {
    pub(crate) number: u64,
    pub(crate) sent: u64,
}

impl Stamp {
    /// Parses the start of a [`small_value`].
    pub(crate) fn of_value(value: &[u8]) -> Result<Self> {
        let field = |start: usize| {
            let digits = value
                .get(start..start + 16)
                .ok_or("the value is too short")?;
            Result::Ok(u64::from_str_radix(std::str::from_utf8(digits)?, 16)?)
        };
        let number = field(0)?;
        let sent = field(16)?;
        Ok(Self { number, sent })
    }
}

/// The message of logs, streams and calls. The NATS clients use Smalti's encoding, so both systems
/// transfer the same bytes and spend the same time on serialization.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Order {
    pub(crate) number: u64,
    sent: u64,
    symbol: String,
    price: f64,
    quantity: u32,
    note: String,
}

impl Order {
    /// Creates a message whose encoding has `len` bytes. MessagePack's variable-length integers
    /// change the size by up to four bytes.
    pub(crate) fn new(number: u64, len: usize) -> Self {
        static UNPADDED_LEN: LazyLock<usize> =
            LazyLock::new(|| Order::padded(u32::MAX.into(), 0).to_bytes().len());
        Self::padded(number, len - *UNPADDED_LEN)
    }

    fn padded(number: u64, padding: usize) -> Self {
        Self {
            number,
            sent: unix_nanos(),
            symbol: "EURUSD".to_owned(),
            price: 1.0825,
            quantity: 5_000,
            note: "x".repeat(padding),
        }
    }

    pub(crate) fn to_bytes(&self) -> BytesMut {
        let mut bytes = BytesMut::with_capacity(SMALL_LEN + self.note.len());
        self.encode(&mut bytes).expect("all fields can be encoded");
        bytes
    }

    pub(crate) fn stamp(&self) -> Stamp {
        let number = self.number;
        let sent = self.sent;
        Stamp { number, sent }
    }
}
