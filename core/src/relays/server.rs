//! Relays for others: tells both ends of a way which packets are theirs, and the transport where to send those on.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha20Rng;
use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_discovery::paths::{Route, is_made_up};
use tokio::sync::mpsc;

use super::{Message, Relaying, Told};
use crate::connections::link::Link;
use crate::connections::{Listener, Permit};
use crate::runtime::{Connection, Endpoint};
use crate::task::{Tasks, warn_limited};

/// Nodes that can be reached through this one. More look for another relay.
const CLIENTS_MAX: usize = 1_024;

/// Messages that wait for a node. One that lets more gather misses some, and is asked for again.
const QUEUE_LEN: usize = 16;

/// How often is looked whether a node has another address. Its connection lives 10 s on which nothing is heard, and must hear through the relay before.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The bits of a route.
const ROUTE_MASK: Route = (1 << 56) - 1;

struct Server {
    tasks: Tasks,
    endpoint: Arc<dyn Endpoint>,
    clients: Mutex<BTreeMap<PeerId, Client>>,
    /// The number of links so far.
    links: AtomicU64,
    rng: Mutex<ChaCha20Rng>,
}

/// A node that can be reached.
struct Client {
    link: u64,
    /// Tells where the node is, which changes.
    connection: Arc<dyn Connection>,
    queue: mpsc::Sender<Message>,
}

/// Relays for other nodes, for as long as this one runs.
pub(crate) async fn serve(tasks: Tasks, endpoint: Arc<dyn Endpoint>, listener: Listener<Relaying>) {
    let seed = tasks.runtime().seed("relay");
    let server = Arc::new(Server {
        tasks: tasks.clone(),
        endpoint,
        clients: Mutex::default(),
        links: AtomicU64::new(0),
        rng: Mutex::new(ChaCha20Rng::from_seed(seed)),
    });
    let attend = |link, request, permit| server.attend(link, request, permit);
    listener.serve(tasks, "relay for a node", attend).await;
}

impl Server {
    async fn attend(self: Arc<Self>, link: Link<Relaying>, request: Message, permit: Permit) {
        let _reservation = permit.without_deadline();
        let number = self.links.fetch_add(1, Ordering::Relaxed);
        let mut first = Some(request);
        let client = link.peer();
        let connection = link.lease().connection().clone();
        let (queue, mut queued) = mpsc::channel(QUEUE_LEN);
        let (mut sender, mut receiver) = link.split();
        let runtime = self.tasks.runtime().clone();
        let mut seen = connection.remote_address();
        loop {
            let look = runtime.sleep_until(runtime.now() + LOOK_EVERY, "is a node still there");
            let next = async {
                match first.take() {
                    Some(request) => Ok(Some(request)),
                    None => receiver.recv().await,
                }
            };
            crate::select! {
                message = next => match message {
                    Ok(Some(Message::Stay)) => {
                        let added = Client {
                            link: number,
                            connection: connection.clone(),
                            queue: queue.clone(),
                        };
                        if !self.add(client, added) || sender.send(&Message::Seen(seen)).await.is_err() {
                            break;
                        }
                    }
                    Ok(Some(Message::Reach(peer))) => {
                        let answer = self.connect((client, connection.remote_address()), peer);
                        let answer = answer.unwrap_or(Message::NoWay(peer));
                        if sender.send(&answer).await.is_err() {
                            break;
                        }
                    }
                    Ok(Some(Message::Way(..) | Message::NoWay(_) | Message::Seen(_))) => {}
                    Ok(None) | Err(_) => break,
                },
                () = look => {
                    let now_at = connection.remote_address();
                    if now_at != seen {
                        if let Some(ways) = self.endpoint.relay_paths() {
                            ways.moved(seen, now_at);
                        }
                        seen = now_at;
                        if sender.send(&Message::Seen(seen)).await.is_err() {
                            break;
                        }
                    }
                },
                message = queued.recv() => {
                    // The queue's sender is here.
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

    /// Gives whether the node can be reached from now on.
    fn add(&self, peer: PeerId, client: Client) -> bool {
        let mut clients = self.clients();
        // The address of a node that comes through a relay itself says nothing to others.
        let is_straight = !is_made_up(&client.connection.remote_address());
        let has_room = clients.len() < CLIENTS_MAX || clients.contains_key(&peer);
        if is_straight && has_room {
            clients.insert(peer, client);
        }
        is_straight && has_room
    }

    /// Makes a way between a node and `peer`, and tells the peer.
    fn connect(&self, (asker, seen): (PeerId, SocketAddr), peer: PeerId) -> Option<Message> {
        let ways = self.endpoint.relay_paths()?;
        let clients = self.clients();
        let client = clients.get(&peer)?;
        let seen_peer = client.connection.remote_address();
        if is_made_up(&seen) || is_made_up(&seen_peer) || peer == asker {
            return None;
        }
        let (to_peer, from_peer, secret) = self.draw();
        if !ways.relay([to_peer, from_peer], [seen, seen_peer]) {
            warn_limited!(
                self.tasks,
                from = %asker.short(),
                to = %peer.short(),
                "relay is full; refused a path"
            );
            return None;
        }
        let told = Told {
            to_peer: from_peer,
            from_peer: to_peer,
            secret,
            seen,
        };
        // Where its queue is full the asker tries again.
        client
            .queue
            .try_send(Message::Way(asker, Box::new(told)))
            .ok()?;
        let told = Told {
            to_peer,
            from_peer,
            secret,
            seen: seen_peer,
        };
        Some(Message::Way(peer, Box::new(told)))
    }

    /// The marks of both directions, and a secret.
    fn draw(&self) -> (Route, Route, [u8; 32]) {
        let mut rng = self.rng.lock().ignore_poison();
        let routes = (rng.next_u64() & ROUTE_MASK, rng.next_u64() & ROUTE_MASK);
        let mut secret = [0; 32];
        rng.fill_bytes(&mut secret);
        (routes.0, routes.1, secret)
    }

    fn clients(&self) -> MutexGuard<'_, BTreeMap<PeerId, Client>> {
        self.clients.lock().ignore_poison()
    }
}
