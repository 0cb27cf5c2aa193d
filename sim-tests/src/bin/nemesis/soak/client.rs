//! The application of the schedule `soak`, which uses all features with their default settings.
//!
//! Its live data is bounded, but it keeps using new keys, names, clients and peers.

use std::cell::Cell;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::ValueEnum;
use futures_util::FutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use serde::{Deserialize, Serialize};
use smalti::collections::{CollectionConfig, Map};
use smalti::declare::FunctionDef as _;
use smalti::groups::{GroupKey, Retention, Storage};
use smalti::leases::Leases;
use smalti::logs::{ConsumerGroupBuilder, GroupConsumer, Log};
use smalti::streams::Start;
use smalti::tickets::{Jwt, JwtTicketBuilder, SigningKey};
use smalti::{Consumer, Group, Network, Producer, SecretKey, Tag, function};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::LONG_LIVED;
use crate::history::{Event, client_of, node_of};
use crate::kill_all::{self, Ledger};
use crate::node::{AWAIT_READY, LEAVE, Requests, STOP, emit, report_when_ready};
use crate::orders::report_processed;
use crate::{NodeOptions, Result};

/// The address of the metrics server in the node's network namespace.
pub(crate) const METRICS: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 9_100);

const SECOND: Duration = Duration::from_secs(1);

/// The payload of each write, which is large enough to fill the caches within minutes.
const PADDING: Bytes = Bytes::from_static(&[7; 16 << 10]);

/// The number of clients of the cache per guest, each of which opens a session.
const CLIENTS_PER_GUEST: u64 = 4;

/// The time after which a guest abandons its visit, at any point.
const VISIT_TIMEOUT: Duration = Duration::from_secs(15);

/// A unique value and its padding.
type Message = (u64, Bytes);
type Table = Map<u64, Message>;

function!(Echo = fn(u64) -> u64, "echo", idempotent, require_ticket: validator());

/// An operation that nodes repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
pub(crate) enum Feature {
    /// Appends a value to the log, and then adds it to the ledger.
    Write,
    Outputs,
    Worker,
    DeadLetters,
    DurableMap,
    Cache,
    Watch,
    Leases,
    Produce,
    Consume,
    Calls,
    Names,
    Tenants,
    Guests,
    Metrics,
}

impl Feature {
    pub(super) const fn runs_on(self, node: u32) -> bool {
        match self {
            // A killed node would never delete its tenant.
            Self::Tenants => node <= LONG_LIVED,
            // Node 1 shows the resources of a process that runs only one node.
            Self::Guests => node > 1,
            _ => true,
        }
    }

    /// Returns whether the nodes compete for the work, so that some may get none.
    pub(super) const fn is_shared(self) -> bool {
        matches!(self, Self::Worker | Self::DeadLetters)
    }

    /// Returns the pause between two operations.
    fn pause(self) -> Duration {
        match self {
            Self::Outputs | Self::Worker | Self::DeadLetters => Duration::ZERO,
            Self::Watch | Self::Consume => Duration::ZERO,
            Self::Names | Self::Tenants | Self::Guests | Self::Metrics => 15 * SECOND,
            Self::Write => 2 * SECOND,
            _ => 5 * SECOND,
        }
    }
}

