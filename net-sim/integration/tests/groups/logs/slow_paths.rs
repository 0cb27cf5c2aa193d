//! Operations whose limits must hold although a path is slow.

use smalti_core::collections::{Cell, Map};
use smalti_core::select;
use smalti_sim::disk::DiskFaults;
use smalti_sim::faults::LinkFaults;
use smalti_sim::sleep;

use super::cluster::run;
use super::{SECOND, durable, in_memory, until};

#[test]
fn a_slow_download_does_not_keep_other_groups_from_compacting() {
    run(2, async |cluster| {
        let [a, b] = ["a", "b"].map(|host| cluster.node(host));
        let open = |node, name| Map::<u64, String>::builder(node, name).with_config(durable());
        let resize = |host, mebibytes: u64| {
            let faults = DiskFaults::default().with_capacity_bytes(mebibytes << 20);
            cluster.control().disk(host).set_faults(faults);
        };
        // The small volume makes the source compact its log.
        resize("a", 32);
        resize("b", 15);
        let source = open(&a, "large").online_writer().await?;
        for number in 0..90 {
            source.insert(number % 30, "x".repeat(100_000)).await?;
        }
        let busy = open(&b, "busy").online_writer().await?;
        let slow = LinkFaults::constant(SECOND / 100).with_bandwidth(20_000);
        cluster.control().path("a", "b", slow);
        let copy = open(&b, "large").reader().await?;
        sleep(10 * SECOND).await;

        for number in 0..300 {
            busy.insert(number % 10, "y".repeat(100_000)).await?;
            sleep(SECOND / 5).await;
        }
        assert!(copy.is_empty(), "the download should still be running");
        sleep(150 * SECOND).await;
        assert_eq!(copy.len(), 30);
        assert_eq!(cluster.control().disk("b").failures(), 0);
        Ok(())
    });
}

#[test]
fn the_wait_for_a_group_counts_towards_the_command_timeout() {
    run(2, async |cluster| {
        let _leader = Cell::<u64>::builder(&cluster.node("a"), "cell")
            .with_config(in_memory())
            .online_writer()
            .await?;
        let timeout = 5 * SECOND;
        let config = in_memory().with_command_timeout(timeout);
        let node = cluster.node("b");
        let builder = Cell::<u64>::builder(&node, "cell").with_config(config);
        let slow = LinkFaults::constant(SECOND / 5);
        cluster.control().path("a", "b", slow);
        cluster.control().path("b", "a", slow);
        let cell = builder.writer().await?;
        let start = cluster.now();
        let isolate = async {
            until(|| cell.status().is_online || cell.status().flags.awaits_vote).await;
            assert!(cluster.now() - start > SECOND);
            // The write is in transit.
            cluster.control().pause("a");
            std::future::pending().await
        };
        let result = select! {
            result = cell.compare_exchange(None, Some(1)) => result,
            never = isolate => never,
        };
        assert!(result.is_err());
        assert!(cluster.now() - start < 2 * timeout + SECOND / 10);
        cluster.control().resume("a");
        Ok(())
    });
}
