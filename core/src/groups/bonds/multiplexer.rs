//! Runs the bond state machine, and multiplexes all groups of a node over its links.
//!
//! The state machine is behind a single lock, which is held for one step at a time. A task that has
//! an input, such as a received frame or a group's message, runs the step and executes its outputs
//! itself. A message therefore changes tasks only when it enters the node or when the transport is
//! full. Groups are also notified under the lock, which preserves the order of events. See
//! [`BondInbox`] for the resulting requirements.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::{GroupId, PeerId};
use smalti_base::liveness::Traffic;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Instant;
use smalti_base::wire::{CloseCode, Side, WireVersion};
use smalti_base::{Machine, wire};
use smalti_consensus::bonds;
use smalti_consensus::bonds::{
    BondInfo, BondRefusal, Bonds, Event, Input, LinkId, LinkStream, Output, Stats,
};
use smalti_consensus::group::{DepartedMember, DepartedReply};
use smalti_consensus::keys::{GroupKey, WriteAccess};
use smalti_consensus::messages::{Envelope, Priority};
use smalti_discovery::Catalog;
use smalti_discovery::tickets::GateId;
use tokio::sync::Notify;

use super::links::{self, BondLinkHandle, BondProtocol};
use super::pairing::{Pairing, StreamPair};
use super::peers;
use crate::connections::{Connections, Listener, PeerWatch, Suspects};
use crate::discovery::{CatalogWatch, Discovery};
use crate::task::Tasks;
use crate::task::timer::Timer;
use crate::tickets::{Decisions, Gate};
use crate::{tickets, watch};

/// The maximum number of groups for which a node responds as a departed member, which is a member
/// that has left permanently.
const DEPARTED_GROUPS_MAX: usize = 64;

/// The maximum size of a message that a departed member handles, in bytes.
const DEPARTED_MESSAGE_LEN_MAX: usize = 64 << 10;

/// The receiver of a group's bond events and messages.
///
/// The methods are called in event order. Calls can begin before [`BondMultiplexer::join`] returns,
/// and end when [`BondMultiplexer::leave`] returns. They run under the multiplexer's lock, so they
/// must not block, call the multiplexer, or take a lock that a caller of the multiplexer holds. An
/// implementation should only enqueue the event and wake a task. A full queue may drop messages, as
/// links do, but must not drop other events.
pub(in crate::groups) trait BondInbox: Send + Sync + 'static {
    /// Called when a bond with `peer` is established.
    fn bonded(&self, peer: PeerId, version: WireVersion);
    /// Called when the bond with `peer` has ended.
    fn unbonded(&self, peer: PeerId);
    /// Called when a bonded peer becomes reachable or unreachable.
    fn reachable(&self, peer: PeerId, is_reachable: bool);
    /// Called periodically while long messages from a bonded peer are arriving.
    fn receiving(&self, peer: PeerId);
    /// Called with a message from a bonded peer.
    fn message(&self, peer: PeerId, payload: Bytes);
    /// Called when a bond with `peer` is refused, possibly only temporarily.
    fn refused(&self, peer: PeerId, reason: BondRefusal);
}

/// A message from a group to one of its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::groups) struct Outgoing {
    /// The recipient.
    pub(in crate::groups) peer: PeerId,
    /// The encoded message, of at most [`PAYLOAD_LEN_MAX`](bonds::PAYLOAD_LEN_MAX) bytes.
    pub(in crate::groups) payload: Bytes,
    pub(in crate::groups) priority: Priority,
}

/// A handle of the multiplexer for all bonds of a node. Clones share its state.
#[derive(Clone)]
pub(crate) struct BondMultiplexer(Arc<MultiplexerShared>);

struct MultiplexerShared {
    /// The link tasks, which run until they have sent their queued frames and closed.
    tasks: Tasks,
    /// All other tasks, which are cancelled first.
    receiving: Tasks,
    connections: Connections,
    pairing: Pairing,
    state: Mutex<MultiplexerState>,
    /// Notified when the next deadline is earlier than the timer's.
    deadline_changed: Notify,
}

