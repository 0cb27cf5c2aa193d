//! The public handle of discovery.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use smalti_base::id::{PeerId, Tag};
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::PeerAddr;
use smalti_discovery::tickets::{Marks, TICKET_BYTES_MAX, TICKETS_MAX, Ticket, TicketClass};
use smalti_discovery::{
    Catalog, Command, EntryError, EntryVersion, Event, LocalChange, OneOrMany, PeerEntry,
    RequestError, SignedPeerEntry, VerifiedEntry,
};
use tokio::sync::{broadcast, mpsc, oneshot};

use super::catalog_watch::CatalogWatch;
use super::predicate::PeerPredicate;
use super::renewal::{self, RenewalError};
use super::shared::LocalEntry;
use super::wallet::{self, Audience, NotTaken, Wallet};
use super::worker::Event as WorkerEvent;
use crate::connections::{Connections, LinkError};
use crate::runtime::Endpoint;
use crate::task::Tasks;
use crate::watch;

/// Finds the peers of a node. A clone is the same discovery.
#[derive(Clone)]
pub struct Discovery(Arc<Parts>);

/// The parts of the handle.
pub(super) struct Parts {
    pub(super) local: PeerId,
    pub(super) tasks: Tasks,
    pub(super) connections: Connections,
    pub(super) requests: mpsc::Sender<WorkerEvent>,
    pub(super) entry: LocalEntry,
    pub(super) catalog: watch::Receiver<Catalog>,
    /// A copy of the catalog for which a new RTT measurement also counts as a change.
    pub(super) catalog_with_rtts: watch::Receiver<Catalog>,
    pub(super) notices: broadcast::WeakSender<Event>,
    pub(super) clock: ClockNews,
    /// The node's tickets.
    pub(super) wallet: Wallet,
}

/// By how much the node's clock was found to be behind, and when.
pub(super) type ClockNews = Arc<Mutex<Option<(Instant, Duration)>>>;

/// That a clock is behind is found anew each minute as long as it is so.
const CLOCK_NEWS_HOLD: Duration = Duration::from_secs(150);

/// Discovery cannot do what was asked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// It was refused. Nothing has changed.
    #[error(transparent)]
    Refused(RequestError),
    /// The entry is not signed by its peer, or is out of bounds. Nothing has changed.
    #[error(transparent)]
    Entry(#[from] EntryError),
    /// A peer was specified by its id alone, and this node does not know its address.
    #[error(
        "no address of peer {} is known; specify it as ID@HOST:PORT, or wait until the peer is \
         in the catalog",
        .0.short()
    )]
    NoAddress(PeerId),
    /// There is no room for another ticket. Nothing has changed.
    #[error(
        "a node has {TICKETS_MAX} tickets of one class at most, of {TICKET_BYTES_MAX} bytes together, and as many classes: remove some first"
    )]
    TooManyTickets,
    /// The node is shutting down.
    #[error("the node is shutting down")]
    ShuttingDown,
}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Left => Self::ShuttingDown,
            error => Self::Refused(error),
        }
    }
}

impl Discovery {
    pub(super) fn new(parts: Parts) -> Self {
        Self(Arc::new(parts))
    }

    /// By how much this node's clock is behind those of most others, at least; zero where it is not.
    pub(crate) fn clock_behind(&self) -> Duration {
        let news = *self.0.clock.lock().ignore_poison();
        let now = self.0.tasks.runtime().now();
        let latest = news.filter(|(at, _)| now.since(*at) < CLOCK_NEWS_HOLD);
        latest.map_or(Duration::ZERO, |(_, behind)| behind)
    }

    /// What is known now: a snapshot that costs the same however large it is.
    #[must_use]
    pub fn catalog(&self) -> Catalog {
        self.0.catalog.borrow().clone()
    }

    /// Watches the catalog.
    #[must_use]
    pub fn catalog_watch(&self) -> CatalogWatch {
        CatalogWatch::new(self.0.catalog.clone())
    }

    /// Returns a watch that reports every change that can affect the result of `predicates`.
    pub(crate) fn catalog_watch_for(&self, predicates: &[PeerPredicate]) -> CatalogWatch {
        match predicates {
            [] => self.catalog_watch(),
            _ => CatalogWatch::new(self.0.catalog_with_rtts.clone()),
        }
    }

    /// What becomes known of peers from now on. See
    /// [`events_backlog`](crate::discovery::ConfigBuilder::with_events_backlog).
    #[must_use]
    pub fn events(&self) -> Events {
        Events::new(&self.0.notices)
    }

