//! A member of the Raft group of a durable map, state machine, log or set of leases.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti::collections::CollectionConfig;
use smalti::discovery::PeerAddr;
use smalti::groups::{GroupStatus, Storage};
use smalti::leases::Leases;
use smalti::logs::Log;

use super::accounts::Accounts;
use super::log::LogHandle;
use super::map::{TwoMaps, Values};
use super::operations::MemberHandles;
use super::{IMPORTS, NAME, NodeClient, network};
use crate::Result;
use crate::protocol::{Commands, Report};
use crate::system::Service;

/// The interval between status checks, which is the resolution of the restart and join times.
const STATUS_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Config {
    pub(crate) address: SocketAddr,
    pub(crate) directory: PathBuf,
    pub(crate) bootstrap: Option<String>,
    pub(crate) is_voter: bool,
    pub(crate) service: Service,
}

/// The status that a member reports after each change. The parent process never has to query a
/// member, so a member that is paused does not delay the measurement.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) is_online: bool,
    pub(crate) is_leader: bool,
    pub(crate) voters: usize,
    pub(crate) term: u64,
    /// The index of the first log entry, which increases after a snapshot has been saved.
    pub(crate) first_retained: u64,
}

/// Runs a member.
pub(crate) async fn run(config: Config, commands: Commands) -> Result<()> {
    let builder = network(config.address, config.bootstrap.as_deref())?;
    let builder = builder.with_data_dir(&config.directory);
    let network = builder.build().await?;
    Report::Ready(network.local().addr().to_string()).send();

    let mut options = CollectionConfig::default().with_storage(Storage::Durable);
    if !config.is_voter {
        options = options.without_vote();
    }
    // Only the first member may create the group, so that all members have the same generation.
    if config.bootstrap.is_some() {
        options = options.join_only();
    }
    let client = match config.service {
        Service::Map => {
            let builder = Values::builder(&network, NAME).with_config(options);
            let map = builder.writer().await?;
            let watched = map.clone();
            tokio::spawn(report_status(move || watched.status()));
            NodeClient::new(map)
        }
        // The first member creates both groups, and therefore leads both.
        Service::DistantMaps => {
            let builder = |name| Values::builder(&network, name).with_config(options.clone());
            let imports = builder(IMPORTS).online_writer().await?;
            let main = builder(NAME).writer().await?;
            let watched = main.clone();
            tokio::spawn(report_status(move || watched.status()));
            NodeClient::new(TwoMaps { main, imports })
        }
        Service::Transfers => {
            let builder = Accounts::builder(&network, NAME).with_config(options);
            let accounts = builder.writer().await?;
            let watched = accounts.clone();
            tokio::spawn(report_status(move || watched.status()));
            NodeClient::new(accounts)
        }
        Service::MapAndMachine => {
            let creator = config
                .bootstrap
                .as_deref()
                .map(str::parse::<PeerAddr>)
                .transpose()?;
            let handles = MemberHandles::open(&network, options, creator.map(|it| it.id)).await?;
            let watched = handles.group.clone();
            tokio::spawn(report_status(move || watched.status()));
            NodeClient::new(handles)
        }
        Service::Locks => {
            let locks = Leases::<String>::builder(&network, NAME)
                .with_config(options)
                .online_writer()
                .await?;
            let watched = locks.clone();
            tokio::spawn(report_status(move || watched.status()));
            NodeClient::new(locks)
        }
        Service::Log => {
            let builder = Log::builder(&network, NAME).with_config(options);
            let log = builder.online_writer().await?;
            let watched = log.clone();
            tokio::spawn(report_status(move || watched.status()));
            NodeClient::new(LogHandle::new(log))
        }
        Service::Messaging => return Err("messaging has no Raft group".into()),
    };
    commands.serve(vec![client]).await
}

async fn report_status(read: impl Fn() -> GroupStatus) {
    let mut reported = Status::default();
    loop {
        let group = read();
        if let Some(reason) = &group.stopped {
            eprintln!("the group has stopped: {reason:?}");
            std::process::exit(1);
        }
        let status = Status {
            is_online: group.is_online,
            is_leader: group.is_leader(),
            voters: group.voters.len(),
            term: group.term.0,
            first_retained: group.first_retained.0,
        };
        if status != reported {
            Report::Status(status).send();
            reported = status;
        }
        tokio::time::sleep(STATUS_INTERVAL).await;
    }
}
