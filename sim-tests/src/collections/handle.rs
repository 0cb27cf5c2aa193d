//! The client of one collection on one host, for one boot of that host.

use std::cell::RefCell;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use smalti_core::collections::{CollectionView, Executed, Reader, WriteError, Writer};
use smalti_core::groups::{GroupEvent, Index, QueryError, Version};
use smalti_core::{Network, watch};
use smalti_sim::history::ClientId;
use smalti_sim::rng::{below, between, chance};
use smalti_sim::{operation_enabled, sleep, timeout};

use super::follower::Follower;
use super::items::{ItemHistory, RemovalEnd, WriteOutcome};
use super::kinds::Kind;
use super::record::{Acknowledged, CollectionHistory, check_fresh};
use super::slots::{Slot, SlotOp, SlotResult};
use super::world::{
    DISCARDED, LAGGED, LAGGED_LIVE, RECOVERED, RunContext, SNAPSHOT, WorkloadPhase, includes,
};

/// The delay before a failed operation is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);

pub(super) struct CollectionClient<C: Kind> {
    world: RunContext,
    record: Rc<RefCell<CollectionHistory<C>>>,
    host: usize,
    client: ClientId,
    reader: Reader<C>,
    /// `None` if this host only reads.
    writer: Option<Writer<C>>,
    /// Contents that were read earlier, from which a change feed can be resumed.
    checkpoint: RefCell<Option<(Version, C::Plain)>>,
    /// The number of times that this host's generation of the collection has been discarded.
    discarded_count: watch::Sender<u64>,
}

impl<C: Kind> CollectionClient<C> {
    pub(super) async fn open(
        world: RunContext,
        record: Rc<RefCell<CollectionHistory<C>>>,
        host: usize,
        client: ClientId,
        network: &Network,
    ) -> Result<Self, String> {
        let writes = host < world.setting().writers;
        let config = world.setting().collection_config(writes);
        let (reader, writer) = if writes {
            let writer = C::open_writer(network, config).await;
            let writer = writer.map_err(|error| error.to_string())?;
            (writer.reader(), Some(writer))
        } else {
            let reader = C::open_reader(network, config).await;
            (reader.map_err(|error| error.to_string())?, None)
        };
        {
            let mut record = record.borrow_mut();
            record.settled.remove(&host);
            record.final_states.remove(&host);
        }
        Ok(Self {
            world,
            record,
            host,
            client,
            reader,
            writer,
            checkpoint: RefCell::default(),
            discarded_count: watch::Sender::new(0),
        })
    }

    /// Runs the workload, follows the changes and processes events until a check fails.
    pub(super) async fn run(&self) -> Result<(), String> {
        let name = format!("{} of {}", C::NAME, self.client);
        let streams = self.world.streams();
        let (mut working, mut following) = (
            streams.stream(&name),
            streams.stream(&format!("{name}, followed")),
        );
        let (watch_events, work, follow) = (
            self.watch_events(),
            self.work(&mut working),
            self.follow(&mut following),
        );
        let ended = tokio::select! {
            biased;
            ended = self.watch_online() => ended,
            ended = watch_events => ended,
            never = self.resolve_conflicts(streams.stream(&format!("{name}, operator"))) => Ok(never),
            ended = work => ended,
            ended = follow => ended,
        };
        let error = ended
            .map(|never| match never {})
            .unwrap_or_else(|error| error);
        Err(format!("{} of host {}: {error}", C::NAME, self.host))
    }

    /// Simulates an operator who resolves a conflict in favour of either generation.
    async fn resolve_conflicts(&self, mut rng: ChaCha8Rng) -> Infallible {
        loop {
            sleep(Duration::from_secs(2)).await;
            let status = self.reader.status();
            if let (Some(writer), Some(conflict)) = (&self.writer, status.conflict)
                && status.is_leader()
            {
                let keeps_sealed = chance(&mut rng, 500_000);
                let keep = if keeps_sealed {
                    conflict.sealed
                } else {
                    conflict.active
                };
                // A refusal means that the conflict has just ended.
                let _ = writer.resolve(keep);
            }
        }
    }

    // ---- Workload ----

