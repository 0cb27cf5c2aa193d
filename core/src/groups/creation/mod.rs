//! The node's part in [creating groups](smalti_consensus::creation): it asks its decider, and decides for others.
//!
//! | file | what it does |
//! | --- | --- |
//! | `client` | says for all groups of the node where it stands, over one link to their decider |
//! | `server` | runs the decider, for other nodes and for this one |
//! | `neighbours` | finds a node to point at where there is no bootstrap peer |

mod client;
mod neighbours;
mod server;

use std::future::pending;

use serde::{Deserialize, Serialize};
use smalti_base::id::{GroupId, PeerId};
use smalti_base::time::Duration;
use smalti_base::wire::{Alpn, PeerAddr};
use smalti_consensus::creation::Decider;
use smalti_consensus::{Answer, Statement, Verdict};
use smalti_discovery::BootstrapPeer;
use tokio::sync::{mpsc, oneshot};

use self::client::Client;
use self::neighbours::{Search, Searcher};
use self::server::Server;
use crate::connections::link::Protocol;
use crate::connections::{Connections, Listener};
use crate::discovery::Discovery;
use crate::runtime::Nearby;
use crate::store::Store;
use crate::task::Tasks;
use crate::watch;

/// How long it may take to find out who answers at an address. Shorter than whoever asks this node waits for its answer.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(3);

/// The number under which a node says in its entry that it has no bootstrap peer.
const EXTENSION: u16 = 2;

/// For so long a node says that it has turned away from another decider. Its new one listens meanwhile.
const TURNS_FOR: Duration = Duration::from_secs(15);

/// The protocol between nodes and their decider.
pub(crate) struct Creations;

impl Protocol for Creations {
    const ALPN: Alpn = Alpn::new("/smalti/creations/1");
    const MESSAGE_LEN_MAX: usize = 64 << 10;
    type Message = Message;
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    /// The first message of the node that opens a link. `by_address`: it has come here by a bootstrap peer, its own or another
    /// node's, that was given without its id.
    Seeks { by_address: bool },
    /// The first message to whoever opens a link.
    PointsAt(Pointer),
    /// Where the node stands in a group.
    State(GroupId, Option<Box<Statement>>),
    /// What the decider says of it.
    Answer(GroupId, Box<Answer>),
    /// The node has come here since the one that it pointed at before is gone.
    SeeksAnew,
}

/// How a node has come to another, which may be its decider.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Seeks {
    /// By a bootstrap peer, its own or another node's, that was given without its id.
    by_address: bool,
    /// Since the node that it pointed at before is gone: what that had decided may be known to the members of the groups alone.
    is_anew: bool,
}

/// Tells at whom a node points.
#[derive(Clone)]
pub(in crate::groups) enum First {
    /// The first bootstrap peer, where there is any.
    Bootstrap(Option<BootstrapPeer>),
    /// There is none, and the node looks for others nearby.
    Nearby(watch::Receiver<Search>),
}

/// At whom a node points: its first bootstrap peer, or the node that it has found nearby.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Pointer {
    /// It has none.
    Nobody,
    /// This one. `by_address`: it was given without its id, and has answered just now.
    Peer { peer: PeerAddr, by_address: bool },
    /// It was given without its id, and nobody answers: no other node may decide in its place.
    Unanswered(BootstrapPeer),
    /// It has no bootstrap peer, and still looks for others.
    Searching,
}

impl First {
    /// Completes when the node points at another.
    pub(in crate::groups) async fn turned(&mut self) {
        if let Self::Nearby(search) = self
            && search.changed().await.is_ok()
        {
            return;
        }
        pending::<()>().await;
    }
}

impl Pointer {
    /// At whom a node points now.
    async fn find(tasks: &Tasks, connections: &Connections, first: &First) -> Self {
        let first = match first {
            First::Bootstrap(Some(first)) => first,
            First::Bootstrap(None) => return Self::Nobody,
            First::Nearby(search) => return search.borrow().clone().into(),
        };
        if let Some(peer) = first.peer() {
            let by_address = false;
            return Self::Peer { peer, by_address };
        }
        // Anew each time: another may answer there since.
        let identify = connections.identify(first, Creations::ALPN);
        match tasks.timeout(IDENTIFY_TIMEOUT, "identify", identify).await {
            Some(Ok(peer)) => Self::Peer {
                peer,
                by_address: true,
            },
            Some(Err(error)) => {
                tracing::debug!(at = %first, %error, "the first bootstrap peer is not known yet");
                Self::Unanswered(first.clone())
            }
            None => Self::Unanswered(first.clone()),
        }
    }
}

impl From<Search> for Pointer {
    fn from(search: Search) -> Self {
        match search {
            Search::Begun => Self::Searching,
            Search::Ended { at: None, .. } => Self::Nobody,
            Search::Ended { at: Some(peer), .. } => Self::Peer {
                peer,
                by_address: false,
            },
        }
    }
}

/// The node that is sought by one that looks for its decider.
#[derive(Clone, Debug)]
pub(in crate::groups) enum Sought {
    Peer(PeerId),
    /// The node that answers there.
    At(BootstrapPeer),
}

