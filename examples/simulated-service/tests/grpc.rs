//! Runs tonic's health service and a client across a partition.

use std::time::Duration;

use smalti_sim::net::{Connector, TcpListener};
use smalti_sim::{AppResult, Simulation, check};
use tokio::time::sleep;
use tonic::transport::{Endpoint, Server};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

const SECOND: Duration = Duration::from_secs(1);

// ANCHOR: tonic
async fn serve() -> AppResult {
    let (_reporter, service) = tonic_health::server::health_reporter();
    let listener = TcpListener::bind("0.0.0.0:50051").await?;
    let server = Server::builder().add_service(service);
    Ok(server.serve_with_incoming(listener).await?)
}

async fn connect() -> Result<tonic::transport::Channel, tonic::transport::Error> {
    let endpoint = Endpoint::from_static("http://server:50051").timeout(SECOND);
    endpoint.connect_with_connector(Connector).await
}
// ANCHOR_END: tonic

#[test]
fn calls_time_out_during_a_partition_and_succeed_afterwards() {
    check(10, |seed| {
        let user = || async {
            sleep(SECOND).await;
            let mut client = HealthClient::new(connect().await?);
            for is_reachable in [true, false, true] {
                let reply = client.check(HealthCheckRequest::default()).await;
                assert_eq!(reply.is_ok(), is_reachable, "{reply:?}");
                sleep(10 * SECOND).await;
            }
            Ok(())
        };
        Simulation::new(seed)
            .service("server", |_| serve())
            .client("user", user)
            .script(|control| async move {
                control.sleep(5 * SECOND).await;
                control.partition("user", "server");
                control.sleep(10 * SECOND).await;
                control.repair_all();
            })
    });
}
