//! An application value that uses the serde features that are hardest to replicate.

use std::cell::Cell;
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, DefaultHasher, Hasher};

use rust_decimal::Decimal;
use serde::{Deserialize, Serialize};
use serde_json::json;
use ulid::Ulid;

thread_local! {
    /// The key of the latest hash table. A run executes on one thread.
    static HASH_KEY: Cell<u64> = const { Cell::new(0) };
}

/// Derives the order of all later hash tables on this thread from `seed`.
pub(crate) fn seed_hash_order(seed: u64) {
    HASH_KEY.set(seed.rotate_left(32));
}

/// Like `RandomState`, this gives each table a different order. Unlike it, runs are repeatable.
#[derive(Clone)]
pub(crate) struct SeededState(u64);

impl Default for SeededState {
    fn default() -> Self {
        HASH_KEY.set(HASH_KEY.get().wrapping_add(1));
        Self(HASH_KEY.get())
    }
}

impl BuildHasher for SeededState {
    type Hasher = DefaultHasher;

    fn build_hasher(&self) -> DefaultHasher {
        let mut hasher = DefaultHasher::new();
        hasher.write_u64(self.0);
        hasher
    }
}

/// A number that is stored as a [`Document`]. Two encodings of one number usually differ, and
/// decoding fails if any part of the document has changed.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(into = "Document", try_from = "Document")]
pub(crate) struct Payload(pub(crate) u64);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Document {
    number: u64,
    id: Ulid,
    labels: HashMap<String, u64, SeededState>,
    tags: HashSet<u64, SeededState>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    parts: Vec<u64>,
    state: State,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum State {
    Paid { amount: Decimal },
    Open { details: serde_json::Value },
}

impl From<Payload> for Document {
    fn from(Payload(number): Payload) -> Self {
        Self {
            number,
            id: Ulid::from_parts(number, 7),
            labels: ["a", "b"]
                .map(str::to_owned)
                .into_iter()
                .zip(number..)
                .collect(),
            tags: (number..number + 3).collect(),
            parts: (0..number % 3).collect(),
            state: match number % 2 {
                0 => State::Paid {
                    amount: Decimal::from(number) / Decimal::ONE_HUNDRED,
                },
                _ => State::Open {
                    details: json!({ "parts": [number, null, 0.5] }),
                },
            },
        }
    }
}

impl TryFrom<Document> for Payload {
    type Error = String;

    fn try_from(document: Document) -> Result<Self, String> {
        let payload = Self(document.number);
        if document == Document::from(payload) {
            Ok(payload)
        } else {
            Err(format!("the value has changed: {document:?}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use smalti_base::value;

    use super::*;

    #[test]
    fn encodings_differ_but_depend_only_on_the_seed() {
        let encodings = |seed| {
            seed_hash_order(seed);
            [(); 8].map(|()| {
                let mut bytes = BytesMut::new();
                assert_eq!(
                    value::encode_readable(&Payload(1), &mut bytes),
                    Ok(Payload(1))
                );
                bytes
            })
        };
        let first = encodings(1);
        assert!(first.iter().any(|bytes| *bytes != first[0]));
        assert_ne!(first, encodings(2));
        assert_eq!(first, encodings(1));
    }
}
