//! Reusable loads and checks, which a simulation can combine.

use std::cell::RefCell;
use std::future::ready;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use smalti_core::Network;

use super::simulation::LocalFuture;
use super::{AppResult, Control, Phase, Replica, Simulation};

/// A load on the system and the checks of its results.
///
/// A simulation runs any number of workloads concurrently, so features that were tested separately
/// can also be tested together. All workloads pass through the same [phases](Phase), and a phase
/// ends when every workload has completed it. The design follows the workloads of FoundationDB
/// (Zhou et al., SIGMOD 2021, section 4).
///
/// A workload generates its load in the [processes](Self::process) of a deployment, or on
/// [additional hosts](Self::add_hosts). The methods of the four phases run outside the hosts, like
/// a [script](Simulation::script), so they must wait using [`Control`]. All methods run on one
/// thread, and can share state in a `Cell` or a `RefCell`. An error from any method fails the run.
///
/// # Examples
/// ```
/// use std::cell::Cell;
/// use std::time::Duration;
///
/// use smalti::Network;
/// use smalti::collections::{CollectionConfig, Vec};
/// use smalti::groups::Storage;
/// use smalti_sim::{AppResult, Deployment, Phase, Replica, Simulation, Workload};
/// use smalti_sim::{phase, sleep, wait_for_phase};
///
/// /// Checks that no acknowledged write is lost.
/// #[derive(Default)]
/// struct Appends {
///     acknowledged: Cell<usize>,
/// }
///
/// impl Workload for Appends {
///     async fn process(&self, network: Network, _replica: Replica) -> AppResult {
///         let config = CollectionConfig::default().with_storage(Storage::Durable);
///         let list = Vec::<u8>::builder(&network, "list").with_config(config).writer().await?;
///         while phase() < Phase::Healed {
///             if list.push_back(1).await.is_ok() {
///                 self.acknowledged.set(self.acknowledged.get() + 1);
///             }
///             sleep(Duration::from_secs(1)).await;
///         }
///         wait_for_phase(Phase::Check).await;
///         let acknowledged = self.acknowledged.get();
///         assert!(list.strong().await?.len() >= acknowledged, "a write was lost");
///         // The other replicas need this member until they have completed their checks too.
///         smalti::spawn(async move {
///             let _list = list;
///             std::future::pending::<()>().await;
///         });
///         Ok(())
///     }
/// }
///
/// let shop = Deployment::new("shop", |network, replica| async move {
///     replica.terminated().await;
///     network.shutdown().await;
///     Ok(())
/// });
/// let simulation = Simulation::new(7).deployment(shop.with_disks()).swarm_faults();
/// let simulation = simulation.workload(Appends::default()).faults_for(Duration::from_secs(10));
/// simulation.run().unwrap();
/// ```
pub trait Workload: 'static {
    /// Whether [`process`](Self::process) runs until its process exits, so that the run must not
    /// wait for it. Such a workload has its checks in the phase methods. The default is `false`.
    const IS_ENDLESS: bool = false;

    /// Returns the name of the workload in failure reports. The default is the name of its type.
    fn name(&self) -> &str {
        let path = std::any::type_name::<Self>();
        let path = path.split('<').next().unwrap_or(path);
        path.rsplit("::").next().unwrap_or(path)
    }

    /// Adds the hosts that the workload requires, such as [clients](Simulation::client).
    ///
    /// Those hosts can follow the phases with [`phase`](crate::phase) and
    /// [`wait_for_phase`](crate::wait_for_phase).
    #[must_use]
    fn add_hosts(self: Rc<Self>, simulation: Simulation) -> Simulation {
        simulation
    }

    /// Runs in every process of every [deployment](super::Deployment), alongside the application.
    ///
    /// The future is dropped when the process exits or crashes. Like a request handler, it keeps
    /// running while the application shuts the node down, so its operations can then fail.
    ///
    /// The run does not end until this method has returned in every running process, unless
    /// [`IS_ENDLESS`](Self::IS_ENDLESS) is set. Without a deployment, the run fails.
    fn process(&self, network: Network, replica: Replica) -> impl Future<Output = AppResult> {
        let _ = (network, replica);
        NoProcess
    }

    /// Waits until the workload is ready for faults. The run also waits until all replicas of all
    /// deployments are ready.
    fn ready(&self, control: &Control) -> impl Future<Output = AppResult> {
        let _ = control;
        ready(Ok(()))
    }

    /// Runs while the fault plan injects faults. The plan ends when [`Control::elapsed`] reaches
    /// `until`.
    ///
    /// Use this method to inject further faults, or to operate a deployment. Repair those faults
    /// before returning. The phase lasts until this method has returned, so do not wait for the
    /// next phase here.
    fn faults(&self, control: &Control, until: Duration) -> impl Future<Output = AppResult> {
        let _ = (control, until);
        ready(Ok(()))
    }

    /// Waits until the workload has recovered from the faults, which checks liveness. The run also
    /// waits until all replicas of all deployments are ready again.
    fn healed(&self, control: &Control) -> impl Future<Output = AppResult> {
        let _ = control;
        ready(Ok(()))
    }

    /// Checks the final state and the recorded history.
    fn check(&self, control: &Control) -> impl Future<Output = AppResult> {
        let _ = control;
        ready(Ok(()))
    }
}

