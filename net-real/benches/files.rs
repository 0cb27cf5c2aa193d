//! Benchmarks the latency of an application's files, compared with `std::fs` and `tokio::fs`.
//!
//! `cargo bench -p smalti --bench files`
//!
//! The files are in the target directory, and the reads hit the page cache.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use smalti::Network;
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};

/// The duration of one measurement.
const PERIOD: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Write,
    WriteAndSync,
    Read,
}

/// Repeats `operation`, and returns its median latency in microseconds.
async fn median(mut operation: impl AsyncFnMut() -> io::Result<()>) -> io::Result<f64> {
    let (end, mut times) = (Instant::now() + PERIOD, Vec::new());
    while times.is_empty() || Instant::now() < end {
        let start = Instant::now();
        operation().await?;
        times.push(start.elapsed());
    }
    times.sort_unstable();
    Ok(times[times.len() / 2].as_secs_f64() * 1e6)
}

async fn with_std(path: &Path, operation: Operation, mut bytes: Vec<u8>) -> io::Result<f64> {
    let mut file = std::fs::File::options().read(true).write(true).open(path)?;
    median(async || {
        file.seek(SeekFrom::Start(0))?;
        match operation {
            Operation::Write => file.write_all(&bytes),
            Operation::WriteAndSync => file.write_all(&bytes).and_then(|()| file.sync_data()),
            Operation::Read => file.read_exact(&mut bytes),
        }
    })
    .await
}

/// Measures `tokio::fs`, in which the seek is a separate blocking job.
async fn with_tokio(path: &Path, operation: Operation, mut bytes: Vec<u8>) -> io::Result<f64> {
    let file = std::fs::File::options().read(true).write(true).open(path)?;
    let mut file = tokio::fs::File::from_std(file);
    median(async || {
        file.rewind().await?;
        if operation == Operation::Read {
            return file.read_exact(&mut bytes).await.map(drop);
        }
        file.write_all(&bytes).await?;
        file.flush().await?;
        if operation == Operation::WriteAndSync {
            file.sync_data().await?;
        }
        Ok(())
    })
    .await
}

async fn with_smalti(network: &Network, operation: Operation, bytes: Vec<u8>) -> io::Result<f64> {
    let file = network.files()?.open("bench").await?;
    median(async || {
        if operation == Operation::Read {
            return file.read_at(0, bytes.len()).await.map(drop);
        }
        file.write_at(0, &bytes).await?;
        if operation == Operation::WriteAndSync {
            file.sync().await?;
        }
        Ok(())
    })
    .await
}

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let name = format!("files-bench-{}", std::process::id());
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let network = Network::builder("bench")
        .no_auto_bootstrap()
        .with_addresses([(Ipv4Addr::LOCALHOST, 0).into()])
        .with_data_dir(&directory)
        .build()
        .await?;
    let path = directory.join("files").join("bench");
    println!("| Operation | Bytes | std::fs (us) | tokio::fs (us) | Smalti (us) |");
    println!("| --- | ---: | ---: | ---: | ---: |");
    for len in [64, 4 << 10, 256 << 10, 16 << 20] {
        let bytes = vec![7; len];
        network.files()?.write("bench", &bytes).await?;
        for operation in [Operation::Write, Operation::WriteAndSync, Operation::Read] {
            let std = with_std(&path, operation, bytes.clone()).await?;
            let tokio = with_tokio(&path, operation, bytes.clone()).await?;
            let smalti = with_smalti(&network, operation, bytes.clone()).await?;
            println!("| {operation:?} | {len} | {std:.1} | {tokio:.1} | {smalti:.1} |");
        }
    }
    network.shutdown().await;
    Ok(std::fs::remove_dir_all(directory)?)
}
