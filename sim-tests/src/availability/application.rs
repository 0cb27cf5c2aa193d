//! The processes, which write, read, call and hold leases.
//!
//! A process serves requests from the moment at which it is ready. On SIGTERM, it finishes the
//! running requests and then shuts its node down, like an HTTP server.

use std::fmt::Display;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join_all, try_join3};
use futures_util::{FutureExt, StreamExt, stream};
use smalti_base::sync::IgnorePoison;
use smalti_core::collections::Map;
use smalti_core::functions::{Caller, CallerBuilder, Handler};
use smalti_core::leases::Leases;
use smalti_core::logs::Log;
use smalti_core::{Error, Network, select};
use smalti_sim::{AppResult, Replica, sleep};

use super::deadlines::Parties;
use super::run::{AvailabilityRun, CheckedOperation, LoadState, OperationLabel};
use super::setup::Service;
use super::{ANCHOR, SECOND, SERVERS, VISITOR};

const BALANCED: &str = "balanced";
const DIRECT: &str = "direct";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time for which a function runs, so that a shutdown or a crash can interrupt it.
const WORK: Duration = Duration::from_millis(300);

type RequestLoops<'a> = Vec<LocalBoxFuture<'a, ()>>;

struct RequestingProcess {
    run: AvailabilityRun,
    network: Network,
    replica: Replica,
    started: Duration,
}

pub(super) async fn main(run: AvailabilityRun, network: Network, replica: Replica) -> AppResult {
    run.faulty.borrow_mut().remove(replica.name());
    replica.set_ready(false);
    let process = RequestingProcess {
        started: run.now(),
        run,
        network,
        replica,
    };
    process.serve().await
}

impl Drop for RequestingProcess {
    fn drop(&mut self) {
        let node = self.run.nodes.borrow_mut().remove(self.replica.name());
        drop(node);
    }
}

impl RequestingProcess {
    async fn serve(&self) -> AppResult {
        let opened = try_join3(self.use_map(), self.use_log(), self.use_leases()).await?;
        let mut requests = Vec::from_iter(<[_; 3]>::from(opened).into_iter().flatten());
        let mut handlers = Vec::new();
        if self.run.setup.uses(Service::Calls) {
            if self.is_server() {
                handlers.push(self.handle(BALANCED)?);
            } else if self.replica.name() == ANCHOR {
                handlers.push(self.handle(DIRECT)?);
            }
            requests.extend(self.use_calls());
        }
        let host = self.replica.name().to_owned();
        let network = self.network.clone();
        self.run.nodes.borrow_mut().insert(host, network);
        self.replica.set_ready(true);
        while self.run.load.get() == LoadState::Waiting
            || self.network.metrics().read().not_ready().is_some()
        {
            sleep(POLL_INTERVAL).await;
        }
        // The handles outlive the requests, so that the shutdown finds the groups open.
        join_all(&mut requests).await;
        self.replica.terminated().await;
        self.network.shutdown().await;
        Ok(())
    }

    fn is_server(&self) -> bool {
        self.replica.name().starts_with(SERVERS)
    }

