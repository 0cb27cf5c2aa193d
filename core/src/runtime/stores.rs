//! Access to the state that survives a restart of the node.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use smalti_base::id::{NetworkId, SecretKey};
use smalti_consensus::storage::{StorageEngine, StorageError};

use super::{BoxFuture, Disk};

/// Opens the node's durable store.
///
/// A backend with a file system delegates to `QuicRuntime`. The default implementation refuses all
/// data directories, so that groups can only be stored in memory.
pub trait Stores: Send + Sync + 'static {
    /// Opens the store in the data directory `directory`, and creates it if it does not exist.
    ///
    /// A directory belongs to the network and the secret key with which it was created. That key is
    /// `configured_key`, or a random key if `configured_key` is `None`. Reopening the directory
    /// returns the same key. The directory is locked until the result is dropped.
    ///
    /// # Errors
    /// - [`StorageError::InUse`] if the directory is already open.
    /// - [`StorageError::Foreign`] if the directory belongs to another network or to a key other
    ///   than `configured_key`, or if its contents are not a store.
    /// - [`StorageError::Corrupt`] or [`StorageError::Missing`] if the node's identity is lost.
    /// - Another variant if the disk returns an error.
    ///
    /// # Cancel safety
    /// This method is not cancel safe. If the future is dropped, the operation continues, and the
    /// directory may remain locked until it completes.
    fn open_store(
        &self,
        directory: PathBuf,
        network: NetworkId,
        configured_key: Option<SecretKey>,
    ) -> BoxFuture<'_, Result<OpenStore, StorageError>> {
        let _ = (directory, network, configured_key);
        Box::pin(std::future::ready(Err(StorageError::Disk {
            operation: "opening the store",
            cause: "the backend does not support data directories".to_owned(),
        })))
    }
}

/// An open store and the key of its owner.
pub struct OpenStore {
    /// The storage for the node's groups. Dropping it closes the store, which blocks.
    #[doc(hidden)]
    pub storage: Box<dyn StorageEngine>,
    /// The secret key of the node that owns the store.
    #[doc(hidden)]
    pub secret_key: SecretKey,
    /// The data directory, for small files alongside the store. The directory remains locked while
    /// this handle exists.
    #[doc(hidden)]
    pub disk: Arc<dyn Disk>,
    /// The number of free bytes that the next snapshot of the largest group still needs. The
    /// storage updates it after each round of writes.
    #[doc(hidden)]
    pub headroom: Arc<AtomicU64>,
    /// Whether this call created the directory.
    #[doc(hidden)]
    pub is_new: bool,
}

impl fmt::Debug for OpenStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OpenStore")
            .field("peer", &self.secret_key.peer_id())
            .finish_non_exhaustive()
    }
}
