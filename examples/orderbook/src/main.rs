//! Runs the whole exchange in one process, or a single node of the exchange.

use std::error::Error;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use orderbook::book::Book;
use orderbook::exchange::Exchange;
use orderbook::matcher;
use orderbook::tape::Tape;
use orderbook::trader::{self, Workload};
use smalti::Network;
use smalti::discovery::{BootstrapPeer, Config};
use smalti::groups::Group;
use tokio::runtime::Runtime;

/// Run a replicated exchange
///
/// Traders publish orders, a Raft group of three nodes matches them, and a reporter
/// checks that every order was matched exactly once.
///
/// Without --role, all nodes run in this process. To use separate processes, start
/// one matcher and pass the address that it prints to the other nodes:
///
///   orderbook --role matcher --listen 127.0.0.1:4433
///   orderbook --role matcher --bootstrap ID@127.0.0.1:4433     (twice)
///   orderbook --role reporter --bootstrap ID@127.0.0.1:4433
///   orderbook --role trader --bootstrap ID@127.0.0.1:4433
#[derive(Clone, Parser)]
#[command(name = "orderbook", version, verbatim_doc_comment)]
struct Options {
    /// The role of this process.
    #[arg(long, value_enum, default_value_t = Role::All)]
    role: Role,
    /// The name of the network.
    #[arg(long, default_value = "orderbook")]
    network: String,
    /// The address to listen on. Port 0 selects a free port.
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// The address of a running node of the exchange.
    #[arg(long, value_name = "ID@IP:PORT")]
    bootstrap: Vec<BootstrapPeer>,
    /// The number of traders (with --role all).
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=50))]
    traders: u8,
    /// The number of orders that each trader sends.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    orders: u32,
    /// The interval between a trader's orders, in microseconds.
    #[arg(long, default_value_t = 1_000)]
    pace: u64,
    /// The seed for generating random orders.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Kill the group's leader during trading (with --role all).
    #[arg(long)]
    kill_leader: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Role {
    /// Run all nodes in one process.
    All,
    /// Match orders. An exchange has three matchers.
    Matcher,
    /// Send orders, and exit once all are matched.
    Trader,
    /// Print every fill until Ctrl-C.
    Reporter,
}

type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

const MATCHERS: usize = 3;

