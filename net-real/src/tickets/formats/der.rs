//! Conversions between the DER encodings of keys. `ring` validates the keys themselves.

use pkcs1::{RsaPublicKeyRef, UintRef};
use pkcs8::der::asn1::{AnyRef, OctetStringRef};
use pkcs8::der::oid::db::{rfc5912, rfc8410};
use pkcs8::der::{Decode, Encode};
use pkcs8::{AlgorithmIdentifierRef, PrivateKeyInfoRef, SubjectPublicKeyInfoRef};
use smalti_base::Error;
use smalti_base::id::PeerId;

use crate::tickets::keys::{VerifyingKey, invalid_key};

/// The types of keys that can sign tokens.
#[derive(Clone, Copy)]
pub(super) enum SignerType {
    Rsa,
    P256,
    P384,
    Ed25519,
}

impl SignerType {
    const ALL: [Self; 4] = [Self::Rsa, Self::P256, Self::P384, Self::Ed25519];

    fn identifier(self) -> AlgorithmIdentifierRef<'static> {
        let on_curve = |curve| AlgorithmIdentifierRef {
            oid: rfc5912::ID_EC_PUBLIC_KEY,
            parameters: Some(AnyRef::from(curve)),
        };
        match self {
            Self::Rsa => AlgorithmIdentifierRef {
                oid: rfc5912::RSA_ENCRYPTION,
                parameters: Some(AnyRef::NULL),
            },
            Self::P256 => on_curve(&rfc5912::SECP_256_R_1),
            Self::P384 => on_curve(&rfc5912::SECP_384_R_1),
            Self::Ed25519 => AlgorithmIdentifierRef {
                oid: rfc8410::ID_ED_25519,
                parameters: None,
            },
        }
    }

    /// Wraps a private key in the format of its type, such as SEC1, in PKCS #8.
    pub(super) fn to_pkcs8(self, key: &[u8]) -> Option<Vec<u8>> {
        let info = PrivateKeyInfoRef::new(self.identifier(), OctetStringRef::new(key).ok()?);
        info.to_der().ok()
    }
}

/// Parses a `SubjectPublicKeyInfo`, or an RSA key in PKCS #1.
pub(in crate::tickets) fn public_key(der: &[u8]) -> Result<VerifyingKey, Error> {
    let damaged = || invalid_key("the public key is damaged");
    let rsa = |der| {
        let key = RsaPublicKeyRef::from_der(der).map_err(|_| damaged())?;
        VerifyingKey::rs256(key.modulus.as_bytes(), key.public_exponent.as_bytes())
    };
    let Ok(info) = SubjectPublicKeyInfoRef::from_der(der) else {
        return rsa(der);
    };
    let key = info.subject_public_key.as_bytes().ok_or_else(damaged)?;
    let mut types = SignerType::ALL.into_iter();
    match types.find(|it| it.identifier() == info.algorithm) {
        Some(SignerType::Rsa) => rsa(key),
        Some(SignerType::P256) => VerifyingKey::es256(key),
        Some(SignerType::P384) => VerifyingKey::es384(key),
        Some(SignerType::Ed25519) => {
            let key = key.try_into().map_err(|_| damaged())?;
            Ok(VerifyingKey::ed_dsa(PeerId::from_bytes(key)))
        }
        None => Err(invalid_key(
            "expected a P-256, P-384, Ed25519 or RSA public key",
        )),
    }
}

/// Encodes an RSA public key, which consists of big-endian integers, in PKCS #1.
pub(in crate::tickets) fn rsa_pkcs1(modulus: &[u8], exponent: &[u8]) -> Option<Vec<u8>> {
    let key = RsaPublicKeyRef {
        modulus: UintRef::new(modulus).ok()?,
        public_exponent: UintRef::new(exponent).ok()?,
    };
    key.to_der().ok()
}

/// Encodes an Ed25519 private key in PKCS #8 (RFC 8410).
pub(in crate::tickets) fn ed25519_pkcs8(seed: &[u8; 32]) -> Option<Vec<u8>> {
    SignerType::Ed25519.to_pkcs8(&OctetStringRef::new(seed).ok()?.to_der().ok()?)
}

/// Returns the seed of an Ed25519 private key in PKCS #8, which `ring` must have validated.
pub(in crate::tickets) fn ed25519_seed(pkcs8: &[u8]) -> Option<[u8; 32]> {
    let info = PrivateKeyInfoRef::from_der(pkcs8).ok()?;
    let seed = <&OctetStringRef>::from_der(info.private_key.as_bytes()).ok()?;
    seed.as_bytes().try_into().ok()
}