struct MultiplexerState {
    bonds: Bonds,
    inboxes: BTreeMap<GroupId, Arc<dyn BondInbox>>,
    /// The gates of the groups that require tickets.
    gates: BTreeMap<GroupId, Gate>,
    /// The groups for which this node responds as a departed member, in order of departure.
    departed_groups: VecDeque<(GroupId, DepartedMember)>,
    /// The groups in which each peer is bonded.
    bonded: BTreeMap<PeerId, (Option<PeerWatch>, BTreeSet<GroupId>)>,
    /// The suspects that the groups have been notified of.
    suspects: Suspects,
    link_handles: BTreeMap<LinkId, BondLinkHandle>,
    links_opened: u64,
    /// The timer's current deadline.
    wakes_at: Instant,
}

impl BondMultiplexer {
    /// Starts the multiplexer, and accepts incoming links. The configuration must be valid.
    pub(crate) fn start(
        tasks: &Tasks,
        connections: &Connections,
        discovery: &Discovery,
        listener: Listener<BondProtocol>,
        config: bonds::Config,
    ) -> Self {
        let rng = ChaCha8Rng::from_seed(tasks.runtime().seed("bonds"));
        let multiplexer = Self(Arc::new(MultiplexerShared {
            tasks: tasks.child(),
            receiving: tasks.child(),
            connections: connections.clone(),
            pairing: Pairing::default(),
            state: Mutex::new(MultiplexerState {
                bonds: Bonds::new(discovery.local_id(), config, rng),
                inboxes: BTreeMap::new(),
                gates: BTreeMap::new(),
                departed_groups: VecDeque::new(),
                bonded: BTreeMap::new(),
                suspects: Suspects::default(),
                link_handles: BTreeMap::new(),
                links_opened: 0,
                wakes_at: Instant::FAR_FUTURE,
            }),
            deadline_changed: Notify::new(),
        }));
        let receiving = &multiplexer.0.receiving;
        receiving.spawn("accept bond links", multiplexer.clone().accept(listener));
        let catalog = discovery.catalog_watch();
        receiving.spawn("watch members", multiplexer.clone().watch(catalog));
        let suspects = connections.liveness().subscribe();
        receiving.spawn(
            "watch suspects",
            multiplexer.clone().watch_suspects(suspects),
        );
        receiving.spawn("bonds", multiplexer.clone().run_timer());
        multiplexer
    }

    /// Adds `group`, which must not be joined already.
    pub(in crate::groups) fn join(
        &self,
        group: GroupId,
        key: GroupKey,
        access: WriteAccess,
        gate: Option<Gate>,
        is_leaf: bool,
        inbox: Arc<dyn BondInbox>,
    ) {
        let mut turn = self.turn();
        // If this node responds as a departed member of the group, end those bonds first, so that
        // the new inbox is not notified of them.
        if turn
            .state
            .departed_groups
            .iter()
            .any(|(of, _)| *of == group)
        {
            turn.state.departed_groups.retain(|(of, _)| *of != group);
            turn.handle(Input::Left(group));
        }
        turn.state.inboxes.insert(group, inbox);
        let by_ticket = gate.is_some();
        if let Some(gate) = gate {
            let decisions = self
                .clone()
                .watch_tickets(group, gate.id(), gate.decisions());
            let receiving = &self.0.receiving;
            receiving.spawn("watch tickets of members", decisions);
            turn.state.gates.insert(group, gate);
        }
        turn.handle(Input::Leaf { group, is_leaf });
        turn.handle(Input::Joined {
            group,
            key,
            access,
            requires_ticket: by_ticket,
        });
    }

    /// Forwards the gate's decisions to the state machine until the node leaves the group.
    async fn watch_tickets(
        self,
        group: GroupId,
        gate: GateId,
        mut decisions: watch::Receiver<Decisions>,
    ) {
        let mut known = Decisions::new();
        while decisions.changed().await.is_ok() {
            let decided = decisions.borrow().clone();
            let mut turn = self.turn();
            if turn.state.gates.get(&group).map(Gate::id) != Some(gate) {
                return;
            }
            for peer in tickets::changes(&known, &decided) {
                turn.handle(Input::Admitted {
                    group,
                    peer,
                    is_admitted: decided.get(&peer).copied(),
                });
            }
            drop(turn);
            known = decided;
        }
    }

    /// Responds as a departed member of `group` until the node joins it again. The node must have
    /// left the group and deleted its state.
    pub(in crate::groups) fn respond_as_departed(
        &self,
        departed: DepartedMember,
        group: GroupId,
        key: GroupKey,
        access: WriteAccess,
    ) {
        let mut turn = self.turn();
        if turn.state.departed_groups.len() == DEPARTED_GROUPS_MAX
            && let Some((evicted, _)) = turn.state.departed_groups.pop_front()
        {
            turn.handle(Input::Left(evicted));
        }
        turn.state.departed_groups.push_back((group, departed));
        turn.handle(Input::Departed { group, key, access });
    }

