//! The hosts that nodes run on: network namespaces, or ports on loopback.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::process::Command;

use crate::switch::Switch;

/// The port that a node listens on in its network namespace.
const PORT: u16 = 4433;

/// The hosts of one run, numbered from 1.
pub(crate) enum Hosts<'a> {
    /// Each node has a network namespace, so the network can be partitioned. Requires root.
    Namespaces(&'a Switch),
    /// Each node has a port on loopback.
    Loopback(Vec<SocketAddr>),
}

impl Hosts<'_> {
    /// Picks `count` loopback ports that are currently free.
    pub(crate) fn loopback(count: u32) -> io::Result<Self> {
        // All sockets stay open until the end, so that no port is picked twice.
        let sockets = (0..count).map(|_| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)));
        let sockets = sockets.collect::<io::Result<Vec<_>>>()?;
        let addresses = sockets.iter().map(UdpSocket::local_addr);
        addresses.collect::<io::Result<_>>().map(Self::Loopback)
    }

    /// Returns the address that other nodes use to reach a node.
    pub(crate) fn address(&self, number: u32) -> SocketAddr {
        match self {
            Self::Namespaces(_) => (Switch::address(number), PORT).into(),
            Self::Loopback(addresses) => addresses[number as usize - 1],
        }
    }

    /// Returns the command that runs `program` as a node on the given host.
    pub(crate) fn node_command(&self, number: u32, program: &Path) -> Command {
        let (mut command, listen) = match self {
            Self::Namespaces(_) => (
                Switch::command(number, program),
                (Ipv6Addr::UNSPECIFIED, PORT).into(),
            ),
            Self::Loopback(_) => (Command::new(program), self.address(number)),
        };
        command.args(["node", "--listen", &listen.to_string()]);
        command
    }
}
