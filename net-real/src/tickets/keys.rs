//! Keys that sign and verify tokens.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, RwLock};

use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{
    self, EcdsaKeyPair, EcdsaSigningAlgorithm, EcdsaVerificationAlgorithm, Ed25519KeyPair, KeyPair,
    RsaKeyPair, UnparsedPublicKey,
};
use rustls::pki_types::{AlgorithmIdentifier, alg_id};
use rustls::sign::public_key_to_spki;
use smalti_base::error::{Error, invalid_input};
use smalti_base::id::{Digest, PeerId, SecretKey, Signature};
use smalti_base::sync::IgnorePoison;
use smalti_core::watch;

use super::formats::{self, der, pem};
use super::rsa;
use crate::quic_runtime::random_bytes;

/// The parameters of an ECDSA algorithm.
struct Curve {
    algorithm: Algorithm,
    signing: &'static EcdsaSigningAlgorithm,
    verification: &'static EcdsaVerificationAlgorithm,
    /// The length of an uncompressed point, in bytes.
    point_len: usize,
    identifier: AlgorithmIdentifier,
}

static P256: Curve = Curve {
    algorithm: Algorithm::Es256,
    signing: &signature::ECDSA_P256_SHA256_FIXED_SIGNING,
    verification: &signature::ECDSA_P256_SHA256_FIXED,
    point_len: 65,
    identifier: alg_id::ECDSA_P256,
};

static P384: Curve = Curve {
    algorithm: Algorithm::Es384,
    signing: &signature::ECDSA_P384_SHA384_FIXED_SIGNING,
    verification: &signature::ECDSA_P384_SHA384_FIXED,
    point_len: 97,
    identifier: alg_id::ECDSA_P384,
};

/// An algorithm with which a [`SigningKey`] signs tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Algorithm {
    /// HMAC with SHA-256. Every node that verifies tokens can also issue them.
    Hs256,
    /// HMAC with SHA-384. Every node that verifies tokens can also issue them.
    Hs384,
    /// HMAC with SHA-512. Every node that verifies tokens can also issue them.
    Hs512,
    /// ECDSA on the curve P-256 with SHA-256.
    Es256,
    /// ECDSA on the curve P-384 with SHA-384.
    Es384,
    /// `EdDSA` with an Ed25519 key.
    EdDsa,
    /// RSA with PKCS #1 v1.5 padding and SHA-256. Such a key can be
    /// [loaded](SigningKey::from_pem), but not generated.
    Rs256,
}

impl Algorithm {
    /// Returns the algorithm's name in the `alg` header (RFC 7518 and RFC 8037).
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Hs256 => "HS256",
            Self::Hs384 => "HS384",
            Self::Hs512 => "HS512",
            Self::Es256 => "ES256",
            Self::Es384 => "ES384",
            Self::EdDsa => "EdDSA",
            Self::Rs256 => "RS256",
        }
    }
}

pub(super) fn invalid_key(reason: impl fmt::Display) -> Error {
    invalid_input(format!("invalid key: {reason}"))
}

fn fingerprint(key: &[u8]) -> Digest {
    Digest::of("fingerprint of a verifying key", &[key])
}

/// A function that takes a message and a signature, and returns whether the signature is valid.
type VerifyFn = dyn Fn(&[u8], &[u8]) -> bool + Send + Sync;

