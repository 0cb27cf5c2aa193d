//! Short identifiers of schemas.

use std::fmt;

use serde::{Deserialize, Serialize};
use smalti_base::id::Digest;
use smalti_base::schema::Schema;

/// The first eight bytes of a [schema](smalti_base::schema)'s digest. Two builds have the same
/// fingerprint if they encode the same data under the same names.
///
/// Fingerprints guard against mistakes, not against malicious members.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Fingerprint([u8; 8]);

impl Fingerprint {
    /// Returns the fingerprint of a schema.
    #[must_use]
    pub const fn of(schema: &Schema) -> Self {
        Self::short(schema.digest())
    }

    /// Returns a combined fingerprint of an ordered list of schemas.
    pub(super) fn of_all<'a>(schemas: impl IntoIterator<Item = &'a Schema>) -> Self {
        let digests: Vec<Digest> = schemas.into_iter().map(Schema::digest).collect();
        let parts: Vec<&[u8]> = digests.iter().map(|it| &it.as_bytes()[..]).collect();
        Self::short(Digest::of("schemas of keys", &parts))
    }

    const fn short(digest: Digest) -> Self {
        let [a, b, c, d, e, f, g, h, ..] = *digest.as_bytes();
        Self([a, b, c, d, e, f, g, h])
    }

    pub(super) const fn as_bytes(&self) -> &[u8; 8] {
        &self.0
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fingerprint({self})")
    }
}
