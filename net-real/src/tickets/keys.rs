//! The keys that sign tokens, and those that check them.

use std::fmt;
use std::sync::{Arc, RwLock};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair,
    UnparsedPublicKey,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivatePkcs8KeyDer, SubjectPublicKeyInfoDer};
use smalti_base::id::{PeerId, SecretKey, Signature};
use smalti_base::sync::IgnorePoison;
use smalti_core::watch;

use crate::quic_runtime::random_bytes;

/// The shortest secret of HS256, in bytes (RFC 7518, section 3.2).
const SECRET_LEN_MIN: usize = 32;

/// What stands before a P-256 public key in its usual form (RFC 5480).
const P256_PREFIX: &[u8] = &[
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a,
    0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];
/// What stands before an Ed25519 public key (RFC 8410).
const ED25519_PREFIX: &[u8] = &[
    0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00,
];
/// What stands before an Ed25519 private key.
const ED25519_PRIVATE_PREFIX: &[u8] = &[
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

/// How tokens are signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Algorithm {
    /// By a secret that those who check have too, and could issue tokens with.
    Hs256,
    /// By a key on the curve P-256.
    Es256,
    /// By an Ed25519 key.
    EdDsa,
}

impl Algorithm {
    /// Its name in tokens (RFC 7518 and 8037).
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Hs256 => "HS256",
            Self::Es256 => "ES256",
            Self::EdDsa => "EdDSA",
        }
    }
}

/// A key that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The secret can be guessed.
    #[error("the secret has {0} bytes; it takes {SECRET_LEN_MIN}")]
    ShortSecret(usize),
    /// The text or the bytes are no key.
    #[error("this is not a key for ES256 or EdDSA: {0}")]
    Malformed(String),
}

fn pem(label: &str, der: &[u8]) -> String {
    let text = STANDARD.encode(der);
    let lines = text.as_bytes().chunks(64).map(String::from_utf8_lossy);
    let lines: Vec<_> = lines.collect();
    format!(
        "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
        lines.join("\n")
    )
}

/// Whether a signature, the second, belongs to a message.
type Checks = dyn Fn(&[u8], &[u8]) -> bool + Send + Sync;

/// Checks the signatures of tokens.
#[derive(Clone)]
pub struct VerifyingKey {
    /// Its name in tokens; `None`: it is tried for all.
    id: Option<String>,
    algorithm: String,
    checks: Arc<Checks>,
    /// Empty where it is secret.
    public: Vec<u8>,
}

impl VerifyingKey {
    fn new(
        algorithm: Algorithm,
        public: &[u8],
        checks: impl Fn(&[u8], &[u8]) -> bool + Send + Sync + 'static,
    ) -> Self {
        let key = Self::custom(algorithm.name(), checks);
        Self {
            public: public.to_vec(),
            ..key
        }
    }

