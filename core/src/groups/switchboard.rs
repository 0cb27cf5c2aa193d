//! Runs the machine of all bonds, and tells each group what is its own.
//!
//! The machine is behind one lock that is held for a step at a time: a task that has something for it,
//! be it a frame of a link or what a group says, lets the machine take it and carries out what
//! follows, so that nothing changes tasks on its way but where it enters the node, or where a
//! transport is full. Groups are told under the lock too, which keeps what they hear in the order
//! in which it happened; see [`Inbox`] for what that asks of them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::{GroupId, PeerId};
use smalti_base::liveness::Traffic;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Instant;
use smalti_base::wire::{CloseCode, Side};
use smalti_base::{Machine, wire};
use smalti_consensus::bonds::{
    BondInfo, BondRefusal, Bonds, Event, GROUPS_EXPORTER_LABEL, Input, LinkId, Output, Stats,
};
use smalti_consensus::group::{Former, Reply};
use smalti_consensus::keys::{GroupKey, WriteAccess};
use smalti_consensus::{Envelope, bonds};
use smalti_discovery::Catalog;
use smalti_discovery::tickets::GateId;
use tokio::sync::Notify;

use super::links::{self, Groups, Outlet};
use super::peers;
use crate::connections::link::Link;
use crate::connections::{Connections, Listener, PeerWatch, Suspects};
use crate::discovery::{CatalogWatch, Discovery};
use crate::task::Tasks;
use crate::task::timer::Timer;
use crate::tickets::{Decisions, Gate};
use crate::{tickets, watch};

/// Groups that a node answers for though it has left them, at most.
const FORMERS_MAX: usize = 64;

/// The longest message that is heard for them.
const FORMER_HEARS_MAX: usize = 64 << 10;

/// What a group is told of its bonds.
///
/// In the order in which it happened, from the return of [`Switchboard::join`] to that of
/// [`Switchboard::leave`] at the latest. Called under the switchboard's lock: it must neither wait
/// nor call the switchboard, nor take a lock that anybody holds who calls the switchboard. To put
/// what it is told into a queue and to wake a task is what it is for. A queue that is full may drop
/// messages, as links do, but nothing else.
pub(super) trait Inbox: Send + Sync + 'static {
    /// There is a bond with `peer`, which may write or not.
    fn bonded(&self, peer: PeerId, may_write: bool);
    /// There is none any more.
    fn unbonded(&self, peer: PeerId);
    /// The node of `peer`, which is bonded, is heard, or no longer.
    fn heard(&self, peer: PeerId, is_heard: bool);
    /// `peer`, which is bonded, and may write or not, says something.
    fn message(&self, peer: PeerId, may_write: bool, payload: Bytes);
    /// No bond with `peer` comes about, for now at least.
    fn refused(&self, peer: PeerId, why: BondRefusal);
}

/// What a group says to a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Outgoing {
    /// To whom.
    pub(super) peer: PeerId,
    /// What, of [`PAYLOAD_LEN_MAX`](bonds::PAYLOAD_LEN_MAX) bytes at most.
    pub(super) payload: Bytes,
    /// It may wait a little for others to share a frame with.
    pub(super) can_wait: bool,
}

/// All bonds of a node. A clone is the same.
#[derive(Clone)]
pub(crate) struct Switchboard(Arc<Shared>);

struct Shared {
    /// Links and what they have to send, until they have closed.
    tasks: Tasks,
    /// Everything else, which ends first.
    receiving: Tasks,
    connections: Connections,
    state: Mutex<State>,
    /// Told when something is due earlier than the timer knows.
    earlier: Notify,
}

struct State {
    bonds: Bonds,
    inboxes: BTreeMap<GroupId, Arc<dyn Inbox>>,
    /// Of the groups that ask for tickets.
    gates: BTreeMap<GroupId, Gate>,
    /// The groups that this node answers for though it has left them, the one that it left last at the end.
    formers: VecDeque<(GroupId, Former)>,
    /// The groups in which each peer is bonded.
    bonded: BTreeMap<PeerId, (Option<PeerWatch>, BTreeSet<GroupId>)>,
    /// The suspects that the groups have been notified of.
    suspects: Suspects,
    outlets: BTreeMap<LinkId, Outlet>,
    links_opened: u64,
    /// When the timer wakes.
    wakes_at: Instant,
}

