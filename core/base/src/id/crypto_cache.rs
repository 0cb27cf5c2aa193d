//! Caches of cryptographic results, for threads on which many simulated nodes run.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Mutex;

use super::{NetworkId, PeerId, Signature};
use crate::sync::IgnorePoison;

/// The maximum number of cached signatures or secrets. A cache is cleared when it is full.
const CACHED_MAX: usize = 4_096;

/// The signer and the message of each verified signature.
type SignatureCache = BTreeMap<[u8; 64], (PeerId, Box<[u8]>)>;

/// The key of each network secret and network. Each run has a new thread, and the next seed usually
/// has the same secret.
static SECRETS: Mutex<BTreeMap<(String, NetworkId), [u8; 32]>> = Mutex::new(BTreeMap::new());

thread_local! {
    static VERIFIED: RefCell<Option<SignatureCache>> = const { RefCell::new(None) };
}

/// Enables or disables the cache of verified signatures on this thread.
///
/// In a simulation, many nodes verify the same signatures, which would take a tenth of the run
/// time.
pub fn cache_signatures(is_enabled: bool) {
    VERIFIED.set(is_enabled.then(BTreeMap::new));
}

/// Returns the key that `derive` computes from a network secret.
///
/// A simulation starts many nodes with the same secret, so a thread that caches signatures also
/// caches the secret and its key. Threads without the signature cache never store the
/// secret.
pub(crate) fn derive_once(
    text: &str,
    network: NetworkId,
    derive: impl FnOnce() -> [u8; 32],
) -> [u8; 32] {
    if VERIFIED.with_borrow(Option::is_none) {
        return derive();
    }
    let secret = (text.to_owned(), network);
    let cached = SECRETS.lock().ignore_poison().get(&secret).copied();
    let key = cached.unwrap_or_else(derive);
    let mut secrets = SECRETS.lock().ignore_poison();
    if secrets.len() >= CACHED_MAX {
        secrets.clear();
    }
    secrets.insert(secret, key);
    key
}

/// Returns whether `signature` has already been verified for this peer and message.
pub(super) fn is_cached(peer: &PeerId, message: &[u8], signature: &Signature) -> bool {
    VERIFIED.with_borrow(|signed| {
        let known = signed.as_ref().and_then(|it| it.get(&signature.to_bytes()));
        known.is_some_and(|(by, signed)| by == peer && **signed == *message)
    })
}

/// Caches a valid signature, if the cache is enabled.
pub(super) fn add_to_cache(peer: &PeerId, message: &[u8], signature: &Signature) {
    VERIFIED.with_borrow_mut(|signed| {
        if let Some(signed) = signed {
            if signed.len() >= CACHED_MAX {
                signed.clear();
            }
            signed.insert(signature.to_bytes(), (*peer, message.into()));
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::SecretKey;

    #[test]
    fn signature_cache_accepts_only_verified_signatures() {
        let [key, other] = [1, 2].map(|byte| SecretKey::from_bytes([byte; 32]));
        let peer = key.peer_id();
        let signature = key.sign(b"this");
        for is_enabled in [true, false] {
            cache_signatures(is_enabled);
            for _ in 0..2 {
                assert!(peer.verify(b"this", &signature).is_ok());
                assert!(peer.verify(b"that", &signature).is_err());
                assert!(other.peer_id().verify(b"this", &signature).is_err());
            }
            assert_eq!(is_cached(&peer, b"this", &signature), is_enabled);
        }
    }
}
