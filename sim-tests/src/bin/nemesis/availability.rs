//! The schedule `availability`: no write, read, call or lease fails or takes over 1 s while the
//! servers are scaled and restarted. The last node is a client of the servers.

use std::cell::Cell;
use std::fmt::Display;
use std::time::{Duration, Instant};

use futures_util::future::{try_join, try_join3};
use smalti::collections::{Map, Writer};
use smalti::leases::Leases;
use smalti::{Error, Network};

use crate::checker::CheckReport;
use crate::cluster::{ProcessCluster, STEP_TIMEOUT};
use crate::history::{Event, node_of};
use crate::node::{AWAIT_READY, Requests, STOP, Workload, emit, report_when_ready};
use crate::{Failure, Result};

/// The longest duration of an operation.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The pause between two operations of one kind.
const INTERVAL: Duration = Duration::from_millis(50);
/// The time for which a function runs, so that a shutdown can interrupt it.
const WORK: Duration = Duration::from_millis(20);
const SERVERS_MIN: u32 = 3;
const FUNCTION: &str = "work";

pub(crate) fn run(cluster: &mut ProcessCluster<'_>) -> Result<CheckReport, Failure> {
    let client = cluster.size;
    if client <= SERVERS_MIN {
        let text = "the schedule `availability` requires at least 4 nodes";
        return Err(text.to_owned().into());
    }
    start_servers(cluster, 1..SERVERS_MIN + 1)?;
    cluster.start_workload(client, Workload::AvailabilityClient)?;
    require_service(cluster, client)?;
    let start = cluster.history.len();

    restart_servers(cluster, SERVERS_MIN)?;
    cluster.fault(format!("scale to {} servers", client - 1));
    start_servers(cluster, SERVERS_MIN + 1..client)?;
    restart_servers(cluster, client - 1)?;
    cluster.fault(format!("scale to {SERVERS_MIN} servers"));
    for number in SERVERS_MIN + 1..client {
        stop(cluster, number)?;
    }
    // An operation that is still waiting ends within this time, or is too late.
    cluster.wait(2 * PAUSE_MAX)?;
    for number in 1..=SERVERS_MIN {
        require_service(cluster, number)?;
    }
    stop(cluster, client)?;

    let durations = cluster.history[start..]
        .iter()
        .filter_map(|entry| match entry.event {
            Event::Served(duration) => Some(duration),
            _ => None,
        });
    let longest = durations.clone().max().unwrap_or_default();
    let count = durations.count();
    if longest > PAUSE_MAX {
        return Err(cluster.violation(format!("an operation took {longest:.2?}")));
    }
    Ok(CheckReport::passed(count, longest))
}

fn start_servers(
    cluster: &mut ProcessCluster<'_>,
    numbers: std::ops::Range<u32>,
) -> Result<(), Failure> {
    for number in numbers.clone() {
        cluster.start_workload(number, Workload::AvailabilityServer)?;
    }
    numbers
        .into_iter()
        .try_for_each(|number| require_service(cluster, number))
}

fn restart_servers(cluster: &mut ProcessCluster<'_>, servers: u32) -> Result<(), Failure> {
    for number in 1..=servers {
        stop(cluster, number)?;
        start_servers(cluster, number..number + 1)?;
    }
    Ok(())
}

fn stop(cluster: &mut ProcessCluster<'_>, number: u32) -> Result<(), Failure> {
    cluster.wait_until_others_are_ready(number)?;
    cluster.fault(format!("shut down node {number}"));
    cluster.request(number, STOP)?;
    cluster.require_exit(number)
}

/// Waits until a node has completed a further operation.
fn require_service(cluster: &mut ProcessCluster<'_>, number: u32) -> Result<(), Failure> {
    let start = cluster.history.len();
    let goal = format!("node {number} serves requests");
    cluster.require(STEP_TIMEOUT, &goal, |cluster| {
        let mut entries = cluster.history[start..].iter();
        entries.any(|it| node_of(it.client) == number && matches!(it.event, Event::Served(_)))
    })
}

/// Runs a server until it is asked to stop. Its leases use the keys from `first`.
pub(crate) async fn server(network: &Network, first: u64, requests: Requests) -> Result<()> {
    let map = Map::builder(network, "map").online_writer();
    let leases = Leases::builder(network, "leases").online_writer();
    let (map, leases) = try_join(map, leases).await?;
    let handler = network.functions().handler::<(), (), String>(FUNCTION);
    let handler = handler.serve(|(), _| async {
        tokio::time::sleep(WORK).await;
        Ok(())
    })?;
    let handles = (handler, map.clone(), leases.clone());
    // The shutdown must find the function served and the groups open.
    tokio::spawn(async move {
        let _handles = handles;
        std::future::pending::<()>().await;
    });
    let read = async || map.strong().await.map(drop).map_err(Error::from);
    serve(network, &map, read, &leases, first, requests).await
}

/// Like [`server`], but for a node that only sends requests.
pub(crate) async fn client(network: &Network, first: u64, requests: Requests) -> Result<()> {
    let map = Map::builder(network, "map").client().await?;
    let leases = Leases::builder(network, "leases").client().await?;
    let read = async || map.get(&first).await.map(drop).map_err(Error::from);
    serve(network, &map, read, &leases, first, requests).await
}

async fn serve<M, L>(
    network: &Network,
    map: &Writer<Map<u64, u64>, M>,
    read: impl AsyncFn() -> Result<(), Error>,
    leases: &Leases<u64, (), L>,
    first: u64,
    mut requests: Requests,
) -> Result<()> {
    let caller = network.functions().caller::<(), (), String>(FUNCTION);
    let caller = caller.exclude_local().build();
    caller.when().available().await?;
    let held = leases.lock(first).await?;
    let is_stopped = Cell::new(false);
    let lock = async || {
        let is_released = leases.lock(first + 1).await?.release().await;
        let result: Result<()> = if is_released && held.is_held() {
            Ok(())
        } else {
            Err("a lease was lost".into())
        };
        result
    };
    let answer = async {
        while requests.recv().await.is_some_and(|it| it == AWAIT_READY) {
            report_when_ready(network);
        }
        is_stopped.set(true);
        Ok(())
    };
    let of_map = try_join(
        repeat("write", &is_stopped, async || map.insert(first, 0).await),
        repeat("read", &is_stopped, read),
    );
    let others = try_join(
        repeat("call", &is_stopped, async || caller.call(()).await),
        repeat("lock", &is_stopped, lock),
    );
    try_join3(of_map, others, answer).await.map(drop)
}

/// Repeats an operation and reports its durations, until it fails or the node stops.
async fn repeat<T, E: Display>(
    name: &str,
    is_stopped: &Cell<bool>,
    operation: impl AsyncFn() -> Result<T, E>,
) -> Result<()> {
    while !is_stopped.get() {
        let began = Instant::now();
        if let Err(error) = operation().await {
            return Err(format!("a {name} has failed: {error}").into());
        }
        emit(&Event::Served(began.elapsed()));
        tokio::time::sleep(INTERVAL).await;
    }
    Ok(())
}
