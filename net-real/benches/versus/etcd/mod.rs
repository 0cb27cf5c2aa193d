//! Starts etcd servers, and uses them through connections to the leader.
//!
//! The field numbers are those of `rpc.proto`, `kv.proto` and `v3lock.proto` in etcd's repository.

mod accounts;
mod client;
mod grpc;
mod protobuf;

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use bytes::BufMut;
use futures_util::future::try_join_all;

pub(crate) use self::client::{run_clients, run_follower_client, watch};
use self::grpc::Grpc;
use self::protobuf::{field, get, integer};
use crate::Result;
use crate::connection::{Connection, RETRY_DELAY};

pub(crate) const PROGRAM: &str = "etcd";
/// The largest storage quota that etcd recommends. The default of 2 GiB is too small.
const QUOTA_BYTES: u64 = 8 << 30;
/// The default since etcd 3.6. Earlier versions retain ten times as many Raft entries in memory.
const SNAPSHOT_COUNT: u64 = 10_000;
const RANGE: &str = "/etcdserverpb.KV/Range";

/// Returns the command that starts server `number`, given the addresses of all servers.
pub(crate) fn server(
    number: usize,
    clients: &[SocketAddr],
    peers: &[SocketAddr],
    directory: &Path,
) -> Command {
    let members = peers.iter().enumerate();
    let members = members.map(|(number, peer)| format!("n{number}=http://{peer}"));
    let client = clients[number];
    let peer = peers[number];
    let mut command = Command::new(PROGRAM);
    command.arg("--data-dir").arg(directory).args([
        format!("--name=n{number}"),
        format!("--listen-client-urls=http://{client}"),
        format!("--advertise-client-urls=http://{client}"),
        format!("--listen-peer-urls=http://{peer}"),
        format!("--initial-advertise-peer-urls=http://{peer}"),
        format!("--initial-cluster={}", Vec::from_iter(members).join(",")),
        format!("--quota-backend-bytes={QUOTA_BYTES}"),
        format!("--snapshot-count={SNAPSHOT_COUNT}"),
        // Kubernetes compacts at the same interval.
        "--auto-compaction-retention=5m".to_owned(),
        "--logger=zap".to_owned(),
        "--log-level=error".to_owned(),
    ]);
    command
}

async fn is_leader(server: SocketAddr) -> Result<bool> {
    let mut connection = Connection::open(server).await?;
    connection.output.put(&b"GET /metrics HTTP/1.0\r\n\r\n"[..]);
    // The server closes the connection at the end of the page.
    while connection.exchange().await.is_ok() {}
    Ok(String::from_utf8_lossy(&connection.input).contains("\netcd_server_is_leader 1"))
}

/// Waits until one of `servers` is the leader, and returns its number.
async fn leader(servers: &[SocketAddr]) -> usize {
    loop {
        for (number, server) in servers.iter().enumerate() {
            if matches!(is_leader(*server).await, Ok(true)) {
                return number;
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Discards all old revisions, and waits until the leader has removed them from its database.
pub(crate) async fn compact(servers: &[SocketAddr]) -> Result<()> {
    let mut grpc = Grpc::open(servers[leader(servers).await]).await?;
    let response = grpc.call(RANGE, &field(1, &[0])).await?;
    // `header.revision`
    let revision = get(get(&response, 1)?.bytes, 3)?.integer;
    // `revision` and `physical`
    let request = [integer(1, revision), integer(2, 1)].concat();
    grpc.call("/etcdserverpb.KV/Compact", &request).await?;
    Ok(())
}

/// Returns the free space in the database of each server to the file system.
pub(crate) async fn defragment(servers: &[SocketAddr]) -> Result<()> {
    let calls = servers.iter().map(|server| async {
        let mut grpc = Grpc::open(*server).await?;
        grpc.call("/etcdserverpb.Maintenance/Defragment", &[]).await
    });
    try_join_all(calls).await.map(drop)
}
