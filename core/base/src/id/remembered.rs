//! Caches of cryptographic results, for threads on which many simulated nodes run.

use std::cell::RefCell;
use std::collections::BTreeMap;

use super::{NetworkId, PeerId, Signature};

/// Signatures that are remembered, at most: then it begins anew.
const REMEMBERED_MAX: usize = 4_096;

/// By signature: who has signed what.
type Signed = BTreeMap<[u8; 64], (PeerId, Box<[u8]>)>;

/// A network secret: its text, its network and the derived key.
type Secret = (String, NetworkId, [u8; 32]);

thread_local! {
    /// Outlives a simulation, because the next seed usually has the same secret.
    static LATEST_SECRET: RefCell<Option<Secret>> = const { RefCell::new(None) };
    static SIGNED: RefCell<Option<Signed>> = const { RefCell::new(None) };
}

/// Has this thread remember signatures that were found right, or forget them. In a simulation each of many nodes checks the same ones, and that
/// takes a tenth of its time.
pub fn remember_signatures(remembers: bool) {
    SIGNED.set(remembers.then(BTreeMap::new));
}

/// Returns the key that `derive` computes from a network secret.
///
/// A simulation starts many nodes with the same secret, so a thread that remembers signatures also
/// caches the latest key. No other thread stores the text.
pub(crate) fn derive_once(
    text: &str,
    network: NetworkId,
    derive: impl FnOnce() -> [u8; 32],
) -> [u8; 32] {
    if SIGNED.with_borrow(Option::is_none) {
        return derive();
    }
    LATEST_SECRET.with_borrow_mut(|latest| match latest {
        Some((known, of, key)) if known == text && *of == network => *key,
        _ => latest.insert((text.to_owned(), network, derive())).2,
    })
}

/// Whether `signature` was found right before.
pub(super) fn is_remembered(peer: &PeerId, message: &[u8], signature: &Signature) -> bool {
    SIGNED.with_borrow(|signed| {
        let known = signed.as_ref().and_then(|it| it.get(&signature.to_bytes()));
        known.is_some_and(|(by, signed)| by == peer && **signed == *message)
    })
}

/// Takes note that `signature` is right.
pub(super) fn remember(peer: &PeerId, message: &[u8], signature: &Signature) {
    SIGNED.with_borrow_mut(|signed| {
        if let Some(signed) = signed {
            if signed.len() >= REMEMBERED_MAX {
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
    fn only_what_was_found_right_is_right_without_a_look() {
        let [key, other] = [1, 2].map(|byte| SecretKey::from_bytes([byte; 32]));
        let (peer, signature) = (key.peer_id(), key.sign(b"this"));
        for remembers in [true, false] {
            remember_signatures(remembers);
            for _ in 0..2 {
                assert!(peer.verify(b"this", &signature).is_ok());
                assert!(peer.verify(b"that", &signature).is_err());
                assert!(other.peer_id().verify(b"this", &signature).is_err());
            }
            assert_eq!(is_remembered(&peer, b"this", &signature), remembers);
        }
    }
}
