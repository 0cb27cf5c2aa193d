//! Decides when the [`buggify`](smalti_core::buggify()) points of applications and of Smalti fire.

use std::collections::BTreeMap;

use rand_chacha::ChaCha8Rng;
use smalti_core::buggify::{BuggifyPoint, BuggifyTarget};

use super::current::CurrentRun;
use super::operations::buggify_enabled;
use super::state::RunState;
use crate::rng::chance;

/// The state of the points in a run.
#[derive(Default)]
pub(super) struct BuggifyState {
    /// Whether [`Fault::Buggify`](crate::faults::Fault::Buggify) has enabled the points of Smalti.
    pub(super) is_enabled: bool,
    /// The random stream of each point that was called, or `None` if the point is inactive in this
    /// run.
    points: BTreeMap<BuggifyPoint, Option<ChaCha8Rng>>,
}

/// Returns the name of `point`, the percentage of runs in which it is active, and the percentage of
/// calls on which an active point fires.
const fn profile(point: BuggifyPoint) -> (&'static str, u32, u32) {
    match point {
        BuggifyPoint::Application(name) => (name, 25, 25),
        BuggifyPoint::TaskOrder => ("task order", 50, 25),
        BuggifyPoint::UnknownApplied => ("unknown outcome of an applied write", 50, 10),
        BuggifyPoint::UnknownDropped => ("unknown outcome of a dropped write", 50, 5),
        BuggifyPoint::Busy => ("busy", 50, 5),
        BuggifyPoint::Redelivery => ("redelivery", 50, 25),
        BuggifyPoint::LaggingReplica => ("lagging replica", 50, 25),
        BuggifyPoint::LostLease => ("lost lease", 50, 10),
        BuggifyPoint::SnapshotRestore => ("snapshot restore", 50, 5),
    }
}

/// Decides from the seed whether `point` fires. Each firing is recorded as an operation, so that
/// shrinking can skip it. Changes of the task order are too frequent to be recorded.
pub(super) fn decide(point: BuggifyPoint, target: BuggifyTarget<'_>) -> bool {
    let Some(run) = CurrentRun::get() else {
        return false;
    };
    let fires = match point {
        BuggifyPoint::TaskOrder => return run.lock().draw(point),
        BuggifyPoint::Application(_) => run.lock().draw(point),
        _ => run.lock().draw_if_enabled(point),
    };
    fires && buggify_enabled(profile(point).0, target)
}

impl RunState {
    /// Returns whether `point` fires. It never fires while the points of Smalti are disabled.
    pub(super) fn draw_if_enabled(&mut self, point: BuggifyPoint) -> bool {
        let fires = self.buggify.is_enabled && self.draw(point);
        if fires {
            self.effects.point_fired();
        }
        fires
    }

