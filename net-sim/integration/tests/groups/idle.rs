//! Optimizations for idle groups and connections must not delay the next request.
//!
//! Each test measures requests in simulated time, once directly after other activity and once after
//! each of several idle periods. The hosts follow a common schedule, so that coordinating them
//! causes no traffic.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use smalti_core::declare::FunctionDef;
use smalti_core::groups::{Consistency, Group};
use smalti_core::leases::Leases;
use smalti_core::streams::Raw;
use smalti_core::time::Instant;
use smalti_core::{Network, StoreId, StreamId, function, unique_id};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{AppResult, Simulation};

use crate::groups::journal::{Journal, Line, join};

/// The pause before a request in the baseline run.
const ACTIVE: Duration = Duration::from_millis(100);
/// The idle periods to test. The first ends before a group quiesces, the second ends shortly after
/// it has quiesced, and the third exceeds all idle timeouts.
const IDLE: [Duration; 3] = [
    Duration::from_millis(1_200),
    Duration::from_secs(4),
    Duration::from_secs(60),
];
/// The one-way latency of all links.
const LATENCY: Duration = Duration::from_millis(1);
const ROUND_TRIP: Duration = LATENCY.saturating_mul(2);
/// The time that the hosts have to create their groups.
const STARTUP: Duration = Duration::from_secs(15);
/// The time that a request has to complete before the next slot of the schedule starts.
const SETTLE: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RequestKind {
    Join,
    ReadAtLeader,
    ReadAtFollower,
    ReadAtLearner,
    WriteAtLeader,
    ForwardedWrite,
    TransferLeadership,
    ReplaceVoter,
    WriteAfterLeaderCrash,
    Lock,
    Call,
    StreamMessage,
}

impl RequestKind {
    /// Returns how much slower than the baseline the request may be.
    fn tolerance(self) -> Duration {
        match self {
            // Failure detection depends on the phase of the pings, and elections have jitter.
            Self::WriteAfterLeaderCrash => Duration::from_millis(350),
            // An unused connection is closed after 10 s, and the next call repeats the handshake.
            Self::Call => 3 * ROUND_TRIP,
            _ => ROUND_TRIP,
        }
    }
}

/// The requests to a group, one per slot of the schedule.
const GROUP_REQUESTS: [RequestKind; 9] = [
    RequestKind::Join,
    RequestKind::ReadAtLeader,
    RequestKind::ReadAtFollower,
    RequestKind::ReadAtLearner,
    RequestKind::WriteAtLeader,
    RequestKind::ForwardedWrite,
    RequestKind::TransferLeadership,
    RequestKind::ReplaceVoter,
    RequestKind::WriteAfterLeaderCrash,
];

/// The schedule and the results of one run.
struct Run {
    idle: Duration,
    leader: Cell<&'static str>,
    latencies: RefCell<BTreeMap<RequestKind, Duration>>,
}

impl Run {
    /// Returns the time of the last activity before the request in `slot`.
    fn activity_at(&self, slot: u32) -> Duration {
        STARTUP + (self.idle + SETTLE) * slot
    }

    fn request_at(&self, slot: u32) -> Duration {
        self.activity_at(slot) + self.idle
    }
}

/// One host of a run.
struct IdleHost {
    name: &'static str,
    network: Network,
    started: Instant,
    run: Rc<Run>,
}

impl IdleHost {
    async fn sleep_until(&self, at: Duration) {
        let clock = self.network.clock();
        let elapsed = clock.now().since(self.started);
        assert!(elapsed <= at, "{} is behind the schedule", self.name);
        clock.sleep(at - elapsed).await;
    }

    async fn measure<T>(&self, request: RequestKind, future: impl Future<Output = T>) -> T {
        let clock = self.network.clock();
        let start = clock.now();
        let output = future.await;
        let latency = clock.now().since(start);
        self.run.latencies.borrow_mut().insert(request, latency);
        output
    }

    async fn write(&self, group: &Group<Journal>) -> AppResult {
        let host = self.name.to_owned();
        group.execute(Line { host, number: 0 }).await?;
        Ok(())
    }

    /// Returns whether this host sends `request`.
    fn sends(&self, request: RequestKind, group: &Group<Journal>) -> bool {
        let status = group.status();
        let me = self.network.local().addr().id;
        let mut followers = status
            .voters
            .iter()
            .filter(|id| Some(**id) != status.leader);
        match request {
            RequestKind::Join => false,
            RequestKind::ReadAtLeader
            | RequestKind::WriteAtLeader
            | RequestKind::TransferLeadership => status.is_leader(),
            RequestKind::ReadAtLearner => !status.voters.contains(&me),
            _ => status.stopped.is_none() && followers.next() == Some(&me),
        }
    }

    async fn send(&self, request: RequestKind, group: &Group<Journal>) -> AppResult {
        match request {
            RequestKind::ReadAtLeader
            | RequestKind::ReadAtFollower
            | RequestKind::ReadAtLearner => {
                group.query((), Consistency::Strong).await?;
            }
            RequestKind::TransferLeadership => {
                let leader = group.transfer_leadership(None).await?;
                assert_eq!(group.leader(), Some(leader));
            }
            RequestKind::ReplaceVoter => group.leave().await?,
            _ => self.write(group).await?,
        }
        Ok(())
    }
}

