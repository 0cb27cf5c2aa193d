//! `calls-chaos`: hosts `a` and `b` make calls and dispatch jobs. Hosts `b`, `c` and `d` serve
//! these requests.
//!
//! Host `c` is three times slower than the others, and host `d` fails every call immediately.

use std::collections::BTreeSet;

use futures_util::SinkExt;
use futures_util::future::join_all;
use smalti_core::functions::{CallError, Caller, CallerBuilder, Handler};
use smalti_core::{Network, select};
use smalti_sim::rng::{Streams, below};
use smalti_sim::{AppResult, Control, Simulation, reached, sleep};

use super::{Duration, HOSTS, Lifecycle, POLL_INTERVAL, SECOND, Shared};

const CLIENTS: usize = 2;
const WORKERS: std::ops::Range<usize> = 1..4;
const SLOW: usize = 2;
const FAILING: usize = 3;
const MAX_ATTEMPTS: u32 = 3;
const JOB: &str = "job";
const CALL: &str = "call";
const RETRIED: &str = "an idempotent request ran twice";
const UNKNOWN: &str = "a request ended with an unknown outcome";

/// A call or a job.
struct Request {
    client: usize,
    max_runs: u32,
    runs: u32,
    is_job: bool,
    /// Whether the client has received an error which claims that the request never ran.
    is_rejected: bool,
}

#[derive(Default)]
struct RequestLedger {
    requests: Vec<Request>,
    /// The requests for which the client has no result yet.
    open: BTreeSet<usize>,
    /// The number of running jobs at each worker.
    running: [usize; HOSTS.len()],
    /// The numbers of calls and of jobs that each worker has started for each client.
    started: [[[u32; CLIENTS]; HOSTS.len()]; 2],
    is_over: bool,
}

#[derive(Clone, Default)]
struct CallsRun {
    is_idempotent: bool,
    slots: usize,
    lifecycle: Shared<Lifecycle>,
    ledger: Shared<RequestLedger>,
}

pub(super) fn simulation(seed: u64) -> Simulation {
    let mut rng = Streams::new(seed).stream("load");
    let run = CallsRun {
        is_idempotent: below(&mut rng, 2) == 0,
        slots: 1 + below(&mut rng, 2) as usize,
        ..CallsRun::default()
    };
    let mut simulation = Simulation::new(seed)
        .without_tokio_timers()
        .coverage_points([RETRIED, UNKNOWN]);
    for (host, name) in HOSTS.into_iter().enumerate() {
        let run = run.clone();
        simulation = simulation.service(name, move |network| run.clone().node(network, host));
    }
    simulation.script(move |control| run.clone().script(control, seed))
}

/// A running job, which ends when it is dropped.
struct JobSlot(Shared<RequestLedger>, usize);

impl Drop for JobSlot {
    fn drop(&mut self) {
        self.0.lock().running[self.1] -= 1;
    }
}

impl CallsRun {
    async fn node(self, network: Network, host: usize) -> AppResult {
        let functions = if WORKERS.contains(&host) {
            &[CALL, JOB][..]
        } else {
            &[]
        };
        let _handlers: Vec<_> = functions
            .iter()
            .map(|it| self.serve(&network, host, it))
            .collect();
        let load = async {
            if host < CLIENTS {
                let caller = self.caller(&network, CALL).with_timeout(5 * SECOND).build();
                let calls = join_all((0..2).map(|_| self.call(&caller, host)));
                futures_util::future::join(calls, self.dispatch(&network, host))
                    .await
                    .1?;
            }
            std::future::pending().await
        };
        select! {
            result = self.lifecycle.run_until_stopped(&network, host) => result,
            result = load => result,
        }
    }

    fn serve(&self, network: &Network, host: usize, function: &str) -> Handler {
        let (run, clock) = (self.clone(), network.clock());
        let handler = network
            .functions()
            .handler::<usize, usize, String>(function);
        let handler = handler.with_max_concurrent(self.slots).serve(move |id, _| {
            let (slot, clock) = (run.start(id, host), clock.clone());
            async move {
                if slot.is_none() && host == FAILING {
                    return Err("no database".to_owned());
                }
                let scale = if slot.is_some() { 4 } else { 1 } * if host == SLOW { 3 } else { 1 };
                clock
                    .sleep(Duration::from_millis(scale * (20 + id as u64 * 37 % 40)))
                    .await;
                Ok(id)
            }
        });
        handler.expect("the function is served once")
    }

    /// Checks that the request may run, and returns its slot if it is a job.
    fn start(&self, id: usize, host: usize) -> Option<JobSlot> {
        let ledger = &mut *self.ledger.lock();
        let request = &mut ledger.requests[id];
        request.runs += 1;
        assert!(
            !request.is_rejected,
            "request {id} runs after it was reported as not run"
        );
        assert!(
            request.runs <= request.max_runs,
            "request {id} runs too often"
        );
        if request.runs > 1 {
            reached(RETRIED);
        }
        ledger.started[usize::from(request.is_job)][host][request.client] += 1;
        ledger.running[host] += usize::from(request.is_job);
        request.is_job.then(|| JobSlot(self.ledger.clone(), host))
    }

