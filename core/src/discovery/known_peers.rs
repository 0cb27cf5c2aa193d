//! Persists the addresses of peers in the data directory, for use after a restart.
//!
//! The file lets a node rejoin even if its bootstrap peers have been removed. The addresses are
//! only hints, and each peer still proves its key. A failure to read or write the file therefore
//! loses only the hints.

use std::cmp::Reverse;
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_base::wire::PeerAddr;
use smalti_discovery::{Catalog, LONG_LIVED};
use tokio_util::sync::CancellationToken;

use super::Discovery;
use super::cli::CLI_TAG;
use super::peer_log::is_server;
use crate::runtime::{Disk, Runtime};
use crate::store::files;
use crate::task::Tasks;

/// The name of the file, which contains one peer per line.
const NAME: &str = files::PEERS_NAME;
/// The maximum number of stored peers.
const PEERS_MAX: usize = 64;
/// The maximum number of stored peers that are newcomers, most of which may be exited clients.
const NEWCOMERS_MAX: usize = 8;
/// The end of a newcomer's line.
const NEWCOMER_SUFFIX: &str = " new";
/// The minimum interval between two writes.
const WRITE_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum interval between two updates. Peers become long-lived without a change of content.
const UPDATE_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// A line of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredPeer {
    pub(crate) address: PeerAddr,
    /// Whether the peer is long-lived or is a server. The other peers are *newcomers*.
    is_established: bool,
}

/// Reads the stored peers. Returns an empty list if the file is missing or unreadable.
pub(crate) async fn read(runtime: &dyn Runtime, disk: Arc<dyn Disk>) -> Vec<StoredPeer> {
    parse(&files::read(runtime, disk, NAME).await)
}

fn parse(text: &str) -> Vec<StoredPeer> {
    let peers = text.lines().filter_map(|line| {
        let newcomer = line.strip_suffix(NEWCOMER_SUFFIX);
        Some(StoredPeer {
            address: newcomer.unwrap_or(line).parse().ok()?,
            is_established: newcomer.is_none(),
        })
    });
    peers.take(PEERS_MAX).collect()
}

fn format(peers: &[StoredPeer]) -> String {
    let line = |peer: &StoredPeer| {
        if peer.is_established {
            format!("{}\n", peer.address)
        } else {
            format!("{}{NEWCOMER_SUFFIX}\n", peer.address)
        }
    };
    peers.iter().map(line).collect()
}

/// Keeps the file up to date while the node runs.
pub(crate) struct KnownPeers {
    tasks: Tasks,
    closing: CancellationToken,
}

impl KnownPeers {
    /// Starts the background task. `known` is the current content of the file.
    pub(crate) fn start(
        tasks: &Tasks,
        disk: Arc<dyn Disk>,
        known: Vec<StoredPeer>,
        discovery: &Discovery,
    ) -> Self {
        let tasks = tasks.child();
        let closing = CancellationToken::new();
        let writer = KnownPeersWriter {
            runtime: tasks.runtime().clone(),
            disk,
            known,
            local: discovery.local_id(),
        };
        let run = writer.run(discovery.clone(), closing.clone());
        // The task is not cancelled, because a write in progress holds the data directory.
        tasks.spawn_until_done("keep known peers", run);
        Self { tasks, closing }
    }

    /// Makes the task write the current peers one last time and stop.
    pub(crate) fn close(&self) {
        self.closing.cancel();
    }

    /// Waits until the file is written and the data directory is released.
    pub(crate) async fn closed(&self) {
        self.tasks.ended().await;
    }
}

struct KnownPeersWriter {
    runtime: Arc<dyn Runtime>,
    disk: Arc<dyn Disk>,
    /// The current content of the file.
    known: Vec<StoredPeer>,
    local: PeerId,
}

impl KnownPeersWriter {
    async fn run(mut self, discovery: Discovery, closing: CancellationToken) {
        let mut watch = discovery.catalog_watch();
        loop {
            let next = async {
                if watch.changed().await.is_err() {
                    // The node is shutting down.
                    std::future::pending::<()>().await;
                }
            };
            let update_at = self.runtime.now() + UPDATE_INTERVAL_MAX;
            crate::select! {
                () = closing.cancelled() => break,
                () = next => {},
                () = self.runtime.sleep_until(update_at, "known peers") => {},
            }
            self.save(&watch.current()).await;
            let written = self.runtime.now();
            let pause = self
                .runtime
                .sleep_until(written + WRITE_INTERVAL, "known peers");
            crate::select! {
                () = closing.cancelled() => break,
                () = pause => {},
            }
        }
        self.save(&watch.current()).await;
    }

    async fn save(&mut self, catalog: &Catalog) {
        let known = peers_to_store(&self.known, catalog, self.local);
        if known == self.known {
            return;
        }
        let text = format(&known);
        if files::write(&*self.runtime, self.disk.clone(), NAME, text).await {
            self.known = known;
        }
    }
}

