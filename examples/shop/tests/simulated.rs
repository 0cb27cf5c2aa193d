//! Checks that the default faults of the simulator detect each bug, and that the correct service
//! passes.
//!
//! By default, the test of a bug stops at the first seed that detects it. With `SHOP_SEEDS=100`,
//! the test runs that many seeds and prints the detection rate.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::http::{Method, Request};
use http_body_util::BodyExt;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use serde::de::DeserializeOwned;
use shop::{Bug, INITIAL_STOCK, InvoiceDatabase, Warehouse};
use smalti::Network;
use smalti_sim::net::{Connector, TcpListener};
use smalti_sim::{AppResult, Deployment, Phase, Replica, Simulation, Workload, check};
use smalti_sim::{operation_enabled, phase, wait_for_phase};
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

/// The systems outside the cluster, which all replicas share.
#[derive(Clone, Default)]
struct External {
    warehouse: Arc<Warehouse>,
    invoices: Arc<InvoiceDatabase>,
}

async fn serve(
    network: Network,
    replica: Replica,
    external: External,
    bug: Option<Bug>,
) -> AppResult {
    replica.set_ready(false);
    let server = async {
        let router = shop::start(&network, external.warehouse, external.invoices, bug).await?;
        let listener = TcpListener::bind("0.0.0.0:80").await?;
        replica.set_ready(true);
        AppResult::Ok(axum::serve(listener, router).await?)
    };
    tokio::select! {
        biased;
        () = replica.terminated() => network.shutdown().await,
        result = server => result?,
    }
    Ok(())
}

/// A client of the shop's HTTP API.
struct Api(Client<Connector, String>);

impl Api {
    /// Sends a request to one of the three replicas, and returns the body of a successful response.
    async fn request(&self, method: Method, replica: u64, path: &str) -> Option<Bytes> {
        let url = format!("http://shop-{}/{path}", replica % 3);
        let request = Request::builder().method(method).uri(url);
        let request = request.body(String::new()).expect("the request is valid");
        let attempt = async {
            let response = self.0.request(request).await.ok()?;
            let is_success = response.status().is_success();
            let body = response.into_body().collect().await.ok()?;
            is_success.then(|| body.to_bytes())
        };
        timeout(3 * SECOND, attempt).await.ok()?
    }

    async fn get<T: DeserializeOwned>(&self, replica: u64, path: &str) -> Option<T> {
        let body = self.request(Method::GET, replica, path).await?;
        Some(serde_json::from_slice(&body).expect("the response is valid"))
    }

    /// Retries a read on each replica in turn until it succeeds.
    async fn read<T: DeserializeOwned>(&self, path: &str) -> T {
        let mut replica = 0;
        loop {
            if let Some(value) = self.get(replica, path).await {
                return value;
            }
            replica += 1;
            sleep(SECOND / 10).await;
        }
    }
}

fn duplicate(numbers: &[u64]) -> Option<u64> {
    let mut seen = BTreeSet::new();
    numbers.iter().copied().find(|number| !seen.insert(*number))
}

/// Customers who pay for, reserve and order items, and then audit the shop.
struct Customers {
    external: External,
    /// The resource and the order of each request that has succeeded.
    acknowledged: RefCell<Vec<(&'static str, u64)>>,
}

impl Customers {
    /// Posts new orders to `resource` during the faults. A failed request is not repeated.
    async fn post_orders(&self, api: &Api, resource: &'static str) {
        wait_for_phase(Phase::Faults).await;
        for order in (0..).take_while(|_| phase() == Phase::Faults) {
            let path = format!("{resource}/{order}");
            if operation_enabled(format_args!("POST /{path}"))
                && api.request(Method::POST, order, &path).await.is_some()
            {
                self.acknowledged.borrow_mut().push((resource, order));
                if resource == "reservations" {
                    let is_found = api.get(order + 1, &path).await.unwrap_or(true);
                    assert!(is_found, "{path} is not found after its creation");
                }
            }
            sleep(SECOND / 2).await;
        }
    }

    /// Asserts that `stored` contains each acknowledged order of `resource`, and no order twice.
    fn assert_once(&self, resource: &str, stored: &[u64]) {
        if let Some(order) = duplicate(stored) {
            panic!("{resource}/{order} is duplicated");
        }
        for (posted, order) in self.acknowledged.borrow().iter() {
            let is_lost = *posted == resource && !stored.contains(order);
            assert!(!is_lost, "{resource}/{order} is lost");
        }
    }

