//! The environment of the discovery state machines: links, sessions, clocks and monitors.

use std::time::Duration;

use smalti_base::id::{Incarnation, NetworkId};
use smalti_base::time::WallTime;
use smalti_base::unique_id;
use smalti_base::wire::PeerAddr;
use smalti_discovery::testing::Node;
use smalti_discovery::{
    Config, Event, Identity, Input, Message, Output, RequestError, SyncMessage,
};
use smalti_sim::faults::Fault;
use smalti_sim::rng::{Streams, between};
use smalti_sim::{NodeIndex, internal};

use super::gossip::Gossip;
use super::membership::OverlayMembers;
use super::sessions::Sessions;
use super::watch::{PeerViews, TrafficMeter};
use super::{bytes, coverage_points};
use crate::Coverage;
use crate::sans_io::{Context, Environment, EventLoop, LinkEvent};

/// The event loop context of the environment.
pub(super) type OverlayContext = Context<Input, OverlayEvent>;

/// The state machines together with their environment.
pub(super) type Overlay = EventLoop<Node, OverlayEnvironment>;

/// The time after which a probe of an unresponsive peer fails.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// An event that the environment schedules for itself.
pub(super) enum OverlayEvent {
    Gossip(LinkEvent<Message>),
    Session(LinkEvent<SyncMessage>),
}

impl From<LinkEvent<Message>> for OverlayEvent {
    fn from(event: LinkEvent<Message>) -> Self {
        Self::Gossip(event)
    }
}

impl From<LinkEvent<SyncMessage>> for OverlayEvent {
    fn from(event: LinkEvent<SyncMessage>) -> Self {
        Self::Session(event)
    }
}

/// The simulated environment of the overlay.
pub(super) struct OverlayEnvironment {
    config: Config,
    /// The number of bootstrap nodes, which have the lowest indices.
    bootstrap: u32,
    /// A node without bootstrap peers, which only joins when it is instructed to dial.
    unseeded: Option<NodeIndex>,
    pub(super) members: OverlayMembers,
    /// Whether each node has a random announce interval, up to that of `config`.
    has_mixed_intervals: bool,
    pub(super) meter: TrafficMeter,
    pub(super) coverage: Coverage,
    gossip: Gossip,
    sessions: Sessions,
    /// `None` if the network is too large to track every node's view of every peer.
    views: Option<PeerViews>,
}

impl OverlayEnvironment {
    /// Creates an environment for `nodes` nodes, of which the first `bootstrap` are bootstrap
    /// nodes.
    pub(super) fn new(streams: &Streams, nodes: u32, bootstrap: u32, config: Config) -> Self {
        Self {
            config,
            bootstrap,
            unseeded: None,
            has_mixed_intervals: false,
            members: OverlayMembers::new(streams, nodes),
            meter: TrafficMeter::new(nodes),
            coverage: Coverage::default(),
            gossip: Gossip::new(nodes),
            sessions: Sessions::new(nodes),
            views: None,
        }
    }

    /// Enables checking of the peer events that each node emits.
    pub(super) fn with_view_checks(mut self, nodes: u32) -> Self {
        self.views = Some(PeerViews::new(nodes, self.config.purge_after));
        self
    }

    /// Gives each node a random announce interval, between a tenth and all of the configured one.
    pub(super) const fn with_mixed_intervals(mut self) -> Self {
        self.has_mixed_intervals = true;
        self
    }

    /// Starts `node` without bootstrap peers.
    pub(super) const fn with_unseeded(mut self, node: NodeIndex) -> Self {
        self.unseeded = Some(node);
        self
    }

    fn bootstrap_of(&self, node: NodeIndex) -> Vec<PeerAddr> {
        if self.unseeded == Some(node) {
            return Vec::new();
        }
        let others = (0..self.bootstrap)
            .map(NodeIndex)
            .filter(|peer| *peer != node);
        others.map(|peer| self.members.address(peer)).collect()
    }

    fn node(&self, peer: &PeerAddr) -> NodeIndex {
        let node = self.members.node(&peer.id);
        node.expect("state machines only know existing peers")
    }

