//! Helpers for the `groups` benchmark: a raw quinn RTT baseline and CPU time.

mod connected;
mod cpu;

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use connected::Connected;
pub(crate) use cpu::cpu_time;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

/// The number of samples per latency measurement.
pub(crate) const CALLS: usize = 2_000;

pub(crate) fn runtime(threads: usize) -> Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .enable_all()
        .build()
        .expect("failed to start tokio")
}

/// Parses the benchmark's arguments into a mode (default `all`) and a number of rounds.
pub(crate) fn mode_and_rounds(mut arguments: impl Iterator<Item = String>) -> (String, usize) {
    let mut mode = "all".to_owned();
    let mut rounds = 3;
    while let Some(argument) = arguments.next() {
        if argument == "--rounds" {
            let count = arguments.next().and_then(|it| it.parse().ok());
            rounds = count.expect("--rounds requires a number");
        } else {
            mode = argument;
        }
    }
    (mode, rounds)
}

pub(crate) fn loopback() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, 0))
}

/// The client of a raw quinn stream whose server echoes 64-byte frames.
pub(crate) struct Echo {
    send: quinn::SendStream,
    recv: quinn::RecvStream,
    answering: JoinHandle<()>,
    _connected: Connected,
}

impl Echo {
    /// Starts both ends. The server awaits `before` ahead of each response.
    pub(crate) async fn start<F>(before: impl Fn() -> F + Send + 'static) -> Self
    where
        F: Future<Output = ()> + Send,
    {
        let connected = Connected::new().await;
        let acceptor = connected.acceptor.clone();
        let answering = tokio::spawn(async move {
            let (mut send, mut recv) = acceptor.accept_bi().await.expect("open");
            let mut frame = [0; 64];
            while recv.read_exact(&mut frame).await.is_ok() {
                before().await;
                send.write_all(&frame).await.expect("open");
            }
        });
        let (send, recv) = connected.dialer.open_bi().await.expect("open");
        Self {
            send,
            recv,
            answering,
            _connected: connected,
        }
    }

    /// Sends a frame and waits for the response.
    pub(crate) async fn call(&mut self) {
        let mut frame = [7; 64];
        self.send.write_all(&frame).await.expect("open");
        self.recv.read_exact(&mut frame).await.expect("open");
    }

    pub(crate) async fn end(mut self) {
        self.send.finish().expect("open");
        self.answering.await.expect("the task panicked");
    }
}

/// Returns the p50 and p99 RTT of a 64-byte frame on a raw quinn stream, in microseconds.
pub(crate) async fn raw_round_trip() -> (f64, f64) {
    let mut echo = Echo::start(|| std::future::ready(())).await;
    let mut times = Vec::with_capacity(CALLS);
    for _ in 0..CALLS {
        let start = Instant::now();
        echo.call().await;
        times.push(start.elapsed());
    }
    echo.end().await;
    percentiles(times)
}

/// Returns the p50 and p99 of `times`, in microseconds.
pub(crate) fn percentiles(mut times: Vec<Duration>) -> (f64, f64) {
    times.sort_unstable();
    let micros = |at: usize| times[at].as_secs_f64() * 1e6;
    (micros(times.len() / 2), micros(times.len() * 99 / 100))
}
