//! The public handle of discovery.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use smalti_base::error::{Error, ErrorKind, shutting_down};
use smalti_base::id::{PeerId, Tag};
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::PeerAddr;
use smalti_discovery::tickets::{
    TICKET_BYTES_MAX, TICKETS_MAX, Ticket, TicketClass, TicketVersionTags,
};
use smalti_discovery::{
    Catalog, Command, EntryVersion, Event, LocalChange, OneOrMany, PeerEntry, SignedPeerEntry,
    VerifiedEntry,
};
use tokio::sync::mpsc;

use super::catalog_watch::CatalogWatch;
use super::isolation::BootstrapErrors;
use super::predicate::PeerPredicate;
use super::renewal;
use super::shared::LocalEntry;
use super::ticket_store::{self, AddTicketError, Audience, TicketStore};
use super::worker::Event as WorkerEvent;
use crate::connections::Connections;
use crate::runtime::{Endpoint, oneshot};
use crate::task::Tasks;
use crate::task::events::{Events, WeakEventSender};
use crate::watch;

/// A handle to a node's gossip discovery, returned by
/// [`Network::discovery`](crate::Network::discovery).
///
/// Use it to read and watch the catalog of peers, and to change this node's tags and tickets.
/// Clones refer to the same node.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// let discovery = network.discovery();
/// discovery.add_tags("matcher")?;
/// println!("{} peers", discovery.catalog().peers_count());
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Discovery(Arc<DiscoveryParts>);

/// The state that all clones of a [`Discovery`] share.
pub(super) struct DiscoveryParts {
    pub(super) local: PeerId,
    pub(super) tasks: Tasks,
    /// The tasks that renew tickets. They are cancelled as soon as the node has left, because
    /// [`Discovery::leave`] waits for all tasks.
    pub(super) renewals: Tasks,
    pub(super) connections: Connections,
    pub(super) requests: mpsc::Sender<WorkerEvent>,
    pub(super) entry: LocalEntry,
    pub(super) catalog: watch::Receiver<Catalog>,
    /// A second watch of the catalog, which is also notified of each new RTT measurement.
    pub(super) catalog_with_rtts: watch::Receiver<Catalog>,
    pub(super) subscribers: WeakEventSender<Event>,
    pub(super) clock: ClockSkewReport,
    pub(super) bootstrap_errors: BootstrapErrors,
    /// The node's tickets.
    pub(super) ticket_store: TicketStore,
}

/// The time and the skew of the latest report that this node's clock is behind.
pub(super) type ClockSkewReport = Arc<Mutex<Option<(Instant, Duration)>>>;

/// How long a clock skew report remains valid. The report is repeated every minute while the skew
/// persists.
const CLOCK_SKEW_REPORT_TTL: Duration = Duration::from_secs(150);

impl Discovery {
    pub(super) fn bootstrap_errors(&self) -> &BootstrapErrors {
        &self.0.bootstrap_errors
    }

    pub(super) fn new(parts: DiscoveryParts) -> Self {
        Self(Arc::new(parts))
    }

    /// Returns a lower bound of how far this node's clock is behind those of most peers, or zero if
    /// it is not behind.
    pub(crate) fn clock_behind(&self) -> Duration {
        let report = *self.0.clock.lock().ignore_poison();
        let now = self.0.tasks.runtime().now();
        let latest = report.filter(|(at, _)| now.since(*at) < CLOCK_SKEW_REPORT_TTL);
        latest.map_or(Duration::ZERO, |(_, behind)| behind)
    }

    /// Returns a snapshot of the catalog. This takes constant time, regardless of the number of
    /// peers.
    #[must_use]
    pub fn catalog(&self) -> Catalog {
        self.0.catalog.borrow().clone()
    }

    /// Returns whether `peer` is probably running.
    ///
    /// The result is `false` exactly if this node has no connection to the peer, and the peer's
    /// entry is overdue or no longer in the catalog. An entry is overdue if it is older than its
    /// peer's longest announce interval, which is 22.5 s by default. A crashed peer therefore stops
    /// being live long before its entry expires. A running peer is briefly not live if gossip
    /// delays its announcement.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(network: smalti::Network) {
    /// let discovery = network.discovery();
    /// let catalog = discovery.catalog();
    /// let live = catalog.peers().filter(|peer| discovery.is_live(peer.id()));
    /// println!("{} live peers", live.count());
    /// # }
    /// ```
    #[must_use]
    pub fn is_live(&self, peer: &PeerId) -> bool {
        let now = self.0.tasks.runtime().now();
        !self.0.connections.is_stale(&self.catalog(), now, peer)
    }

