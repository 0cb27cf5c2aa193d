//! Every host makes single calls and bursts of calls, and every server handles both.

mod transfers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use smalti_base::sync::IgnorePoison;
use smalti_core::functions::{CallError, Caller, CallerBuilder, Handler};
use smalti_core::{Network, select};
use smalti_sim::{
    AppResult, Control, Phase, Replica, Workload, phase, reached, sleep, wait_for_phase,
};

use self::transfers::Transfers;
use crate::system::attempts::{Actor, OperationKind};
use crate::system::run::{Failure, SystemRun, is_server, serve};
use crate::system::{SECOND, SERVERS};
use crate::values::Payload;

const CALL: &str = "call";
const BURST: &str = "burst";
const PROBE: &str = "probe";

/// The default timeout of a call.
const TIMEOUT: Duration = Duration::from_secs(30);
const SMALL_CALL: OperationKind = OperationKind::call("small call", TIMEOUT);
const ROUTED_CALL: OperationKind = OperationKind::call("routed call", TIMEOUT);
const BURST_CALL: OperationKind = OperationKind::call("call of a burst", TIMEOUT);
const REMOTE_CALL: OperationKind = OperationKind::call("call to another server", TIMEOUT).short();

#[derive(Debug)]
struct Request {
    client: String,
    runs_max: u32,
    runs: u32,
    /// Whether the client has received an error which claims that the request never ran.
    is_rejected: bool,
}

#[derive(Default)]
struct RequestLedger {
    requests: BTreeMap<u64, Request>,
    /// The hosts that have received a reply to a call.
    answered: BTreeSet<String>,
    /// The pairs of a host and a server that has started a call of its bursts.
    assignments: BTreeSet<(String, String)>,
}

/// The ledger, which handlers share although they must be `Send`.
#[derive(Clone, Default)]
struct Requests(Arc<Mutex<RequestLedger>>);

impl Requests {
    fn lock(&self) -> MutexGuard<'_, RequestLedger> {
        self.0.lock().ignore_poison()
    }

    fn open(&self, id: u64, client: &str, runs_max: u32) {
        let request = Request {
            client: client.to_owned(),
            runs_max,
            runs: 0,
            is_rejected: false,
        };
        self.lock().requests.insert(id, request);
    }

    /// Checks that the request may run, and returns its client.
    fn start(&self, id: u64) -> String {
        let mut ledger = self.lock();
        let request = ledger
            .requests
            .get_mut(&id)
            .expect("a client has sent the request");
        request.runs += 1;
        assert!(
            !request.is_rejected,
            "request {id} runs after it was reported as not run"
        );
        assert!(
            request.runs <= request.runs_max,
            "request {id} runs too often"
        );
        if request.runs > 1 {
            reached("an idempotent request ran twice");
        }
        request.client.clone()
    }

    fn end(&self, id: u64, error: Option<&CallError<String>>) {
        let ledger = &mut *self.lock();
        let request = ledger
            .requests
            .get_mut(&id)
            .expect("a client has sent the request");
        match error {
            None | Some(CallError::Application(_)) => {
                assert!(request.runs > 0, "request {id} never ran");
            }
            Some(error) if error.may_have_applied() => reached("a request had an unknown outcome"),
            Some(error) => {
                assert!(request.runs == 0, "request {id} ran despite: {error}");
                request.is_rejected = true;
            }
        }
    }
}

pub(super) struct CallWorkload {
    run: SystemRun,
    is_idempotent: bool,
    requests: Requests,
    transfers: Transfers,
}

impl CallWorkload {
    pub(super) fn new(run: SystemRun) -> Self {
        let requests = Requests::default();
        Self {
            is_idempotent: run.roll(2) == 0,
            transfers: Transfers::new(run.clone(), requests.clone()),
            requests,
            run,
        }
    }

    fn handle(
        &self,
        network: &Network,
        replica: &Replica,
        function: &'static str,
    ) -> Result<Handler, smalti_core::Error> {
        let requests = self.requests.clone();
        let clock = network.clock();
        let worker = replica.name().to_owned();
        let mut builder = network
            .functions()
            .handler::<Payload, Payload, String>(function);
        // A burst exceeds the slots of one handler, so the caller must use the others.
        if function == BURST || !self.run.setup.has_shipped_settings {
            builder = builder.with_max_concurrent(2);
        }
        if let Some(validator) = self.run.setup.access.validator() {
            builder = builder.require_ticket(validator);
        }
        builder.serve(move |Payload(id), _| {
            let client = requests.start(id);
            if function == BURST {
                requests.lock().assignments.insert((client, worker.clone()));
            }
            let clock = clock.clone();
            async move {
                clock.sleep(Duration::from_millis(20 + id * 37 % 400)).await;
                match id % 11 {
                    0 => Err("no database".to_owned()),
                    _ => Ok(Payload(id)),
                }
            }
        })
    }