    /// Simulates an RTT probe from `node` to `peer`.
    fn probe(&self, node: NodeIndex, peer: &PeerAddr, ctx: &mut OverlayContext) {
        let to = self.node(peer);
        let answers = ctx.is_up(to) && !ctx.is_paused(to) && !self.members.has_left(to);
        let reached =
            !ctx.faults().is_partitioned(node, to) && !ctx.faults().is_partitioned(to, node);
        let (delay, sample) = if answers && reached {
            let round_trip = ctx.faults().latency(node, to) + ctx.faults().latency(to, node);
            (round_trip, Some(round_trip))
        } else {
            (PROBE_TIMEOUT, None)
        };
        let peer = peer.id;
        ctx.reply_after(delay, node, Input::Rtt { peer, sample });
    }

    fn left(&mut self, node: NodeIndex, ctx: &mut OverlayContext) {
        self.gossip.leave(node, ctx);
        self.sessions.leave(node, ctx);
        let now = ctx.now();
        let others = self.members.live().map(|(other, ..)| other);
        let is_partitioned = others
            .into_iter()
            .any(|other| ctx.faults().is_partitioned(node, other));
        if is_partitioned {
            self.coverage.reach(coverage_points::LEFT_PARTITIONED);
        }
        let member = self.members.member_mut(node);
        member.has_left = true;
        if let Some(incarnation) = member.live.take() {
            member.left.insert(incarnation, now);
        }
    }

    fn crashed(&mut self, node: NodeIndex) {
        self.gossip.forget(node);
        if self.sessions.forget(node) > 0 {
            self.coverage.reach(coverage_points::CRASHED_IN_SESSION);
        }
        if let Some(views) = &mut self.views {
            views.forget(node);
        }
        self.members.member_mut(node).live = None;
    }

    fn on_event(&mut self, node: NodeIndex, event: &Event, ctx: &OverlayContext) {
        if let Some(views) = &mut self.views {
            views.event(ctx.now(), node, event, &self.members, &mut self.coverage);
        }
    }
}

impl Environment<Node> for OverlayEnvironment {
    type Event = OverlayEvent;

    fn start(&mut self, node: NodeIndex, _: u32, ctx: &mut OverlayContext) -> Node {
        let streams = ctx.streams_of(node);
        let incarnation = Incarnation::from_rng(&mut streams.stream("incarnation"));
        let now = ctx.monotonic(node);
        let wall = ctx.wall(node);
        let bootstrap = self.bootstrap_of(node);
        let member = self.members.member_mut(node);
        if member.started.is_some_and(|started| wall < started) {
            self.coverage.reach(coverage_points::EARLIER_CLOCK);
        }
        if member.has_left {
            self.coverage
                .reach(coverage_points::RESTARTED_AFTER_LEAVING);
        }
        member.started = Some(wall);
        member.has_left = false;
        member.has_raised = false;
        member.is_isolated = true;
        member.live = Some(incarnation);
        let identity = Identity {
            network: NETWORK,
            secret_key: member.key.clone(),
            name: None,
            incarnation,
            addresses: member.address.addresses.clone(),
            wall,
        };
        let mut config = self.config.clone();
        if self.has_mixed_intervals {
            let longest = config.announce_interval;
            let rng = &mut streams.stream("announce interval");
            config.announce_interval = between(rng, longest / 10, longest);
        }
        config.bootstrap = bootstrap.into_iter().map(Into::into).collect();
        Node::new(now, identity, config, streams.stream("discovery"))
    }

    fn output(&mut self, node: NodeIndex, output: Output, ctx: &mut OverlayContext) {
        match output {
            Output::Connect(peer) => self.gossip.connect(node, self.node(&peer), ctx),
            Output::Disconnect(peer) => {
                if let Some(peer) = self.members.node(&peer) {
                    self.gossip.disconnect(node, peer, ctx);
                }
            }
            Output::Send(peer, message) => {
                if let Some(peer) = self.members.node(&peer) {
                    self.meter.gossip(node, &message);
                    self.gossip.send(node, peer, message, ctx);
                }
            }
            Output::SyncOpen { session, peer } => {
                self.sessions.open(node, session, self.node(&peer), ctx);
            }
            Output::SyncSend { session, message } => {
                if let Some(with) = self.sessions.other_end(node, session) {
                    self.meter.session(node, with, &message);
                }
                self.sessions.send(node, session, message, ctx);
            }
            Output::SyncClose { session } => self.sessions.close(node, session, ctx),
            Output::Probe(peer) => self.probe(node, &peer, ctx),
            Output::Event(event) => self.on_event(node, &event, ctx),
            Output::CatalogChanged { .. } => {}
            Output::Done { request, result } => {
                let is_granted = matches!(result, Ok(()) | Err(RequestError::Left));
                assert!(is_granted, "{node} rejected {request:?}: {result:?}");
            }
            Output::Left => self.left(node, ctx),
        }
    }

