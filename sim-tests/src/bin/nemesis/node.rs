//! The child process, which runs one node and its client.

use std::io::{BufRead as _, Write as _};
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use smalti::Network;
use smalti::collections::{CollectionConfig, Map, MapWriter};
use smalti::groups::ConsensusConfig;
use smalti_sim_tests::versions::{New, Old};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::MissedTickBehavior;
use tracing_subscriber::EnvFilter;

use crate::history::{Event, ranges};
use crate::settings::Settings;
use crate::{NodeOptions, Result, availability, disks, kill_all, orders, soak, versions};

/// The interval between two writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);

/// The interval between two readiness checks.
const READINESS_INTERVAL: Duration = Duration::from_millis(50);

/// The maximum number of pending writes.
const WRITES_MAX: u32 = 32;

/// The request to stop writing. Each request is one line on standard input. A line that contains
/// only a number requests a strong read.
pub(crate) const STOP: &str = "stop";
/// The request to report when the node is ready.
pub(crate) const AWAIT_READY: &str = "await ready";
/// The request to leave the map permanently and exit.
pub(crate) const LEAVE: &str = "leave";

/// The lines that the parent process writes to the standard input of a node.
pub(crate) type Requests = mpsc::UnboundedReceiver<String>;

/// The application that a node runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Workload {
    #[default]
    Map,
    Ledger,
    Stores,
    Orders,
    Soak,
    OldVersion,
    NewVersion,
    AvailabilityServer,
    AvailabilityClient,
}

/// Runs the node until SIGTERM.
pub(crate) fn run(options: &NodeOptions) -> Result<()> {
    let filter = EnvFilter::try_from_env("SMALTI_LOG");
    let filter = filter.unwrap_or_else(|_| EnvFilter::new("warn,smalti=info,smalti_core=info"));
    let logs = tracing_subscriber::fmt().with_env_filter(filter);
    logs.with_ansi(false).with_writer(std::io::stderr).init();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let settings = Settings::new(options.changed);
        let mut builder = Network::builder("nemesis")
            .with_open_network()
            .no_auto_bootstrap()
            .with_discovery(settings.discovery)
            .with_groups(settings.groups)
            .with_secret_key(options.node_key.as_str())
            .with_addresses([options.listen])
            .with_bootstrap(options.bootstrap.clone());
        if let Some(directory) = &options.directory {
            builder = builder.with_data_dir(directory);
        }
        if options.workload == Workload::Soak {
            builder = builder.with_prometheus_addr(soak::client::METRICS);
        }
        let first = options.first;
        let mut requests = read_requests();
        if options.workload == Workload::Stores {
            // This is the request `START`.
            requests.recv().await;
        }
        let network = builder.build().await?;
        let workload = async {
            match options.workload {
                Workload::Map => client(&network, options, settings.consensus, requests).await,
                Workload::Ledger => kill_all::client(&network, first, requests).await,
                Workload::Stores => disks::client::run(&network, options, requests).await,
                Workload::Orders => orders::client(&network, first, requests).await,
                Workload::Soak => soak::client::run(&network, options, requests).await,
                Workload::AvailabilityServer => {
                    availability::server(&network, first, requests).await
                }
                Workload::AvailabilityClient => {
                    availability::client(&network, first, requests).await
                }
                Workload::OldVersion => versions::client::<Old>(&network, first, requests).await,
                Workload::NewVersion => versions::client::<New>(&network, first, requests).await,
            }
        };
        smalti::select! {
            _ = terminate.recv() => (),
            result = workload => if let Err(error) = result {
                emit(&Event::Failed(error.to_string()));
            },
        }
        network.shutdown().await;
        Ok(())
    })
}

/// Writes an event to standard output as one line, and flushes it so that a kill cannot lose the
/// event. Write errors are ignored. They mean that the parent has exited, in which case this
/// process exits soon too.
pub(crate) fn emit(event: &Event) {
    if let Ok(line) = serde_json::to_string(event) {
        let mut out = std::io::stdout().lock();
        let _ = writeln!(out, "{line}").and_then(|()| out.flush());
    }
}

/// Reports in the background when the node passes the check that `/readyz` performs.
pub(crate) fn report_when_ready(network: &Network) {
    let network = network.clone();
    tokio::spawn(async move {
        while network.metrics().read().not_ready().is_some() {
            tokio::time::sleep(READINESS_INTERVAL).await;
        }
        emit(&Event::Ready);
    });
}

async fn client(
    network: &Network,
    options: &NodeOptions,
    consensus: ConsensusConfig,
    mut requests: Requests,
) -> Result<()> {
    let config = CollectionConfig::default()
        .with_consensus_config(consensus)
        .with_storage(options.storage.into());
    let map = Map::<u64, u64>::builder(network, "nemesis")
        .with_config(config)
        .online_writer()
        .await?;
    let permits = Arc::new(Semaphore::new(WRITES_MAX as usize));
    let writes = tokio::spawn(write(map.clone(), permits.clone(), options.first));
    while let Some(line) = requests.recv().await {
        if line == AWAIT_READY {
            report_when_ready(network);
            continue;
        }
        if line == LEAVE {
            map.leave().await?;
            return Ok(());
        }
        if line != STOP {
            tokio::spawn(read(map.clone(), line.parse()?));
            continue;
        }
        writes.abort();
        let permits = permits.clone();
        tokio::spawn(async move {
            if permits.acquire_many(WRITES_MAX).await.is_ok() {
                emit(&Event::Settled);
            }
        });
    }
    Ok(())
}

/// Returns the lines of standard input. The input closes when the parent exits, and this process
/// then exits too.
fn read_requests() -> Requests {
    let (sender, receiver) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        let lines = std::io::stdin().lock().lines();
        for line in lines.map_while(Result::ok) {
            if sender.send(line).is_err() {
                return;
            }
        }
        std::process::exit(1);
    });
    receiver
}

/// Writes consecutive values from `first` until the task is aborted.
async fn write(map: MapWriter<u64, u64>, permits: Arc<Semaphore>, first: u64) {
    let mut ticks = tokio::time::interval(WRITE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for value in first.. {
        ticks.tick().await;
        let Ok(permit) = permits.clone().acquire_owned().await else {
            return;
        };
        // There is no await point between reporting the write and starting it, so aborting the task
        // cannot separate the two.
        emit(&Event::Write(value));
        let map = map.clone();
        tokio::spawn(async move {
            emit(&match map.insert(value, value).await {
                Ok(written) if written.output.is_some() => Event::Repeated(value),
                Ok(_) => Event::Acknowledged(value),
                Err(error) if !error.may_have_applied() => Event::Refused(value, error.to_string()),
                Err(error) => Event::Unknown(value, error.to_string()),
            });
            drop(permit);
        });
    }
}

async fn read(map: MapWriter<u64, u64>, number: u32) {
    emit(&match map.strong().await {
        Ok(view) => Event::Read(number, ranges(view.values().copied())),
        Err(error) => Event::Unread(number, error.to_string()),
    });
}