    async fn work(&self, rng: &mut ChaCha8Rng) -> Result<Infallible, String> {
        let mut phase = self.world.phase();
        if chance(rng, 500_000) {
            self.come_online().await?;
        }
        let pace = self.world.setting().pace;
        while *phase.borrow_and_update() == WorkloadPhase::Work {
            let pause = between(rng, Duration::ZERO, pace * 2);
            // The loop condition detects a phase change.
            let _ = timeout(pause, phase.changed()).await;
            // Each operation has a separate generator, so that skipping one does not affect the
            // others.
            let rng = &mut ChaCha8Rng::seed_from_u64(rng.next_u64());
            if !operation_enabled(format_args!("{} uses its {}", self.client, C::NAME)) {
                continue;
            }
            match &self.writer {
                // The outcome is recorded in the history.
                Some(writer) if chance(rng, 700_000) => drop(C::write(self, writer, rng).await),
                // The read fails if no majority is reachable.
                _ => drop(self.read().await?),
            }
        }
        let mut discarded_count = self.discarded_count.subscribe();
        loop {
            discarded_count.borrow_and_update();
            let version = self.settle(rng).await?;
            self.record.borrow_mut().settled.insert(self.host, version);
            let ended = tokio::select! {
                biased;
                changed = discarded_count.changed() => changed.map_err(|error| error.to_string()),
                error = self.report_contents() => Err(error),
            };
            // Operations that completed in a discarded generation do not count.
            ended?;
            self.record.borrow_mut().settled.remove(&self.host);
        }
    }

    /// Waits until the collection is online, and checks that it has all previously acknowledged
    /// writes.
    async fn come_online(&self) -> Result<(), String> {
        let before = self.record.borrow().acknowledged_before.clone();
        let online = match &self.writer {
            Some(writer) => writer.online().await,
            None => self.reader.online().await,
        };
        online.map_err(|error| error.to_string())?;
        self.check_has_all(&before)
    }

    /// Checks the host each time it comes online. The host must have all writes that were
    /// acknowledged before it learned of its leader.
    async fn watch_online(&self) -> Result<Infallible, String> {
        let when = self.reader.when();
        loop {
            let has_leader = self.reader.status().leader.is_some();
            let before = self.record.borrow().acknowledged_before.clone();
            if when.online().await.is_err() {
                return std::future::pending().await;
            }
            // Skip the check if the host already knew a leader. The host may have queried that
            // leader before the writes in `before` were acknowledged, and could then lack some of
            // them.
            if !has_leader {
                self.check_has_all(&before)?;
            }
            when.offline().await.map_err(|reason| reason.to_string())?;
        }
    }

    /// Checks that local reads on this online host see all the acknowledged writes in `before`.
    fn check_has_all(&self, before: &Acknowledged) -> Result<(), String> {
        let Some(generation) = self.reader.status().generation else {
            return Err("the collection is online but has no generation".to_owned());
        };
        // A view has no version if nothing has been written.
        let nothing = Version {
            generation,
            index: Index::ZERO,
        };
        check_fresh(self.reader.version().unwrap_or(nothing), before)
    }

    /// Reads all slots using a strong view.
    async fn read(&self) -> Result<Option<Version>, String> {
        let acts: Vec<_> = C::slots()
            .iter()
            .map(|slot| (*slot, SlotOp::Read))
            .collect();
        let indices = self.begin(&acts);
        let before = self.record.borrow().acknowledged_before.clone();
        let result = self.reader.strong().await;
        let mut record = self.record.borrow_mut();
        let view = match result {
            Ok(view) => view,
            Err(QueryError::Undecodable(value)) => return Err(value.to_string()),
            Err(QueryError::Stopped(reason)) => return Err(reason.to_string()),
            Err(_) => {
                // A failed read has observed nothing.
                indices
                    .into_iter()
                    .for_each(|index| record.slots.failed(index));
                return Ok(None);
            }
        };
        self.world.count_read();
        let version = view.version().ok_or("a strong view has no version")?;
        check_fresh(version, &before)?;
        record.record_view(&view)?;
        if let Some(local) = self.reader.version()
            && !includes(local, version)
        {
            return Err(format!(
                "the local version is {local:?} after a strong read of {version:?}"
            ));
        }
        for (index, slot) in indices.into_iter().zip(C::slots()) {
            let seen = SlotResult::held(C::held(&view, *slot));
            let (generation, now) = (version.generation, self.world.now());
            record.slots.returned(index, seen, generation, now);
        }
        Ok(Some(version))
    }