    fn event(&mut self, event: OverlayEvent, ctx: &mut OverlayContext) {
        let members = &self.members;
        let coverage = &mut self.coverage;
        let (node, input) = match event {
            OverlayEvent::Gossip(event) => {
                let Some((node, input)) = self.gossip.links.handle(event, ctx) else {
                    return;
                };
                (node, self.gossip.input(node, input, members, coverage, ctx))
            }
            OverlayEvent::Session(event) => {
                let Some((node, input)) = self.sessions.links.handle(event, ctx) else {
                    return;
                };
                let input = self.sessions.input(node, input, members, coverage, ctx);
                (node, input)
            }
        };
        let Some(input) = input else {
            return;
        };
        // Do not record the message for a paused node, which processes it only later, after other
        // inputs.
        if let (Some(views), Input::Message { message, .. }) = (&mut self.views, &input)
            && !ctx.is_paused(node)
        {
            views.message(ctx.now(), node, message);
        }
        ctx.deliver(node, input);
    }

    fn fault(&mut self, fault: &Fault, ctx: &mut OverlayContext) {
        self.gossip.links.fault(fault, ctx);
        self.sessions.links.fault(fault, ctx);
        match fault {
            Fault::Crash(node) => self.crashed(*node),
            Fault::Pause(_) => {
                if let Some(views) = &mut self.views {
                    views.has_paused = true;
                }
            }
            Fault::Jump(node, _) if ctx.is_up(*node) => {
                let wall = ctx.wall(*node);
                ctx.deliver(*node, Input::Wall(wall));
            }
            _ => {}
        }
    }

    fn stepped(&mut self, node: NodeIndex, machine: &Node, ctx: &mut OverlayContext) {
        let member = self.members.member_mut(node);
        let is_alone = machine.neighbours().is_empty();
        if is_alone && !member.is_isolated {
            self.coverage.reach(coverage_points::ISOLATED);
        }
        member.is_isolated = is_alone;
        if !member.has_raised && ctx.boot(node) > 0 {
            let own = machine.catalog().local().map(|entry| entry.version().run);
            member.has_raised = own > member.started.map(WallTime::as_micros);
            if member.has_raised {
                self.coverage.reach(coverage_points::VERSION_RAISED);
            }
        }
    }

    fn digest(input: &Input) -> u64 {
        match input {
            Input::Connected(peer) => internal::digest(&(1u8, peer)),
            Input::ConnectFailed(peer) => internal::digest(&(2u8, peer)),
            Input::Disconnected(peer) => internal::digest(&(3u8, peer)),
            Input::Message { from, message } => {
                internal::digest(&(4u8, from, bytes::digest(message)))
            }
            Input::SyncOpened { session, peer } => internal::digest(&(5u8, session, peer)),
            Input::SyncMessage { session, message } => {
                internal::digest(&(6u8, session, bytes::digest(message)))
            }
            Input::SyncClosed { session, .. } => internal::digest(&(7u8, session)),
            Input::Wall(wall) => internal::digest(&(8u8, wall)),
            Input::Rtt { peer, sample } => internal::digest(&(9u8, peer, sample)),
            Input::Request { request, .. } => internal::digest(&(10u8, request)),
            Input::Identified {
                placeholder: stand_in,
                peer,
            } => internal::digest(&(11u8, stand_in, peer)),
            Input::Handshake { peer, rtt } => internal::digest(&(12u8, peer, rtt)),
        }
    }

    fn describe(input: &Input) -> String {
        format!("{input:?}")
    }
}

/// The id of the network that all nodes join.
const NETWORK: NetworkId = unique_id!("overlay scenarios");
