//! Measures the peak resident memory of a map's members, and checks it against the formula in the
//! book's page on sizing.
//!
//! `cargo bench -p smalti --bench memory [-- [MB] [structs] [small] [in-memory]]`
//!
//! Three processes load a map of 100 MB by default, and overwrite it in a scattered order. One of
//! them is killed, misses a whole overwrite, and catches up from a snapshot during the next one.
//! The values are strings or `structs`, and their encoding has 1,000 B, or 100 B if `small`. The
//! members use one arena, unless `MALLOC_ARENA_MAX` is set; 0 selects the default of glibc. The
//! benchmark requires Linux.

use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use smalti::Network;
use smalti::collections::{CollectionConfig, Map, Value};
use smalti::discovery::PeerAddr;
use smalti::groups::Storage;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The environment variable that makes the process a member, and names its data directory.
const MEMBER: &str = "BENCH_MEMBER";
/// The environment variable that limits the number of glibc's arenas.
const ARENAS: &str = "MALLOC_ARENA_MAX";
/// The default of `cache_bytes`.
const CACHE_MB: u64 = 34;
/// A prime, so that its multiples visit every key. Its remainder is large for each power of ten, so
/// that consecutive writes are far apart.
const KEY_STRIDE: u64 = 2_654_435_761;
const BATCH_BYTES: u64 = 50_000;
const BATCHES_IN_FLIGHT: usize = 32;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(1_200);

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Order {
    id: u64,
    symbol: String,
    price: f64,
    note: String,
}

impl Order {
    /// Creates an order whose encoding has about `len` bytes.
    fn new(len: usize) -> Self {
        Self {
            id: u64::MAX,
            symbol: "EURUSD".to_owned(),
            price: 1.0825,
            note: "x".repeat(len - 50),
        }
    }
}

#[derive(Clone, Copy)]
struct Options {
    megabytes: u64,
    value_len: u64,
    has_structs: bool,
    storage: Storage,
}

impl Options {
    fn parse() -> Result<Self> {
        let mut options = Self {
            megabytes: 100,
            value_len: 1_000,
            has_structs: false,
            storage: Storage::Durable,
        };
        for argument in std::env::args().skip(1) {
            match argument.as_str() {
                "--bench" => {}
                "structs" => options.has_structs = true,
                "small" => options.value_len = 100,
                "in-memory" => options.storage = Storage::InMemory,
                megabytes => options.megabytes = megabytes.parse()?,
            }
        }
        Ok(options)
    }

    const fn keys(self) -> u64 {
        self.megabytes * 1_000_000 / self.value_len
    }

    /// Returns the memory limit in MB that the book's page on sizing recommends.
    fn limit(self) -> u64 {
        let encoded = self.megabytes;
        let copies = 1 + u64::from(self.has_structs);
        let state = copies * (encoded + self.keys() * 150 / 1_000_000);
        let has_one_arena = std::env::var_os(ARENAS).is_none_or(|arenas| arenas == "1");
        let states = if has_one_arena { 3 } else { 4 };
        150 + 2 * CACHE_MB + states * state + 2 * encoded
    }
}

