//! The [records](crate::stored) of a registrar's table.

use std::sync::Arc;

use smalti_base::id::{Digest, Incarnation, PeerId, Signature};
use smalti_base::time::Duration;

use super::messages::{DurableRegistration, Export, Row};
use super::proof::{Credential, Tombstone, Tombstones};
use crate::config::Storage;
use crate::driver::{Claim, Registration, Unconfirmed};
use crate::entries::Deletions;
use crate::ids::Generation;
use crate::keys::PublicKey;
use crate::stored::{Stored, records};

records! {
    enum Claim {
        None,
        Candidate,
        Member(registration: Registration),
    }
    struct Registration {
        generation: Generation,
        epoch: u32,
        replaces: Vec<Generation>,
        unconfirmed: Option<Unconfirmed>,
    }
    enum Unconfirmed {
        Created,
        Recovered,
    }
    struct Export {
        record: Option<DurableRegistration>,
        name: String,
        tombstones: Tombstones,
        rows: Vec<(PeerId, Row, Duration)>,
    }
    struct DurableRegistration { generation: Generation, epoch: u32, permits_in_memory: bool }
    struct Row {
        incarnation: Incarnation,
        sequence: u64,
        name: Option<Digest>,
        storage: Storage,
        claim: Claim,
        is_attempt: bool,
    }
    struct Tombstones(latest: Arc<[Tombstone]>)
    struct Tombstone {
        deletions: Deletions,
        proof: Credential,
        author: PeerId,
        signature: Signature,
    }
    struct Credential(key: PublicKey, signature: Signature)
}
