//! Maps that not every process opens: those of tenants, and one that a version adds.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

use smalti_core::collections::{CollectionConfig, Map, Writer};
use smalti_core::{ErrorKind, Network, select};
use smalti_sim::{
    AppResult, Control, NodeIndex, Phase, Replica, Workload, phase, reached, sleep, timeout,
};

use crate::system::attempts::OperationKind;
use crate::system::contract::Dependency;
use crate::system::dynamic::{DELETED, DynamicGroup, Stage, TENANTS, TENANTS_MAX};
use crate::system::run::{Failure, POLL_INTERVAL, SystemRun, opening, serve, server_index};
use crate::system::writes::{Confirmation, StrongRead};
use crate::system::{SECOND, SERVERS};
use crate::values::Payload;

type DynamicMap = Map<u64, Payload>;

/// The time after which a client abandons a request for a tenant.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const IN_USE: &[Stage] = &[Stage::New, Stage::Established];

// The final check requires each server to open, write and read each map.
const OPEN: OperationKind = OperationKind::waiting("opening of a map").occasional();
const WRITE: OperationKind = OperationKind::command("write to a map on demand").occasional();
const READ: OperationKind = OperationKind::query("read of a map on demand").occasional();
const DELETE: OperationKind = OperationKind::waiting("deletion of a tenant").occasional();

pub(super) struct DynamicWorkload {
    run: SystemRun,
    /// The prefix of the maps, which selects the tenants or the versions.
    prefix: &'static str,
    config: CollectionConfig,
    /// The maps to which each server has written in the final phase.
    written: RefCell<BTreeSet<(NodeIndex, String)>>,
    /// The maps that each server has read afterwards.
    verified: RefCell<BTreeSet<(NodeIndex, String)>>,
}

/// Registers a server as a user of a map until it is dropped.
struct MapUser<'a>(&'a DynamicGroup, NodeIndex);

impl<'a> MapUser<'a> {
    /// Returns `None` if the server is already using the map.
    fn new(group: &'a DynamicGroup, host: NodeIndex) -> Option<Self> {
        let is_first = group.users.borrow_mut().insert(host);
        is_first.then(|| Self(group, host))
    }
}

impl Drop for MapUser<'_> {
    fn drop(&mut self) {
        self.0.users.borrow_mut().remove(&self.1);
    }
}

/// One server's process.
struct ServerProcess<'a> {
    network: &'a Network,
    replica: &'a Replica,
    host: NodeIndex,
}

impl DynamicWorkload {
    /// Performs an operation on `group`. Its failure needs an excuse only if the contract has
    /// covered the group throughout.
    async fn perform<T, E: Display>(
        &self,
        server: &ServerProcess<'_>,
        group: &DynamicGroup,
        kind: OperationKind,
        operation: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        if !group.is(Stage::Established) {
            return operation.await;
        }
        let actor = self.run.member(server.replica);
        let is_uncovered = |_: &E| !group.is(Stage::Established);
        actor.request(kind, operation, is_uncovered).await
    }

    pub(super) fn new(run: SystemRun, prefix: &'static str) -> Self {
        let setup = &run.setup;
        let config = match prefix {
            TENANTS => {
                let min_voters = 1 + 2 * u32::from(run.roll(2) == 1 && setup.is_durable());
                let consensus = setup.consensus_config().with_min_voters(min_voters);
                setup.collection_config().with_consensus_config(consensus)
            }
            // A group that requires tickets has no passive members, which a rollback relies on.
            _ => setup.access.without_tickets().writer(setup.open_config()),
        };
        Self {
            config,
            written: RefCell::default(),
            verified: RefCell::default(),
            run,
            prefix,
        }
    }

