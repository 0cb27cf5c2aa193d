//! A key that is held, and its renewal.

use std::fmt;
use std::sync::Arc;

use smalti_base::time::{Duration, Instant};
use smalti_collections::{Key, Value};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::slot::Slot;
use crate::collections::MapWriter;
use crate::observer::{Activity, Outcome, Span};
use crate::task::clock::Clock;
use crate::watch;

/// A key that this node holds. Dropped, it is released in the background.
///
/// Release it before the node shuts down, or the next holder waits until it has expired.
#[must_use = "the key is released when the lease is dropped"]
pub struct Lease<K> {
    key: K,
    token: u64,
    clock: Clock,
    state: watch::Receiver<State>,
    release: DropGuard,
    /// Marks the map as in use by the application.
    _in_use: Arc<DropGuard>,
}

/// The state of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// It is held until then, unless it is renewed before.
    Held(Instant),
    Lost,
    Released,
}

impl<K> Lease<K> {
    /// The key that is held.
    pub const fn key(&self) -> &K {
        &self.key
    }

    /// Higher than the token of every holder of the key before: what is written to under this lease can refuse lower ones.
    #[must_use]
    pub const fn token(&self) -> u64 {
        self.token
    }

    /// Whether the key is still held. Where the answer is yes, no other node holds it at this moment.
    #[must_use]
    pub fn is_held(&self) -> bool {
        matches!(*self.state.borrow(), State::Held(until) if self.clock.now() < until)
    }

    /// Completes when the lease is lost: this node could not renew it in time. Cancellation safe.
    pub async fn lost(&self) {
        let mut state = self.state.clone();
        // An error means that the node has ended, and nothing renews the lease.
        let _ = state.wait_for(|state| *state == State::Lost).await;
    }

    /// Gives the key back, and waits until others can have it. `false` where it was lost before. Where it is dropped before it ends, the
    /// key is released all the same.
    pub async fn release(self) -> bool {
        let Self {
            release, mut state, ..
        } = self;
        drop(release);
        let ended = state.wait_for(|state| !matches!(state, State::Held(_)));
        ended.await.is_ok_and(|state| *state == State::Released)
    }
}

impl<K: fmt::Debug> fmt::Debug for Lease<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease")
            .field("key", &self.key)
            .field("token", &self.token)
            .finish_non_exhaustive()
    }
}

/// Renews a lease until it is released or lost.
pub(super) struct Keeper<K: Key, V: Value> {
    map: MapWriter<K, Slot<V>>,
    clock: Clock,
    key: K,
    slot: Slot<V>,
    /// When the last renewal was asked for that was made.
    renewed: Instant,
    release: CancellationToken,
    state: watch::Sender<State>,
}

/// The task is dropped when the node shuts down. Nothing renews the lease after that.
impl<K: Key, V: Value> Drop for Keeper<K, V> {
    fn drop(&mut self) {
        let is_held = matches!(*self.state.borrow(), State::Held(_));
        if is_held {
            self.state.send_replace(State::Lost);
        }
    }
}

impl<K: Key, V: Value> Keeper<K, V> {
    /// That of an entry that this node has asked for at `asked`, and the lease.
    pub(super) fn new(
        map: MapWriter<K, Slot<V>>,
        clock: Clock,
        key: K,
        slot: Slot<V>,
        asked: Instant,
        in_use: Arc<DropGuard>,
    ) -> (Self, Lease<K>) {
        let release = CancellationToken::new();
        let (sender, state) = watch::channel(State::Held(asked + slot.time_to_live()));
        let lease = Lease {
            key: key.clone(),
            token: slot.token,
            clock: clock.clone(),
            state,
            release: release.clone().drop_guard(),
            _in_use: in_use,
        };
        let keeper = Self {
            map,
            clock,
            key,
            slot,
            renewed: asked,
            release,
            state: sender,
        };
        (keeper, lease)
    }

    pub(super) async fn run(mut self) {
        let mut span = Span::start(Activity::Lease(self.map.id()));
        let end = self.renew().await;
        if end == State::Released {
            span.end(Outcome::Ok);
            self.free().await;
        } else {
            span.end(Outcome::Failed(&"lost"));
            let (leases, token) = (self.map.id().label(), self.slot.token);
            tracing::warn!(%leases, token, "lease lost");
        }
        self.state.send_replace(end);
    }

    fn ends(&self) -> Instant {
        self.renewed + self.slot.time_to_live()
    }

    /// Renews the lease three times within its time to live, and gives what ends it.
    async fn renew(&mut self) -> State {
        let pause = self.slot.time_to_live() / 3;
        let mut next = self.renewed + pause;
        loop {
            crate::select! {
                () = self.release.cancelled() => return State::Released,
                () = self.clock.sleep_until(next.min(self.ends())) => (),
            }
            let asked = self.clock.now();
            if asked >= self.ends() {
                return State::Lost;
            }
            let renewed = self.slot.clone().renewed();
            let exchange = self.exchange(renewed.clone());
            let exchanged = crate::select! {
                // Its outcome does not matter then: the others count from the renewal before.
                () = self.clock.sleep_until(self.ends()) => return State::Lost,
                exchanged = exchange => exchanged,
            };
            next = match exchanged {
                Exchanged::Made => {
                    self.slot = renewed;
                    self.renewed = asked;
                    self.state.send_replace(State::Held(self.ends()));
                    asked + pause
                }
                Exchanged::Behind(slot) => {
                    self.slot = slot;
                    asked
                }
                Exchanged::Taken => return State::Lost,
                Exchanged::Failed => asked + pause / 4 + Duration::from_millis(1),
            };
        }
    }

    /// Puts the next entry in the place of the last one.
    async fn exchange(&self, next: Slot<V>) -> Exchanged<V> {
        let (key, present) = (self.key.clone(), Some(self.slot.clone()));
        match self.map.compare_exchange(key, present, Some(next)).await {
            Ok(Ok(_)) => Exchanged::Made,
            Ok(Err(found)) => match found.output {
                Some(slot) if slot.is_held_by(self.slot.token) => Exchanged::Behind(slot),
                _ => Exchanged::Taken,
            },
            Err(error) => {
                tracing::debug!(%error, "a lease is not renewed yet");
                Exchanged::Failed
            }
        }
    }

    /// Frees the key. Where that fails it expires by itself.
    async fn free(&mut self) {
        while let Exchanged::Behind(slot) = self.exchange(self.slot.clone().freed()).await {
            self.slot = slot;
        }
    }
}

/// The outcome of an exchange.
enum Exchanged<V> {
    Made,
    /// An earlier one was made of which that was not known. This is there now.
    Behind(Slot<V>),
    /// The key belongs to somebody else, or to nobody.
    Taken,
    /// Nobody can tell yet, or it was not made.
    Failed,
}