/// A key that verifies the signatures of tokens.
///
/// Each key has exactly one algorithm, and rejects tokens whose header specifies another. `EdDSA`
/// and `Ed25519` (RFC 9864) are two names of one algorithm.
///
/// # Examples
/// ```
/// use smalti::tickets::{Algorithm, Jwt, SigningKey, VerifyingKey};
///
/// // The issuer exports its public key.
/// let issuer = SigningKey::generate(Algorithm::Es256);
/// let pem = issuer.verifying_key().to_pem().expect("ES256 has a public key");
///
/// // Each node imports it.
/// let jwt = Jwt::with_key(VerifyingKey::from_pem(&pem)?);
/// # Ok::<(), smalti::Error>(())
/// ```
#[derive(Clone)]
pub struct VerifyingKey {
    /// The key id (`kid`). A key without an id is tried for every token.
    id: Option<String>,
    algorithm: String,
    checks: Arc<VerifyFn>,
    /// A digest of the key, or of the name of a custom key's function.
    fingerprint: Digest,
    /// The key as a DER `SubjectPublicKeyInfo`, or `None` for HMAC and custom keys.
    pub(super) der: Option<Vec<u8>>,
}

impl VerifyingKey {
    /// Identifies the key without revealing it.
    pub(super) fn description(&self) -> String {
        let id = self.id.as_deref().unwrap_or_default();
        format!("{}:{id}:{}", self.algorithm, self.fingerprint.short())
    }

