//! The map and the state machine of the phase `operations`.

use std::hint::black_box;
use std::ops::Range;

use smalti::collections::{CollectionClient, CollectionConfig, Map, Writer};
use smalti::groups::{GroupClient, Storage};
use smalti::{Group, Network, PeerId};

use super::machine::{self, LatestTime, Padded};
use super::map::Values;
use super::{Handle, NAME};
use crate::Result;
use crate::operation::{EVENTS, MapOperation, Operation, ROWS};
use crate::values::small_value;
use crate::workload::Request;

pub(super) struct MemberHandles {
    map: Writer<Values>,
    pub(super) group: Group<LatestTime>,
}

impl MemberHandles {
    /// Joins both groups, which `creator` leads. Without a `creator`, creates and fills them.
    pub(super) async fn open(
        network: &Network,
        options: CollectionConfig,
        creator: Option<PeerId>,
    ) -> Result<Self> {
        let map = Map::builder(network, NAME)
            .with_config(options)
            .online_writer()
            .await?;
        let builder = machine::builder(network)
            .with_storage(Storage::Durable)
            .serve_queries();
        let group = if let Some(creator) = creator {
            let group = builder.join_only().join().await?;
            tokio::spawn(machine::return_leadership(group.clone(), creator));
            group
        } else {
            let group = builder.join().await?;
            map.extend((0..ROWS).map(|key| (key, small_value(key))))
                .await?;
            for result in group
                .execute_many((0..EVENTS).map(|_| Padded::now(0)))
                .await
            {
                result?;
            }
            group
        };
        Ok(Self { map, group })
    }
}

impl Handle for MemberHandles {
    async fn execute(&self, request: Request) -> Result<()> {
        let map = &self.map;
        let (operation, number) = match request {
            Request::Operation(Operation::Map(operation), number) => (operation, number),
            Request::Operation(Operation::Machine(operation), _) => {
                return machine::on_leader(&self.group, operation).await;
            }
            _ => return request.unsupported(),
        };
        let keys = |rows| keys(number, rows);
        match operation {
            MapOperation::Get => require(map.get(&keys(1).start), 1),
            MapOperation::GetMany(rows) => {
                require(map.get_many(keys(rows)).into_iter().flatten(), rows)
            }
            MapOperation::Range(rows) => require(map.range(keys(rows).start..).take(rows), rows),
            MapOperation::RangeRev(rows) => {
                require(map.range_rev(..keys(rows).end).take(rows), rows)
            }
            _ => write(map, operation, number).await,
        }
    }
}

pub(super) struct ClientHandles {
    map: CollectionClient<Values>,
    group: GroupClient<LatestTime>,
}

impl ClientHandles {
    pub(super) async fn open(network: &Network) -> Result<Self> {
        Ok(Self {
            map: Map::builder(network, NAME).client().await?,
            group: machine::builder(network).client().await?,
        })
    }
}

impl Handle for ClientHandles {
    async fn execute(&self, request: Request) -> Result<()> {
        let map = &self.map;
        let (operation, number) = match request {
            Request::Operation(Operation::Map(operation), number) => (operation, number),
            Request::Operation(Operation::Machine(operation), _) => {
                return machine::on_client(&self.group, operation).await;
            }
            _ => return request.unsupported(),
        };
        let keys = |rows| keys(number, rows);
        match operation {
            MapOperation::Get => require(map.get(&keys(1).start).await?, 1),
            MapOperation::GetMany(rows) => {
                require(map.get_many(keys(rows)).await?.iter().flatten(), rows)
            }
            MapOperation::Range(rows) => {
                require(map.range(keys(rows).start.., rows).await?.result, rows)
            }
            MapOperation::RangeRev(rows) => {
                require(map.range_rev(..keys(rows).end, rows).await?.result, rows)
            }
            _ => write(map, operation, number).await,
        }
    }
}

/// Returns the keys of the `rows` that the request with this `number` reads.
const fn keys(number: u64, rows: usize) -> Range<u64> {
    let first = number % (ROWS / rows as u64) * rows as u64;
    first..first + rows as u64
}

/// Returns an error unless a read has found the `expected` number of rows.
fn require(rows: impl IntoIterator, expected: usize) -> Result<()> {
    match rows
        .into_iter()
        .map(black_box)
        .fold(0, |count, _| count + 1)
    {
        found if found == expected => Ok(()),
        found => Err(format!("a read has found {found} of {expected} rows").into()),
    }
}

async fn write<A: Send + Sync>(
    map: &Writer<Values, A>,
    operation: MapOperation,
    number: u64,
) -> Result<()> {
    let key = ROWS + number % ROWS;
    let (MapOperation::Transact(rows) | MapOperation::TransactRange(rows)) = operation else {
        map.insert(key, small_value(number)).await?;
        return Ok(());
    };
    let transact = map.transact(async |transaction| {
        let keys = keys(number, rows);
        let checked = if matches!(operation, MapOperation::Transact(_)) {
            require(transaction.get_many(keys).await?.iter().flatten(), rows)
        } else {
            require(transaction.range(keys.start.., rows).await?, rows)
        };
        transaction.insert(key, small_value(number));
        Ok(checked)
    });
    transact.await?.result
}
