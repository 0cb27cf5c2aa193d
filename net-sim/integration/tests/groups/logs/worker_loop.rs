//! The loop that the book recommends for workers, which returns at the first error.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use smalti_core::Network;
use smalti_core::logs::Log;
use smalti_sim::{
    AppResult, Control, Deployment, Phase, Replica, Simulation, Workload, check, phase, sleep,
};

use super::{SECOND, durable};

/// The workers decode a message as `u8`, and therefore cannot decode the largest value.
const MESSAGES: [u32; 4] = [1, 2, 3, 1_000];

#[derive(Default)]
struct Workers {
    /// The offsets of the decodable messages that have been appended.
    appended: RefCell<BTreeSet<u64>>,
    processed: RefCell<BTreeSet<u64>>,
}

impl Workers {
    async fn work(&self, network: &Network) -> AppResult {
        let log = Log::<u8>::builder(network, "jobs").with_config(durable());
        let log = log.online_writer().await?;
        let mut worker = log.consumer_group("workers").join().await?;
        loop {
            let delivery = worker.recv().await?;
            sleep(SECOND / 5).await;
            if delivery.message == 1 && delivery.attempt == 1 {
                delivery.retry().await?;
            } else {
                self.processed.borrow_mut().insert(delivery.offset);
                delivery.ack().await?;
            }
        }
    }

    async fn produce(&self, network: &Network) -> AppResult {
        let log = Log::<u32>::builder(network, "jobs").with_config(durable());
        let log = log.online_writer().await?;
        for message in MESSAGES.into_iter().cycle() {
            if phase() == Phase::Faults
                && let Ok(offset) = log.append(message).await
                && message < 256
            {
                self.appended.borrow_mut().insert(offset);
            }
            sleep(SECOND).await;
        }
        Ok(())
    }
}

impl Workload for Workers {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        smalti_core::select! {
            () = replica.terminated() => Ok(()),
            result = self.work(&network) => result,
            result = self.produce(&network) => result,
        }
    }

    async fn check(&self, control: &Control) -> AppResult {
        let is_done = || self.appended.borrow().is_subset(&self.processed.borrow());
        control.wait_until(is_done).await;
        Ok(())
    }
}

#[test]
fn a_worker_receives_no_error_under_faults() {
    check(12, |seed| {
        let app = async |_, replica: Replica| {
            replica.terminated().await;
            Ok(())
        };
        let workers = Deployment::new("workers", app).with_disks();
        Simulation::new(seed)
            .with_production_settings()
            .without_tokio_timers()
            .deployment(workers.configure(|node, _| node.with_bootstrap_wait(Duration::ZERO)))
            .workload(Workers::default())
            .swarm_faults()
            .faults_for(60 * SECOND)
            .duration(600 * SECOND)
    });
}