    async fn audit(&self, api: &Api) {
        wait_for_phase(Phase::Check).await;
        self.assert_once("payments", &api.read::<Vec<u64>>("payments").await);

        let (stock, reserved): (u64, Vec<u64>) = api.read("reservations").await;
        self.assert_once("reservations", &reserved);
        let total = stock + reserved.len() as u64;
        assert_eq!(total, INITIAL_STOCK, "the stock does not add up");

        if let Some(number) = duplicate(&self.external.invoices.numbers()) {
            panic!("invoices/{number} is duplicated");
        }

        // The warehouse may still be handling the last order after the queue has been drained.
        let mut is_drained = false;
        while !is_drained {
            is_drained = api.read("shipments").await;
            sleep(SECOND / 2).await;
        }
        self.assert_once("shipments", &self.external.warehouse.shipped());
    }
}

impl Workload for Customers {
    fn add_hosts(self: Rc<Self>, simulation: Simulation) -> Simulation {
        simulation.client("customers", move || {
            let customers = self.clone();
            async move {
                let api = Api(Client::builder(TokioExecutor::new()).build(Connector));
                tokio::join!(
                    customers.post_orders(&api, "payments"),
                    customers.post_orders(&api, "reservations"),
                    customers.post_orders(&api, "shipments"),
                );
                customers.audit(&api).await;
                Ok(())
            }
        })
    }
}

fn simulation(seed: u64, bug: Option<Bug>) -> Simulation {
    let external = External::default();
    let customers = Customers {
        external: external.clone(),
        acknowledged: RefCell::default(),
    };
    let app = move |network, replica| serve(network, replica, external.clone(), bug);
    // The DNS name of the deployment lists all replicas, so a first start need not wait for others.
    let shop = Deployment::new("shop", app)
        .with_disks()
        .configure(|node, _| {
            node.with_bootstrap_expect(3)
                .with_bootstrap_wait(Duration::ZERO)
        });
    Simulation::new(seed)
        .deployment(shop)
        .workload(customers)
        .swarm_faults()
        .faults_for(20 * SECOND)
}

/// Asserts that one of 100 seeds detects `bug`, and that each failure contains all words of one of
/// the `symptoms`.
fn assert_detected(bug: Bug, symptoms: &[&str]) {
    let is_detected = |seed: &u64| {
        let Err(error) = simulation(*seed, Some(bug)).run() else {
            return false;
        };
        let error = error.to_string();
        let matches = |symptom: &&str| symptom.split(' ').all(|word| error.contains(word));
        assert!(symptoms.iter().any(matches), "{error}");
        true
    };
    let first = match std::env::var("SHOP_SEEDS") {
        Ok(seeds) => {
            let seeds = seeds.parse().expect("SHOP_SEEDS is a number");
            let failed: Vec<u64> = (0..seeds).filter(is_detected).collect();
            println!("{bug:?}: {} of {seeds} seeds", failed.len());
            failed.first().copied()
        }
        Err(_) => (0..100).find(is_detected),
    };
    assert!(
        first.is_some_and(|seed| seed < 100),
        "{bug:?} is not detected"
    );
}

#[test]
fn the_correct_service_passes() {
    check(4, |seed| simulation(seed, None));
}

/// Shows the report of a failure. The README runs this test.
#[test]
#[ignore = "fails deliberately"]
fn a_buggy_service_fails() {
    check(100, |seed| simulation(seed, Some(Bug::MissingFencing)));
}

#[test]
fn retry_after_unknown() {
    assert_detected(Bug::RetryAfterUnknown, &["payments/ duplicated"]);
}

#[test]
fn busy_as_success() {
    assert_detected(Bug::BusyAsSuccess, &["payments/ lost"]);
}

#[test]
fn incomplete_snapshot() {
    assert_detected(
        Bug::IncompleteSnapshot,
        &["payments/ lost", "different states"],
    );
}

#[test]
fn two_collections() {
    assert_detected(Bug::TwoCollections, &["the stock does not add up"]);
}

#[test]
fn stale_read() {
    assert_detected(Bug::StaleRead, &["reservations/ not found"]);
}

#[test]
fn in_memory_storage() {
    assert_detected(
        Bug::InMemoryStorage,
        &["reservations/ lost", "reservations/ not found"],
    );
}

#[test]
fn non_idempotent_consumer() {
    assert_detected(Bug::NonIdempotentConsumer, &["shipments/ duplicated"]);
}

#[test]
fn early_ack() {
    assert_detected(Bug::EarlyAck, &["shipments/ lost"]);
}

#[test]
fn task_order() {
    assert_detected(Bug::TaskOrder, &["the warehouse is not connected"]);
}

#[test]
fn missing_fencing() {
    assert_detected(Bug::MissingFencing, &["invoices/ duplicated"]);
}
