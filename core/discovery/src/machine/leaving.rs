//! Graceful departure from the network.

use std::collections::VecDeque;

use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::PeerAddr;

use super::super::context::Context;
use super::super::io::{Output, RequestError, RequestId};
use super::super::overlay::views::NeighbourChange;
use super::super::sync::{OUTGOING_MAX, SessionOutcome};
use super::Discovery;

/// How long a leaving node searches for a neighbour that can receive its leave message.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of peers that are dialled concurrently, because some may not respond.
const CONCURRENT_DIALS: usize = 3;

/// How long a leaving node remains connected to a neighbour. If the neighbour evicts the node
/// during this time, the leave message may be lost.
const LINGER: Duration = Duration::from_millis(250);

/// How long a peer that was met through a catalog sync counts as a first contact, to which the
/// leave message is sent directly. After this time, the peer is assumed to be connected to the
/// overlay and to receive its broadcasts.
const FIRST_CONTACT_TTL: Duration = Duration::from_secs(10);

/// Peers that this node has recently met through a catalog sync, oldest first.
///
/// Such a peer has this node's entry but may not be connected to its overlay yet, so a broadcast
/// of the leave message would not reach it.
#[derive(Default)]
pub(super) struct FirstContacts(VecDeque<(PeerId, Instant)>);

impl FirstContacts {
    pub(super) fn insert(&mut self, now: Instant, peer: PeerId) {
        self.remove(&peer);
        if self.0.len() == OUTGOING_MAX {
            self.0.pop_front();
        }
        self.0.push_back((peer, now + FIRST_CONTACT_TTL));
    }

    pub(super) fn remove(&mut self, peer: &PeerId) {
        self.0.retain(|(contact, _)| contact != peer);
    }
}

/// A departure that waits until other nodes have received the leave message.
pub(super) struct Leaving {
    request: RequestId,
    /// The deadline of the search for a neighbour.
    until: Instant,
    /// The time by which a neighbour is assumed to have received the leave message.
    delivered_at: Instant,
    /// The number of open sync sessions that deliver the leave message to first contacts.
    notifications: usize,
    /// The deadline of these sessions.
    notifications_until: Instant,
}

impl Leaving {
    fn ends_at(&self) -> Instant {
        match self.notifications {
            0 => self.until.min(self.delivered_at),
            _ => self.notifications_until,
        }
    }
}

impl Discovery {
    /// Returns whether this node has left or is leaving.
    pub(super) const fn is_leaving(&self) -> bool {
        self.has_left || self.leaving.is_some()
    }

    /// Returns the next deadline of [`advance_leave`](Self::advance_leave).
    pub(super) fn leave_deadline(&self) -> Instant {
        let leaving = self.leaving.as_ref();
        leaving.map_or(Instant::FAR_FUTURE, Leaving::ends_at)
    }

    /// Sends the leave message to every neighbour and stops the node.
    ///
    /// A node with fewer than two neighbours does not stop immediately. If it has no neighbour,
    /// which can happen briefly after it has joined, it first finds one to notify. Otherwise, its
    /// peers would list it until its entry expires, as after a crash. If it has a single neighbour,
    /// it waits one round trip for the message to be received, because that neighbour may be about
    /// to evict the node and would then miss the message.
    pub(super) fn leave(&mut self, now: Instant, request: RequestId) {
        self.own.depart(now, self.records.wall(now));
        self.records.put_own(now, self.own.entry().clone());
        let has_peers = self.catalog().peers_count() > 0 || self.views.has_peers();
        let neighbours = self.views.active().len();
        let needs_neighbour = self.is_known && neighbours <= 1 && has_peers;
        let notifications = self.notify_first_contacts(now, request);
        if !needs_neighbour && notifications == 0 {
            self.finish_leave(now, request);
            return;
        }
        self.push_leave_message(now);
        self.leaving = Some(Leaving {
            request,
            until: if needs_neighbour {
                now + LEAVE_TIMEOUT
            } else {
                now
            },
            delivered_at: Instant::FAR_FUTURE,
            notifications,
            notifications_until: now + LEAVE_TIMEOUT,
        });
        self.announce_at = Instant::FAR_FUTURE;
        self.publish_at = Instant::FAR_FUTURE;
        if !needs_neighbour {
            return;
        }
        let local = self.own.id();
        for _ in 0..CONCURRENT_DIALS {
            let mut ctx = context!(self, now);
            let peer = ctx.random_peer(|peer| *peer != local);
            if let Some(address) = peer.or_else(|| self.views.random_passive(&mut ctx)) {
                self.views.bridge(&mut ctx, address);
            }
        }
        self.views.discovered(now);
    }

