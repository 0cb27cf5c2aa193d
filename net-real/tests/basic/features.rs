//! The behaviour of options whose Cargo feature is disabled.
//!
//! Run these tests with `cargo test -p smalti --no-default-features --test basic features::`.

use smalti::{Network, NetworkBuilder};

fn builder() -> NetworkBuilder {
    Network::builder("features").with_addresses([([127, 0, 0, 1], 0).into()])
}

#[cfg(not(feature = "dht"))]
#[tokio::test]
async fn using_the_dht_fails_with_an_error_that_names_the_feature() {
    let builder = builder().with_open_network().no_auto_bootstrap();
    let built = builder.with_dht().build().await;
    let error = built.unwrap_err().to_string();
    assert!(error.contains("enable the `dht` feature"), "{error}");
}

#[cfg(not(feature = "prometheus"))]
#[tokio::test]
async fn serving_metrics_fails_with_an_error_that_names_the_feature() {
    let builder = builder().with_prometheus_addr(([127, 0, 0, 1], 0).into());
    let built = builder.no_auto_bootstrap().build().await;
    let error = built.unwrap_err().to_string();
    assert!(error.contains("enable the `prometheus` feature"), "{error}");
}

#[cfg(not(feature = "mdns"))]
#[tokio::test]
async fn the_default_configuration_starts_without_mdns_and_logs_a_warning() {
    let path = std::env::temp_dir().join(format!("smalti-features-{}", std::process::id()));
    let logs = tracing_subscriber::fmt().with_writer(std::fs::File::create(&path).unwrap());
    let _guard = tracing::subscriber::set_default(logs.finish());
    builder().build().await.unwrap().shutdown().await;
    let log = std::fs::read_to_string(&path).unwrap();
    std::fs::remove_file(path).unwrap();
    assert!(log.contains("enable the `mdns` feature"), "{log}");
}
