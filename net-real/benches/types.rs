//! Benchmarks typed values: the CPU time per stream message and per group command, with
//! identical types on all nodes and with a different type version on one node.
//!
//! `cargo bench -p smalti --bench types [short|long|command|execute] [equal|different]`

#[path = "common/cpu.rs"]
mod cpu;

use std::net::Ipv4Addr;
use std::time::Duration;

use cpu::cpu_time;
use futures_util::SinkExt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smalti::groups::{ApplyContext, Group, GroupKey, Serialized, StateMachine};
use smalti::*;

/// The workloads. `command` executes batches of a thousand, and `execute` awaits each command
/// before submitting the next.
const WORKLOADS: [&str; 4] = ["short", "long", "command", "execute"];
/// The string lengths that give messages of about 85 bytes and 1 KiB.
const SHORT: usize = 51;
const LONG: usize = 1_010;

mod old {
    use super::*;

    #[derive(Serialize, Deserialize)]
    pub(crate) struct Order {
        pub(crate) number: u64,
        pub(crate) price: f64,
        pub(crate) text: String,
    }

    #[derive(Serialize, Deserialize)]
    pub(crate) struct Add {
        pub(crate) account: u32,
        pub(crate) amount: u64,
    }
}

mod new {
    use super::*;

    #[derive(Serialize, Deserialize)]
    pub(crate) struct Order {
        pub(crate) price: f64,
        pub(crate) text: String,
        pub(crate) number: u64,
        pub(crate) note: Option<String>,
    }

    #[derive(Serialize, Deserialize)]
    pub(crate) struct Add {
        pub(crate) amount: u64,
        pub(crate) account: u64,
        pub(crate) note: Option<String>,
    }
}

/// A state machine that sums commands of either version.
struct Sum<C> {
    sum: u64,
    amount: fn(C) -> u64,
}

impl<C: Serialize + DeserializeOwned + Send + Sync + 'static> StateMachine for Sum<C> {
    type Command = C;
    type Output = u64;
    type Query = ();
    type QueryResult = u64;
    type Snapshot = Serialized<u64>;

    fn signature(&self) -> UniqueId {
        unique_id!("sum of the benchmark")
    }
    fn apply(&mut self, command: C, _: ApplyContext) -> u64 {
        self.sum += (self.amount)(command);
        self.sum
    }
    fn query(&self, (): ()) -> u64 {
        self.sum
    }
    fn snapshot(&self) -> Serialized<u64> {
        Serialized(self.sum)
    }
    fn restore(&mut self, Serialized(sum): Serialized<u64>) {
        self.sum = sum;
    }
}

fn main() {
    const TYPES: [&str; 2] = ["equal", "different"];
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("failed to start tokio");
    for workload in WORKLOADS
        .into_iter()
        .filter(|it| is_selected(&arguments, it, &WORKLOADS))
    {
        for types in TYPES
            .into_iter()
            .filter(|it| is_selected(&arguments, it, &TYPES))
        {
            let cost = runtime.block_on(async {
                match (workload, types) {
                    ("command", "equal") => commands(old_member, 2_000_000, 1_000).await,
                    ("command", _) => commands(new_member, 2_000_000, 1_000).await,
                    ("execute", "equal") => commands(old_member, 40_000, 1).await,
                    ("execute", _) => commands(new_member, 40_000, 1).await,
                    (_, "equal") => messages::<old::Order>(workload).await,
                    _ => messages::<new::Order>(workload).await,
                }
            });
            println!("{workload:<7} {types:<9} {:>6} ns each", cost.as_nanos());
        }
    }
}

/// Returns whether the arguments name `workload`, or name none of the choices in `of`.
fn is_selected(arguments: &[String], workload: &str, of: &[&str]) -> bool {
    let names_any = arguments.iter().any(|it| of.contains(&it.as_str()));
    !names_any || arguments.iter().any(|it| it == workload)
}