/// Sends this host's share of [`GROUP_REQUESTS`]. Host `d` joins late and is a learner at first.
async fn group_member(host: IdleHost) -> AppResult {
    let online = async {
        let group = join(&host.network).await?;
        assert_eq!(group.when().online().await, Ok(()));
        Ok::<_, smalti_core::Error>(group)
    };
    let is_late = host.name == "d";
    let group = if is_late {
        host.sleep_until(host.run.request_at(0)).await;
        host.measure(RequestKind::Join, online).await?
    } else {
        online.await?
    };
    for (slot, request) in (0..).zip(GROUP_REQUESTS).skip(usize::from(is_late)) {
        host.sleep_until(host.run.activity_at(slot)).await;
        if group.is_leader() {
            host.run.leader.set(host.name);
            host.write(&group).await?;
        }
        let is_sender = host.sends(request, &group);
        host.sleep_until(host.run.request_at(slot)).await;
        if is_sender {
            host.measure(request, host.send(request, &group)).await?;
        }
    }
    pending().await
}

const LOCKS: StoreId = unique_id!("locks");
function!(Echo = fn(u64) -> u64, "echo");

/// Host `a` serves calls and produces messages. Host `b` calls, consumes and locks.
async fn service_user(host: IdleHost) -> AppResult {
    let network = &host.network;
    let stream = StreamId::from("messages");
    let locks = Leases::<u8>::builder(network, LOCKS)
        .online_writer()
        .await?;
    let times = [host.run.activity_at(0), host.run.request_at(0)];
    if host.name == "a" {
        let _handler = Echo::handler(network).serve(|number, _| async move { Ok(number) })?;
        let producer = network.streams().producer::<Raw>();
        let producer = producer.with_stream_id(stream).build()?;
        for at in times {
            host.sleep_until(at).await;
            producer.try_send(Raw::from(vec![0]))?;
        }
        return pending().await;
    }
    if host.name == "b" {
        let caller = Echo::caller(network).build();
        let consumer = network.streams().consumer::<Raw>();
        let mut consumer = consumer.with_stream_id(stream).build()?;
        // Each request is measured twice, and only the second measurement is retained.
        for at in times {
            host.sleep_until(at).await;
            let (message, reply, lock) = futures_util::future::join3(
                host.measure(RequestKind::StreamMessage, consumer.recv()),
                host.measure(RequestKind::Call, caller.call(7)),
                host.measure(RequestKind::Lock, locks.lock(0)),
            )
            .await;
            assert!(message.is_some() && reply == Ok(7));
            assert!(lock?.release().await);
        }
    }
    pending().await
}

/// Runs `app` on the hosts, and returns the latencies of `requests` after `idle`.
fn latencies<F: Future<Output = AppResult> + 'static>(
    hosts: &[&'static str],
    app: fn(IdleHost) -> F,
    requests: &'static [RequestKind],
    idle: Duration,
) -> BTreeMap<RequestKind, Duration> {
    let run = Rc::new(Run {
        idle,
        leader: Cell::new(""),
        latencies: RefCell::default(),
    });
    let limit = run.activity_at(requests.len() as u32);
    let mut simulation = Simulation::new(1).without_tokio_timers().duration(limit);
    for &name in hosts {
        let run = run.clone();
        simulation = simulation.service(name, move |network| {
            let started = network.clock().now();
            let run = run.clone();
            app(IdleHost {
                name,
                network,
                started,
                run,
            })
        });
    }
    let shared = run.clone();
    let simulation = simulation.script(move |control| {
        let run = shared.clone();
        async move {
            control.links(LinkFaults::constant(LATENCY));
            let mut slots = (0..).zip(requests);
            match slots.find(|(_, request)| **request == RequestKind::WriteAfterLeaderCrash) {
                Some((slot, _)) => {
                    control.sleep(run.request_at(slot)).await;
                    control.crash([run.leader.get()]);
                }
                None => control.sleep(run.request_at(0) + SETTLE).await,
            }
            let is_done = || run.latencies.borrow().len() == requests.len();
            control.wait_until(is_done).await;
        }
    });
    simulation.run().expect("all requests complete");
    run.latencies.take()
}

fn assert_idle_is_not_slower<F: Future<Output = AppResult> + 'static>(
    hosts: &[&'static str],
    app: fn(IdleHost) -> F,
    requests: &'static [RequestKind],
) {
    let baseline = latencies(hosts, app, requests, ACTIVE);
    println!("active: {baseline:?}");
    let mut slower = Vec::new();
    for idle in IDLE {
        let measured = latencies(hosts, app, requests, idle);
        println!("idle for {idle:?}: {measured:?}");
        for (request, latency) in measured {
            if latency > baseline[&request] + request.tolerance() {
                slower.push((request, idle, latency));
            }
        }
    }
    assert_eq!(slower, [], "the baseline is {baseline:?}");
}

#[test]
fn group_requests_are_not_slower_after_an_idle_period() {
    assert_idle_is_not_slower(&["a", "b", "c", "d"], group_member, &GROUP_REQUESTS);
}

#[test]
fn locks_calls_and_streams_are_not_slower_after_an_idle_period() {
    let requests = &[
        RequestKind::Lock,
        RequestKind::Call,
        RequestKind::StreamMessage,
    ];
    assert_idle_is_not_slower(&["a", "b", "c"], service_user, requests);
}
