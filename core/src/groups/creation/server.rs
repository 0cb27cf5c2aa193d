//! Runs the decider, for other nodes and for this one.

use std::collections::BTreeMap;
use std::future::pending;

use smalti_base::Machine;
use smalti_base::id::{GroupId, PeerId};
use smalti_consensus::creation::{Decider, Input, Output, Record, Speaker};
use smalti_consensus::{Recovered, Statement, StorageError, WriteId};
use tokio::sync::mpsc;

use super::{Creations, First, Message, Pointer, client};
use crate::connections::link::Link;
use crate::connections::{Connections, Listener};
use crate::store::{GroupStore, Store};
use crate::task::Tasks;

/// Answers that wait for a node. One that lets more gather loses its link, and asks anew.
const QUEUED_ANSWERS_MAX: usize = 4_096;

pub(super) enum Event {
    SoughtByAddress(PeerId),
    SoughtAnew(PeerId),
    Said(Speaker, GroupId, Option<Box<Statement>>),
    Closed(Speaker),
    Loaded(GroupId, Box<Found>),
    Saved(GroupId, u64),
}

/// What the store has under a record's name.
type Found = Result<(GroupStore, Option<Recovered>), StorageError>;

pub(super) struct Parts {
    pub(super) tasks: Tasks,
    pub(super) local: PeerId,
    pub(super) decider: Decider,
    pub(super) store: Option<Store>,
    pub(super) to_client: mpsc::UnboundedSender<client::Event>,
    pub(super) to_self: mpsc::UnboundedSender<Event>,
    pub(super) connections: Connections,
    pub(super) first: First,
}

pub(super) struct Server {
    parts: Parts,
    links: BTreeMap<Speaker, mpsc::Sender<Message>>,
    links_opened: u64,
    stores: BTreeMap<GroupId, GroupStore>,
}

impl Server {
    pub(super) const fn new(parts: Parts) -> Self {
        Self {
            parts,
            links: BTreeMap::new(),
            links_opened: 0,
            stores: BTreeMap::new(),
        }
    }

    pub(super) async fn run(
        mut self,
        mut listener: Listener<Creations>,
        mut events: mpsc::UnboundedReceiver<Event>,
    ) {
        loop {
            let runtime = self.parts.tasks.runtime().clone();
            let due = self.parts.decider.poll_timeout();
            let timer = async {
                match due {
                    Some((at, reason)) => runtime.sleep_until(at, reason).await,
                    None => pending().await,
                }
            };
            crate::select! {
                link = listener.accept() => match link {
                    Some(link) => self.accept(link),
                    None => return,
                },
                event = events.recv() => match event {
                    Some(event) => self.take(event),
                    None => return,
                },
                // Nodes that have come here look for their decider again.
                () = self.parts.first.turned() => self.links.clear(),
                () = timer => self.parts.decider.handle_timeout(runtime.now()),
            }
            while let Some(output) = self.parts.decider.poll_output() {
                self.carry_out(output);
            }
        }
    }

    fn accept(&mut self, link: Link<Creations>) {
        self.links_opened += 1;
        let speaker = Speaker {
            peer: link.peer(),
            link: self.links_opened,
        };
        let (queue, queued) = mpsc::channel(QUEUED_ANSWERS_MAX);
        self.links.insert(speaker, queue);
        let events = self.parts.to_self.clone();
        let (tasks, connections) = (self.parts.tasks.clone(), self.parts.connections.clone());
        let first = self.parts.first.clone();
        self.parts.tasks.spawn("link with asker", async move {
            let pointer = Pointer::find(&tasks, &connections, &first).await;
            serve(link, speaker, pointer, queued, &events).await;
            let _ = events.send(Event::Closed(speaker));
        });
    }

    fn take(&mut self, event: Event) {
        let input = match event {
            Event::SoughtByAddress(peer) => Input::SoughtByAddress(peer),
            Event::SoughtAnew(peer) => Input::SoughtAnew(peer),
            Event::Said(speaker, group, statement) => Input::Said(speaker, group, statement),
            Event::Closed(speaker) => {
                self.links.remove(&speaker);
                Input::Closed(speaker)
            }
            Event::Saved(group, number) => Input::Saved(group, number),
            Event::Loaded(group, found) => match found.and_then(|(store, found)| {
                let record =
                    found.map_or_else(|| Ok(Record::default()), |it| Record::recovered(&it))?;
                Ok((store, record))
            }) {
                Ok((store, record)) => {
                    self.stores.insert(group, store);
                    Input::Loaded(group, record)
                }
                Err(error) => {
                    tracing::error!(group = %group.short(), %error, "what this node has decided of a group cannot be read; nodes that ask for it wait");
                    return;
                }
            },
        };
        let now = self.parts.tasks.runtime().now();
        self.parts.decider.handle(now, input);
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Answer(speaker, group, answer) if speaker.peer == self.parts.local => {
                // Fails only where the node shuts down.
                let _ = self
                    .parts
                    .to_client
                    .send(client::Event::Answered(group, answer));
            }
            Output::Answer(speaker, group, answer) => {
                let answer = Message::Answer(group, answer);
                let queue = self.links.get(&speaker);
                if queue.is_some_and(|queue| queue.try_send(answer).is_err()) {
                    self.links.remove(&speaker);
                }
            }
            Output::Load(group) => self.load(group),
            Output::Save(group, number, record) => {
                if let Some(store) = self.stores.get(&group) {
                    store.write(WriteId(number), Box::new(record.write(number)));
                }
            }
        }
    }

    fn load(&mut self, group: GroupId) {
        // Where it was read before, that is over: a group is open once.
        self.stores.remove(&group);
        // A decider without a disk reads nothing.
        let Some(store) = self.parts.store.clone() else {
            return;
        };
        let events = self.parts.to_self.clone();
        self.parts.tasks.spawn("read decision", async move {
            let saved = events.clone();
            let done = Box::new(move |result: Result<WriteId, StorageError>| {
                // The store says itself what has failed, and nobody is answered.
                if let Ok(number) = result {
                    let _ = saved.send(Event::Saved(group, number.0));
                }
            });
            let found = store.open(Record::stored_as(&group), done).await;
            let _ = events.send(Event::Loaded(group, Box::new(found)));
        });
    }
}

/// Carries messages until either end has had enough.
async fn serve(
    link: Link<Creations>,
    speaker: Speaker,
    pointer: Pointer,
    mut queued: mpsc::Receiver<Message>,
    events: &mpsc::UnboundedSender<Event>,
) {
    let (mut sender, mut receiver) = link.split();
    if sender.send(&Message::PointsAt(pointer)).await.is_err() {
        return;
    }
    loop {
        crate::select! {
            message = receiver.recv() => match message {
                Ok(Some(Message::State(group, statement))) => {
                    let _ = events.send(Event::Said(speaker, group, statement));
                }
                Ok(Some(Message::Seeks { by_address: true })) => {
                    let _ = events.send(Event::SoughtByAddress(speaker.peer));
                }
                Ok(Some(Message::SeeksAnew)) => {
                    let _ = events.send(Event::SoughtAnew(speaker.peer));
                }
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => return,
            },
            message = queued.recv() => match message {
                Some(message) => if sender.send(&message).await.is_err() { return },
                // It did not keep up.
                None => return,
            },
        }
    }
}
