//! Sample values for the tracer. Each sample is tried if the type has rejected the previous ones.

pub(super) const BOOLS: &[bool] = &[false, true];
pub(super) const UNSIGNED: &[u8] = &[1, 0, 2, 10, 100];
pub(super) const SIGNED: &[i8] = &[1, 0, 2, 10, 100, -1];
pub(super) const FLOATS: &[f32] = &[1.0, 0.0, 0.5, 100.0, -1.0];
pub(super) const CHARS: &[char] = &['a', '0', 'A', ' '];

/// Strings in common formats.
pub(super) const TEXTS: &[&str] = &[
    "",
    "0",
    "1",
    "a",
    "true",
    "127.0.0.1:1",
    "127.0.0.1",
    "::1",
    "10.0.0.0/8",
    "1.0.0",
    "a.b",
    "a@b.c",
    "http://a.b/",
    "/a",
    "1970-01-01",
    "00:00:00",
    "1970-01-01T00:00:00",
    "1970-01-01T00:00:00Z",
    "1970-01-01T00:00:00.000Z",
    "PT1S",
    "UTC",
    "EUR",
    "en",
    "00000000-0000-0000-0000-000000000000",
    "0x0000000000000000000000000000000000000000",
    "00000000000000000000000000000000",
    "0000000000000000000000000000000000000000000000000000000000000000",
    "{}",
];

/// The lengths of the sample byte strings, which consist of zeros.
pub(super) const BYTES_LENS: &[usize] = &[0, 1, 2, 4, 8, 12, 16, 20, 24, 32, 33, 48, 64];

/// A buffer for the longest of [`BYTES_LENS`].
pub(super) const ZEROES: [u8; 64] = [0; 64];

/// The lengths of sequences and maps while exploring. One element is enough to reveal the shape.
pub(super) const LENS_EXPLORING: &[usize] = &[1, 0, 2, 3, 4];
/// The lengths of sequences and maps while finishing, smallest first.
pub(super) const LENS_FINISHING: &[usize] = &[0, 1, 2, 3, 4];
