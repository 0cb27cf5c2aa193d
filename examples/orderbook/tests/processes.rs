//! Runs the exchange as separate processes and kills some of them.
#![cfg(unix)]
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::io::{BufRead, BufReader};
use std::net::UdpSocket;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use orderbook::auditor::Auditor;
use orderbook::book::Fill;
use orderbook::matcher;
use smalti::discovery::{Config, PeerAddr};
use smalti::{Network, PeerId};
use tokio::time::timeout;

/// The timeout for every wait. A passing test takes far less time.
const TIMEOUT: Duration = Duration::from_secs(90);
const ORDERS: u64 = 1_000;

/// A process of the exchange, killed when dropped.
struct Process {
    child: Child,
    lines: Receiver<String>,
    /// The address, if the process runs a single node.
    addr: Option<PeerAddr>,
}

impl Process {
    fn spawn(args: &[String]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_orderbook"));
        let mut child = command.args(args).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        let addr = None;
        Self { child, lines, addr }
    }

    /// Starts a single node, and waits for its address.
    fn node(args: &[&str], bootstrap: &[PeerAddr]) -> Self {
        let peers = bootstrap.iter().map(|peer| format!("--bootstrap={peer}"));
        let args: Vec<String> = args.iter().map(ToString::to_string).chain(peers).collect();
        let mut node = Self::spawn(&args);
        node.addr = Some(node.line().parse().unwrap());
        node
    }

    fn id(&self) -> PeerId {
        self.addr.as_ref().unwrap().id
    }

    fn line(&self) -> String {
        let line = self.lines.recv_timeout(TIMEOUT);
        line.expect("the process should print another line")
    }

    /// Sends a signal, and waits until the process has exited.
    fn stop(&mut self, signal: &str) {
        let kill = format!("kill -s {signal} {}", self.child.id());
        let status = Command::new("sh").args(["-c", &kill]).status();
        assert!(status.unwrap().success());
        assert_eq!(self.child.wait().unwrap().success(), signal == "INT");
    }