/// Runs all features until the node is requested to leave.
pub(crate) async fn run(
    network: &Network,
    options: &NodeOptions,
    mut requests: Requests,
) -> Result<()> {
    present_ticket(network).await?;
    network.host::<Table>("tenant/", durable())?;
    let retention = Retention::default().max_bytes(2 << 20);
    let ledger = network
        .groups()
        .with_key(GroupKey::named("ledger"))
        .with_state_machine(Ledger::default())
        .with_storage(Storage::Durable)
        .with_retention(retention)
        .join()
        .await?;
    let log = Log::<Message>::builder(network, "log").with_config(durable());
    let log = log.with_retention(retention.expire_producers_after(60 * SECOND));
    let log = log.online_writer().await?;
    let map = Table::builder(network, "map").with_config(durable().require_ticket(validator()));
    let map = map.online_writer().await?;
    let in_memory = CollectionConfig::default().with_storage(Storage::InMemory);
    let cache = Table::builder(network, "cache").with_config(in_memory);
    let cache = cache.online_writer().await?;
    let leases = Leases::<u64, Bytes>::builder(network, "leases").with_config(durable());
    let leases = leases.online_writer().await?;
    let _handler = Echo::handler(network).serve(|value, _| async move { Ok(value) })?;
    let (producer, mut consumer) = open_stream(network)?;
    let mut outputs = ledger.outputs::<Message>().build()?;
    let mut worker = consumer_group(&log).join().await?;
    let mut dead_letters = consumer_group(&log).dead_letters().await?;
    let mut changes = cache.watch(cache.version());

    let node = node_of(client_of(options.first));
    let is_stopped = Cell::new(false);
    let mut next_output = None;
    let mut features = FuturesUnordered::new();
    macro_rules! repeat {
        ($feature:ident, |$value:pat_param| $operation:expr) => {
            if Feature::$feature.runs_on(node) {
                let operation = async |$value: u64| $operation;
                features.push(repeat(Feature::$feature, options.first, operation).boxed_local());
            }
        };
    }
    repeat!(Write, |value| {
        if is_stopped.get() {
            emit(&Event::Settled);
            std::future::pending::<()>().await;
        }
        emit(&Event::Write(value));
        let result = write(&log, &ledger, value).await;
        emit(&match &result {
            Ok(()) => Event::Acknowledged(value),
            Err(error) => Event::Unknown(value, error.to_string()),
        });
        result
    });
    repeat!(Outputs, |_| {
        let (_, meta) = outputs.recv_with_meta().await.ok_or("the outputs ended")?;
        let expected = next_output.replace(meta.sequence + 1);
        let is_next = expected.is_none_or(|offset| offset == meta.sequence);
        verify(is_next, "outputs have no gaps or duplicates")
    });
    repeat!(Worker, |_| work(&mut worker, true).await);
    repeat!(DeadLetters, |_| work(&mut dead_letters, false).await);
    repeat!(DurableMap, |value| {
        let key = u64::from(node) * 100 + value % 16;
        map.insert(key, (value, PADDING)).await?;
        let stored = map.strong().await?.get(&key).map(|message| message.0);
        verify(stored == Some(value), "a strong read returns the write")
    });
    repeat!(Cache, |value| {
        let ttl = 20 * SECOND;
        cache.insert_with_ttl(value, (value, PADDING), ttl).await?;
        Ok(())
    });
    // A watch that lags continues with the current contents.
    repeat!(Watch, |_| {
        let _ = changes.next().await.ok_or("the watch ended")?;
        Ok(())
    });
    repeat!(Leases, |value| {
        // The nodes compete for key 0, and all other keys are new.
        let key = value % 2 * value;
        leases.acquire(key, PADDING).await?.release().await;
        Ok(())
    });
    repeat!(Produce, |value| Ok(producer.send((value, PADDING)).await?));
    repeat!(Consume, |_| {
        let _ = consumer.recv().await.ok_or("the stream ended")?;
        Ok(())
    });
    repeat!(Calls, |value| call(network, value).await);
    repeat!(Names, |value| use_new_names(network, value).await);
    repeat!(Tenants, |value| use_tenant(network, &log, value).await);
    repeat!(Guests, |value| {
        let guest = Network::builder("nemesis")
            .with_open_network()
            .no_auto_bootstrap();
        let guest = guest.with_bootstrap(options.bootstrap.clone());
        let guest = guest.with_name(format!("guest-{value}")).build().await?;
        let result = timeout(VISIT_TIMEOUT, visit(&guest, value)).await;
        guest.shutdown().await;
        result?
    });
    repeat!(Metrics, |_| scrape_metrics().await);

    let answer = async {
        while let Some(request) = requests.recv().await {
            match &*request {
                LEAVE => break,
                STOP => is_stopped.set(true),
                AWAIT_READY => report_when_ready(network),
                number => kill_all::read(&ledger, number.parse()?).await?,
            }
        }
        Result::<()>::Ok(())
    };
    smalti::select! {
        result = answer => result?,
        _ = features.next() => {},
    }
    drop(features);
    ledger.leave().await?;
    log.leave().await?;
    map.leave().await?;
    cache.leave().await?;
    Ok(leases.leave().await?)
}

/// Repeats an operation with consecutive values from `first`. Faults can make it fail, so the
/// parent process checks that it succeeds after each fault.
async fn repeat(feature: Feature, first: u64, mut operation: impl AsyncFnMut(u64) -> Result<()>) {
    for value in first.. {
        let begun = Instant::now();
        if let Err(error) = operation(value).await {
            tracing::warn!(?feature, %error, "operation failed");
            sleep(SECOND).await;
        } else {
            emit(&Event::Completed(feature, begun.elapsed()));
            sleep(feature.pause()).await;
        }
    }
}

/// Fails the run unless a guarantee holds.
fn verify(holds: bool, guarantee: &str) -> Result<()> {
    if holds {
        return Ok(());
    }
    let violation = format!("violated the guarantee that {guarantee}");
    emit(&Event::Failed(violation.clone()));
    Err(violation.into())
}

fn durable() -> CollectionConfig {
    CollectionConfig::default().with_storage(Storage::Durable)
}

fn issuer() -> SigningKey {
    SigningKey::ed_dsa(SecretKey::from("nemesis issuer"))
}

