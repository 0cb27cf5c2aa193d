//! Runs the exchange as separate processes and kills some of them.
#![cfg(unix)]
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use orderbook::book::{Book, Fill};
use orderbook::tape::Tape;
use smalti::Network;
use smalti::discovery::{Config, PeerAddr};

/// The timeout for every wait. A passing test takes far less time.
const TIMEOUT: Duration = Duration::from_secs(90);
const ORDERS: usize = 3_000;

/// A node of the exchange, killed when dropped.
struct Process {
    child: Child,
    lines: Receiver<String>,
}

impl Process {
    fn start(role: &str, bootstrap: &[String], more: &[String]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_orderbook"));
        command.args(["--role", role]).args(more);
        for peer in bootstrap {
            command.args(["--bootstrap", peer]);
        }
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Self { child, lines }
    }

    fn line(&self) -> String {
        let line = self.lines.recv_timeout(TIMEOUT);
        line.expect("the process should print another line")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_fill_is_lost_or_duplicated_when_leader_trader_and_reporter_are_killed() {
    let mut matchers = vec![Process::start("matcher", &[], &[])];
    let mut addresses = vec![matchers[0].line()];
    while matchers.len() < 3 {
        let matcher = Process::start("matcher", &addresses[..1], &[]);
        addresses.push(matcher.line());
        matchers.push(matcher);
    }
    let trader = |seed: u8| {
        let (orders, seed) = (format!("--orders={ORDERS}"), format!("--seed={seed}"));
        let trader = Process::start("trader", &addresses, &[orders, seed]);
        trader.line();
        trader
    };
    let reporter = Process::start("reporter", &addresses, &[]);
    reporter.line();
    let (killed, mut survivor) = (trader(1), trader(2));

    // Wait for some fills, most likely from both traders.
    for _ in 0..200 {
        reporter.line();
    }
    drop((killed, reporter));
    // The leader is the matcher that has printed a leadership line.
    let leader_index = matchers.iter().position(|it| it.lines.try_recv().is_ok());
    drop(
        matchers.remove(
            leader_index.expect("a matcher should be the leader, since orders were matched"),
        ),
    );
    let late = Process::start("reporter", &addresses, &[]);
    late.line();
    let ended = tokio::task::spawn_blocking(move || survivor.child.wait().unwrap());
    let ended = tokio::time::timeout(TIMEOUT, ended).await;
    assert!(
        ended
            .expect("the surviving trader's orders should all be matched")
            .unwrap()
            .success()
    );

    // Check the whole tape against a local book that replays the same orders.
    let peers: Vec<PeerAddr> = addresses.iter().map(|it| it.parse().unwrap()).collect();
    let network = Network::builder("orderbook")
        .no_auto_bootstrap()
        .with_addresses([([127, 0, 0, 1], 0).into()])
        .with_discovery(Config::builder().with_bootstrap(peers))
        .build()
        .await
        .unwrap();
    let (mut tape, mut book) = (Tape::new(&network), Book::default());
    let mut fills: Vec<Fill> = Vec::new();
    let (mut of_first, mut of_second) = (Vec::new(), Vec::new());
    let mut first = None;
    while of_first.len().max(of_second.len()) < ORDERS {
        let report = tokio::time::timeout(TIMEOUT, tape.next()).await;
        let report = report
            .expect("the tape should have another report")
            .unwrap();
        assert_eq!(report.fills, book.submit(&report.order));
        fills.extend(report.fills);
        let trader = report.order.id.trader;
        let numbers = match *first.get_or_insert(trader) == trader {
            true => &mut of_first,
            false => &mut of_second,
        };
        numbers.push(report.order.id.number);
    }
    for numbers in [of_first, of_second] {
        assert!(
            numbers.iter().copied().eq(0..numbers.len() as u64),
            "each order should be on the tape exactly once"
        );
    }
    // The reporter that joined late must have printed the same fills.
    for fill in &fills {
        assert_eq!(late.line(), format!("{} at {}", fill.quantity, fill.price));
    }
}
