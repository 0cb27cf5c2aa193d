//! Global peer discovery using `BitTorrent`'s Mainline DHT (BEP 5) and its signed mutable items
//! (BEP 44).
//!
//! The nodes of a network share 16 DHT items, called slots. Each slot lists the nodes that wrote to
//! it most recently. A node reads all slots and writes to one. A listing is only a hint about an
//! address to dial. The peer must still prove its key and the network secret.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Instant, SystemTime};

use futures_util::future::join_all;
use mainline::async_dht::AsyncDht;
use mainline::{Dht, MutableItem, SigningKey};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_base::wire::{self, bounded_list};
use smalti_core::discovery::PeerAddr;
use smalti_core::runtime::{BoxFuture, DhtKeys, ListingChange, LocalDiscovery, Presence};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;

use crate::quic_runtime::random_bytes;

/// The number of DHT items that the nodes of a network share.
const SLOTS: u8 = 16;

/// The maximum number of nodes in one slot.
const LISTINGS_MAX: usize = 8;

/// The maximum number of addresses listed for one node.
const ADDRESSES_MAX: usize = 4;

/// The maximum size of a DHT item, in bytes (BEP 44).
const ENTRY_LEN_MAX: usize = 1_000;

/// The age, in seconds, after which a listing is ignored. DHT items expire after two hours.
const LISTING_TTL_SECS: u64 = 2 * 60 * 60;

/// The interval at which a node republishes its listing.
const WRITE_INTERVAL: Duration = Duration::from_secs(30 * 60);
/// The delay before a failed bootstrap or write is retried.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The read interval during the first minute after startup. `READ_INTERVAL` applies afterwards.
const STARTUP_READ_INTERVAL: Duration = Duration::from_secs(2);
const READ_INTERVAL: Duration = Duration::from_secs(5 * 60);
const STARTUP_PERIOD: Duration = Duration::from_secs(60);

/// The time within which two nodes discover each other once both have joined the DHT. A node
/// publishes its listing within about 3 s. Its peer starts a read every 4 s, because each read
/// takes about 2 s and is followed by a pause of 2 s.
const DISCOVERY_DELAY: Duration = Duration::from_secs(8);

/// A node's record in a slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Listing {
    peer: PeerId,
    #[serde(deserialize_with = "bounded_list::vec::<_, _, ADDRESSES_MAX>")]
    addresses: Vec<SocketAddr>,
    /// The time of publication, in seconds since the Unix epoch.
    at: u64,
}

/// A handle to the DHT discovery task of one node.
pub(crate) struct DhtDiscovery {
    found: mpsc::UnboundedReceiver<ListingChange>,
    has_joined: watch::Receiver<bool>,
    task: AbortHandle,
}

impl DhtDiscovery {
    /// Starts discovery, joining the DHT through the nodes in `bootstrap_nodes`, or through the
    /// default bootstrap nodes if `bootstrap_nodes` is `None`.
    pub(crate) fn start(
        tokio: &Handle,
        bootstrap_nodes: Option<Vec<String>>,
        presence: Presence,
        keys: &DhtKeys,
    ) -> Self {
        let writer = SlotClient::new(keys);
        let (sender, found) = mpsc::unbounded_channel();
        let (joined, has_joined) = watch::channel(false);
        let task = tokio.spawn(async move {
            let dht = join(bootstrap_nodes).await;
            joined.send_replace(true);
            search(&dht, &writer, &presence, &sender).await;
        });
        Self {
            found,
            has_joined,
            task: task.abort_handle(),
        }
    }
}

