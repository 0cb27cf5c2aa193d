//! Drives a [`MemberSelection`], and owns the streams to the member that it selects.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, Waker, ready};

use serde::de::DeserializeOwned;
use smalti_base::Machine;
use smalti_base::id::PeerId;
use smalti_base::text::Name;
use smalti_base::time::Instant;
use smalti_consensus::clients::{
    ClientMessage, ClientTraffic, FollowEnd, IncompleteResults, MemberSelection, RequestPurpose,
    SelectionInput, SelectionOutput, Service,
};

use super::target::{ClientTarget, MemberLink};
use crate::connections::link::LinkReceiver;
use crate::connections::{LinkError, Suspects};
use crate::discovery::CatalogWatch;
use crate::groups::node::client_links::{queue, receive};
use crate::groups::{GroupCredentials, Groups};
use crate::runtime::BoxFuture;
use crate::task::timer::Timer;
use crate::task::{optional, warn_limited};
use crate::watch;

/// A change that the user of a [`MemberSearch`] must handle before it uses the stream again.
pub(super) enum SearchEvent {
    /// A member has become the gateway.
    Attached(AttachedGateway),
    /// The gateway has failed.
    Left(PeerId, FollowEnd),
    /// A request has failed.
    Failed(PeerId, FollowEnd),
}

/// The properties that a new gateway has reported with its acceptance.
pub(super) struct AttachedGateway {
    pub(super) may_write: bool,
    pub(super) is_durable: bool,
    pub(super) requires_tickets: bool,
}

enum PendingLink {
    Requested(BoxFuture<'static, Result<MemberLink, FollowEnd>>),
    Accepted(Box<MemberLink>),
}

struct GatewayLink {
    link: Box<MemberLink>,
    /// The length of the incomplete replies when the state machine was last told of them.
    buffered: usize,
    /// Whether a write has failed. The gateway may have sent a refusal, so reading continues.
    is_stopped: bool,
    /// The stream of the last reply. The streams take turns, and that of the request is the last.
    current: usize,
}

impl GatewayLink {
    fn incomplete_results(&self) -> IncompleteResults {
        let mut lens = self.link.results.iter().map(LinkReceiver::buffered);
        IncompleteResults {
            short: lens.next().unwrap_or(0),
            long: lens.sum(),
        }
    }

    fn incomplete(&self) -> usize {
        let IncompleteResults { short, long } = self.incomplete_results();
        self.link.receiver.buffered() + short + long
    }

    /// Writes as many queued messages as both streams accept.
    fn flush(&mut self, cx: &mut Context<'_>) {
        let senders = std::iter::once(&mut self.link.sender).chain(&mut self.link.reads);
        for sender in senders.filter(|it| it.unsent() > 0) {
            self.is_stopped =
                self.is_stopped || matches!(pin!(sender.flush()).poll(cx), Poll::Ready(Err(_)));
        }
    }

