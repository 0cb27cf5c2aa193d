//! The limits of a node's clients and consumers.

use std::sync::Arc;

use smalti_base::error::{Error, ErrorKind};
use smalti_consensus::clients::{CLIENTS_MAX, CONSUMERS_MAX, RESULT_STREAMS, WATCHES_MAX};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::runtime::limits::STREAMS_MAX;

// All of them can use the same member, and therefore one connection. At the limit of its streams,
// that member would appear to be unreachable. A node opens one stream for each of its clients, and
// the others for each client of its peer. The remaining streams serve short requests.
const _: () = assert!(CONSUMERS_MAX + CLIENTS_MAX * (2 + RESULT_STREAMS) < STREAMS_MAX as usize);

/// Counts the clients and the consumers separately, so that neither can lock out the other.
pub(in crate::groups) struct ClientSlots {
    clients: Arc<Semaphore>,
    consumers: Arc<Semaphore>,
    /// The watches of all clients, because a gateway has one budget for each peer.
    watches: Arc<Semaphore>,
}

impl Default for ClientSlots {
    fn default() -> Self {
        Self {
            clients: Arc::new(Semaphore::new(CLIENTS_MAX)),
            consumers: Arc::new(Semaphore::new(CONSUMERS_MAX)),
            watches: Arc::new(Semaphore::new(WATCHES_MAX)),
        }
    }
}

impl ClientSlots {
    pub(in crate::groups) fn watches(&self, count: u32) -> Option<OwnedSemaphorePermit> {
        self.watches.clone().try_acquire_many_owned(count).ok()
    }

    pub(in crate::groups) fn client(&self) -> Result<OwnedSemaphorePermit, Error> {
        self.clients.clone().try_acquire_owned().map_err(|_| {
            let message = format!(
                "a further client exceeds the maximum of {CLIENTS_MAX} per node; clone the client \
                 of a group instead of connecting again"
            );
            Error::new(ErrorKind::LimitExceeded, message)
        })
    }

    pub(in crate::groups) fn consumer(&self) -> Result<OwnedSemaphorePermit, Error> {
        self.consumers.clone().try_acquire_owned().map_err(|_| {
            let message = format!(
                "a further consumer of a log exceeds the maximum of {CONSUMERS_MAX} per node; use \
                 one consumer for many keys"
            );
            Error::new(ErrorKind::LimitExceeded, message)
        })
    }
}
