//! Opens the handles of a process.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::time::Duration;

use smalti::collections::{
    CollectionBuilder, CollectionConfig, Map, MapClient, MapReader, MapWriter, Replicated, Version,
};
use smalti::groups::{Gateway, GroupAdmin, Storage, WriteKey};
use smalti::leases::Leases;
use smalti::tickets::{Ticket, TicketClass, TicketPredicate};
use smalti::{Error, GroupKey};
use smalti_sim::{sleep, timeout};
use tokio::task::{AbortHandle, spawn_local};

use super::actions::Argument;
use super::journal::{Declaration, HandleIndex, HandleRecord, HandleRole, Method, Stamp};
use super::map::calls::MapValue;
use super::process::{AppProcess, WorldRun};
use super::world::{Credential, NodeSettings, Protection, Subject};

/// The prefix that hosts declare.
pub(super) const PREFIX: &str = "app/";
/// The name of the map, the leases or the log.
pub(super) const NAME: &str = "app/data";
const STAFF: TicketClass = smalti::unique_id!("staff");

pub(super) enum TypedHandle {
    MapWriter(MapWriter<u8, MapValue>),
    MapReader(MapReader<u8, MapValue>),
    MapClient(MapClient<u8, MapValue>),
    Leases(Leases<u8, u64>),
    LeaseClient(Leases<u8, u64, Gateway>),
    Locks(Leases<u8>),
    LockClient(Leases<u8, (), Gateway>),
}

pub(super) struct AppHandle {
    pub(super) typed: TypedHandle,
    pub(super) usage: Rc<HandleUsage>,
    /// The latest version that this handle has returned.
    pub(super) last_version: Cell<Option<Version>>,
    online_task: OnceCell<AbortHandle>,
}

impl AppHandle {
    pub(super) fn index(&self) -> HandleIndex {
        self.usage.index
    }

    /// Returns the member, unless the handle is a client.
    pub(super) fn member(&self) -> Option<&GroupAdmin> {
        match &self.typed {
            TypedHandle::MapWriter(map) => Some(map),
            TypedHandle::MapReader(map) => Some(map),
            TypedHandle::Leases(leases) => Some(leases),
            TypedHandle::Locks(locks) => Some(locks),
            TypedHandle::MapClient(_)
            | TypedHandle::LeaseClient(_)
            | TypedHandle::LockClient(_) => None,
        }
    }

    const fn can_write(&self) -> bool {
        !matches!(self.typed, TypedHandle::MapReader(_))
    }

    pub(super) fn is_writer(&self) -> bool {
        self.can_write() && self.member().is_some()
    }
}

impl Drop for AppHandle {
    fn drop(&mut self) {
        if let Some(task) = self.online_task.get() {
            task.abort();
        }
    }
}

/// Records the end of a handle once the handle and its leases have been dropped.
pub(super) struct HandleUsage {
    run: Rc<WorldRun>,
    pub(super) index: HandleIndex,
}

impl HandleUsage {
    fn record(&self, field: fn(&mut HandleRecord) -> &mut Stamp) {
        let mut journal = self.run.journal.borrow_mut();
        let now = journal.stamp();
        let stamp = field(&mut journal.handles[self.index.0]);
        *stamp = now.min(*stamp);
    }

    fn record_online(&self) {
        self.record(|handle| &mut handle.online);
    }
}

impl Drop for HandleUsage {
    fn drop(&mut self) {
        self.record(|handle| &mut handle.period.until);
    }
}

/// The kinds of handles that can make a call.
#[derive(Clone, Copy)]
pub(super) enum HandleNeed {
    Any,
    WriterOrClient,
    Member,
    Writer,
}

/// The way in which a handle is opened.
#[derive(Clone, Copy)]
pub(super) struct OpenRequest {
    pub(super) role: HandleRole,
    pub(super) declaration: Declaration,
    /// Either `Open` or `OpenOnline`.
    pub(super) method: Method,
}

impl OpenRequest {
    pub(super) const fn of(role: HandleRole) -> Self {
        Self {
            role,
            declaration: Declaration::Usual,
            method: Method::Open,
        }
    }

    pub(super) const fn online(self) -> Self {
        Self {
            method: Method::OpenOnline,
            ..self
        }
    }

    async fn writer<C: Replicated>(
        self,
        builder: CollectionBuilder<'_, C>,
    ) -> Result<C::Writer, Error> {
        match self.method {
            Method::OpenOnline => builder.online_writer().await,
            _ => builder.writer().await,
        }
    }
}

impl AppProcess {
    /// Does what the book requires of an application at its start.
    pub(super) async fn start(&self) -> Result<(), Error> {
        if self.run.setup.protection != Protection::Tickets {
            return Ok(());
        }
        if !self.lacks(Credential::Ticket) {
            self.add_ticket()?;
        }
        // The guest may have created a generation that requires no tickets.
        let group = self.journal().group;
        if let Some(group) = group.filter(|_| self.has_just_been_admitted()) {
            self.network.groups().forget(group).await?;
        }
        // A group that requires tickets has no passive members.
        if self.run.setup.is_durable && !self.is_guest && self.was_member() {
            if self.run.setup.guest.is_some() {
                // The guest can use this time to send commands to a member that is not running.
                sleep(Duration::from_secs(2)).await;
            }
            self.open(OpenRequest::of(HandleRole::Writer)).await?;
        }
        Ok(())
    }

