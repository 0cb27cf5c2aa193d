//! Tests streams on a path with a round-trip time of 150 ms, where windows must grow.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use smalti::network::{CongestionControl, Tuning};
use smalti_base::id::StreamId;
use smalti_core::Network;
use smalti_core::streams::Raw;
use smalti_sim::faults::LinkFaults;
use smalti_sim::{AppResult, Cause, Control, Simulation, sleep};

const RTT: Duration = Duration::from_millis(150);
const SECOND: Duration = Duration::from_secs(1);
const MIB: u64 = 1 << 20;

/// 100 Mbit/s in bytes per second. The initial window allows about half of this rate.
const BANDWIDTH: u64 = 12_500_000;

fn path(bandwidth: Option<u64>, loss_ppm: u32) -> LinkFaults {
    let mut links = LinkFaults::constant(RTT / 2);
    links.bandwidth = bandwidth;
    links.loss_ppm = loss_ppm;
    links
}

/// One stream from the host `producer` to the host `consumer`, which the script controls.
#[derive(Default)]
struct Flow {
    name: &'static str,
    message_len: usize,
    /// The number of bytes that the producer may send.
    offered: Cell<u64>,
    sent: Cell<u64>,
    received: Cell<u64>,
    /// The time that the consumer spends on each message.
    pause: Cell<Duration>,
}

impl Flow {
    fn new(name: &'static str, message_len: usize, offered: u64) -> Rc<Self> {
        Rc::new(Self {
            name,
            message_len,
            offered: offered.into(),
            ..Self::default()
        })
    }

    /// Returns the message that follows `offset` bytes.
    fn message(&self, offset: u64) -> Vec<u8> {
        vec![(offset / self.message_len as u64) as u8; self.message_len]
    }

    async fn produce(&self, node: &Network) -> AppResult {
        let producer = node.streams().producer::<Raw>();
        let producer = producer.with_stream_id(StreamId::from(self.name));
        let producer = producer.build()?;
        producer.when().subscribed().await?;
        loop {
            while self.sent.get() >= self.offered.get() {
                sleep(Duration::from_millis(5)).await;
            }
            let message = Raw::from(self.message(self.sent.get()));
            producer.send(message).await?;
            self.sent.update(|it| it + self.message_len as u64);
        }
    }

    async fn consume(&self, node: &Network) -> AppResult {
        let consumer = node.streams().consumer::<Raw>();
        let mut consumer = consumer.with_stream_id(StreamId::from(self.name)).build()?;
        while let Some((message, meta)) = consumer.recv_with_meta().await {
            let offset = self.received.get();
            let expected = offset / self.message_len as u64;
            assert_eq!(meta.sequence, expected, "messages were lost");
            assert!(message[..] == self.message(offset), "corrupt message");
            self.received.set(offset + self.message_len as u64);
            if !self.pause.get().is_zero() {
                sleep(self.pause.get()).await;
            }
        }
        Ok(())
    }

    /// Returns the number of bytes that arrive during the next `period`.
    async fn received_in(&self, control: &Control, period: Duration) -> u64 {
        let before = self.received.get();
        control.sleep(period).await;
        self.received.get() - before
    }
}

/// Runs `flows` over `links`, and starts `script` once each flow has delivered a message.
fn run<F: Future<Output = ()> + 'static>(
    simulation: Simulation,
    links: LinkFaults,
    flows: &[Rc<Flow>],
    script: impl Fn(Control) -> F + 'static,
) {
    let produced = flows.to_vec();
    let consumed = flows.to_vec();
    let flows = flows.to_vec();
    let script = Rc::new(script);
    simulation
        .with_production_settings()
        .service("producer", move |node| {
            let flows = produced.clone();
            async move {
                let all = flows.iter().map(|flow| flow.produce(&node));
                futures_util::future::try_join_all(all).await.map(drop)
            }
        })
        .service("consumer", move |node| {
            let flows = consumed.clone();
            async move {
                let all = flows.iter().map(|flow| flow.consume(&node));
                futures_util::future::try_join_all(all).await.map(drop)
            }
        })
        .script(move |control| {
            let flows = flows.clone();
            let script = script.clone();
            async move {
                control.links(links);
                let has_started = || flows.iter().all(|flow| flow.received.get() > 0);
                control.wait_until(has_started).await;
                script(control).await;
            }
        })
        .run()
        .expect("the simulation failed");
}

