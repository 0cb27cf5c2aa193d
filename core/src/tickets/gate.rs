//! Says whether a peer is let in by its tickets. Streams, groups and functions each open gates of their own.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use im::OrdMap;
use im::ordmap::DiffItem;
use smalti_base::id::PeerId;
use smalti_discovery::tickets::GateId;
use tokio::sync::mpsc;

use super::validator::TicketValidator;
use super::worker::Event;
use crate::watch;

/// What a gate has decided: whether each peer is let in. Those that are not named are undecided.
pub(crate) type Decisions = OrdMap<PeerId, bool>;

/// The validators of a gate. A peer is let in that has a good ticket for each.
#[derive(Clone, Default)]
pub(crate) struct Validators(Vec<Arc<dyn TicketValidator>>);

impl Validators {
    pub(crate) fn push(&mut self, validator: impl TicketValidator) {
        self.0.push(Arc::new(validator));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<dyn TicketValidator>> {
        self.0.iter()
    }
}

impl fmt::Debug for Validators {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let classes = self.0.iter().map(|validator| validator.class());
        f.debug_list().entries(classes).finish()
    }
}

/// Makes the gates of a node. A clone is the same.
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

    /// A gate with these validators; `None` where there are none, and everybody is let in. `name` is for people.
    pub(crate) fn open(&self, name: impl Into<Arc<str>>, validators: Validators) -> Option<Gate> {
        if validators.0.is_empty() {
            return None;
        }
        let id = GateId(self.opened.fetch_add(1, Ordering::Relaxed));
        let (decided, decisions) = watch::channel(Decisions::new());
        let opened = Event::Opened {
            gate: id,
            name: name.into(),
            validators,
            decided,
        };
        // Fails only where the node shuts down, which leaves all undecided.
        let _ = self.events.send(opened);
        Some(Gate(Arc::new(Open {
            id,
            events: self.events.clone(),
            decisions,
        })))
    }
}

/// Lets peers in by their tickets. A clone is the same; it closes with the last.
#[derive(Clone)]
pub(crate) struct Gate(Arc<Open>);

struct Open {
    id: GateId,
    events: mpsc::UnboundedSender<Event>,
    decisions: watch::Receiver<Decisions>,
}

impl Drop for Open {
    fn drop(&mut self) {
        let _ = self.events.send(Event::Closed(self.id));
    }
}

impl Gate {
    pub(crate) fn id(&self) -> GateId {
        self.0.id
    }

    /// What was decided on the peer; `None` where it is undecided. From then on it is decided on.
    pub(crate) fn decision(&self, peer: &PeerId) -> Option<bool> {
        let decision = self.0.decisions.borrow().get(peer).copied();
        if decision.is_none() {
            self.want(peer);
        }
        decision
    }

    /// Has the peer decided on.
    pub(crate) fn want(&self, peer: &PeerId) {
        // Fails only where the node shuts down.
        let _ = self.0.events.send(Event::Wanted(self.0.id, *peer));
    }

    /// Whether the peer is let in now.
    pub(crate) fn admits(&self, peer: &PeerId) -> bool {
        self.decision(peer) == Some(true)
    }

    /// Completes when the peer is decided on. Cancellation safe.
    pub(crate) async fn decided(&self, peer: &PeerId) {
        if self.decision(peer).is_none() {
            let mut decisions = self.0.decisions.clone();
            // Fails only where the node shuts down.
            let _ = decisions.wait_for(|it| it.contains_key(peer)).await;
        }
    }

    /// Watches what is decided.
    pub(crate) fn decisions(&self) -> watch::Receiver<Decisions> {
        self.0.decisions.clone()
    }
}

/// The peers on whom something else was decided than before.
pub(crate) fn changes(before: &Decisions, now: &Decisions) -> BTreeSet<PeerId> {
    let changes = before.diff(now).map(|item| match item {
        DiffItem::Add(peer, _) | DiffItem::Remove(peer, _) => *peer,
        DiffItem::Update { new: (peer, _), .. } => *peer,
    });
    changes.collect()
}
