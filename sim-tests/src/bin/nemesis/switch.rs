//! An isolated virtual network, which consists of network namespaces on one bridge.

use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::Failure;

/// The name of each host's network interface.
const INTERFACE: &str = "eth0";

/// The network namespaces of this process, which are removed on drop.
pub(crate) struct Switch {
    hosts: u32,
    /// The namespaces that have been created so far.
    namespaces: Vec<String>,
}

impl Switch {
    /// Creates a bridge and `hosts` fully connected hosts, numbered from 1.
    pub(crate) fn new(hosts: u32) -> Result<Self, Failure> {
        let mut switch = Self {
            hosts,
            namespaces: Vec::new(),
        };
        let bridge = switch.add(0).map_err(Failure::NoNamespaces)?;
        ip(&format!("-n {bridge} link add name bridge type bridge"))?;
        ip(&format!("-n {bridge} link set bridge up"))?;
        for host in 1..=hosts {
            let namespace = switch.add(host).map_err(Failure::NoNamespaces)?;
            let mac = mac(host);
            let address = Self::address(host);
            for command in [
                format!("-n {namespace} link set lo up"),
                format!(
                    "link add {INTERFACE} netns {namespace} address {mac} type veth peer name port{host} netns {bridge}"
                ),
                format!("-n {bridge} link set port{host} master bridge up"),
                // Disable IPv6 addresses, so that a partition has to block only one path between
                // two hosts.
                format!("-n {namespace} link set {INTERFACE} addrgenmode none up"),
                format!("-n {namespace} address add {address}/24 dev {INTERFACE}"),
            ] {
                ip(&command)?;
            }
        }
        switch.connect(|_, _| true)?;
        Ok(switch)
    }

    fn add(&mut self, number: u32) -> Result<String, String> {
        let name = namespace(number);
        ip(&format!("netns add {name}"))?;
        self.namespaces.push(name.clone());
        Ok(name)
    }

    pub(crate) fn address(host: u32) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 77, 0, 0)) + host)
    }

    /// Returns a command that runs `program` on a host. `ip` execs the program, so the child
    /// process is the program itself.
    pub(crate) fn command(host: u32, program: &Path) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &namespace(host)]);
        command.arg(program);
        command
    }

    /// Delivers packets from one host to another if `passes` returns `true`, and silently drops all
    /// other packets.
    ///
    /// Dropped packets are sent to an unused Ethernet address. This allows one-way partitions and
    /// requires no tool other than `ip`.
    pub(crate) fn connect(&self, passes: impl Fn(u32, u32) -> bool) -> Result<(), String> {
        for from in 1..=self.hosts {
            for to in (1..=self.hosts).filter(|to| *to != from) {
                let mac = mac(if passes(from, to) { to } else { 0 });
                let namespace = namespace(from);
                let address = Self::address(to);
                ip(&format!(
                    "-n {namespace} neighbour replace {address} lladdr {mac} nud permanent dev {INTERFACE}"
                ))?;
            }
        }
        Ok(())
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        for name in &self.namespaces {
            if let Err(error) = ip(&format!("netns delete {name}")) {
                eprintln!("nemesis: {error}; remove it with `ip netns delete {name}`");
            }
        }
    }
}

/// Returns the name of a host's namespace. Number 0 is the bridge.
fn namespace(number: u32) -> String {
    format!("nemesis-{}-{number}", std::process::id())
}

/// Returns the Ethernet address of a host. No host has the address for number 0.
fn mac(host: u32) -> String {
    format!("02:00:00:00:00:{host:02x}")
}

/// Runs `ip` with space-separated arguments. The command gets a new process group, so that Ctrl-C
/// cannot interrupt the cleanup.
fn ip(arguments: &str) -> Result<(), String> {
    let mut command = Command::new("ip");
    command.args(arguments.split(' ')).stdin(Stdio::null());
    let output = command.process_group(0).output();
    let output = output.map_err(|error| format!("failed to run `ip`: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(format!("`ip {arguments}` failed: {}", stderr.trim()))
}