/// Joins the DHT, retrying until one of its nodes responds.
async fn join(bootstrap_nodes: Option<Vec<String>>) -> AsyncDht {
    let mut has_warned = false;
    loop {
        let error = match try_join(bootstrap_nodes.clone()).await {
            Ok(dht) => return dht,
            Err(error) => error,
        };
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(%error, "DHT is not responding; retrying");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn try_join(bootstrap_nodes: Option<Vec<String>>) -> io::Result<AsyncDht> {
    // `start` blocks while it resolves host names, which it does only once.
    let started = tokio::task::spawn_blocking(move || start(bootstrap_nodes.as_deref())).await;
    let dht = started.map_err(io::Error::other).flatten()?.as_async();
    if dht.bootstrapped().await {
        Ok(dht)
    } else {
        Err(io::Error::other("no bootstrap node has answered"))
    }
}

fn start(bootstrap_nodes: Option<&[String]>) -> io::Result<Dht> {
    let mut builder = Dht::builder();
    if let Some(bootstrap_nodes) = bootstrap_nodes {
        // Tests must not send traffic beyond the loopback interface.
        if bootstrap_nodes.iter().all(|node| node.starts_with("127.")) {
            builder.bind_address(Ipv4Addr::LOCALHOST);
        }
        builder.bootstrap(bootstrap_nodes);
    }
    builder.build()
}

impl LocalDiscovery for DhtDiscovery {
    fn next(&mut self) -> BoxFuture<'_, ListingChange> {
        Box::pin(async {
            match self.found.recv().await {
                Some(found) => found,
                None => std::future::pending().await,
            }
        })
    }

    fn bootstrapped(&self) -> BoxFuture<'static, ()> {
        let mut has_joined = self.has_joined.clone();
        Box::pin(async move {
            // Fails only if the search has been stopped.
            let _ = has_joined.wait_for(|has_joined| *has_joined).await;
        })
    }

    fn discovery_delay(&self) -> Duration {
        DISCOVERY_DELAY
    }
}

impl Drop for DhtDiscovery {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Reads and republishes the slots until the receiver of `found` is dropped.
async fn search(
    dht: &AsyncDht,
    writer: &SlotClient,
    presence: &Presence,
    found: &mpsc::UnboundedSender<ListingChange>,
) {
    let started = Instant::now();
    let mut next_write = started;
    let mut written_at = None;
    let mut known = KnownSlots::default();
    loop {
        let is_due = Instant::now() >= next_write;
        let write = async {
            if is_due {
                Some(publish(dht, writer, presence).await)
            } else {
                None
            }
        };
        let read = join_all((0..SLOTS).map(|slot| writer.read(dht, slot)));
        let (written, read) = futures_util::future::join(write, read).await;
        match written {
            Some(Ok(())) => {
                next_write = Instant::now() + WRITE_INTERVAL;
                written_at = Some(Instant::now());
            }
            Some(Err(error)) => {
                tracing::debug!(error, "failed to publish this node in the DHT");
                next_write = Instant::now() + RETRY_DELAY;
            }
            None => {}
        }
        // A concurrent write by another node may have overwritten this node's listing without an
        // error.
        let is_local = |listing: &Listing| listing.peer == presence.peer;
        let is_listed = read.iter().any(|(listed, _)| listed.iter().any(is_local));
        if !is_listed && written_at.is_some_and(|at| at.elapsed() > RETRY_DELAY) {
            next_write = Instant::now();
        }
        for change in known.update(now(), read) {
            if change.peer() != presence.peer && found.send(change).is_err() {
                return;
            }
        }
        let pause = if started.elapsed() < STARTUP_PERIOD {
            STARTUP_READ_INTERVAL
        } else {
            READ_INTERVAL
        };
        tokio::time::sleep(pause).await;
    }
}

/// The listings of each slot, as of the last read that has found the slot.
#[derive(Default)]
struct KnownSlots([Vec<Listing>; SLOTS as usize]);

impl KnownSlots {
    /// Records the results of [`SlotClient::read`] for all slots, and returns the changes. `now` is
    /// in seconds since the Unix epoch.
    fn update(&mut self, now: u64, read: Vec<(Vec<Listing>, Option<i64>)>) -> Vec<ListingChange> {
        let before = self.by_peer();
        for (slot, (listed, sequence)) in self.0.iter_mut().zip(read) {
            // A read also finds nothing while the DHT is unreachable.
            if sequence.is_some() {
                *slot = listed;
            }
            slot.retain(|listing| listing.at >= now.saturating_sub(LISTING_TTL_SECS));
        }
        let after = self.by_peer();
        let removed = before.keys().filter(|peer| !after.contains_key(peer));
        let mut changes = Vec::from_iter(removed.copied().map(ListingChange::Unlisted));
        for (peer, listing) in after {
            // A republished listing is also reported, because the peer may have just restarted.
            if before.get(&peer) != Some(&listing) {
                let address = PeerAddr::new(peer, listing.addresses);
                changes.push(ListingChange::Listed(address));
            }
        }
        changes
    }

