//! The workload of the schedule `disks`, which uses every kind of file.
//!
//! Each value is appended to a log and then inserted into a map. A read returns the values that are
//! in both.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::error::Error;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join3;
use futures_util::stream::{StreamExt, TryStreamExt, poll_fn};
use smalti::Network;
use smalti::collections::{CollectionConfig, Map, MapWriter};
use smalti::groups::{ConsensusConfig, Storage};
use smalti::internal::OsDisk;
use smalti::logs::Log;
use smalti_core::internal::InternalSettings;
use smalti_core::runtime::Disk;
use smalti_core::streams::Start;
use smalti_core::testing::audit_store;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::history::{Event, ranges};
use crate::node::{Requests, STOP, emit};
use crate::{NodeOptions, Result};

/// The request to start the node, which waits for it so that its first disk operation can fail.
pub(crate) const START: &str = "start";
/// The request to report when the node's files are intact.
pub(crate) const AUDIT: &str = "audit";

const WRITE_INTERVAL: Duration = Duration::from_millis(200);
const AUDIT_INTERVAL: Duration = Duration::from_millis(500);

/// The length of a value in the map, which soon gives the map's snapshot its own file.
const VALUE_LEN: usize = 1_000;

/// Writes consecutive values, and answers requests.
pub(crate) async fn run(
    network: &Network,
    options: &NodeOptions,
    mut requests: Requests,
) -> Result<()> {
    let consensus = ConsensusConfig::default()
        .with_snapshot_interval(32)
        .with_log_window(32);
    let config = CollectionConfig::default()
        .with_consensus_config(consensus)
        .with_storage(Storage::Durable);
    let map = Map::<u64, String>::builder(network, "nemesis map").with_config(config.clone());
    let log = Log::<u64>::builder(network, "nemesis log").with_config(config);
    let map = map.online_writer().await?;
    let log = log.online_writer().await?;
    let mut consumer = log.consumer().start(Start::Offset(0)).build()?;
    let logged = RefCell::new(BTreeSet::new());
    let received = watch::Sender::new(0);
    let consume = async {
        while let Some(value) = consumer.recv().await {
            logged.borrow_mut().insert(value);
            received.send_modify(|count| *count += 1);
        }
        Result::<()>::Err("the consumer has ended".into())
    };
    let is_stopped = Cell::new(false);
    let write = async {
        for value in (options.first..).take_while(|_| !is_stopped.get()) {
            emit(&Event::Write(value));
            emit(&match write(&log, &map, value).await {
                Ok(()) => Event::Acknowledged(value),
                Err(error) => Event::Unknown(value, error.to_string()),
            });
            sleep(WRITE_INTERVAL).await;
        }
        emit(&Event::Settled);
        Ok(())
    };
    let read = async || -> Result<_> {
        let view = map.strong().await?;
        let end = log.offsets().await?.end;
        received.subscribe().wait_for(|count| *count >= end).await?;
        let logged = logged.borrow();
        Ok(ranges(
            view.keys().copied().filter(|it| logged.contains(it)),
        ))
    };
    let answer = async |request: String| -> Result<()> {
        match (request.as_str(), &options.directory) {
            (STOP, _) => is_stopped.set(true),
            (AUDIT, Some(directory)) => {
                while let Err(reason) = audit(network, directory) {
                    tracing::warn!("the files are not intact: {reason}");
                    sleep(AUDIT_INTERVAL).await;
                }
                emit(&Event::Intact);
            }
            _ => emit(&match (request.parse()?, read().await) {
                (number, Ok(values)) => Event::Read(number, values),
                (number, Err(error)) => Event::Unread(number, error.to_string()),
            }),
        }
        Ok(())
    };
    let requests = poll_fn(|cx| requests.poll_recv(cx)).map(Ok);
    let serve = requests.try_for_each_concurrent(None, &answer);
    try_join3(consume, write, serve).await.map(drop)
}

async fn write(log: &Log<u64>, map: &MapWriter<u64, String>, value: u64) -> Result<()> {
    log.append(value).await?;
    map.insert(value, "x".repeat(VALUE_LEN)).await?;
    Ok(())
}

/// Checks that the node is ready, and that a copy of its files holds all retained data. The node
/// writes during the copy, so the check can fail although the files are intact.
fn audit(network: &Network, directory: &Path) -> Result<()> {
    if let Some(reasons) = network.metrics().read().not_ready() {
        return Err(reasons.into());
    }
    let _quiet = tracing::subscriber::set_default(tracing::subscriber::NoSubscriber::new());
    audit_store(network, || copy_of(directory)).map_err(|error| error.to_string().into())
}

fn copy_of(directory: &Path) -> Result<Arc<dyn Disk>, Box<dyn Error>> {
    let copy = directory.with_extension("copy");
    if copy.exists() {
        fs::remove_dir_all(&copy)?;
    }
    fs::create_dir(&copy)?;
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        fs::copy(directory.join(&name), copy.join(&name))?;
    }
    if fs::read(copy.join("identity-1"))? != fs::read(copy.join("identity-2"))? {
        return Err("the identity files differ".into());
    }
    Ok(Arc::new(OsDisk::open(copy)?))
}
