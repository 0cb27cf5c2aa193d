//! Says for all groups of the node where it stands, over one link to their decider.

use std::collections::BTreeMap;
use std::future::pending;

use smalti_base::id::{GroupId, PeerId};
use smalti_base::time::Duration;
use smalti_consensus::creation::{Chain, Speaker, Step};
use smalti_consensus::{Answer, Statement};
use tokio::sync::{mpsc, oneshot};

use super::{
    Creations, Decision, First, Message, Pointer, Search, Seeks, Sought, TURNS_FOR, Tell, server,
};
use crate::connections::Connections;
use crate::connections::link::{Link, LinkReceiver, LinkSender};
use crate::runtime::BoxFuture;
use crate::task::Tasks;

/// Time between two attempts to reach the decider. It never gives up: the decider may be started last.
const RETRY: Duration = Duration::from_secs(1);

/// How long the way to one node of the chain may take.
const REACH_TIMEOUT: Duration = Duration::from_secs(5);

pub(in crate::groups) enum Event {
    /// `is_held`: nothing is said of the group before [`Released`](Self::Released).
    Joined {
        group: GroupId,
        tell: Tell,
        is_held: bool,
    },
    Released(GroupId),
    Stated(GroupId, Option<Box<Statement>>),
    Left(GroupId),
    /// The decider is this node.
    Answered(GroupId, Box<Answer>),
    TellWhenHeard(oneshot::Sender<()>),
}

pub(super) struct Client {
    tasks: Tasks,
    local: PeerId,
    connections: Connections,
    first: First,
    server: mpsc::UnboundedSender<server::Event>,
    groups: BTreeMap<GroupId, Stated>,
    way: Way,
    waiting: Vec<oneshot::Sender<()>>,
}

/// The statement about one group, and whether the decider was told.
#[derive(Default)]
struct Stated {
    /// `None` once the node has left it.
    tell: Option<Tell>,
    statement: Option<Box<Statement>>,
    /// How often the decider was told on the present link.
    said: u64,
    /// The statement has not been said yet.
    is_due: bool,
    /// The latest statement, while none may be said.
    held: Option<Option<Box<Statement>>>,
}

impl Stated {
    fn state(&mut self, statement: Option<Box<Statement>>) {
        match &mut self.held {
            Some(held) => *held = statement,
            None => {
                self.statement = statement;
                self.is_due = true;
            }
        }
    }
}