    fn caller(&self, network: &Network, function: &str) -> CallerBuilder<Payload, Payload, String> {
        let builder = network.functions().caller(function);
        if self.is_idempotent {
            builder.idempotent()
        } else {
            builder
        }
    }

    async fn call(&self, network: &Network, actor: Actor<'_>) -> Failure {
        let run = &self.run;
        let caller = self.caller(network, CALL).build();
        while phase() < Phase::Check {
            let id = run.unique();
            match run.roll(3) {
                0 => {
                    let caller = caller.routed_by(id.to_le_bytes());
                    self.call_once(actor, ROUTED_CALL, &caller, id).await;
                }
                _ => self.call_once(actor, SMALL_CALL, &caller, id).await,
            }
            run.pause().await;
        }
        std::future::pending().await
    }

    /// Calls another server once a second. A call to a failed server may wait until its timeout, so
    /// the calls overlap.
    async fn probe(&self, network: &Network, replica: &Replica) -> Failure {
        let functions = network.functions();
        let local = network.local().id();
        let handler = functions.handler::<(), (), String>(PROBE);
        let _handler = is_server(replica)
            .then(|| handler.serve(|(), _| async { Ok(()) }))
            .transpose()?;
        let caller = functions.caller::<(), (), String>(PROBE);
        let caller = caller.require(move |peer| *peer.id() != local).build();
        let call = |()| async {
            let actor = self.run.actor(replica);
            if actor.perform(REMOTE_CALL, caller.call(())).await.is_ok() {
                self.run.record_progress(CALL, replica);
            }
        };
        let seconds = stream::repeat(()).then(|()| sleep(SECOND));
        seconds.for_each_concurrent(None, call).await;
        unreachable!("the stream is endless")
    }

    async fn call_once(
        &self,
        actor: Actor<'_>,
        kind: OperationKind,
        caller: &Caller<Payload, Payload, String>,
        id: u64,
    ) {
        let host = actor.replica.name();
        self.requests
            .open(id, host, if self.is_idempotent { u32::MAX } else { 1 });
        let is_refusal = |error: &_| matches!(error, CallError::Application(_));
        let result = actor
            .request(kind, caller.call(Payload(id)), is_refusal)
            .await;
        if let Ok(reply) = result {
            assert_eq!(reply, Payload(id), "a call has the reply of another");
            self.requests.lock().answered.insert(host.to_owned());
        }
        self.requests.end(id, result.err().as_ref());
    }

    async fn call_in_bursts(&self, network: &Network, actor: Actor<'_>) -> Failure {
        let run = &self.run;
        let caller = self.caller(network, BURST).build();
        while phase() < Phase::Check {
            let calls = (0..=run.roll(10))
                .map(|_| self.call_once(actor, BURST_CALL, &caller, run.unique()));
            futures_util::future::join_all(calls).await;
            sleep(run.duration(SECOND, 6 * SECOND)).await;
        }
        std::future::pending().await
    }
}

impl Workload for CallWorkload {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        let actor = self.run.actor(&replica);
        serve(&replica, async {
            let mut handlers = Vec::new();
            if is_server(&replica) {
                handlers.push(self.handle(&network, &replica, CALL)?);
                handlers.push(self.handle(&network, &replica, BURST)?);
            }
            let _transfers = is_server(&replica)
                .then(|| self.transfers.handle(&network))
                .transpose()?;
            wait_for_phase(Phase::Faults).await;
            select! {
                failure = self.call(&network, actor) => failure,
                failure = self.call_in_bursts(&network, actor) => failure,
                failure = self.transfers.call(&network, actor) => failure,
                failure = self.probe(&network, &replica) => failure,
            }
        })
        .await
    }

    async fn faults(&self, _: &Control, _: Duration) -> AppResult {
        self.run.contract().require_exchange(CALL);
        Ok(())
    }

    async fn healed(&self, control: &Control) -> AppResult {
        let run = &self.run;
        run.settled(control).await;
        self.requests.lock().answered.clear();
        self.requests.lock().assignments.clear();
        let hosts = run.replicas(control);
        let servers = control.deployment(SERVERS).replicas();
        let is_balanced = || {
            let ledger = self.requests.lock();
            let is_served = |host| ledger.assignments.iter().any(|(client, _)| client == host);
            let is_used = |host| ledger.assignments.iter().any(|(_, worker)| worker == host);
            hosts
                .iter()
                .all(|host| ledger.answered.contains(host) && is_served(host))
                && servers.iter().all(is_used)
        };
        let goal = "every host is served and every worker is used";
        let state = || self.requests.lock().assignments.clone();
        run.eventually(control, goal, is_balanced, state).await
    }
}