    fn public(
        algorithm: Algorithm,
        der: &[u8],
        checks: impl Fn(&[u8], &[u8]) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            fingerprint: fingerprint(der),
            der: Some(der.to_vec()),
            ..Self::custom(algorithm.name(), checks)
        }
    }

    /// Creates a key for a custom algorithm.
    ///
    /// `checks` receives a message and a signature, and returns whether the signature is valid.
    /// Tokens with the algorithm `none` are always rejected.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{Jwt, VerifyingKey};
    ///
    /// # fn verify_ps256(_message: &[u8], _signature: &[u8]) -> bool { false }
    /// // `verify_ps256` checks the signature using another cryptography library.
    /// let key = VerifyingKey::custom("PS256", verify_ps256);
    /// let jwt = Jwt::with_key(key);
    /// ```
    pub fn custom(
        algorithm: impl Into<String>,
        checks: impl Fn(&[u8], &[u8]) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            id: None,
            algorithm: algorithm.into(),
            fingerprint: fingerprint(std::any::type_name_of_val(&checks).as_bytes()),
            checks: Arc::new(checks),
            der: None,
        }
    }

    /// Creates an HS256 key from a shared secret. Any node that has the secret can issue tokens.
    ///
    /// # Errors
    /// Fails if the secret is shorter than 32 bytes.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::{Jwt, VerifyingKey};
    ///
    /// let secret = std::fs::read("jwt.secret")?;
    /// let jwt = Jwt::with_key(VerifyingKey::hs256(&secret)?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn hs256(secret: &[u8]) -> Result<Self, Error> {
        Ok(SigningKey::hs256(secret)?.verifying_key())
    }

    /// Creates an HS384 key from a shared secret. Any node that has the secret can issue tokens.
    ///
    /// # Errors
    /// Fails if the secret is shorter than 48 bytes.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::{Jwt, VerifyingKey};
    ///
    /// let secret = std::fs::read("jwt.secret")?;
    /// let jwt = Jwt::with_key(VerifyingKey::hs384(&secret)?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn hs384(secret: &[u8]) -> Result<Self, Error> {
        Ok(SigningKey::hs384(secret)?.verifying_key())
    }

    /// Creates an HS512 key from a shared secret. Any node that has the secret can issue tokens.
    ///
    /// # Errors
    /// Fails if the secret is shorter than 64 bytes.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::{Jwt, VerifyingKey};
    ///
    /// let secret = std::fs::read("jwt.secret")?;
    /// let jwt = Jwt::with_key(VerifyingKey::hs512(&secret)?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn hs512(secret: &[u8]) -> Result<Self, Error> {
        Ok(SigningKey::hs512(secret)?.verifying_key())
    }

    /// Creates an ES256 key from an uncompressed P-256 point: the byte 4, then `x` and `y`.
    ///
    /// # Errors
    /// Fails if `point` does not have 65 bytes or does not start with 4.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::VerifyingKey;
    ///
    /// // `x` and `y` are the decoded coordinates of a JSON Web Key.
    /// fn import(x: [u8; 32], y: [u8; 32]) -> Result<VerifyingKey, smalti::Error> {
    ///     VerifyingKey::es256(&[&[4][..], &x[..], &y[..]].concat())
    /// }
    /// ```
    pub fn es256(point: &[u8]) -> Result<Self, Error> {
        Self::ecdsa(&P256, point)
    }

    /// Creates an ES384 key from an uncompressed P-384 point: the byte 4, then `x` and `y`.
    ///
    /// # Errors
    /// Fails if `point` does not have 97 bytes or does not start with 4.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::VerifyingKey;
    ///
    /// // `x` and `y` are the decoded coordinates of a JSON Web Key.
    /// fn import(x: [u8; 48], y: [u8; 48]) -> Result<VerifyingKey, smalti::Error> {
    ///     VerifyingKey::es384(&[&[4][..], &x[..], &y[..]].concat())
    /// }
    /// ```
    pub fn es384(point: &[u8]) -> Result<Self, Error> {
        Self::ecdsa(&P384, point)
    }

    fn ecdsa(curve: &Curve, point: &[u8]) -> Result<Self, Error> {
        let name = curve.algorithm.name();
        let len = curve.point_len;
        if point.len() != len || point[0] != 4 {
            return Err(invalid_key(format_args!(
                "an {name} key must be an uncompressed point, which has {len} bytes and starts \
                 with 4"
            )));
        }
        let key = UnparsedPublicKey::new(curve.verification, point.to_vec());
        let checks = move |message: &[u8], signature: &[u8]| key.verify(message, signature).is_ok();
        let der = public_key_to_spki(&curve.identifier, point);
        Ok(Self::public(curve.algorithm, &der, checks))
    }

    /// Creates an RS256 key from a big-endian RSA modulus and public exponent.
    ///
    /// These are the base64url-decoded members `n` and `e` of a JSON Web Key.
    ///
    /// # Errors
    /// Fails unless the modulus is odd and has 2,048 to 8,192 bits, and
    /// the exponent is odd, at least 3 and below 2³³.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::VerifyingKey;
    ///
    /// // Most RSA keys have the public exponent 65,537.
    /// fn import(modulus: &[u8]) -> Result<VerifyingKey, smalti::Error> {
    ///     VerifyingKey::rs256(modulus, &[1, 0, 1])
    /// }
    /// ```
    pub fn rs256(modulus: &[u8], exponent: &[u8]) -> Result<Self, Error> {
        let key = rsa::PublicKey::new(modulus, exponent)?;
        let der = public_key_to_spki(&alg_id::RSA_ENCRYPTION, key.to_der());
        let checks = move |message: &[u8], signature: &[u8]| key.verify(message, signature);
        Ok(Self::public(Algorithm::Rs256, &der, checks))
    }

    /// Creates an `EdDSA` key from an Ed25519 public key, which has the same format as a peer id.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{Jwt, VerifyingKey};
    ///
    /// # fn example(admin: smalti::PeerId) {
    /// // Trust the tokens that are signed with the secret key of the node `admin`.
    /// let jwt = Jwt::with_key(VerifyingKey::ed_dsa(admin));
    /// # }
    /// ```
    #[must_use]
    pub fn ed_dsa(public: PeerId) -> Self {
        let checks = move |message: &[u8], signature: &[u8]| {
            let signature = <&[u8; 64]>::try_from(signature).map(Signature::from_bytes);
            signature.is_ok_and(|signature| public.verify(message, &signature).is_ok())
        };
        let der = public_key_to_spki(&alg_id::ED25519, public.as_bytes());
        Self::public(Algorithm::EdDsa, &der, checks)
    }

    /// Parses a PEM public key or certificate, like [`parse_all`](Self::parse_all).
    ///
    /// # Errors
    /// Fails if `parse_all` fails, or finds more than one key.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::{Jwt, VerifyingKey};
    ///
    /// let pem = std::fs::read_to_string("issuer.pub")?;
    /// let jwt = Jwt::with_key(VerifyingKey::from_pem(&pem)?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn from_pem(text: &str) -> Result<Self, Error> {
        match <[Self; 1]>::try_from(Self::parse_all(text)?) {
            Ok([key]) => Ok(key),
            Err(keys) => Err(invalid_key(format_args!(
                "found {} keys instead of one; load them with `VerifyingKey::parse_all`",
                keys.len()
            ))),
        }
    }

    /// Parses all usable public keys of a file, which has one of these formats:
    ///
    /// - A JSON Web Key Set (RFC 7517), or one of its keys. Each key retains its id (`kid`).
    /// - PEM with any number of `PUBLIC KEY`, `RSA PUBLIC KEY` and `CERTIFICATE` sections. A
    ///   certificate only supplies its key: its signature and its validity period are not checked.
    ///   A certificate is omitted if it has issued another one in the file, or if it is marked as
    ///   an authority and the file has another kind of key. Self-signed certificates are often
    ///   marked as authorities (`CA:TRUE`), so the key of an authority is trusted if its
    ///   certificate is alone in the file.
    ///
    /// A key's type determines its algorithm: ES256 for P-256, ES384 for P-384, `EdDSA` for
    /// Ed25519, and RS256 for RSA. Keys for encryption are omitted, and other unusable keys are
    /// omitted with a warning in the log. Examples are a key for PS256 or P-521, and a certificate
    /// whose key usage excludes signatures.
    ///
    /// The file may have a byte order mark, and its line breaks may be CRLF, spaces or the two
    /// characters `\n`. Keys that are commented out with `#`, `;` or `//` are ignored.
    ///
    /// # Errors
    /// Fails if the file is not UTF-8, is malformed, or has no usable key. The error contains no
    /// part of the file.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::{Jwt, KeySet, VerifyingKey};
    ///
    /// let keys = KeySet::new(VerifyingKey::parse_all(std::fs::read("jwks.json")?)?);
    /// let jwt = Jwt::with_keys(&keys);
    ///
    /// // After the provider has rotated its keys:
    /// keys.replace(VerifyingKey::parse_all(std::fs::read("jwks.json")?)?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn parse_all(file: impl AsRef<[u8]>) -> Result<Vec<Self>, Error> {
        formats::public_keys(file.as_ref())
    }

    /// Sets the key id. By default, the key has no id.
    ///
    /// A token with a `kid` header is verified only with keys that have this id or no id.
    #[must_use]
    pub fn with_id(mut self, id: impl Into<String>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// Returns the public key in the format that [`from_pem`](Self::from_pem) parses, or `None` for
    /// HMAC and custom keys.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{Algorithm, SigningKey};
    ///
    /// let key = SigningKey::generate(Algorithm::EdDsa).verifying_key();
    /// assert!(key.to_pem().unwrap().starts_with("-----BEGIN PUBLIC KEY-----"));
    /// ```
    #[must_use]
    pub fn to_pem(&self) -> Option<String> {
        self.der.as_ref().map(|der| pem::encode("PUBLIC KEY", der))
    }

    /// Returns whether this key produced `signature`.
    ///
    /// The key determines the algorithm, and a token that specifies another one is rejected.
    /// Otherwise an attacker could use the public key as an HS256 secret, or claim that the token
    /// needs no signature.
    pub(super) fn has_signed(&self, algorithm: &str, message: &[u8], signature: &[u8]) -> bool {
        self.has_algorithm(algorithm)
            && !algorithm.eq_ignore_ascii_case("none")
            && (self.checks)(message, signature)
    }

    pub(super) fn has_algorithm(&self, name: &str) -> bool {
        // A custom `EdDSA` key may be on another curve.
        let is_ed25519 = self.der.is_some() && self.algorithm == Algorithm::EdDsa.name();
        self.algorithm == name || (is_ed25519 && name == "Ed25519")
    }

    pub(super) fn is_duplicate_of(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint && self.id == other.id
    }

    /// Returns whether this key should be tried for a token with the key id `id`.
    pub(super) fn matches_id(&self, id: Option<&str>) -> bool {
        match (&self.id, id) {
            (Some(own), Some(named)) => own == named,
            _ => true,
        }
    }
}