/// The way to the decider.
enum Way {
    None,
    Looking(BoxFuture<'static, Found>),
    Resting(BoxFuture<'static, ()>),
    Local,
    Linked(Box<Linked>),
}

struct Linked {
    peer: PeerId,
    sender: LinkSender<Creations>,
    receiver: LinkReceiver<Creations>,
}

enum Found {
    /// This node. `is_anew`: another one has decided before, and is gone.
    Local {
        is_anew: bool,
    },
    Linked(Box<Link<Creations>>),
    /// This one could not be reached.
    Lost(Sought),
}

/// News of the way to the decider.
enum Next {
    Found(Found),
    Rested,
    Heard(GroupId, Box<Answer>),
    Lost(PeerId),
}

impl Client {
    pub(super) const fn new(
        tasks: Tasks,
        local: PeerId,
        connections: Connections,
        first: First,
        server: mpsc::UnboundedSender<server::Event>,
    ) -> Self {
        Self {
            tasks,
            local,
            connections,
            first,
            server,
            groups: BTreeMap::new(),
            way: Way::None,
            waiting: Vec::new(),
        }
    }

    pub(super) async fn run(mut self, mut events: mpsc::UnboundedReceiver<Event>) {
        loop {
            let has_much = self.groups.values().any(|it| it.statement.is_some());
            match self.way {
                Way::None if has_much => self.look(),
                Way::None => {}
                // Nobody needs the link any more.
                _ if !has_much && self.groups.values().all(|it| !it.is_due) => self.forget_way(),
                _ => {}
            }
            crate::select! {
                event = events.recv() => match event {
                    Some(event) => self.take(event),
                    None => return,
                },
                // Another node may decide now, which has heard nothing yet.
                () = self.first.turned() => self.forget_way(),
                next = self.way.next() => self.go_on(next),
            }
            while let Ok(event) = events.try_recv() {
                self.take(event);
            }
            self.say().await;
            self.tell_when_heard();
        }
    }

    fn take(&mut self, event: Event) {
        match event {
            Event::Joined {
                group,
                tell,
                is_held,
            } => {
                // An earlier statement may not have been heard yet.
                let stated = self.groups.entry(group).or_default();
                stated.tell = Some(tell);
                stated.held = is_held.then_some(None);
            }
            Event::Released(group) => {
                if let Some(stated) = self.groups.get_mut(&group)
                    && let Some(statement) = stated.held.take()
                {
                    stated.state(statement);
                }
            }
            Event::Stated(group, statement) => {
                if let Some(stated) = self.groups.get_mut(&group) {
                    stated.state(statement);
                }
            }
            Event::Left(group) => {
                if let Some(stated) = self.groups.get_mut(&group) {
                    stated.tell = None;
                    // Nobody has heard that it was there.
                    stated.held = None;
                }
            }
            Event::Answered(group, answer) => self.hear(self.local, group, *answer),
            Event::TellWhenHeard(heard) => self.waiting.push(heard),
        }
    }

    fn look(&mut self) {
        let (tasks, connections) = (self.tasks.clone(), self.connections.clone());
        let (local, first) = (self.local, self.first.clone());
        self.way = Way::Looking(Box::pin(find(tasks, connections, local, first)));
    }

    fn go_on(&mut self, next: Next) {
        match next {
            Next::Found(Found::Local { is_anew }) => {
                if is_anew {
                    let _ = self.server.send(server::Event::SoughtAnew(self.local));
                }
                self.way = Way::Local;
                self.say_again();
            }
            Next::Found(Found::Linked(link)) => {
                let peer = link.peer();
                let (sender, receiver) = link.split();
                self.way = Way::Linked(Box::new(Linked {
                    peer,
                    sender,
                    receiver,
                }));
                self.say_again();
            }
            Next::Found(Found::Lost(peer)) => {
                self.tell_all_lost(&peer);
                let runtime = self.tasks.runtime();
                let sleep = runtime.sleep_until(runtime.now() + RETRY, "look for decider");
                self.way = Way::Resting(sleep);
            }
            Next::Rested => self.way = Way::None,
            Next::Heard(group, answer) => {
                if let Way::Linked(linked) = &self.way {
                    self.hear(linked.peer, group, *answer);
                }
            }
            Next::Lost(peer) => {
                self.tell_all_lost(&Sought::Peer(peer));
                self.forget_way();
            }
        }
    }

    /// The end of the link takes back all that was said.
    fn forget_way(&mut self) {
        if matches!(self.way, Way::Local) {
            let _ = self.server.send(server::Event::Closed(self.speaker()));
        }
        self.way = Way::None;
    }

    /// This node, as its own decider knows it.
    const fn speaker(&self) -> Speaker {
        Speaker {
            peer: self.local,
            link: 0,
        }
    }

    /// The decider has heard nothing yet on this way.
    fn say_again(&mut self) {
        for stated in self.groups.values_mut() {
            stated.said = 0;
            stated.is_due = stated.statement.is_some();
        }
    }

    fn tell_all_lost(&self, by: &Sought) {
        for tell in self
            .groups
            .values()
            .filter_map(|stated| stated.tell.as_ref())
        {
            tell(Decision {
                by: by.clone(),
                verdict: None,
            });
        }
    }

    fn hear(&mut self, by: PeerId, group: GroupId, answer: Answer) {
        let Some(stated) = self.groups.get_mut(&group) else {
            return;
        };
        // Another answer follows, to what was said since.
        if answer.heard != stated.said || stated.is_due {
            return;
        }
        match &stated.tell {
            Some(tell) => tell(Decision {
                by: Sought::Peer(by),
                verdict: Some(answer.verdict),
            }),
            None => {
                stated.statement = None;
                stated.is_due = true;
            }
        }
    }

    /// Says all that is due, as soon as there is a way.
    async fn say(&mut self) {
        if !matches!(self.way, Way::Local | Way::Linked(..)) {
            return;
        }
        let speaker = self.speaker();
        for (group, stated) in self.groups.iter_mut().filter(|(_, stated)| stated.is_due) {
            stated.is_due = false;
            stated.said = if stated.statement.is_some() {
                stated.said + 1
            } else {
                0
            };
            let statement = stated.statement.clone();
            match &mut self.way {
                Way::Linked(linked) => {
                    // Every statement fits.
                    if let Err(error) = linked.sender.queue(&Message::State(*group, statement)) {
                        tracing::warn!(group = %group.short(), %error, "a decider cannot be told of a group");
                    }
                }
                _ => {
                    let _ = self
                        .server
                        .send(server::Event::Said(speaker, *group, statement));
                }
            }
        }
        if let Way::Linked(linked) = &mut self.way
            && linked.sender.flush().await.is_err()
        {
            let peer = linked.peer;
            self.go_on(Next::Lost(peer));
        }
    }

    fn tell_when_heard(&mut self) {
        self.groups.retain(|_, stated| {
            stated.tell.is_some() || stated.statement.is_some() || stated.is_due
        });
        let is_left = |stated: &Stated| stated.tell.is_none();
        if !self.groups.values().any(is_left) {
            for waiting in self.waiting.drain(..) {
                let _ = waiting.send(());
            }
        }
    }
}

impl Way {
    /// Cancellation safe.
    async fn next(&mut self) -> Next {
        match self {
            Self::None | Self::Local => pending().await,
            Self::Looking(found) => Next::Found(found.await),
            Self::Resting(rest) => {
                rest.await;
                Next::Rested
            }
            Self::Linked(linked) => loop {
                match linked.receiver.recv().await {
                    Ok(Some(Message::Answer(group, answer))) => return Next::Heard(group, answer),
                    Ok(Some(_)) => {}
                    Ok(None) | Err(_) => return Next::Lost(linked.peer),
                }
            },
        }
    }
}

/// Follows the pointers to the decider. A node that looks for others nearby first ends that.
async fn find(tasks: Tasks, connections: Connections, local: PeerId, first: First) -> Found {
    let mut seeks = Seeks::default();
    let mut pointer = match first {
        First::Nearby(mut search) => {
            let ended = search.wait_for(|search| matches!(search, Search::Ended { .. }));
            let ended = ended.await.map(|search| search.clone());
            // Fails only where the node shuts down.
            let Ok(search) = ended else {
                return pending().await;
            };
            if let Search::Ended {
                turned_at: Some(at),
                ..
            } = &search
            {
                seeks.is_anew = tasks.runtime().now().since(*at) < TURNS_FOR;
            }
            search.into()
        }
        first @ First::Bootstrap(_) => Pointer::find(&tasks, &connections, &first).await,
    };
    let mut chain = Chain::new(local);
    let mut last: Option<Link<Creations>> = None;
    loop {
        let pointed_at = match pointer {
            Pointer::Nobody => None,
            Pointer::Peer { peer, by_address } => {
                seeks.by_address |= by_address;
                Some(peer)
            }
            Pointer::Unanswered(at) => return Found::Lost(Sought::At(at)),
            // It will know soon.
            Pointer::Searching => {
                let searches = last.as_ref().map_or(local, Link::peer);
                return Found::Lost(Sought::Peer(searches));
            }
        };
        let id = pointed_at.as_ref().map(|peer| peer.id);
        let (peer, is_decider) = match chain.follow(id) {
            Step::Decider(peer) if peer == local => {
                let is_anew = seeks.is_anew;
                return Found::Local { is_anew };
            }
            Step::Decider(peer) => (peer, true),
            Step::Ask(peer) => (peer, false),
        };
        if is_decider && let Some(link) = last.take_if(|link| link.peer() == peer) {
            return Found::Linked(Box::new(link));
        }
        if let Some(known) = pointed_at.filter(|known| known.id == peer)
            && connections.addresses().addresses(peer).is_empty()
        {
            connections.addresses().learn(&known);
        }
        let reached = reach(&connections, peer, seeks);
        let reached = tasks.timeout(REACH_TIMEOUT, "reach decider", reached);
        let Some(Some((link, points_at))) = reached.await else {
            return Found::Lost(Sought::Peer(peer));
        };
        if is_decider {
            return Found::Linked(Box::new(link));
        }
        last = Some(link);
        pointer = points_at;
    }
}

/// Opens a link to a node that may decide. Gives at whom it points.
async fn reach(
    connections: &Connections,
    peer: PeerId,
    seeks: Seeks,
) -> Option<(Link<Creations>, Pointer)> {
    let mut link = connections.open::<Creations>(peer).await.ok()?;
    // The other end sees a link by its first message.
    let by_address = seeks.by_address;
    link.send(&Message::Seeks { by_address }).await.ok()?;
    if seeks.is_anew {
        link.send(&Message::SeeksAnew).await.ok()?;
    }
    match link.recv().await {
        Ok(Some(Message::PointsAt(first))) => Some((link, first)),
        _ => None,
    }
}
