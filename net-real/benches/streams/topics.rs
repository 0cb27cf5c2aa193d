//! Measures how the CPU time of a message depends on the number of topics.

use std::time::Duration;

use futures_util::SinkExt;
use serde::{Deserialize, Serialize};
use smalti::Criteria;

use crate::{cpu, median_and_range, node, run};

const ROUNDS: usize = 3;
const MESSAGES: usize = if cfg!(debug_assertions) {
    40_000
} else {
    1_000_000
};

#[derive(Serialize, Deserialize)]
struct Post {
    topic: String,
    text: String,
}

/// Prints a Markdown table of the CPU time per message.
pub(crate) fn compare() {
    println!("CPU ns per message: median and range of {ROUNDS} rounds.\n");
    println!("| subscribed topics | topics with messages | sending thread | both nodes |");
    println!("|{}", " --- |".repeat(4));
    let cases = [(1, 1), (10_000, 1), (10_000, 10_000)];
    let mut columns: [[Vec<f64>; 2]; 3] = Default::default();
    for _ in 0..ROUNDS {
        for ((topics, used), columns) in cases.into_iter().zip(&mut columns) {
            for (time, column) in run(measure(topics, used)).into_iter().zip(columns) {
                column.push(time.as_nanos() as f64 / MESSAGES as f64);
            }
        }
    }
    for ((topics, used), columns) in cases.into_iter().zip(columns) {
        let columns = columns.map(median_and_range).join(" | ");
        println!("| {topics} | {used} | {columns} |");
    }
}

/// Returns the CPU time that the current thread has used.
fn thread_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanos = stat.split(' ').next().and_then(|it| it.parse().ok());
    Duration::from_nanos(nanos.unwrap_or_default())
}

/// Subscribes to `topics` topics, and sends to the first `used` of them in turn. Returns the CPU
/// time of the sending thread, which runs no other tasks, and of the process.
async fn measure(topics: usize, used: usize) -> [Duration; 2] {
    let name = |topic: usize| format!("room/{topic:05}");
    let from = node(None).await;
    let to = node(Some(&from)).await;
    let producer = from.streams().producer::<Post>().disconnect_lagging(false);
    let mut producer = producer.build().expect("the node should be running");
    let mut readers = Vec::new();
    for topic in 0..topics {
        let criteria = Criteria::field("topic").is(name(topic));
        let consumer = to.streams().consumer::<Post>().with_criteria(criteria);
        let mut consumer = consumer.build().expect("the node should be running");
        let expected = if topic < used { MESSAGES / used } else { 0 };
        readers.push(tokio::spawn(async move {
            for _ in 0..expected {
                consumer.recv().await.expect("the node should be running");
            }
            consumer
        }));
    }
    let subscribed = producer.when().subscribed().minimum_of(topics);
    subscribed.await.expect("the node should be running");
    // The consumers' node handles the last replies after the producer has sent them.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let posts = (0..MESSAGES).map(|number| Post {
        topic: name(number % used),
        text: "x".repeat(64),
    });
    let posts: Vec<Post> = posts.collect();
    let thread = thread_time();
    let process = cpu::cpu_time();
    for post in posts {
        producer.feed(post).await.expect("failed to send");
    }
    let thread = thread_time() - thread;
    let _consumers = futures_util::future::try_join_all(readers)
        .await
        .expect("a task panicked");
    let process = cpu::cpu_time() - process;
    to.shutdown().await;
    from.shutdown().await;
    [thread, process]
}
