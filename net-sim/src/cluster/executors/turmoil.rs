//! The default executor, which runs a host in turmoil.
//!
//! A `turmoil::Sim` steps all of its hosts together, so each host has its own `Sim`. A host is
//! paused by skipping its steps. Packets bypass turmoil's network and use the fault layer.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tokio::runtime::Handle;

use super::{BootParams, Executor, advance_clock};
use crate::cluster::alarm::ExecutorInstant;
use crate::cluster::state::Run;
use crate::intercept::Clocks;
use crate::time::SimTime;

pub(super) struct TurmoilExecutor {
    /// The parameters for starting the host. They are held until the first step, because a `Sim`
    /// cannot be created before the step length is known.
    boot: Option<BootParams>,
    host: Option<TurmoilHost>,
}

struct TurmoilHost {
    sim: turmoil::Sim<'static>,
    runtime: Handle,
    /// The end of the host's last step.
    now: SimTime,
    /// The end of the last step on the clock of `runtime`.
    clock: ExecutorInstant,
}

impl TurmoilExecutor {
    pub(super) const fn new(boot: BootParams) -> Self {
        Self {
            boot: Some(boot),
            host: None,
        }
    }
}

impl TurmoilHost {
    fn start(boot: BootParams, tick: Duration) -> Self {
        // Turmoil lets a new runtime sleep for one millisecond.
        let mut readings = boot.readings;
        readings.monotonic -= Duration::from_millis(1);
        let _clocks = Clocks::Fixed(readings).enter();
        let mut sim = turmoil::Builder::new()
            .rng_seed(boot.seed)
            .simulation_duration(Duration::MAX)
            .tick_duration(tick)
            .build();
        let main = Cell::new(Some(boot.main));
        let context = Rc::new(Cell::new(None));
        let captured = context.clone();
        sim.host("host", move || {
            captured.set(Some((Handle::current(), ExecutorInstant::now())));
            let main = main.take().expect("a restart creates another `Sim`");
            async move {
                main.await;
                Ok(())
            }
        });
        let (runtime, clock) = context.take().expect("turmoil starts a host immediately");
        Self {
            sim,
            runtime,
            now: boot.now,
            clock,
        }
    }
}

impl Executor for TurmoilExecutor {
    fn step(&mut self, run: &Run, now: SimTime, tick: Duration) {
        let host = self.host.get_or_insert_with(|| {
            TurmoilHost::start(self.boot.take().expect("the host has not started"), tick)
        });
        let pause = now.since(host.now);
        if !pause.is_zero() {
            advance_clock(&host.runtime, pause);
            host.clock += pause;
        }
        run.lock().stepped_at = Some(host.clock);
        // The result can be ignored. Turmoil returns an error only if the main task has panicked,
        // and the panic hook already fails the run in that case.
        let _ = host.sim.step();
        run.lock().stepped_at = None;
        host.now = now + tick;
        host.clock += tick;
    }

    fn runtime(&self) -> Option<&Handle> {
        self.host.as_ref().map(|host| &host.runtime)
    }
}