/// What a group is told of its decider.
#[derive(Clone, Debug)]
pub(in crate::groups) struct Decision {
    /// The decider, or the node that would have told which one it is.
    pub(in crate::groups) by: Sought,
    /// `None`: it cannot be reached.
    pub(in crate::groups) verdict: Option<Verdict>,
}

/// Gives a group what its decider says. It must not wait.
pub(super) type Tell = Box<dyn Fn(Decision) + Send>;

/// What both parts rest on.
pub(super) struct Parts<'a> {
    pub(super) tasks: &'a Tasks,
    pub(super) local: PeerId,
    /// The node may have had its key before.
    pub(super) is_known: bool,
    pub(super) connections: &'a Connections,
    pub(super) listener: Listener<Creations>,
    pub(super) discovery: &'a Discovery,
    pub(super) first_bootstrap: Option<BootstrapPeer>,
    /// Finds others without an address.
    pub(super) nearby: Option<Box<dyn Nearby>>,
    pub(super) store: Option<Store>,
}

/// Says to deciders where the node stands in its groups. A clone is the same.
#[derive(Clone)]
pub(super) struct Deciders {
    events: mpsc::UnboundedSender<client::Event>,
    first: First,
}

impl Deciders {
    pub(super) fn start(parts: Parts<'_>) -> Self {
        let Parts {
            tasks,
            local,
            is_known,
            connections,
            listener,
            discovery,
            first_bootstrap,
            nearby,
            store,
        } = parts;
        let is_free = first_bootstrap.is_none();
        // Decisions that a node keeps on its disk are there alone.
        let follows = is_free && store.is_none() && nearby.is_some();
        if is_free {
            let discovery = discovery.clone();
            tasks.spawn("say that there is no bootstrap peer", async move {
                Searcher::say_free(&discovery, follows).await;
            });
        }
        let searcher = nearby.map(|nearby| Searcher {
            tasks: tasks.clone(),
            discovery: discovery.clone(),
            nearby,
        });
        let first = match searcher {
            Some(searcher) if follows => {
                let (search, is_at) = watch::channel(Search::Begun);
                tasks.spawn("search for nodes", searcher.run(search));
                First::Nearby(is_at)
            }
            searcher => {
                if let Some(searcher) = searcher {
                    tasks.spawn("search for nodes", searcher.meet_all());
                }
                First::Bootstrap(first_bootstrap)
            }
        };
        let (to_client, client_events) = mpsc::unbounded_channel();
        let (to_server, server_events) = mpsc::unbounded_channel();
        let now = tasks.runtime().now();
        let server = Server::new(server::Parts {
            tasks: tasks.clone(),
            local,
            decider: Decider::new(now, is_known, store.is_some()),
            store,
            to_client: to_client.clone(),
            to_self: to_server.clone(),
            connections: connections.clone(),
            first: first.clone(),
        });
        if connections.has_secret() {
            // Others may know this node by its address alone, and may not have come yet when it would create a group itself.
            // Fails only where the node has shut down.
            let _ = to_server.send(server::Event::SoughtByAddress(local));
        }
        tasks.spawn("decider", server.run(listener, server_events));
        let client = Client::new(
            tasks.clone(),
            local,
            connections.clone(),
            first.clone(),
            to_server,
        );
        tasks.spawn("ask decider", client.run(client_events));
        Self {
            events: to_client,
            first,
        }
    }

    /// Tells when the node points at another.
    pub(super) fn first(&self) -> First {
        self.first.clone()
    }

    /// Whether the node still looks for others nearby, and may find members of its groups.
    pub(super) fn is_searching(&self) -> bool {
        matches!(&self.first, First::Nearby(search) if matches!(*search.borrow(), Search::Begun))
    }

    /// The node is in `group`, which is told by `tell` what its decider says. Where it `is_held`, the decider hears nothing of it before it is [released](Self::release).
    pub(super) fn join(&self, group: GroupId, tell: Tell, is_held: bool) {
        self.push(client::Event::Joined {
            group,
            tell,
            is_held,
        });
    }

    /// The decider may hear where the node stands in `group`.
    pub(super) fn release(&self, group: GroupId) {
        self.push(client::Event::Released(group));
    }

    /// The node stands so in `group` from now on.
    pub(super) fn state(&self, group: GroupId, statement: Option<Box<Statement>>) {
        self.push(client::Event::Stated(group, statement));
    }

    /// The node is in `group` no longer. What it has stated last is still said.
    pub(super) fn leave(&self, group: GroupId) {
        self.push(client::Event::Left(group));
    }

    /// Completes when the deciders have heard what was stated last of all groups that the node has left.
    pub(super) async fn heard(&self) {
        let (heard, all) = oneshot::channel();
        self.push(client::Event::TellWhenHeard(heard));
        // Fails only where the node has shut down.
        let _ = all.await;
    }

    fn push(&self, event: client::Event) {
        // Fails only where the node has shut down.
        let _ = self.events.send(event);
    }
}
