//! An emulated wide-area network, in which each host is a network namespace.
//!
//! Each host has an uplink to a router. The uplink adds half of the round-trip time, limits the
//! bandwidth, and buffers one round trip. No traffic leaves the namespaces.

use std::net::Ipv4Addr;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::Result;
use crate::cluster::MEMBERS;

/// The bandwidth of each uplink in bytes per second, which is 100 Mbit/s.
const BANDWIDTH: u64 = 12_500_000;
/// The size of a full Ethernet frame in bytes.
const PACKET_LEN: u64 = 1_514;
/// The settings of all devices. With equal hardware addresses, a one-way link needs no ARP.
const DEVICE: &str = "address 02:00:00:00:00:01 arp off txqueuelen 10000 gso_max_segs 1 up";

/// The number of a host. The servers have the first numbers.
#[derive(Clone, Copy)]
pub(crate) struct Host(pub(crate) usize);

impl Host {
    pub(crate) const CLIENT: Self = Self(MEMBERS);
    pub(crate) const IMPORTER: Self = Self(MEMBERS + 1);
    const ROUTER: Self = Self(MEMBERS + 2);

    pub(crate) fn address(self) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 0, self.0 as u8 + 1)
    }

    fn namespace(self) -> String {
        format!("versus-{}-{}", std::process::id(), self.0)
    }

    /// Returns a command that runs `inner` on this host.
    pub(crate) fn wrap(self, inner: &Command) -> Command {
        let mut command = parse(&format!("ip netns exec {}", self.namespace()));
        command.arg(inner.get_program()).args(inner.get_args());
        command
    }

    fn run(self, line: &str) -> Result<()> {
        run(self.wrap(&parse(line)))
    }
}

/// The namespaces and the processes of the network, which are removed when it is dropped.
#[derive(Default)]
pub(crate) struct WideArea {
    hosts: Vec<Host>,
    emulators: Vec<Child>,
}

impl WideArea {
    /// Creates a network with the round-trip time `rtt` between any two hosts.
    pub(crate) fn create(rtt: Duration) -> Result<Self> {
        let mut network = Self::default();
        network.add_host(Host::ROUTER)?;
        Host::ROUTER.run("sysctl -w net.ipv4.ip_forward=1")?;
        for host in (0..Host::ROUTER.0).map(Host) {
            network.add_host(host)?;
            network.connect(host, rtt)?;
        }
        Ok(network)
    }

    fn add_host(&mut self, host: Host) -> Result<()> {
        run(parse(&format!("ip netns add {}", host.namespace())))
            .map_err(|error| format!("{error}; this phase requires root and iproute2"))?;
        self.hosts.push(host);
        // With wirefilter, the two directions of a path use different devices.
        host.run("sysctl -w net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0")?;
        host.run("ip link set lo up")
    }

    fn connect(&mut self, host: Host, rtt: Duration) -> Result<()> {
        let address = host.address();
        let port = format!("port{}", host.0);
        let router = Host::ROUTER.namespace();
        host.run(&format!(
            "ip link add eth0 type veth peer name {port} netns {router}"
        ))?;
        host.run(&format!("ip link set eth0 {DEVICE}"))?;
        host.run(&format!("ip address add {address}/32 dev eth0"))?;
        Host::ROUTER.run(&format!("ip link set {port} {DEVICE}"))?;
        Host::ROUTER.run(&format!("ip route add {address} dev {port}"))?;

        let delay_ms = rtt.as_secs_f64() * 1e3 / 2.0;
        // Both emulators count the delayed packets towards their limit.
        let capacity = BANDWIDTH * (rtt + rtt / 2).as_millis() as u64 / 1_000;
        let packets = capacity / PACKET_LEN;
        let netem = format!("netem delay {delay_ms}ms rate {BANDWIDTH}bps limit {packets}");
        match host.run(&format!("tc qdisc add dev eth0 root {netem}")) {
            Ok(()) => host.run("ip route add default dev eth0"),
            Err(error) => {
                if host.0 == 0 {
                    eprintln!("using wirefilter, because netem is unavailable: {error}");
                }
                self.start_filter(host, &format!("-d {delay_ms} -b {BANDWIDTH} -c {capacity}"))
            }
        }
    }

    /// Routes the outgoing packets of `host` through `wirefilter`.
    fn start_filter(&mut self, host: Host, options: &str) -> Result<()> {
        let tap = format!("tap{}", host.0);
        for end in [host, Host::ROUTER] {
            end.run(&format!("ip tuntap add dev {tap} mode tap"))?;
            end.run(&format!("ip link set {tap} {DEVICE}"))?;
        }
        let plug = parse(&format!("vde_plug tap://{tap}"));
        let filter = parse(&format!("wirefilter {options}"));
        // The first plug exits at the end of its input, so that pipe remains open.
        let mut input = Stdio::piped();
        for mut command in [host.wrap(&plug), filter] {
            let child = self.spawn(command.stdin(input).stdout(Stdio::piped()))?;
            input = child.stdout.take().expect("the output is piped").into();
        }
        self.spawn(Host::ROUTER.wrap(&plug).stdin(input).stdout(Stdio::null()))?;
        host.run(&format!("ip route add default dev {tap}"))
    }

    fn spawn(&mut self, command: &mut Command) -> Result<&mut Child> {
        let child = command.stderr(Stdio::null()).spawn();
        let child = child.map_err(|it| format!("failed to run {command:?}: {it}; install vde2"))?;
        self.emulators.push(child);
        Ok(self.emulators.last_mut().expect("a process was added"))
    }
}

impl Drop for WideArea {
    fn drop(&mut self) {
        for child in &mut self.emulators {
            // Fails only if the process has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
        for host in &self.hosts {
            if let Err(error) = run(parse(&format!("ip netns delete {}", host.namespace()))) {
                eprintln!("failed to delete {}: {error}", host.namespace());
            }
        }
    }
}

fn parse(line: &str) -> Command {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words);
    command
}

fn run(mut command: Command) -> Result<()> {
    let output = command.output();
    let output = output.map_err(|error| format!("failed to run {command:?}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(String::from_utf8_lossy(&output.stderr).trim().into())
}
