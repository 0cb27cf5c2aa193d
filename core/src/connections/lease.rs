//! Connections that live as long as they are used.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use smalti_base::crossing::Candidate;
use smalti_base::id::Incarnation;
use smalti_base::time::Duration;
use smalti_base::wire::CloseCode;

use super::LinkError;
use super::handshake::Greeted;
use crate::runtime::Connection;
use crate::task::{Tasks, warn_limited};
use crate::watch;

/// How long an unused connection is kept, in case that it is needed again.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a connection that another has replaced is kept after its last use: the peer may have begun a
/// stream on it before it knew.
const RETIRED_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection whose peer is admitted.
pub(crate) struct Admitted {
    connection: Arc<dyn Connection>,
    greeted: Greeted,
    /// How many links and the like use it.
    uses: watch::Sender<usize>,
    /// Another connection takes its place: it ends with its last use.
    retired: AtomicBool,
    /// How often peers have broken a protocol, over all connections of the node.
    violations: Arc<AtomicU64>,
    tasks: Tasks,
}

impl Admitted {
    pub(super) fn new(
        connection: Arc<dyn Connection>,
        greeted: Greeted,
        violations: Arc<AtomicU64>,
        tasks: Tasks,
    ) -> Arc<Self> {
        let uses = watch::Sender::new(0);
        Arc::new(Self {
            connection,
            greeted,
            uses,
            retired: AtomicBool::new(false),
            violations,
            tasks,
        })
    }

    pub(super) fn connection(&self) -> &Arc<dyn Connection> {
        &self.connection
    }

    pub(super) fn candidate(&self) -> Candidate {
        Candidate {
            incarnation: self.greeted.incarnation,
            side: self.connection.side(),
        }
    }

    pub(super) fn lease(self: &Arc<Self>) -> Lease {
        self.uses.send_modify(|uses| *uses += 1);
        Lease(self.clone())
    }

    pub(super) fn is_used(&self) -> bool {
        *self.uses.borrow() > 0
    }

    /// Lets it end with its last use.
    pub(super) fn retire(&self) {
        self.retired.store(true, Ordering::Relaxed);
        // Wakes `unused`, which then no longer waits for another use.
        self.uses.send_modify(|_| ());
    }

    fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Relaxed)
    }

    /// Completes when nobody has used the connection for [`IDLE_TIMEOUT`], or for [`RETIRED_TIMEOUT`] where
    /// another has replaced it. Gives the code to close it with.
    pub(super) async fn unused(&self, tasks: &Tasks) -> CloseCode {
        let mut uses = self.uses.subscribe();
        loop {
            // The sender lives in `self`, so waiting cannot fail.
            let _ = uses.wait_for(|uses| *uses == 0).await;
            let (limit, code) = if self.is_retired() {
                (RETIRED_TIMEOUT, CloseCode::REPLACED)
            } else {
                (IDLE_TIMEOUT, CloseCode::IDLE)
            };
            if tasks
                .timeout(limit, "unused connection", uses.changed())
                .await
                .is_none()
            {
                return code;
            }
        }
    }
}

/// Keeps a connection open.
pub(crate) struct Lease(Arc<Admitted>);

impl Lease {
    pub(crate) fn connection(&self) -> &Arc<dyn Connection> {
        &self.0.connection
    }

    /// The peer's run, by its hello.
    pub(crate) fn incarnation(&self) -> Incarnation {
        self.0.greeted.incarnation
    }

    /// Closes the connection of a peer that has broken the protocol, and counts it.
    pub(crate) fn report_violation(&self, error: &LinkError) {
        let connection = self.connection();
        self.0.violations.fetch_add(1, Ordering::Relaxed);
        warn_limited!(
            self.0.tasks,
            peer = %connection.peer().short(),
            protocol = %connection.protocol(),
            %error,
            "protocol violation; closing the connection"
        );
        connection.close(error.close_code(), &error.to_string());
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.uses.send_modify(|uses| *uses -= 1);
    }
}