    fn last_term_as_leader(&self) -> Option<u64> {
        let line = self.lines.try_iter().last()?;
        line.strip_prefix("leads in term ")?.parse().ok()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Waits for reports until `count` orders of `trader` have been reported, and adds their fills.
async fn audit(auditor: &mut Auditor, trader: &Process, count: u64, fills: &mut Vec<Fill>) {
    while auditor.orders_of(trader.id()) < count {
        let report = timeout(TIMEOUT, auditor.recv()).await;
        let report = report.expect("the exchange should emit another report");
        fills.extend(report.unwrap().fills);
    }
}

#[test]
fn the_default_run_prints_the_fills_and_the_top_of_the_book() {
    let all = Process::spawn(&[]);
    let lines = std::iter::from_fn(|| all.lines.recv_timeout(TIMEOUT).ok());
    let lines: Vec<String> = lines.collect();
    let has = |start: &str| lines.iter().any(|line| line.starts_with(start));
    for start in [
        "fill: 5 ETH at ",
        "fill: 7 ETH at 3010 USDC",
        "best bid: 4 ETH at 2995 USDC",
        "best ask: 3 ETH at 3010 USDC",
    ] {
        assert!(has(start), "'{start}' is missing from {lines:#?}");
    }
}

#[test]
fn the_default_run_reports_a_port_that_is_in_use() {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let listen = format!("--listen={}", socket.local_addr().unwrap());
    let mut command = Command::new(env!("CARGO_BIN_EXE_orderbook"));
    let output = command.arg(listen).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{error}");
    assert!(error.contains("cannot listen on"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_report_is_lost_or_duplicated_when_the_leader_and_the_source_are_killed() {
    // The first matcher searches with mDNS, and must not find the processes of another run.
    let name = format!("failures {}", std::process::id());
    let option = format!("--network={name}");
    // Five voters tolerate both failures.
    let mut matchers = Vec::new();
    let mut peers = Vec::new();
    while matchers.len() < 5 {
        let matcher = Process::node(&["--role=matcher", &option], &peers[..peers.len().min(1)]);
        assert_eq!(matcher.line(), "online");
        peers.push(matcher.addr.clone().unwrap());
        matchers.push(matcher);
    }
    let network = Network::builder(name.as_str())
        .no_auto_bootstrap()
        .with_addresses([([127, 0, 0, 1], 0).into()])
        .with_discovery(Config::builder().with_bootstrap(peers.clone()))
        .build()
        .await
        .unwrap();
    let mut auditor = Auditor::new(matcher::reports(&network).unwrap());
    let mut fills = Vec::new();
    let trader = |seed: u8| {
        let orders = format!("--orders={ORDERS}");
        let seed = format!("--seed={seed}");
        Process::node(&["--role=trader", &orders, &seed, &option], &peers)
    };

    let killed = trader(1);
    let first = trader(2);
    audit(&mut auditor, &killed, 100, &mut fills).await;
    drop(killed);
    let terms = matchers.iter().map(Process::last_term_as_leader);
    let (term, leader) = terms.zip(0..).max().unwrap();
    assert!(term.is_some(), "a matcher should be the leader");
    drop(matchers.remove(leader));

    // A trader starts after each failure, so that its reports must come from a surviving member.
    let second = trader(3);
    audit(&mut auditor, &second, 100, &mut fills).await;
    let source = loop {
        if let [source] = auditor.reports.producers()[..] {
            break source;
        }
        let subscribed = timeout(TIMEOUT, auditor.reports.when().subscribed()).await;
        subscribed.unwrap().unwrap();
    };
    let source = matchers.iter().position(|it| it.id() == source);
    drop(matchers.remove(source.expect("the source should be a running matcher")));

    let third = trader(4);
    for mut trader in [first, second, third] {
        audit(&mut auditor, &trader, ORDERS, &mut fills).await;
        // The output ends when the trader exits, after it has received all reports on its orders.
        let end = trader.lines.recv_timeout(TIMEOUT);
        assert_eq!(end, Err(RecvTimeoutError::Disconnected));
        assert!(trader.child.wait().unwrap().success());
    }

    // A consumer that starts after the failures receives the same fills.
    let late = Process::node(&["--role=reporter", &option], &peers);
    assert!(!fills.is_empty());
    for fill in &fills {
        assert_eq!(late.line(), format!("fill: {}", fill.traded));
    }
}

/// Stops and restarts each process with `signal`, and then all of them. No process has an address
/// or a bootstrap peer.
fn restart_each_process_and_then_all(signal: &str) {
    let network = format!("--network={signal} {}", std::process::id());
    let start = |role: &str| Process::node(&[role, &network], &[]);
    let start_matchers = || {
        let matchers = [(); 3].map(|()| start("--role=matcher"));
        for matcher in &matchers {
            assert_eq!(matcher.line(), "online");
        }
        matchers
    };
    // A trader exits once all of its orders are matched.
    let trade = || {
        let mut trader = Process::node(&["--role=trader", "--orders=20", &network], &[]);
        let end = trader.lines.recv_timeout(TIMEOUT);
        assert_eq!(end, Err(RecvTimeoutError::Disconnected));
        assert!(trader.child.wait().unwrap().success());
    };
    let mut matchers = start_matchers();
    let mut reporter = start("--role=reporter");
    trade();
    let first_fill = reporter.line();
    let mut trader = Process::node(
        &["--role=trader", "--orders=9999", "--pace=50000", &network],
        &[],
    );
    for matcher in &mut matchers {
        matcher.stop(signal);
        *matcher = start("--role=matcher");
        assert_eq!(matcher.line(), "online");
    }
    trader.stop(signal);
    reporter.stop(signal);
    trade();
    let mut reporter = start("--role=reporter");
    assert_eq!(reporter.line(), first_fill, "the reports should survive");

    for process in matchers.iter_mut().chain([&mut reporter]) {
        process.stop(signal);
    }
    let _matchers = start_matchers();
    trade();
}

#[test]
fn the_exchange_continues_after_ctrl_c() {
    restart_each_process_and_then_all("INT");
}

#[test]
fn the_exchange_continues_after_a_kill() {
    restart_each_process_and_then_all("KILL");
}
