//! Stores the registration table in the data directory.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::time::Duration;
use smalti_base::wire;
use smalti_consensus::creation::{Input, StoredTable};
use tokio_util::sync::CancellationToken;

use super::Creation;
use crate::runtime::{Disk, Runtime, run_blocking};
use crate::store::files;
use crate::store::records::{FileId, FileKind};
use crate::task::{Tasks, warn_limited};

const NAME: &str = files::REGISTRATIONS_NAME;
const FILE_ID: FileId = FileId {
    kind: FileKind::Registrations,
    number: 0,
};
const LEN_MAX: u64 = 256 << 20;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Reads the table. If the file is unreadable, the node starts like a node with an empty disk, and
/// reads the table from the other bootstrap peers before it serves.
pub(crate) async fn read(runtime: &dyn Runtime, disk: Option<Arc<dyn Disk>>) -> StoredTable {
    let Some(disk) = disk else {
        return StoredTable::default();
    };
    let read = move || decode(files::read_bytes(&*disk, NAME, LEN_MAX)?);
    match run_blocking(runtime, "read registrations", read).await {
        Some(Ok(stored)) => stored,
        Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(
                file = NAME,
                %error,
                "failed to read the group registrations; rebuilding them from other nodes"
            );
            StoredTable::default()
        }
        _ => StoredTable::default(),
    }
}

/// Replaces the file in the background, retrying until it succeeds. The returned token is cancelled
/// when the first attempt has ended.
pub(super) fn save(
    tasks: &Tasks,
    disk: Arc<dyn Disk>,
    bytes: Bytes,
    creation: Creation,
) -> CancellationToken {
    let ended = CancellationToken::new();
    let spawner = tasks.clone();
    let guard = ended.clone().drop_guard();
    // The node must not release its data directory while a write is in progress.
    tasks.spawn_until_done("save registrations", async move {
        let _guard = guard;
        let runtime = spawner.runtime();
        let directory = disk.clone();
        let contents = bytes.clone();
        let write = move || files::replace(&*directory, NAME, &contents);
        match run_blocking(&**runtime, "write registrations", write).await {
            Some(Ok(())) => creation.input(Input::Saved),
            Some(Err(error)) => {
                warn_limited!(
                    spawner,
                    file = NAME,
                    %error,
                    "failed to save the group registrations; retrying"
                );
                let delay = runtime.sleep_until(runtime.now() + RETRY_INTERVAL, "retry a save");
                spawner
                    .clone()
                    .spawn("retry saving registrations", async move {
                        delay.await;
                        save(&spawner, disk, bytes, creation);
                    });
            }
            None => {}
        }
    });
    ended
}

pub(super) fn encode(stored: &StoredTable) -> Bytes {
    let payload = wire::encode(stored).expect("ids and numbers can be encoded");
    FILE_ID.encode_file(&payload).freeze()
}

fn decode(contents: Vec<u8>) -> io::Result<StoredTable> {
    let payload = FILE_ID.decode_file(&contents.into());
    let stored = payload.and_then(|payload| wire::decode(&payload).ok());
    stored.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the file is corrupt"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::records::HEADER_LEN;

    #[test]
    fn a_flipped_bit_or_a_truncation_is_detected() {
        let bytes = encode(&StoredTable::default());
        assert_eq!(decode(bytes.to_vec()).unwrap(), StoredTable::default());
        for index in HEADER_LEN as usize..bytes.len() {
            let mut corrupt = bytes.to_vec();
            corrupt[index] ^= 1;
            assert!(decode(corrupt).is_err() && decode(bytes[..index].to_vec()).is_err());
        }
    }
}
