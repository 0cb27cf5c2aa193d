//! Gates, which admit peers based on their tickets. Streams, groups and functions each open their
//! own gates.

use std::any::{TypeId, type_name};
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::FutureExt;
use im::OrdMap;
use im::ordmap::DiffItem;
use smalti_base::id::PeerId;
use smalti_base::text::Name;
use smalti_discovery::EntryVersion;
use smalti_discovery::tickets::{GateId, TicketClass};
use tokio::sync::mpsc;

use super::validator::TicketValidator;
use super::worker::{Event, TicketWaiter};
use crate::runtime::oneshot;
use crate::task::race;
use crate::watch;

/// Whether each peer is admitted by a gate. Peers that are not in the map are undecided.
pub(crate) type Decisions = OrdMap<PeerId, bool>;

/// The validators of a gate. A peer is admitted if it has a valid ticket for every validator.
#[derive(Clone, Default)]
pub(crate) struct Validators(Vec<(Arc<dyn TicketValidator>, TypeId, &'static str)>);

impl Validators {
    pub(crate) fn push<V: TicketValidator>(&mut self, validator: V) {
        let entry = (
            Arc::new(validator) as _,
            TypeId::of::<V>(),
            type_name::<V>(),
        );
        self.0.push(entry);
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Describes both lists, unless their validators have the same types, classes and settings.
    pub(crate) fn difference(&self, other: &Self) -> Option<(String, String)> {
        let describe = |all: &Self| -> BTreeSet<(String, TypeId, TicketClass)> {
            let all = all.0.iter().map(|(validator, id, name)| {
                let class = validator.class();
                let settings = validator.settings();
                let text = format!("{name} for {} {settings}", class.label());
                (text.trim_end().to_owned(), *id, class)
            });
            all.collect()
        };
        let join = |all: BTreeSet<(String, _, _)>| {
            if all.is_empty() {
                "none".to_owned()
            } else {
                Vec::from_iter(all.into_iter().map(|it| it.0)).join(" and ")
            }
        };
        let ours = describe(self);
        let theirs = describe(other);
        (ours != theirs).then(|| (join(ours), join(theirs)))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<dyn TicketValidator>> {
        self.0.iter().map(|it| &it.0)
    }
}

impl fmt::Debug for Validators {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let classes = self.iter().map(|validator| validator.class());
        f.debug_list().entries(classes).finish()
    }
}

/// A shared handle that opens the gates of a node.
#[derive(Clone)]
pub(crate) struct Gates {
    events: mpsc::UnboundedSender<Event>,
    opened: Arc<AtomicU64>,
}

impl Gates {
    pub(super) fn new(events: mpsc::UnboundedSender<Event>) -> Self {
        let opened = Arc::default();
        Self { events, opened }
    }

    /// Opens a gate, or returns `None` if there are no validators and all peers are admitted.
    /// `name` is used in logs and events.
    pub(crate) fn open(&self, name: impl Into<Name>, validators: Validators) -> Option<Gate> {
        if validators.is_empty() {
            return None;
        }
        let id = GateId(self.opened.fetch_add(1, Ordering::Relaxed));
        let (decided, decisions) = watch::channel(Decisions::new());
        let name = name.into();
        let opened = Event::Opened {
            gate: id,
            name: name.clone(),
            validators,
            decided,
        };
        // Sending fails only if the node is shutting down, in which case all peers remain
        // undecided.
        let _ = self.events.send(opened);
        Some(Gate(Arc::new(GateInner {
            id,
            name,
            events: self.events.clone(),
            decisions,
        })))
    }
}

/// A handle to a gate that admits peers based on their tickets. The gate closes when the last clone
/// is dropped.
#[derive(Clone)]
pub(crate) struct Gate(Arc<GateInner>);

struct GateInner {
    id: GateId,
    name: Name,
    events: mpsc::UnboundedSender<Event>,
    decisions: watch::Receiver<Decisions>,
}

impl Drop for GateInner {
    fn drop(&mut self) {
        let _ = self.events.send(Event::Closed(self.id));
    }
}

impl Gate {
    pub(crate) fn id(&self) -> GateId {
        self.0.id
    }

    /// Returns the name of the stream, function or group that the gate protects.
    pub(crate) fn name(&self) -> &Name {
        &self.0.name
    }

    /// Returns whether `peer` is admitted, or `None` if it is undecided. Requests no decision.
    pub(crate) fn known_decision(&self, peer: &PeerId) -> Option<bool> {
        self.0.decisions.borrow().get(peer).copied()
    }

    /// Returns whether `peer` is admitted. If the peer is undecided, requests a decision and
    /// returns `None`.
    pub(crate) fn decision(&self, peer: &PeerId) -> Option<bool> {
        let decision = self.known_decision(peer);
        if decision.is_none() {
            self.request_decision(peer);
        }
        decision
    }

    /// Requests a decision on `peer`, which is then kept up to date.
    pub(crate) fn request_decision(&self, peer: &PeerId) {
        // Sending fails only if the node is shutting down.
        let _ = self.0.events.send(Event::Wanted(self.0.id, *peer));
    }

    /// Returns whether `peer` is currently admitted.
    pub(crate) fn admits(&self, peer: &PeerId) -> bool {
        self.decision(peer) == Some(true)
    }

    /// Returns whether `peer` is admitted. `version` is the version of the peer's tickets, which
    /// the peer sent with its request
    /// ([`Discovery::ticket_version`](crate::discovery::Discovery::ticket_version)).
    ///
    /// A ticket is announced by gossip, so a request can overtake the announcement. This method
    /// therefore returns `false` only after it has validated tickets that are at least as new as
    /// `version`. The peer controls how long that takes, so the caller must apply a timeout.
    /// Cancel safe.
    pub(crate) async fn authorize(&self, peer: &PeerId, version: Option<EntryVersion>) -> bool {
        if self.admits(peer) {
            return true;
        }
        let (reply, is_admitted) = oneshot::channel();
        let waiter = TicketWaiter {
            gate: self.0.id,
            peer: *peer,
            version,
            reply,
        };
        // Both operations fail only if the node is shutting down.
        let _ = self.0.events.send(Event::Awaited(waiter));
        is_admitted.await.unwrap_or(false)
    }

    /// Waits until `peer` is not admitted, for example because its ticket has expired. Cancel safe.
    pub(crate) async fn revoked(&self, peer: &PeerId) {
        let mut decisions = self.0.decisions.clone();
        let revoked = decisions.wait_for(|it| it.get(peer) != Some(&true));
        if revoked.await.is_err() {
            // The node is shutting down, and the caller reports that instead.
            std::future::pending::<()>().await;
        }
    }

    /// Returns a watch of the gate's decisions.
    pub(crate) fn decisions(&self) -> watch::Receiver<Decisions> {
        self.0.decisions.clone()
    }
}

/// Runs `future` while `gate` admits `peer`, or to completion if there is no gate. Returns `None`
/// if the peer is no longer admitted.
pub(crate) fn while_admitted<F: Future>(
    gate: Option<&Gate>,
    peer: &PeerId,
    future: F,
) -> impl Future<Output = Option<F::Output>> {
    let revoked = async move {
        match gate {
            // The box keeps the futures of calls small if they require no ticket.
            Some(gate) => Box::pin(gate.revoked(peer)).await,
            None => std::future::pending().await,
        }
        None
    };
    race(revoked, future.map(Some))
}

/// Returns the peers whose decisions differ between `before` and `now`.
pub(crate) fn changes(before: &Decisions, now: &Decisions) -> BTreeSet<PeerId> {
    let changes = before.diff(now).map(|item| match item {
        DiffItem::Add(peer, _) | DiffItem::Remove(peer, _) => *peer,
        DiffItem::Update { new: (peer, _), .. } => *peer,
    });
    changes.collect()
}