    /// Sets the peers to bond with in `group`, in addition to those that the catalog lists as
    /// members.
    pub(in crate::groups) fn seek(&self, group: GroupId, peers: BTreeSet<PeerId>) {
        self.turn().handle(Input::Seek { group, peers });
    }

    /// Sets whether this node is a leaf of `group`. Returns the members with which it is then
    /// bonded or bonding.
    pub(in crate::groups) fn set_leaf(&self, group: GroupId, is_leaf: bool) -> BTreeSet<PeerId> {
        let mut turn = self.turn();
        turn.handle(Input::Leaf { group, is_leaf });
        let bonds = turn.state.bonds.topology(group);
        bonds.map(|bond| bond.peer).collect()
    }

    /// Removes `group`. Its inbox is notified that its bonds have ended, and receives no later
    /// events.
    pub(in crate::groups) fn leave(&self, group: GroupId) {
        let mut turn = self.turn();
        turn.handle(Input::Left(group));
        let inbox = turn.state.inboxes.remove(&group);
        let gate = turn.state.gates.remove(&group);
        drop(turn);
        // Drop these outside the lock, because they may be the last references to the group's
        // state.
        drop((inbox, gate));
    }

    /// Sends and drains the `messages` of `group`. Messages to peers without a bond are dropped.
    pub(in crate::groups) fn send(&self, group: GroupId, messages: &mut Vec<Outgoing>) {
        if messages.is_empty() {
            return;
        }
        let mut turn = self.turn();
        for message in messages.drain(..) {
            let Outgoing {
                peer,
                payload,
                priority,
            } = message;
            turn.handle(Input::Send {
                group,
                peer,
                payload,
                priority,
            });
        }
    }

    /// Closes the link of `peer`, which sent a malformed message in `group`.
    pub(in crate::groups) fn report_malformed(&self, group: GroupId, peer: PeerId) {
        self.turn().handle(Input::Undecodable { group, peer });
    }

    /// Returns the state of each established or desired bond in `group`.
    pub(in crate::groups) fn topology(&self, group: GroupId) -> Vec<BondInfo> {
        self.lock().bonds.topology(group).collect()
    }

    /// Returns the counters since the node started.
    pub(crate) fn stats(&self) -> Stats {
        self.lock().bonds.stats()
    }

    /// Leaves all groups and closes all links. Waits until the links have sent their queued frames
    /// or timed out.
    pub(crate) async fn close(&self) {
        self.0.receiving.cancel();
        self.turn().handle(Input::Close);
        self.0.tasks.ended().await;
    }

    async fn accept(self, listener: Listener<BondProtocol>) {
        let tasks = self.0.receiving.clone();
        let pair = |stream, header, permit| async move {
            // The permit limits the number of unpaired streams, and the time for which they wait.
            let _permit = permit;
            if let Some(link) = self.0.pairing.accept(stream, header).await {
                self.register_link(link, Side::Acceptor);
            }
        };
        listener.serve(tasks, "pair bond streams", pair).await;
    }

    /// Opens a link in the background.
    fn dial(&self, peer: PeerId) {
        let multiplexer = self.clone();
        self.0.receiving.spawn("open bond link", async move {
            let MultiplexerShared {
                tasks,
                connections,
                pairing,
                ..
            } = &*multiplexer.0;
            match pairing.open(tasks, connections, peer).await {
                Some(link) => multiplexer.register_link(link, Side::Dialer),
                None => multiplexer.turn().handle(Input::DialFailed(peer)),
            }
        });
    }

    /// Registers a new link with the state machine, and spawns its tasks.
    fn register_link(&self, link: StreamPair, side: Side) {
        let peer = link.control.peer();
        let incarnation = link.control.guard().incarnation();
        let exporter = link.control.guard().binding().exporter;
        let version = link.control.guard().wire_version();
        let mut turn = self.turn();
        turn.state.links_opened += 1;
        let id = LinkId(turn.state.links_opened);
        let (link_handle, parts) = links::split(link);
        turn.state.link_handles.insert(id, link_handle);
        turn.handle(Input::LinkOpened {
            link: id,
            peer,
            incarnation,
            side,
            exporter,
            version,
        });
        drop(turn);
        parts.start(id, self, &self.0.tasks);
    }

