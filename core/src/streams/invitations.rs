//! Sends and answers the [invitations](smalti_messaging::streams::interest) of new producers.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::{Arc, MutexGuard};

use smalti_base::id::{PeerId, StreamId};
use smalti_base::sync::IgnorePoison;
use smalti_base::wire::PeerAddr;
use smalti_discovery::{Catalog, PeerEntry};
use smalti_messaging::streams::interest::{
    ANSWER_TIMEOUT, ConsumedStreams, ConsumerWait, Invitation, InvitationFailure, KnownNodes,
    WaitInput, WaitOutput, is_consumed,
};
use smalti_messaging::streams::sharing::Request;
use smalti_messaging::streams::{ConsumerNumber, ProducerInstance};
use tokio::sync::mpsc;

use super::handle::{Streams, Subscriptions};
use super::shared::ProducerCore;
use super::subscription::{ConsumerQueue, Event};
use crate::connections::LinkError;
use crate::connections::link::Link;
use crate::runtime::oneshot;
use crate::task::Tasks;
use crate::task::driver::{MachineHost, drive};
use crate::tickets::Gate;

/// The node's consumers for which a new producer waits.
#[derive(Default)]
pub(super) struct ConsumerRegistry {
    consumers: BTreeMap<StreamId, BTreeMap<ConsumerNumber, RegisteredConsumer>>,
    listed: ConsumedStreams,
}

#[derive(Clone)]
pub(super) struct RegisteredConsumer {
    pub(super) events: ConsumerQueue,
    /// The gate that validates the tickets of producers.
    pub(super) gate: Option<Gate>,
}

impl Streams {
    fn consumer_registry(&self) -> MutexGuard<'_, ConsumerRegistry> {
        self.0.consumer_registry.lock().ignore_poison()
    }

    pub(super) fn register_consumer(
        &self,
        stream: StreamId,
        number: ConsumerNumber,
        consumer: RegisteredConsumer,
    ) {
        let mut registry = self.consumer_registry();
        let consumers = registry.consumers.entry(stream).or_default();
        consumers.insert(number, consumer);
        if !registry.listed.contains(&stream) {
            self.list_consumed_streams(&mut registry);
        }
    }

    pub(super) fn unregister_consumer(&self, stream: StreamId, number: ConsumerNumber) {
        let mut registry = self.consumer_registry();
        if let Some(consumers) = registry.consumers.get_mut(&stream) {
            consumers.remove(&number);
            if consumers.is_empty() {
                registry.consumers.remove(&stream);
                if registry.listed.lacks_any(&registry.consumers) {
                    self.list_consumed_streams(&mut registry);
                }
            }
        }
    }

    fn list_consumed_streams(&self, registry: &mut ConsumerRegistry) {
        if let Some(change) = registry.listed.update(&registry.consumers)
            && let Err(error) = self.0.discovery.change(change)
        {
            // The consumers still work, but new producers do not wait for them.
            tracing::debug!(%error, "failed to list the consumed streams");
        }
    }

    /// Answers an invitation from another node by finishing its link.
    pub(super) async fn serve_invitation(&self, link: Link<Subscriptions>, invitation: Invitation) {
        let peer = link.peer();
        let (mut sender, _receiver) = link.split();
        let answering = async {
            self.await_entry(peer, &invitation).await;
            self.await_consumers(peer, &invitation).await;
            sender.finish();
            // The connection must stay open until the answer has arrived.
            let _ = sender.stopped().await;
        };
        let tasks = self.tasks();
        crate::select! {
            () = self.0.shutdown.cancelled() => {},
            _ = tasks.timeout(ANSWER_TIMEOUT, "answer an invitation", answering) => {},
        }
    }

    /// Waits until the catalog has the producer's entry, which the consumers' predicates require.
    async fn await_entry(&self, peer: PeerId, invitation: &Invitation) {
        let discovery = &self.0.discovery;
        let has_entry = |catalog: &Catalog| {
            let entry = catalog.get_signed(&peer);
            entry.is_some_and(|entry| entry.streams().contains_key(&invitation.stream))
        };
        let mut catalog = discovery.catalog_watch();
        let syncing = async {
            // Gossip would delay the producer's first message. It continues if the sync fails.
            let addresses = invitation.address.addresses.iter().copied();
            let _ = discovery.sync_with(PeerAddr::new(peer, addresses)).await;
            std::future::pending::<()>().await;
        };
        crate::select! {
            _ = catalog.wait_for(has_entry) => {},
            () = syncing => {},
        }
    }

    /// Waits until each consumer of this node has subscribed to `peer` or has declined.
    async fn await_consumers(&self, peer: PeerId, invitation: &Invitation) {
        let consumers = {
            let mut registry = self.consumer_registry();
            let consumers = registry.consumers.get(&invitation.stream).cloned();
            if consumers.is_none() && registry.listed.contains(&invitation.stream) {
                self.list_consumed_streams(&mut registry);
            }
            consumers.unwrap_or_default()
        };
        let mut answers = Vec::new();
        for consumer in consumers.into_values() {
            // A consumer would decline a producer whose tickets it has not validated yet.
            if let Some(gate) = &consumer.gate {
                gate.authorize(&peer, invitation.tickets).await;
            }
            let (answer, answered) = oneshot::channel();
            let event = Event::Invited {
                peer,
                instance: invitation.instance,
                answer,
            };
            // Both operations fail only if the consumer has ended.
            let _ = consumer.events.send(event).await;
            answers.push(answered);
        }
        for answered in answers {
            let _ = answered.await;
        }
    }

    /// Waits until the new run `instance` of a producer may send. Returns the nodes that are
    /// reachable, but whose consumers have not subscribed in time.
    pub(super) async fn wait_for_consumers(
        self,
        core: Arc<ProducerCore>,
        instance: ProducerInstance,
    ) -> Vec<PeerId> {
        let tasks = self.tasks().child();
        let (inputs, queue) = mpsc::unbounded_channel();
        let invitation = Invitation {
            stream: core.stream,
            instance,
            address: self.0.discovery.me().address(),
            tickets: self.0.discovery.ticket_version(),
        };
        let mut unanswered = Vec::new();
        let driver = WaitDriver {
            streams: self.clone(),
            tasks: tasks.clone(),
            invitation: Arc::new(invitation),
            inputs: inputs.clone(),
            unanswered: &mut unanswered,
            has_ended: false,
        };
        crate::select! {
            () = drive(&tasks, ConsumerWait::default(), driver, queue) => {},
            () = self.watch_consumers(core.stream, &inputs) => {},
            () = self.watch_subscribers(&core, &inputs) => {},
        }
        unanswered
    }

    /// Reports the nodes that consume `stream`, and the suspected nodes, until the node stops.
    async fn watch_consumers(&self, stream: StreamId, inputs: &mpsc::UnboundedSender<WaitInput>) {
        let connections = &self.0.connections;
        let mut watch = self.0.discovery.catalog_watch();
        let mut suspects = connections.liveness().subscribe();
        loop {
            let now = self.tasks().runtime().now();
            let catalog = watch.current();
            let is_live = |entry: &&PeerEntry| !connections.is_stale(&catalog, now, entry.id());
            let listed = catalog.peers().filter(|entry| is_consumed(entry, &stream));
            let listed = Vec::from_iter(listed.filter(is_live).map(|entry| *entry.id()));
            let any_peer = || catalog.peers().find(is_live).map(|entry| *entry.id());
            let known = KnownNodes {
                any_peer: listed.first().copied().or_else(any_peer),
                // The consumers of this node do not have to be listed.
                consumers: listed
                    .into_iter()
                    .chain([self.0.discovery.local_id()])
                    .collect(),
                sync: catalog.sync_state(),
            };
            // The receiver lives as long as this future.
            let _ = inputs.send(WaitInput::Suspects(suspects.borrow_and_update().clone()));
            let _ = inputs.send(WaitInput::Catalog(known));
            let has_changed = crate::select! {
                changed = watch.changed() => changed.is_ok(),
                changed = suspects.changed() => changed.is_ok(),
            };
            if !has_changed {
                return;
            }
        }
    }

    /// Reports the first subscriber on another node, and that the producer is online.
    async fn watch_subscribers(
        &self,
        core: &ProducerCore,
        inputs: &mpsc::UnboundedSender<WaitInput>,
    ) {
        let local = self.0.discovery.local_id();
        let mut tables = core.table.subscribe();
        loop {
            let table = tables.borrow_and_update().clone();
            let subscriber = table.peers().find(|peer| *peer != local);
            let online = table.is_online().then_some(WaitInput::Online);
            for input in subscriber
                .map(WaitInput::Subscribed)
                .into_iter()
                .chain(online)
            {
                // The receiver lives as long as this future.
                let _ = inputs.send(input);
            }
            if tables.changed().await.is_err() {
                return;
            }
        }
    }

    async fn invite(&self, peer: PeerId, invitation: &Invitation) -> Result<(), LinkError> {
        if peer == self.0.discovery.local_id() {
            self.await_consumers(peer, invitation).await;
            return Ok(());
        }
        let link = self.0.connections.open::<Subscriptions>(peer).await?;
        let (mut sender, mut receiver) = link.split();
        let request = Request::Invite(Box::new(invitation.clone()));
        sender.send(&request).await?;
        receiver.recv().await.map(drop)
    }
}