impl Switchboard {
    /// Starts to take links that peers open. The configuration must be valid.
    pub(crate) fn start(
        tasks: &Tasks,
        connections: &Connections,
        discovery: &Discovery,
        listener: Listener<Groups>,
        config: bonds::Config,
    ) -> Self {
        let rng = ChaCha8Rng::from_seed(tasks.runtime().seed("bonds"));
        let switchboard = Self(Arc::new(Shared {
            tasks: tasks.child(),
            receiving: tasks.child(),
            connections: connections.clone(),
            state: Mutex::new(State {
                bonds: Bonds::new(discovery.local_id(), config, rng),
                inboxes: BTreeMap::new(),
                gates: BTreeMap::new(),
                formers: VecDeque::new(),
                bonded: BTreeMap::new(),
                suspects: Suspects::default(),
                outlets: BTreeMap::new(),
                links_opened: 0,
                wakes_at: Instant::FAR_FUTURE,
            }),
            earlier: Notify::new(),
        }));
        let receiving = &switchboard.0.receiving;
        receiving.spawn("accept bond links", switchboard.clone().accept(listener));
        let catalog = discovery.catalog_watch();
        receiving.spawn("watch members", switchboard.clone().watch(catalog));
        let suspects = connections.liveness().subscribe();
        receiving.spawn(
            "watch suspects",
            switchboard.clone().watch_suspects(suspects),
        );
        receiving.spawn("bonds", switchboard.clone().keep_time());
        switchboard
    }

