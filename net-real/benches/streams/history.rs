//! Measures the cost of retaining messages and of replaying them to late consumers.

use std::time::Duration;

use futures_util::SinkExt;
use smalti::streams::{History, Raw, Start};

use super::cpu::cpu_time;
use super::node;

/// The number of back-to-back pairs of runs. The median is reported.
const PAIRS: usize = 20;
const RETAINED: u64 = 10_000_000;
/// The size limit of the history in the measurement of live messages. The history is already full
/// when that measurement begins.
const RETAINED_BYTES: u64 = 32 << 20;

pub(crate) fn measure() {
    println!("CPU time per message, both ends, without and with a history");
    for (len, messages) in [(64, 2_000_000), (1_024, 400_000)] {
        let mut plain = Vec::new();
        let mut with_history = Vec::new();
        let mut ratios = Vec::new();
        for pair in 0..PAIRS {
            let mut measured = [Duration::ZERO; 2];
            // Alternate the order, so that neither variant always runs on a warmer machine.
            for keeps in [pair % 2, 1 - pair % 2] {
                let history =
                    (keeps == 1).then(|| History::last(u64::MAX).max_bytes(RETAINED_BYTES));
                measured[keeps] = run(live(len, messages, history));
            }
            plain.push(measured[0]);
            with_history.push(measured[1]);
            ratios.push(measured[1].div_duration_f64(measured[0]));
        }
        ratios.sort_by(f64::total_cmp);
        println!(
            "{len:>5} B  {:>6.0} ns  {:>6.0} ns  ratio {:.3} ({:.3} to {:.3})",
            each(&mut plain, messages),
            each(&mut with_history, messages),
            ratios[PAIRS / 2],
            ratios[0],
            ratios[PAIRS - 1],
        );
    }
    println!("a late consumer of {RETAINED} retained messages of 64 B");
    let (late_nanos, live_nanos) = run(late());
    println!(
        "live {live_nanos:.0} ns, late {late_nanos:.0} ns per message: ratio {:.2}",
        late_nanos / live_nanos
    );
}

/// Runs `future` on one thread, to exclude contention between threads.
fn run<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.expect("failed to start tokio").block_on(future)
}

fn each(times: &mut [Duration], messages: u64) -> f64 {
    times.sort_unstable();
    times[times.len() / 2].as_nanos() as f64 / messages as f64
}

/// Returns the CPU time for sending `messages` messages from one node to another.
async fn live(len: usize, messages: u64, history: Option<History>) -> Duration {
    let from = node(None).await;
    let to = node(Some(&from)).await;
    let mut producer = from.streams().producer::<Raw>();
    if let Some(history) = history {
        producer = producer.with_history(history);
    }
    let mut producer = producer.build().expect("failed to create the producer");
    let mut consumer = to.streams().consume::<Raw>();
    producer
        .when()
        .subscribed()
        .await
        .expect("the node should be running");
    let message = Raw::from(vec![7; len]);
    let before = RETAINED_BYTES / len as u64;
    let mut took = Duration::ZERO;
    let mut next = 0;
    for count in [before, messages] {
        let begun = cpu_time();
        let reader = tokio::spawn(async move {
            for sequence in next..next + count {
                let (_, meta) = consumer
                    .recv_with_meta()
                    .await
                    .expect("the node should be running");
                assert_eq!(meta.sequence, sequence);
            }
            consumer
        });
        for _ in 0..count {
            let sent = producer.feed(message.clone()).await;
            sent.expect("failed to send");
        }
        consumer = reader.await.expect("the consumer failed");
        next += count;
        took = cpu_time() - begun;
    }
    to.shutdown().await;
    from.shutdown().await;
    took
}

/// Returns the CPU time per replayed message and per live message, in nanoseconds.
async fn late() -> (f64, f64) {
    let from = node(None).await;
    let producer = from.streams().producer::<Raw>();
    let producer = producer.with_history(History::last(RETAINED).max_bytes(4 << 30));
    let mut producer = producer.build().expect("failed to create the producer");
    let message = Raw::from(vec![7; 64]);
    for _ in 0..RETAINED {
        let sent = producer.feed(message.clone()).await;
        sent.expect("failed to send");
    }
    let to = node(Some(&from)).await;
    let begun = cpu_time();
    let consumer = to.streams().consumer::<Raw>().start(Start::Oldest);
    let mut consumer = consumer.build().expect("the node should be running");
    for sequence in 0..RETAINED {
        let (_, meta) = consumer
            .recv_with_meta()
            .await
            .expect("the node should be running");
        assert_eq!(meta.sequence, sequence);
    }
    let late = cpu_time() - begun;
    let messages = 2_000_000;
    let mut live_nanos: Vec<Duration> = Vec::new();
    for _ in 0..3 {
        live_nanos.push(live(64, messages, None).await);
    }
    to.shutdown().await;
    from.shutdown().await;
    (
        late.as_nanos() as f64 / RETAINED as f64,
        each(&mut live_nanos, messages),
    )
}
