//! Tests the production router through its HTTP API in a simulated cluster.

use std::error::Error;
use std::time::Duration;

use axum::http::{Method, Request, StatusCode};
use http_body_util::BodyExt;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use smalti::Network;
use smalti_sim::net::{Connector, TcpListener};
use smalti_sim::{AppResult, Simulation, check};
use tokio::time::{sleep, timeout};

const NODES: [&str; 3] = ["a", "b", "c"];
const SECOND: Duration = Duration::from_secs(1);

type BoxError = Box<dyn Error + Send + Sync>;

async fn serve(network: Network) -> AppResult {
    let router = flags::service(&network).await?;
    Ok(axum::serve(TcpListener::bind("0.0.0.0:80").await?, router).await?)
}

fn cluster(seed: u64) -> Simulation {
    NODES
        .iter()
        .fold(Simulation::new(seed), |simulation, name| {
            simulation.service_with(name, |node| node.with_data_dir("data"), serve)
        })
}

async fn send(method: &Method, url: &str, body: &str) -> Result<(StatusCode, String), BoxError> {
    let request = Request::builder()
        .method(method)
        .uri(url)
        .header("content-type", "application/json")
        .body(body.to_owned())?;
    let client = Client::builder(TokioExecutor::new()).build(Connector);
    let response = client.request(request).await?;
    let status = response.status();
    let body = response.into_body().collect().await?.to_bytes();
    Ok((status, String::from_utf8(body.to_vec())?))
}

/// Retries a request until the node is available, and returns the status and the body.
async fn request(method: Method, url: &str, body: &str) -> (StatusCode, String) {
    loop {
        match timeout(10 * SECOND, send(&method, url, body)).await {
            Ok(Ok(response)) if response.0 != StatusCode::SERVICE_UNAVAILABLE => return response,
            _ => sleep(SECOND).await,
        }
    }
}

async fn get(url: &str) -> (StatusCode, String) {
    request(Method::GET, url, "").await
}

#[test]
fn flags_are_validated_and_survive_a_restart_of_all_nodes() {
    check(3, |seed| {
        let user = || async {
            let restarted = sleep(30 * SECOND);
            assert_eq!(get("http://a/readyz").await.0, StatusCode::OK);
            let set = request(Method::PUT, "http://a/flags/search", r#"{"on": true}"#).await;
            assert_eq!(set.0, StatusCode::NO_CONTENT);
            let invalid = r#"{"on": true, "percent": 101}"#;
            let (status, text) = request(Method::PUT, "http://b/flags/search", invalid).await;
            assert_eq!(status, StatusCode::UNPROCESSABLE_ENTITY);
            assert!(text.contains("from 0 to 100"), "{text}");

            restarted.await;
            let (_, all) = get("http://c/flags?strong=true").await;
            assert_eq!(all, r#"{"search":{"on":true,"percent":100}}"#);
            let removed = request(Method::DELETE, "http://c/flags/search", "").await;
            assert_eq!(removed.0, StatusCode::NO_CONTENT);
            let (status, _) = get("http://a/flags/search?strong=true").await;
            assert_eq!(status, StatusCode::NOT_FOUND);
            Ok(())
        };
        cluster(seed)
            .client("user", user)
            .script(|control| async move {
                control.sleep(25 * SECOND).await;
                control.crash(NODES);
                control.sleep(2 * SECOND).await;
                control.restart(NODES);
            })
    });
}

#[test]
fn a_strong_read_on_any_node_returns_an_acknowledged_flag_under_faults() {
    check(8, |seed| {
        let user = || async {
            for round in 0..20 {
                let [writer, reader] = [round, round + 1].map(|node| NODES[node % NODES.len()]);
                let flag = format!(r#"{{"on":true,"percent":{round}}}"#);
                let url = format!("http://{writer}/flags/flag-{round}");
                assert!(request(Method::PUT, &url, &flag).await.0.is_success());
                let url = format!("http://{reader}/flags/flag-{round}?strong=true");
                assert_eq!(get(&url).await, (StatusCode::OK, flag));
                sleep(2 * SECOND).await;
            }
            Ok(())
        };
        let simulation = cluster(seed).client("user", user);
        simulation.swarm_faults().faults_until(60 * SECOND)
    });
}