struct WaitDriver<'a> {
    streams: Streams,
    /// The tasks of the invitations.
    tasks: Tasks,
    invitation: Arc<Invitation>,
    inputs: mpsc::UnboundedSender<WaitInput>,
    unanswered: &'a mut Vec<PeerId>,
    has_ended: bool,
}

impl MachineHost for WaitDriver<'_> {
    type Machine = ConsumerWait;
    type Event = WaitInput;

    fn input(&mut self, input: WaitInput) -> Option<WaitInput> {
        Some(input)
    }

    fn carry_out(&mut self, output: WaitOutput) {
        let streams = self.streams.clone();
        let inputs = self.inputs.clone();
        // Sending an input fails only if the wait has ended.
        match output {
            WaitOutput::Sync(peer) => self.tasks.spawn("sync for a new producer", async move {
                if streams.0.discovery.sync_with(peer).await.is_err() {
                    let _ = inputs.send(WaitInput::SyncFailed);
                }
            }),
            WaitOutput::Invite(peer) => {
                let invitation = self.invitation.clone();
                self.tasks.spawn("invite consumers", async move {
                    let _ = inputs.send(match streams.invite(peer, &invitation).await {
                        Ok(()) => WaitInput::Answered(peer),
                        Err(error) if error.is_routine_close() => WaitInput::Interrupted(peer),
                        Err(_) => WaitInput::Failed(peer),
                    });
                });
            }
            WaitOutput::Skipped(peer, reason) => {
                if reason == InvitationFailure::TimedOut {
                    self.unanswered.push(peer);
                }
                tracing::warn!(
                    stream = %self.invitation.stream.label(),
                    peer = %peer.short(),
                    %reason,
                    "a new producer no longer waits for the consumers of a node"
                );
            }
            WaitOutput::Ended => self.has_ended = true,
        }
    }

    fn end_turn(&mut self, _: &ConsumerWait) -> ControlFlow<()> {
        if self.has_ended {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }
}

impl Drop for WaitDriver<'_> {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}
