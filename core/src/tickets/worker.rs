//! The worker that drives the ticket state machine, and fetches and validates peers' tickets.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::PeerId;
use smalti_base::text::Name;
use smalti_base::time::{Duration, Instant};
use smalti_discovery::tickets::{
    Decision, Expiration, GateId, Input, Machine, Output, PresentedTickets, TicketClass,
    TicketVersionTag, TicketVersionTags,
};
use smalti_discovery::{Catalog, EntryVersion, Event as Notice};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

use super::gate::{Decisions, Gates, Validators};
use super::validator::{Holder, InvalidTicket, TicketValidator};
use crate::connections::{Connections, Listener};
use crate::discovery::{Discovery, ticket_store};
use crate::runtime::oneshot;
use crate::task::driver::{MachineHost, drive};
use crate::task::{Tasks, warn_limited};
use crate::watch;

/// The timeout for fetching a peer's tickets, including the dial.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of concurrent fetches from peers that this node has never reached.
const CONCURRENT_FETCHES_MAX: usize = 64;

/// An event for the ticket worker.
pub(crate) enum Event {
    Opened {
        gate: GateId,
        name: Name,
        validators: Validators,
        decided: watch::Sender<Decisions>,
    },
    Closed(GateId),
    Wanted(GateId, PeerId),
    Awaited(TicketWaiter),
    KeysChanged(GateId),
    Fetched {
        peer: PeerId,
        class: TicketClass,
        version_tag: TicketVersionTag,
        tickets: Option<Arc<[Bytes]>>,
    },
    /// The catalog has changed. The permit limits the queue to one such event.
    Catalog(OwnedSemaphorePermit),
}

/// A request that waits for the decision of a gate.
pub(crate) struct TicketWaiter {
    pub(super) gate: GateId,
    pub(super) peer: PeerId,
    /// A rejection must be based on this version of the peer's entry, or on a later version.
    pub(super) version: Option<EntryVersion>,
    pub(super) reply: oneshot::Sender<bool>,
}

/// Starts the ticket server and the ticket worker, and returns the handle that opens gates.
pub(crate) fn start(
    tasks: &Tasks,
    connections: &Connections,
    discovery: &Discovery,
    listener: Listener<ticket_store::TicketProtocol>,
) -> Gates {
    let server = ticket_store::serve(tasks.clone(), discovery.ticket_store().clone(), listener);
    tasks.spawn("show tickets to peers", server);
    let (events, queue) = mpsc::unbounded_channel();
    let rng = ChaCha8Rng::from_seed(tasks.runtime().seed("tickets"));
    let worker = TicketWorker {
        tasks: tasks.clone(),
        connections: connections.clone(),
        discovery: discovery.clone(),
        catalog: discovery.catalog(),
        events: events.clone(),
        gates: BTreeMap::new(),
        changed: BTreeSet::new(),
        fetch_slots: Arc::new(Semaphore::new(CONCURRENT_FETCHES_MAX)),
        follow_ups: VecDeque::new(),
        waiters: Vec::new(),
    };
    let driver = tasks.clone();
    tasks.spawn("validate tickets", async move {
        drive(&driver, Machine::new(rng), worker, queue).await;
    });
    let mut catalog = discovery.catalog_watch();
    let changed = events.clone();
    let turns = Arc::new(Semaphore::new(1));
    tasks.spawn("watch for tickets", async move {
        while let Ok(turn) = turns.clone().acquire_owned().await
            && catalog.changed().await.is_ok()
            && changed.send(Event::Catalog(turn)).is_ok()
        {}
    });
    Gates::new(events)
}

/// The worker's state of one gate.
struct GateState {
    name: Name,
    validators: Validators,
    decisions: Decisions,
    decided: watch::Sender<Decisions>,
    /// The last reported rejection of each peer, so that each reason is reported only once.
    reported: BTreeMap<PeerId, InvalidTicket>,
    closed: CancellationToken,
}

struct TicketWorker {
    tasks: Tasks,
    connections: Connections,
    discovery: Discovery,
    catalog: Catalog,
    events: mpsc::UnboundedSender<Event>,
    gates: BTreeMap<GateId, GateState>,
    /// The gates whose decisions have changed in this turn.
    changed: BTreeSet<GateId>,
    fetch_slots: Arc<Semaphore>,
    follow_ups: VecDeque<Input>,
    waiters: Vec<TicketWaiter>,
}

impl MachineHost for TicketWorker {
    type Machine = Machine;
    type Event = Event;

