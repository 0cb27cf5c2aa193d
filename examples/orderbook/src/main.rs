//! Runs the whole exchange in one process, or a single node of the exchange.

use std::error::Error;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use orderbook::auditor::Auditor;
use orderbook::book::Side::{Buy, Sell};
use orderbook::exchange::{Exchange, Report};
use orderbook::matcher;
use orderbook::trader::{self, Terms};
use smalti::discovery::BootstrapPeer;
use smalti::groups::Group;
use smalti::{Consistency, Network};
use tokio::runtime::Runtime;

/// Run a replicated exchange
///
/// Traders publish ETH/USDC orders, and a Raft group of three nodes matches them.
///
/// Without --role, three matchers and two traders run in this process, which prints
/// the fills and the top of the book. Separate processes find each other with mDNS,
/// and any of them can be killed and started again:
///
///   orderbook --role matcher                (three times)
///   orderbook --role reporter
///   orderbook --role trader --orders 100
///
/// The book is in memory, so it starts empty after all matchers have stopped. A
/// reporter or a trader that is still running then exits with an error.
#[derive(Clone, Parser)]
#[command(name = "orderbook", version, verbatim_doc_comment)]
struct Options {
    /// The role of this process.
    #[arg(long, value_enum, default_value_t = Role::All)]
    role: Role,
    /// The name of the network. To span machines, pass an id from `smalti secret` instead.
    #[arg(long, default_value = "orderbook")]
    network: String,
    /// The address to listen on [default: a free port].
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// The address that a running node has printed, if mDNS cannot find that node.
    #[arg(long, value_name = "ID@IP:PORT")]
    bootstrap: Vec<BootstrapPeer>,
    /// Send this many random orders from each trader, instead of three fixed ones.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    orders: Option<u32>,
    /// The interval between a trader's orders, in microseconds.
    #[arg(long, default_value_t = 1_000)]
    pace: u64,
    /// The seed for generating random orders.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Kill the group's leader during trading (with --role all).
    #[arg(long, requires = "orders")]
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

/// The orders of the two traders, unless `--orders` is set.
const FIXED_ORDERS: [[Terms; 3]; 2] = [
    [(Sell, 5, 3_005), (Sell, 10, 3_010), (Sell, 20, 3_020)],
    [(Buy, 8, 2_990), (Buy, 4, 2_995), (Buy, 12, 3_010)],
];

#[tokio::main]
async fn main() -> ExitCode {
    let options = Options::parse();
    let result = match options.role {
        Role::All => run_all(&options).await,
        Role::Matcher => run_one(&options, run_matcher).await,
        Role::Trader => run_one(&options, async |node| options.trade(node, 0).await).await,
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
    let mut builder = Network::builder(options.network.as_str())
        .with_addresses(options.listen)
        .with_bootstrap(options.bootstrap.clone());
    if options.role == Role::All {
        // This process is a whole exchange, which must not join another one.
        builder = builder.no_auto_bootstrap();
    }
    Ok(builder.build().await?)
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
        stopped = print_status(&group) => stopped,
    }
}

/// Prints a line when this matcher comes online, and each time it becomes the leader.
async fn print_status(group: &Group<Exchange>) -> Result<()> {
    let online = || tokio::time::timeout(Duration::from_secs(10), group.when().online());
    loop {
        if let Ok(result) = online().await {
            break result?;
        }
        if let Some(reason) = group.status().waiting {
            eprintln!("waiting: {reason}");
        }
    }
    println!("online");
    loop {
        group.when().is_leader().await?;
        println!("leads in term {}", group.status().term.0);
        group.when().is_follower().await?;
    }
}

async fn run_reporter(network: &Network) -> Result<()> {
    let mut auditor = Auditor::new(matcher::reports(network)?);
    loop {
        print_fills(&auditor.recv().await?);
    }
}

fn print_fills(report: &Report) {
    for fill in &report.fills {
        println!("fill: {}", fill.traded);
    }
}

impl Options {
    /// Returns the orders of the trader with the given index.
    fn orders_of(&self, index: usize) -> Vec<Terms> {
        match self.orders {
            Some(count) => {
                trader::random_orders(self.seed.wrapping_add(index as u64), count as usize)
            }
            None => FIXED_ORDERS[index].to_vec(),
        }
    }

