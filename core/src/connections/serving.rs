//! The task of an admitted connection.

use std::sync::Arc;

use bytes::BytesMut;
use smalti_base::wire::{CloseCode, encode_frame};
use smalti_discovery::connections::{CloseRule, SlotInput};
use smalti_messaging::functions::{CALL_LEN_MAX, Message};

use super::framed::{FrameReadError, FrameReader, write_all};
use super::handshake::PeerHello;
use super::link::linger_expired;
use super::pool::AdmittedConnection;
use super::{Connections, IncomingStream, LinkError};
use crate::runtime::{Connection, StreamError};
use crate::task::optional;

impl Connections {
    /// Adds a connection to the pool, and serves it until it closes.
    pub(super) fn install(&self, connection: Arc<dyn Connection>, peer_hello: PeerHello) {
        let admitted = self.0.pool.install(connection, peer_hello);
        self.tasks().spawn("connection", self.clone().run(admitted));
    }

    async fn run(self, admitted: Arc<AdmittedConnection>) {
        let pool = &self.0.pool;
        let connection = &admitted.connection;
        let incarnation = admitted.peer_hello.incarnation;
        let has_goaway = pool.close_rule(admitted.key()) == CloseRule::GoAway;
        crate::select! {
            () = self.0.liveness.monitor(connection.clone(), incarnation) => {},
            () = self.dispatch_streams(&admitted) => {},
            () = pool.run_timer(&admitted) => {},
            () = optional(has_goaway.then(|| Box::pin(announce_retirement(&admitted)))) => {},
            () = optional(has_goaway.then(|| Box::pin(self.abandoned(connection)))) => {
                connection.close(CloseCode::GRACEFUL_SHUTDOWN, "");
            },
        }
        pool.handle(admitted.key(), SlotInput::Lost(admitted.number));
    }

    /// Passes the peer's streams to their protocol until the connection closes.
    async fn dispatch_streams(&self, admitted: &Arc<AdmittedConnection>) {
        let listener = self.0.protocols.listeners.get(&admitted.key().protocol);
        while let Ok(stream) = admitted.connection.accept().await {
            let guard = self.0.pool.accept(admitted);
            if let Some((_, listener)) = listener {
                // Sending fails only if the protocol has stopped because the node is shutting down.
                // The stream is then reset.
                let _ = listener.send(IncomingStream { guard, stream }).await;
            }
        }
    }

    /// Waits until this node is draining and no packet arrives from the peer, so that a peer that
    /// has crashed does not delay the shutdown.
    async fn abandoned(&self, connection: &Arc<dyn Connection>) {
        let draining = &self.0.pool.draining;
        draining.cancelled().await;
        let mut received = None;
        while received != Some(connection.received()) {
            received = Some(connection.received());
            linger_expired(self.tasks().clone(), draining.clone(), connection.clone()).await;
        }
    }
}

/// Sends `GOAWAY` when it is due. Never completes.
async fn announce_retirement(admitted: &AdmittedConnection) {
    admitted.goaway.cancelled().await;
    // On a saturated link, the peer may reset the stream before the message has arrived. Any other
    // error means that the peer has read the message, or that the connection has closed.
    while (send_goaway(&*admitted.connection).await).is_err_and(|it| it.is_request_timeout()) {}
    std::future::pending::<()>().await;
}

/// Sends `GOAWAY`, and waits until the peer has ended its stream.
async fn send_goaway(connection: &dyn Connection) -> Result<(), LinkError> {
    let (mut send, recv) = connection.open().await?;
    let mut frame = BytesMut::new();
    encode_frame(&Message::GoAway, CALL_LEN_MAX, &mut frame)?;
    match write_all(&mut send, &mut frame.freeze()).await {
        Ok(()) => send.finish(),
        // The other half of the stream has the reason.
        Err(StreamError::Stopped(_)) => {}
        Err(error) => return Err(error.into()),
    }
    match FrameReader::new(recv, 0).next().await {
        Err(FrameReadError::Stream(error)) => Err(error.into()),
        _ => Ok(()),
    }
}