/// Runs a member, which prints its address and then responds to each line of its input with an
/// empty line. `write ROUND` overwrites the map, and `await ROUND` waits for such a write.
async fn serve<V: Value>(options: Options, directory: PathBuf, value: V) -> Result<()> {
    let mut lines = std::io::stdin().lines();
    let mut builder = Network::builder("bench")
        .no_auto_bootstrap()
        .with_addresses([SocketAddr::from((Ipv4Addr::LOCALHOST, 0))])
        .with_data_dir(directory);
    let bootstrap = lines.next().ok_or("the input has ended")??;
    if !bootstrap.is_empty() {
        builder = builder.with_bootstrap(bootstrap.parse::<PeerAddr>()?);
    }
    let network = builder.build().await?;
    let config = CollectionConfig::default().with_storage(options.storage);
    let map = Map::<u64, V>::builder(&network, "map").with_config(config);
    let map = map.writer().await?;
    println!("{}", network.local().addr());

    let keys = options.keys();
    let batch_len = BATCH_BYTES / options.value_len;
    // Blocking on the input is harmless, because the node's tasks run on other threads.
    for line in lines {
        let line = line?;
        let (action, round) = line.split_once(' ').ok_or("the line has no round")?;
        let marker = keys + round.parse::<u64>()?;
        if action == "write" {
            while map.status().voters.len() < 3 && map.is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            let commits = stream::iter(0..keys / batch_len).map(|number| {
                let mut batch = map.batch();
                for slot in number * batch_len..(number + 1) * batch_len {
                    batch.insert(slot * KEY_STRIDE % keys, value.clone());
                }
                map.commit(batch)
            });
            let commits = commits.buffer_unordered(BATCHES_IN_FLIGHT);
            commits.try_for_each(async |_| Ok(())).await?;
            map.insert(marker, value.clone()).await?;
        }
        while !map.contains_key(&marker) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        println!();
    }
    Ok(())
}

/// The process of a member, which is killed when this is dropped.
struct Member {
    process: Child,
    address: String,
}

impl Member {
    fn start(directory: &Path, bootstrap: &str) -> Result<Self> {
        let process = Command::new(std::env::current_exe()?)
            .args(std::env::args().skip(1))
            .env(MEMBER, directory)
            .env(
                ARENAS,
                std::env::var_os(ARENAS).unwrap_or_else(|| "1".into()),
            )
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let address = String::new();
        let mut member = Self { process, address };
        member.address = member.request(bootstrap)?;
        Ok(member)
    }

    fn request(&mut self, line: &str) -> Result<String> {
        writeln!(self.process.stdin.as_mut().ok_or("no input")?, "{line}")?;
        let output = BufReader::new(self.process.stdout.as_mut().ok_or("no output")?);
        Ok(output.lines().next().ok_or("a member has exited")??)
    }

    /// Returns the peak resident memory in MB.
    fn peak(&self) -> Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.process.id()))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let kib = line.and_then(|line| line.split_whitespace().next());
        Ok(kib.ok_or("the status has no peak")?.parse::<u64>()? * 1_024 / 1_000_000)
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Overwrites the map, and prints and returns the highest peak of the members.
fn write(members: &mut [Member], round: u64, title: &str) -> Result<u64> {
    members[0].request(&format!("write {round}"))?;
    let mut peaks = Vec::new();
    for member in members {
        member.request(&format!("await {round}"))?;
        peaks.push(member.peak()?);
    }
    println!("{title}: peaks of {peaks:?} MB");
    Ok(peaks.into_iter().fold(0, u64::max))
}

fn measure(options: Options, directory: &Path) -> Result<()> {
    let mut members = vec![Member::start(&directory.join("0"), "")?];
    let bootstrap = members[0].address.clone();
    for name in ["1", "2"] {
        members.push(Member::start(&directory.join(name), &bootstrap)?);
    }
    write(&mut members, 0, "loading")?;
    let before_kill = write(&mut members, 1, "overwriting")?;
    members.pop();
    write(&mut members, 2, "overwriting without one member")?;
    members.push(Member::start(&directory.join("2"), &bootstrap)?);
    let peak = write(&mut members, 3, "catching up")?.max(before_kill);
    let limit = options.limit();
    println!("the highest peak is {peak} MB, and the formula allows {limit} MB");
    if peak > limit {
        return Err("the peak exceeds the formula".into());
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let options = Options::parse()?;
    if let Some(directory) = std::env::var_os(MEMBER).map(PathBuf::from) {
        let len = options.value_len as usize;
        let served = async {
            if options.has_structs {
                serve(options, directory, Order::new(len)).await
            } else {
                serve(options, directory, "x".repeat(len)).await
            }
        };
        return tokio::time::timeout(TIMEOUT, served).await?;
    }
    let name = format!("bench-memory-{}", std::process::id());
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let measured = measure(options, &directory);
    let removed = std::fs::remove_dir_all(directory);
    measured.and(removed.map_err(Into::into))
}