    async fn trade(&self, network: &Network, index: usize) -> Result<()> {
        let orders = self.orders_of(index);
        let pace = Duration::from_micros(self.pace);
        Ok(trader::run(network, &orders, pace).await?)
    }
}

/// Stops a runtime when dropped. A plain `Runtime` panics if it is dropped in async code.
struct RuntimeGuard(Option<Runtime>);

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// A matcher on a dedicated runtime, so that dropping it kills it like a process.
struct Matcher {
    _guard: RuntimeGuard,
    network: Network,
    group: Group<Exchange>,
}

impl Matcher {
    async fn start(options: &Options) -> Result<Self> {
        let builder = &mut tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build()?;
        let handle = runtime.handle().clone();
        let guard = RuntimeGuard(Some(runtime));
        let options = options.clone();
        let started = handle.spawn(async move {
            let network = start(&options).await?;
            let group = matcher::join(&network).await?;
            Ok::<_, Box<dyn Error + Send + Sync>>((network, group))
        });
        let (network, group) = started.await??;
        let node = network.clone();
        let joined = group.clone();
        handle.spawn(async move { matcher::run(&node, &joined).await });
        Ok(Self {
            _guard: guard,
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
    if let Some(listen) = &mut options.listen {
        listen.set_port(0);
    }
    while matchers.len() < MATCHERS {
        matchers.push(Matcher::start(&options).await?);
    }
    for matcher in &matchers {
        // The condition precedes the check, so that an entry between the two is not missed.
        let mut committed = matcher.group.when().committed();
        while matcher.group.status().voters.len() < MATCHERS {
            committed.await?;
            committed = matcher.group.when().committed();
        }
    }
    println!(
        "{MATCHERS} matchers formed a group after {:.1} s",
        started.elapsed().as_secs_f64()
    );

    let nodes = [start(&options).await?, start(&options).await?];
    // Any node can consume the reports, so the auditor shares the node of a trader.
    let mut auditor = Auditor::new(matcher::reports(&nodes[0])?);
    let mut traders = Vec::new();
    let mut expected = 0;
    for (index, network) in nodes.iter().cloned().enumerate() {
        expected += options.orders_of(index).len();
        let options = options.clone();
        traders.push(tokio::spawn(
            async move { options.trade(&network, index).await },
        ));
    }
    let trading = Instant::now();
    let mut longest_pause = Duration::ZERO;
    let mut fills = 0;
    for reported in 0..expected {
        if options.kill_leader && reported == expected / 2 {
            let leader_index = matchers.iter().position(|it| it.group.is_leader());
            let leader = matchers.remove(leader_index.ok_or("the group has no leader")?);
            // Simulate a crash. The tasks stop and the socket closes without notifying any peer.
            drop(leader);
            println!("killed the leader after {reported} of {expected} orders");
        }
        let waiting = Instant::now();
        let report = auditor.recv().await?;
        longest_pause = longest_pause.max(waiting.elapsed());
        fills += report.fills.len();
        if options.orders.is_none() {
            print_fills(&report);
        }
    }
    println!(
        "matched {expected} orders exactly once in {:.1} s, with {fills} fills",
        trading.elapsed().as_secs_f64()
    );
    if options.kill_leader {
        println!("the longest pause was {:.1} s", longest_pause.as_secs_f64());
    }
    let top = matchers[0].group.query((), Consistency::Strong).await?;
    for (side, best) in [("bid", top.result.bid), ("ask", top.result.ask)] {
        match best {
            Some(lot) => println!("best {side}: {lot}"),
            None => println!("best {side}: none"),
        }
    }
    for trader in traders {
        trader.await??;
    }
    // The exchange persists nothing, so its nodes do not need a graceful shutdown.
    Ok(())
}