    /// Opens a sync session, which delivers the leave message, with each first contact that has
    /// not left. Returns the number of sessions.
    fn notify_first_contacts(&mut self, now: Instant, request: RequestId) -> usize {
        let mut opened = 0;
        for (peer, expires_at) in std::mem::take(&mut self.first_contacts.0) {
            let record = self.catalog().record(&peer);
            let has_left = record.is_some_and(|record| record.entry.is_departed());
            if expires_at <= now || has_left || self.views.is_active(&peer) {
                continue;
            }
            let address = self.records.address_of(&peer);
            let address = address.unwrap_or_else(|| PeerAddr::new(peer, []));
            let mut ctx = context!(self, now);
            opened += usize::from(self.sessions.open(&mut ctx, address, Some(request)));
        }
        opened
    }

    /// Returns whether `ended` was a session with a first contact, and stops waiting for it.
    pub(super) fn end_notification(&mut self, ended: &SessionOutcome) -> bool {
        match &mut self.leaving {
            Some(leaving) if ended.request == Some(leaving.request) => {
                leaving.notifications -= 1;
                true
            }
            _ => false,
        }
    }

    /// Handles the loss of the link to `peer`, which acknowledges the leave message.
    ///
    /// A neighbour closes the link when it receives the leave message. An eviction also closes the
    /// link, but is not mistaken for an acknowledgement. The evicting neighbour sends `Disconnect`
    /// first, so it has already been removed from the active view.
    pub(super) fn acknowledge_leave(&mut self, now: Instant, peer: &PeerId) {
        if let Some(leaving) = &mut self.leaving
            && self.views.is_active(peer)
        {
            leaving.until = now;
        }
    }

    /// Completes the departure once a neighbour has received the leave message or the search has
    /// timed out. Each new neighbour is sent the message.
    pub(super) fn advance_leave(&mut self, now: Instant) {
        let Some(leaving) = &mut self.leaving else {
            return;
        };
        if self.views.active().is_empty() {
            leaving.delivered_at = Instant::FAR_FUTURE;
        } else {
            leaving.delivered_at = leaving.delivered_at.min(now + LINGER);
        }
        if leaving.ends_at() <= now {
            let request = leaving.request;
            self.finish_leave(now, request);
        }
    }

    fn push_leave_message(&mut self, now: Instant) {
        if let Some(record) = self.records.aged_of(now, &self.own.id()) {
            self.broadcast.push_to_all(&record);
        }
        self.broadcast.flush(now, &mut self.outputs);
    }

    fn finish_leave(&mut self, now: Instant, request: RequestId) {
        self.push_leave_message(now);
        for ended in self.sessions.close_all(&mut self.outputs) {
            if let Some(request) = ended.request.filter(|other| *other != request) {
                let result = Err(RequestError::Left);
                self.outputs.push_back(Output::Done { request, result });
            }
        }
        self.views.close_all(&mut context!(self, now));
        while let Some(change) = self.views.poll_change() {
            if let NeighbourChange::Down(peer) = change {
                self.broadcast.neighbour_down(&peer);
            }
        }
        self.has_left = true;
        self.outputs.push_back(Output::Done {
            request,
            result: Ok(()),
        });
        self.outputs.push_back(Output::Left);
    }
}