/// The object-safe form of [`Workload`].
pub(super) trait AnyWorkload {
    fn name(&self) -> &str;

    fn is_endless(&self) -> bool;

    /// Returns whether the workload replaces the default of [`Workload::process`].
    fn has_process(&self) -> bool;

    fn process(self: Rc<Self>, network: Network, replica: Replica) -> LocalFuture<AppResult>;

    fn run_phase(
        self: Rc<Self>,
        phase: Phase,
        control: Control,
        until: Duration,
    ) -> LocalFuture<AppResult>;
}

/// The future of the default [`Workload::process`], whose type identifies that default.
struct NoProcess;

impl Future for NoProcess {
    type Output = AppResult;

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<AppResult> {
        Poll::Ready(Ok(()))
    }
}

impl<W: Workload> AnyWorkload for W {
    fn name(&self) -> &str {
        Workload::name(self)
    }

    fn is_endless(&self) -> bool {
        W::IS_ENDLESS
    }

    fn has_process(&self) -> bool {
        fn output<'a, W, F>(_: &'a W, _: fn(&'a W, Network, Replica) -> F) -> &'static str {
            std::any::type_name::<F>()
        }
        output(self, Workload::process) != std::any::type_name::<NoProcess>()
    }

    fn process(self: Rc<Self>, network: Network, replica: Replica) -> LocalFuture<AppResult> {
        Box::pin(async move { Workload::process(&*self, network, replica).await })
    }

    fn run_phase(
        self: Rc<Self>,
        phase: Phase,
        control: Control,
        until: Duration,
    ) -> LocalFuture<AppResult> {
        Box::pin(async move {
            match phase {
                Phase::Ready => self.ready(&control).await,
                Phase::Faults => self.faults(&control, until).await,
                Phase::Healed => self.healed(&control).await,
                Phase::Check => self.check(&control).await,
            }
        })
    }
}

/// The workloads of a simulation. Clones share the list, so that a deployment also runs the
/// workloads that are added after it.
#[derive(Clone, Default)]
pub(super) struct Workloads(Rc<RefCell<Vec<Rc<dyn AnyWorkload>>>>);

impl Workloads {
    pub(super) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    /// Returns the error for a run without replicas, if a workload has a process.
    pub(super) fn unused_process(&self) -> Option<String> {
        let workloads = self.0.borrow();
        let name = workloads.iter().find(|it| it.has_process())?.name();
        Some(format!(
            "the `process` of workload {name} never runs, because it runs only in replicas; add a \
             `Deployment`, or add hosts in `add_hosts` instead"
        ))
    }