impl fmt::Debug for VerifyingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VerifyingKey")
            .field("id", &self.id)
            .field("algorithm", &self.algorithm)
            .finish_non_exhaustive()
    }
}

/// A private key or shared secret that signs tokens.
///
/// # Examples
/// ```
/// use smalti::tickets::{Algorithm, Jwt, JwtTicketBuilder, SigningKey};
///
/// let key = SigningKey::generate(Algorithm::EdDsa).with_id("key-1");
/// let validator = Jwt::with_key(key.verifying_key());
/// let issuer = JwtTicketBuilder::new(key);
/// ```
#[derive(Clone)]
pub struct SigningKey {
    id: Option<String>,
    secret: Secret,
}

#[derive(Clone)]
enum Secret {
    Hmac(Algorithm, Arc<hmac::Key>),
    /// The key pair and its PKCS #8 encoding.
    Ecdsa(&'static Curve, Arc<(EcdsaKeyPair, Vec<u8>)>),
    EdDsa(Arc<SecretKey>),
    /// The key pair and its PKCS #8 encoding.
    Rsa(Arc<(RsaKeyPair, Vec<u8>)>),
}

impl SigningKey {
    const fn new(secret: Secret) -> Self {
        Self { id: None, secret }
    }

    /// Creates an HS256 key from a shared secret. Any node that has the secret can issue tokens.
    ///
    /// # Errors
    /// Fails if the secret is shorter than 32 bytes.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::{JwtTicketBuilder, SigningKey};
    ///
    /// let secret = std::fs::read("jwt.secret")?;
    /// let issuer = JwtTicketBuilder::new(SigningKey::hs256(&secret)?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn hs256(secret: &[u8]) -> Result<Self, Error> {
        Self::hmac(Algorithm::Hs256, hmac::HMAC_SHA256, secret)
    }