    /// Polls for a reply on the current stream.
    fn poll_current<T: DeserializeOwned>(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<T, LinkError>> {
        let link = &mut *self.link;
        let Some(results) = link.results.get_mut(self.current) else {
            return pin!(receive(&mut link.receiver)).poll(cx);
        };
        let reply = ready!(pin!(receive(results)).poll(cx));
        match reply {
            // The gateway has ended the link, and the stream of the request has the reason.
            Err(LinkError::Stream(_)) => {
                link.results.clear();
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            reply => Poll::Ready(reply),
        }
    }

    /// Writes the queued messages, and polls for a reply on any stream.
    fn poll_reply<T: DeserializeOwned>(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<T, LinkError>> {
        self.flush(cx);
        let count = self.link.results.len() + 1;
        for _ in 0..count {
            self.current = (self.current + 1) % count;
            if let Poll::Ready(reply) = self.poll_current(cx) {
                return Poll::Ready(reply);
            }
        }
        Poll::Pending
    }
}

/// The driver of a [`MemberSelection`].
pub(super) struct MemberSearch {
    /// The name of the group, for logs.
    name: Name,
    pub(super) target: ClientTarget,
    /// The service that the next requests of a search name.
    pub(super) service: Service,
    selection: MemberSelection,
    pending: BTreeMap<PeerId, PendingLink>,
    gateway: Option<GatewayLink>,
    events: VecDeque<SearchEvent>,
    suspects: watch::Receiver<Suspects>,
    catalog: CatalogWatch,
    timer: Timer,
}

impl MemberSearch {
    pub(super) fn new(
        groups: Groups,
        name: Name,
        credentials: GroupCredentials,
        service: Service,
    ) -> Self {
        let node = groups.table().context().clone();
        let suspects = node.connections.liveness().subscribe();
        let selection = MemberSelection::new(node.local, suspects.borrow().clone());
        Self {
            name,
            target: ClientTarget::new(groups, credentials),
            service,
            selection,
            pending: BTreeMap::new(),
            gateway: None,
            events: VecDeque::new(),
            suspects,
            catalog: node.discovery.catalog_watch(),
            timer: Timer::new(node.tasks.runtime().clone()),
        }
    }

    pub(super) fn now(&self) -> Instant {
        self.target.groups.context().tasks.runtime().now()
    }

    /// Returns the stream to the gateway.
    pub(super) fn gateway(&self) -> Option<&MemberLink> {
        self.gateway.as_ref().map(|gateway| &*gateway.link)
    }

    pub(super) fn take_gateway(&mut self) -> Option<Box<MemberLink>> {
        self.gateway.take().map(|gateway| gateway.link)
    }

    /// Makes the failure detector probe the gateway, as it does for each new one.
    pub(super) fn start_probes(&mut self) {
        if let Some(GatewayLink { link, .. }) = &mut self.gateway
            && link.watch.is_none()
        {
            link.watch = self.target.watch(link.peer);
        }
    }

    pub(super) fn stop_probes(&mut self) {
        if let Some(gateway) = &mut self.gateway {
            gateway.link.watch = None;
        }
    }

    /// See [`MemberSelection::is_draining`].
    pub(super) fn is_draining(&self) -> bool {
        self.selection.is_draining()
    }

    pub(super) fn poll_event(&mut self) -> Option<SearchEvent> {
        self.events.pop_front()
    }

    pub(super) fn handle(&mut self, now: Instant, input: SelectionInput) {
        self.selection.handle(now, input);
        self.run_outputs(now);
    }

    fn run_outputs(&mut self, now: Instant) {
        let mut must_list = false;
        while let Some(output) = self.selection.poll_output() {
            match output {
                SelectionOutput::ListCandidates => must_list = true,
                SelectionOutput::Request(peer, purpose) => self.request(peer, purpose),
                SelectionOutput::Cancel(peer) => drop(self.pending.remove(&peer)),
                SelectionOutput::Use(peer) => self.attach(peer),
                SelectionOutput::Leave(peer, end) => {
                    self.gateway = None;
                    self.events.push_back(SearchEvent::Left(peer, end));
                }
                SelectionOutput::ReportFailure(peer, end) => {
                    self.events.push_back(SearchEvent::Failed(peer, end));
                }
                SelectionOutput::ReportNoMember => warn_limited!(
                    self.target.groups.context().tasks,
                    group = %self.name,
                    cause = %ClientTarget::explain_no_member(&self.target.groups),
                    "found no member of the group"
                ),
            }
        }
        if must_list {
            self.list_candidates(now);
        }
    }

    fn list_candidates(&mut self, now: Instant) {
        self.catalog.mark_seen();
        self.handle(now, SelectionInput::Candidates(self.target.members()));
    }

    fn request(&mut self, peer: PeerId, purpose: RequestPurpose) {
        let service = match purpose {
            RequestPurpose::Search => self.service.clone(),
            RequestPurpose::Move => Service::Gateway {
                allows_stale: false,
            },
        };
        let request = Box::pin(self.target.clone().connect(peer, service));
        self.pending.insert(peer, PendingLink::Requested(request));
    }

    fn attach(&mut self, peer: PeerId) {
        let Some(PendingLink::Accepted(link)) = self.pending.remove(&peer) else {
            unreachable!("only a member that has accepted is used");
        };
        self.events
            .push_back(SearchEvent::Attached(AttachedGateway {
                may_write: link.accepted.may_write,
                is_durable: link.accepted.is_durable,
                requires_tickets: link.accepted.requires_tickets,
            }));
        self.gateway = Some(GatewayLink {
            link,
            buffered: 0,
            is_stopped: false,
            current: 0,
        });
    }

    /// Writes `messages` to the gateway. [`step`](Self::step) writes what does not fit yet.
    pub(super) fn send(&mut self, messages: impl IntoIterator<Item = ClientMessage>) {
        let Some(gateway) = self.gateway.as_mut().filter(|it| !it.is_stopped) else {
            return;
        };
        let link = &mut *gateway.link;
        let queued = messages.into_iter().try_for_each(|message| {
            let sender = match message.traffic() {
                ClientTraffic::Commands => &mut link.sender,
                ClientTraffic::Reads => link.reads.as_mut().expect("a gateway has this stream"),
            };
            queue(sender, &message)
        });
        gateway.is_stopped = queued.is_err();
        gateway.flush(&mut Context::from_waker(Waker::noop()));
    }

    /// Returns the number of received bytes of incomplete messages with results.
    pub(super) fn incomplete_results(&self) -> IncompleteResults {
        let gateway = self.gateway.as_ref();
        gateway.map_or_else(IncompleteResults::default, GatewayLink::incomplete_results)
    }

    /// Waits for one input of the state machine, and returns it if it is a reply of the gateway.
    /// All events must have been polled. Cancel safe.
    pub(super) async fn step<T: DeserializeOwned>(&mut self) -> Option<T> {
        // The search starts with the first step.
        if self.selection.poll_timeout().is_none() {
            self.run_outputs(self.now());
        }
        let timeout = self.selection.poll_timeout();
        let awaits_members = self.selection.awaits_members();
        let reply = self
            .gateway
            .as_mut()
            .map(|it| poll_fn(|cx| it.poll_reply(cx)));
        crate::select! {
            input = poll_fn(|cx| poll_requests(&mut self.pending, cx)) => {
                self.handle(self.now(), input);
            },
            // Replies precede the timeout, because the application may not have read for long.
            reply = optional(reply) => return self.accept_reply(reply),
            () = changed(self.suspects.changed()) => {
                let suspects = self.suspects.borrow_and_update().clone();
                self.handle(self.now(), SelectionInput::Suspects(suspects));
            },
            () = optional(awaits_members.then(|| changed(self.catalog.changed()))) => {
                self.list_candidates(self.now());
            },
            _ = self.timer.until(timeout) => self.handle_timeout(),
        }
        None
    }

    /// Returns a reply that has already arrived on the stream of the last one, unless there are
    /// events.
    pub(super) fn try_receive<T: DeserializeOwned>(&mut self) -> Option<T> {
        let gateway = self.gateway.as_mut().filter(|_| self.events.is_empty())?;
        match gateway.poll_current(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(reply) => self.accept_reply(reply),
            Poll::Pending => None,
        }
    }

    fn accept_reply<T>(&mut self, reply: Result<T, LinkError>) -> Option<T> {
        let now = self.now();
        let gateway = self.gateway.as_mut()?;
        let peer = gateway.link.peer;
        gateway.buffered = gateway.incomplete();
        let reply = reply.ok().filter(|_| self.target.admits(&peer));
        match reply {
            Some(_) => self.handle(now, SelectionInput::Received),
            None => self.handle(now, SelectionInput::Failed(peer, FollowEnd::Lost)),
        }
        reply
    }

    fn handle_timeout(&mut self) {
        let now = self.now();
        // A part of a reply counts, because a large one can outlast any timeout on a slow link.
        if let Some(gateway) = &mut self.gateway {
            let buffered = gateway.incomplete();
            if std::mem::replace(&mut gateway.buffered, buffered) != buffered {
                self.handle(now, SelectionInput::Received);
            }
        }
        self.selection.handle_timeout(now);
        self.run_outputs(now);
    }
}

/// Waits for a change, and never completes once the node has shut down.
async fn changed<T, E>(change: impl Future<Output = Result<T, E>>) {
    if change.await.is_err() {
        std::future::pending::<()>().await;
    }
}

fn poll_requests(
    pending: &mut BTreeMap<PeerId, PendingLink>,
    cx: &mut Context<'_>,
) -> Poll<SelectionInput> {
    for (&peer, link) in pending {
        if let PendingLink::Requested(request) = link
            && let Poll::Ready(answer) = request.as_mut().poll(cx)
        {
            return Poll::Ready(match answer {
                Ok(accepted) => {
                    *link = PendingLink::Accepted(Box::new(accepted));
                    SelectionInput::Accepted(peer)
                }
                // The state machine then cancels the request, so it is not polled again.
                Err(end) => SelectionInput::Failed(peer, end),
            });
        }
    }
    Poll::Pending
}