    /// Returns this node's own catalog entry.
    ///
    /// The entry includes a tag, ticket, stream, function or group as soon as the call that added
    /// it has returned. Other nodes learn of the change by gossip.
    #[must_use]
    pub fn me(&self) -> Arc<PeerEntry> {
        let catalog = self.0.catalog.borrow();
        let entry = catalog
            .local()
            .expect("the machine's own entry is in its catalog from the start");
        entry.entry().clone()
    }

    /// Joins the network through one or more additional peers.
    ///
    /// Each peer is a [`PeerAddr`], or a [`PeerId`] whose address this node already knows. The
    /// method does not wait for the connections. A failed connection is attempted up to 8 times.
    ///
    /// # Errors
    /// Returns [`Error::NoAddress`] for the first peer that has no known address. The other peers
    /// are still dialled. Returns [`Error::ShuttingDown`] if the node is shutting down.
    pub async fn dial<M>(&self, peers: impl OneOrMany<PeerAddr, M>) -> Result<(), Error> {
        let mut list = Vec::new();
        peers.append_to(&mut list);
        let (known, unknown): (Vec<_>, Vec<_>) =
            list.into_iter().partition(|peer| self.has_address(peer));
        self.request(Command::Dial(known)).await?;
        match unknown.first() {
            Some(peer) => Err(Error::NoAddress(peer.id)),
            None => Ok(()),
        }
    }

    /// Exchanges catalogs with `peer`, and waits until both nodes have each other's entries.
    ///
    /// The peer is a [`PeerAddr`], or a [`PeerId`] whose address this node already knows.
    ///
    /// # Errors
    /// Returns [`Error::NoAddress`] if the peer has no known address. Returns [`Error::Refused`] if
    /// the peer is unreachable or the exchange is interrupted. Entries that were received before
    /// the error remain in the catalog.
    pub async fn sync_with(&self, peer: impl Into<PeerAddr>) -> Result<(), Error> {
        let peer = peer.into();
        if !self.has_address(&peer) {
            return Err(Error::NoAddress(peer.id));
        }
        self.request(Command::SyncWith(peer)).await
    }

    /// Returns `true` if `peer` includes an address, or if this node knows how to reach it.
    fn has_address(&self, peer: &PeerAddr) -> bool {
        let book = self.0.connections.addresses();
        !peer.addresses.is_empty()
            || !peer.hosts.is_empty()
            || self.catalog().get(&peer.id).is_some()
            || !book.addresses(peer.id).is_empty()
            || !book.hosts(peer.id).is_empty()
    }

    /// Adds tags to this node's entry.
    ///
    /// The change applies immediately on this node, and reaches other nodes by gossip.
    ///
    /// # Errors
    /// Fails without effect with [`Error::Refused`] if the node would have more than 128 tags, and
    /// with [`Error::ShuttingDown`] if the node has left the network.
    ///
    /// # Examples
    /// ```
    /// # use smalti_core as smalti;
    /// use smalti::primitives::Tag;
    ///
    /// fn promote(network: &smalti::Network) -> Result<(), smalti::discovery::Error> {
    ///     let primary = Tag::from("primary");
    ///     network.discovery().add_tags(primary)?;
    ///     assert!(network.discovery().me().has_tag(&primary));
    ///     Ok(())
    /// }
    /// ```
    pub fn add_tags<M>(&self, tags: impl OneOrMany<Tag, M>) -> Result<(), Error> {
        let mut list = Vec::new();
        tags.append_to(&mut list);
        self.change(LocalChange::AddTags(list))
    }

    /// Removes tags from this node's entry. Tags that the node does not have are ignored.
    ///
    /// The change applies immediately on this node, and reaches other nodes by gossip.
    pub fn remove_tags<M>(&self, tags: impl OneOrMany<Tag, M>) {
        let mut list = Vec::new();
        tags.append_to(&mut list);
        self.withdraw(LocalChange::RemoveTags(list));
    }

    /// Adds a ticket, which this node presents to every peer that requests it.
    ///
    /// A call, subscription or join that starts after this method has returned uses the new ticket.
    /// If any node could use the ticket, restrict its audience with
    /// [`add_ticket_for`](Self::add_ticket_for).
    ///
    /// # Errors
    /// Fails without effect with [`Error::TooManyTickets`] if the ticket exceeds a limit, and with
    /// [`Error::ShuttingDown`] if the node has left the network.
    pub fn add_ticket(&self, ticket: impl Into<Ticket>) -> Result<(), Error> {
        self.put_ticket(&ticket.into(), None, None)
    }