    /// A key of another algorithm: `checks` says whether a signature, its second argument, belongs to a message.
    ///
    /// Never takes tokens that say they are not signed.
    pub fn custom(
        algorithm: impl Into<String>,
        checks: impl Fn(&[u8], &[u8]) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            id: None,
            algorithm: algorithm.into(),
            checks: Arc::new(checks),
            public: Vec::new(),
        }
    }

    /// A secret for HS256. Anybody who has it can issue tokens.
    ///
    /// # Errors
    /// [`KeyError::ShortSecret`].
    pub fn hs256(secret: &[u8]) -> Result<Self, KeyError> {
        Ok(SigningKey::hs256(secret)?.verifying_key())
    }

    /// A public key for ES256: the 65 bytes of a point on P-256 that is not compressed, beginning with 4.
    ///
    /// # Errors
    /// [`KeyError::Malformed`].
    pub fn es256(public: &[u8]) -> Result<Self, KeyError> {
        if public.len() != 65 || public[0] != 4 {
            let why = "a point on P-256 has 65 bytes, and the first is 4";
            return Err(KeyError::Malformed(why.to_owned()));
        }
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, public.to_vec());
        let checks = move |message: &[u8], signature: &[u8]| key.verify(message, signature).is_ok();
        Ok(Self::new(Algorithm::Es256, public, checks))
    }

    /// A public key for `EdDSA`: an Ed25519 key, as nodes have them.
    #[must_use]
    pub fn ed_dsa(public: PeerId) -> Self {
        let checks = move |message: &[u8], signature: &[u8]| {
            let signature = <&[u8; 64]>::try_from(signature).map(Signature::from_bytes);
            signature.is_ok_and(|signature| public.verify(message, &signature).is_ok())
        };
        Self::new(Algorithm::EdDsa, public.as_bytes(), checks)
    }

    /// The public key in a PEM text (`-----BEGIN PUBLIC KEY-----`), for ES256 or `EdDSA`.
    ///
    /// # Errors
    /// [`KeyError::Malformed`].
    pub fn from_pem(text: &str) -> Result<Self, KeyError> {
        let der = SubjectPublicKeyInfoDer::from_pem_slice(text.as_bytes());
        let der = der.map_err(|error| KeyError::Malformed(error.to_string()))?;
        if let Some(public) = der.strip_prefix(P256_PREFIX) {
            return Self::es256(public);
        }
        let public = der.strip_prefix(ED25519_PREFIX);
        match public.and_then(|public| <[u8; 32]>::try_from(public).ok()) {
            Some(public) => Ok(Self::ed_dsa(PeerId::from_bytes(public))),
            None => Err(KeyError::Malformed("it is of another kind".to_owned())),
        }
    }

    /// Its name in the header of tokens (`kid`). A token that names a key is checked by those of this name, and of none. Default: none.
    #[must_use]
    pub fn with_id(mut self, id: impl Into<String>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// The key as a PEM text, which [`from_pem`](Self::from_pem) reads; `None` for one that is secret.
    #[must_use]
    pub fn to_pem(&self) -> Option<String> {
        let prefix = match self.public.len() {
            0 => return None,
            32 => ED25519_PREFIX,
            _ => P256_PREFIX,
        };
        Some(pem("PUBLIC KEY", &[prefix, &self.public].concat()))
    }

    /// Whether this key has made the signature. The key decides on the algorithm, and a token that names another one is refused. Otherwise an attacker could sign with the public
    /// key as if it were an HS256 secret, or claim that the token needs no signature.
    pub(super) fn has_signed(&self, algorithm: &str, message: &[u8], signature: &[u8]) -> bool {
        self.algorithm == algorithm
            && !algorithm.eq_ignore_ascii_case("none")
            && (self.checks)(message, signature)
    }

    /// Whether it may have signed a token that names this key.
    pub(super) fn is_meant(&self, id: Option<&str>) -> bool {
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

/// Signs tokens.
#[derive(Clone)]
pub struct SigningKey {
    id: Option<String>,
    secret: Secret,
}

#[derive(Clone)]
enum Secret {
    Hs256(Arc<[u8]>),
    /// With its text form.
    Es256(Arc<(EcdsaKeyPair, Vec<u8>)>),
    EdDsa(Arc<SecretKey>),
}

impl SigningKey {
    const fn new(secret: Secret) -> Self {
        Self { id: None, secret }
    }

    /// A secret for HS256, of 32 bytes or more.
    ///
    /// # Errors
    /// [`KeyError::ShortSecret`].
    pub fn hs256(secret: &[u8]) -> Result<Self, KeyError> {
        if secret.len() < SECRET_LEN_MIN {
            return Err(KeyError::ShortSecret(secret.len()));
        }
        Ok(Self::new(Secret::Hs256(secret.into())))
    }

    /// An Ed25519 key for `EdDSA`.
    #[must_use]
    pub fn ed_dsa(key: SecretKey) -> Self {
        Self::new(Secret::EdDsa(Arc::new(key)))
    }

    /// The private key in a PEM text (PKCS #8, `-----BEGIN PRIVATE KEY-----`), for ES256 or `EdDSA`, as `openssl genpkey` writes it.
    ///
    /// # Errors
    /// [`KeyError::Malformed`].
    pub fn from_pem(text: &str) -> Result<Self, KeyError> {
        let der = PrivatePkcs8KeyDer::from_pem_slice(text.as_bytes());
        let der = der.map_err(|error| KeyError::Malformed(error.to_string()))?;
        let der = der.secret_pkcs8_der();
        let ed25519 = der.strip_prefix(ED25519_PRIVATE_PREFIX);
        if let Some(key) = ed25519.and_then(|key| <[u8; 32]>::try_from(key).ok()) {
            return Ok(Self::ed_dsa(SecretKey::from_bytes(key)));
        }
        Self::es256(der)
    }

    /// A private key for ES256 as PKCS #8.
    fn es256(pkcs8: &[u8]) -> Result<Self, KeyError> {
        let (kind, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
        let pair = EcdsaKeyPair::from_pkcs8(kind, pkcs8, &random);
        let pair = pair.map_err(|error| KeyError::Malformed(error.to_string()))?;
        Ok(Self::new(Secret::Es256(Arc::new((pair, pkcs8.to_vec())))))
    }

    /// A new key, drawn from the operating system's randomness.
    ///
    /// # Panics
    /// Where that gives none.
    #[must_use]
    pub fn generate(algorithm: Algorithm) -> Self {
        match algorithm {
            Algorithm::Hs256 => Self::new(Secret::Hs256(Arc::new(random_bytes()))),
            Algorithm::EdDsa => Self::ed_dsa(SecretKey::from_bytes(random_bytes())),
            Algorithm::Es256 => {
                let (kind, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
                let pkcs8 = EcdsaKeyPair::generate_pkcs8(kind, &random);
                let pkcs8 = pkcs8.expect("the operating system has randomness");
                Self::es256(pkcs8.as_ref()).expect("a key that was just made can be read")
            }
        }
    }

    /// Its name in the header of the tokens that it signs. Default: none.
    #[must_use]
    pub fn with_id(mut self, id: impl Into<String>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// The key as a PEM text, which [`from_pem`](Self::from_pem) reads. Keep it secret. `None` for HS256, whose secrets have no such form.
    #[must_use]
    pub fn to_pem(&self) -> Option<String> {
        let der = match &self.secret {
            Secret::Hs256(_) => return None,
            Secret::Es256(key) => key.1.clone(),
            Secret::EdDsa(key) => [ED25519_PRIVATE_PREFIX, key.as_bytes()].concat(),
        };
        Some(pem("PRIVATE KEY", &der))
    }

    pub(super) fn id(&self) -> Option<&str> {
        self.id.as_deref()
    }

    /// How it signs.
    #[must_use]
    pub const fn algorithm(&self) -> Algorithm {
        match self.secret {
            Secret::Hs256(_) => Algorithm::Hs256,
            Secret::Es256(_) => Algorithm::Es256,
            Secret::EdDsa(_) => Algorithm::EdDsa,
        }
    }

    /// What checks its signatures.
    ///
    /// # Panics
    /// Never: the public half of a key is a key.
    #[must_use]
    pub fn verifying_key(&self) -> VerifyingKey {
        let key = match &self.secret {
            Secret::Hs256(secret) => {
                let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
                let checks =
                    move |message: &[u8], tag: &[u8]| hmac::verify(&key, message, tag).is_ok();
                VerifyingKey::new(Algorithm::Hs256, &[], checks)
            }
            Secret::Es256(key) => {
                VerifyingKey::es256(key.0.public_key().as_ref()).expect("it is a point on P-256")
            }
            Secret::EdDsa(key) => VerifyingKey::ed_dsa(key.peer_id()),
        };
        match &self.id {
            Some(id) => key.with_id(id),
            None => key,
        }
    }

    pub(super) fn sign(&self, message: &[u8]) -> Vec<u8> {
        match &self.secret {
            Secret::Hs256(secret) => {
                let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
                hmac::sign(&key, message).as_ref().to_vec()
            }
            Secret::Es256(key) => {
                let signature = key.0.sign(&SystemRandom::new(), message);
                let signature = signature.expect("the operating system has randomness");
                signature.as_ref().to_vec()
            }
            Secret::EdDsa(key) => key.sign(message).to_bytes().to_vec(),
        }
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SigningKey({}, ..)", self.algorithm().name())
    }
}

/// The keys by which tokens are checked. A clone is the same set, and can be changed while it is in use.
///
/// To change the key of those who issue tokens, add the new one here on all nodes, issue tokens with it, and take the old one away once all tokens that it has signed have
/// expired or were renewed. Nobody is disconnected.
#[derive(Clone, Debug)]
pub struct KeySet(Arc<Keys>);

#[derive(Debug)]
struct Keys {
    keys: RwLock<Vec<VerifyingKey>>,
    /// Counts the changes.
    changes: watch::Sender<u64>,
}

impl KeySet {
    /// These keys.
    #[must_use]
    pub fn new(keys: impl IntoIterator<Item = VerifyingKey>) -> Self {
        Self(Arc::new(Keys {
            keys: RwLock::new(keys.into_iter().collect()),
            changes: watch::Sender::new(0),
        }))
    }

    /// Takes these keys in the place of all that are in it. Tickets are judged anew.
    pub fn replace(&self, keys: impl IntoIterator<Item = VerifyingKey>) {
        let keys = keys.into_iter().collect();
        self.change(|present| *present = keys);
    }

    /// Adds a key.
    pub fn add(&self, key: VerifyingKey) {
        self.change(|keys| keys.push(key));
    }

    fn change(&self, change: impl FnOnce(&mut Vec<VerifyingKey>)) {
        let keys = self.0.keys.write();
        change(&mut keys.ignore_poison());
        self.0.changes.send_modify(|changes| *changes += 1);
    }

    pub(super) fn any(&self, is_good: impl FnMut(&VerifyingKey) -> bool) -> bool {
        let keys = self.0.keys.read().ignore_poison();
        keys.iter().any(is_good)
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
