//! The file that records the network to which a data directory belongs.
//!
//! Two networks may use the same group keys, so data stored in one network must never be loaded in
//! another. The network id is stored as text in a separate file, so that an operator can read it.

use std::io;

use smalti_base::id::NetworkId;
use smalti_consensus::StorageError;
use smalti_core::runtime::Disk;

use super::guard::disk_error;

/// The name of the network file.
pub(super) const NAME: &str = "network";
/// The temporary name of the file while it is being written.
const TEMPORARY_NAME: &str = "network.new";
/// The size of the file, which has 64 hexadecimal digits and a newline.
const LEN: u64 = 65;

const READING: &str = "reading the data directory's network id";
const WRITING: &str = "writing the data directory's network id";

/// Returns `true` if the directory belongs to `network`, or `false` if it has no network file.
///
/// # Errors
/// Returns [`StorageError::Foreign`] if the directory belongs to another network,
/// [`StorageError::Corrupt`] if the file is malformed, or the disk's error.
pub(crate) fn belongs_to(disk: &dyn Disk, network: &NetworkId) -> Result<bool, StorageError> {
    let failed = |error: io::Error| disk_error(&error, READING);
    let file = match disk.open(NAME) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(failed(error)),
    };
    let mut contents = [0; LEN as usize];
    let has_expected_len = file.len().map_err(failed)? == LEN;
    if has_expected_len {
        file.read_at(0, &mut contents).map_err(failed)?;
    }
    let id = contents.strip_suffix(b"\n").and_then(|id| {
        let is_hex = has_expected_len && id.iter().all(u8::is_ascii_hexdigit);
        str::from_utf8(id).ok().filter(|_| is_hex)
    });
    match id {
        Some(id) if id == network.to_string() => Ok(true),
        Some(id) => Err(StorageError::Foreign {
            subject: disk.describe(),
            detail: format!("it belongs to network {id}, but this node is in network {network}"),
        }),
        None => Err(StorageError::Corrupt {
            subject: format!("{NAME} in {}", disk.describe()),
            detail: "it does not contain a network id".to_owned(),
        }),
    }
}

/// Atomically records that the directory belongs to `network`.
///
/// # Errors
/// Returns the disk's error. A partially written file is never left under the final name.
pub(crate) fn write(disk: &dyn Disk, network: &NetworkId) -> Result<(), StorageError> {
    let failed = |error: io::Error| disk_error(&error, WRITING);
    match disk.remove(TEMPORARY_NAME) {
        // An earlier attempt may have left the temporary file behind.
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
        _ => {}
    }
    let file = disk.create(TEMPORARY_NAME).map_err(failed)?;
    file.write_at(0, format!("{network}\n").as_bytes())
        .map_err(failed)?;
    file.sync().map_err(failed)?;
    disk.rename(TEMPORARY_NAME, NAME).map_err(failed)
}