/// Returns the peers to store: established peers first, followed by a few newcomers. In each part,
/// current peers precede previously stored ones.
///
/// In a large network, each node stores the peers whose ids follow its own, wrapping around at the
/// end. If all nodes restart simultaneously, their dials then connect the whole network. If every
/// node stored the same few peers instead, removing those peers would leave the network
/// disconnected.
fn peers_to_store(known: &[StoredPeer], catalog: &Catalog, local: PeerId) -> Vec<StoredPeer> {
    let following = catalog.signed_peers().filter(|peer| *peer.id() > local);
    let others = catalog.signed_peers().filter(|peer| *peer.id() < local);
    let mut present: Vec<_> = following
        .chain(others)
        .filter(|peer| !peer.has_tag(&CLI_TAG) && !peer.addresses().is_empty())
        .collect();
    // The sort is stable, so long-lived peers remain in the order of their ids.
    present.sort_by_key(|peer| Reverse(peer.announced_uptime().min(LONG_LIVED)));
    let present = present.into_iter().map(|peer| StoredPeer {
        address: peer.address(),
        is_established: is_server(peer) || peer.announced_uptime() >= LONG_LIVED,
    });
    let is_absent = |peer: &&StoredPeer| catalog.get_signed(&peer.address.id).is_none();
    let all = present.chain(known.iter().filter(is_absent).cloned());
    let (mut peers, mut newcomers): (Vec<_>, Vec<_>) = all.partition(|peer| peer.is_established);
    newcomers.truncate(NEWCOMERS_MAX);
    peers.truncate(PEERS_MAX - newcomers.len());
    peers.append(&mut newcomers);
    peers
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use rand::SeedableRng;
    use rand_chacha::ChaCha8Rng;
    use smalti_base::Machine;
    use smalti_base::id::{Incarnation, NetworkId, SecretKey};
    use smalti_base::time::{Instant, WallTime};
    use smalti_discovery::{Command, Config, GroupInfo, Identity, Input, LocalChange, RequestId};

    use super::*;

    fn node(index: u16) -> smalti_discovery::Discovery {
        let identity = Identity {
            network: NetworkId::from("test"),
            secret_key: SecretKey::from(index.to_string().as_str()),
            name: None,
            incarnation: Incarnation::from_bytes([1; 16]),
            addresses: vec![([10, 0, 0, 1], 1_000 + index).into()],
            wall: WallTime::default(),
        };
        let rng = ChaCha8Rng::seed_from_u64(1);
        smalti_discovery::Discovery::new(Instant::ZERO, identity, Config::default(), rng)
    }

    /// Returns node 0 with the long-lived nodes `servers` and the new nodes `clients` as its peers.
    fn node_with_peers(servers: &[u16], clients: Range<u16>) -> smalti_discovery::Discovery {
        let servers = servers.iter().map(|index| {
            let mut server = node(*index);
            server.handle_timeout(Instant::ZERO + 2 * LONG_LIVED);
            server
        });
        let mut machine = node(0);
        for peer in servers.chain(clients.map(node)) {
            feed(&mut machine, &peer);
        }
        machine
    }

    fn feed(machine: &mut smalti_discovery::Discovery, peer: &smalti_discovery::Discovery) {
        let input = Input::Request {
            request: RequestId(0),
            command: Command::Feed(peer.local().clone()),
        };
        machine.handle(Instant::ZERO, input);
        while machine.poll_output().is_some() {}
    }

    fn server(index: u16) -> StoredPeer {
        StoredPeer {
            address: node(index).local().address(),
            is_established: true,
        }
    }

    fn store(known: &[StoredPeer], node: &smalti_discovery::Discovery) -> Vec<StoredPeer> {
        peers_to_store(known, node.catalog(), *node.local().id())
    }

    #[test]
    fn successors_on_the_id_ring_are_stored() {
        let servers: Vec<_> = (1..=PEERS_MAX as u16 + 20).collect();
        let node_0 = node_with_peers(&servers, 0..0);
        let mut all: Vec<_> = servers.into_iter().map(server).collect();
        all.sort_by_key(|peer| (peer.address.id < *node_0.local().id(), peer.address.id));
        assert_eq!(store(&[], &node_0), all[..PEERS_MAX]);
    }

    #[test]
    fn current_peers_are_stored_before_absent_ones() {
        let previous: Vec<_> = (1..=PEERS_MAX as u16).map(server).collect();
        let stored = store(&previous, &node_with_peers(&[5, 1_000], 0..0));
        assert_eq!(stored.len(), PEERS_MAX);
        let present = [5, 1_000].map(server);
        assert!(present.iter().all(|peer| stored[..2].contains(peer)));
        let others = previous.iter().filter(|peer| !present.contains(peer));
        assert!(stored[2..].iter().eq(others.take(PEERS_MAX - 2)));
    }

    #[test]
    fn a_new_server_is_not_a_newcomer() {
        let mut new_server = node(1);
        let info = GroupInfo {
            generation: None,
            is_leaf: false,
        };
        let change = LocalChange::SetGroup("prices".into(), info);
        new_server.change_local(Instant::ZERO, change).unwrap();
        let mut node_0 = node_with_peers(&[], 100..170);
        feed(&mut node_0, &new_server);
        assert_eq!(store(&[], &node_0)[0], server(1));
    }

    #[test]
    fn short_lived_clients_displace_neither_present_nor_absent_servers() {
        let mut stored = vec![server(2)];
        for first in [100, 200, 300] {
            // The node restarts before each group of clients.
            let known = parse(&format(&stored));
            stored = store(&known, &node_with_peers(&[1], first..first + 70));
            assert_eq!(stored[..2], [server(1), server(2)]);
            assert_eq!(stored.len(), 2 + NEWCOMERS_MAX);
        }
    }
}