fn validator() -> Jwt {
    Jwt::with_key(issuer().verifying_key())
}

async fn present_ticket(network: &Network) -> Result<()> {
    let tokens = JwtTicketBuilder::new(issuer()).expires_in(90 * SECOND);
    let holder = network.local().id();
    let fetch = move || std::future::ready(Ok::<_, String>(tokens.build(&holder)));
    Ok(network.discovery().renew_ticket(fetch).await?)
}

/// Opens the stream that all nodes and guests produce and consume.
fn open_stream(network: &Network) -> Result<(Producer<Message>, Consumer<Message>)> {
    let producer = network.streams().producer().require_ticket(validator());
    let producer = producer
        .with_history(Retention::default().max_messages(100))
        .build()?;
    let consumer = network.streams().consumer().start(Start::Last(1));
    Ok((producer, consumer.build()?))
}

async fn write(log: &Log<Message>, ledger: &Group<Ledger>, value: u64) -> Result<()> {
    let keyed = log.with_key(value.to_le_bytes());
    keyed.append((value, PADDING)).await?;
    ledger.execute((value, PADDING)).await?;
    Ok(())
}

fn consumer_group<A>(log: &Log<Message, A>) -> ConsumerGroupBuilder<Message> {
    log.consumer_group("workers").with_max_deliveries(2)
}

/// Processes a message. If `may_fail` is set, some messages fail until they are dead letters.
async fn work(worker: &mut GroupConsumer<Message>, may_fail: bool) -> Result<()> {
    let delivery = worker.recv().await?;
    let value = delivery.message.0;
    if may_fail && value.is_multiple_of(10) {
        return Ok(delivery.retry().await?);
    }
    report_processed(delivery.offset, value)?;
    Ok(delivery.ack().await?)
}

async fn call(network: &Network, value: u64) -> Result<()> {
    let caller = Echo::caller(network).build();
    let reply = caller.call(value).await?;
    verify(reply == value, "a call returns its own reply")
}

/// Announces a tag, a stream and a function with a new name, and withdraws them.
async fn use_new_names(network: &Network, value: u64) -> Result<()> {
    let name = &*format!("name-{value}");
    let producer = network.streams().producer::<u64>();
    let _producer = producer.with_stream_id(name).build()?;
    let handler = network.functions().handler::<u64, u64, ()>(name);
    let _handler = handler.serve(|value, _| async move { Ok(value) })?;
    network.discovery().add_tags(Tag::from(name))?;
    sleep(SECOND).await;
    network.discovery().remove_tags(Tag::from(name));
    Ok(())
}

/// Creates, uses and deletes a map, which all nodes host, and a consumer group.
async fn use_tenant(network: &Network, log: &Log<Message>, value: u64) -> Result<()> {
    let name = &*format!("tenant/{value}");
    let attempt = async || -> Result<()> {
        drop(log.consumer_group(name).join().await?);
        let tenant = Table::builder(network, name).with_config(durable());
        let tenant = tenant.online_writer().await?;
        tenant.insert(value, (value, PADDING)).await?;
        sleep(2 * SECOND).await;
        log.delete_consumer_group(name).await?;
        Ok(tenant.delete().await?)
    };
    // An abandoned tenant would be a leak of the application.
    while let Err(error) = attempt().await {
        tracing::warn!(name, %error, "failed to use a tenant");
        sleep(SECOND).await;
    }
    Ok(())
}

/// Uses the cluster as a short-lived peer with a new key.
async fn visit(guest: &Network, value: u64) -> Result<()> {
    present_ticket(guest).await?;
    let (producer, mut consumer) = open_stream(guest)?;
    consumer.recv().await.ok_or("the stream ended")?;
    producer.send((value, PADDING)).await?;
    call(guest, value).await?;

    let leases = Leases::<u64, Bytes>::builder(guest, "leases");
    let leases = leases.client().await?;
    let _lease = leases.acquire(value, PADDING).await?;
    let log = Log::<Message>::builder(guest, "log").client().await?;
    let name = format!("guest-{value}");
    // No client writes the value 1, so the checkers ignore this message.
    log.append_once(&name, 0, (1, PADDING)).await?;
    let mut worker = consumer_group(&log).join().await?;
    if let Ok(result) = timeout(SECOND, work(&mut worker, true)).await {
        result?;
    }
    for _ in 0..CLIENTS_PER_GUEST {
        let cache = Table::builder(guest, "cache").client().await?;
        let message = (value, Bytes::new());
        cache.insert_with_ttl(value, message, SECOND).await?;
    }
    Ok(())
}

async fn scrape_metrics() -> Result<()> {
    let mut stream = TcpStream::connect(METRICS).await?;
    let mut response = String::new();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
    stream.read_to_string(&mut response).await?;
    verify(response.contains("smalti_group_"), "metrics are served")
}
