//! A later version of `flags node`, which the Kubernetes tests roll out.
//!
//! This version opens a map for each tenant on demand, and serves one request for a tenant at a
//! time. `PUT /tenants/{name}` signs a tenant up, and `GET /tenants/{name}` checks that.

use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::put;
use clap::Parser;
use flags::Flag;
use flags::node::{self, BoxError, NodeOptions};
use smalti::Network;
use smalti::collections::{CollectionConfig, Map, MapWriter};
use smalti::groups::Storage;

type Flags = Map<String, Flag>;

/// The flag that every tenant has.
const SIGNED_UP: &str = "signed-up";

const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Parser)]
struct Options {
    #[command(flatten)]
    node: NodeOptions,
    /// Keep all maps in memory, if this has any value.
    #[arg(long, env = "IN_MEMORY")]
    in_memory: Option<String>,
    /// Also open the map with this name at startup.
    #[arg(long, env = "EXTRA_MAP")]
    extra_map: Option<String>,
}

#[derive(Clone)]
struct Maps {
    network: Network,
    config: CollectionConfig,
}

impl Maps {
    async fn open(&self, name: &str) -> Result<MapWriter<String, Flag>, BoxError> {
        let builder = Flags::builder(&self.network, name).with_config(self.config.clone());
        Ok(builder.online_writer().await?)
    }

    /// Returns whether the tenant has signed up, which it does first if `signs_up` is set.
    async fn has_tenant(&self, name: &str, signs_up: bool) -> Result<bool, BoxError> {
        let name = format!("tenant/{name}");
        let flags = tokio::time::timeout(OPEN_TIMEOUT, self.open(&name)).await??;
        if signs_up {
            let on = true;
            let percent = 100;
            flags
                .insert(SIGNED_UP.to_owned(), Flag { on, percent })
                .await?;
        }
        Ok(flags.strong().await?.get(SIGNED_UP).is_some())
    }

    async fn respond(&self, name: &str, signs_up: bool) -> (StatusCode, String) {
        match self.has_tenant(name, signs_up).await {
            Ok(true) => (StatusCode::OK, format!("{name} exists\n")),
            Ok(false) => (StatusCode::NOT_FOUND, format!("{name} does not exist\n")),
            Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let options = Options::parse();
    let storage = match options.in_memory {
        Some(_) => Storage::InMemory,
        None => Storage::Durable,
    };
    let mut extra_map = None;
    let open = async |network: &Network| {
        let maps = Maps {
            network: network.clone(),
            config: CollectionConfig::default().with_storage(storage),
        };
        network.host::<Flags>("tenant/", maps.config.clone())?;
        let flags = maps.open("flags.flags").await?;
        if let Some(name) = &options.extra_map {
            extra_map = Some(maps.open(name).await?);
        }
        let tenant = |signs_up| {
            move |State(maps): State<Maps>, Path(name): Path<String>| async move {
                maps.respond(&name, signs_up).await
            }
        };
        let tenants = Router::new().route("/tenants/{name}", put(tenant(true)).get(tenant(false)));
        Ok(flags::routes(network, flags).merge(tenants.with_state(maps)))
    };
    node::run(options.node, open).await
}