    fn by_peer(&self) -> BTreeMap<PeerId, Listing> {
        let all = self.0.iter().flatten();
        all.map(|listing| (listing.peer, listing.clone())).collect()
    }
}

/// Returns the addresses of this node's listing. `seen` is its address according to the DHT.
fn listed_addresses(presence: &Presence, seen: Option<IpAddr>) -> Vec<SocketAddr> {
    let mut addresses = presence.advertised.clone();
    if addresses.is_empty() {
        let port = presence.addresses.first().map_or(0, SocketAddr::port);
        // The public address is reachable if the NAT or cloud firewall forwards the port.
        addresses.extend(seen.map(|ip| SocketAddr::new(ip, port)));
        addresses.extend(&presence.addresses);
    }
    addresses.dedup();
    addresses.truncate(ADDRESSES_MAX);
    addresses
}

/// Adds this node's listing to its slot, preserving the other listings.
async fn publish(dht: &AsyncDht, writer: &SlotClient, presence: &Presence) -> Result<(), String> {
    let seen = dht.info().await.public_address();
    let addresses = listed_addresses(presence, seen.map(|it| IpAddr::V4(*it.ip())));
    let me = Listing {
        peer: presence.peer,
        addresses,
        at: now(),
    };
    let slot = presence.peer.as_bytes()[0] % SLOTS;
    let (mut listed, before) = writer.read(dht, slot).await;
    listed.retain(|other| other.peer != me.peer);
    listed.insert(0, me);
    writer.write(dht, slot, listed, before).await
}

fn now() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.unwrap_or_default().as_secs()
}

/// Reads and writes the encrypted slots of one network.
struct SlotClient {
    signing: SigningKey,
    sealing: LessSafeKey,
}

impl SlotClient {
    fn new(keys: &DhtKeys) -> Self {
        let sealing = UnboundKey::new(&CHACHA20_POLY1305, &keys.sealing);
        Self {
            signing: SigningKey::from_bytes(&keys.signing),
            sealing: LessSafeKey::new(sealing.expect("the key has 32 bytes")),
        }
    }

    /// Returns the unexpired listings of a slot, newest first, and the item's sequence number.
    /// Returns no listings and `None` if the item does not exist.
    async fn read(&self, dht: &AsyncDht, slot: u8) -> (Vec<Listing>, Option<i64>) {
        let key = self.signing.verifying_key().to_bytes();
        let Some(item) = dht.get_mutable_most_recent(&key, Some(&[slot])).await else {
            return (Vec::new(), None);
        };
        let mut listed = self.open(item.value()).unwrap_or_default();
        let oldest = now().saturating_sub(LISTING_TTL_SECS);
        listed.retain(|node| node.at >= oldest);
        (listed, Some(item.seq()))
    }

    /// Writes a slot using compare-and-swap on the sequence number `before`.
    async fn write(
        &self,
        dht: &AsyncDht,
        slot: u8,
        mut listed: Vec<Listing>,
        before: Option<i64>,
    ) -> Result<(), String> {
        listed.truncate(LISTINGS_MAX);
        let value = loop {
            let value = self.seal(&listed)?;
            if value.len() <= ENTRY_LEN_MAX {
                break value;
            }
            listed.pop();
        };
        let number = before.map_or(1, |before| before.saturating_add(1));
        let item = MutableItem::new(self.signing.clone(), &value, number, Some(&[slot]));
        let written = dht.put_mutable(item, before).await;
        written.map(|_| ()).map_err(|error| error.to_string())
    }

