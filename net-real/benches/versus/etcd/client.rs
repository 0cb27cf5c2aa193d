//! The clients and the watcher of etcd.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::grpc::Grpc;
use super::protobuf::{field, get, integer, next};
use super::{RANGE, accounts, leader};
use crate::Result;
use crate::accounts::{OPENING_BALANCE, Transfer};
use crate::consumer::{self, Subscriber};
use crate::protocol::{Commands, Report};
use crate::values::{self, Stamp};
use crate::workload::{Client, Reply, Request};

/// The TTL of a client's lease, which is long enough that the client never has to renew it.
const LEASE_SECONDS: u64 = 24 * 3_600;
const PUT: &str = "/etcdserverpb.KV/Put";
const TXN: &str = "/etcdserverpb.KV/Txn";

/// Runs `count` clients, each with a dedicated connection to the leader.
pub(crate) async fn run_clients(
    servers: &[SocketAddr],
    count: usize,
    commands: Commands,
) -> Result<()> {
    let leader = leader(servers).await;
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.push(EtcdClient::connect(servers[leader]).await?);
    }
    Report::Ready(leader.to_string()).send();
    commands.serve(clients).await
}

/// Runs a client whose server forwards the requests to the leader.
pub(crate) async fn run_follower_client(servers: &[SocketAddr], commands: Commands) -> Result<()> {
    let leader = leader(servers).await;
    let client = EtcdClient::connect(servers[(leader + 1) % servers.len()]).await?;
    Report::Ready(leader.to_string()).send();
    commands.serve(vec![client]).await
}

/// The action that follows a successful call.
enum Then {
    Reply,
    CheckValue,
    Unlock,
    Commit(Transfer),
    RetryConflict(Transfer),
    Audit,
}

struct EtcdClient {
    grpc: Grpc,
    /// The lease that owns all locks of this client, like a session of the official client.
    lease: u64,
    /// The id of the request on each stream.
    pending: BTreeMap<u32, (u64, Then)>,
}

impl EtcdClient {
    async fn connect(server: SocketAddr) -> Result<Self> {
        let mut grpc = Grpc::open(server).await?;
        let request = integer(1, LEASE_SECONDS);
        let granted = grpc
            .call("/etcdserverpb.Lease/LeaseGrant", &request)
            .await?;
        Ok(Self {
            grpc,
            // `ID`
            lease: get(&granted, 2)?.integer,
            pending: BTreeMap::new(),
        })
    }

    fn start(&mut self, id: u64, path: &str, message: &[u8], then: Then) {
        let stream = self.grpc.start(path, message);
        self.pending.insert(stream, (id, then));
    }

    fn start_transfer(&mut self, id: u64, transfer: Transfer) {
        self.start(id, TXN, &accounts::read(transfer), Then::Commit(transfer));
    }
}

impl Client for EtcdClient {
    fn send(&mut self, id: u64, request: Request) -> Result<()> {
        let put = |key: u64, value: String| {
            [field(1, &key.to_be_bytes()), field(2, value.as_bytes())].concat()
        };
        match request {
            Request::Put { key, number } => {
                let message = put(key, values::small_value(number));
                self.start(id, PUT, &message, Then::Reply);
            }
            Request::Batch(index) | Request::Import(index) => {
                // `success.request_put`
                let operation = |(key, value)| field(2, &field(2, &put(key, value)));
                let message = Vec::from_iter(values::batch(index).map(operation)).concat();
                self.start(id, TXN, &message, Then::Reply);
            }
            // A range request is linearizable by default.
            Request::Get(key) => {
                self.start(id, RANGE, &field(1, &key.to_be_bytes()), Then::CheckValue);
            }
            Request::OpenAccount(account) => {
                self.start(
                    id,
                    PUT,
                    &accounts::put(account, OPENING_BALANCE),
                    Then::Reply,
                );
            }
            Request::Transfer(transfer) => self.start_transfer(id, transfer),
            Request::Audit => self.start(id, RANGE, &all_keys(), Then::Audit),
            Request::Lock => {
                let message = [field(1, b"versus"), integer(2, self.lease)].concat();
                self.start(id, "/v3lockpb.Lock/Lock", &message, Then::Unlock);
            }
            _ => return request.unsupported(),
        }
        Ok(())
    }

    async fn receive(&mut self) -> Result<Reply> {
        loop {
            let response = self.grpc.next().await?;
            let request = self.pending.remove(&response.stream);
            let (id, then) = request.ok_or("the response has no request")?;
            let result = match (response.message, then) {
                (Err(error), _) => Err(error),
                (Ok(_), Then::Reply) => Ok(()),
                // `kvs`
                (Ok(message), Then::CheckValue) => get(&message, 2).map(drop),
                (Ok(message), Then::Audit) => accounts::audit(&message),
                (Ok(message), Then::Commit(transfer)) => {
                    let commit = accounts::commit(transfer, &message)?;
                    self.start(id, TXN, &commit, Then::RetryConflict(transfer));
                    continue;
                }
                (Ok(message), Then::RetryConflict(transfer)) => {
                    if !accounts::has_committed(&message)? {
                        self.start_transfer(id, transfer);
                        continue;
                    }
                    Ok(())
                }
                (Ok(message), Then::Unlock) => {
                    let key = field(1, get(&message, 2)?.bytes);
                    self.start(id, "/v3lockpb.Lock/Unlock", &key, Then::Reply);
                    continue;
                }
            };
            return Ok(Reply { id, result });
        }
    }
}

/// Returns the fields `key` and `range_end` of a range or a watch, which select all keys.
fn all_keys() -> Vec<u8> {
    [field(1, &[0]), field(2, &[0])].concat()
}

/// Watches all keys on the leader.
pub(crate) async fn watch(servers: &[SocketAddr], commands: Commands) -> Result<()> {
    let leader = leader(servers).await;
    let mut grpc = Grpc::open(servers[leader]).await?;
    // `create_request`
    let request = field(1, &all_keys());
    grpc.start_streaming("/etcdserverpb.Watch/Watch", &request);
    // `created`
    get(&grpc.next().await?.message?, 3)?;
    Report::Ready(leader.to_string()).send();
    consumer::serve(EtcdWatcher(grpc), commands).await
}

struct EtcdWatcher(Grpc);

impl Subscriber for EtcdWatcher {
    async fn receive(&mut self, batch: &mut Vec<Stamp>) -> Result<()> {
        let response = self.0.next().await?.message?;
        let mut fields = &response[..];
        // `events.kv.value`
        while let Some(event) = next(&mut fields, 11)? {
            batch.push(Stamp::of_value(get(get(event.bytes, 2)?.bytes, 5)?.bytes)?);
        }
        Ok(())
    }
}
