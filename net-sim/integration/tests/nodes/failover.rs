//! Measures how soon work moves away from a crashed node. The book's table of failover times is the
//! output of this test with `--nocapture`.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::{Arc, Mutex};
use std::time::Duration;

use smalti_core::Network;
use smalti_core::collections::Map;
use smalti_core::functions::Never;
use smalti_core::leases::Leases;
use smalti_sim::{AppResult, Simulation, sleep};

const SECOND: Duration = Duration::from_secs(1);
const HOSTS: [&str; 3] = ["a", "b", "c"];

/// The host that has most recently done the work.
#[derive(Clone, Default)]
struct Active(Arc<Mutex<Option<usize>>>);

impl Active {
    fn set(&self, host: usize) {
        *self.0.lock().unwrap() = Some(host);
    }

    fn get(&self) -> Option<usize> {
        *self.0.lock().unwrap()
    }
}

type App = fn(Network, usize, Active) -> futures_util::future::LocalBoxFuture<'static, AppResult>;

/// Crashes the active host, and asserts that another becomes active within `limit`. The client has
/// the index 3, and is never active.
fn measure(name: &str, limit: Duration, app: App) {
    let times = Arc::new(Mutex::new(Vec::new()));
    for seed in 0..5 {
        let active = Active::default();
        let times = times.clone();
        let mut simulation = Simulation::new(seed).without_tokio_timers();
        for (host, name) in HOSTS.into_iter().chain(["client"]).enumerate() {
            let active = active.clone();
            simulation =
                simulation.service(name, move |network| app(network, host, active.clone()));
        }
        let simulation = simulation.script(move |control| {
            let active = active.clone();
            let times = times.clone();
            async move {
                control
                    .sleep(8 * SECOND + SECOND * seed as u32 * 7 / 11)
                    .await;
                let first = active.get();
                let start = control.elapsed();
                control.crash(HOSTS[first.unwrap()]);
                control
                    .eventually(limit, "the work moves", || active.get() != first)
                    .await;
                times.lock().unwrap().push(control.elapsed() - start);
            }
        });
        simulation.run().unwrap();
    }
    let mut times = times.lock().unwrap();
    times.sort();
    println!("{name}: median {:.1?}, maximum {:.1?}", times[2], times[4]);
}

/// Serves a function that never returns.
async fn serve(network: Network, host: usize, active: Active) -> AppResult {
    let _handler = network
        .functions()
        .handler::<(), (), Never>("work")
        .serve(move |(), _| {
            active.set(host);
            std::future::pending()
        })?;
    std::future::pending().await
}

const LIMIT: Duration = Duration::from_millis(1_500);

#[test]
fn group_leader_fails_over() {
    measure("group", LIMIT, |network, host, active| {
        Box::pin(async move {
            if host == 3 {
                return Ok(());
            }
            let map = Map::<u8, u8>::builder(&network, "map")
                .online_writer()
                .await?;
            loop {
                sleep(SECOND / 50).await;
                if map.status().is_leader() {
                    active.set(host);
                }
            }
        })
    });
}

#[test]
fn call_fails_over() {
    measure("call", LIMIT, |network, host, active| match host {
        3 => Box::pin(async move {
            sleep(3 * SECOND).await;
            Ok(network
                .functions()
                .caller::<(), (), Never>("work")
                .idempotent()
                .build()
                .call(())
                .await?)
        }),
        _ => Box::pin(serve(network, host, active)),
    });
}

#[test]
fn standby_producer_takes_over() {
    measure("standby producer", LIMIT, |network, host, active| {
        Box::pin(async move {
            if host == 3 {
                let mut consumer = network
                    .streams()
                    .consumer::<usize>()
                    .with_max_producers(1)
                    .build()?;
                // The stream is idle, so only the failure detector can notice the crash.
                while let Some(producer) = consumer.recv().await {
                    active.set(producer);
                }
            }
            let producer = network.streams().produce::<usize>();
            producer.send(host).await?;
            std::future::pending().await
        })
    });
}

#[test]
fn lease_fails_over() {
    measure("lease", 14 * SECOND, |network, host, active| {
        Box::pin(async move {
            if host == 3 {
                return Ok(());
            }
            let _lease = Leases::<u8>::builder(&network, "leader")
                .online_writer()
                .await?
                .lock(0)
                .await?;
            active.set(host);
            std::future::pending().await
        })
    });
}