    /// Forwards catalog changes to the state machine.
    async fn watch(self, mut watch: CatalogWatch) {
        let mut known = Catalog::default();
        let mut catalog = watch.current();
        loop {
            for (peer, groups) in peers::changes(&known, &catalog) {
                let leaf_in = peers::leaf_in(&catalog, &peer);
                self.turn().handle(Input::Peer {
                    peer,
                    groups,
                    leaf_in,
                });
            }
            known = catalog;
            catalog = match watch.changed().await {
                Ok(catalog) => catalog,
                // Discovery stops only after the bonds have closed.
                Err(_) => return,
            };
        }
    }

    /// Notifies the groups when the failure detector starts or stops suspecting a bonded peer.
    async fn watch_suspects(self, mut suspects: watch::Receiver<Suspects>) {
        while suspects.changed().await.is_ok() {
            let current = suspects.borrow_and_update().clone();
            let mut state = self.lock();
            let previous = std::mem::replace(&mut state.suspects, current.clone());
            for peer in current.symmetric_difference(&previous) {
                let groups = state.bonded.get(peer).into_iter().flat_map(|it| &it.1);
                for inbox in groups.filter_map(|group| state.inboxes.get(group)) {
                    inbox.reachable(*peer, !current.contains(peer));
                }
            }
        }
    }

    /// Runs the state machine's timer.
    async fn run_timer(self) {
        let mut timer = Timer::new(self.0.tasks.runtime().clone());
        loop {
            let deadline = {
                let mut state = self.lock();
                let due_at = state.bonds.poll_timeout();
                state.wakes_at = due_at.map_or(Instant::FAR_FUTURE, |(at, _)| at);
                due_at
            };
            crate::select! {
                () = self.0.deadline_changed.notified() => (),
                _ = timer.until(deadline) => self.turn().handle_timeout(),
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, MultiplexerState> {
        self.0.state.lock().ignore_poison()
    }

    fn turn(&self) -> Turn<'_> {
        let state = self.lock();
        // Read the clock under the lock, so that the state machine's time is monotonic.
        let now = self.0.tasks.runtime().now();
        Turn {
            multiplexer: self,
            state,
            now,
            accepted: Vec::new(),
            replies: VecDeque::new(),
        }
    }
}

impl links::LinkHandler for BondMultiplexer {
    fn frame(&self, link: LinkId, stream: LinkStream, frame: Bytes) -> bool {
        let mut turn = self.turn();
        turn.handle(Input::Frame {
            link,
            stream,
            frame,
        });
        !turn.state.bonds.is_bulk_blocked(link)
    }

    fn sent(&self, link: LinkId, stream: LinkStream) {
        self.turn().handle(Input::Sent(link, stream));
    }

    fn link_closed(&self, link: LinkId, code: Option<CloseCode>) {
        let mut turn = self.turn();
        turn.handle(Input::LinkClosed { link, code });
        turn.state.link_handles.remove(&link);
    }
}

/// A sequence of state machine steps under the lock, at one instant.
struct Turn<'a> {
    multiplexer: &'a BondMultiplexer,
    state: MutexGuard<'a, MultiplexerState>,
    now: Instant,
    /// The stream of each frame that a transport accepted immediately.
    accepted: Vec<(LinkId, LinkStream)>,
    /// The pending inputs: responses of departed members, and gate decisions that are already
    /// known.
    replies: VecDeque<Input>,
}

impl Turn<'_> {
    fn handle(&mut self, input: Input) {
        self.state.bonds.handle(self.now, input);
        self.drain();
    }

    fn handle_timeout(&mut self) {
        self.state.bonds.handle_timeout(self.now);
        self.drain();
    }

    fn drain(&mut self) {
        loop {
            if let Some(output) = self.state.bonds.poll_output() {
                self.execute(output);
            } else if let Some((link, stream)) = self.accepted.pop() {
                self.state.bonds.handle(self.now, Input::Sent(link, stream));
            } else if let Some(reply) = self.replies.pop_front() {
                self.state.bonds.handle(self.now, reply);
            } else {
                return;
            }
        }
    }

