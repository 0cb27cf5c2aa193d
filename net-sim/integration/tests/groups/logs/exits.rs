//! Workers that end at a message, on members and on clients.

use std::cell::RefCell;
use std::rc::Rc;

use futures_util::StreamExt;
use futures_util::future::join;
use smalti_core::Network;
use smalti_core::logs::{ConsumerGroupBuilder, Log};
use smalti_sim::{AppResult, Simulation, sleep};

use super::{SECOND, durable};

const LOG: &str = "jobs";
const WORKERS: &str = "workers";
const JOBS: u64 = 8;
const INVALID: u64 = 3;

/// The way in which a process ends once it has received the invalid job.
#[derive(Clone, Copy, Debug)]
enum Exit {
    DropsAndShutsDown,
    HoldsDuringShutdown,
    DropsOnExpiry,
    DropsNetwork,
}

/// The job and the attempt of each delivery.
type Deliveries = RefCell<Vec<(u64, u32)>>;

async fn work(
    network: Network,
    builder: ConsumerGroupBuilder<u64>,
    exit: Exit,
    seen: &Deliveries,
) -> AppResult {
    let mut worker = builder.with_max_deliveries(3).join().await?;
    let invalid = loop {
        let delivery = worker.next().await.ok_or("the worker has ended")??;
        seen.borrow_mut().push((delivery.message, delivery.attempt));
        if delivery.message == INVALID {
            break delivery;
        }
        delivery.ack().await?;
    };
    match exit {
        Exit::DropsAndShutsDown => {
            drop((invalid, worker));
            network.shutdown().await;
        }
        Exit::HoldsDuringShutdown => network.shutdown().await,
        Exit::DropsOnExpiry => {
            let abort = async move { invalid.expired().await };
            join(abort, network.shutdown()).await;
        }
        Exit::DropsNetwork => drop(network),
    }
    Ok(())
}

/// Restarts the worker's process every 10 s, and returns its deliveries.
fn deliveries(exit: Exit, is_client: bool) -> Vec<(u64, u32)> {
    let seen = Rc::new(Deliveries::default());
    let shared = seen.clone();
    let worker = move |network: Network| {
        let seen = shared.clone();
        async move {
            let log = Log::<u64>::builder(&network, LOG).with_config(durable());
            let builder = if is_client {
                log.client().await?.consumer_group(WORKERS)
            } else {
                log.online_writer().await?.consumer_group(WORKERS)
            };
            work(network, builder, exit, &seen).await?;
            std::future::pending().await
        }
    };
    let server = async |network: Network| {
        let log = Log::<u64>::builder(&network, LOG).with_config(durable());
        let log = log.online_writer().await?;
        log.append_many(0..JOBS).await;
        sleep(55 * SECOND).await;
        let status = log.consumer_group_status(WORKERS).await?;
        assert_eq!((status.lag, status.dead_letters), (0, 1));
        Ok(())
    };
    let with_disk = |builder: smalti_core::NetworkBuilder| builder.with_data_dir("data");
    let simulation = Simulation::new(1)
        .with_production_settings()
        .without_tokio_timers()
        .duration(120 * SECOND)
        .host_with("server", with_disk, server)
        .service_with("worker", with_disk, worker)
        .script(async |control| {
            for _ in 0..4 {
                control.sleep(9 * SECOND).await;
                control.crash("worker");
                control.sleep(SECOND).await;
                control.restart("worker");
            }
        });
    if let Err(error) = simulation.run() {
        panic!("{exit:?}, client: {is_client}: {error}\n{seen:?}");
    }
    seen.take()
}

#[test]
fn a_job_that_ends_its_process_uses_up_its_attempts_and_no_others() {
    let exits = [
        Exit::DropsAndShutsDown,
        Exit::HoldsDuringShutdown,
        Exit::DropsOnExpiry,
        Exit::DropsNetwork,
    ];
    let mut expected = Vec::from_iter((0..JOBS).map(|job| (job, 1)));
    expected.extend([(INVALID, 2), (INVALID, 3)]);
    expected.sort_unstable();
    for (exit, is_client) in exits.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut seen = deliveries(exit, is_client);
        seen.sort_unstable();
        assert_eq!(seen, expected, "{exit:?}, client: {is_client}");
    }
}