async fn node(bootstrap: Option<&Network>) -> Network {
    let mut builder = Network::builder("types")
        .no_auto_bootstrap()
        .with_addresses([(Ipv4Addr::LOCALHOST, 0).into()]);
    if let Some(other) = bootstrap {
        builder = builder.with_bootstrap([other.local().addr()]);
    }
    builder.build().await.expect("failed to bind on loopback")
}

/// Returns the CPU time per message that is sent as the old type and decoded as `Received`.
async fn messages<Received: Datum>(workload: &str) -> Duration {
    let (len, count) = match workload {
        "short" => (SHORT, 1_500_000),
        _ => (LONG, 400_000),
    };
    let from = node(None).await;
    let to = node(Some(&from)).await;
    let mut producer = from
        .streams()
        .producer::<old::Order>()
        .with_stream_id("orders")
        .build()
        .expect("failed to create the handle");
    let mut consumer = to
        .streams()
        .consumer::<Received>()
        .with_stream_id("orders")
        .build()
        .expect("failed to create the handle");
    producer
        .when()
        .subscribed()
        .await
        .expect("the node should be running");
    let text = "x".repeat(len);
    let before = cpu_time();
    let receiving = tokio::spawn(async move {
        for _ in 0..count {
            consumer.recv().await.expect("the node should be running");
        }
    });
    for number in 0..count {
        let (price, text) = (1.5, text.clone());
        let order = old::Order {
            number,
            price,
            text,
        };
        producer.feed(order).await.expect("failed to send");
    }
    producer.flush().await.expect("failed to send");
    receiving.await.expect("the consumer failed");
    let cost = cpu_time() - before;
    to.shutdown().await;
    from.shutdown().await;
    cost / count as u32
}

type Joined = (Network, Box<dyn std::any::Any>);

async fn join<C: Serialize + DeserializeOwned + Send + Sync + 'static>(
    bootstrap: Option<&Network>,
    amount: fn(C) -> u64,
) -> (Network, Group<Sum<C>>) {
    let network = node(bootstrap).await;
    let group = network
        .groups()
        .with_key(GroupKey::from_bytes([5; 32]))
        .with_state_machine(Sum { sum: 0, amount })
        .join()
        .await
        .expect("failed to create the handle");
    (network, group)
}

async fn old_member(bootstrap: Network) -> Joined {
    let (network, group) = join(Some(&bootstrap), |add: old::Add| add.amount).await;
    group
        .when()
        .online()
        .await
        .expect("the node should be running");
    (network, Box::new(group))
}

async fn new_member(bootstrap: Network) -> Joined {
    let (network, group) = join(Some(&bootstrap), |add: new::Add| add.amount).await;
    group
        .when()
        .online()
        .await
        .expect("the node should be running");
    (network, Box::new(group))
}

/// Returns the CPU time per command in a group of three, for `count` commands in batches of
/// `batch_len`. `third` starts the third member.
async fn commands<F: Future<Output = Joined>>(
    third: impl FnOnce(Network) -> F,
    count: u32,
    batch_len: u32,
) -> Duration {
    let (first, group) = join(None, |add: old::Add| add.amount).await;
    let second = old_member(first.clone()).await;
    let third = third(first.clone()).await;
    // Commit one command before measuring.
    group
        .execute(old::Add {
            account: 0,
            amount: 0,
        })
        .await
        .expect("a quorum should be available");
    let before = cpu_time();
    for _ in 0..count / batch_len {
        let add = |account| old::Add { account, amount: 7 };
        if batch_len == 1 {
            group
                .execute(add(1))
                .await
                .expect("a quorum should be available");
            continue;
        }
        for executed in group.execute_many((0..batch_len).map(add)).await {
            executed.expect("a quorum should be available");
        }
    }
    let cost = cpu_time() - before;
    for (network, _group) in [second, third] {
        network.shutdown().await;
    }
    first.shutdown().await;
    cost / count
}
