//! The application's own files in the node's data directory.
//!
//! [`Network::files`](crate::Network::files) returns the subdirectory `files` of the data
//! directory. Use it instead of `tokio::fs` for data that belongs to one node, such as uploads or a
//! cache. In a simulation, the same code uses the host's simulated disk, which loses unsynced data
//! in a crash, fills up and fails.
//!
//! # Examples
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let network = smalti::Network::for_test().await?;
//! let files = network.files()?;
//!
//! let journal = files.open_or_create("journal").await?;
//! journal.append("started\n").await?;
//! journal.sync().await?;
//!
//! assert_eq!(files.read("journal").await?, b"started\n");
//! # Ok(()) }
//! ```
//!
//! # Guarantees
//! - **Names are durable immediately.** If creating, renaming or removing a file succeeds, the
//!   change survives a power failure. There is no directory to sync.
//! - **Contents are durable after [`File::sync`].** A power failure can lose any part of the later
//!   writes, even if the file was renamed or the node has shut down gracefully.
//! - **The node's space is protected.** A write fails like on a full disk if it would use the
//!   reserve or the headroom that the node keeps free for its groups.
//! - **The files are local.** They are neither replicated nor backed up, and no
//!   [name](Files#names) refers to a file of Smalti.
//!
//! On Windows, the node cannot sync a directory or measure the free space. The durability of names
//! then depends on the file system, and the node's space is not protected.
//!
//! # Errors
//! All operations return an [`io::Error`](std::io::Error) that names the file. Its kind is:
//!
//! - `InvalidFilename` if a [name](Files#names) is invalid.
//! - `NotFound` or `AlreadyExists`, as with `std::fs`.
//! - `StorageFull` if there is no space for a write or a new file. Reads, syncs, renames, removals
//!   and truncations need no space.
//! - `FileTooLarge` if a file would exceed `i64::MAX` bytes.
//! - `Other` if the node has shut down.
//! - Any kind that the operating system reports if the disk has failed. The operation may then have
//!   taken effect completely or in part.
//!
//! # Cancel safety
//! If a future is dropped, its operation either has no effect or runs to completion. It never takes
//! effect after an operation that starts after the drop.
//!
//! # Shutdown
//! The files remain usable while a node drains its calls and leaves its groups. The node then
//! completes the pending operations, and all later ones fail. The handles do not keep the node
//! alive, and do not lock the data directory after the shutdown.

mod directory;
mod file;
mod handle;
mod name;
mod queue;
mod space;

pub use self::file::File;
pub use self::handle::Files;