    /// Retries until one write and one read have succeeded.
    async fn settle(&self, rng: &mut ChaCha8Rng) -> Result<Version, String> {
        if let Some(writer) = &self.writer {
            while C::write(self, writer, rng).await.is_none() {
                sleep(RETRY_DELAY).await;
            }
        }
        loop {
            if let Some(version) = self.read().await? {
                return Ok(version);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Reports this host's contents after every update. Returns only if a check fails.
    async fn report_contents(&self) -> String {
        let mut updated = self.reader.when().updated();
        loop {
            let view = self.reader.view();
            if let Err(error) = self.record_view(&view) {
                return error;
            }
            if (&mut updated).await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    fn record_view(&self, view: &CollectionView<C>) -> Result<(), String> {
        let mut record = self.record.borrow_mut();
        record.record_view(view)?;
        if let Some(version) = view.version() {
            record
                .final_states
                .insert(self.host, (version, view.plain()));
        }
        Ok(())
    }

    // ---- Recording of writes ----

    pub(super) const fn world(&self) -> &RunContext {
        &self.world
    }

    /// Records the start of operations on slots, and returns their indices in the history.
    pub(super) fn begin(&self, acts: &[(Slot, SlotOp)]) -> Vec<usize> {
        let slots = &mut self.record.borrow_mut().slots;
        let now = self.world.now();
        acts.iter()
            .map(|access| slots.called(self.client, *access, now))
            .collect()
    }

    /// Records the outcome of operations on slots, with the value that each observed.
    pub(super) fn end<T>(
        &self,
        indices: &[usize],
        result: &Result<Executed<T>, WriteError<C>>,
        seen: impl FnOnce(&T) -> Vec<SlotResult>,
    ) -> Option<Version> {
        let outcome = self.world.classify(result);
        let record = &mut *self.record.borrow_mut();
        if outcome == WriteOutcome::Rejected {
            indices.iter().for_each(|index| record.slots.failed(*index));
        }
        let Executed { version, output } = result.as_ref().ok()?;
        record.acknowledge(*version);
        for (index, seen) in indices.iter().zip(seen(output)) {
            let (generation, now) = (version.generation, self.world.now());
            record.slots.returned(*index, seen, generation, now);
        }
        Some(*version)
    }

    /// Records the start of an insertion of a new, unique item, and returns the item.
    pub(super) fn begin_put(&self, is_behind: bool) -> u64 {
        let item = self.world.number();
        let items = &mut self.record.borrow_mut().items;
        items.begin_put(item, self.client, is_behind);
        item
    }

    /// Records the outcome of a write that inserts `items`.
    pub(super) fn put<T>(
        &self,
        items: &[u64],
        result: &Result<Executed<T>, WriteError<C>>,
    ) -> Option<Version> {
        self.note(result, |record, outcome| {
            let outcome = outcome.map(|_| ());
            items.iter().for_each(|item| record.put(*item, outcome));
        })
    }

    /// Records the start of a removal of one item, and returns its index in the history.
    pub(super) fn begin_take(&self, from: RemovalEnd) -> usize {
        self.record.borrow_mut().items.begin_take(from)
    }

    /// Records the outcome of a removal, with the removed item.
    pub(super) fn end_take<T>(
        &self,
        index: usize,
        result: &Result<Executed<T>, WriteError<C>>,
        item: impl FnOnce(&T) -> Option<u64>,
    ) -> Option<Version> {
        self.note(result, |items, outcome| {
            items.taken(index, outcome.map(item));
        })
    }

    /// Records the start of a bulk removal, and returns its index in the history. `is_one_change`
    /// indicates that the change feed reports the removal as a single change.
    pub(super) fn begin_bulk_remove(&self, is_one_change: bool) -> usize {
        self.record
            .borrow_mut()
            .items
            .begin_bulk_remove(is_one_change)
    }

    /// Records the outcome of a bulk removal, with the number of removed items.
    pub(super) fn end_bulk_remove(
        &self,
        index: usize,
        result: &Result<Executed<u64>, WriteError<C>>,
    ) -> Option<Version> {
        self.note(result, |items, outcome| {
            items.swept(index, outcome.map(|count| *count));
        })
    }

    /// Records the start of a swap of two positions, and returns its index in the history.
    pub(super) fn begin_swap(&self, indices: [u64; 2]) -> usize {
        self.record.borrow_mut().items.begin_swap(indices)
    }

    /// Records the outcome of a swap.
    pub(super) fn end_swap(
        &self,
        index: usize,
        result: &Result<Executed<()>, WriteError<C>>,
    ) -> Option<Version> {
        self.note(result, |items, outcome| {
            items.swapped(index, outcome.map(|()| ()));
        })
    }

    /// Records the outcome of a write that affects items.
    pub(super) fn note<T>(
        &self,
        result: &Result<Executed<T>, WriteError<C>>,
        note: impl FnOnce(&mut ItemHistory, WriteOutcome<&T>),
    ) -> Option<Version> {
        let outcome = match (self.world.classify(result), result) {
            (_, Ok(executed)) => WriteOutcome::Done(executed.version, &executed.output),
            (WriteOutcome::Rejected, Err(_)) => WriteOutcome::Rejected,
            (WriteOutcome::Unknown | WriteOutcome::Done(..), Err(_)) => WriteOutcome::Unknown,
        };
        let record = &mut *self.record.borrow_mut();
        note(&mut record.items, outcome);
        let version = result.as_ref().ok()?.version;
        record.acknowledge(version);
        Some(version)
    }

    /// Returns the host's current local view.
    pub(super) fn view(&self) -> CollectionView<C> {
        self.reader.view()
    }

    // ---- Events and changes ----

    async fn watch_events(&self) -> Result<Infallible, String> {
        let mut events = self.reader.events();
        loop {
            let event = match events.recv().await {
                Some(Ok(event)) => event,
                None => return Err("the event stream has ended".to_owned()),
                // Later events are still delivered after a lag.
                Some(Err(_)) => continue,
            };
            match event {
                GroupEvent::Discarded(discarded) => {
                    self.world.reach(DISCARDED);
                    let contents = self.reader.discarded_contents(&discarded);
                    let contents = contents.map_err(|error| error.to_string())?;
                    let mut record = self.record.borrow_mut();
                    record.views.record(discarded.version, &contents.plain())?;
                    self.discarded_count.send_modify(|times| *times += 1);
                }
                GroupEvent::Recovered(recovery) => {
                    self.world.reach(RECOVERED);
                    let slots = &mut self.record.borrow_mut().slots;
                    slots.recovered(recovery.generation, recovery.parent.generation);
                }
                GroupEvent::Restored(_) => self.world.reach(SNAPSHOT),
                GroupEvent::Stopped(reason) => return Err(reason.to_string()),
                _ => {}
            }
        }
    }

    /// Follows the change feed, and occasionally restarts it.
    async fn follow(&self, rng: &mut ChaCha8Rng) -> Result<Infallible, String> {
        loop {
            let (at, contents) = self.begin_at(rng);
            let follower = Follower::new(at, contents);
            let changes = 1 + below(rng, 300);
            self.follow_for(follower, at, changes).await?;
        }
    }

    /// Picks a starting point for the feed: the beginning, the current state, or an earlier state.
    fn begin_at(&self, rng: &mut ChaCha8Rng) -> (Option<Version>, C::Plain) {
        let checkpoint = self.checkpoint.borrow().clone();
        match (below(rng, 3), checkpoint) {
            (0, _) => (None, C::Plain::default()),
            (1, Some((version, contents))) => (Some(version), contents),
            _ => {
                let view = self.reader.view();
                (view.version(), view.plain())
            }
        }
    }

    async fn follow_for(
        &self,
        mut follower: Follower<C>,
        since: Option<Version>,
        changes: u64,
    ) -> Result<(), String> {
        let mut followed = self.reader.changes(since);
        let mut was_caught_up = false;
        for received in 0..changes {
            // Resume like a long-polling client, which must not miss a change either.
            if received % 2 == 1 {
                followed = self.reader.changes(follower.version());
            }
            let next = match followed.next().now_or_never() {
                Some(next) => next,
                None => {
                    self.check_follower(&follower)?;
                    was_caught_up = true;
                    followed.next().await
                }
            };
            match next {
                Some(Ok(changed)) => {
                    let version = changed.version;
                    for moved in follower.apply(changed)? {
                        self.record.borrow_mut().items.moved(version, &moved)?;
                    }
                }
                Some(Err(lagged)) => {
                    self.world
                        .reach(if was_caught_up { LAGGED_LIVE } else { LAGGED });
                    follower.lag(&lagged)?;
                    self.record.borrow_mut().record_view(&lagged.view)?;
                }
                None => return Err("the change feed has ended".to_owned()),
            }
        }
        Ok(())
    }

    /// Checks that the reported changes yield the current contents. No change may be pending.
    fn check_follower(&self, follower: &Follower<C>) -> Result<(), String> {
        let view = self.reader.view();
        follower.check_matches(&view.plain())?;
        self.record.borrow_mut().record_view(&view)?;
        if let Some(version) = view.version() {
            *self.checkpoint.borrow_mut() = Some((version, view.plain()));
        }
        Ok(())
    }
}
