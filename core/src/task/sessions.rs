//! The tasks that hold the sessions of a node, which end before its groups do.

use tokio_util::sync::CancellationToken;

use super::Tasks;

/// The tasks that hold the sessions of a node, for leases and for consumer groups.
#[derive(Clone)]
pub(crate) struct SessionTasks {
    pub(crate) tasks: Tasks,
    /// Cancelled when the node begins to shut down.
    pub(crate) draining: CancellationToken,
    /// Cancelled when the sessions must end.
    pub(crate) stopping: CancellationToken,
}

impl SessionTasks {
    pub(crate) fn new(tasks: &Tasks) -> Self {
        Self {
            tasks: tasks.child(),
            draining: CancellationToken::new(),
            stopping: CancellationToken::new(),
        }
    }

    /// Ends all sessions of the node, and waits until their keys and messages have been released.
    pub(crate) async fn shut_down(&self) {
        self.stopping.cancel();
        self.tasks.ended().await;
    }
}
