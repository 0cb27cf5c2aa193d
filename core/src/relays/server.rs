//! The relay server, which assigns routes to both ends of a path and configures the transport to
//! forward their packets.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha20Rng;
use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_discovery::paths::{Route, is_synthetic};
use tokio::sync::mpsc;

use super::{PathParameters, RelayMessage, RelayProtocol};
use crate::connections::link::Link;
use crate::connections::{Listener, Permit};
use crate::runtime::{Connection, Endpoint};
use crate::task::{Tasks, warn_limited};

/// The maximum number of registered clients. Further clients must use another relay.
const CLIENTS_MAX: usize = 1_024;

/// The maximum number of queued messages per client. If the queue is full, a path request fails and
/// the requester retries.
const QUEUE_LEN: usize = 16;

/// The interval at which a client's address is checked for changes. A relayed connection closes
/// after 10 s without traffic, so forwarding must resume before then.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The mask of the 56 bits of a route.
const ROUTE_MASK: Route = (1 << 56) - 1;

struct RelayServer {
    tasks: Tasks,
    endpoint: Arc<dyn Endpoint>,
    clients: Mutex<BTreeMap<PeerId, RelayedNode>>,
    /// The number of links so far.
    links: AtomicU64,
    rng: Mutex<ChaCha20Rng>,
}

/// A client that is registered with this relay.
struct RelayedNode {
    link: u64,
    /// The client's connection, which provides its current address.
    connection: Arc<dyn Connection>,
    queue: mpsc::Sender<RelayMessage>,
}

/// Serves relay clients until the node shuts down.
pub(crate) async fn serve(
    tasks: Tasks,
    endpoint: Arc<dyn Endpoint>,
    listener: Listener<RelayProtocol>,
) {
    let seed = tasks.runtime().seed("relay");
    let server = Arc::new(RelayServer {
        tasks: tasks.clone(),
        endpoint,
        clients: Mutex::default(),
        links: AtomicU64::new(0),
        rng: Mutex::new(ChaCha20Rng::from_seed(seed)),
    });
    let handle_link = |link, request, permit| server.handle_link(link, request, permit);
    listener.serve(tasks, "relay for a node", handle_link).await;
}

impl RelayServer {
    async fn handle_link(
        self: Arc<Self>,
        link: Link<RelayProtocol>,
        request: RelayMessage,
        permit: Permit,
    ) {
        let _reservation = permit.without_deadline();
        let number = self.links.fetch_add(1, Ordering::Relaxed);
        let mut first = Some(request);
        let client = link.peer();
        let connection = link.guard().connection().clone();
        let (queue, mut queued) = mpsc::channel(QUEUE_LEN);
        let (mut sender, mut receiver) = link.split();
        let runtime = self.tasks.runtime().clone();
        let mut observed = connection.remote_address();
        loop {
            let check = runtime.sleep_until(
                runtime.now() + ADDRESS_CHECK_INTERVAL,
                "is a node still there",
            );
            let next = async {
                match first.take() {
                    Some(request) => Ok(Some(request)),
                    None => receiver.recv().await,
                }
            };
            crate::select! {
                message = next => match message {
                    Ok(Some(RelayMessage::Register)) => {
                        let added = RelayedNode {
                            link: number,
                            connection: connection.clone(),
                            queue: queue.clone(),
                        };
                        if !self.add(client, added) || sender.send(&RelayMessage::ObservedAddress(observed)).await.is_err() {
                            break;
                        }
                    }
                    Ok(Some(RelayMessage::RequestPath(peer))) => {
                        let answer = self.connect(client, connection.remote_address(), peer);
                        let answer = answer.unwrap_or(RelayMessage::NoPath(peer));
                        if sender.send(&answer).await.is_err() {
                            break;
                        }
                    }
                    Ok(Some(RelayMessage::Path(..) | RelayMessage::NoPath(_) | RelayMessage::ObservedAddress(_))) => {}
                    Ok(None) | Err(_) => break,
                },
                () = check => {
                    let current = connection.remote_address();
                    if current != observed {
                        if let Some(paths) = self.endpoint.relay_paths() {
                            paths.moved(observed, current);
                        }
                        observed = current;
                        if sender.send(&RelayMessage::ObservedAddress(observed)).await.is_err() {
                            break;
                        }
                    }
                },
                message = queued.recv() => {
                    // The queue cannot close, because this task holds a sender.
                    let Some(message) = message else { break };
                    if sender.send(&message).await.is_err() {
                        break;
                    }
                },
            }
        }
        let mut clients = self.clients();
        if clients.get(&client).is_some_and(|it| it.link == number) {
            clients.remove(&client);
        }
    }

    /// Registers a client, and returns whether it was accepted.
    fn add(&self, peer: PeerId, client: RelayedNode) -> bool {
        let mut clients = self.clients();
        // A client that is itself connected through a relay has a synthetic address, which other
        // nodes cannot use.
        let is_direct = !is_synthetic(&client.connection.remote_address());
        let has_room = clients.len() < CLIENTS_MAX || clients.contains_key(&peer);
        if is_direct && has_room {
            clients.insert(peer, client);
        }
        is_direct && has_room
    }

    /// Creates a path between the requester and `peer`, and notifies `peer`. Returns the response
    /// for the requester.
    fn connect(
        &self,
        requester: PeerId,
        observed: SocketAddr,
        peer: PeerId,
    ) -> Option<RelayMessage> {
        let paths = self.endpoint.relay_paths()?;
        let clients = self.clients();
        let client = clients.get(&peer)?;
        let peer_address = client.connection.remote_address();
        if is_synthetic(&observed) || is_synthetic(&peer_address) || peer == requester {
            return None;
        }
        let (to_peer, from_peer, secret) = self.generate_path();
        if !paths.relay([to_peer, from_peer], [observed, peer_address]) {
            warn_limited!(
                self.tasks,
                from = %requester.short(),
                to = %peer.short(),
                "relay is full; refused a path"
            );
            return None;
        }
        let parameters = PathParameters {
            to_peer: from_peer,
            from_peer: to_peer,
            secret,
            observed,
        };
        // If the peer's queue is full, the requester retries.
        client
            .queue
            .try_send(RelayMessage::Path(requester, Box::new(parameters)))
            .ok()?;
        let parameters = PathParameters {
            to_peer,
            from_peer,
            secret,
            observed: peer_address,
        };
        Some(RelayMessage::Path(peer, Box::new(parameters)))
    }

    /// Generates the routes for both directions and the secret of a path.
    fn generate_path(&self) -> (Route, Route, [u8; 32]) {
        let mut rng = self.rng.lock().ignore_poison();
        let routes = (rng.next_u64() & ROUTE_MASK, rng.next_u64() & ROUTE_MASK);
        let mut secret = [0; 32];
        rng.fill_bytes(&mut secret);
        (routes.0, routes.1, secret)
    }

    fn clients(&self) -> MutexGuard<'_, BTreeMap<PeerId, RelayedNode>> {
        self.clients.lock().ignore_poison()
    }
}