    fn draw(&mut self, point: BuggifyPoint) -> bool {
        let (name, active_percent, fire_percent) = profile(point);
        let rng = self.buggify.points.entry(point).or_insert_with(|| {
            let mut rng = self.streams.stream(&format!("point {name}"));
            chance(&mut rng, active_percent * 10_000).then_some(rng)
        });
        rng.as_mut()
            .is_some_and(|rng| chance(rng, fire_percent * 10_000))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeSet;
    use std::rc::Rc;
    use std::time::Duration;

    use smalti_core::collections::Map;
    use smalti_core::leases::Leases;
    use smalti_core::logs::Log;
    use smalti_core::{ErrorKind, Network, spawn};

    use crate::faults::{Fault, FaultEvent, FaultPlan, FaultSchedule};
    use crate::runner::Milestone;
    use crate::time::SimTime;
    use crate::{AppResult, Simulation, sleep};

    const PAUSE: Duration = Duration::from_millis(200);
    const UNTIL: Duration = Duration::from_secs(8);

    /// The rare outcomes that the applications have observed.
    type Seen = Rc<RefCell<BTreeSet<&'static str>>>;

    async fn retry<T, E>(mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
        loop {
            if let Ok(value) = attempt().await {
                return value;
            }
        }
    }

    async fn write(network: Network, seen: Seen) -> AppResult {
        let map = Map::<u32, ()>::builder(&network, "map");
        let map = map.online_writer().await?;
        for key in 0.. {
            let result = map.insert(key, ()).await;
            let is_applied = retry(async || map.strong().await).await.contains_key(&key);
            seen.borrow_mut().insert(match (result, is_applied) {
                (Ok(_), true) => "ok",
                (Err(error), true) if error.may_have_applied() => "unknown and applied",
                (Err(error), false) if error.may_have_applied() => "unknown and dropped",
                (Err(error), false) if error.kind() == ErrorKind::Busy => "busy",
                other => panic!("illegal outcome: {other:?}"),
            });
            sleep(PAUSE).await;
        }
        Ok(())
    }

    async fn follow(network: Network, seen: Seen) -> AppResult {
        let map = Map::<u32, ()>::builder(&network, "map");
        let map = map.online_writer().await?;
        loop {
            let before = map.len();
            sleep(PAUSE / 2).await;
            if map.len() >= before + 3 {
                seen.borrow_mut().insert("lag");
            }
        }
    }

    async fn consume(network: Network, seen: Seen) -> AppResult {
        let log = Log::<()>::builder(&network, "log").online_writer().await?;
        let received = RefCell::new(BTreeSet::new());
        let work = async || -> AppResult {
            let mut worker = log.consumer_group("workers").join().await?;
            loop {
                let delivery = worker.recv().await?;
                if !received.borrow_mut().insert(delivery.offset) {
                    seen.borrow_mut().insert("redelivery");
                }
                delivery.ack().await?;
            }
        };
        let produce = async {
            loop {
                retry(async || log.append(()).await).await;
                sleep(PAUSE).await;
            }
        };
        smalti_core::select! {
            result = work() => result,
            result = work() => result,
            result = produce => result,
        }
    }

    async fn lock(network: Network, seen: Seen) -> AppResult {
        let locks = Leases::<()>::builder(&network, "locks")
            .online_writer()
            .await?;
        loop {
            let lease = retry(async || locks.lock(()).await).await;
            sleep(PAUSE).await;
            if !lease.release().await {
                seen.borrow_mut().insert("lost lease");
            }
        }
    }

    fn cluster(seed: u64, seen: &Seen) -> Simulation {
        let [a, b, c, d, e] = [(); 5].map(|()| seen.clone());
        Simulation::new(seed)
            .with_production_settings()
            .service("writer", move |network| write(network, a.clone()))
            .service("reader", move |network| follow(network, b.clone()))
            .service("other reader", move |network| follow(network, e.clone()))
            .service("consumer", move |network| consume(network, c.clone()))
            .service("holder", move |network| lock(network, d.clone()))
            .faults_until(UNTIL)
            .script(|control| control.sleep(UNTIL + 10 * PAUSE))
    }

    #[test]
    #[ignore = "slow; runs in the long tier"]
    fn every_outcome_occurs_until_the_faults_end_and_replays_without_the_plan() {
        let seen = Seen::default();
        let plan = FaultPlan::default().with_buggify(true);
        let complete = (0..30).find_map(|seed| {
            let report = cluster(seed, &seen).faults(plan.clone()).run().unwrap();
            let end = report.faults.last().unwrap();
            assert_eq!(end.fault, Fault::Buggify(false));
            assert!(report.operations.iter().all(|fired| fired.at <= end.at));
            if report.milestones.contains(&Milestone::SnapshotRestore) {
                seen.borrow_mut().insert("restore");
            }
            (seen.borrow().len() == 8).then_some(report)
        });
        let report = complete.unwrap_or_else(|| panic!("saw only {seen:?}"));
        let replay = cluster(report.seed, &seen).fault_schedule(report.fault_schedule());
        assert_eq!(replay.run().unwrap().trace_hash, report.trace_hash);
        assert_eq!(cluster(report.seed, &seen).run().unwrap().operations, []);
    }

    #[test]
    fn a_fired_point_names_its_group_and_its_operation() {
        async fn write_to_both(network: Network) -> AppResult {
            let log = Log::<()>::builder(&network, "orders").online_writer();
            let map = Map::<u8, ()>::builder(&network, "stock").online_writer();
            let log = log.await?;
            let map = map.await?;
            for key in 0..60 {
                retry(async || log.append_with_id([key], ()).await).await;
                retry(async || map.insert(key, ()).await).await;
            }
            Ok(())
        }
        let schedule = FaultSchedule {
            events: vec![FaultEvent {
                at: SimTime::ZERO,
                fault: Fault::Buggify(true),
            }],
            ..FaultSchedule::default()
        };
        let mut missing = BTreeSet::from([
            "buggify: busy group=orders operation=append_with_id",
            "buggify: unknown outcome of an applied write group=orders operation=append_with_id",
            "buggify: unknown outcome of a dropped write group=stock operation=insert",
            "buggify: snapshot restore group=stock",
        ]);
        let is_complete = (0..30).any(|seed| {
            let simulation = Simulation::new(seed).host("a", write_to_both);
            let report = simulation.fault_schedule(schedule.clone()).run().unwrap();
            for fired in &report.operations {
                missing.remove(fired.text.as_str());
            }
            missing.is_empty()
        });
        assert!(is_complete, "{missing:?}");
    }

    #[test]
    fn spawned_tasks_start_in_either_order() {
        let is_in_order = |seed| {
            let simulation = Simulation::new(seed).client("a", || async {
                let (sender, _) = tokio::sync::broadcast::channel(1);
                let publisher = sender.clone();
                let _subscriber = spawn(async move { sender.subscribe() });
                spawn(async move { publisher.send(()) }).await??;
                Ok(())
            });
            simulation.run_twice().is_ok()
        };
        let orders: BTreeSet<bool> = (0..50).map(is_in_order).collect();
        assert_eq!(orders.len(), 2);
    }
}