    /// Adds a ticket, which this node presents only to the peers that `is_shown_to` accepts.
    ///
    /// # Errors
    /// Fails under the same conditions as [`add_ticket`](Self::add_ticket).
    pub fn add_ticket_for(
        &self,
        ticket: impl Into<Ticket>,
        is_shown_to: impl Fn(&PeerId) -> bool + Send + Sync + 'static,
    ) -> Result<(), Error> {
        let audience = Arc::new(is_shown_to);
        self.put_ticket(&ticket.into(), Some(audience), None)
    }

    /// Fetches a ticket using `fetch`, adds it, and renews it in the background.
    ///
    /// A ticket is renewed after two thirds of its remaining lifetime, which
    /// [`Ticket::expiring_at`] specifies. If the wall clock jumps past that time, or the machine
    /// resumes from suspend after it, the renewal starts within 10 s.
    ///
    /// Each call of `fetch` has a timeout of 30 s. A failed renewal logs a warning and is retried
    /// with exponential backoff from 1 s to 60 s.
    ///
    /// The node presents the old ticket alongside the new one at least until the old one expires,
    /// provided that both fit into [`TICKET_BYTES_MAX`]. A peer that does not accept the new ticket
    /// yet therefore continues to admit the node.
    ///
    /// Renewal stops if the node shuts down, if a ticket never expires, or if the newest ticket is
    /// [removed](Self::remove_ticket).
    ///
    /// # Errors
    /// Returns [`RenewalError`] if the first ticket cannot be fetched in time or cannot be added.
    /// No renewal is scheduled in that case.
    ///
    /// # Cancel safety
    /// If the future is dropped, no ticket is added and no renewal is scheduled.
    pub async fn renew_ticket<F, T, E>(&self, fetch: F) -> Result<(), RenewalError>
    where
        F: FnMut() -> T + Send + 'static,
        T: Future<Output = Result<Ticket, E>> + Send + 'static,
        E: std::fmt::Display + Send + 'static,
    {
        renewal::begin(self.clone(), self.0.tasks.clone(), fetch).await
    }

    /// Removes a ticket. If the ticket is a [renewal](Self::renew_ticket), its predecessors are
    /// removed too.
    ///
    /// The node stops presenting the ticket immediately. Peers revoke the access that depended on
    /// the ticket when they learn of the change by gossip.
    pub fn remove_ticket(&self, ticket: &Ticket) {
        self.remove_tickets(ticket.class, |held| held == ticket);
    }

    /// Removes all tickets of a class. See [`remove_ticket`](Self::remove_ticket).
    pub fn remove_tickets_of(&self, class: TicketClass) {
        self.remove_tickets(class, |_| true);
    }

    /// Asks a peer for the tickets of a class that it shows to this node. Nobody has judged them.
    ///
    /// # Errors
    /// [`LinkError`] where the peer cannot be reached or does not answer.
    pub async fn tickets_of(
        &self,
        peer: PeerId,
        class: TicketClass,
    ) -> Result<Vec<Bytes>, LinkError> {
        wallet::ask(&self.0.connections, peer, class).await
    }

    /// Takes in an entry that came another way than by the network, and passes it on.
    ///
    /// # Errors
    /// [`Error`] where its signature is wrong, or where it would be refused from a peer.
    pub async fn feed(&self, entry: SignedPeerEntry) -> Result<(), Error> {
        let entry: VerifiedEntry = entry.verify()?;
        self.request(Command::Feed(entry)).await
    }

    /// Puts in an entry that nobody signed. It stays on this node, and yields to what the peer says itself.
    ///
    /// Where nothing was heard of the peer yet, this node also joins the network through it, as by [`dial`](Self::dial).
    ///
    /// # Errors
    /// [`Error::Refused`] where it is out of bounds or there are too many.
    pub async fn insert(&self, entry: PeerEntry) -> Result<(), Error> {
        self.request(Command::Insert(entry)).await
    }

    /// Forgets a peer, until it announces itself again.
    ///
    /// # Errors
    /// [`Error::ShuttingDown`].
    pub async fn remove(&self, peer: PeerId) -> Result<(), Error> {
        self.request(Command::Remove(peer)).await
    }

    /// Forgets all entries that nobody signed.
    ///
    /// # Errors
    /// [`Error::ShuttingDown`].
    pub async fn clear_unsigned(&self) -> Result<(), Error> {
        self.request(Command::ClearUnsigned).await
    }