    pub(super) fn to_vec(&self) -> Vec<Rc<dyn AnyWorkload>> {
        self.0.borrow().clone()
    }
}

impl Simulation {
    /// Adds a [`Workload`]. The run waits until the workload has passed all phases.
    ///
    /// A workload retains its state after a run, so build a new simulation for each run, as
    /// [`check`](crate::check()) does.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti_sim::{Deployment, Simulation, Workload};
    /// # fn example(shop: Deployment, orders: impl Workload, upgrades: impl Workload) {
    /// // Place orders during a rolling upgrade and random faults.
    /// let simulation = Simulation::new(7).deployment(shop).swarm_faults();
    /// let simulation = simulation.workload(orders).workload(upgrades);
    /// # }
    /// ```
    #[must_use]
    pub fn workload(self, workload: impl Workload) -> Self {
        let workload = Rc::new(workload);
        self.workloads.0.borrow_mut().push(workload.clone());
        workload.add_hosts(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::{Churn, Fault, FaultPlan};
    use crate::{Cause, Deployment, phase, sleep, wait_for_phase};

    const SECOND: Duration = Duration::from_secs(1);

    type Entries = Rc<RefCell<Vec<(Phase, Duration)>>>;

    /// Records when each phase begins, and stays in each phase for `delay`.
    struct Recorder {
        entries: Entries,
        delay: Duration,
    }

    impl Recorder {
        async fn record(&self, control: &Control) -> AppResult {
            self.entries.borrow_mut().push((phase(), control.elapsed()));
            control.sleep(self.delay).await;
            Ok(())
        }
    }

    impl Workload for Recorder {
        async fn ready(&self, control: &Control) -> AppResult {
            self.record(control).await
        }

        async fn faults(&self, control: &Control, _: Duration) -> AppResult {
            self.record(control).await
        }

        async fn healed(&self, control: &Control) -> AppResult {
            self.record(control).await
        }

        async fn check(&self, control: &Control) -> AppResult {
            self.record(control).await
        }
    }

    /// Keeps every new process unready for the given time.
    struct SlowStart(Duration);

    impl Workload for SlowStart {
        async fn process(&self, _: Network, replica: Replica) -> AppResult {
            replica.set_ready(false);
            sleep(self.0).await;
            replica.set_ready(true);
            Ok(())
        }
    }

    /// Returns a simulation with one replica, which needs 3 s to shut down.
    fn shop(seed: u64) -> Simulation {
        let shop = Deployment::new("shop", |_, replica| async move {
            replica.set_ready(true);
            replica.terminated().await;
            sleep(3 * SECOND).await;
            crate::reached("exited");
            Ok(())
        });
        let simulation = Simulation::new(seed).without_tokio_timers();
        simulation
            .deployment(shop.replicas(1))
            .faults_for(20 * SECOND)
    }

    #[test]
    fn a_phase_ends_when_all_workloads_have_completed_it() {
        let entries = Entries::default();
        let recorder = |seconds| Recorder {
            entries: entries.clone(),
            delay: seconds * SECOND,
        };
        let simulation = Simulation::new(1).faults_for(20 * SECOND);
        let simulation = simulation.client("user", || async {
            wait_for_phase(Phase::Check).await;
            Ok(())
        });
        let simulation = simulation.workload(recorder(1)).workload(recorder(5));
        simulation.run().unwrap();
        let mut entries = entries.take();
        entries.dedup();
        let seconds = entries.iter().map(|(phase, at)| (*phase, at.as_secs()));
        let phases = [Phase::Ready, Phase::Faults, Phase::Healed, Phase::Check];
        assert!(
            seconds.eq(phases.into_iter().zip([0, 5, 25, 30])),
            "{entries:?}"
        );
    }

    #[test]
    fn the_faults_of_an_unfinished_run_are_repaired_before_its_replay_heals() {
        let churn = Churn {
            every: SECOND,
            lasts: SECOND,
        };
        let build = |faults_for, fails_at| {
            let simulation = Simulation::new(1).faults_for(faults_for);
            let simulation = simulation.faults(FaultPlan::default().with_jumps(churn));
            simulation.host_on_runtime("a", move |_| async move {
                let healed = crate::timeout(fails_at, wait_for_phase(Phase::Healed));
                Ok(healed.await.ok_or("failed during the faults")?)
            })
        };
        let failed = build(20 * SECOND, 10 * SECOND).run().unwrap_err().report;
        let replay = build(SECOND, 30 * SECOND).fault_schedule(failed.fault_schedule());
        let replay = replay.run().unwrap();
        let jumps = replay.faults.iter().filter_map(|event| match event.fault {
            Fault::Jump(_, micros) => Some(micros),
            _ => None,
        });
        let jumps: Vec<i64> = jumps.collect();
        assert!(
            jumps.len() > 1 && jumps.iter().sum::<i64>() == 0,
            "{jumps:?}"
        );
    }

    #[test]
    #[ignore = "slow; runs in the long tier"]
    fn most_seeds_wait_for_readiness_and_all_replay_exactly() {
        let often = Churn {
            every: 4 * SECOND,
            lasts: SECOND,
        };
        let plan = FaultPlan::default().with_terminations(often);
        let plan = plan.with_jumps(often).with_partitions(often);
        let mut early = 0;
        for seed in 0..12 {
            let build = || {
                shop(seed)
                    .faults(plan.clone())
                    .workload(SlowStart(10 * SECOND))
            };
            let report = build().run().unwrap();
            let is_termination = |fault: &Fault| matches!(fault, Fault::Terminate(_));
            let mut faults = report.faults.iter();
            let first = faults.find(|event| is_termination(&event.fault)).unwrap();
            early += u32::from(first.at < (10 * SECOND).into());
            assert!(
                report.coverage.count("exited") > 0,
                "the shutdown was cut short"
            );
            let replay = build().faults(FaultPlan::default());
            let replay = replay.fault_schedule(report.fault_schedule());
            assert_eq!(replay.run().unwrap().trace_hash, report.trace_hash);
        }
        assert!((1..6).contains(&early), "{early}");
    }

    #[test]
    fn a_timeout_names_the_replica_that_is_not_ready() {
        let simulation = shop(1).workload(SlowStart(60 * SECOND));
        let error = simulation.duration(30 * SECOND).run().unwrap_err();
        let expected = "shop-0 to become ready (the application has closed its readiness gate), \
                        the end of the ready phase";
        assert!(error.to_string().ends_with(expected), "{error}");
    }

    #[test]
    fn the_run_waits_for_a_process_that_checks() {
        struct Audit;
        impl Workload for Audit {
            async fn process(&self, _: Network, _: Replica) -> AppResult {
                // The process is still busy when the check phase begins.
                wait_for_phase(Phase::Healed).await;
                sleep(5 * SECOND).await;
                Err("money was lost".into())
            }
        }
        let error = shop(1).workload(Audit).run().unwrap_err().to_string();
        assert!(error.ends_with("workload Audit: money was lost"), "{error}");
    }

    #[test]
    fn an_error_names_the_workload_and_the_phase() {
        struct Audit;
        impl Workload for Audit {
            async fn check(&self, _: &Control) -> AppResult {
                Err("money was lost".into())
            }
        }
        let cause = shop(1).workload(Audit).run().unwrap_err().cause;
        assert!(matches!(cause, Cause::Workload { .. }));
        let expected = "workload Audit failed in the check phase: money was lost";
        assert_eq!(cause.to_string(), expected);
    }
}
