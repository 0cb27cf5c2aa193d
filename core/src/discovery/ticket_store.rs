//! The store of this node's tickets, and the protocol that presents and fetches tickets.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::WallTime;
use smalti_base::wire::Alpn;
use smalti_discovery::tickets::{
    MESSAGE_LEN_MAX, TICKET_BYTES_MAX, TICKETS_ALPN, TICKETS_MAX, Ticket, TicketClass,
    TicketMessage, TicketVersionTag, TicketVersionTags,
};
use smalti_discovery::{EntryVersion, PeerEntry};

use crate::connections::link::{Access, Link, Protocol};
use crate::connections::{Connections, LinkError, Listener, Permit};
use crate::task::Tasks;

/// The protocol for requesting a peer's tickets.
pub(crate) struct TicketProtocol;

impl Protocol for TicketProtocol {
    const ALPN: Alpn = TICKETS_ALPN;
    const ACCESS: Access = Access::Network;
    const MESSAGE_LEN_MAX: usize = MESSAGE_LEN_MAX;
    type Message = TicketMessage;
}

/// A predicate that selects the peers to which a ticket is presented.
pub(crate) type Audience = Arc<dyn Fn(&PeerId) -> bool + Send + Sync>;

#[derive(Clone)]
struct StoredTicket {
    ticket: Ticket,
    /// A serial number, which is assigned each time a ticket is added. The version tag that the
    /// node announces depends on this number. Adding the same ticket again therefore changes the
    /// tag and makes peers fetch the ticket again, including peers that were not in its previous
    /// audience.
    number: u64,
    /// Identifies a ticket together with its renewals. The last ticket of a series is the newest.
    series: u64,
    /// The peers that may receive the ticket, or `None` for all peers.
    audience: Option<Audience>,
}

/// The reason why a ticket was not added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AddTicketError {
    /// The tickets would exceed the limit on their number or size.
    Full,
    /// The ticket's predecessor has been removed.
    PredecessorRemoved,
}

/// A shared handle to the tickets that this node holds.
#[derive(Clone)]
pub(crate) struct TicketStore(Arc<TicketStoreInner>);

struct TicketStoreInner {
    /// The salt of the version tags, which is generated for each run.
    salt: [u8; 16],
    tickets: Mutex<BTreeMap<TicketClass, Vec<StoredTicket>>>,
    added: AtomicU64,
    /// The last announced version tags, and the version of the entry that first contained them.
    announced: Mutex<(TicketVersionTags, EntryVersion)>,
}

impl TicketStore {
    pub(crate) fn new(seed: [u8; 32]) -> Self {
        let mut salt = [0; 16];
        salt.copy_from_slice(&seed[..16]);
        let tickets = Mutex::default();
        let added = AtomicU64::new(0);
        Self(Arc::new(TicketStoreInner {
            salt,
            tickets,
            added,
            announced: Mutex::default(),
        }))
    }

    /// Adds a ticket. If the ticket is a renewal, `renews` is its predecessor.
    ///
    /// Safety: the node retains earlier tickets until they expire. A peer may reject the renewed
    /// ticket because the peer's clock is behind or because it lacks the new key, and this node
    /// cannot observe that rejection.
    pub(crate) fn put(
        &self,
        ticket: Ticket,
        audience: Option<Audience>,
        renews: Option<&Ticket>,
        now: WallTime,
    ) -> Result<(), AddTicketError> {
        let mut tickets = self.lock();
        let series_of = |ticket: &Ticket| {
            let mut of_class = tickets.get(&ticket.class)?.iter();
            Some(of_class.find(|held| held.ticket == *ticket)?.series)
        };
        let number = self.0.added.fetch_add(1, Ordering::Relaxed);
        let series = match renews {
            Some(predecessor) => {
                series_of(predecessor).ok_or(AddTicketError::PredecessorRemoved)?
            }
            None => series_of(&ticket).unwrap_or(number),
        };
        if tickets.len() >= TICKETS_MAX && !tickets.contains_key(&ticket.class) {
            return Err(AddTicketError::Full);
        }
        let mut retained = tickets.get(&ticket.class).cloned().unwrap_or_default();
        retained.retain(|held| {
            // Retain the direct predecessor even if it appears to have expired, because this node's
            // clock may be ahead.
            let is_obsolete = held.series == series
                && held.ticket.expires.is_expired(now)
                && Some(&held.ticket) != renews;
            held.ticket != ticket && !is_obsolete
        });
        let bytes =
            |held: &[StoredTicket]| held.iter().map(|it| it.ticket.data.len()).sum::<usize>();
        while retained.len() >= TICKETS_MAX
            || bytes(&retained) + ticket.data.len() > TICKET_BYTES_MAX
        {
            // Evict earlier tickets of this series, newest first. Peers are most likely to accept
            // the oldest ticket, so it is evicted last.
            let evicted = retained.iter().rposition(|held| held.series == series);
            retained.remove(evicted.ok_or(AddTicketError::Full)?);
        }
        let class = ticket.class;
        retained.push(StoredTicket {
            ticket,
            number,
            series,
            audience,
        });
        tickets.insert(class, retained);
        Ok(())
    }

