//! Tries to change whether a map requires tickets, and lets a node without one try to use it.
//!
//! Each process that starts during the faults first opens the map with the opposite requirement,
//! and then returns to the original one. The contract does not cover the map, because a process
//! does not vote in the meantime if the map requires tickets.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use smalti_core::collections::{CollectionConfig, Map, MapWriter};
use smalti_core::groups::Generation;
use smalti_core::tickets::{Holder, Ticket, TicketClass, TicketPredicate};
use smalti_core::{ErrorKind, Network, unique_id};
use smalti_sim::rng::{Streams, chance};
use smalti_sim::{AppResult, Control, Replica, Workload, reached, sleep, timeout};

use crate::system::run::{Failure, SystemRun, is_server, serve};
use crate::system::{SECOND, SERVERS};

/// The value of a key is whether its writer required tickets.
type Accounts = Map<u64, bool>;

const ACCOUNTS: &str = "accounts";
const STAFF: TicketClass = unique_id!("staff");

/// A starting node is not ready while it has a handle of an unavailable map, so each handle is
/// dropped after this number of writes.
const WRITES_PER_HANDLE: u32 = 3;

pub(in crate::system) const CHANGE_REFUSED: &str =
    "an open with another requirement of tickets was refused";
const ROLLED_BACK: &str = "a write succeeded after a change of the tickets had been refused";
const INTRUDER_TRIED: &str = "a node without a ticket tried to use a map";
pub(in crate::system) const COVERAGE: &[&str] = &[CHANGE_REFUSED, ROLLED_BACK, INTRUDER_TRIED];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TicketUse {
    Required,
    NotRequired,
}

impl TicketUse {
    const fn opposite(self) -> Self {
        match self {
            Self::Required => Self::NotRequired,
            Self::NotRequired => Self::Required,
        }
    }
}

pub(super) struct IntrusionWorkload {
    run: SystemRun,
    /// The requirement with which the map is created.
    original: TicketUse,
    /// Whether the processes that start from now on first try the opposite requirement.
    is_changed: Cell<bool>,
    /// Whether the processes have stopped using the map.
    has_ended: Cell<bool>,
    /// The requirement of the handles whose writes each generation has acknowledged.
    writers: RefCell<BTreeMap<Generation, TicketUse>>,
}

impl IntrusionWorkload {
    pub(super) fn new(run: SystemRun) -> Self {
        run.dynamic.add_uncovered(ACCOUNTS);
        let original = if chance(&mut Streams::new(run.setup.seed).stream(ACCOUNTS), 500_000) {
            TicketUse::Required
        } else {
            TicketUse::NotRequired
        };
        Self {
            run,
            original,
            is_changed: Cell::new(false),
            has_ended: Cell::new(false),
            writers: RefCell::default(),
        }
    }

    /// Returns a configuration with all keys.
    fn config(&self, tickets: TicketUse) -> CollectionConfig {
        let setup = &self.run.setup;
        let config = setup.access.without_tickets().writer(setup.open_config());
        let accepts = |_: &[u8], _: &Holder<'_>| true;
        match tickets {
            TicketUse::Required => config.require_ticket(TicketPredicate::new(STAFF, accepts)),
            TicketUse::NotRequired => config,
        }
    }

    /// Writes and reads, and checks that the map mixes no requirements. Returns whether a write has
    /// succeeded.
    async fn use_map(&self, map: &MapWriter<u64, bool>, tickets: TicketUse) -> bool {
        let value = tickets == TicketUse::Required;
        let mut has_written = false;
        for _ in 0..WRITES_PER_HANDLE {
            let written = timeout(2 * SECOND, map.insert(self.run.unique(), value)).await;
            if let Some(Ok(write)) = written {
                let generation = write.version.generation;
                let earlier = self.writers.borrow_mut().insert(generation, tickets);
                let is_mixed = earlier == Some(tickets.opposite());
                assert!(!is_mixed, "a node with another requirement has written");
                has_written = true;
            }
            let is_mixed = map.view().values().any(|it| *it != value);
            assert!(!is_mixed, "a node with another requirement has read");
            self.run.pause().await;
        }
        has_written
    }

    /// Tries to use the map with the opposite requirement. Returns whether the open was refused.
    async fn try_change(&self, network: &Network) -> bool {
        let tickets = self.original.opposite();
        let builder = Accounts::builder(network, ACCOUNTS);
        let builder = builder.with_config(self.config(tickets).join_only());
        match builder.writer().await {
            // The node does not store the map, so the other members must reject it.
            Ok(map) => {
                self.use_map(&map, tickets).await;
                // A member that cannot leave only prevents this process from using the map.
                drop(timeout(2 * SECOND, map.leave()).await);
                false
            }
            Err(error) => error.kind() == ErrorKind::Incompatible,
        }
    }

    async fn serve_accounts(&self, network: &Network, replica: &Replica) -> Failure {
        network
            .discovery()
            .add_ticket(Ticket::new(STAFF, "staff"))?;
        let servers = self.run.control().deployment(SERVERS);
        let mut is_changed = self.is_changed.get();
        let mut was_refused = false;
        loop {
            self.run.pause().await;
            if !servers.is_ready(replica.name()) || self.has_ended.get() {
                continue;
            }
            if std::mem::take(&mut is_changed) && self.try_change(network).await {
                reached(CHANGE_REFUSED);
                was_refused = true;
            }
            let builder = Accounts::builder(network, ACCOUNTS);
            let builder = builder.with_config(self.config(self.original));
            if let Ok(map) = builder.writer().await
                && self.use_map(&map, self.original).await
                && was_refused
            {
                reached(ROLLED_BACK);
            }
        }
    }

    async fn intrude(&self, network: &Network) -> Failure {
        loop {
            sleep(2 * SECOND).await;
            if self.original == TicketUse::Required && !self.has_ended.get() {
                reached(INTRUDER_TRIED);
                self.try_change(network).await;
            }
        }
    }
}

impl Workload for IntrusionWorkload {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        if is_server(&replica) {
            return serve(&replica, self.serve_accounts(&network, &replica)).await;
        }
        serve(&replica, self.intrude(&network)).await
    }

    async fn faults(&self, _: &Control, _: std::time::Duration) -> AppResult {
        self.is_changed.set(true);
        Ok(())
    }

    async fn healed(&self, control: &Control) -> AppResult {
        control.sleep(10 * SECOND).await;
        self.has_ended.set(true);
        Ok(())
    }
}
