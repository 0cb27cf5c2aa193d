//! The checksummed framing of the records in history files and in the event files of groups.
//!
//! | Bytes | Field |
//! | --- | --- |
//! | 8 | Checksum of the record's position in the file and of its length |
//! | 4 | Length of the remaining fields |
//! | 8 | Checksum of the payload |
//! | | Payload |
//!
//! The first checksum lets a reader find the next record after a corrupt length. The checksum also
//! covers the record's position in the file, so that a copy of a record inside a message is not
//! mistaken for a record.

use bytes::{Buf, BufMut, Bytes, BytesMut};

pub(super) const CHECKSUM_LEN: usize = 8;

/// The number of bytes that [`decode_len`] requires.
pub const PREFIX_LEN: usize = CHECKSUM_LEN + 4;

/// Appends a record to `out`, which will be written at byte `start` of a file. `write` appends the
/// payload.
pub fn encode(start: u64, out: &mut BytesMut, write: impl FnOnce(&mut BytesMut)) {
    let at = out.len();
    out.put_bytes(0, PREFIX_LEN + CHECKSUM_LEN);
    write(out);
    let (mut header, payload) = out[at..].split_at_mut(PREFIX_LEN + CHECKSUM_LEN);
    let len = (CHECKSUM_LEN + payload.len()) as u32;
    header.put_slice(&prefix_checksum(start + at as u64, len));
    header.put_u32_le(len);
    header.put_slice(&checksum(payload));
}

/// Returns the total length of the record that starts with `prefix` at byte `position` of a file,
/// or `None` if the prefix is not intact.
#[must_use]
pub fn decode_len(position: u64, prefix: &[u8]) -> Option<usize> {
    let len = prefix.get(CHECKSUM_LEN..PREFIX_LEN)?.get_u32_le();
    (prefix_checksum(position, len) == prefix[..CHECKSUM_LEN]).then(|| PREFIX_LEN + len as usize)
}

/// Returns the payload of a whole record whose prefix is intact, or `None` if it is corrupt.
#[must_use]
pub fn payload(record: &Bytes) -> Option<Bytes> {
    let (expected, payload) = record.get(PREFIX_LEN..)?.split_at_checked(CHECKSUM_LEN)?;
    (checksum(payload) == expected).then(|| record.slice_ref(payload))
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_LEN] {
    let hash = blake3::hash(bytes);
    std::array::from_fn(|index| hash.as_bytes()[index])
}

fn prefix_checksum(position: u64, len: u32) -> [u8; CHECKSUM_LEN] {
    checksum(
        (u128::from(len) << 64 | u128::from(position))
            .to_le_bytes()
            .as_slice(),
    )
}
