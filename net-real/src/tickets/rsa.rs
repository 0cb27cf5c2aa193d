//! RSA public keys for RS256, and their encoding as a `SubjectPublicKeyInfo` (RFC 3279).

use ring::signature::{RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents};

use smalti_base::Error;

use super::keys::invalid_key;

const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const SEQUENCE: u8 = 0x30;

/// The DER `AlgorithmIdentifier` of `rsaEncryption`.
const RSA_ENCRYPTION: &[u8] = &[
    0x30, 0x0d, 0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01, 0x05, 0x00,
];

pub(super) struct PublicKey(RsaPublicKeyComponents<Vec<u8>>);

impl PublicKey {
    /// Creates a key from big-endian integers.
    ///
    /// `ring` validates a key only while it verifies a signature. The same limits are checked here,
    /// so that an unusable key is reported when it is loaded.
    pub(super) fn new(modulus: &[u8], exponent: &[u8]) -> Result<Self, Error> {
        let n = without_leading_zeros(modulus);
        let e = without_leading_zeros(exponent);
        let is_odd = |number: &[u8]| number.last().is_some_and(|byte| byte % 2 == 1);
        let reason = if !(2_048..=8_192).contains(&bits(&n)) {
            format!("the RSA modulus has {} bits; use 2048 to 8192", bits(&n))
        } else if !is_odd(&n) {
            "the RSA modulus must be odd".to_owned()
        } else if !is_odd(&e) || !(2..=33).contains(&bits(&e)) {
            "the RSA exponent must be odd, at least 3 and below 2^33".to_owned()
        } else {
            return Ok(Self(RsaPublicKeyComponents { n, e }));
        };
        Err(invalid_key(reason))
    }

    pub(super) fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        let result = self
            .0
            .verify(&RSA_PKCS1_2048_8192_SHA256, message, signature);
        result.is_ok()
    }

    pub(super) fn to_der(&self) -> Vec<u8> {
        let integer = |number: &[u8]| {
            // DER integers are signed.
            let sign: &[u8] = if number[0] < 0x80 { &[] } else { &[0] };
            write(INTEGER, &[sign, number])
        };
        let key = write(SEQUENCE, &[&integer(&self.0.n), &integer(&self.0.e)]);
        write(
            SEQUENCE,
            &[RSA_ENCRYPTION, &write(BIT_STRING, &[&[0], &key])],
        )
    }
}

/// Returns the modulus and the exponent, or `None` if `der` is not an RSA public key.
pub(super) fn parse(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let info = read_last(SEQUENCE, der)?;
    let key = read_last(BIT_STRING, info.strip_prefix(RSA_ENCRYPTION)?)?;
    let key = read_last(SEQUENCE, key.strip_prefix(&[0])?)?;
    let (modulus, rest) = read(INTEGER, key)?;
    Some((modulus, read_last(INTEGER, rest)?))
}

/// Splits `der` into the contents of its first element, which must have `tag`, and the remainder.
fn read(tag: u8, der: &[u8]) -> Option<(&[u8], &[u8])> {
    match der.strip_prefix(&[tag])? {
        [len @ 0..=0x7f, rest @ ..] | [0x81, len, rest @ ..] => {
            rest.split_at_checked(usize::from(*len))
        }
        [0x82, high, low, rest @ ..] => {
            rest.split_at_checked(u16::from_be_bytes([*high, *low]).into())
        }
        _ => None,
    }
}

fn read_last(tag: u8, der: &[u8]) -> Option<&[u8]> {
    let (contents, rest) = read(tag, der)?;
    rest.is_empty().then_some(contents)
}

/// Encodes an element whose contents are the concatenation of `parts`.
fn write(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let contents = parts.concat();
    let mut len = without_leading_zeros(&contents.len().to_be_bytes());
    if contents.len() >= 0x80 {
        len.insert(0, 0x80 | len.len() as u8);
    }
    [vec![tag], len, contents].concat()
}

fn without_leading_zeros(number: &[u8]) -> Vec<u8> {
    number
        .iter()
        .copied()
        .skip_while(|byte| *byte == 0)
        .collect()
}

/// Returns the bit length of a big-endian integer that has no leading zero bytes.
fn bits(number: &[u8]) -> usize {
    let unused = number.first().map_or(0, |byte| byte.leading_zeros());
    number.len() * 8 - unused as usize
}
