//! Runs the node's failure [detector](Detector), which groups, calls and streams share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use smalti_base::id::{Incarnation, PeerId};
use smalti_base::liveness::{Detector, Sample, Traffic};
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use tokio::sync::Notify;

use crate::runtime::{Connection, Runtime};
use crate::task::Tasks;
use crate::watch;

/// The peers that are suspected to have failed.
pub(crate) type Suspects = Arc<BTreeSet<PeerId>>;

/// A handle to the failure detector.
#[derive(Clone)]
pub(crate) struct Liveness(Arc<LivenessShared>);

struct LivenessShared {
    runtime: Arc<dyn Runtime>,
    local: PeerId,
    period: Duration,
    state: Mutex<LivenessState>,
    suspects: watch::Sender<Suspects>,
    /// Notified when the first connection to a peer opens, or the last one closes.
    connected: watch::Sender<()>,
    /// Wakes the idle task when a watch starts.
    started: Notify,
}

struct LivenessState {
    detector: Detector,
    connections: BTreeMap<PeerId, PeerConnections>,
}

#[derive(Default)]
struct PeerConnections {
    /// All admitted connections, including replaced ones that are still in use.
    open: Vec<Arc<dyn Connection>>,
    /// The packets of the closed connections. If the total fell at a close, the detector would miss
    /// a heartbeat in the same sample, and could suspect a healthy peer.
    closed_received: u64,
}

fn sample(connections: Option<&PeerConnections>) -> Sample {
    let all = || connections.into_iter().flat_map(|it| &it.open);
    let closed = connections.map_or(0, |it| it.closed_received);
    Sample {
        received: closed + all().map(|it| it.received()).sum::<u64>(),
        rtt: all().map(|it| it.rtt()).min().unwrap_or_default(),
    }
}

impl Liveness {
    pub(super) fn start(tasks: &Tasks, local: PeerId, heartbeat_interval: Duration) -> Self {
        let detector = Detector::new(heartbeat_interval);
        let liveness = Self(Arc::new(LivenessShared {
            runtime: tasks.runtime().clone(),
            local,
            period: detector.period(),
            state: Mutex::new(LivenessState {
                detector,
                connections: BTreeMap::new(),
            }),
            suspects: watch::Sender::new(Suspects::default()),
            connected: watch::Sender::new(()),
            started: Notify::new(),
        }));
        tasks.spawn("failure detector", liveness.clone().run());
        liveness
    }

    /// Returns the interval at which the detector samples a watched peer.
    pub(crate) fn period(&self) -> Duration {
        self.0.period
    }

    /// Returns the latest period in which this process did not run, or ran too slowly.
    pub(crate) fn last_pause(&self) -> Option<std::ops::Range<smalti_base::time::Instant>> {
        let mut state = self.0.state.lock().ignore_poison();
        state.detector.last_pause(self.0.runtime.now())
    }

    /// Returns whether there is a connection to `peer` for any protocol.
    pub(super) fn is_connected(&self, peer: &PeerId) -> bool {
        let state = self.0.state.lock().ignore_poison();
        state.connections.contains_key(peer)
    }

    /// Returns a receiver that is notified of later changes of
    /// [`is_connected`](Self::is_connected).
    pub(crate) fn subscribe_to_connections(&self) -> watch::Receiver<()> {
        let mut receiver = self.0.connected.subscribe();
        receiver.borrow_and_update();
        receiver
    }

    pub(crate) fn suspects(&self) -> Suspects {
        self.0.suspects.borrow().clone()
    }

    /// Returns a receiver that is notified of later changes.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Suspects> {
        let mut receiver = self.0.suspects.subscribe();
        receiver.borrow_and_update();
        receiver
    }

    /// Watches `peer` until the result is dropped. The local node is never watched.
    pub(crate) fn watch(&self, peer: PeerId, traffic: Traffic) -> Option<PeerWatch> {
        if peer == self.0.local {
            return None;
        }
        self.update(|state| {
            if state.detector.is_idle() {
                self.0.started.notify_one();
            }
            let sample = sample(state.connections.get(&peer));
            state
                .detector
                .watch(self.0.runtime.now(), peer, traffic, sample);
        });
        Some(PeerWatch {
            liveness: self.clone(),
            peer,
            traffic,
        })
    }

    /// Registers `connection` with the detector, which counts its packets, and discards the probes
    /// that the peer sends. Never completes.
    pub(super) async fn monitor(&self, connection: Arc<dyn Connection>, incarnation: Incarnation) {
        let peer = connection.peer();
        self.update(|state| {
            state
                .connections
                .entry(peer)
                .or_default()
                .open
                .push(connection.clone());
            state.detector.connected(peer, incarnation);
        });
        let _monitored = Monitored(self, &connection);
        while connection.read_datagram().await.is_ok() {}
        std::future::pending::<()>().await;
    }

    /// Changes the state, and publishes the suspects if they have changed.
    fn update<T>(&self, change: impl FnOnce(&mut LivenessState) -> T) -> T {
        let mut state = self.0.state.lock().ignore_poison();
        let connected = state.connections.len();
        let output = change(&mut state);
        if state.connections.len() != connected {
            self.0.connected.send_replace(());
        }
        let suspects = state.detector.suspects();
        if **self.0.suspects.borrow() != *suspects {
            self.0.suspects.send_replace(Arc::new(suspects.clone()));
        }
        output
    }

    async fn run(self) {
        let runtime = &self.0.runtime;
        loop {
            while self.update(|state| state.detector.is_idle()) {
                self.0.started.notified().await;
            }
            runtime
                .sleep_until(runtime.now() + self.0.period, "failure detector")
                .await;
            self.update(
                |LivenessState {
                     detector,
                     connections,
                 }| {
                    for peer in detector.tick(runtime.now(), |peer| sample(connections.get(peer))) {
                        // The datagram is a probe, which the peer's transport acknowledges. A send
                        // error can be ignored: it means that the connection has closed, and the
                        // detector then correctly sees no acknowledgement.
                        if let Some(newest) = connections.get(&peer).and_then(|all| all.open.last())
                        {
                            let _ = newest.send_datagram(Bytes::new());
                        }
                    }
                },
            );
        }
    }
}

/// Removes a connection from the detector when it is dropped.
struct Monitored<'a>(&'a Liveness, &'a Arc<dyn Connection>);

impl Drop for Monitored<'_> {
    fn drop(&mut self) {
        let peer = self.1.peer();
        self.0.update(|state| {
            let all = state.connections.entry(peer).or_default();
            all.open.retain(|it| !Arc::ptr_eq(it, self.1));
            all.closed_received += self.1.received();
            if all.open.is_empty() {
                state.connections.remove(&peer);
            }
        });
    }
}

/// A guard that makes the failure detector watch a peer until the guard is dropped.
pub(crate) struct PeerWatch {
    liveness: Liveness,
    peer: PeerId,
    traffic: Traffic,
}

impl Drop for PeerWatch {
    fn drop(&mut self) {
        let now = self.liveness.0.runtime.now();
        self.liveness
            .update(|state| state.detector.unwatch(now, self.peer, self.traffic));
    }
}
