//! `streams-crowd`: one producer has 500 consumers, one of which never reads. The producer must
//! disconnect that consumer, and the others must miss no message.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use smalti_base::id::PeerId;
use smalti_core::runtime::limits::STREAM_WINDOW;
use smalti_core::streams::UnsubscribeReason;
use smalti_core::streams::{ProducerEvent, Raw};
use smalti_core::{Consumer, Network};
use smalti_sim::rng::{Streams, below};
use smalti_sim::{AppResult, Control, Simulation, sleep};

use super::{Findings, HOSTS, name, observe};
use crate::{Nodes, Options, Outcome, Scenario};

/// The scenario `streams-crowd`.
pub struct Crowd;

/// The number of consumers that read every message. One additional consumer never reads.
const READERS: usize = 499;

/// The time limit for all messages to be delivered.
const LIMIT: Duration = Duration::from_secs(120);

/// An upper bound of the unread bytes that the transport and the queues accept for one consumer.
/// Its channel buffers one window before it is paused, and another window can be in flight then.
const IN_FLIGHT_MAX: usize = 2 * STREAM_WINDOW as usize + (512 << 10);

/// The pause before the last message. A consumer counts as stopped after 10 s, and the next message
/// then disconnects it.
const PAUSE: Duration = Duration::from_secs(20);

/// The interval between progress checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The workload of a run.
#[derive(Clone, Copy, Debug)]
struct Load {
    /// The number of consumers, including the one that never reads.
    consumers: usize,
    messages: u64,
    /// The length of each message in bytes.
    len: usize,
    /// The buffer size per consumer at each end, in messages.
    buffer: usize,
}

impl Scenario for Crowd {
    fn name(&self) -> &'static str {
        "streams-crowd"
    }

    fn description(&self) -> &'static str {
        "one of a producer's 500 consumers never reads; the others miss no message"
    }

    fn nodes(&self) -> Nodes {
        HOSTS
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[]
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let hosts = options.nodes(HOSTS) as usize - 1;
        let load = random_load(&Streams::new(seed));
        let findings = Findings::default();
        let done = Rc::new(Cell::new(0));
        let dropped = Rc::new(Cell::new(0));
        let simulation = Simulation::new(seed).duration(LIMIT * 2);
        // The last host also runs the consumer that never reads.
        let stopped = simulation.peer_id(&name(hosts));
        let counted = dropped.clone();
        let mut simulation = simulation.service(&name(0), move |network| {
            produce(network, load, stopped, counted.clone())
        });
        for host in 1..=hosts {
            let readers = READERS / hosts + usize::from(host <= READERS % hosts);
            let done = done.clone();
            simulation = simulation.service(&name(host), move |network| {
                consume(network, load, readers, host == hosts, done.clone())
            });
        }
        let script_findings = findings.clone();
        let simulation = simulation.script(move |control| {
            let done = done.clone();
            let dropped = dropped.clone();
            let findings = script_findings.clone();
            async move {
                let result = script(&control, &done, &dropped).await;
                findings.measure(format!(
                    "all messages were delivered after {:?}",
                    control.elapsed()
                ));
                findings.conclude(result);
            }
        });
        observe(simulation, vec![format!("{load:?}")], &findings, options)
    }
}

fn random_load(streams: &Streams) -> Load {
    let mut rng = streams.stream("load");
    let len = 1_024 + below(&mut rng, 20_000) as usize;
    let buffer = 1 + below(&mut rng, 4) as usize;
    let messages = (IN_FLIGHT_MAX / len + 2 * buffer) as u64;
    Load {
        consumers: READERS + 1,
        messages,
        len,
        buffer,
    }
}

/// Sends all messages once every consumer has subscribed, and counts disconnections. Only the
/// consumer that never reads may be disconnected.
async fn produce(
    network: Network,
    load: Load,
    stopped: PeerId,
    dropped: Rc<Cell<usize>>,
) -> AppResult {
    let producer = network.streams().producer::<Raw>();
    let producer = producer.with_buffer_size(load.buffer).build()?;
    producer
        .when()
        .subscribed()
        .minimum_of(load.consumers)
        .await?;
    let mut events = producer.events();
    let mut sending = std::pin::pin!(async {
        for number in 0..load.messages {
            let mut message = number.to_le_bytes().to_vec();
            message.resize(load.len, number as u8);
            if number + 1 == load.messages {
                sleep(PAUSE).await;
            }
            producer.send(Raw::from(message)).await?;
        }
        std::future::pending::<AppResult>().await
    });
    loop {
        let event = smalti_core::select! {
            event = events.recv() => event.ok_or("the producer has ended")??,
            result = &mut sending => return result,
        };
        if let ProducerEvent::Unsubscribed { peer, reason, .. } = event {
            assert_eq!((peer, reason), (stopped, Some(UnsubscribeReason::TooSlow)));
            dropped.set(dropped.get() + 1);
        }
    }
}

async fn consume(
    network: Network,
    load: Load,
    readers: usize,
    has_stopped: bool,
    done: Rc<Cell<usize>>,
) -> AppResult {
    let consumer = || {
        let consumer = network.streams().consumer::<Raw>();
        consumer.with_buffer_size(load.buffer).build()
    };
    let stopped = has_stopped.then(&consumer).transpose()?;
    let consumers: Result<Vec<_>, _> = (0..readers).map(|_| consumer()).collect();
    let all = consumers?
        .into_iter()
        .map(|consumer| receive_all(consumer, load));
    let all = join_all(all.map(async |taken| {
        let consumer = taken.await;
        done.set(done.get() + 1);
        consumer
    }));
    let handles = all.await;
    std::future::pending::<()>().await;
    drop((stopped, handles));
    Ok(())
}

/// Receives all messages and checks that they arrive in order and without gaps.
async fn receive_all(mut consumer: Consumer<Raw>, load: Load) -> Consumer<Raw> {
    for number in 0..load.messages {
        let message = consumer.recv_with_meta().await;
        let (message, meta) = message.expect("the node is running");
        assert_eq!(meta.sequence, number, "a message is missing");
        assert_eq!(message.len(), load.len);
        assert_eq!(message[..8], number.to_le_bytes());
    }
    consumer
}

async fn script(
    control: &Control,
    done: &Cell<usize>,
    dropped: &Cell<usize>,
) -> Result<(), String> {
    while done.get() < READERS || dropped.get() == 0 {
        if control.elapsed() > LIMIT {
            return Err(format!(
                "after {LIMIT:?}, only {} of {READERS} consumers have all messages, and the idle \
                 consumer was disconnected {} times",
                done.get(),
                dropped.get()
            ));
        }
        control.sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
