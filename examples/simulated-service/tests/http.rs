use std::{cell::RefCell, collections::BTreeSet, rc::Rc, time::Duration};

use axum::{body::Bytes, http::Request};
use http_body_util::BodyExt;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use smalti_sim::net::{Connector, TcpListener};
use smalti_sim::{AppResult, Simulation, check, operation_enabled};
use tokio::time::{Instant, sleep_until, timeout};

async fn serve(network: smalti::Network) -> AppResult {
    let router = simulated_service::router(&network).await?;
    Ok(axum::serve(TcpListener::bind("0.0.0.0:80").await?, router).await?)
}

async fn user(url: String, issued: Rc<RefCell<BTreeSet<Bytes>>>) -> AppResult {
    let client = Client::builder(TokioExecutor::new()).build(Connector);
    let start = Instant::now();
    for second in 1..30 {
        sleep_until(start + Duration::from_secs(second)).await;
        if operation_enabled(format_args!("POST {url}")) {
            let request = client.request(Request::post(&url).body(String::new())?);
            if let Ok(Ok(response)) = timeout(Duration::from_millis(900), request).await
                && response.status().is_success()
            {
                let number = response.into_body().collect().await?.to_bytes();
                let is_new = issued.borrow_mut().insert(number.clone());
                assert!(is_new, "lost update: invoice {number:?} was issued twice");
            }
        }
    }
    Ok(())
}

fn cluster(seed: u64, path: &str) -> Simulation {
    let issued = Rc::default();
    let mut simulation = Simulation::new(seed).swarm_faults();
    for node in ["a", "b", "c"] {
        let url = format!("http://{node}/{path}");
        let issued = Rc::clone(&issued);
        let user = move || user(url.clone(), Rc::clone(&issued));
        simulation = simulation.service_with(node, |it| it.with_data_dir("data"), serve);
        simulation = simulation.client(&format!("user-{node}"), user);
    }
    simulation
}

#[test]
#[should_panic(expected = "lost update")]
fn racy() {
    check(100, |seed| cluster(seed, "racy"));
}

#[test]
fn atomic() {
    check(100, |seed| cluster(seed, "atomic"));
}
