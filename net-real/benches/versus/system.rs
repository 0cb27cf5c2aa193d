//! The systems under test, and the services that they provide.

use std::{fmt, io};

use serde::{Deserialize, Serialize};

use crate::node::cli;
use crate::{Result, etcd, nats};

/// The purpose of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Service {
    Map,
    /// A map of balances.
    Transfers,
    /// A map and a state machine with the same leader.
    MapAndMachine,
    Locks,
    Log,
    /// Request-reply and pub/sub, without replication or persistence.
    Messaging,
    /// Two maps with the same leader, on a wide-area network.
    DistantMaps,
}

impl Service {
    /// Returns the error for an attempt to consume a service that has no messages.
    pub(crate) fn without_consumer<T>(self) -> Result<T> {
        Err(format!("the service `{self}` has no consumer").into())
    }
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Map => "map",
            Self::Transfers => "transfers",
            Self::MapAndMachine => "map and state machine",
            Self::Locks => "locks",
            Self::Log => "log",
            Self::Messaging => "messaging",
            Self::DistantMaps => "distant maps",
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum System {
    Smalti,
    SmaltiClient,
    SmaltiCli,
    Etcd,
    Nats,
    NatsSync,
}

impl System {
    pub(crate) const ALL: [Self; 6] = [
        Self::Smalti,
        Self::SmaltiClient,
        Self::SmaltiCli,
        Self::Etcd,
        Self::Nats,
        Self::NatsSync,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Smalti => "smalti",
            Self::SmaltiClient => "smalti-client",
            Self::SmaltiCli => "smalti-cli",
            Self::Etcd => "etcd",
            Self::Nats => "nats",
            Self::NatsSync => "nats-sync",
        }
    }

    pub(crate) fn is_smalti(self) -> bool {
        matches!(self, Self::Smalti | Self::SmaltiClient | Self::SmaltiCli)
    }

    /// Returns whether the system is measured for `service`. Messaging uses neither a disk nor a
    /// leader, so one variant of Smalti and one of NATS suffice.
    pub(crate) fn provides(self, service: Service) -> bool {
        match service {
            Service::MapAndMachine => self.is_smalti(),
            _ if self == Self::SmaltiCli => false,
            Service::Map | Service::DistantMaps => true,
            Service::Transfers | Service::Locks => self.is_smalti() || self == Self::Etcd,
            Service::Log => self != Self::Etcd,
            Service::Messaging => matches!(self, Self::SmaltiClient | Self::Nats),
        }
    }

    /// Describes the durability of a write, the encryption and the client.
    pub(crate) fn settings(self) -> &'static str {
        match self {
            Self::Smalti => "syncs on a majority before it replies; TLS; the leader writes",
            Self::SmaltiClient => "syncs on a majority before it replies; TLS; a client writes",
            Self::SmaltiCli => "syncs on a majority before it replies; TLS; a process per request",
            Self::Etcd => "syncs on a majority before it replies; no TLS; compacts in `footprint`",
            Self::Nats => "replies WITHOUT a sync, which is the default; no TLS; 3 replicas",
            Self::NatsSync => "`sync_interval: always`; no TLS; 3 replicas",
        }
    }

    /// Returns the version, or the reason why the system cannot run.
    pub(crate) fn version(self) -> Result<String> {
        let program = match self {
            Self::Smalti | Self::SmaltiClient => return Ok(env!("CARGO_PKG_VERSION").to_owned()),
            Self::SmaltiCli => cli::PROGRAM,
            Self::Etcd => etcd::PROGRAM,
            Self::Nats | Self::NatsSync => nats::PROGRAM,
        };
        let output = std::process::Command::new(program)
            .arg("--version")
            .output();
        let output = output.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => format!("`{program}` is not on the PATH; install it first"),
            _ => format!("failed to run `{program}`: {error}"),
        })?;
        // The first line is "smalti 0.1.0", "etcd Version: 3.4.16" or "nats-server: v2.9.10".
        let text = String::from_utf8(output.stdout)?;
        let word = text.lines().next().and_then(|it| it.rsplit(' ').next());
        let version = word.ok_or_else(|| format!("`{program}` did not print its version"))?;
        let version = version.trim_start_matches('v');
        let numbers = version.split('.').map_while(|it| it.parse::<u32>().ok());
        if self == Self::NatsSync && numbers.lt(nats::SYNC_VERSION) {
            let [major, minor] = nats::SYNC_VERSION;
            let reason = format!("it requires `{program}` {major}.{minor} or later, not {version}");
            return Err(reason.into());
        }
        Ok(version.to_owned())
    }
}

impl fmt::Display for System {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
