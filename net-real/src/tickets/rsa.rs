//! RSA keys for RS256.

use ring::rand::SystemRandom;
use ring::signature::{
    RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_SHA256, RsaKeyPair, RsaPublicKeyComponents,
};
use smalti_base::Error;

use super::formats::der;
use super::keys::invalid_key;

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

    /// Encodes the key in PKCS #1.
    pub(super) fn to_der(&self) -> Vec<u8> {
        der::rsa_pkcs1(&self.0.n, &self.0.e).expect("the numbers have at most 8192 bits")
    }
}

/// Signs `message`. Returns `None` if the key is inconsistent.
pub(super) fn sign(key: &RsaKeyPair, message: &[u8]) -> Option<Vec<u8>> {
    let mut signature = vec![0; key.public().modulus_len()];
    let result = key.sign(
        &RSA_PKCS1_SHA256,
        &SystemRandom::new(),
        message,
        &mut signature,
    );
    result.ok().map(|()| signature)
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
