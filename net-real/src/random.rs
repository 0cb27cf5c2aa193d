//! Random ids and keys. Core has no randomness of its own; here it is the operating system's.

use smalti_base::id::{Digest, Id, Kind, SecretKey};
use smalti_consensus::keys::{GroupKey, WriteKey};

use crate::quic_runtime::random_bytes;

/// Values drawn from the operating system's randomness, such as `NetworkId::random()`.
///
/// # Panics
/// `random` panics where the operating system gives no randomness.
pub trait Random: sealed::Sealed {
    /// A value that nobody can guess and nothing else has.
    #[must_use]
    fn random() -> Self;
}

mod sealed {
    /// Keeps the set of types closed.
    pub trait Sealed {}
}

impl<K: Kind> sealed::Sealed for Id<K> {}
impl<K: Kind> Random for Id<K> {
    fn random() -> Self {
        Self::from_bytes(random_bytes())
    }
}

impl sealed::Sealed for Digest {}
impl Random for Digest {
    fn random() -> Self {
        Self::from_bytes(random_bytes())
    }
}

impl sealed::Sealed for SecretKey {}
impl Random for SecretKey {
    fn random() -> Self {
        Self::from_bytes(random_bytes())
    }
}

impl sealed::Sealed for GroupKey {}
impl Random for GroupKey {
    fn random() -> Self {
        Self::from_bytes(random_bytes())
    }
}

impl sealed::Sealed for WriteKey {}
impl Random for WriteKey {
    fn random() -> Self {
        Self::from_bytes(random_bytes())
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::NetworkId;

    use super::*;

    #[test]
    fn no_two_random_values_are_alike() {
        assert_ne!(NetworkId::random(), NetworkId::random());
        assert_ne!(SecretKey::random().peer_id(), SecretKey::random().peer_id());
        assert_ne!(GroupKey::random().as_bytes(), GroupKey::random().as_bytes());
        assert_ne!(WriteKey::random().as_bytes(), WriteKey::random().as_bytes());
    }
}
