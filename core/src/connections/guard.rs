//! The guards that keep a connection open while it is in use.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use smalti_base::id::Incarnation;
use smalti_base::wire::{ChannelBinding, WireVersion};
use smalti_discovery::connections::{ConnectionUse, SlotInput};

use super::LinkError;
use super::link::{Link, Protocol};
use super::pool::{AdmittedConnection, ConnectionPool};
use crate::runtime::Connection;
use crate::task::warn_limited;

/// A guard that keeps a connection open until all its clones are dropped.
#[derive(Clone)]
pub(crate) struct ConnectionGuard(Arc<GuardedUse>);

struct GuardedUse {
    pool: Arc<ConnectionPool>,
    admitted: Arc<AdmittedConnection>,
    /// The kind of the use when the guard was created.
    kind: ConnectionUse,
    has_opened: AtomicBool,
}

impl ConnectionGuard {
    /// Creates the guard for a use that the pool has already counted.
    pub(super) fn new(
        pool: Arc<ConnectionPool>,
        admitted: Arc<AdmittedConnection>,
        kind: ConnectionUse,
    ) -> Self {
        Self(Arc::new(GuardedUse {
            pool,
            admitted,
            kind,
            has_opened: AtomicBool::new(false),
        }))
    }

    pub(crate) fn connection(&self) -> &Arc<dyn Connection> {
        &self.0.admitted.connection
    }

    /// Opens a link on this connection.
    pub(crate) async fn open<P: Protocol>(&self) -> Result<Link<P>, LinkError> {
        self.check_open()?;
        let stream = self.connection().open().await?;
        let GuardedUse {
            kind, has_opened, ..
        } = &*self.0;
        if *kind == ConnectionUse::Acquired && !has_opened.swap(true, Ordering::Relaxed) {
            self.0.report(SlotInput::Opened(self.0.admitted.number));
        }
        Ok(Link::new(self.clone(), stream))
    }

    /// Fails if the connection is closed, or if this node has been paused for so long that the peer
    /// has closed it.
    pub(crate) fn check_open(&self) -> Result<(), LinkError> {
        self.0.pool.notice_pause();
        let reason = self.connection().close_reason();
        reason.map_or(Ok(()), |reason| Err(reason.into()))
    }

    /// Waits until no further call may start on this connection. Cancel safe.
    pub(crate) async fn retired(&self) {
        self.0.admitted.retired.cancelled().await;
    }

    /// Reports that the peer has sent `GOAWAY`.
    pub(crate) fn report_goaway(&self) {
        self.0.report(SlotInput::GoAway(self.0.admitted.number));
    }

    /// Returns the peer's incarnation from its hello.
    pub(crate) fn incarnation(&self) -> Incarnation {
        self.0.admitted.peer_hello.incarnation
    }

    /// Returns the newest wire version that both ends of the connection support.
    pub(crate) fn wire_version(&self) -> WireVersion {
        self.0.admitted.peer_hello.wire_version
    }

    /// Returns the properties of the connection to which all proofs on it are bound.
    pub(crate) fn binding(&self) -> ChannelBinding {
        self.0.admitted.peer_hello.binding
    }

    /// Counts and logs a protocol violation by the peer, and closes the connection.
    pub(crate) fn report_violation(&self, error: &LinkError) {
        let connection = self.connection();
        self.0.pool.violations.fetch_add(1, Ordering::Relaxed);
        warn_limited!(
            self.0.pool.tasks,
            peer = %connection.peer().short(),
            protocol = %connection.protocol(),
            %error,
            "protocol violation; closing the connection"
        );
        connection.close(error.close_code(), &error.to_string());
    }
}

impl GuardedUse {
    fn report(&self, input: SlotInput) {
        self.pool.handle(self.admitted.key(), input);
    }
}

impl Drop for GuardedUse {
    fn drop(&mut self) {
        let kind = match *self.has_opened.get_mut() {
            true => ConnectionUse::Opened,
            false => self.kind,
        };
        self.report(SlotInput::Released(self.admitted.number, kind));
        self.admitted.rearm.notify_one();
    }
}