    fn execute(&mut self, output: Output) {
        match output {
            Output::Dial(peer) => self.multiplexer.dial(peer),
            Output::ValidateTickets { group, peer } => {
                // If the gate has not decided yet, `watch_tickets` reports the decision later.
                let gate = self.state.gates.get(&group);
                if let Some(is_admitted) = gate.and_then(|gate| gate.decision(&peer)) {
                    let is_admitted = Some(is_admitted);
                    self.replies.push_back(Input::Admitted {
                        group,
                        peer,
                        is_admitted,
                    });
                }
            }
            Output::Send {
                link,
                stream,
                frame,
            } => {
                if let Some(link_handle) = self.state.link_handles.get(&link) {
                    let accepted = link_handle.send(stream, frame);
                    self.accepted
                        .extend(std::iter::repeat_n((link, stream), accepted));
                }
            }
            Output::Close {
                link,
                code,
                immediate: at_once,
            } => match self.state.link_handles.remove(&link) {
                Some(link_handle) if at_once => link_handle.abort(code),
                Some(link_handle) => link_handle.finish(code),
                None => {}
            },
            Output::Receiving(group, peer) => {
                if let Some(inbox) = self.state.inboxes.get(&group) {
                    inbox.receiving(peer);
                }
            }
            Output::Message {
                group,
                peer,
                payload,
            } => {
                if let Some(inbox) = self.state.inboxes.get(&group) {
                    inbox.message(peer, payload);
                } else {
                    self.answer(group, peer, &payload);
                }
            }
            Output::Event(event) => self.notify_group(&event),
        }
    }

    /// Responds to a member of a group that this node has left.
    fn answer(&mut self, group: GroupId, peer: PeerId, payload: &[u8]) {
        let mut departed_groups = self.state.departed_groups.iter();
        let Some((_, departed)) = departed_groups.find(|(of, _)| *of == group) else {
            return;
        };
        // A departed member ignores longer messages.
        if payload.len() > DEPARTED_MESSAGE_LEN_MAX {
            return;
        }
        let reply = match wire::decode::<Envelope>(payload) {
            Ok(envelope) => departed.handle(&envelope),
            Err(_) => DepartedReply::Unbond,
        };
        let reply = match reply {
            DepartedReply::Send(envelope) => match wire::encode(&*envelope) {
                Ok(payload) => Input::Send {
                    group,
                    peer,
                    payload: payload.into(),
                    priority: Priority::Normal,
                },
                Err(error) => {
                    debug_assert!(false, "internal messages can be encoded: {error}");
                    return;
                }
            },
            DepartedReply::Ignore => return,
            DepartedReply::Unbond => Input::Unbond { group, peer },
        };
        self.replies.push_back(reply);
    }

    fn notify_group(&mut self, event: &Event) {
        match *event {
            Event::Bonded {
                group,
                peer,
                version,
            } => {
                tracing::debug!(group = %group.short(), peer = %peer.short(), "bonded");
                let liveness = self.multiplexer.0.connections.liveness();
                let watch = || (liveness.watch(peer, Traffic::Heartbeats), BTreeSet::new());
                self.state
                    .bonded
                    .entry(peer)
                    .or_insert_with(watch)
                    .1
                    .insert(group);
                if let Some(inbox) = self.state.inboxes.get(&group) {
                    inbox.bonded(peer, version);
                    inbox.reachable(peer, !self.state.suspects.contains(&peer));
                }
            }
            Event::Unbonded {
                group,
                peer,
                reason,
            } => {
                tracing::debug!(group = %group.short(), peer = %peer.short(), %reason, "bond ended");
                if let Some((_, groups)) = self.state.bonded.get_mut(&peer) {
                    groups.remove(&group);
                    if groups.is_empty() {
                        self.state.bonded.remove(&peer);
                    }
                }
                if let Some(inbox) = self.state.inboxes.get(&group) {
                    inbox.unbonded(peer);
                }
            }
            Event::Refused {
                group,
                peer,
                reason,
            } => {
                tracing::debug!(group = %group.short(), peer = %peer.short(), %reason, "bond refused");
                if let Some(inbox) = self.state.inboxes.get(&group) {
                    inbox.refused(peer, reason);
                }
            }
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let due_at = self.state.bonds.poll_timeout();
        if let Some((at, _)) = due_at
            && at < self.state.wakes_at
        {
            self.state.wakes_at = at;
            self.multiplexer.0.deadline_changed.notify_one();
        }
    }
}
