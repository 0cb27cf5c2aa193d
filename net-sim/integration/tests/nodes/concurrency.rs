//! Tests how many operations in one task interact with tokio's cooperative budget.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;

use futures_util::future::join_all;
use smalti_core::collections::Map;
use smalti_core::functions::Never;
use smalti_core::groups::{Consistency, NoOp};
use smalti_core::leases::Leases;
use smalti_core::logs::Log;
use smalti_core::{Group, GroupKey, Network};
use smalti_sim::Simulation;

/// With the plain budget, each of this many replies would be polled about 16 times.
const OPERATIONS: u64 = 4_000;

/// Runs `operation` concurrently for each number, and checks the average number of polls.
async fn assert_linear<T, E: std::fmt::Debug>(
    name: &str,
    polls_max: u64,
    operation: impl AsyncFn(u64) -> Result<T, E>,
) -> Vec<T> {
    let polls = Cell::new(0);
    let counted = (0..OPERATIONS).map(async |number| {
        let mut running = pin!(operation(number));
        let result = poll_fn(|cx| {
            polls.set(polls.get() + 1);
            running.as_mut().poll(cx)
        });
        result.await.expect(name)
    });
    let outputs = join_all(counted).await;
    let average = polls.get() / OPERATIONS;
    assert!(average <= polls_max, "{name} took {average} polls each");
    outputs
}

async fn join(network: &Network) -> Result<Group<NoOp>, smalti_core::Error> {
    let group = network.groups().with_key(GroupKey::from_bytes([1; 32]));
    let group = group.join().await?;
    group.when().online().await?;
    Ok(group)
}

#[test]
fn concurrent_operations_take_linear_time() {
    let simulation = Simulation::new(1).with_production_settings();
    let simulation = simulation.host("node", async |network| {
        let group = join(&network).await?;
        assert_linear("execute", 4, async |_| group.execute(()).await).await;
        let pending = assert_linear("feed", 4, async |_| group.feed(()).await).await;
        drop(pending);
        let many = async |_| group.execute_many([()]).await.remove(0);
        assert_linear("execute_many", 4, many).await;
        for consistency in [Consistency::Weak, Consistency::Strong] {
            assert_linear("query", 4, async |_| group.query((), consistency).await).await;
        }

        let map = Map::<u64, u64>::builder(&network, "map");
        let map = map.online_writer().await?;
        assert_linear("insert", 4, async |key| map.insert(key, key).await).await;
        assert_linear("strong", 4, async |_| map.strong().await).await;

        let log = Log::<u64>::builder(&network, "log").online_writer().await?;
        assert_linear("append", 4, async |number| log.append(number).await).await;
        assert_linear("read", 8, async |offset| log.read(offset).await).await;

        let locks = Leases::<u64>::builder(&network, "locks")
            .online_writer()
            .await?;
        assert_linear("lock", 4, async |key| locks.lock(key).await).await;

        let handler = network.functions().handler::<u64, u64, Never>("echo");
        let _handler = handler.serve(async |number, _| Ok(number))?;
        let caller = network.functions().caller::<u64, u64, Never>("echo");
        let caller = caller.build();
        caller.available().await?;
        assert_linear("call", 8, async |number| caller.call(number).await).await;
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn loop_of_ready_operations_lets_other_tasks_run() {
    let simulation = Simulation::new(1).with_production_settings();
    let simulation = simulation.host("node", async |network| {
        let group = join(&network).await?;
        let mut pending = Vec::new();
        let feeding = async {
            for _ in 0..OPERATIONS {
                pending.push(group.feed(()).await.unwrap());
            }
        };
        assert!(count_yields(feeding).await >= OPERATIONS / 256);

        // All replies are ready after this command.
        group.execute(()).await?;
        let awaiting = async {
            for reply in pending {
                reply.await.unwrap();
            }
        };
        assert!(count_yields(awaiting).await >= OPERATIONS / 256);
        Ok(())
    });
    simulation.run().unwrap();
}

async fn count_yields(future: impl Future<Output = ()>) -> u64 {
    let mut future = pin!(future);
    let mut polls = 0;
    poll_fn(|cx| {
        polls += 1;
        future.as_mut().poll(cx)
    })
    .await;
    polls - 1
}