    /// Removes the tickets of `class` that match `is_removed`, and the tickets that they renewed.
    pub(crate) fn remove(&self, class: TicketClass, is_removed: impl Fn(&Ticket) -> bool) {
        let mut tickets = self.lock();
        if let Some(of_class) = tickets.get_mut(&class) {
            let removed = of_class.iter().filter(|held| is_removed(&held.ticket));
            let newest: BTreeMap<u64, u64> = removed.map(|it| (it.series, it.number)).collect();
            of_class.retain(|held| newest.get(&held.series).is_none_or(|it| held.number > *it));
            // Safety: the version tag must not return to an earlier value. A peer that has
            // requested that version may have received the removed ticket, and would retain it.
            if let Some(last) = of_class.last_mut().filter(|_| !newest.is_empty()) {
                last.number = self.0.added.fetch_add(1, Ordering::Relaxed);
            }
            if of_class.is_empty() {
                tickets.remove(&class);
            }
        }
    }

    /// Records that the node has announced `entry`.
    pub(crate) fn record_announcement(&self, entry: &PeerEntry) {
        let version_tags = TicketVersionTags::of(entry);
        let mut announced = self.0.announced.lock().ignore_poison();
        if version_tags != announced.0 && entry.version() > announced.1 {
            *announced = (version_tags, entry.version());
        }
    }

    /// Returns the version of the entry that announced the current tickets, if there are any.
    pub(crate) fn version(&self) -> Option<EntryVersion> {
        let announced = self.0.announced.lock().ignore_poison();
        (announced.0 != TicketVersionTags::default()).then_some(announced.1)
    }

    pub(crate) fn holds(&self, ticket: &Ticket) -> bool {
        let tickets = self.lock();
        let mut of_class = tickets.get(&ticket.class).into_iter().flatten();
        of_class.any(|held| held.ticket == *ticket)
    }

    /// Returns the version tags to announce in the catalog.
    pub(crate) fn version_tags(&self) -> TicketVersionTags {
        let tickets = self.lock();
        let version_tags = tickets.iter().map(|(class, held)| {
            let data = held.iter().map(|held| (held.number, &held.ticket.data));
            (*class, TicketVersionTag::of(&self.0.salt, data))
        });
        version_tags.fold(TicketVersionTags::default(), |all, (class, version_tag)| {
            all.with(class, Some(version_tag))
        })
    }

    /// Returns the tickets of `class` that `peer` may receive.
    pub(crate) fn presented_to(&self, peer: &PeerId, class: TicketClass) -> Vec<Bytes> {
        let tickets = self.lock();
        let of_class = tickets.get(&class).into_iter().flatten();
        let presented =
            of_class.filter(|it| it.audience.as_ref().is_none_or(|accepts| accepts(peer)));
        presented.map(|held| held.ticket.data.clone()).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<TicketClass, Vec<StoredTicket>>> {
        self.0.tickets.lock().ignore_poison()
    }
}

/// Serves requests for this node's tickets until the node shuts down.
pub(crate) async fn serve(tasks: Tasks, store: TicketStore, listener: Listener<TicketProtocol>) {
    let present = |link, request, permit| present(link, request, permit, store);
    listener.serve(tasks, "show tickets", present).await;
}

async fn present(
    link: Link<TicketProtocol>,
    request: TicketMessage,
    permit: Permit,
    store: TicketStore,
) {
    let TicketMessage::Request(class) = request else {
        return;
    };
    let peer = link.peer();
    let tickets = store.presented_to(&peer, class);
    permit.charge(tickets.iter().map(Bytes::len).sum());
    let (mut sender, _receiver) = link.split();
    if let Err(error) = sender.send(&TicketMessage::Response(tickets)).await {
        tracing::debug!(peer = %peer.short(), %error, "failed to send tickets");
        return;
    }
    sender.finish();
    // Keep the connection open until the response is delivered. An error means that the peer is no
    // longer waiting.
    let _ = sender.stopped().await;
}

/// Requests the tickets of `class` from `peer`.
pub(crate) async fn fetch(
    connections: &Connections,
    peer: PeerId,
    class: TicketClass,
) -> Result<Vec<Bytes>, LinkError> {
    let mut link = connections.open::<TicketProtocol>(peer).await?;
    link.send(&TicketMessage::Request(class)).await?;
    match link.recv().await? {
        Some(TicketMessage::Response(tickets)) => Ok(tickets),
        Some(_) | None => Err(LinkError::NoResponse { peer }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_tag_does_not_repeat_after_a_removal() {
        let store = TicketStore::new([0; 32]);
        let class = TicketClass::from("pass");
        let tags = ["first", "second"].map(|data| {
            let added = store.put(Ticket::new(class, data), None, None, WallTime::default());
            assert_eq!(added, Ok(()));
            store.version_tags()
        });
        store.remove(class, |ticket| ticket.data == "third");
        assert_eq!(store.version_tags(), tags[1], "nothing was removed");
        store.remove(class, |ticket| ticket.data == "second");
        assert!(!tags.contains(&store.version_tags()));
    }
}