fn with_bbr() -> Simulation {
    let mut tuning = Tuning::default();
    tuning.congestion_control = CongestionControl::Bbr;
    Simulation::new(1).with_tuning(tuning)
}

#[test]
fn a_stream_fills_the_path_and_another_stream_is_not_delayed() {
    let simulation = Simulation::new(1);
    let flows = [
        Flow::new("bulk", 16 << 10, u64::MAX),
        Flow::new("small", 100, 100),
    ];
    let links = path(Some(BANDWIDTH), 0);
    let shared = flows.clone();
    run(simulation, links, &flows, move |control| {
        let [bulk, small] = shared.clone();
        async move {
            control.sleep(3 * SECOND).await;
            let rate = bulk.received_in(&control, SECOND).await;
            assert!(rate >= BANDWIDTH / 10 * 8, "{rate} B/s");
            for _ in 0..4 {
                let start = control.elapsed();
                small.offered.update(|it| it + 100);
                let has_arrived = || small.received.get() == small.offered.get();
                control.wait_until(has_arrived).await;
                // The path takes half a round trip, and its queue up to another half.
                let latency = control.elapsed() - start;
                assert!(latency < RTT + RTT / 5, "{latency:?}");
            }
        }
    });
}

/// The control case for the previous test. A window of 1 MiB allows about 7 MB/s.
#[test]
fn a_stream_does_not_fill_the_path_if_its_window_cannot_grow() {
    let mut tuning = Tuning::default();
    tuning.window_budget = 0;
    let simulation = Simulation::new(1).with_tuning(tuning);
    let flow = Flow::new("bulk", 16 << 10, u64::MAX);
    let links = path(Some(BANDWIDTH), 0);
    run(simulation, links, &[Rc::clone(&flow)], move |control| {
        let flow = flow.clone();
        async move {
            control.sleep(3 * SECOND).await;
            let rate = flow.received_in(&control, SECOND).await;
            assert!((3 * MIB..8 * MIB).contains(&rate), "{rate} B/s");
        }
    });
}

#[test]
fn a_slow_consumer_buffers_little() {
    let simulation = Simulation::new(1);
    let flow = Flow::new("slow", 1_024, u64::MAX);
    flow.pause.set(Duration::from_millis(2));
    run(
        simulation,
        path(None, 0),
        &[Rc::clone(&flow)],
        move |control| {
            let flow = flow.clone();
            async move {
                control.sleep(5 * SECOND).await;
                // The queues of the producer and the consumer hold 1 MiB each.
                let buffered = flow.sent.get() - flow.received.get();
                assert!(buffered < 5 * MIB, "{buffered} bytes");
            }
        },
    );
}

/// The unread window is larger than the initial receive window of the whole connection.
#[test]
fn a_large_unread_window_does_not_stall_another_stream() {
    let simulation = Simulation::new(1);
    let flows = [
        Flow::new("bulk", 16 << 10, u64::MAX),
        Flow::new("other", 16 << 10, 1),
    ];
    let shared = flows.clone();
    run(simulation, path(None, 0), &flows, move |control| {
        let [bulk, other] = shared.clone();
        async move {
            control.wait_until(|| bulk.received.get() > 24 * MIB).await;
            bulk.pause.set(3_600 * SECOND);
            control.sleep(4 * RTT).await;
            // The queues of the producer and the consumer hold 16 MiB each.
            let buffered = bulk.sent.get() - bulk.received.get();
            assert!((56 * MIB..66 * MIB).contains(&buffered), "{buffered} bytes");
            other.offered.set(u64::MAX);
            let received = other.received_in(&control, 2 * RTT).await;
            assert!(received >= MIB / 2, "{received} bytes");
        }
    });
}

