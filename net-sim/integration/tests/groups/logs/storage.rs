//! Messages that are no longer in the Raft log.

use std::cell::Cell;
use std::ops::Range;

use smalti_core::groups::{
    ApplyContext, CommandError, ConsensusConfig, QueryError, Serialized, StateMachine, Storage,
    Version,
};
use smalti_core::internal::OperationRefused;
use smalti_core::logs::{Log, LogError};
use smalti_core::streams::Start;
use smalti_sim::faults::LinkFaults;
use smalti_sim::{sleep, timeout};

use super::cluster::{FileDamage, MEMBERS, OUTSIDER, run, run_with};
use super::sequencer::KEY;
use super::{
    SECOND, append, compacting, durable, in_memory, in_time, is_compacted, missed, receive, until,
};

/// Checks that this member has exactly the messages at `offsets`, without help from other members.
async fn assert_stores(log: &Log<u64>, offsets: Range<u64>) {
    assert_eq!(log.offsets().await, Ok(offsets.clone()));
    for offset in offsets {
        assert_eq!(log.read(offset).await, Ok(offset));
    }
}

#[test]
fn a_new_member_copies_the_messages_and_serves_them_after_all_others_have_left() {
    let config = compacting(ConsensusConfig::default());
    for storage in [in_memory(), durable()] {
        run_with(4, config.clone(), async move |cluster| {
            let founders = cluster.open(MEMBERS, &storage).await;
            append(&founders[0], 0..40).await;
            until(|| founders.iter().all(|it| is_compacted(&it.status()))).await;
            let [successor] = cluster.open(["d"], &storage).await;
            assert_stores(&successor, 0..40).await;

            for founder in &founders {
                founder.leave().await?;
            }
            append(&successor, 40..45).await;
            let mut consumer = cluster
                .consumer(in_memory())
                .start(Start::Offset(0))
                .build()?;
            receive(&mut consumer, 0..45).await;
            Ok(())
        });
    }
}

#[test]
fn a_member_copies_a_large_message_over_a_slow_link_while_its_requests_time_out() {
    run_with(3, compacting(ConsensusConfig::default()), async |cluster| {
        let open = async |node| {
            Log::<String>::builder(&node, "large")
                .with_config(in_memory())
                .online_writer()
                .await
                .unwrap()
        };
        let [a, b, c] = cluster.on_each(MEMBERS, open).await;
        let control = cluster.control();
        control.partition("c", ["a", "b", OUTSIDER]);
        // The connections must close, or they would deliver the queued entries later.
        sleep(40 * SECOND).await;
        a.append("x".repeat(4 << 20)).await?;
        for _ in 0..40 {
            a.append(String::new()).await?;
        }
        until(|| [&a, &b].iter().all(|it| is_compacted(&it.status()))).await;
        // The large message takes 84 s.
        control.links(LinkFaults::constant(SECOND / 100).with_bandwidth(50_000));
        let sent = || control.bytes_sent("a") + control.bytes_sent("b");
        let before = sent();
        control.repair_all();
        until(|| sent() > before + 500_000).await;

        let started = cluster.now();
        let (offsets, late) =
            futures_util::future::join(c.offsets(), c.append("late".to_owned())).await;
        assert_eq!(offsets, Err(QueryError::Lagging.into()));
        // The member has forwarded the command, but cannot apply it yet.
        assert_eq!(late, Err(CommandError::<()>::Unknown.into()));
        assert!(cluster.now() - started < 65 * SECOND);

        sleep(40 * SECOND).await;
        until(|| c.status().is_online).await;
        assert_eq!(c.append("next".to_owned()).await, Ok(42));
        assert_eq!(c.read(41).await?, "late");
        assert_eq!(c.read(0).await?.len(), 4 << 20);
        Ok(())
    });
}