    fn input(&mut self, event: Event) -> Option<Input> {
        Some(match event {
            Event::Opened {
                gate,
                name,
                validators,
                decided,
            } => {
                let classes = validators.iter().map(|it| it.class()).collect();
                let closed = CancellationToken::new();
                for validator in validators.iter() {
                    self.watch_keys(gate, &**validator, closed.clone());
                }
                let decisions = Decisions::new();
                let opened = GateState {
                    name,
                    validators,
                    decisions,
                    decided,
                    reported: BTreeMap::new(),
                    closed,
                };
                self.gates.insert(gate, opened);
                Input::Opened { gate, classes }
            }
            Event::Closed(gate) => {
                self.gates.remove(&gate)?.closed.cancel();
                Input::Closed(gate)
            }
            Event::Wanted(gate, peer) => {
                // If this node has just added a ticket, its own request can arrive before the
                // catalog notification. Refresh the catalog so that the decision uses the new
                // ticket.
                if peer == self.discovery.local_id() {
                    self.refresh_catalog();
                }
                let version_tags = self.catalog.get(&peer).map(TicketVersionTags::of);
                Input::Wanted {
                    gate,
                    peer,
                    version_tags,
                }
            }
            Event::Awaited(waiter) => {
                let wanted = Event::Wanted(waiter.gate, waiter.peer);
                self.waiters.push(waiter);
                return self.input(wanted);
            }
            Event::KeysChanged(gate) => Input::KeysChanged(gate),
            Event::Fetched {
                peer,
                class,
                version_tag,
                tickets,
            } => Input::Fetched {
                peer,
                class,
                version_tag,
                tickets,
            },
            Event::Catalog(_turn) => {
                self.refresh_catalog();
                return self.follow_ups.pop_front();
            }
        })
    }

    fn input_at(&mut self, _: Instant) -> Option<Input> {
        Some(Input::Wall(self.tasks.runtime().wall()))
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Fetch {
                peer,
                class,
                version_tag,
            } => self.fetch(peer, class, version_tag),
            Output::Validate {
                gate,
                peer,
                tickets,
            } => self.validate(gate, peer, &tickets),
            Output::Decided {
                gate,
                peer,
                decision,
            } => {
                let Some(state) = self.gates.get_mut(&gate) else {
                    return;
                };
                if decision != Decision::Refused {
                    state.reported.remove(&peer);
                }
                match decision {
                    Decision::Undecided => drop(state.decisions.remove(&peer)),
                    Decision::Admitted => drop(state.decisions.insert(peer, true)),
                    Decision::Refused => drop(state.decisions.insert(peer, false)),
                }
                self.changed.insert(gate);
            }
        }
    }

    fn follow_up(&mut self) -> Option<Input> {
        self.follow_ups.pop_front()
    }

    fn end_turn(&mut self, machine: &Machine) -> ControlFlow<()> {
        for gate in std::mem::take(&mut self.changed) {
            if let Some(gate) = self.gates.get(&gate) {
                gate.decided.send_replace(gate.decisions.clone());
            }
        }
        for waiter in std::mem::take(&mut self.waiters) {
            match self.outcome(&waiter, machine) {
                // Sending fails only if the request has timed out.
                Some(is_admitted) => _ = waiter.reply.send(is_admitted),
                None if waiter.reply.is_closed() => {}
                None => self.waiters.push(waiter),
            }
        }
        ControlFlow::Continue(())
    }
}

impl TicketWorker {
    /// Reads the latest catalog, and queues an input for each peer whose tickets have changed.
    fn refresh_catalog(&mut self) {
        let before = std::mem::replace(&mut self.catalog, self.discovery.catalog());
        for peer in self.catalog.touched_since(&before) {
            let version_tags = self.catalog.get(&peer).map(TicketVersionTags::of);
            if version_tags != before.get(&peer).map(TicketVersionTags::of) {
                self.follow_ups
                    .push_back(Input::VersionsChanged { peer, version_tags });
            }
        }
    }

    /// Returns whether the peer of `waiter` is admitted, or `None` if that is not known yet.
    fn outcome(&self, waiter: &TicketWaiter, machine: &Machine) -> Option<bool> {
        let gate = self.gates.get(&waiter.gate)?;
        if *gate.decisions.get(&waiter.peer)? {
            return Some(true);
        }
        let version = self.catalog.get(&waiter.peer)?.version();
        let is_announced = waiter.version.is_none_or(|awaited| awaited <= version);
        (is_announced && machine.is_current(waiter.gate, &waiter.peer)).then_some(false)
    }

    /// Revalidates tickets whenever the validator's keys change.
    fn watch_keys(&self, gate: GateId, validator: &dyn TicketValidator, closed: CancellationToken) {
        let Some(mut changes) = validator.key_changes() else {
            return;
        };
        let events = self.events.clone();
        self.tasks.spawn("watch keys of tickets", async move {
            loop {
                crate::select! {
                    () = closed.cancelled() => return,
                    changed = changes.next() => {
                        if changed.is_none() || events.send(Event::KeysChanged(gate)).is_err() {
                            return;
                        }
                    },
                }
            }
        });
    }

