//! Measures the goodput of one QUIC stream on the links of a run.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use smalti_core::streams::Raw;
use smalti_sim::Simulation;
use smalti_sim::faults::LinkFaults;

use super::SECOND;

const MESSAGE_LEN: u32 = 4 << 10;
/// The measurement ends after this many bytes, or after `TIME_MAX`.
const BYTES_MAX: u32 = 2 << 20;
const TIME_MAX: Duration = Duration::from_secs(60);

/// Returns the goodput in bytes per second. A separate simulation without groups measures it, so
/// that a defect of consensus cannot extend its own deadlines.
pub(super) fn measure(seed: u64, links: LinkFaults) -> u64 {
    let received = Rc::new(Cell::new(0));
    let goodput = Rc::new(Cell::new(0));
    let counter = received.clone();
    let result = goodput.clone();
    let simulation = Simulation::new(seed)
        .with_production_settings()
        .without_tokio_timers()
        .duration(2 * TIME_MAX)
        .service("producer", |network| async move {
            let producer = network.streams().produce::<Raw>();
            loop {
                producer.when().subscribed().await?;
                producer.send(vec![0; MESSAGE_LEN as usize].into()).await?;
            }
        })
        .service("consumer", move |network| {
            let counter = counter.clone();
            async move {
                let mut consumer = network.streams().consume::<Raw>();
                while consumer.recv().await.is_some() {
                    counter.update(|it| it + MESSAGE_LEN);
                }
                Ok(())
            }
        })
        .script(move |control| {
            let received = received.clone();
            let result = result.clone();
            async move {
                control.wait_until(|| received.get() > 0).await;
                control.links(links);
                let start = control.elapsed();
                let elapsed = || control.elapsed() - start;
                let is_done = || received.get() >= BYTES_MAX || elapsed() >= TIME_MAX;
                control.wait_until(is_done).await;
                let micros = elapsed().as_micros().max(1);
                result.set(((SECOND * received.get()).as_micros() / micros) as u64);
            }
        });
    simulation.run().expect("the script ends");
    goodput.get()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_goodput_reflects_the_bandwidth_and_the_loss() {
        let links = LinkFaults::constant(SECOND / 50).with_bandwidth(1_000_000);
        let lossless = measure(0, links);
        assert!((800_000..1_200_000).contains(&lossless), "{lossless}");
        assert!(measure(0, links.with_loss_ppm(50_000)) < lossless / 3);
    }
}