    async fn open(
        &self,
        server: &ServerProcess<'_>,
        group: &DynamicGroup,
    ) -> Option<Writer<DynamicMap>> {
        let builder = || DynamicMap::builder(server.network, group.name.as_str());
        if self.prefix == TENANTS && self.run.roll(8) == 0 {
            let other = builder().with_config(self.config.clone().with_version(1));
            assert!(
                other.writer().await.is_err(),
                "a host's settings are ignored"
            );
        }
        let open = builder().with_config(self.config.clone()).online_writer();
        match self.perform(server, group, OPEN, open).await {
            Ok(map) => Some(map),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                panic!("a map with equal settings is not shared: {error}")
            }
            Err(error) => {
                tracing::info!(group = group.name, %error, "failed to open a map");
                sleep(POLL_INTERVAL).await;
                None
            }
        }
    }

    /// Writes to the map, or checks that a strong read returns all acknowledged writes.
    async fn operate(
        &self,
        server: &ServerProcess<'_>,
        group: &DynamicGroup,
        map: &Writer<DynamicMap>,
    ) {
        let run = &self.run;
        let epoch = self.run.epoch();
        let is_final = phase() == Phase::Check;
        let key = (server.host, group.name.clone());
        let writes = if is_final {
            !self.written.borrow().contains(&key)
        } else {
            run.roll(4) > 0
        };
        if writes {
            let id = run.unique();
            let write = map.insert(id, Payload(id));
            match self.perform(server, group, WRITE, write).await {
                Ok(write) => {
                    let generation = Some(write.version.generation);
                    group
                        .writes
                        .confirm(id, Confirmation::new(run, epoch, generation));
                    run.record_progress(self.prefix, server.replica);
                    self.written.borrow_mut().extend(is_final.then_some(key));
                }
                Err(error) => group.writes.fail(id, error),
            }
            return;
        }
        let read = StrongRead::begin(run);
        if let Ok(view) = self.perform(server, group, READ, map.strong()).await
            && group.is(Stage::Established)
        {
            let generation = view.version().map(|version| version.generation);
            let ids = view.iter().map(|(id, _)| *id);
            let missing = group.writes.missing(run, &read, generation, ids);
            assert!(
                missing.is_empty(),
                "{} lacks the writes {missing:?}",
                group.name
            );
            if is_final {
                self.verified.borrow_mut().insert(key);
            }
        }
    }

    /// Opens a random tenant in this `stage` for each request.
    async fn serve_tenants(&self, server: &ServerProcess<'_>, stage: Stage) -> Failure {
        let run = &self.run;
        let servers = self.run.control().deployment(SERVERS);
        loop {
            run.pause().await;
            if !servers.is_ready(server.replica.name()) {
                continue;
            }
            if stage == Stage::New && run.dynamic.find(TENANTS, IN_USE).len() < TENANTS_MAX {
                run.dynamic.add(TENANTS, &run.contract());
            }
            let tenants = run.dynamic.find(TENANTS, &[stage]);
            let Some(tenant) = tenants.get(run.roll(tenants.len().max(1) as u64) as usize) else {
                continue;
            };
            // After its first write, only hosting may add replicas to a tenant.
            let has_signed_up = stage == Stage::New && !tenant.writes.is_empty();
            let Some(_user) = MapUser::new(tenant, server.host).filter(|_| !has_signed_up) else {
                continue;
            };
            let may_delete = stage == Stage::Established
                && phase() == Phase::Faults
                && tenants.len() > 1
                && tenant.users.borrow().len() == 1;
            if may_delete && run.roll(30) == 0 {
                self.delete(server, tenant).await;
                continue;
            }
            let request = async {
                if let Some(map) = self.open(server, tenant).await {
                    self.operate(server, tenant, &map).await;
                }
            };
            if phase() == Phase::Check {
                request.await;
            } else {
                // A client that gives up cancels the request at any point.
                let _ = timeout(REQUEST_TIMEOUT, request).await;
            }
        }
    }

    async fn delete(&self, server: &ServerProcess<'_>, tenant: &DynamicGroup) {
        tenant.stage.set(Stage::Deleting);
        let began = self.run.elapsed();
        let actor = self.run.member(server.replica);
        let deleting = async {
            let map = self.open(server, tenant).await?;
            actor.perform(DELETE, map.delete()).await.ok()
        };
        let outcome = timeout(REQUEST_TIMEOUT, deleting).await;
        if outcome.is_none() {
            actor.excuse(Dependency::Group, began, "a deletion has timed out");
        }
        if outcome == Some(Some(())) && tenant.is(Stage::Deleting) {
            reached(DELETED);
            tenant.stage.set(Stage::Deleted);
        } else {
            tenant.abandon();
        }
    }

    /// Opens the map at the start of every other version, and in the final phase of any version.
    async fn serve_version(&self, server: &ServerProcess<'_>) -> Failure {
        let run = &self.run;
        let replica = server.replica;
        let is_canary = run.canary.borrow().as_deref() == Some(replica.name());
        let has_map =
            (replica.revision() + run.setup.seed as u32 / 2).is_multiple_of(2) != is_canary;
        let mut is_starting = true;
        loop {
            let current = run.dynamic.find(self.prefix, IN_USE).pop();
            let group = match (has_map, current) {
                (true, None) => run.dynamic.add(self.prefix, &run.contract()),
                (_, current) => current.filter(|_| has_map || phase() == Phase::Check),
            };
            if let Some(group) = group {
                // An in-memory map is abandoned at each restart, so it must not delay that one.
                let gates = is_starting && run.setup.is_durable();
                select! {
                    () = abandonment(&group) => {},
                    () = self.use_map(server, &group, gates) => {},
                }
                replica.set_ready(true);
            }
            is_starting = false;
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn use_map(&self, server: &ServerProcess<'_>, group: &Rc<DynamicGroup>, gates: bool) {
        let map = if gates {
            opening(server.replica, self.open(server, group)).await
        } else {
            self.open(server, group).await
        };
        let _user = MapUser::new(group, server.host);
        while let Some(map) = map.as_ref().filter(|it| it.status().stopped.is_none()) {
            self.operate(server, group, map).await;
            self.run.pause().await;
        }
    }
}

async fn abandonment(group: &DynamicGroup) {
    while !group.is(Stage::Abandoned) {
        sleep(SECOND).await;
    }
}

impl Workload for DynamicWorkload {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        let Some(host) = server_index(replica.name()) else {
            return Ok(());
        };
        let network = &network;
        let replica = &replica;
        let server = &ServerProcess {
            network,
            replica,
            host,
        };
        serve(replica, async {
            if self.prefix != TENANTS {
                return self.serve_version(server).await;
            }
            network.host::<DynamicMap>(TENANTS, self.config.clone())?;
            select! {
                failure = self.serve_tenants(server, Stage::New) => failure,
                failure = self.serve_tenants(server, Stage::Established) => failure,
            }
        })
        .await
    }

    async fn healed(&self, control: &Control) -> AppResult {
        if self.prefix != TENANTS {
            return Ok(());
        }
        let groups = &self.run.dynamic;
        let is_done = || groups.has_all_tenants();
        let goal = "all servers host all tenants";
        self.run.eventually(control, goal, is_done, || groups).await
    }

    async fn check(&self, control: &Control) -> AppResult {
        let groups = &self.run.dynamic;
        let servers = control.deployment(SERVERS).replicas();
        let is_verified = |group: &Rc<DynamicGroup>| {
            let mut hosts = servers.iter().filter_map(|name| server_index(name));
            hosts.all(|host| self.verified.borrow().contains(&(host, group.name.clone())))
        };
        let is_done = || {
            let deleted = groups.find(self.prefix, &[Stage::Deleted]);
            groups
                .find(self.prefix, &[Stage::Established])
                .iter()
                .all(is_verified)
                && !deleted.iter().any(|group| groups.has_member(&group.name))
        };
        let goal =
            "each server writes and reads the maps that exist, and has left the deleted ones";
        self.run.eventually(control, goal, is_done, || groups).await
    }
}