    fn caller(&self, network: &Network, function: &str) -> CallerBuilder<usize, usize, String> {
        let caller = network.functions().caller(function);
        if self.is_idempotent {
            caller.idempotent()
        } else {
            caller
        }
    }

    /// Registers a request, unless the load has ended.
    fn open(&self, client: usize, is_job: bool, max_runs: u32) -> Option<usize> {
        let mut ledger = self.ledger.lock();
        let id = (!ledger.is_over).then_some(ledger.requests.len())?;
        let max_runs = if self.is_idempotent { max_runs } else { 1 };
        ledger.requests.push(Request {
            client,
            max_runs,
            runs: 0,
            is_job,
            is_rejected: false,
        });
        ledger.open.insert(id);
        Some(id)
    }

    fn end(&self, id: usize, error: Option<CallError<String>>) {
        let ledger = &mut *self.ledger.lock();
        assert!(ledger.open.remove(&id), "request {id} has ended twice");
        let request = &mut ledger.requests[id];
        match error {
            None | Some(CallError::Application(_)) => {
                assert!(request.runs > 0, "request {id} never ran");
            }
            Some(error) => {
                request.is_rejected = !error.may_have_run();
                assert!(
                    !request.is_rejected || request.runs == 0,
                    "request {id} ran despite: {error}"
                );
                if error == CallError::Unknown {
                    reached(UNKNOWN);
                }
            }
        }
    }

    async fn call(&self, caller: &Caller<usize, usize, String>, client: usize) {
        for number in 0_u64.. {
            let has_key = number % 4 == 0;
            let Some(id) = self.open(client, false, if has_key { 1 } else { u32::MAX }) else {
                return;
            };
            let result = match number % 4 {
                0 => caller.with_key((id as u128).to_le_bytes()).call(id).await,
                1 => caller.routed_by(number.to_le_bytes()).call(id).await,
                _ => caller.call(id).await,
            };
            assert!(
                result.as_ref().ok().is_none_or(|reply| *reply == id),
                "wrong reply"
            );
            self.end(id, result.err());
            sleep(3 * POLL_INTERVAL).await;
        }
    }

    async fn dispatch(&self, network: &Network, client: usize) -> AppResult {
        let (done, failed) = (self.clone(), self.clone());
        let jobs = self.caller(network, JOB).dispatcher().with_in_flight(10);
        let jobs = jobs
            .with_max_attempts(MAX_ATTEMPTS)
            .on_done(move |id| done.end(id, None));
        let mut jobs = jobs
            .on_failed(move |id, error| failed.end(id, Some(error)))
            .build();
        while let Some(id) = self.open(client, true, MAX_ATTEMPTS) {
            jobs.send(id).await?;
        }
        Ok(jobs.close().await?)
    }

    async fn script(self, control: Control, seed: u64) {
        let mut rng = Streams::new(seed).stream("faults");
        self.lifecycle.disturb(&control, &mut rng, CLIENTS).await;
        self.ledger.lock().started = Default::default();
        let first_calm = self.ledger.lock().requests.len();
        let has_settled = || {
            let ledger = self.ledger.lock();
            let all_are_used = ledger.started[1][WORKERS]
                .iter()
                .flatten()
                .all(|jobs| *jobs > 2);
            all_are_used && ledger.open.range(..first_calm).next().is_none()
        };
        control
            .eventually(
                60 * SECOND,
                "every worker serves every dispatcher",
                has_settled,
            )
            .await;
        self.check_utilization(&control).await;
        self.ledger.lock().is_over = true;
        let all_have_ended = || self.ledger.lock().open.is_empty();
        control
            .eventually(15 * SECOND, "all requests end", all_have_ended)
            .await;
    }

    /// Checks that no worker is idle while both dispatchers have a backlog, and that the
    /// dispatchers share the workers fairly.
    async fn check_utilization(&self, control: &Control) {
        self.ledger.lock().started = Default::default();
        let mut busy_at = [control.elapsed(); HOSTS.len()];
        for _ in 0..600 {
            control.sleep(SECOND / 100).await;
            for worker in WORKERS {
                if self.ledger.lock().running[worker] >= self.slots {
                    busy_at[worker] = control.elapsed();
                }
                let idle = control.elapsed() - busy_at[worker];
                assert!(
                    idle < 2 * SECOND,
                    "{} has had a free slot for {idle:?} while jobs wait",
                    HOSTS[worker]
                );
            }
        }
        let [calls, jobs] = self.ledger.lock().started;
        let [a, b] = [0, 1].map(|client| jobs.iter().map(|it| it[client]).sum::<u32>());
        assert!(
            a.min(b) * 3 >= a.max(b),
            "the dispatchers have started {a} and {b} jobs"
        );
        let [failed, all] = [&calls[FAILING..], &calls].map(|it| it.iter().flatten().sum::<u32>());
        assert!(
            failed * 3 <= all,
            "the failing handler has received {failed} of {all} calls"
        );
    }
}
