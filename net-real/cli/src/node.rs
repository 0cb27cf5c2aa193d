//! `smalti node`, which runs a node without an application.

use std::sync::Arc;

use smalti::discovery::Config;
use smalti::primitives::Duration;
use smalti::{Network, NetworkBuilder, backend::QuicRuntime, standalone};

use crate::args::{CommonArguments, NodeArguments};
use crate::{Failure, print};

pub(crate) async fn run(arguments: NodeArguments) -> Result<(), Failure> {
    let config = Config::builder()
        .with_bootstrap(arguments.bootstrap.concat())
        .with_tags(arguments.tag);
    let mut builder = configure(&arguments.common)
        .with_advertised_addresses(arguments.advertise)
        .with_discovery(config);
    if let Some(key) = arguments.key.get() {
        builder = builder.with_secret_key(key);
    }
    if arguments.open_network {
        builder = builder.with_open_network();
    }
    if let Some(seconds) = arguments.bootstrap_wait {
        builder = builder.with_bootstrap_wait(Duration::from_secs(seconds.into()));
    }
    if let Some(nodes) = arguments.bootstrap_expect {
        builder = builder.with_bootstrap_expect(nodes);
    }
    if let Some(name) = arguments.name {
        builder = builder.with_name(name);
    }
    if let Some(directory) = arguments.data_dir {
        builder = builder.with_data_dir(directory);
    }
    if arguments.relay {
        builder = builder.with_relaying();
    }
    if arguments.no_auto_bootstrap {
        builder = builder.no_auto_bootstrap();
    }
    if let Some(address) = arguments.prometheus_addr {
        builder = builder.with_prometheus_addr(address);
    }
    let network = builder
        .build_on(Arc::new(runtime(&arguments.common)))
        .await
        .map_err(Failure::Start)?;
    let running = standalone::run(&network);
    // Other nodes pass this line to `--bootstrap`.
    print(&format!("{}\n", network.local().addr()))?;
    running.await.map_err(Failure::Signals)
}

/// Returns a builder with the options that all commands share.
pub(crate) fn configure(common: &CommonArguments) -> NetworkBuilder {
    let mut builder = Network::builder(common.network.as_str()).with_addresses(common.listen);
    if let Some(secret) = common.network_secret() {
        builder = builder.with_network_secret(secret);
    }
    if let Some(secret) = common.accepted_secret() {
        builder = builder.with_accepted_secret(secret);
    }
    if common.dht {
        builder = builder.with_dht();
    }
    builder
}

/// Creates the runtime of the command's node.
pub(crate) fn runtime(common: &CommonArguments) -> QuicRuntime {
    if common.dht_node.is_empty() {
        QuicRuntime::new()
    } else {
        QuicRuntime::new().with_dht_nodes(common.dht_node.clone())
    }
}
