//! The DER envelopes of keys. `ring` and `rustls` validate what is inside, but expose neither a
//! conversion to PKCS #8, the parts of a public key, nor the extensions of a certificate.

use rustls::pki_types::AlgorithmIdentifier;

const BOOLEAN: u8 = 0x01;
const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const OCTET_STRING: u8 = 0x04;
const OBJECT_IDENTIFIER: u8 = 0x06;
const SEQUENCE: u8 = 0x30;

/// The optional fields of a certificate.
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;

/// The object identifiers of two extensions.
const KEY_USAGE: &[u8] = &[0x55, 0x1d, 0x0f];
const BASIC_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 0x13];

/// The key usages `digitalSignature` and `nonRepudiation`.
const SIGNING_USAGES: u8 = 0b1100_0000;

/// The fields of a certificate that state what its key is for (RFC 5280, section 4).
pub(super) struct KeyPurpose<'a> {
    pub(super) issuer: &'a [u8],
    pub(super) subject: &'a [u8],
    pub(super) is_authority: bool,
    pub(super) may_sign: bool,
}

impl<'a> KeyPurpose<'a> {
    pub(super) fn parse(certificate: &'a [u8]) -> Option<Self> {
        let (fields, _signature) = read(SEQUENCE, read_last(SEQUENCE, certificate)?)?;
        let (_serial, rest) = read(INTEGER, skip(VERSION, fields))?;
        let (_algorithm, rest) = read(SEQUENCE, rest)?;
        let (issuer, rest) = read(SEQUENCE, rest)?;
        let (_validity, rest) = read(SEQUENCE, rest)?;
        let (subject, rest) = read(SEQUENCE, rest)?;
        let (_key, rest) = read(SEQUENCE, rest)?;
        let mut extensions = match rest {
            [] => rest,
            _ => read_last(SEQUENCE, read_last(EXTENSIONS, rest)?)?,
        };
        let mut purpose = Self {
            issuer,
            subject,
            is_authority: false,
            may_sign: true,
        };
        while !extensions.is_empty() {
            let extension;
            (extension, extensions) = read(SEQUENCE, extensions)?;
            let (id, rest) = read(OBJECT_IDENTIFIER, extension)?;
            let value = read_last(OCTET_STRING, skip(BOOLEAN, rest))?;
            if id == KEY_USAGE {
                let usages = read_last(BIT_STRING, value)?.get(1);
                purpose.may_sign = usages.is_some_and(|it| it & SIGNING_USAGES != 0);
            } else if id == BASIC_CONSTRAINTS {
                let flag = read(BOOLEAN, read_last(SEQUENCE, value)?);
                purpose.is_authority = flag.is_some_and(|(flag, _)| flag != [0]);
            }
        }
        Some(purpose)
    }
}

/// The parts of a `SubjectPublicKeyInfo` (RFC 5280, section 4.1).
pub(super) struct KeyInfo<'a> {
    /// The contents of the `AlgorithmIdentifier`.
    pub(super) algorithm: &'a [u8],
    pub(super) key: &'a [u8],
}

impl<'a> KeyInfo<'a> {
    pub(super) fn parse(der: &'a [u8]) -> Option<Self> {
        let (algorithm, rest) = read(SEQUENCE, read_last(SEQUENCE, der)?)?;
        let key = read_last(BIT_STRING, rest)?.strip_prefix(&[0])?;
        Some(Self { algorithm, key })
    }
}

/// An `RSAPublicKey` (PKCS #1), as big-endian integers.
pub(in crate::tickets) struct RsaNumbers<'a> {
    pub(in crate::tickets) modulus: &'a [u8],
    pub(in crate::tickets) exponent: &'a [u8],
}

impl<'a> RsaNumbers<'a> {
    pub(super) fn parse(der: &'a [u8]) -> Option<Self> {
        let (modulus, rest) = read(INTEGER, read_last(SEQUENCE, der)?)?;
        let exponent = read_last(INTEGER, rest)?;
        Some(Self { modulus, exponent })
    }

    /// Encodes the numbers, which must have no leading zeros.
    pub(in crate::tickets) fn to_der(&self) -> Vec<u8> {
        let integers = [self.modulus, self.exponent].map(|number| match number {
            // DER integers are signed.
            [0..0x80, ..] => write(INTEGER, number),
            _ => write(INTEGER, &[&[0], number].concat()),
        });
        sequence(&integers.concat())
    }
}

/// Wraps a private key in the format of its algorithm, such as SEC1, in PKCS #8 (RFC 5958).
pub(super) fn pkcs8(algorithm: &AlgorithmIdentifier, key: &[u8]) -> Vec<u8> {
    let version = write(INTEGER, &[0]);
    sequence(&[version, sequence(algorithm), write(OCTET_STRING, key)].concat())
}

/// Encodes an Ed25519 private key as PKCS #8 (RFC 8410).
pub(in crate::tickets) fn ed25519_pkcs8(seed: &[u8; 32]) -> Vec<u8> {
    let algorithm = &rustls::pki_types::alg_id::ED25519;
    pkcs8(algorithm, &write(OCTET_STRING, seed))
}

/// Returns the seed of an Ed25519 private key in PKCS #8, which `ring` must have validated.
pub(in crate::tickets) fn ed25519_seed(pkcs8: &[u8]) -> Option<[u8; 32]> {
    let (_version, rest) = read(INTEGER, read_last(SEQUENCE, pkcs8)?)?;
    let (_algorithm, rest) = read(SEQUENCE, rest)?;
    let (key, _) = read(OCTET_STRING, rest)?;
    read_last(OCTET_STRING, key)?.try_into().ok()
}

fn sequence(contents: &[u8]) -> Vec<u8> {
    write(SEQUENCE, contents)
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

/// Removes the first element of `der` if it has `tag`.
fn skip(tag: u8, der: &[u8]) -> &[u8] {
    read(tag, der).map_or(der, |(_, rest)| rest)
}

fn read_last(tag: u8, der: &[u8]) -> Option<&[u8]> {
    let (contents, rest) = read(tag, der)?;
    rest.is_empty().then_some(contents)
}

fn write(tag: u8, contents: &[u8]) -> Vec<u8> {
    let len = contents.len().to_be_bytes();
    let len = &len[contents.len().leading_zeros() as usize / 8..];
    match contents.len() {
        short @ 0..0x80 => [&[tag, short as u8], contents].concat(),
        _ => [&[tag, 0x80 | len.len() as u8], len, contents].concat(),
    }
}
