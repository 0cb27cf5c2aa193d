//! The handle of an endpoint.

use std::net::SocketAddr;
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::wire::{Alpn, CloseCode};
use smalti_core::runtime::{BoxFuture, Connection, DialError, Endpoint, RelayPaths};
use tokio::sync::oneshot;

use super::connection::{ConnectionRef, SimConnection};
use super::paths::SimRelayPaths;
use super::{EndpointShared, wait_for};
use crate::link::{DialFailure, Handle};

pub(super) struct SimEndpoint(pub(super) Arc<EndpointShared>);

impl Drop for SimEndpoint {
    fn drop(&mut self) {
        self.0.lock().released = true;
        self.0.lock().wake_driver();
    }
}

impl SimEndpoint {
    /// Returns a handle to the connection if it is still open and uses one of `protocols`.
    fn connection(&self, handle: Handle, protocols: &[Alpn]) -> Option<Arc<dyn Connection>> {
        let state = self.0.lock();
        let waiting = state.connections.get(&handle)?.clone();
        let (peer, protocol, side, _) = state.machine.describe(handle)?;
        drop(state);
        let known = |known: &&Alpn| known.as_str() == &*protocol;
        let protocol = protocols.iter().find(known).copied();
        Some(Arc::new(SimConnection(Arc::new(ConnectionRef {
            shared: self.0.clone(),
            handle,
            waiting,
            peer,
            protocol: protocol?,
            side,
        }))))
    }
}

/// Cancels a dial if its future is dropped.
struct DialGuard<'a> {
    shared: &'a Arc<EndpointShared>,
    handle: Handle,
    taken: bool,
}

impl Drop for DialGuard<'_> {
    fn drop(&mut self) {
        if self.taken {
            return;
        }
        let now = self.shared.now();
        let mut state = self.shared.lock();
        if state.dials.remove(&self.handle).is_some() {
            state.machine.cancel_dial(self.handle);
        } else if state.connections.remove(&self.handle).is_some() {
            // The dial has succeeded, but the caller never received the connection.
            state
                .machine
                .close(now, self.handle, CloseCode::CANCELLED, "");
            state.machine.forget(self.handle);
        }
        state.wake_driver();
    }
}

impl Endpoint for SimEndpoint {
    fn addresses(&self) -> Vec<SocketAddr> {
        vec![self.0.address()]
    }

    fn addresses_changed(&self) -> BoxFuture<'_, ()> {
        let changed = self.0.run.lock().addresses.changed.clone();
        Box::pin(async move {
            let has_moved = || {
                let now = self.0.address();
                let before = std::mem::replace(&mut self.0.lock().reported_address, now);
                (before != now).then_some(())
            };
            wait_for(&changed, has_moved).await;
        })
    }

    /// Returns the handle for managing relayed paths. Returns `None` if no host is behind a NAT, so
    /// that nodes do not search for relays unnecessarily.
    fn relay_paths(&self) -> Option<Arc<dyn RelayPaths>> {
        let has_routers = !self.0.run.lock().routers.is_empty();
        has_routers.then(|| Arc::new(SimRelayPaths(self.0.clone())) as _)
    }

    fn dial(
        &self,
        peer: Option<PeerId>,
        addresses: Vec<SocketAddr>,
        protocol: Alpn,
    ) -> BoxFuture<'_, Result<Arc<dyn Connection>, DialError>> {
        Box::pin(async move {
            if addresses.is_empty() {
                return Err(DialError::NoAddress { peer });
            }
            let now = self.0.now();
            let (sender, done) = oneshot::channel();
            let handle = {
                let mut state = self.0.lock();
                if state.driver_exited {
                    return Err(DialError::EndpointClosed);
                }
                let name = protocol.as_str().into();
                let handle = state.machine.dial(now, peer, addresses.clone(), name);
                state.dials.insert(handle, sender);
                handle
            };
            let mut guard = DialGuard {
                shared: &self.0,
                handle,
                taken: false,
            };
            self.0.lock().wake_driver();
            match done.await.unwrap_or(Err(DialFailure::EndpointClosed)) {
                Ok(()) => {
                    let connection = self.connection(handle, &[protocol]);
                    guard.taken = connection.is_some();
                    connection.ok_or(DialError::EndpointClosed)
                }
                Err(DialFailure::Unreachable) => Err(DialError::Unreachable { peer, addresses }),
                Err(DialFailure::WrongPeer(address)) => Err(match peer {
                    Some(peer) => DialError::WrongPeer { peer, address },
                    None => DialError::Unreachable { peer, addresses },
                }),
                Err(DialFailure::WrongProtocol) => Err(DialError::WrongAlpn { peer, protocol }),
                Err(DialFailure::EndpointClosed) => Err(DialError::EndpointClosed),
            }
        })
    }

    fn accept(&self) -> BoxFuture<'_, Option<Arc<dyn Connection>>> {
        Box::pin(async move {
            loop {
                let next = wait_for(&self.0.incoming, || {
                    let mut state = self.0.lock();
                    match state.incoming.pop_front() {
                        Some(handle) => Some(Some(handle)),
                        None => state.driver_exited.then_some(None),
                    }
                });
                // Skip connections that have already been closed.
                if let Some(connection) = self.connection(next.await?, &self.0.protocols) {
                    return Some(connection);
                }
            }
        })
    }

    fn close(&self, code: CloseCode) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let now = self.0.now();
            self.0.lock().machine.close_all(now, code);
            self.0.lock().wake_driver();
            wait_for(&self.0.drained, || {
                self.0.lock().driver_exited.then_some(())
            })
            .await;
        })
    }
}
