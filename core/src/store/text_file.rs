//! Small human-readable files in a node's data directory.

use std::io;
use std::sync::Arc;

use crate::runtime::{Disk, Runtime, run_blocking};

/// The maximum length of a text file. Smalti never writes a longer one.
const LEN_MAX: u64 = 128 * 1_024;

/// Reads the file `name`. Returns an empty string if the file is missing or unreadable.
pub(crate) async fn read(runtime: &dyn Runtime, disk: Arc<dyn Disk>, name: &'static str) -> String {
    let reading = run_blocking(runtime, "read file", move || read_text(&*disk, name));
    match reading.await {
        Some(Ok(text)) => text,
        Some(Err(error)) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Some(Err(error)) => {
            tracing::warn!(file = name, %error, "failed to read a file in the data directory");
            String::new()
        }
        None => String::new(),
    }
}

/// Atomically replaces the contents of the file `name` with `text`. Logs a warning and returns
/// `false` if the write fails.
pub(crate) async fn write(
    runtime: &dyn Runtime,
    disk: Arc<dyn Disk>,
    name: &'static str,
    text: String,
) -> bool {
    let writing = run_blocking(runtime, "write file", move || {
        replace(&*disk, name, text.as_bytes())
    });
    match writing.await {
        Some(Ok(())) => true,
        Some(Err(error)) => {
            tracing::warn!(file = name, %error, "failed to write a file in the data directory");
            false
        }
        None => false,
    }
}

fn read_text(disk: &dyn Disk, name: &str) -> io::Result<String> {
    let text = read_bytes(disk, name, LEN_MAX)?;
    String::from_utf8(text).map_err(|_| io::ErrorKind::InvalidData.into())
}

/// Reads a whole file of at most `len_max` bytes. Blocks.
pub(crate) fn read_bytes(disk: &dyn Disk, name: &str, len_max: u64) -> io::Result<Vec<u8>> {
    let file = disk.open(name)?;
    let len = file.len()?;
    if len > len_max {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let mut bytes = vec![0; len as usize];
    file.read_at(0, &mut bytes)?;
    Ok(bytes)
}

/// Replaces the contents of a file atomically and durably. Blocks.
pub(crate) fn replace(disk: &dyn Disk, name: &str, bytes: &[u8]) -> io::Result<()> {
    let unfinished = format!("{name}.new");
    match disk.remove(&unfinished) {
        // An earlier attempt may have left the temporary file behind.
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let file = disk.create(&unfinished)?;
    file.write_at(0, bytes)?;
    file.sync()?;
    disk.rename(&unfinished, name)
}