    /// Returns whether this is the first process of a former guest that had no ticket.
    fn has_just_been_admitted(&self) -> bool {
        let journal = self.journal();
        let previous = journal.processes[..self.index.0]
            .iter()
            .rfind(|it| it.node == self.node);
        self.run.setup.guest == Some(Credential::Ticket)
            && !self.is_guest
            && previous.is_some_and(|it| it.is_guest)
    }

    fn was_member(&self) -> bool {
        let journal = self.journal();
        let handles = journal.handles.iter();
        let mut members = handles.filter(|handle| handle.role != HandleRole::Client);
        let mut hosts = journal
            .processes
            .iter()
            .filter(|it| it.hosts_since < Stamp::NEVER);
        members.any(|handle| journal.process(handle.process).node == self.node)
            || hosts.any(|process| process.node == self.node)
    }

    pub(super) fn lacks(&self, credential: Credential) -> bool {
        self.is_guest && self.run.setup.guest == Some(credential)
    }

    pub(super) fn add_ticket(&self) -> Result<(), Error> {
        let ticket = Ticket::new(STAFF, format!("staff {}", self.index.0).into_bytes());
        self.network.discovery().add_ticket(ticket)
    }

    pub(super) fn config(&self, declaration: Declaration) -> CollectionConfig {
        let setup = &self.run.setup;
        let settings = setup.nodes[self.node];
        let mut consensus = settings.consensus_config();
        if declaration == Declaration::OtherSettings {
            consensus = consensus.with_max_voters(3);
        }
        let storage = if setup.is_durable {
            Storage::Durable
        } else {
            Storage::InMemory
        };
        let mut config = CollectionConfig::default()
            .with_consensus_config(consensus)
            .with_command_timeout(settings.command_timeout());
        // Every other node relies on the default storage, if that is the right one.
        let is_default = setup.is_durable == setup.has_data_dir(self.node);
        if !(is_default && self.node.is_multiple_of(2)) {
            config = config.with_storage(storage);
        }
        if setup.protection == Protection::Open {
            return config;
        }
        let byte = if self.lacks(Credential::GroupKey) {
            9
        } else {
            1
        };
        config = config.with_secret(GroupKey::from_bytes([byte; 32]));
        let write_key = WriteKey::from_bytes([2; 32]);
        config = if self.lacks(Credential::WriteKey) {
            config.with_write_verifier(write_key.verifier())
        } else {
            config.with_write_secret(write_key).persist_write_secret()
        };
        let omits_requirement = self.lacks(Credential::Ticket) && !setup.guest_requires_tickets;
        if setup.protection == Protection::Tickets && !omits_requirement {
            config = config.require_ticket(TicketPredicate::new(STAFF, |ticket, _| {
                ticket.starts_with(b"staff")
            }));
        }
        config
    }

    fn use_handle(&self, request: OpenRequest) -> Rc<HandleUsage> {
        let mut journal = self.journal();
        let from = journal.stamp();
        journal.handles.push(HandleRecord {
            process: self.index,
            role: request.role,
            declaration: request.declaration,
            period: from.until(Stamp::NEVER),
            opened: Stamp::NEVER,
            online: Stamp::NEVER,
        });
        Rc::new(HandleUsage {
            run: self.run.clone(),
            index: HandleIndex(journal.handles.len() - 1),
        })
    }

    /// Opens a handle, and retains it for later steps.
    pub(super) async fn open(&self, request: OpenRequest) -> Result<Rc<AppHandle>, Error> {
        let usage = self.use_handle(request);
        let call = self.begin(request.method, Some(usage.index));
        let typed = call.end(self.open_typed(request).await)?;
        usage.record(|handle| &mut handle.opened);
        let handle = Rc::new(AppHandle {
            typed,
            usage,
            last_version: Cell::new(None),
            online_task: OnceCell::new(),
        });
        match handle.member().filter(|_| request.method == Method::Open) {
            Some(member) => {
                // The guarantee covers only the writes before the member has learned of its leader.
                let is_new = member.status().leader.is_none();
                let online = member.when().online();
                let weak = Rc::downgrade(&handle);
                let task = spawn_local(async move {
                    if let (Ok(()), Some(handle)) = (online.await, weak.upgrade()) {
                        handle.usage.record_online();
                        if is_new {
                            handle.check_caught_up(&mut handle.usage.run.journal.borrow_mut());
                        }
                    }
                });
                handle.online_task.get_or_init(|| task.abort_handle());
            }
            None => {
                handle.usage.record_online();
                handle.check_caught_up(&mut self.journal());
            }
        }
        if let Some(member) = handle.member().filter(|_| !self.is_guest) {
            self.journal().group = Some(member.group_id());
        }
        self.check_neighbours(&handle);
        self.handles.borrow_mut().push_front(handle.clone());
        Ok(handle)
    }

