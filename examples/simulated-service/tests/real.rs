//! Runs the service on a real node, with real sockets and files.

use std::error::Error;
use std::path::Path;

use axum::{body::Bytes, http::Request};
use http_body_util::BodyExt;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use smalti::Network;
use tokio::net::TcpListener;

/// Starts a node, requests one invoice number from it, and shuts it down.
async fn next_invoice(directory: &Path) -> Result<Bytes, Box<dyn Error>> {
    let network = Network::builder("invoices")
        .with_addresses(["127.0.0.1:0".parse()?])
        .with_data_dir(directory)
        .no_auto_bootstrap()
        .build()
        .await?;
    let router = simulated_service::router(&network).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/atomic", listener.local_addr()?);
    let server = tokio::spawn(axum::serve(listener, router).into_future());

    let client = Client::builder(TokioExecutor::new()).build_http();
    let request = Request::post(url).body(String::new())?;
    let response = client.request(request).await?;
    let number = response.into_body().collect().await?.to_bytes();
    server.abort();
    network.shutdown().await;
    Ok(number)
}

#[tokio::test]
async fn the_counter_survives_a_restart() -> Result<(), Box<dyn Error>> {
    let directory = std::env::temp_dir().join(format!("invoices-{}", std::process::id()));
    assert_eq!(next_invoice(&directory).await?, "1");
    assert_eq!(next_invoice(&directory).await?, "2");
    Ok(std::fs::remove_dir_all(directory)?)
}