    fn seal(&self, listed: &[Listing]) -> Result<Vec<u8>, String> {
        let mut sealed = wire::encode(listed).map_err(|error| error.to_string())?;
        let mut nonce = [0; NONCE_LEN];
        nonce.copy_from_slice(&random_bytes()[..NONCE_LEN]);
        let sealing = self.sealing.seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::empty(),
            &mut sealed,
        );
        sealing.map_err(|error| error.to_string())?;
        Ok([&nonce[..], &sealed].concat())
    }

    /// Decrypts a slot. Returns `None` if the value does not belong to this network.
    fn open(&self, value: &[u8]) -> Option<Vec<Listing>> {
        let (nonce, sealed) = value.split_at_checked(NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let mut sealed = sealed.to_vec();
        let opened = self.sealing.open_in_place(nonce, Aad::empty(), &mut sealed);
        let listings = wire::decode::<bounded_list::BoundedVec<_, LISTINGS_MAX>>(opened.ok()?);
        Some(listings.ok()?.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_slot_fits_in_one_dht_item() {
        let writer = SlotClient::new(&DhtKeys {
            signing: [3; 32],
            sealing: [3; 32],
        });
        let address: SocketAddr = "192.0.2.1:65535".parse().unwrap();
        let listed = |byte| Listing {
            peer: PeerId::from_bytes([byte; 32]),
            addresses: vec![address; ADDRESSES_MAX],
            at: u64::from(u32::MAX),
        };
        let all: Vec<Listing> = (0..LISTINGS_MAX as u8).map(listed).collect();
        let sealed = writer.seal(&all).unwrap();
        assert!(sealed.len() <= ENTRY_LEN_MAX, "{}", sealed.len());
        assert_eq!(writer.open(&sealed), Some(all));
        assert_eq!(writer.open(&sealed[1..]), None);
    }

    #[test]
    fn a_peer_is_listed_until_its_listing_is_replaced_or_expires() {
        let address = SocketAddr::from(([192, 0, 2, 1], 1));
        let id = |byte| PeerId::from_bytes([byte; 32]);
        let slot = |byte, at| {
            let listing = Listing {
                peer: id(byte),
                addresses: vec![address],
                at,
            };
            vec![(vec![listing], Some(1))]
        };
        let failed = || vec![(Vec::new(), None)];
        let listed = |byte| ListingChange::Listed(PeerAddr::new(id(byte), [address]));
        let unlisted = |byte| ListingChange::Unlisted(id(byte));
        let mut known = KnownSlots::default();
        assert_eq!(known.update(0, slot(1, 0)), [listed(1)]);
        assert_eq!(known.update(1, slot(1, 0)), []);
        assert_eq!(known.update(2, failed()), []);
        assert_eq!(known.update(3, slot(1, 3)), [listed(1)]);
        assert_eq!(known.update(4, slot(2, 4)), [unlisted(1), listed(2)]);
        assert_eq!(known.update(5 + LISTING_TTL_SECS, failed()), [unlisted(2)]);
    }

    #[test]
    fn advertised_addresses_replace_all_others() {
        let address = |host, port| SocketAddr::from(([192, 0, 2, host], port));
        let mut presence = Presence {
            network: "network".into(),
            peer: PeerId::from_bytes([1; 32]),
            addresses: vec![address(1, 1)],
            advertised: Vec::new(),
            uses_all_interfaces: true,
            is_protected: false,
        };
        let seen = Some(address(2, 0).ip());
        assert_eq!(
            listed_addresses(&presence, seen),
            [address(2, 1), address(1, 1)]
        );
        presence.advertised = vec![address(3, 3)];
        assert_eq!(listed_addresses(&presence, seen), [address(3, 3)]);
    }
}
