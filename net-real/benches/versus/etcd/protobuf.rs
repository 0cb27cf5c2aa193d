//! The parts of the Protocol Buffers encoding that etcd's messages require.

use bytes::Buf;

use crate::Result;

const VARINT: u64 = 0;
const LENGTH_DELIMITED: u64 = 2;

/// Encodes an integer or a boolean field.
pub(super) fn integer(number: u64, value: u64) -> Vec<u8> {
    let mut encoded = Vec::new();
    put_varint(&mut encoded, (number << 3) | VARINT);
    put_varint(&mut encoded, value);
    encoded
}

/// Encodes a field that contains bytes or a message.
pub(super) fn field(number: u64, bytes: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(bytes.len() + 4);
    put_varint(&mut encoded, (number << 3) | LENGTH_DELIMITED);
    put_varint(&mut encoded, bytes.len() as u64);
    encoded.extend_from_slice(bytes);
    encoded
}

fn put_varint(output: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        output.push(value as u8 | 0x80);
        value >>= 7;
    }
    output.push(value as u8);
}

/// A decoded field.
pub(super) struct Field<'a> {
    /// The value of an integer field, or the length of `bytes`.
    pub(super) integer: u64,
    pub(super) bytes: &'a [u8],
}

/// Removes the fields of `message` up to the next field with this number, and returns that field.
pub(super) fn next<'a>(message: &mut &'a [u8], number: u64) -> Result<Option<Field<'a>>> {
    while !message.is_empty() {
        let tag = get_varint(message)?;
        let integer = get_varint(message)?;
        let bytes = match tag & 7 {
            VARINT => &[],
            LENGTH_DELIMITED => message
                .split_off(..integer as usize)
                .ok_or("truncated field")?,
            kind => return Err(format!("unsupported wire type {kind}").into()),
        };
        if tag >> 3 == number {
            return Ok(Some(Field { integer, bytes }));
        }
    }
    Ok(None)
}

/// Returns the first field with this number, which must exist.
pub(super) fn get(mut message: &[u8], number: u64) -> Result<Field<'_>> {
    let field = next(&mut message, number)?;
    field.ok_or_else(|| format!("the response lacks field {number}").into())
}

fn get_varint(input: &mut &[u8]) -> Result<u64> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = input.try_get_u8()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err("an integer is too long".into())
}
