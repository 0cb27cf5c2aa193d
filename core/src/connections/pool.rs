//! Drives one [`PoolSlot`] for each peer and protocol.
//!
//! One lock holds all slots. The task that has an input runs the state machine, and executes its
//! outputs under that lock.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use smalti_base::id::{Incarnation, PeerId};
use smalti_base::sync::IgnorePoison;
use smalti_base::tie_break::Candidate;
use smalti_base::time::Instant;
use smalti_base::wire::Alpn;
use smalti_discovery::connections::{
    Acquisition, CloseRule, ConnectionNumber, ConnectionUse, PoolSlot, SlotInput, SlotOutput,
};
use smalti_messaging::functions::FUNCTIONS_ALPN;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::handshake::PeerHello;
use super::{ConnectionGuard, LinkError};
use crate::runtime::{Connection, oneshot};
use crate::task::Tasks;
use crate::task::timer::Timer;
use crate::watch;

/// The peer and the protocol of a connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SlotKey {
    pub(super) peer: PeerId,
    pub(super) protocol: Alpn,
}

impl SlotKey {
    pub(super) fn of(connection: &dyn Connection) -> Self {
        Self {
            peer: connection.peer(),
            protocol: connection.protocol(),
        }
    }
}

/// A connection whose peer is admitted.
pub(super) struct AdmittedConnection {
    pub(super) number: ConnectionNumber,
    pub(super) connection: Arc<dyn Connection>,
    pub(super) peer_hello: PeerHello,
    /// Cancelled when no further call may start on the connection.
    pub(super) retired: CancellationToken,
    /// Cancelled when `GOAWAY` must be sent.
    pub(super) goaway: CancellationToken,
    /// Wakes the timer of the connection.
    pub(super) rearm: Notify,
}

impl AdmittedConnection {
    pub(super) fn key(&self) -> SlotKey {
        SlotKey::of(&*self.connection)
    }
}

/// The result of a dial, once it has ended.
pub(super) type DialResult = Option<Result<(), LinkError>>;

/// The result of [`ConnectionPool::acquire`].
pub(super) enum Acquired {
    Guard(ConnectionGuard),
    /// The caller must dial, report the end of the dial, and then send its result.
    Dial(watch::Sender<DialResult>),
    Wait(watch::Receiver<DialResult>),
}

/// The connections of a node.
pub(super) struct ConnectionPool {
    pub(super) tasks: Tasks,
    local: PeerId,
    /// The number of protocol violations by peers.
    pub(super) violations: AtomicU64,
    /// Cancelled when the connections for calls begin to drain.
    pub(super) draining: CancellationToken,
    /// The number of long pauses that the slots have been told of.
    long_pauses: AtomicU64,
    next_number: AtomicU64,
    slots: Mutex<BTreeMap<SlotKey, SlotResources>>,
}

struct SlotResources {
    machine: PoolSlot,
    connections: BTreeMap<ConnectionNumber, Arc<AdmittedConnection>>,
    /// The result of the latest dial.
    dial: Option<watch::Receiver<DialResult>>,
    /// Dropped when the slot has drained.
    drained: Option<oneshot::Sender<()>>,
}

impl SlotResources {
    fn current(&self) -> Option<&Arc<AdmittedConnection>> {
        self.connections.get(&self.machine.current()?)
    }

    /// Passes an input to the state machine, and executes the outputs.
    fn handle(&mut self, now: Instant, input: SlotInput) {
        self.machine.handle(now, input);
        self.run_outputs();
    }

    /// Forgets the current connection if the transport has closed it.
    fn notice_loss(&mut self, now: Instant) {
        let is_lost = |it: &&Arc<AdmittedConnection>| it.connection.close_reason().is_some();
        if let Some(lost) = self.current().filter(is_lost) {
            self.handle(now, SlotInput::Lost(lost.number));
        }
    }