#[tokio::main]
async fn main() -> ExitCode {
    let options = Options::parse();
    let result = match options.role {
        Role::All => run_all(&options).await,
        Role::Matcher => run_one(&options, run_matcher).await,
        Role::Trader => {
            let trading = options.trading(0);
            run_one(&options, async |node| {
                trader::run(node, trading).await;
                Ok(())
            })
            .await
        }
        Role::Reporter => run_one(&options, run_reporter).await,
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("orderbook: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn start(options: &Options) -> Result<Network> {
    let discovery = Config::builder().with_bootstrap(options.bootstrap.clone());
    let builder = Network::builder(options.network.as_str())
        .no_auto_bootstrap()
        .with_addresses([options.listen]);
    Ok(builder.with_discovery(discovery).build().await?)
}

/// Runs one node until its work is done, or until Ctrl-C.
async fn run_one(options: &Options, work: impl AsyncFnOnce(&Network) -> Result<()>) -> Result<()> {
    let network = start(options).await?;
    println!("{}", network.local().addr());
    smalti::select! {
        interrupted = tokio::signal::ctrl_c() => interrupted?,
        done = work(&network) => done?,
    }
    network.shutdown().await;
    Ok(())
}

async fn run_matcher(network: &Network) -> Result<()> {
    let group = matcher::join(network).await?;
    smalti::select! {
        () = matcher::run(network, &group) => Ok(()),
        stopped = print_leadership(&group) => stopped,
    }
}

/// Prints a line each time this matcher becomes the leader.
async fn print_leadership(group: &Group<Exchange>) -> Result<()> {
    loop {
        group.when().is_leader().await?;
        println!("leads");
        group.when().is_follower().await?;
    }
}

async fn run_reporter(network: &Network) -> Result<()> {
    let mut tape = Tape::new(network);
    let mut tally = Tally::default();
    while tally.add_next(&mut tape, true).await? {}
    Ok(())
}

impl Options {
    fn trading(&self, trader: u8) -> Workload {
        Workload {
            seed: self.seed + u64::from(trader),
            orders: self.orders as usize,
            pace: Duration::from_micros(self.pace),
        }
    }
}

/// Running totals of the reports read from the tape.
#[derive(Default)]
struct Tally {
    book: Book,
    orders: usize,
    fills: usize,
    quantity: u64,
}

impl Tally {
    /// Reads one report and replays its order against a local book, which detects lost and
    /// duplicated orders. Returns `false` at the end of the tape.
    async fn add_next(&mut self, tape: &mut Tape, print_fills: bool) -> Result<bool> {
        let Some(report) = tape.next().await else {
            return Ok(false);
        };
        if report.fills != self.book.submit(&report.order) {
            return Err(format!(
                "report {} is inconsistent with the earlier reports",
                report.number
            )
            .into());
        }
        for fill in report.fills.iter().filter(|_| print_fills) {
            println!("{} at {}", fill.quantity, fill.price);
        }
        self.orders += 1;
        self.fills += report.fills.len();
        self.quantity += report.fills.iter().map(|fill| fill.quantity).sum::<u64>();
        Ok(true)
    }
}

/// A matcher on a dedicated runtime, so that it can be killed like a process.
struct Matcher {
    runtime: Runtime,
    network: Network,
    group: Group<Exchange>,
}

impl Matcher {
    async fn start(options: &Options) -> Result<Self> {
        let builder = &mut tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build()?;
        let options = options.clone();
        let started = runtime.spawn(async move {
            let network = start(&options).await?;
            let group = matcher::join(&network).await?;
            Ok::<_, Box<dyn Error + Send + Sync>>((network, group))
        });
        let (network, group) = started.await??;
        let (node, joined) = (network.clone(), group.clone());
        runtime.spawn(async move { matcher::run(&node, &joined).await });
        Ok(Self {
            runtime,
            network,
            group,
        })
    }
}

async fn run_all(options: &Options) -> Result<()> {
    let started = Instant::now();
    let mut matchers = vec![Matcher::start(options).await?];
    let mut options = options.clone();
    options
        .bootstrap
        .push(matchers[0].network.local().addr().into());
    // The remaining nodes listen on free ports.
    options.listen.set_port(0);
    while matchers.len() < MATCHERS {
        matchers.push(Matcher::start(&options).await?);
    }
    for matcher in &matchers {
        while matcher.group.status().voters.len() < MATCHERS {
            matcher.group.when().committed().await?;
        }
    }
    println!(
        "{MATCHERS} matchers formed a group after {:.1} s",
        started.elapsed().as_secs_f64()
    );

    let reporter = start(&options).await?;
    let mut tape = Tape::new(&reporter);
    let mut traders = Vec::new();
    for trader in 0..options.traders {
        let network = start(&options).await?;
        let trading = options.trading(trader);
        traders.push(tokio::spawn(async move {
            trader::run(&network, trading).await;
        }));
    }
    let expected = options.orders as usize * usize::from(options.traders);
    let mut tally = Tally::default();
    let trading = Instant::now();
    let mut longest_pause = Duration::ZERO;
    while tally.orders < expected {
        if options.kill_leader && tally.orders == expected / 2 {
            let leader_index = matchers.iter().position(|it| it.group.is_leader());
            let leader = matchers.remove(leader_index.ok_or("the group has no leader")?);
            // Simulate a crash. The tasks stop and the socket closes without notifying any peer.
            leader.runtime.shutdown_background();
            println!("half of {expected} orders are matched: the leader is killed");
        }
        let waiting = Instant::now();
        tally.add_next(&mut tape, false).await?;
        longest_pause = longest_pause.max(waiting.elapsed());
    }
    if options.kill_leader {
        println!(
            "the others elected another leader: no order was matched for {:.1} s",
            longest_pause.as_secs_f64()
        );
    }
    println!(
        "{} orders of {} traders matched in {:.1} s: {} fills, {} traded; each order is on the tape once, with the right fills",
        tally.orders,
        options.traders,
        trading.elapsed().as_secs_f64(),
        tally.fills,
        tally.quantity
    );
    for trader in traders {
        trader.await?;
    }
    // The exchange persists nothing, so its nodes do not need a graceful shutdown.
    for matcher in matchers {
        matcher.runtime.shutdown_background();
    }
    Ok(())
}