    /// Creates an HS384 key from a shared secret. Any node that has the secret can issue tokens.
    ///
    /// # Errors
    /// Fails if the secret is shorter than 48 bytes.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::{JwtTicketBuilder, SigningKey};
    ///
    /// let secret = std::fs::read("jwt.secret")?;
    /// let issuer = JwtTicketBuilder::new(SigningKey::hs384(&secret)?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn hs384(secret: &[u8]) -> Result<Self, Error> {
        Self::hmac(Algorithm::Hs384, hmac::HMAC_SHA384, secret)
    }

    /// Creates an HS512 key from a shared secret. Any node that has the secret can issue tokens.
    ///
    /// # Errors
    /// Fails if the secret is shorter than 64 bytes.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::{JwtTicketBuilder, SigningKey};
    ///
    /// let secret = std::fs::read("jwt.secret")?;
    /// let issuer = JwtTicketBuilder::new(SigningKey::hs512(&secret)?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn hs512(secret: &[u8]) -> Result<Self, Error> {
        Self::hmac(Algorithm::Hs512, hmac::HMAC_SHA512, secret)
    }

    fn hmac(algorithm: Algorithm, mac: hmac::Algorithm, secret: &[u8]) -> Result<Self, Error> {
        let len = secret.len();
        let min = mac.digest_algorithm().output_len();
        if len < min {
            return Err(invalid_input(format!(
                "the secret has {len} bytes, but the algorithm requires at least {min}"
            )));
        }
        let key = Arc::new(hmac::Key::new(mac, secret));
        Ok(Self::new(Secret::Hmac(algorithm, key)))
    }

    /// Creates an `EdDSA` key from an Ed25519 secret key.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{Algorithm, SigningKey};
    ///
    /// # let secret = smalti::SecretKey::from("admin");
    /// // Sign tokens with the secret key of a node.
    /// let key = SigningKey::ed_dsa(secret);
    /// assert_eq!(key.algorithm(), Algorithm::EdDsa);
    /// ```
    #[must_use]
    pub fn ed_dsa(key: SecretKey) -> Self {
        Self::new(Secret::EdDsa(Arc::new(key)))
    }

    /// Parses a PEM private key in PKCS #8 (`PRIVATE KEY`), SEC1 (`EC PRIVATE KEY`) or PKCS #1
    /// (`RSA PRIVATE KEY`). Other sections are ignored.
    ///
    /// The text may have a byte order mark, and its line breaks may be CRLF, spaces or the two
    /// characters `\n`.
    ///
    /// # Errors
    /// Fails unless `text` has exactly one private key, which is unencrypted and is an Ed25519,
    /// P-256 or P-384 key, or an RSA key of 2,048 to 4,096 bits. The error contains no part of
    /// `text`.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::{JwtTicketBuilder, SigningKey};
    ///
    /// // openssl genpkey -algorithm ed25519 -out issuer.key
    /// let pem = std::fs::read_to_string("issuer.key")?;
    /// let issuer = JwtTicketBuilder::new(SigningKey::from_pem(&pem)?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn from_pem(text: &str) -> Result<Self, Error> {
        pem::private_key(text)
    }

    /// Parses a PKCS #8 private key. Returns `None` unless it is valid and has a supported type.
    pub(super) fn from_pkcs8(pkcs8: &[u8]) -> Option<Self> {
        if Ed25519KeyPair::from_pkcs8_maybe_unchecked(pkcs8).is_ok() {
            return der::ed25519_seed(pkcs8).map(|it| Self::ed_dsa(SecretKey::from_bytes(it)));
        }
        if let Ok(pair) = RsaKeyPair::from_pkcs8(pkcs8) {
            // `ring` rounds the size up, so it accepts some keys that no validator would.
            der::public_key(pair.public().as_ref()).ok()?;
            // `ring` detects damaged private exponents only when it signs.
            rsa::sign(&pair, &[])?;
            return Some(Self::new(Secret::Rsa(Arc::new((pair, pkcs8.to_vec())))));
        }
        Self::ecdsa(&P256, pkcs8).or_else(|| Self::ecdsa(&P384, pkcs8))
    }

    /// Parses a PKCS #8 private key. Returns `None` unless it is a valid key on `curve`.
    fn ecdsa(curve: &'static Curve, pkcs8: &[u8]) -> Option<Self> {
        let pair = EcdsaKeyPair::from_pkcs8(curve.signing, pkcs8, &SystemRandom::new()).ok()?;
        let key = Arc::new((pair, pkcs8.to_vec()));
        Some(Self::new(Secret::Ecdsa(curve, key)))
    }

    /// Generates a random key.
    ///
    /// # Panics
    /// Panics for [`Algorithm::Rs256`], and if the operating system's random number generator
    /// fails.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{Algorithm, SigningKey};
    ///
    /// let key = SigningKey::generate(Algorithm::Es256);
    /// println!("{}", key.verifying_key().to_pem().expect("ES256 has a public key"));
    /// ```
    #[must_use]
    pub fn generate(algorithm: Algorithm) -> Self {
        let secret = || [random_bytes(), random_bytes()].concat();
        let ecdsa = |curve: &'static Curve| {
            let pkcs8 = EcdsaKeyPair::generate_pkcs8(curve.signing, &SystemRandom::new());
            let pkcs8 = pkcs8.expect("the operating system provides randomness");
            Self::ecdsa(curve, pkcs8.as_ref())
        };
        let key = match algorithm {
            Algorithm::Hs256 => Self::hs256(&secret()).ok(),
            Algorithm::Hs384 => Self::hs384(&secret()).ok(),
            Algorithm::Hs512 => Self::hs512(&secret()).ok(),
            Algorithm::Es256 => ecdsa(&P256),
            Algorithm::Es384 => ecdsa(&P384),
            Algorithm::EdDsa => Some(Self::ed_dsa(SecretKey::from_bytes(random_bytes()))),
            Algorithm::Rs256 => panic!("generate an RSA key with `openssl genrsa`, and load it"),
        };
        key.expect("a generated key is valid")
    }

    /// Sets the key id, which is written to the `kid` header of signed tokens. By default, the key
    /// has no id.
    #[must_use]
    pub fn with_id(mut self, id: impl Into<String>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// Returns the private key in the format that [`from_pem`](Self::from_pem) parses, or `None`
    /// for an HMAC key. The result must remain secret.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{Algorithm, SigningKey};
    ///
    /// let pem = SigningKey::generate(Algorithm::EdDsa).to_pem().expect("not an HMAC key");
    /// assert_eq!(SigningKey::from_pem(&pem)?.algorithm(), Algorithm::EdDsa);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn to_pem(&self) -> Option<String> {
        let der = match &self.secret {
            Secret::Hmac(..) => return None,
            Secret::Ecdsa(_, key) => key.1.clone(),
            Secret::EdDsa(key) => der::ed25519_pkcs8(key.as_bytes())?,
            Secret::Rsa(key) => key.1.clone(),
        };
        Some(pem::encode("PRIVATE KEY", &der))
    }

    pub(super) fn id(&self) -> Option<&str> {
        self.id.as_deref()
    }

    /// Returns the signature algorithm.
    #[must_use]
    pub const fn algorithm(&self) -> Algorithm {
        match self.secret {
            Secret::Hmac(algorithm, _) => algorithm,
            Secret::Ecdsa(curve, _) => curve.algorithm,
            Secret::EdDsa(_) => Algorithm::EdDsa,
            Secret::Rsa(_) => Algorithm::Rs256,
        }
    }

    /// Returns the key that verifies this key's signatures. It has the same key id.
    ///
    /// # Panics
    /// Never panics, because a valid private key always has a valid public key.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{Algorithm, JwtTicketBuilder, SigningKey, Token};
    ///
    /// # let peer = smalti::SecretKey::from("node").peer_id();
    /// let key = SigningKey::generate(Algorithm::EdDsa);
    /// let ticket = JwtTicketBuilder::new(key.clone()).build(&peer);
    /// assert!(Token::parse(&ticket.data)?.is_signed_by(&key.verifying_key()));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn verifying_key(&self) -> VerifyingKey {
        let key = match &self.secret {
            Secret::Hmac(algorithm, key) => {
                let tag = hmac::sign(key, b"fingerprint");
                let key = key.clone();
                let checks =
                    move |message: &[u8], tag: &[u8]| hmac::verify(&key, message, tag).is_ok();
                VerifyingKey {
                    fingerprint: fingerprint(tag.as_ref()),
                    ..VerifyingKey::custom(algorithm.name(), checks)
                }
            }
            Secret::Ecdsa(curve, key) => VerifyingKey::ecdsa(curve, key.0.public_key().as_ref())
                .expect("the public key is a point on the curve"),
            Secret::EdDsa(key) => VerifyingKey::ed_dsa(key.peer_id()),
            Secret::Rsa(key) => der::public_key(key.0.public().as_ref())
                .expect("the public key was checked when the key was loaded"),
        };
        match &self.id {
            Some(id) => key.with_id(id),
            None => key,
        }
    }

    pub(super) fn sign(&self, message: &[u8]) -> Vec<u8> {
        match &self.secret {
            Secret::Hmac(_, key) => hmac::sign(key, message).as_ref().to_vec(),
            Secret::Ecdsa(_, key) => {
                let signature = key.0.sign(&SystemRandom::new(), message);
                let signature = signature.expect("the operating system provides randomness");
                signature.as_ref().to_vec()
            }
            Secret::EdDsa(key) => key.sign(message).to_bytes().to_vec(),
            Secret::Rsa(key) => {
                rsa::sign(&key.0, message).expect("the key has signed when it was loaded")
            }
        }
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SigningKey({}, ..)", self.algorithm().name())
    }
}