    async fn open_typed(&self, request: OpenRequest) -> Result<TypedHandle, Error> {
        let mut config = self.config(request.declaration);
        if request.role == HandleRole::Joiner {
            config = config.join_only();
        }
        let network = &self.network;
        let ttl = self.run.setup.nodes[self.node].time_to_live();
        Ok(match self.run.setup.subject {
            Subject::Map => {
                let builder = Map::builder(network, NAME).with_config(config);
                match request.role {
                    HandleRole::Client => TypedHandle::MapClient(builder.client().await?),
                    HandleRole::Reader if request.method == Method::OpenOnline => {
                        TypedHandle::MapReader(builder.online_reader().await?)
                    }
                    HandleRole::Reader => TypedHandle::MapReader(builder.reader().await?),
                    HandleRole::Writer | HandleRole::Joiner => {
                        TypedHandle::MapWriter(request.writer(builder).await?)
                    }
                }
            }
            Subject::Leases => {
                let builder = Leases::builder(network, NAME)
                    .with_config(config)
                    .with_time_to_live(ttl);
                match request.role {
                    HandleRole::Client => TypedHandle::LeaseClient(builder.client().await?),
                    _ => TypedHandle::Leases(request.writer(builder).await?),
                }
            }
            Subject::Locks => {
                let builder = Leases::builder(network, NAME)
                    .with_config(config)
                    .with_time_to_live(ttl);
                match request.role {
                    HandleRole::Client => TypedHandle::LockClient(builder.client().await?),
                    _ => TypedHandle::Locks(request.writer(builder).await?),
                }
            }
            Subject::Stream | Subject::Functions | Subject::Log | Subject::Machine => {
                unreachable!("these worlds have other handles")
            }
        })
    }

    /// Opens the map with other types for a moment.
    pub(super) async fn open_mistyped<C: Replicated>(
        &self,
        builder: CollectionBuilder<'_, C>,
        declaration: Declaration,
    ) -> Result<(), Error> {
        let request = OpenRequest {
            declaration,
            ..OpenRequest::of(HandleRole::Writer).online()
        };
        let usage = self.use_handle(request);
        let call = self.begin(request.method, Some(usage.index));
        let builder = builder.with_config(self.config(declaration));
        if let Some(result) = timeout(Duration::from_secs(3), builder.online_writer()).await {
            let _map = call.end(result)?;
            if self
                .handles
                .borrow()
                .iter()
                .any(|other| self.has_shared_member(other, usage.index))
            {
                self.fail("a map is open with two different types");
            }
            sleep(Duration::from_millis(300)).await;
        }
        Ok(())
    }

    /// Checks that the running handles of this process have equal settings.
    fn check_neighbours(&self, new: &AppHandle) {
        let declaration = |handle: &AppHandle| self.journal().handle(handle.index()).declaration;
        let is_running = new
            .member()
            .is_some_and(|member| member.status().stopped.is_none());
        let conflicts = |other: &Rc<AppHandle>| {
            declaration(other) != declaration(new) && self.has_shared_member(other, new.index())
        };
        if is_running && self.handles.borrow().iter().any(conflicts) {
            self.fail("two handles with different settings are open together");
        }
    }

    /// Returns whether the member of `other` has been running since `new` began to open.
    fn has_shared_member(&self, other: &AppHandle, new: HandleIndex) -> bool {
        let journal = self.journal();
        journal.handle(other.index()).opened < journal.handle(new).period.from
            && other
                .member()
                .is_some_and(|member| member.status().stopped.is_none())
    }

    /// Selects a handle that meets `need`, or opens one if there is none.
    pub(super) async fn select(
        &self,
        argument: Argument,
        need: HandleNeed,
    ) -> Result<Rc<AppHandle>, Error> {
        let is_suitable = |handle: &&Rc<AppHandle>| match need {
            HandleNeed::Any => true,
            HandleNeed::WriterOrClient => handle.can_write(),
            HandleNeed::Member => handle.member().is_some(),
            HandleNeed::Writer => handle.is_writer(),
        };
        let selected = self
            .handles
            .borrow()
            .iter()
            .filter(is_suitable)
            .cycle()
            .nth(argument.handle())
            .cloned();
        if let Some(handle) = selected {
            return Ok(handle);
        }
        let role = match (need, self.run.setup.nodes[self.node]) {
            (HandleNeed::Any | HandleNeed::WriterOrClient, NodeSettings::PrefersClient) => {
                HandleRole::Client
            }
            _ => HandleRole::Writer,
        };
        self.open(OpenRequest::of(role)).await
    }

    pub(super) fn forget(&self, handle: &AppHandle) {
        self.handles
            .borrow_mut()
            .retain(|other| other.index() != handle.index());
    }
}