/// The burst leaves several thousand gaps in the stream, which is more than quinn tolerates.
#[test]
fn a_large_window_survives_a_burst_of_packet_loss() {
    let flow = Flow::new("bulk", 16 << 10, 64 * MIB);
    let simulation = Simulation::new(1);
    run(
        simulation,
        path(None, 0),
        &[Rc::clone(&flow)],
        move |control| {
            let flow = flow.clone();
            async move {
                control.wait_until(|| flow.received.get() > 16 * MIB).await;
                control.path("producer", "consumer", path(None, 300_000));
                control.sleep(RTT).await;
                control.path("producer", "consumer", path(None, 0));
                let is_complete = || flow.received.get() == flow.offered.get();
                control.wait_until(is_complete).await;
            }
        },
    );
}

#[test]
fn a_replayed_run_refuses_bbr() {
    let simulation = with_bbr().host("a", |_| async { Ok(()) });
    simulation.run().unwrap();
    let cause = simulation.run_twice().unwrap_err().cause;
    assert!(
        matches!(&cause, Cause::Setup(it) if it.contains("BBR")),
        "{cause}"
    );
}

#[test]
fn the_tuning_of_a_builder_reaches_the_transport() {
    let mut tuning = Tuning::default();
    tuning.congestion_control = CongestionControl::Bbr;
    let configure = move |builder: smalti::NetworkBuilder| builder.with_tuning(tuning);
    let simulation = Simulation::new(1).host_with("a", configure, |_| async { Ok(()) });
    let error = simulation.run().unwrap_err().to_string();
    assert!(error.contains("Simulation::with_tuning"), "{error}");
    simulation.with_tuning(Tuning::default()).run().unwrap();
}

/// The producer offers 300 kB/s, which is more than CUBIC delivers on this path.
#[test]
fn congestion_control_limits_a_stream_on_a_lossy_path() {
    let flow = Flow::new("bulk", 10_000, 1);
    let simulation = Simulation::new(1);
    let links = path(None, 10_000);
    run(simulation, links, &[Rc::clone(&flow)], move |control| {
        let flow = flow.clone();
        async move {
            for _ in 0..30 {
                flow.offered.update(|offered| offered + 300_000);
                control.sleep(SECOND).await;
            }
            let rate = flow.received.get() / 30;
            assert!((100_000..240_000).contains(&rate), "{rate} B/s");
        }
    });
}

/// CUBIC reaches about 0.15 MB/s on this path. The bound leaves room for BBR's randomness.
#[test]
fn bbr_tolerates_random_packet_loss() {
    let flow = Flow::new("bulk", 16 << 10, u64::MAX);
    let links = path(Some(BANDWIDTH), 10_000);
    run(with_bbr(), links, &[Rc::clone(&flow)], move |control| {
        let flow = flow.clone();
        async move {
            control.sleep(2 * SECOND).await;
            let rate = flow.received_in(&control, 2 * SECOND).await / 2;
            assert!(rate > 1_500_000, "{rate} B/s");
        }
    });
}

#[test]
fn mild_reordering_does_not_reduce_the_goodput() {
    let flow = Flow::new("bulk", 16 << 10, u64::MAX);
    let links = path(Some(BANDWIDTH), 0)
        .with_reorder_ppm(10_000)
        .with_reorder_delay(RTT / 10);
    run(
        Simulation::new(1),
        links,
        &[Rc::clone(&flow)],
        move |control| {
            let flow = flow.clone();
            async move {
                control.sleep(3 * SECOND).await;
                let rate = flow.received_in(&control, SECOND).await;
                assert!(rate >= BANDWIDTH / 10 * 8, "{rate} B/s");
            }
        },
    );
}