/// A shared set of trusted keys that can be changed while it is in use. Clones refer to the same
/// set.
///
/// To rotate the issuer's key without disconnecting any peer, add the new key on all nodes and
/// start issuing tokens with it. Remove the old key after all tokens that it signed have expired or
/// been renewed.
///
/// # Examples
/// ```
/// use smalti::tickets::{Algorithm, Jwt, KeySet, SigningKey};
///
/// let old = SigningKey::generate(Algorithm::EdDsa);
/// let keys = KeySet::from(old.verifying_key());
/// let jwt = Jwt::with_keys(&keys);
///
/// // `jwt` now accepts tokens signed by either key.
/// let new = SigningKey::generate(Algorithm::EdDsa);
/// keys.add(new.verifying_key());
///
/// // After all tokens have been renewed, remove the old key.
/// keys.replace([new.verifying_key()]);
/// ```
#[derive(Clone, Debug)]
pub struct KeySet(Arc<KeySetInner>);

#[derive(Debug)]
struct KeySetInner {
    keys: RwLock<Vec<VerifyingKey>>,
    /// The number of changes to the set.
    changes: watch::Sender<u64>,
}

impl KeySet {
    /// Creates a set that contains `keys`.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{Jwt, KeySet, VerifyingKey};
    ///
    /// # fn example(current: VerifyingKey, previous: VerifyingKey) {
    /// let keys = KeySet::new([current, previous]);
    /// let jwt = Jwt::with_keys(&keys);
    /// # }
    /// ```
    #[must_use]
    pub fn new(keys: impl IntoIterator<Item = VerifyingKey>) -> Self {
        Self(Arc::new(KeySetInner {
            keys: RwLock::new(keys.into_iter().collect()),
            changes: watch::Sender::new(0),
        }))
    }

