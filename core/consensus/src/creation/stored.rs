//! How a record is kept on a disk: as a group of its own, which has a snapshot of one chunk and no log.

use bytes::Bytes;
use smalti_base::id::{Digest, GroupId, Incarnation};
use smalti_base::wire;

use super::record::Record;
use crate::{
    Configuration, Generation, HardState, Index, Manifest, Position, Recovered, Runs, Seals,
    StagedChunk, StorageError, Term, Write, chunk_digest,
};

impl Record {
    /// Under which name the record of `group` is stored.
    #[must_use]
    pub fn stored_as(group: &GroupId) -> GroupId {
        let name = Digest::of("smalti creation record", &[group.as_bytes()]);
        GroupId::from_bytes(*name.as_bytes())
    }

    /// The write that replaces what is stored. `number` is greater than before.
    #[must_use]
    pub fn write(&self, number: u64) -> Write {
        let bytes = Bytes::from(wire::encode(self).expect("a record can be encoded"));
        let position = Position {
            term: Term(1),
            index: Index(number),
        };
        let generation = Generation(Digest::of("smalti creation record", &[]));
        Write {
            reset: true,
            hard_state: Some(HardState {
                incarnation: Incarnation::from_bytes([0; 16]),
                boot: 0,
                runs: Runs::NONE,
                generation: Some(generation),
                term: Term(1),
                vote: None,
                seals: Seals::default(),
            }),
            snapshot: Some(Manifest {
                generation,
                position,
                configuration: Configuration::default(),
                configured_at: Index::ZERO,
                chunks: vec![chunk_digest(&bytes)],
            }),
            staged: Some(StagedChunk {
                position,
                number: 0,
                bytes,
            }),
            ..Write::default()
        }
    }

    /// The record that was written last.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] where there is another thing under its name.
    pub fn recovered(found: &Recovered) -> Result<Self, StorageError> {
        let chunks = found.snapshot.as_ref().map(|snapshot| &snapshot.chunks[..]);
        let record = match chunks {
            Some([chunk]) => wire::decode(chunk).map_err(|error| error.to_string()),
            _ => Err("it is not one chunk".to_owned()),
        };
        record.map_err(|how| StorageError::Damaged {
            what: "the record of a group's creation".to_owned(),
            how,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::creation::tests::proposal;
    use crate::{Snapshot, StorageClass};

    #[test]
    fn what_is_written_is_recovered() {
        let mut record = Record::default();
        let (peer, statement) = proposal(1, StorageClass::Durable);
        record.hear(peer, &statement, true);
        let write = record.write(3);
        let found = Recovered {
            hard_state: write.hard_state.expect("the first write has one"),
            snapshot: Some(Snapshot {
                manifest: write.snapshot.expect("it replaces all"),
                chunks: write.staged.map(|chunk| chunk.bytes).into_iter().collect(),
            }),
            entries: Vec::new(),
        };
        assert_eq!(Record::recovered(&found), Ok(record));
        let empty = Recovered {
            snapshot: None,
            ..found
        };
        assert!(matches!(
            Record::recovered(&empty),
            Err(StorageError::Damaged { .. })
        ));
    }
}