    fn run_outputs(&mut self) {
        while let Some(output) = self.machine.poll_output() {
            match output {
                SlotOutput::Retire(number) => {
                    self.connections[&number].retired.cancel();
                    self.connections[&number].rearm.notify_one();
                }
                SlotOutput::SendGoAway(number) => self.connections[&number].goaway.cancel(),
                SlotOutput::Close(number, code) => {
                    if let Some(closed) = self.connections.remove(&number) {
                        closed.connection.close(code, "");
                    }
                }
            }
        }
        self.drained.take_if(|_| self.machine.is_drained());
    }
}

impl ConnectionPool {
    pub(super) fn new(tasks: Tasks, local: PeerId) -> Arc<Self> {
        Arc::new(Self {
            tasks,
            local,
            violations: AtomicU64::new(0),
            draining: CancellationToken::new(),
            long_pauses: AtomicU64::new(0),
            next_number: AtomicU64::new(0),
            slots: Mutex::default(),
        })
    }

    /// Returns the rule by which the connections of `key` close. Closing the connection of a node
    /// to itself affects no stream.
    pub(super) fn close_rule(&self, key: SlotKey) -> CloseRule {
        if key.protocol == FUNCTIONS_ALPN && key.peer != self.local {
            CloseRule::GoAway
        } else {
            CloseRule::Unannounced
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<SlotKey, SlotResources>> {
        self.slots.lock().ignore_poison()
    }

    /// Runs `step` on the slot of `key`, which exists only while it is not empty.
    fn update<T>(&self, key: SlotKey, step: impl FnOnce(Instant, &mut SlotResources) -> T) -> T {
        let now = self.tasks.runtime().now();
        let mut slots = self.lock();
        let slot = slots.entry(key).or_insert_with(|| {
            let rule = self.close_rule(key);
            let mut machine = PoolSlot::new(self.local, key.peer, rule);
            if rule == CloseRule::GoAway && self.draining.is_cancelled() {
                machine.handle(now, SlotInput::Drain);
            }
            SlotResources {
                machine,
                connections: BTreeMap::new(),
                dial: None,
                drained: None,
            }
        });
        let output = step(now, slot);
        slot.run_outputs();
        if slot.machine.is_empty() {
            slots.remove(&key);
        }
        output
    }

    pub(super) fn handle(&self, key: SlotKey, input: SlotInput) {
        self.update(key, |now, slot| slot.handle(now, input));
    }

    /// Passes a long pause of this node to the slots, if there has been one since the last call.
    pub(super) fn notice_pause(&self) {
        let pauses = self.tasks.long_pauses();
        if pauses <= self.long_pauses.load(Ordering::Acquire) {
            return;
        }
        // The count changes last, so that other threads wait until the connections are closed.
        let mut slots = self.lock();
        if pauses > self.long_pauses.load(Ordering::Acquire) {
            let now = self.tasks.runtime().now();
            for (_, slot) in slots.iter_mut().filter(|(key, _)| key.peer != self.local) {
                slot.handle(now, SlotInput::Paused);
            }
            self.long_pauses.store(pauses, Ordering::Release);
        }
    }

    /// Closes the connection for calls to `peer`, if it belongs to another incarnation.
    ///
    /// A handshake for any protocol ends the suspicion of a crashed peer. Calls would then be
    /// written to the connection of its previous process, and have an unknown outcome.
    fn notice_restart(&self, peer: PeerId, incarnation: Incarnation) {
        let protocol = FUNCTIONS_ALPN;
        self.update(SlotKey { peer, protocol }, |now, slot| {
            let is_dead = |it: &&Arc<AdmittedConnection>| it.peer_hello.incarnation != incarnation;
            if let Some(dead) = slot.current().filter(is_dead) {
                slot.handle(now, SlotInput::Lost(dead.number));
            }
        });
    }

    /// See [`PoolSlot::acquire`].
    pub(super) fn acquire(self: &Arc<Self>, key: SlotKey) -> Result<Acquired, LinkError> {
        self.notice_pause();
        self.update(key, |now, slot| {
            slot.notice_loss(now);
            match slot.machine.acquire() {
                Acquisition::Ready(number) => {
                    let admitted = slot.connections[&number].clone();
                    let kind = ConnectionUse::Acquired;
                    let guard = ConnectionGuard::new(self.clone(), admitted, kind);
                    Ok(Acquired::Guard(guard))
                }
                Acquisition::Dial => {
                    let (sender, receiver) = watch::channel(None);
                    slot.dial = Some(receiver);
                    Ok(Acquired::Dial(sender))
                }
                Acquisition::Wait => {
                    let dial = slot.dial.clone();
                    Ok(Acquired::Wait(dial.expect("a dial has started")))
                }
                Acquisition::Refused => Err(LinkError::ShuttingDown),
            }
        })
    }

    /// Returns the guard for a stream that the peer has opened.
    pub(super) fn accept(self: &Arc<Self>, admitted: &Arc<AdmittedConnection>) -> ConnectionGuard {
        self.handle(admitted.key(), SlotInput::Accepted(admitted.number));
        ConnectionGuard::new(self.clone(), admitted.clone(), ConnectionUse::Accepted)
    }

    /// See [`PoolSlot::begin_handshake`].
    pub(super) fn begin_handshake(&self, key: SlotKey) -> Result<RunningHandshake<'_>, LinkError> {
        let may_begin = self.update(key, |_, slot| slot.machine.begin_handshake());
        let handshake = may_begin.then(|| RunningHandshake { pool: self, key });
        handshake.ok_or(LinkError::ShuttingDown)
    }

    /// Adds a connection whose peer is admitted.
    pub(super) fn install(
        &self,
        connection: Arc<dyn Connection>,
        peer_hello: PeerHello,
    ) -> Arc<AdmittedConnection> {
        // The pause has ended before this connection was established.
        self.notice_pause();
        self.notice_restart(connection.peer(), peer_hello.incarnation);
        let candidate = Candidate {
            incarnation: peer_hello.incarnation,
            side: connection.side(),
        };
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let admitted = Arc::new(AdmittedConnection {
            number,
            connection,
            peer_hello,
            retired: CancellationToken::new(),
            goaway: CancellationToken::new(),
            rearm: Notify::new(),
        });
        self.update(admitted.key(), |now, slot| {
            slot.notice_loss(now);
            slot.connections.insert(number, admitted.clone());
            slot.handle(now, SlotInput::Admitted(number, candidate));
        });
        admitted
    }

    /// Returns the current connections to the peers that `is_selected` accepts.
    pub(super) fn current(&self, is_selected: impl Fn(PeerId) -> bool) -> Vec<Arc<dyn Connection>> {
        let slots = self.lock();
        let selected = slots.iter().filter(|(key, _)| is_selected(key.peer));
        let current = selected.filter_map(|(_, slot)| slot.current());
        current.map(|it| it.connection.clone()).collect()
    }

    /// Handles the timeouts of a connection. Never completes.
    pub(super) async fn run_timer(&self, admitted: &AdmittedConnection) {
        let mut timer = Timer::new(self.tasks.runtime().clone());
        loop {
            let timeout = self.update(admitted.key(), |now, slot| {
                slot.machine.expire(now, admitted.number);
                slot.machine.timeout(admitted.number)
            });
            crate::select! {
                () = admitted.rearm.notified() => {},
                _ = timer.until(timeout.map(|at| (at, "unused connection"))) => {},
            }
        }
    }

    /// Retires the connections for calls, and waits until no call of a peer is unanswered.
    pub(super) async fn drain(&self) {
        self.draining.cancel();
        let keys = Vec::from_iter(self.lock().keys().copied());
        let mut pending = Vec::new();
        for key in keys {
            if self.close_rule(key) == CloseRule::GoAway {
                let (sender, drained) = oneshot::channel();
                self.update(key, |now, slot| {
                    slot.drained = Some(sender);
                    slot.handle(now, SlotInput::Drain);
                });
                pending.push(drained);
            }
        }
        for drained in pending {
            // The sender is only ever dropped.
            let _ = drained.await;
        }
    }
}

/// A guard that ends a handshake when it is dropped.
pub(super) struct RunningHandshake<'a> {
    pool: &'a ConnectionPool,
    key: SlotKey,
}

impl Drop for RunningHandshake<'_> {
    fn drop(&mut self) {
        self.pool.handle(self.key, SlotInput::HandshakeEnded);
    }
}
