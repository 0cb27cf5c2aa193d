//! Reference counting that keeps a connection open while it is in use.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use smalti_base::id::Incarnation;
use smalti_base::tie_break::Candidate;
use smalti_base::time::Duration;
use smalti_base::wire::{ChannelBinding, CloseCode};

use super::LinkError;
use super::handshake::PeerHello;
use super::link::{Link, Protocol};
use crate::runtime::Connection;
use crate::task::{Tasks, warn_limited};
use crate::watch;

/// How long an unused connection stays open for reuse.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a replaced connection stays open after its last use. The peer may have opened a stream
/// on it before learning of the replacement.
const RETIRED_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection whose peer is admitted.
pub(crate) struct AdmittedConnection {
    connection: Arc<dyn Connection>,
    peer_hello: PeerHello,
    /// The number of guards that keep the connection open.
    uses: watch::Sender<usize>,
    /// Whether the connection has been replaced, and closes after its last use.
    retired: AtomicBool,
    /// The number of protocol violations on all connections of the node.
    violations: Arc<AtomicU64>,
    tasks: Tasks,
}

impl AdmittedConnection {
    pub(super) fn new(
        connection: Arc<dyn Connection>,
        peer_hello: PeerHello,
        violations: Arc<AtomicU64>,
        tasks: Tasks,
    ) -> Arc<Self> {
        let uses = watch::Sender::new(0);
        Arc::new(Self {
            connection,
            peer_hello,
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
            incarnation: self.peer_hello.incarnation,
            side: self.connection.side(),
        }
    }

    pub(super) fn guard(self: &Arc<Self>) -> ConnectionGuard {
        self.uses.send_modify(|uses| *uses += 1);
        ConnectionGuard(self.clone())
    }

    pub(super) fn is_used(&self) -> bool {
        *self.uses.borrow() > 0
    }

    /// Marks the connection as replaced, so that it closes after its last use.
    pub(super) fn retire(&self) {
        self.retired.store(true, Ordering::Relaxed);
        // Wake `unused`, so that it switches to the shorter timeout.
        self.uses.send_modify(|_| ());
    }

    fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Relaxed)
    }

    /// Waits until the connection has been unused for [`IDLE_TIMEOUT`], or for [`RETIRED_TIMEOUT`]
    /// if it has been replaced. Returns the close code.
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

/// A guard that keeps a connection open.
pub(crate) struct ConnectionGuard(Arc<AdmittedConnection>);

impl ConnectionGuard {
    pub(crate) fn connection(&self) -> &Arc<dyn Connection> {
        &self.0.connection
    }

    /// Opens a link on this connection.
    pub(crate) async fn open<P: Protocol>(&self) -> Result<Link<P>, LinkError> {
        let stream = self.connection().open().await?;
        Ok(Link::new(self.clone(), stream))
    }

    /// Returns the peer's incarnation from its hello.
    pub(crate) fn incarnation(&self) -> Incarnation {
        self.0.peer_hello.incarnation
    }

    /// Returns the properties of the connection to which all proofs on it are bound.
    pub(crate) fn binding(&self) -> ChannelBinding {
        self.0.peer_hello.binding
    }

    /// Counts and logs a protocol violation by the peer, and closes the connection.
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

impl Clone for ConnectionGuard {
    fn clone(&self) -> Self {
        self.0.guard()
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.uses.send_modify(|uses| *uses -= 1);
    }
}