    /// Returns a watcher that is notified when the catalog changes.
    ///
    /// The renewal of an unchanged entry causes a notification only if the entry was overdue.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// let database = smalti::Tag::from("database");
    /// let mut watch = network.discovery().catalog_watch();
    /// watch.wait_for(|catalog| catalog.peers().any(|peer| peer.has_tag(&database))).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn catalog_watch(&self) -> CatalogWatch {
        CatalogWatch::new(self.0.catalog.clone())
    }

    /// Returns a watch that reports every change that can affect the result of `predicates`.
    pub(crate) fn catalog_watch_for(&self, predicates: &[PeerPredicate]) -> CatalogWatch {
        match predicates {
            [] => self.catalog_watch(),
            _ => self.catalog_watch_with_rtts(),
        }
    }

    /// Returns a watch that also reports the changes of round-trip times.
    pub(crate) fn catalog_watch_with_rtts(&self) -> CatalogWatch {
        CatalogWatch::new(self.0.catalog_with_rtts.clone())
    }

    /// Subscribes to the discovery events that occur after this call.
    ///
    /// A subscriber that lags behind by more than the
    /// [backlog](crate::discovery::ConfigBuilder::with_events_backlog) loses events, and receives
    /// [`EventsLagged`](super::EventsLagged) instead.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::discovery::Event;
    ///
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut events = network.discovery().events();
    /// while let Some(event) = events.recv().await {
    ///     match event? {
    ///         Event::PeerDiscovered(peer) => println!("{} joined", peer.id()),
    ///         Event::PeerDeparted(peer) => println!("{peer} left"),
    ///         _ => {}
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn events(&self) -> Events<Event> {
        self.0.subscribers.subscribe()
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
            .expect("the local entry is always in the catalog");
        entry.entry().clone()
    }

    /// Joins the network through one or more additional peers.
    ///
    /// Each peer is a [`PeerAddr`], or a [`PeerId`] whose address this node already knows. The
    /// method does not wait for the connections. A failed connection is attempted up to 8 times.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Unavailable`] for the first peer that has no known address. The other
    /// peers are still dialled. Returns [`ErrorKind::InvalidInput`], and dials no peer, if this
    /// node is [protected](crate::NetworkBuilder::with_open_network) and a peer is on another
    /// machine. Returns [`ErrorKind::Stopped`] if the node is shutting down.
    ///
    /// # Cancel safety
    /// If the future is dropped, the peers may still be dialled.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(a: smalti::Network, b: smalti::Network) -> Result<(), smalti::Error> {
    /// a.discovery().dial(b.local().addr()).await?;
    /// # Ok(()) }
    /// ```
    pub async fn dial<M>(&self, peers: impl OneOrMany<PeerAddr, M>) -> Result<(), Error> {
        let mut list = Vec::new();
        peers.append_to(&mut list);
        for peer in &list {
            self.check_scope(peer)?;
        }
        let (known, unknown): (Vec<_>, Vec<_>) =
            list.into_iter().partition(|peer| self.has_address(peer));
        self.request(Command::Dial(known)).await?;
        match unknown.first() {
            Some(peer) => Err(no_address(peer.id)),
            None => Ok(()),
        }
    }

    /// Exchanges catalogs with `peer`, and waits until both nodes have each other's entries.
    ///
    /// The peer is a [`PeerAddr`], or a [`PeerId`] whose address this node already knows.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Unavailable`] if the peer has no known address. Fails if
    /// the peer is unreachable or the exchange is interrupted. Entries that were received before
    /// the error remain in the catalog. Returns [`ErrorKind::InvalidInput`] if this node is
    /// [protected](crate::NetworkBuilder::with_open_network) and the peer is on another machine.
    /// Returns [`ErrorKind::Stopped`] if the node is shutting down.
    ///
    /// # Cancel safety
    /// If the future is dropped, the exchange may continue in the background.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(a: smalti::Network, b: smalti::Network) -> Result<(), smalti::Error> {
    /// a.discovery().sync_with(b.local().addr()).await?;
    /// assert!(a.discovery().catalog().get(&b.local().id()).is_some());
    /// # Ok(()) }
    /// ```
    pub async fn sync_with(&self, peer: impl Into<PeerAddr>) -> Result<(), Error> {
        let peer = peer.into();
        if !self.has_address(&peer) {
            return Err(no_address(peer.id));
        }
        self.check_scope(&peer)?;
        self.request(Command::SyncWith(peer)).await
    }

    fn check_scope(&self, peer: &PeerAddr) -> Result<(), Error> {
        let connections = &self.0.connections;
        Ok(connections.check_scope(&peer.addresses, &peer.hosts)?)
    }

    /// Returns whether the node stays on its machine.
    pub(super) fn is_protected(&self) -> bool {
        self.0.connections.is_protected()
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
    /// Fails without effect if the node would have more than 128 tags, and
    /// with [`ErrorKind::Stopped`] if the node has left the network.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// let primary = smalti::Tag::from("primary");
    /// network.discovery().add_tags(primary)?;
    /// assert!(network.discovery().me().has_tag(&primary));
    /// # Ok(()) }
    /// ```
    pub fn add_tags<M>(&self, tags: impl OneOrMany<Tag, M>) -> Result<(), Error> {
        let mut list = Vec::new();
        tags.append_to(&mut list);
        self.change(LocalChange::AddTags(list))
    }

    /// Removes tags from this node's entry. Tags that the node does not have are ignored.
    ///
    /// The change applies immediately on this node, and reaches other nodes by gossip.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(network: smalti::Network) {
    /// network.discovery().remove_tags("primary");
    /// # }
    /// ```
    pub fn remove_tags<M>(&self, tags: impl OneOrMany<Tag, M>) {
        let mut list = Vec::new();
        tags.append_to(&mut list);
        self.withdraw(LocalChange::RemoveTags(list));
    }

    /// Adds a ticket, which this node presents to every peer that requests it.
    ///
    /// A call, subscription or join that starts after this method has returned uses the new ticket.
    /// A ticket that is not bound to this node could be reused by any peer that receives it. Add
    /// such a ticket with [`add_ticket_for`](Self::add_ticket_for), which restricts the recipients.
    ///
    /// # Errors
    /// Fails without effect with [`ErrorKind::LimitExceeded`] if the ticket exceeds a limit, and
    /// with [`ErrorKind::Stopped`] if the node has left the network.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::{Ticket, TicketClass};
    ///
    /// # fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// let ticket = Ticket::new(TicketClass::from("invitation"), "open sesame");
    /// network.discovery().add_ticket(ticket)?;
    /// # Ok(()) }
    /// ```
    pub fn add_ticket(&self, ticket: impl Into<Ticket>) -> Result<(), Error> {
        self.put_ticket(&ticket.into(), None, None)
    }

    /// Adds a ticket, which this node presents only to the peers that `is_shown_to` accepts.
    ///
    /// # Errors
    /// Fails without effect with [`ErrorKind::LimitExceeded`] if the ticket exceeds a limit, and
    /// with [`ErrorKind::Stopped`] if the node has left the network.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::{Network, Error, PeerId, tickets::Ticket};
    /// # fn example(network: Network, ticket: Ticket, gateway: PeerId) -> Result<(), Error> {
    /// network.discovery().add_ticket_for(ticket, move |peer| *peer == gateway)?;
    /// # Ok(()) }
    /// ```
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
    /// A ticket is renewed after two thirds of its remaining lifetime. Set its expiry with
    /// [`Ticket::expiring_at`]. If the renewal becomes overdue because the wall clock jumps or the
    /// machine was suspended, it starts within 10 s of the jump or the resume.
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
    /// Fails if the first ticket cannot be fetched in time or cannot be added.
    /// No renewal is scheduled in that case.
    ///
    /// # Cancel safety
    /// If the future is dropped, no ticket is added and no renewal is scheduled.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn fetch_from_issuer() -> std::io::Result<smalti::tickets::Ticket> { loop {} }
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// network.discovery().renew_ticket(|| async { fetch_from_issuer().await }).await?;
    /// # Ok(()) }
    /// ```
    pub async fn renew_ticket<F, T, E>(&self, fetch: F) -> Result<(), Error>
    where
        F: FnMut() -> T + Send + 'static,
        T: Future<Output = Result<Ticket, E>> + Send + 'static,
        E: std::fmt::Display + Send + 'static,
    {
        renewal::begin(self.clone(), self.0.renewals.clone(), fetch).await
    }

    /// Removes a ticket. If the ticket is a [renewal](Self::renew_ticket), its predecessors are
    /// removed too.
    ///
    /// The node stops presenting the ticket immediately. Peers revoke the access that depended on
    /// the ticket when they learn of the change by gossip.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::{Ticket, TicketClass};
    ///
    /// # fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// let ticket = Ticket::new(TicketClass::from("invitation"), "open sesame");
    /// network.discovery().add_ticket(ticket.clone())?;
    /// network.discovery().remove_ticket(&ticket);
    /// # Ok(()) }
    /// ```
    pub fn remove_ticket(&self, ticket: &Ticket) {
        self.remove_tickets(ticket.class, |held| held == ticket);
    }

    /// Removes all tickets of a class. See [`remove_ticket`](Self::remove_ticket).
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::Jwt;
    ///
    /// # fn example(network: smalti::Network) {
    /// // Stop presenting JSON Web Tokens.
    /// network.discovery().remove_tickets_of(Jwt::CLASS);
    /// # }
    /// ```
    pub fn remove_tickets_of(&self, class: TicketClass) {
        self.remove_tickets(class, |_| true);
    }

    /// Requests the tickets of `class` that `peer` presents to this node. The tickets are not
    /// validated.
    ///
    /// # Errors
    /// Fails if the peer is unreachable or closes the link without a valid response.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::{Jwt, Token};
    ///
    /// # async fn example(network: smalti::Network, peer: smalti::PeerId)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// for ticket in network.discovery().tickets_of(peer, Jwt::CLASS).await? {
    ///     println!("unverified issuer: {:?}", Token::parse(&ticket)?.claims().iss);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn tickets_of(&self, peer: PeerId, class: TicketClass) -> Result<Vec<Bytes>, Error> {
        Ok(ticket_store::fetch(&self.0.connections, peer, class).await?)
    }

    /// Adds a signed entry that was obtained out of band to the catalog, and gossips it.
    ///
    /// # Errors
    /// Fails if the entry or its signature is invalid, or if
    /// the entry is outdated, belongs to another network or does not fit into the catalog. The
    /// catalog is unchanged in these cases. Returns [`ErrorKind::Stopped`] if the node is shutting
    /// down.
    ///
    /// # Cancel safety
    /// If the future is dropped, the entry may still be added.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::discovery::SignedPeerEntry;
    ///
    /// # async fn example(network: smalti::Network, json: &str)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// // The application received the entry as JSON, for example from a registry.
    /// let entry: SignedPeerEntry = serde_json::from_str(json)?;
    /// network.discovery().feed(entry).await?;
    /// # Ok(()) }
    /// ```
    pub async fn feed(&self, entry: SignedPeerEntry) -> Result<(), Error> {
        let entry: VerifiedEntry = entry.verify()?;
        self.request(Command::Feed(entry)).await
    }

    /// Inserts an unsigned entry into the local catalog.
    ///
    /// The entry is not gossiped, and a signed entry of the same peer takes precedence. If there is
    /// no signed entry yet, this node also [dials](Self::dial) the peer. Consumers subscribe only
    /// to the streams of a signed entry.
    ///
    /// # Errors
    /// Fails without effect if the entry exceeds a limit or describes this
    /// node, or if the catalog already has 1,024 unsigned entries. Returns [`ErrorKind::Stopped`]
    /// if the node is shutting down.
    ///
    /// # Cancel safety
    /// If the future is dropped, the entry may still be inserted.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::discovery::{PeerAddr, PeerEntry};
    ///
    /// # async fn example(network: smalti::Network, address: PeerAddr)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let entry = PeerEntry::new(network.network_id(), address);
    /// network.discovery().insert(entry).await?;
    /// # Ok(()) }
    /// ```
    pub async fn insert(&self, entry: PeerEntry) -> Result<(), Error> {
        self.request(Command::Insert(entry)).await
    }

    /// Removes a peer from the local catalog until the peer announces itself again.
    ///
    /// # Errors
    /// Fails if `peer` is this node, and [`ErrorKind::Stopped`] if the node
    /// is shutting down.
    ///
    /// # Cancel safety
    /// If the future is dropped, the peer may still be removed.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network, peer: smalti::PeerId)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// // Remove a crashed peer without waiting for its entry to expire.
    /// network.discovery().remove(peer).await?;
    /// # Ok(()) }
    /// ```
    pub async fn remove(&self, peer: PeerId) -> Result<(), Error> {
        self.request(Command::Remove(peer)).await
    }

    /// Removes all unsigned entries from the local catalog.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Stopped`] if the node is shutting down.
    ///
    /// # Cancel safety
    /// If the future is dropped, the entries may still be removed.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// // Discard the manually inserted peers before loading a new list.
    /// network.discovery().clear_unsigned().await?;
    /// # Ok(()) }
    /// ```
    pub async fn clear_unsigned(&self) -> Result<(), Error> {
        self.request(Command::ClearUnsigned).await
    }

    /// Returns this node's id.
    #[must_use]
    pub fn local_id(&self) -> PeerId {
        self.0.local
    }

    /// Changes this node's entry immediately, and schedules its announcement.
    pub(crate) fn change(&self, change: LocalChange) -> Result<(), Error> {
        self.0.entry.change(change)?;
        // Wake the worker. If the queue is full, the worker is about to run anyway.
        let _ = self.0.requests.try_send(WorkerEvent::LocalChanged);
        Ok(())
    }

    /// Applies a change that does not enlarge this node's entry.
    pub(crate) fn withdraw(&self, change: LocalChange) {
        // Fails only if the node has left the network, which withdraws the whole entry.
        let _ = self.change(change);
    }

    /// Returns the store of this node's tickets.
    pub(crate) fn ticket_store(&self) -> &TicketStore {
        &self.0.ticket_store
    }

    /// Returns the version of this node's tickets, or `None` if it has none. This node's requests
    /// carry the version, so that a peer does not reject a request based on outdated tickets.
    pub(crate) fn ticket_version(&self) -> Option<EntryVersion> {
        self.ticket_store().version()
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
        self.ticket_store().remove(class, is_removed);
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
        let put = self
            .ticket_store()
            .put(ticket.clone(), audience, renews, now);
        match put {
            Ok(()) => {}
            Err(AddTicketError::Full) => {
                let message = format!(
                    "the ticket exceeds the maximum of {TICKETS_MAX} classes, as many tickets per \
                     class, or {TICKET_BYTES_MAX} bytes per class; remove some tickets first"
                );
                return Err(Error::new(ErrorKind::LimitExceeded, message));
            }
            // The application has removed the predecessor in the meantime, which also cancels the
            // renewal.
            Err(AddTicketError::PredecessorRemoved) => return Ok(()),
        }
        let announced = self.announce_tickets();
        if announced.is_err() {
            self.ticket_store()
                .remove(ticket.class, |held| held == ticket);
        }
        announced
    }

    /// Announces the addresses of `endpoint` whenever they change, until the node shuts down.
    pub(crate) async fn announce_addresses(self, endpoint: Arc<dyn Endpoint>) {
        loop {
            endpoint.addresses_changed().await;
            match self.change(LocalChange::SetAddresses(endpoint.addresses())) {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::Stopped => return,
                Err(error) => tracing::warn!(%error, "failed to announce new addresses"),
            }
        }
    }

    /// Announces the version tags of this node's tickets in its entry. Peers fetch the tickets
    /// again when a tag changes.
    fn announce_tickets(&self) -> Result<(), Error> {
        loop {
            let version_tags = self.ticket_store().version_tags();
            let change =
                LocalChange::extension(TicketVersionTags::EXTENSION, version_tags.to_bytes());
            self.change(change)?;
            self.ticket_store().record_announcement(&self.me());
            // If the tickets have changed concurrently, announce them again. This call may have
            // overwritten the newer announcement with outdated tags.
            if self.ticket_store().version_tags() == version_tags {
                return Ok(());
            }
        }
    }

    /// Sends `event` to all subscribers.
    pub(crate) fn notify(&self, event: Event) {
        self.0.subscribers.send(event);
    }

    /// Announces this node's departure, and waits until its neighbours have been notified.
    pub(crate) async fn leave(&self) {
        // If the worker has stopped, the node has already left.
        let _ = self.request(Command::Leave).await;
        self.0.tasks.ended().await;
    }

    /// Sends `command` to the worker and waits for the result. If the future is dropped after the
    /// command was queued, the command is still executed.
    pub(super) async fn request(&self, command: Command) -> Result<(), Error> {
        let (reply, result) = oneshot::channel();
        let request = WorkerEvent::Request { command, reply };
        self.0
            .requests
            .send(request)
            .await
            .map_err(|_| shutting_down())?;
        Ok(result.await.map_err(|_| shutting_down())??)
    }
}

fn no_address(peer: PeerId) -> Error {
    let message = format!(
        "no address of peer {} is known; specify it as ID@HOST:PORT, or wait until the peer is in \
         the catalog",
        peer.short()
    );
    Error::new(ErrorKind::Unavailable, message)
}

impl std::fmt::Debug for Discovery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Discovery")
            .field("local", &self.0.local)
            .finish_non_exhaustive()
    }
}
