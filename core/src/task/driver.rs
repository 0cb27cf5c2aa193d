//! An event loop that runs a sans-IO state machine in a task with a queue.
//!
//! Protocols that batch their inputs or wait for several sources, such as groups and clients, have
//! their own loops. Others, such as bonds, keep their state machine behind a lock.

use std::sync::Arc;

use smalti_base::Machine;
use smalti_base::time::Instant;
use tokio::sync::mpsc;

use super::Tasks;
use super::timer::Timer;
use crate::runtime::Runtime;

/// The maximum number of events per iteration, so that a flood of events cannot starve timers.
const EVENTS_PER_TURN_MAX: usize = 64;

/// Connects a state machine to its environment by converting events to inputs and executing
/// outputs.
pub(crate) trait MachineHost: Send {
    /// The state machine.
    type Machine: Machine;
    /// An event from the environment.
    type Event;

    /// Converts `event` to an input, or returns `None` if it does not concern the state machine.
    fn input(&mut self, event: Self::Event) -> Option<<Self::Machine as Machine>::Input>;

    /// Returns an input that must precede all other processing at `now`, such as a jump of the wall
    /// clock.
    fn input_at(&mut self, _now: Instant) -> Option<<Self::Machine as Machine>::Input> {
        None
    }

    /// Executes an output without waiting.
    fn carry_out(&mut self, output: <Self::Machine as Machine>::Output);

    /// Returns an input that resulted from executing an output, and that must precede any other
    /// event. After executing all pending outputs, the loop calls this method repeatedly until it
    /// returns `None`.
    fn follow_up(&mut self) -> Option<<Self::Machine as Machine>::Input> {
        None
    }

    /// Runs after every iteration, for work that is batched over many outputs. `Break` ends the
    /// loop.
    fn end_turn(&mut self, machine: &Self::Machine) -> std::ops::ControlFlow<()>;
}

/// A source of events.
pub(crate) trait EventSource<E>: Send {
    /// Waits for at least one event, and appends up to `limit` events to `batch`. Returns their
    /// number, which is zero once all senders have been dropped.
    fn take(&mut self, batch: &mut Vec<E>, limit: usize) -> impl Future<Output = usize> + Send;
}

impl<E: Send> EventSource<E> for mpsc::Receiver<E> {
    async fn take(&mut self, batch: &mut Vec<E>, limit: usize) -> usize {
        self.recv_many(batch, limit).await
    }
}

impl<E: Send> EventSource<E> for mpsc::UnboundedReceiver<E> {
    async fn take(&mut self, batch: &mut Vec<E>, limit: usize) -> usize {
        self.recv_many(batch, limit).await
    }
}

/// Runs `machine` until its host ends the loop or all event senders have been dropped.
///
/// This is not an `async fn`, whose future would store each argument twice. A node can have
/// thousands of these tasks.
pub(crate) fn drive<H: MachineHost, S: EventSource<H::Event>>(
    tasks: &Tasks,
    machine: H::Machine,
    host: H,
    events: S,
) -> impl Future<Output = ()> + use<H, S> {
    let mut driver = MachineLoop {
        events,
        host,
        machine,
        runtime: tasks.runtime().clone(),
    };
    async move { driver.run().await }
}

struct MachineLoop<H: MachineHost, S> {
    events: S,
    host: H,
    machine: H::Machine,
    runtime: Arc<dyn Runtime>,
}

impl<H: MachineHost, S: EventSource<H::Event>> MachineLoop<H, S> {
    async fn run(&mut self) {
        let Self {
            events,
            host,
            machine,
            runtime,
        } = self;
        let mut batch = Vec::new();
        let mut timer = Timer::new(runtime.clone());
        loop {
            drain(machine, host, runtime.now());
            if host.end_turn(machine).is_break() {
                return;
            }
            let deadline = machine.poll_timeout();
            crate::select! {
                reason = timer.until(deadline) => {
                    tracing::trace!(reason, "timer");
                    let now = runtime.now();
                    handle_due(machine, host, now);
                    machine.handle_timeout(now);
                },
                taken = events.take(&mut batch, EVENTS_PER_TURN_MAX) => {
                    if taken == 0 {
                        return;
                    }
                    let now = runtime.now();
                    handle_due(machine, host, now);
                    for event in batch.drain(..) {
                        if let Some(input) = host.input(event) {
                            machine.handle(now, input);
                            drain(machine, host, now);
                        }
                    }
                },
            }
        }
    }
}

fn handle_due<H: MachineHost>(machine: &mut H::Machine, host: &mut H, now: Instant) {
    if let Some(input) = host.input_at(now) {
        machine.handle(now, input);
        drain(machine, host, now);
    }
}

fn drain<H: MachineHost>(machine: &mut H::Machine, host: &mut H, now: Instant) {
    loop {
        while let Some(output) = machine.poll_output() {
            host.carry_out(output);
        }
        let Some(input) = host.follow_up() else {
            return;
        };
        machine.handle(now, input);
    }
}
