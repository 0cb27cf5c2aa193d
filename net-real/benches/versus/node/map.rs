//! The writers, readers and watchers of a Smalti map.

use smalti::Network;
use smalti::collections::{CollectionClient, Map, MapChange, Watch, Writer};

use super::{Handle, NAME};
use crate::Result;
use crate::consumer::{self, Subscriber};
use crate::protocol::{Commands, Report};
use crate::values::{self, Stamp};
use crate::workload::Request;

pub(super) type Values = Map<u64, String>;

impl Handle for Writer<Values> {
    async fn execute(&self, request: Request) -> Result<()> {
        match request {
            Request::Get(key) => found(self.strong().await?.get(&key)),
            _ => write(self, request).await,
        }
    }
}

impl Handle for CollectionClient<Values> {
    async fn execute(&self, request: Request) -> Result<()> {
        match request {
            Request::Get(key) => found(self.get(&key).await?),
            _ => write(self, request).await,
        }
    }
}

/// The handles of the two maps of a wide-area cluster.
pub(super) struct TwoMaps<H> {
    pub(super) main: H,
    pub(super) imports: H,
}

impl<H: Handle> Handle for TwoMaps<H> {
    async fn execute(&self, request: Request) -> Result<()> {
        match request {
            Request::Import(index) => self.imports.execute(Request::Batch(index)).await,
            _ => self.main.execute(request).await,
        }
    }
}

fn found<T>(value: Option<T>) -> Result<()> {
    Ok(value.map(drop).ok_or("the key was not found")?)
}

async fn write<A: Sync>(map: &Writer<Values, A>, request: Request) -> Result<()> {
    match request {
        Request::Put { key, number } => drop(map.insert(key, values::small_value(number)).await?),
        Request::Batch(index) => drop(map.extend(values::batch(index)).await?),
        _ => return request.unsupported(),
    }
    Ok(())
}

/// Watches all keys as a client.
pub(super) async fn watch(network: &Network, commands: Commands) -> Result<()> {
    let map: CollectionClient<Values> = Map::builder(network, NAME).client().await?;
    // A write moves the client to the leader, which also serves the watchers of etcd and NATS.
    let version = map.remove(u64::MAX).await?.version;
    Report::Ready(String::new()).send();
    consumer::serve(map.watch(version), commands).await
}

impl Subscriber for Watch<MapChange<u64, String>> {
    async fn receive(&mut self, batch: &mut Vec<Stamp>) -> Result<()> {
        // The changes that a lagging watch has missed count as lost.
        if let Ok(changed) = self.next().await.ok_or("the watch has ended")? {
            for change in changed.changes {
                if let MapChange::Inserted(_, value) = change {
                    batch.push(Stamp::of_value(value.as_bytes())?);
                }
            }
        }
        Ok(())
    }
}