    fn begin(&self, name: &'static str, parties: Parties) -> CheckedOperation<'_> {
        let host = self.replica.name().to_owned();
        let mut operation = self.run.begin(OperationLabel { name, host }, parties);
        operation.timed.is_first = operation.timed.began < self.started + SECOND;
        operation
    }

    fn begin_call(&self, name: &'static str, parties: Parties) -> CheckedOperation<'_> {
        let mut call = self.begin(name, parties);
        call.timed.work = WORK;
        call
    }

    /// Checks an operation on the group of `service`.
    async fn perform<T>(
        &self,
        name: &'static str,
        service: Service,
        operation: impl Future<Output = Result<T, impl Display>>,
    ) -> Option<T> {
        let parties = if self.is_server() {
            Parties::Leader(service)
        } else {
            Parties::AnyServer
        };
        self.begin(name, parties).end(operation.await)
    }

    /// Connects a client, which is checked unless the groups are still being created.
    async fn connect<T>(&self, client: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        if self.run.load.get() == LoadState::Waiting {
            return client.await;
        }
        let operation = self.begin("connection of a client", Parties::AnyServer);
        let result = client.await;
        operation.end(result.as_ref());
        result
    }

    /// Waits for the next request, and returns `false` if there will be none.
    async fn next_request(&self) -> bool {
        select! {
            () = self.replica.terminated() => false,
            () = sleep(self.run.pause()) => self.run.load.get() == LoadState::Running,
        }
    }

    /// Starts `request` at random intervals. Requests overlap, so that a slow one hides no others.
    fn repeat<'a, F: Future + 'a>(
        &'a self,
        request: impl Fn() -> F + 'a,
    ) -> LocalBoxFuture<'a, ()> {
        let arrivals = stream::repeat(()).take_while(|()| self.next_request());
        let requests = arrivals.for_each_concurrent(None, move |()| request().map(drop));
        requests.boxed_local()
    }

    /// Returns a future that completes immediately, and retains `handle` until it is dropped.
    fn retain<'a>(handle: impl Sized + 'a) -> LocalBoxFuture<'a, ()> {
        let retain = move |_: &mut std::task::Context<'_>| {
            let _handle = &handle;
            std::task::Poll::Ready(())
        };
        std::future::poll_fn(retain).boxed_local()
    }

    async fn use_map(&self) -> Result<RequestLoops<'_>, Error> {
        const MAP: Service = Service::Map;
        if !self.run.setup.uses(MAP) {
            return Ok(Vec::new());
        }
        let builder = || Map::<u64, u64>::builder(&self.network, "Map");
        let key = || self.run.unique() % 16;
        if self.is_server() {
            let map = builder().online_writer().await?;
            let (writer, reader) = (map.clone(), map.clone());
            let write = move || {
                let map = writer.clone();
                async move { self.perform("write", MAP, map.insert(key(), 0)).await }
            };
            let read = move || {
                let map = reader.clone();
                async move { self.perform("strong read", MAP, map.strong()).await }
            };
            return Ok(vec![
                self.repeat(write),
                self.repeat(read),
                Self::retain(map),
            ]);
        }
        let map = self.connect(builder().client()).await?;
        let (writer, reader) = (map.clone(), map.clone());
        let write = move || {
            let map = writer.clone();
            async move { self.perform("write", MAP, map.insert(key(), 0)).await }
        };
        let read = move || {
            let map = reader.clone();
            async move { self.perform("read", MAP, map.get(&key())).await }
        };
        let mut requests = vec![self.repeat(write), self.repeat(read), Self::retain(map)];
        if self.replica.name() == VISITOR {
            requests.push(Self::retain(builder().reader().await?));
        }
        Ok(requests)
    }

    async fn use_log(&self) -> Result<RequestLoops<'_>, Error> {
        let builder = Log::<u64>::builder(&self.network, "Log");
        Ok(match self.run.setup.uses(Service::Log) {
            false => Vec::new(),
            true if self.is_server() => self.append_and_read(builder.online_writer().await?),
            true => self.append_and_read(self.connect(builder.client()).await?),
        })
    }

    fn append_and_read<A: 'static>(&self, log: Log<u64, A>) -> RequestLoops<'_> {
        let retained = Self::retain(log.clone());
        let request = move || {
            let log = log.clone();
            async move {
                let offset = self
                    .perform("log append", Service::Log, log.append(0))
                    .await?;
                self.perform("log read", Service::Log, log.read(offset))
                    .await
            }
        };
        vec![self.repeat(request), retained]
    }

    async fn use_leases(&self) -> Result<RequestLoops<'_>, Error> {
        let builder = Leases::<u64>::builder(&self.network, "Leases");
        let setup = &self.run.setup;
        Ok(match setup.uses(Service::Leases) {
            true if self.is_server() => self.hold_and_lock(builder.online_writer().await?),
            // A client can acquire only durable leases.
            true if setup.is_durable => self.hold_and_lock(self.connect(builder.client()).await?),
            _ => Vec::new(),
        })
    }

    /// Holds one lease throughout, and acquires and releases others.
    fn hold_and_lock<A: 'static>(&self, leases: Leases<u64, (), A>) -> RequestLoops<'_> {
        const LEASES: Service = Service::Leases;
        let retained = Self::retain(leases.clone());
        let requests = async move {
            let lock = || self.perform("lock", LEASES, leases.lock(self.run.unique()));
            let held = lock().await;
            while self.next_request().await {
                if let Some(lease) = lock().await {
                    let release =
                        async { lease.release().await.then_some(()).ok_or("it was lost") };
                    self.perform("release of a lease", LEASES, release).await;
                }
            }
            let host = self.replica.name();
            let is_held = held.is_some_and(|lease| lease.is_held());
            assert!(
                is_held || self.run.is_faulty(host),
                "{host} has lost a lease"
            );
        };
        vec![requests.boxed_local(), retained]
    }

    fn handle(&self, function: &str) -> Result<Handler, Error> {
        let handlers = self.run.handlers.clone();
        let host = self.replica.name().to_owned();
        let clock = self.network.clock();
        let builder = self
            .network
            .functions()
            .handler::<u64, (), String>(function);
        builder.serve(move |id, _| {
            handlers.lock().ignore_poison().insert(id, host.clone());
            let clock = clock.clone();
            async move {
                clock.sleep(WORK).await;
                Ok(())
            }
        })
    }

    fn caller(&self, function: &str) -> CallerBuilder<u64, (), String> {
        self.network.functions().caller(function).exclude_local()
    }

    fn use_calls(&self) -> RequestLoops<'_> {
        let single = self.caller(BALANCED).build();
        let call_once = move || {
            let call = self.begin_call("call", Parties::AnyServer);
            // A routed call cannot avoid a server because of its latency.
            let caller = match call.id % 2 {
                0 => single.routed_by(call.id.to_le_bytes()),
                _ => single.clone(),
            };
            async move {
                let result = caller.call(call.id).await;
                call.end_single_call(result);
            }
        };
        let call = |name, parties, caller: Caller<u64, (), String>| {
            self.repeat(move || {
                let (call, caller) = (self.begin_call(name, parties), caller.clone());
                async move {
                    let result = caller.call(call.id).await;
                    call.end(result)
                }
            })
        };
        let idempotent = self.caller(BALANCED).idempotent().build();
        let mut requests = vec![
            self.repeat(call_once),
            call("call that is idempotent", Parties::AnyServer, idempotent),
        ];
        if self.replica.name() != ANCHOR {
            let direct = self.caller(DIRECT).build();
            requests.push(call("call to a client", Parties::Anchor, direct));
        }
        requests
    }
}