    /// This node's id.
    #[must_use]
    pub fn local_id(&self) -> PeerId {
        self.0.local
    }

    /// Changes this node's entry immediately, and schedules its announcement.
    pub(crate) fn change(&self, change: LocalChange) -> Result<(), Error> {
        self.0.entry.change(change)?;
        // If the queue is full, the worker is about to run anyway.
        let _ = self.0.requests.try_send(WorkerEvent::LocalChanged);
        Ok(())
    }

    /// Applies a change that does not enlarge this node's entry.
    pub(crate) fn withdraw(&self, change: LocalChange) {
        // Fails only if the node has left the network, which withdraws the whole entry.
        let _ = self.change(change);
    }

    /// The tickets of this node.
    pub(crate) fn wallet(&self) -> &Wallet {
        &self.0.wallet
    }

    /// Returns the version of this node's tickets, or `None` if it has none. A request carries the
    /// version so that the receiver does not reject the request based on older tickets.
    pub(crate) fn ticket_version(&self) -> Option<EntryVersion> {
        self.wallet().version()
    }

    /// Adds `ticket` as the successor of `predecessor`, unless `predecessor` has been removed.
    pub(super) fn add_renewed_ticket(
        &self,
        predecessor: &Ticket,
        ticket: &Ticket,
    ) -> Result<(), Error> {
        self.put_ticket(ticket, None, Some(predecessor))
    }

    fn remove_tickets(&self, class: TicketClass, is_removed: impl Fn(&Ticket) -> bool) {
        self.wallet().remove(class, is_removed);
        // Fails only if the node has left the network, which withdraws the whole entry.
        let _ = self.announce_tickets();
    }

    fn put_ticket(
        &self,
        ticket: &Ticket,
        audience: Option<Audience>,
        renews: Option<&Ticket>,
    ) -> Result<(), Error> {
        let now = self.0.tasks.runtime().wall();
        let put = self.wallet().put(ticket.clone(), audience, renews, now);
        match put {
            Ok(()) => {}
            Err(NotTaken::Full) => return Err(Error::TooManyTickets),
            // The application has taken it away meanwhile, and the new one with it.
            Err(NotTaken::Gone) => return Ok(()),
        }
        let announced = self.announce_tickets();
        if announced.is_err() {
            self.wallet().remove(ticket.class, |held| held == ticket);
        }
        announced
    }

    /// Announces the addresses of `endpoint` whenever they change, until the node shuts down.
    pub(crate) async fn announce_addresses(self, endpoint: Arc<dyn Endpoint>) {
        loop {
            endpoint.addresses_changed().await;
            match self.change(LocalChange::SetAddresses(endpoint.addresses())) {
                Ok(()) => {}
                Err(Error::ShuttingDown) => return,
                Err(error) => tracing::warn!(%error, "failed to announce new addresses"),
            }
        }
    }

    /// Has the catalog say which tickets there are.
    fn announce_tickets(&self) -> Result<(), Error> {
        loop {
            let marks = self.wallet().marks();
            let change = LocalChange::extension(Marks::EXTENSION, marks.to_bytes());
            self.change(change)?;
            self.wallet().record_announcement(&self.me());
            // Else another change has come between, which may have been announced before this one.
            if self.wallet().marks() == marks {
                return Ok(());
            }
        }
    }

    /// Tells those that listen to the node's events.
    pub(crate) fn notify(&self, event: Event) {
        if let Some(notices) = self.0.notices.upgrade() {
            // Fails only where nobody listens.
            let _ = notices.send(event);
        }
    }

    /// Tells the network that this node leaves; completes when its neighbours have been told.
    pub(crate) async fn leave(&self) {
        // Where the worker has ended, it has left already.
        let _ = self.request(Command::Leave).await;
        self.0.tasks.ended().await;
    }

    /// Cancellation safe in that the request is made, or is not; it is carried out also where nobody waits.
    async fn request(&self, command: Command) -> Result<(), Error> {
        let (reply, result) = oneshot::channel();
        let request = WorkerEvent::Request { command, reply };
        self.0
            .requests
            .send(request)
            .await
            .map_err(|_| Error::ShuttingDown)?;
        Ok(result.await.map_err(|_| Error::ShuttingDown)??)
    }
}

impl std::fmt::Debug for Discovery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Discovery")
            .field("local", &self.0.local)
            .finish_non_exhaustive()
    }
}

/// An ordered stream of discovery events.
pub type Events = crate::task::events::Events<Event>;