    /// This node is in `group` from now on, which it was not before.
    pub(super) fn join(
        &self,
        group: GroupId,
        key: GroupKey,
        access: WriteAccess,
        gate: Option<Gate>,
        inbox: Arc<dyn Inbox>,
    ) {
        let mut turn = self.turn();
        // The inbox is not told of the end of bonds that it never had.
        if turn.state.formers.iter().any(|(of, _)| *of == group) {
            turn.state.formers.retain(|(of, _)| *of != group);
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
        turn.handle(Input::Joined {
            group,
            key,
            access,
            by_ticket,
        });
    }

    /// Tells the machine whom the group's gate lets in, until the node has left the group.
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

    /// This node has left `group`, keeps nothing of it, and answers for what it was until it joins the
    /// group again.
    pub(super) fn answer_for(
        &self,
        former: Former,
        group: GroupId,
        key: GroupKey,
        access: WriteAccess,
    ) {
        let mut turn = self.turn();
        if turn.state.formers.len() == FORMERS_MAX
            && let Some((forgotten, _)) = turn.state.formers.pop_front()
        {
            turn.handle(Input::Left(forgotten));
        }
        turn.state.formers.push_back((group, former));
        turn.handle(Input::Former { group, key, access });
    }

    /// Asks these peers for a bond in `group`, and no others that the catalog does not name there.
    pub(super) fn seek(&self, group: GroupId, peers: BTreeSet<PeerId>) {
        self.turn().handle(Input::Seek { group, peers });
    }

    /// This node is in `group` no longer. Its inbox is told of the end of its bonds, and of nothing
    /// from then on.
    pub(super) fn leave(&self, group: GroupId) {
        let mut turn = self.turn();
        turn.handle(Input::Left(group));
        let inbox = turn.state.inboxes.remove(&group);
        let gate = turn.state.gates.remove(&group);
        drop(turn);
        // It may be the last of its group, with whatever hangs on that.
        drop((inbox, gate));
    }

    /// Takes all of `messages`, which `group` says. What is said to peers without a bond is lost.
    pub(super) fn send(&self, group: GroupId, messages: &mut Vec<Outgoing>) {
        if messages.is_empty() {
            return;
        }
        let mut turn = self.turn();
        for message in messages.drain(..) {
            let Outgoing {
                peer,
                payload,
                can_wait,
            } = message;
            turn.handle(Input::Send {
                group,
                peer,
                payload,
                can_wait,
            });
        }
    }

    /// What `peer` has said is not of the protocol of `group`: it loses its link.
    pub(super) fn garbled(&self, group: GroupId, peer: PeerId) {
        self.turn().handle(Input::Garbled { group, peer });
    }

    /// `peer`, which may only read, has said in `group` what only writers say: it loses its link.
    pub(super) fn overstepped(&self, group: GroupId, peer: PeerId) {
        self.turn().handle(Input::Overstepped { group, peer });
    }

    /// Where this node stands in `group` with each peer that it has, or wants, a bond with.
    pub(super) fn topology(&self, group: GroupId) -> Vec<BondInfo> {
        self.lock().bonds.topology(group).collect()
    }

    /// What has happened since the start.
    pub(crate) fn stats(&self) -> Stats {
        self.lock().bonds.stats()
    }

    /// Departs from all groups and closes all links; completes when they have sent what was given
    /// to them, or had their time.
    pub(crate) async fn close(&self) {
        self.0.receiving.cancel();
        self.turn().handle(Input::Close);
        self.0.tasks.ended().await;
    }

    async fn accept(self, mut listener: Listener<Groups>) {
        while let Some(link) = listener.accept().await {
            self.take_link(link, Side::Acceptor);
        }
    }

    /// Opens a link in the background.
    fn dial(&self, peer: PeerId) {
        let switchboard = self.clone();
        self.0.receiving.spawn("open bond link", async move {
            let Shared {
                tasks, connections, ..
            } = &*switchboard.0;
            match links::open(tasks, connections, peer).await {
                Some(link) => switchboard.take_link(link, Side::Dialer),
                None => switchboard.turn().handle(Input::DialFailed(peer)),
            }
        });
    }

    /// Takes a link into use.
    fn take_link(&self, link: Link<Groups>, side: Side) {
        let peer = link.peer();
        let lease = link.lease();
        let incarnation = lease.incarnation();
        let connection = lease.connection();
        let exporter = connection.export_keying_material(GROUPS_EXPORTER_LABEL, b"");
        let mut turn = self.turn();
        let exporter = match exporter {
            Ok(exporter) => exporter,
            Err(error) => {
                tracing::debug!(peer = %peer.short(), %error, "a link with a member is lost at once");
                if side == Side::Dialer {
                    turn.handle(Input::DialFailed(peer));
                }
                return;
            }
        };
        turn.state.links_opened += 1;
        let id = LinkId(turn.state.links_opened);
        let (outlet, ends) = links::split(link);
        turn.state.outlets.insert(id, outlet);
        turn.handle(Input::LinkOpened {
            link: id,
            peer,
            incarnation,
            side,
            exporter,
        });
        drop(turn);
        ends.start(id, self, &self.0.tasks);
    }

    /// Tells the machine what changes in the catalog.
    async fn watch(self, mut watch: CatalogWatch) {
        let mut known = Catalog::default();
        let mut catalog = watch.current();
        loop {
            for (peer, groups) in peers::changes(&known, &catalog) {
                self.turn().handle(Input::Peer { peer, groups });
            }
            known = catalog;
            catalog = match watch.changed().await {
                Ok(catalog) => catalog,
                // Discovery ends after the bonds.
                Err(_) => return,
            };
        }
    }

    /// Notifies the groups when the failure detector suspects a bonded peer or hears it again.
    async fn watch_suspects(self, mut suspects: watch::Receiver<Suspects>) {
        while suspects.changed().await.is_ok() {
            let current = suspects.borrow_and_update().clone();
            let mut state = self.lock();
            let previous = std::mem::replace(&mut state.suspects, current.clone());
            for peer in current.symmetric_difference(&previous) {
                let groups = state.bonded.get(peer).into_iter().flat_map(|it| &it.1);
                for inbox in groups.filter_map(|group| state.inboxes.get(group)) {
                    inbox.heard(*peer, !current.contains(peer));
                }
            }
        }
    }

    /// Lets happen what is due.
    async fn keep_time(self) {
        let mut timer = Timer::new(self.0.tasks.runtime().clone());
        loop {
            let deadline = {
                let mut state = self.lock();
                let due_at = state.bonds.poll_timeout();
                state.wakes_at = due_at.map_or(Instant::FAR_FUTURE, |(at, _)| at);
                due_at
            };
            crate::select! {
                () = self.0.earlier.notified() => (),
                _ = timer.until(deadline) => self.turn().handle_timeout(),
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().ignore_poison()
    }

    fn turn(&self) -> Turn<'_> {
        let state = self.lock();
        // Under the lock, so that the machine's time never goes back.
        let now = self.0.tasks.runtime().now();
        Turn {
            switchboard: self,
            state,
            now,
            taken: Vec::new(),
            replies: VecDeque::new(),
        }
    }
}

impl links::User for Switchboard {
    fn frame(&self, link: LinkId, frame: Bytes) {
        self.turn().handle(Input::Frame { link, frame });
    }

    fn sent(&self, link: LinkId) {
        self.turn().handle(Input::Sent(link));
    }

    fn link_closed(&self, link: LinkId, code: Option<CloseCode>) {
        let mut turn = self.turn();
        turn.handle(Input::LinkClosed { link, code });
        turn.state.outlets.remove(&link);
    }
}

/// Steps of the machine at one moment.
struct Turn<'a> {
    switchboard: &'a Switchboard,
    state: MutexGuard<'a, State>,
    now: Instant,
    /// The links whose transports have taken a frame at once, one for each.
    taken: Vec<LinkId>,
    /// Answers to members of groups that this node has left, and what gates have decided already.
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
                self.carry_out(output);
            } else if let Some(link) = self.taken.pop() {
                self.state.bonds.handle(self.now, Input::Sent(link));
            } else if let Some(reply) = self.replies.pop_front() {
                self.state.bonds.handle(self.now, reply);
            } else {
                return;
            }
        }
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Dial(peer) => self.switchboard.dial(peer),
            Output::Judge { group, peer } => {
                // Where it is undecided, the gate tells later.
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
            Output::Send { link, frame } => {
                if let Some(outlet) = self.state.outlets.get(&link) {
                    let taken = outlet.send(frame);
                    self.taken.extend(std::iter::repeat_n(link, taken));
                }
            }
            Output::Close {
                link,
                code,
                at_once,
            } => match self.state.outlets.remove(&link) {
                Some(outlet) if at_once => outlet.abort(code),
                Some(outlet) => outlet.finish(code),
                None => {}
            },
            Output::Message {
                group,
                peer,
                may_write,
                payload,
            } => {
                if let Some(inbox) = self.state.inboxes.get(&group) {
                    inbox.message(peer, may_write, payload);
                } else {
                    self.answer(group, peer, &payload);
                }
            }
            Output::Event(event) => self.tell(&event),
        }
    }

    /// Answers a member of a group that this node has left.
    fn answer(&mut self, group: GroupId, peer: PeerId, payload: &[u8]) {
        let mut formers = self.state.formers.iter();
        let Some((_, former)) = formers.find(|(of, _)| *of == group) else {
            return;
        };
        // A former member answers no message that is longer.
        if payload.len() > FORMER_HEARS_MAX {
            return;
        }
        let reply = match wire::decode::<Envelope>(payload) {
            Ok(envelope) => former.hear(&envelope),
            Err(_) => Reply::Part,
        };
        let reply = match reply {
            Reply::Say(envelope) => match wire::encode(&*envelope) {
                Ok(payload) => Input::Send {
                    group,
                    peer,
                    payload: payload.into(),
                    can_wait: false,
                },
                Err(error) => {
                    debug_assert!(false, "our own messages can be encoded: {error}");
                    return;
                }
            },
            Reply::Nothing => return,
            Reply::Part => Input::Part { group, peer },
        };
        self.replies.push_back(reply);
    }

    fn tell(&mut self, event: &Event) {
        match *event {
            Event::Bonded {
                group,
                peer,
                may_write,
            } => {
                tracing::debug!(group = %group.short(), peer = %peer.short(), may_write, "bonded");
                let liveness = self.switchboard.0.connections.liveness();
                let watch = || (liveness.watch(peer, Traffic::Heartbeats), BTreeSet::new());
                self.state
                    .bonded
                    .entry(peer)
                    .or_insert_with(watch)
                    .1
                    .insert(group);
                if let Some(inbox) = self.state.inboxes.get(&group) {
                    inbox.bonded(peer, may_write);
                    inbox.heard(peer, !self.state.suspects.contains(&peer));
                }
            }
            Event::Unbonded { group, peer, why } => {
                tracing::debug!(group = %group.short(), peer = %peer.short(), %why, "no longer bonded");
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
            Event::Refused { group, peer, why } => {
                tracing::debug!(group = %group.short(), peer = %peer.short(), %why, "no bond");
                if let Some(inbox) = self.state.inboxes.get(&group) {
                    inbox.refused(peer, why);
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
            self.switchboard.0.earlier.notify_one();
        }
    }
}
