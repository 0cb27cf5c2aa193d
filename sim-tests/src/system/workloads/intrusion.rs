//! Introduces tickets for a map in a rolling update, and lets a node without one try to use it.
//!
//! All of the first processes open the map without validators. Their successors require tickets,
//! but only some of them open the map, so the others start passive members from an outdated
//! descriptor. The contract does not cover the map, because those members stop voting.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use smalti_core::collections::{CollectionConfig, Map};
use smalti_core::groups::Generation;
use smalti_core::tickets::{Holder, Ticket, TicketClass, TicketPredicate};
use smalti_core::{Network, unique_id};
use smalti_sim::{AppResult, Control, Replica, Workload, reached, sleep, timeout};

use crate::system::excuses::OUTDATED_PASSIVE_MEMBERS;
use crate::system::run::{Failure, POLL_INTERVAL, SystemRun, is_server, serve};
use crate::system::{SECOND, SERVERS};

/// The value of a key is whether it was written after tickets had been introduced.
type Accounts = Map<u64, bool>;

const ACCOUNTS: &str = "accounts";
const STAFF: TicketClass = unique_id!("staff");

/// A starting node is not ready while it has a handle of an unavailable map, so each handle is
/// dropped after this number of writes.
const WRITES_PER_HANDLE: u32 = 3;

pub(in crate::system) const SECRET_WRITTEN: &str =
    "a write succeeded after tickets had been introduced";
const INTRUDER_TRIED: &str = "a node without a ticket tried to use a map";
pub(in crate::system) const COVERAGE: &[&str] = &[SECRET_WRITTEN, INTRUDER_TRIED];

pub(super) struct IntrusionWorkload {
    run: SystemRun,
    /// Whether the processes that start from now on require tickets.
    is_introduced: Cell<bool>,
    /// Whether the processes have stopped using the map.
    has_ended: Cell<bool>,
    /// The number of running processes that do not require tickets.
    old_processes: Cell<usize>,
    /// The generations that have acknowledged a write since the last of those processes has ended.
    protected: RefCell<BTreeSet<Generation>>,
}

/// Counts a process that does not require tickets, until it is dropped.
struct OldProcess<'a>(&'a Cell<usize>);

impl Drop for OldProcess<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

impl IntrusionWorkload {
    pub(super) fn new(run: SystemRun) -> Self {
        run.dynamic.add_uncovered(ACCOUNTS);
        Self {
            run,
            is_introduced: Cell::new(false),
            has_ended: Cell::new(false),
            old_processes: Cell::new(0),
            protected: RefCell::default(),
        }
    }

    fn is_enforced(&self) -> bool {
        self.is_introduced.get() && self.old_processes.get() == 0
    }

    /// Returns the configuration with all keys, but without validators.
    fn config(&self) -> CollectionConfig {
        let setup = &self.run.setup;
        setup.access.without_tickets().writer(setup.open_config())
    }

    async fn serve_accounts(&self, network: &Network, replica: &Replica) -> Failure {
        let run = &self.run;
        let mut config = self.config();
        network
            .discovery()
            .add_ticket(Ticket::new(STAFF, "staff"))?;
        let old_process = (!self.is_introduced.get()).then(|| {
            self.old_processes.set(self.old_processes.get() + 1);
            OldProcess(&self.old_processes)
        });
        if old_process.is_none() {
            let accepts = |_: &[u8], _: &Holder<'_>| true;
            config = config.require_ticket(TicketPredicate::new(STAFF, accepts));
            // A process that opens the map early would stop the passive members before they matter.
            while !self.is_enforced() {
                sleep(POLL_INTERVAL).await;
            }
            sleep(run.duration(SECOND / 10, 6 * SECOND)).await;
        }
        let servers = run.control().deployment(SERVERS);
        loop {
            run.pause().await;
            if !servers.is_ready(replica.name()) || self.has_ended.get() {
                continue;
            }
            let builder = Accounts::builder(network, ACCOUNTS).with_config(config.clone());
            let Ok(map) = builder.writer().await else {
                continue;
            };
            for _ in 0..WRITES_PER_HANDLE {
                let is_secret = self.is_enforced();
                let written = timeout(2 * SECOND, map.insert(run.unique(), is_secret)).await;
                if let Some(Ok(write)) = written.filter(|_| is_secret) {
                    reached(SECRET_WRITTEN);
                    self.protected.borrow_mut().insert(write.version.generation);
                }
                run.pause().await;
            }
        }
    }

    async fn intrude(&self, network: &Network) -> Failure {
        loop {
            sleep(2 * SECOND).await;
            if !self.is_enforced() || self.has_ended.get() {
                continue;
            }
            let builder = Accounts::builder(network, ACCOUNTS);
            let Ok(map) = builder
                .with_config(self.config().join_only())
                .writer()
                .await
            else {
                continue;
            };
            for _ in 0..WRITES_PER_HANDLE {
                reached(INTRUDER_TRIED);
                // Until a passive member has met an active one, it cannot know of the tickets.
                let protected = self.protected.borrow().clone();
                if let Some(Ok(write)) = timeout(SECOND, map.insert(0, false)).await {
                    let is_protected = protected.contains(&write.version.generation);
                    assert!(!is_protected, "a node without a ticket has written");
                    reached(OUTDATED_PASSIVE_MEMBERS.name);
                }
                let has_secret = map.view().values().any(|is_secret| *is_secret);
                assert!(!has_secret, "a node without a ticket has read a secret");
                sleep(POLL_INTERVAL).await;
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
        self.is_introduced.set(true);
        Ok(())
    }

    async fn healed(&self, control: &Control) -> AppResult {
        control.sleep(10 * SECOND).await;
        self.has_ended.set(true);
        Ok(())
    }
}