    /// Replaces all keys in the set. Tickets are then validated again.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{KeySet, VerifyingKey};
    ///
    /// # fn example(keys: KeySet, new: VerifyingKey) {
    /// // Revoke all tokens that were signed with the previous keys.
    /// keys.replace([new]);
    /// # }
    /// ```
    pub fn replace(&self, keys: impl IntoIterator<Item = VerifyingKey>) {
        let keys = keys.into_iter().collect();
        self.change(|present| *present = keys);
    }

    /// Adds a key. Tickets are then validated again.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::{KeySet, VerifyingKey};
    ///
    /// # fn example(keys: KeySet) -> Result<(), Box<dyn std::error::Error>> {
    /// // Trust the new key before the issuer starts to use it.
    /// keys.add(VerifyingKey::from_pem(&std::fs::read_to_string("key-2.pub")?)?);
    /// # Ok(()) }
    /// ```
    pub fn add(&self, key: VerifyingKey) {
        self.change(|keys| keys.push(key));
    }

    fn change(&self, change: impl FnOnce(&mut Vec<VerifyingKey>)) {
        let keys = self.0.keys.write();
        change(&mut keys.ignore_poison());
        self.0.changes.send_modify(|changes| *changes += 1);
    }

    pub(super) fn any(&self, predicate: impl FnMut(&VerifyingKey) -> bool) -> bool {
        let keys = self.0.keys.read().ignore_poison();
        keys.iter().any(predicate)
    }

    pub(super) fn descriptions(&self) -> BTreeSet<String> {
        let keys = self.0.keys.read().ignore_poison();
        keys.iter().map(VerifyingKey::description).collect()
    }

    pub(super) fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }
}

impl From<VerifyingKey> for KeySet {
    fn from(key: VerifyingKey) -> Self {
        Self::new([key])
    }
}