    fn fetch(&self, peer: PeerId, class: TicketClass, version_tag: TicketVersionTag) {
        if peer == self.discovery.local_id() {
            let tickets = self.discovery.ticket_store().presented_to(&peer, class);
            let tickets = Some(tickets.into());
            let _ = self.events.send(Event::Fetched {
                peer,
                class,
                version_tag,
                tickets,
            });
            return;
        }
        let tasks = self.tasks.clone();
        let connections = self.connections.clone();
        let events = self.events.clone();
        let fetch_slots = self.fetch_slots.clone();
        self.tasks.spawn("ask for tickets", async move {
            // Liveness: made-up peers can occupy all slots, and the tickets of the real peers would
            // expire while their renewals wait.
            let _slot = crate::select! {
                () = connections.reached(peer) => None,
                slot = fetch_slots.acquire_owned() => slot.ok(),
            };
            let fetching = ticket_store::fetch(&connections, peer, class);
            let tickets = match tasks
                .timeout(FETCH_TIMEOUT, "tickets of a peer", fetching)
                .await
            {
                Some(Ok(tickets)) => Some(tickets.into()),
                Some(Err(error)) => {
                    tracing::debug!(
                        peer = %peer.short(),
                        %error,
                        "failed to fetch tickets"
                    );
                    None
                }
                None => {
                    tracing::debug!(
                        peer = %peer.short(),
                        "fetching tickets timed out"
                    );
                    None
                }
            };
            // Sending fails only if the node is shutting down.
            let _ = events.send(Event::Fetched {
                peer,
                class,
                version_tag,
                tickets,
            });
        });
    }

    fn validate(&mut self, gate: GateId, peer: PeerId, tickets: &PresentedTickets) {
        let Some(state) = self.gates.get(&gate) else {
            return;
        };
        // The peer has just left the catalog, and will be validated when it returns.
        let Some(entry) = self.catalog.get(&peer) else {
            return;
        };
        let holder = Holder::new(entry, self.tasks.runtime().wall());
        let result = state.validators.iter().map(|validator| {
            // The state machine's copy of this node's own tickets can be out of date.
            if peer == self.discovery.local_id() {
                let own = self
                    .discovery
                    .ticket_store()
                    .presented_to(&peer, validator.class());
                return best(&**validator, &own, &holder);
            }
            let presented = tickets.get(&validator.class());
            best(&**validator, presented.map_or(&[], |it| &**it), &holder)
        });
        // The peer needs a valid ticket for every validator, so the earliest expiry ends the
        // admission.
        let admitted = result.collect::<Result<Vec<Expiration>, InvalidTicket>>();
        let admitted = admitted.map(|all| all.into_iter().min().unwrap_or(Expiration::Never));
        if let Err(reason) = &admitted {
            self.report_rejection(gate, peer, reason);
        }
        self.follow_ups.push_back(Input::Validated {
            gate,
            peer,
            admitted: admitted.ok(),
        });
    }

    /// Logs and reports why a peer is rejected, unless the reason is unchanged.
    fn report_rejection(&mut self, gate: GateId, peer: PeerId, reason: &InvalidTicket) {
        let Some(gate) = self.gates.get_mut(&gate) else {
            return;
        };
        if gate.reported.insert(peer, reason.clone()).as_ref() == Some(reason) {
            return;
        }
        if peer == self.discovery.local_id() {
            warn_limited!(
                self.tasks,
                resource = %gate.name,
                %reason,
                "this node has no valid ticket; add one"
            );
        } else {
            warn_limited!(
                self.tasks,
                peer = %peer.short(),
                resource = %gate.name,
                %reason,
                "peer has no valid ticket"
            );
        }
        self.discovery.notify(Notice::TicketRejected {
            peer,
            to: gate.name.to_string().into(),
            reason: reason.to_string().into(),
        });
    }
}

/// Returns the latest expiry of all valid tickets, or the reason why none is valid.
fn best(
    validator: &dyn TicketValidator,
    tickets: &[Bytes],
    holder: &Holder<'_>,
) -> Result<Expiration, InvalidTicket> {
    let mut best = Err(InvalidTicket::new(
        "no ticket of the required class was presented",
    ));
    for ticket in tickets {
        // The application's code parses untrusted input here. A panic must not stop the task that
        // serves all gates.
        let result = AssertUnwindSafe(|| validator.validate(ticket, holder));
        let result = catch_unwind(result)
            .unwrap_or_else(|_| Err(InvalidTicket::new("the validator has panicked")));
        let result = result.and_then(|until| {
            if until.is_expired(holder.now()) {
                Err(InvalidTicket::new("the ticket has expired"))
            } else {
                Ok(until)
            }
        });
        // If all tickets are invalid, the error describes the newest ticket.
        let is_better = match (&best, &result) {
            (Ok(best), Ok(until)) => until > best,
            (Ok(_), Err(_)) => false,
            (Err(_), _) => true,
        };
        if is_better {
            best = result;
        }
    }
    best
}
