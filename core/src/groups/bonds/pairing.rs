//! Opens the two streams of a link, and pairs them at the acceptor.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_consensus::bonds::{GROUPS_ALPN, LinkStream, StreamHeader};

use super::links::BondProtocol;
use crate::connections::link::Link;
use crate::connections::{ConnectionGuard, Connections, LinkError};
use crate::runtime::oneshot;
use crate::task::Tasks;

/// The timeout for opening a link, which includes dialing and waiting for the peer's stream limit.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// The streams of one link, which share a connection.
pub(super) struct StreamPair {
    pub(super) control: Link<BondProtocol>,
    pub(super) bulk: Link<BondProtocol>,
}

/// Identifies a link that a peer is opening.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PairingKey {
    exporter: [u8; 32],
    link: u64,
}

/// The links of a node that are being opened.
#[derive(Default)]
pub(super) struct Pairing {
    dials: AtomicU64,
    /// The tasks that have accepted one stream of a link, and wait for the other.
    waiting: Mutex<BTreeMap<PairingKey, oneshot::Sender<Link<BondProtocol>>>>,
}

impl Pairing {
    /// Opens a link to `peer`. Returns `None` on failure, or after [`OPEN_TIMEOUT`].
    pub(super) async fn open(
        &self,
        tasks: &Tasks,
        connections: &Connections,
        peer: PeerId,
    ) -> Option<StreamPair> {
        let link = self.dials.fetch_add(1, Ordering::Relaxed);
        let open = async {
            let guard = connections.guard(peer, GROUPS_ALPN).await?;
            Ok::<_, LinkError>(StreamPair {
                control: open_stream(&guard, link, LinkStream::Control).await?,
                bulk: open_stream(&guard, link, LinkStream::Bulk).await?,
            })
        };
        match tasks.timeout(OPEN_TIMEOUT, "open bond link", open).await {
            Some(Ok(pair)) => Some(pair),
            Some(Err(error)) => {
                tracing::debug!(peer = %peer.short(), %error, "failed to open a bond link");
                None
            }
            None => {
                tracing::debug!(peer = %peer.short(), "timed out opening a bond link");
                None
            }
        }
    }

    /// Adds a stream that a peer has opened. The call for the first stream of a link waits for the
    /// second one, and returns both. The caller must limit that wait.
    pub(super) async fn accept(
        &self,
        stream: Link<BondProtocol>,
        header: StreamHeader,
    ) -> Option<StreamPair> {
        let exporter = stream.guard().binding().exporter;
        let link = header.link;
        let key = PairingKey { exporter, link };
        let (sender, other) = oneshot::channel();
        {
            let mut waiting = self.waiting.lock().ignore_poison();
            if let Some(first) = waiting.remove(&key) {
                // If the first task has just been cancelled, both streams are reset.
                let _ = first.send(stream);
                return None;
            }
            waiting.insert(key, sender);
        }
        let _entry = PairingEntry { pairing: self, key };
        let other = other.await.ok()?;
        Some(match header.stream {
            LinkStream::Control => StreamPair {
                control: stream,
                bulk: other,
            },
            LinkStream::Bulk => StreamPair {
                control: other,
                bulk: stream,
            },
        })
    }
}

/// Removes the entry of a waiting task when that task ends.
struct PairingEntry<'a> {
    pairing: &'a Pairing,
    key: PairingKey,
}

impl Drop for PairingEntry<'_> {
    fn drop(&mut self) {
        let mut waiting = self.pairing.waiting.lock().ignore_poison();
        waiting.remove(&self.key);
    }
}

async fn open_stream(
    guard: &ConnectionGuard,
    link: u64,
    stream: LinkStream,
) -> Result<Link<BondProtocol>, LinkError> {
    let mut opened = guard.open::<BondProtocol>().await?;
    opened.send(&StreamHeader { link, stream }).await?;
    Ok(opened)
}
