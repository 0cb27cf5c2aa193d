//! Servers back up a map that they all write to, and restore the backups into a second map. They
//! also back up and verify the groups of the other workloads.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use smalti_core::admin::{Backup, BackupInfo};
use smalti_core::collections::{Map, Writer};
use smalti_core::{GroupId, Network, select};
use smalti_sim::{
    AppResult, Control, Phase, Replica, Workload, phase, reached, sleep, wait_for_phase,
};

use crate::system::attempts::{Actor, OperationKind};
use crate::system::run::{Failure, SystemRun, is_server, opening, serve};
use crate::system::writes::{Confirmation, StrongRead, WriteLedger};
use crate::system::{SECOND, SERVERS};
use crate::values::Payload;

const ORIGINAL: &str = "original";
const COPY: &str = "copy";

const WRITE: OperationKind = OperationKind::command("write to the archive");
const BACKUP: OperationKind = OperationKind::waiting("backup");
// The final check requires these two to succeed on each server.
const RESTORE: OperationKind = OperationKind::waiting("restore").occasional();
const READ: OperationKind = OperationKind::query("read of a restored map").occasional();

type Archive = Map<u64, Payload>;

pub(super) struct BackupWorkload {
    run: SystemRun,
    writes: WriteLedger,
    /// The servers that have restored a backup and have checked the result.
    restorers: RefCell<BTreeSet<String>>,
    /// The numbers of restores that have begun and that have ended.
    restores_begun: Cell<u64>,
    restores_ended: Cell<u64>,
}

/// Counts a restore, which ends when this value is dropped.
struct Restoring<'a>(&'a BackupWorkload);

impl<'a> Restoring<'a> {
    fn begin(workload: &'a BackupWorkload) -> Self {
        workload.restores_begun.update(|it| it + 1);
        Self(workload)
    }
}

impl Drop for Restoring<'_> {
    fn drop(&mut self) {
        self.0.restores_ended.update(|it| it + 1);
    }
}

/// Returns a backup of `group`, unless it fails. A backup that succeeds must be valid.
async fn back_up(
    actor: Actor<'_>,
    network: &Network,
    group: GroupId,
    may_refuse: impl Fn() -> bool,
) -> Option<(BackupInfo, Vec<u8>)> {
    let mut bytes = Vec::new();
    let backup = network.admin().backup(group, &mut bytes);
    let info = actor.request(BACKUP, backup, |_| may_refuse()).await.ok()?;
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
            restores_begun: Cell::new(0),
            restores_ended: Cell::new(0),
        }
    }

    async fn write(&self, replica: &Replica, original: &Writer<Archive>) -> Failure {
        let run = &self.run;
        while phase() < Phase::Check {
            let id = run.unique();
            let epoch = run.epoch();
            match run
                .member(replica)
                .perform(WRITE, original.insert(id, Payload(id)))
                .await
            {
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
        actor: Actor<'_>,
        network: &Network,
        original: &Writer<Archive>,
        copy: &Writer<Archive>,
    ) -> Option<()> {
        let read = StrongRead::begin(&self.run);
        let (info, bytes) = back_up(actor, network, original.group_id(), || false).await?;
        let backup = Backup::open(&bytes[..]).await.expect("it was verified");
        let ended_before = self.restores_ended.get();
        let restoring = Restoring::begin(self);
        // Concurrent restores interrupt each other.
        let has_rival = |_: &_| self.restores_begun.get() > ended_before + 1;
        let restore = network.admin().restore(copy.group_id(), backup);
        let restored = actor.request(RESTORE, restore, has_rival).await.ok()?;
        drop(restoring);
        let view = actor.perform(READ, copy.strong()).await.ok()?;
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
        let actor = run.member(replica);
        loop {
            sleep(run.duration(SECOND, 15 * SECOND)).await;
            // Each server finally needs only one restore, so that it does not interrupt the others.
            let is_done =
                phase() == Phase::Check && self.restorers.borrow().contains(replica.name());
            if !is_done && self.restore(actor, network, original, copy).await.is_some() {
                let host = replica.name().to_owned();
                self.restorers.borrow_mut().insert(host);
            }
            let groups = network.metrics().read().groups;
            let Some(other) = groups.get(run.roll(groups.len().max(1) as u64) as usize) else {
                continue;
            };
            // Servers delete and leave the groups that they open at run time, and finally the cell.
            let may_refuse = || phase() == Phase::Check || run.dynamic.stage(&other.name).is_some();
            if let Some((info, _)) = back_up(actor, network, other.group, may_refuse).await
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
