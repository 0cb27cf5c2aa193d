//! Servers back up a map that they all write to, and restore the backups into a second map. They
//! also back up and verify the groups of the other workloads.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use smalti_core::admin::{Backup, BackupInfo};
use smalti_core::collections::{Map, Writer};
use smalti_core::{GroupId, Network, select};
use smalti_sim::{
    AppResult, Control, Phase, Replica, Workload, phase, reached, sleep, wait_for_phase,
};

use crate::system::run::{Failure, SystemRun, is_server, opening, serve};
use crate::system::writes::{Confirmation, StrongRead, WriteLedger};
use crate::system::{SECOND, SERVERS};
use crate::values::Payload;

const ORIGINAL: &str = "original";
const COPY: &str = "copy";

type Archive = Map<u64, Payload>;

pub(super) struct BackupWorkload {
    run: SystemRun,
    writes: WriteLedger,
    /// The servers that have restored a backup and have checked the result.
    restorers: RefCell<BTreeSet<String>>,
}

/// Returns a backup of `group`, unless a fault prevents that. A backup that succeeds must be valid.
async fn back_up(network: &Network, group: GroupId) -> Option<(BackupInfo, Vec<u8>)> {
    let mut bytes = Vec::new();
    let info = network.admin().backup(group, &mut bytes).await;
    let info = info.inspect_err(|error| tracing::info!(%error, "failed to take a backup"));
    let info = info.ok()?;
    let verified = async { Backup::open(&bytes[..]).await?.verify().await };
    if let Err(error) = verified.await {
        panic!("the backup of {} is invalid: {error}", info.name());
    }
    Some((info, bytes))
}

impl BackupWorkload {
    pub(super) fn new(run: SystemRun) -> Self {
        Self {
            run,
            writes: WriteLedger::default(),
            restorers: RefCell::default(),
        }
    }

    async fn write(&self, replica: &Replica, original: &Writer<Archive>) -> Failure {
        let run = &self.run;
        while phase() < Phase::Check {
            let id = run.unique();
            let epoch = run.epoch();
            match original.insert(id, Payload(id)).await {
                Ok(write) => {
                    let confirmation =
                        Confirmation::new(run, epoch, Some(write.version.generation));
                    self.writes.confirm(id, confirmation);
                    run.record_progress(ORIGINAL, replica);
                }
                Err(error) => self.writes.fail(id, error),
            }
            run.pause().await;
        }
        std::future::pending().await
    }

    /// Checks that a restored backup has every write that was acknowledged before the backup began.
    /// Returns `None` if an operation has failed, or if another restore has replaced this one.
    async fn restore(
        &self,
        network: &Network,
        original: &Writer<Archive>,
        copy: &Writer<Archive>,
    ) -> Option<()> {
        let read = StrongRead::begin(&self.run);
        let (info, bytes) = back_up(network, original.group_id()).await?;
        let backup = Backup::open(&bytes[..]).await.expect("it was verified");
        let restored = network.admin().restore(copy.group_id(), backup).await;
        let restored = restored.inspect_err(|error| tracing::info!(%error, "failed to restore"));
        let restored = restored.ok()?;
        let view = copy.strong().await.ok()?;
        if view.version() != Some(restored) {
            return None;
        }
        let generation = info.version().generation;
        let ids = view.iter().map(|(id, _)| *id);
        let missing = self.writes.missing(&self.run, &read, Some(generation), ids);
        assert!(missing.is_empty(), "a backup lacks the writes {missing:?}");
        Some(())
    }

    async fn administer(
        &self,
        network: &Network,
        replica: &Replica,
        original: &Writer<Archive>,
        copy: &Writer<Archive>,
    ) -> Failure {
        let run = &self.run;
        loop {
            sleep(run.duration(SECOND, 15 * SECOND)).await;
            // Concurrent restores interrupt each other, so each server finally needs only one.
            let is_done =
                phase() == Phase::Check && self.restorers.borrow().contains(replica.name());
            if !is_done && self.restore(network, original, copy).await.is_some() {
                let host = replica.name().to_owned();
                self.restorers.borrow_mut().insert(host);
            }
            let groups = network.metrics().read().groups;
            if let Some(other) = groups.get(run.roll(groups.len().max(1) as u64) as usize)
                && let Some((info, _)) = back_up(network, other.group).await
                && !info.events().is_empty()
            {
                reached("a backup contained messages");
            }
        }
    }
}

impl Workload for BackupWorkload {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        if !is_server(&replica) {
            return Ok(());
        }
        let open = |name| {
            let config = self.run.setup.collection_config();
            Archive::builder(&network, name)
                .with_config(config)
                .online_writer()
        };
        serve(&replica, async {
            let both = futures_util::future::try_join(open(ORIGINAL), open(COPY));
            let (original, copy) = opening(&replica, both).await?;
            wait_for_phase(Phase::Faults).await;
            select! {
                failure = self.write(&replica, &original) => failure,
                failure = self.administer(&network, &replica, &original, &copy) => failure,
            }
        })
        .await
    }

    async fn faults(&self, _: &Control, _: Duration) -> AppResult {
        self.run.contract().require_progress(ORIGINAL);
        Ok(())
    }

    async fn healed(&self, control: &Control) -> AppResult {
        self.run.every_server_writes(control, ORIGINAL).await
    }

    async fn check(&self, control: &Control) -> AppResult {
        self.restorers.take();
        let waiting = || {
            let mut servers = control.deployment(SERVERS).replicas();
            servers.retain(|host| !self.restorers.borrow().contains(host));
            servers
        };
        let goal = "these servers restore a backup";
        self.run
            .eventually(control, goal, || waiting().is_empty(), waiting)
            .await
    }
}