fn cut_power_after_snapshots<const N: usize>(hosts: [&'static str; N]) {
    run_with(
        N,
        compacting(ConsensusConfig::default()),
        async move |cluster| {
            let mut logs = cluster.open(hosts, &durable()).await;
            let mut end = 0;
            // Unsynced data may survive a power loss, so one round could pass by chance.
            for _ in 0..6 {
                append(&logs[0], end..end + 10).await;
                end += 10;
                // A member compacts its Raft log as soon as a snapshot is durable.
                let first = logs[0].status().first_retained;
                while logs[0].status().first_retained == first {
                    append(&logs[0], end..end + 1).await;
                    end += 1;
                }
                cluster.reboot(&hosts).await;
                logs = cluster.open(hosts, &durable()).await;
                for log in &logs {
                    assert_stores(log, 0..end).await;
                }
            }
            Ok(())
        },
    );
}

#[test]
fn messages_survive_a_power_loss_of_all_members_right_after_a_snapshot() {
    // A single member cannot hide a loss by reading the message from another member.
    cut_power_after_snapshots(["a"]);
    cut_power_after_snapshots(MEMBERS);
}

/// Damages the files of a member, and checks that a consumer on that node misses no message.
fn assert_other_member_serves(damage: FileDamage) {
    let config = compacting(ConsensusConfig::default());
    run_with(3, config, async move |cluster| {
        let [mut log, _b, _c] = cluster.open(MEMBERS, &durable()).await;
        // Each restart begins a new file.
        for first in [0, 30] {
            append(&log, first..first + 30).await;
            cluster.reboot(&["a"]).await;
            [log] = cluster.open(["a"], &durable()).await;
        }
        append(&log, 60..90).await;
        cluster.reboot_with_damage("a", damage).await;
        [log] = cluster.open(["a"], &durable()).await;

        let mut consumer = log.consumer().start(Start::Offset(0)).build()?;
        receive(&mut consumer, 0..90).await;
        assert_eq!(missed(&consumer), 0);
        let mut worker = log.consumer_group("workers").join().await?;
        for offset in 0..90 {
            assert_eq!(log.read(offset).await, Ok(offset));
            let delivery = worker.recv().await?;
            assert_eq!((delivery.message, delivery.attempt), (offset, 1));
            delivery.ack().await?;
        }

        // The member has repaired its copy.
        sleep(SECOND).await;
        cluster.control().partition("a", ["b", "c"]);
        for offset in 0..90 {
            assert_eq!(log.read(offset).await, Ok(offset));
        }
        Ok(())
    });
}

#[test]
fn another_member_serves_the_messages_of_a_damaged_file() {
    assert_other_member_serves(|disk, files| {
        let file = disk.open(&files[0])?;
        file.write_at(file.len()? / 2, &[0xff; 8])?;
        file.sync()
    });
}

#[test]
fn another_member_serves_the_messages_of_a_deleted_file() {
    assert_other_member_serves(|disk, files| disk.remove(&files[1]));
}

#[test]
fn the_loss_of_the_oldest_file_is_not_mistaken_for_retention() {
    assert_other_member_serves(|disk, files| disk.remove(&files[0]));
}

#[test]
fn messages_without_an_intact_copy_are_skipped_only_after_an_operator_declares_them_lost() {
    run_with(2, compacting(ConsensusConfig::default()), async |cluster| {
        let [log] = cluster.open(["a"], &durable()).await;
        append(&log, 0..40).await;
        // The restart completes the file, so the next one does not notice the damage.
        cluster.reboot(&["a"]).await;
        let [_] = cluster.open(["a"], &durable()).await;
        let damage: FileDamage = |disk, files| {
            let file = disk.open(&files[0])?;
            file.write_at(file.len()? / 2, &[0xff; 2])?;
            file.sync()
        };
        cluster.reboot_with_damage("a", damage).await;
        let [log] = cluster.open(["a"], &durable()).await;

        let mut consumer = log.consumer().start(Start::Offset(0)).build()?;
        let mut offset = 0;
        while let Some(message) = timeout(60 * SECOND, consumer.recv()).await {
            assert_eq!(message, Some(offset));
            offset += 1;
        }
        let status = log.status();
        let [missing] = &status.missing_events[..] else {
            panic!("{status:?}");
        };
        assert!(!status.is_online && missing.start == offset && missing.end <= offset + 2);
        assert_eq!(log.read(offset).await, Err(LogError::Damaged { offset }));
        assert_eq!(log.read(missing.end).await, Ok(missing.end));
        let refusal = log.declare_events_lost(offset..missing.end + 1);
        assert_eq!(refusal, Err(OperationRefused::NotMissing.into()));

        log.declare_events_lost(missing.clone())?;
        receive(&mut consumer, missing.end..40).await;
        assert_eq!(missed(&consumer), missing.end - offset);
        let [successor] = cluster.open(["b"], &durable()).await;
        log.leave().await?;
        assert_eq!(successor.read(missing.end).await, Ok(missing.end));
        Ok(())
    });
}

#[test]
fn a_log_opens_although_no_member_has_some_of_its_messages() {
    run_with(1, compacting(ConsensusConfig::default()), async |cluster| {
        let [log] = cluster.open(["a"], &durable()).await;
        append(&log, 0..40).await;
        let damage: FileDamage = |disk, files| disk.remove(&files[0]);
        cluster.reboot_with_damage("a", damage).await;
        let [log] = cluster.open(["a"], &durable()).await;
        log.declare_events_lost(log.status().missing_events[0].clone())?;
        until(|| log.status().is_online).await;
        append(&log, 40..41).await;
        Ok(())
    });
}

#[test]
fn leaving_and_deleting_remove_the_files() {
    run(3, async |cluster| {
        let [a, b, c] = cluster.open(MEMBERS, &durable()).await;
        append(&a, 0..5).await;
        sleep(SECOND).await;
        assert_eq!(cluster.reboot_and_count_files("a").await, 1);
        let [a] = cluster.open(["a"], &durable()).await;

        c.leave().await?;
        sleep(SECOND).await;
        assert_eq!(cluster.reboot_and_count_files("c").await, 0);

        a.delete().await?;
        until(|| [&a, &b].iter().all(|it| it.status().stopped.is_some())).await;
        sleep(SECOND).await;
        for host in ["a", "b"] {
            assert_eq!(cluster.reboot_and_count_files(host).await, 0);
        }
        Ok(())
    });
}

pub(super) fn assert_read_errors_are_retried(config: ConsensusConfig) {
    run_with(2, compacting(config), async |cluster| {
        let [founder] = cluster.open(["a"], &durable()).await;
        let [successor] = cluster.open(["b"], &durable()).await;
        append(&founder, 0..40).await;
        assert_stores(&successor, 0..40).await;
        // After a restart, the messages are no longer cached in memory.
        cluster.reboot(&["a", "b"]).await;
        let [founder] = cluster.open(["a"], &durable()).await;
        let [_] = cluster.open(["b"], &durable()).await;
        sleep(SECOND).await;
        cluster.control().fail_read("a");
        let damage: FileDamage = |disk, files| disk.remove(&files[0]);
        cluster.reboot_with_damage("b", damage).await;
        let [successor] = cluster.open(["b"], &durable()).await;
        in_time(
            "the copy continues after a read error",
            until(|| successor.status().is_online),
        )
        .await;
        assert_eq!(cluster.control().disk_failures("a"), 1);
        founder.leave().await?;
        assert_stores(&successor, 0..40).await;
        Ok(())
    });
}

#[test]
fn a_repair_misses_no_message_after_a_transient_read_error() {
    assert_read_errors_are_retried(ConsensusConfig::default());
}

/// A state machine that emits 1 MiB for each command, and panics if too many events accumulate.
#[derive(Default)]
struct Amplifier {
    unpublished: Cell<u32>,
}

impl StateMachine for Amplifier {
    type Command = ();
    type Output = ();
    type Query = ();
    type QueryResult = ();
    type Snapshot = Serialized<()>;

    fn signature(&self) -> smalti_core::UniqueId {
        "amplifier".into()
    }
    fn apply(&mut self, (): (), context: ApplyContext) {
        assert!(context.emit(&"x".repeat(1 << 20)).is_ok());
        assert!(self.unpublished.replace(self.unpublished.get() + 1) < 20);
    }
    fn publish(&self, _: Option<Version>) {
        self.unpublished.set(0);
    }
    fn query(&self, (): ()) {}
    fn snapshot(&self) -> Serialized<()> {
        Serialized(())
    }
    fn restore(&mut self, _: Serialized<()>) {}
}

#[test]
fn a_restart_regenerates_large_events_in_bounded_steps() {
    run(1, async |cluster| {
        for commands in [50, 1] {
            cluster.reboot(&["a"]).await;
            let builder = cluster
                .node("a")
                .groups()
                .with_key(KEY)
                .with_storage(Storage::Durable);
            let group = builder
                .with_state_machine(Amplifier::default())
                .join()
                .await?;
            group.when().online().await?;
            for _ in 0..commands {
                group.execute(()).await?;
            }
        }
        Ok(())
    });
}
