//! The lock around a producer's state machine, which wakes the tasks that can continue.

use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;

use smalti_base::Machine;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Instant, WallTime};
use smalti_messaging::streams::producer::{Input, Output, ProducerClock, ProducerMachine};
use tokio::sync::Notify;

use super::shared_sender::SendChannel;
use crate::runtime::TimeSource;
use crate::task::Tasks;

/// The batch size of a writer in bytes. A batch ends with the segment that reaches this size.
pub(super) const BATCH_LEN: usize = 256 * 1_024;

/// A producer's state machine with real channels and wakers.
pub(super) type FanoutMachine = ProducerMachine<Arc<SendChannel>, Waker>;

/// The state machine that the tasks of a producer share.
pub(super) struct Fanout {
    machine: Mutex<FanoutMachine>,
    /// Notified when another task has caused outputs or has changed the deadline.
    pub(super) worker: Notify,
}

impl Fanout {
    pub(super) fn new(machine: FanoutMachine) -> Self {
        Self {
            machine: Mutex::new(machine),
            worker: Notify::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, FanoutMachine> {
        // Poisoning is harmless. Bytes left by a panicking encoder are truncated before the next
        // write or seal, and no other update can be interrupted.
        self.machine.lock().ignore_poison()
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&FanoutMachine) -> T) -> T {
        read(&self.lock())
    }

    /// Runs an operation, and then wakes the tasks that can continue.
    #[inline]
    pub(super) fn update<T>(&self, operation: impl FnOnce(&mut FanoutMachine) -> T) -> T {
        let mut machine = self.lock();
        let result = operation(&mut machine);
        let has_outputs = machine.has_outputs();
        unlock_and_wake(machine);
        if has_outputs {
            self.worker.notify_one();
        }
        result
    }
}

#[inline]
fn unlock_and_wake(mut machine: MutexGuard<'_, FanoutMachine>) {
    let woken = machine.take_woken();
    drop(machine);
    woken.into_iter().for_each(Waker::wake);
}

impl ProducerClock for Tasks {
    fn now(&self) -> Instant {
        TimeSource::now(&**self.runtime())
    }

    fn wall(&self) -> WallTime {
        TimeSource::wall(&**self.runtime())
    }

    fn long_pauses(&self) -> u64 {
        Self::long_pauses(self)
    }
}

/// The worker's access to the state machine. The worker drains the outputs without a notification.
pub(super) struct DrivenFanout {
    pub(super) fanout: Arc<Fanout>,
    pub(super) tasks: Tasks,
}

impl Machine for DrivenFanout {
    type Input = Input<Arc<SendChannel>>;
    type Output = Output<Arc<SendChannel>>;

    fn handle(&mut self, _: Instant, input: Self::Input) {
        let mut machine = self.fanout.lock();
        machine.handle(input, &self.tasks);
        unlock_and_wake(machine);
    }

    fn handle_timeout(&mut self, now: Instant) {
        let mut machine = self.fanout.lock();
        machine.handle_timeout(now);
        unlock_and_wake(machine);
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        Some((self.fanout.lock().poll_timeout()?, "drain"))
    }

    fn poll_output(&mut self) -> Option<Self::Output> {
        self.fanout.lock().poll_output()
    }

    fn check_invariants(&self) {
        self.fanout.lock().check_invariants();
    }
}
