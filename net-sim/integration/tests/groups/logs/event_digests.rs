//! Versions of a state machine that emit different events for the same commands.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use smalti_core::groups::{
    ApplyContext, ConsensusConfig, Group, Serialized, StateMachine, Stopped, Storage,
};
use smalti_core::streams::Start;
use smalti_core::{Network, UniqueId};
use smalti_sim::sleep;

use super::cluster::{LogCluster, MEMBERS, OUTSIDER, run, run_with};
use super::sequencer::KEY;
use super::{SECOND, compacting, in_time, is_compacted, soon, until};

#[derive(Clone, Copy, PartialEq)]
enum Till {
    Original,
    /// Adds a field that is `None`, and lists the unordered items in another order.
    Equivalent,
    /// Adds a note to the payments from this order on.
    Changed(u64),
    /// Adds this note to every payment.
    Noted(&'static str),
    /// Emits no events.
    Mute,
}

#[derive(Debug, Serialize, Deserialize)]
struct Paid {
    items: VecDeque<u64>,
}

#[derive(Serialize, Deserialize)]
struct PaidWithNote {
    note: Option<String>,
    items: VecDeque<u64>,
}

impl StateMachine for Till {
    type Command = u64;
    type Output = ();
    type Query = ();
    type QueryResult = ();
    type Snapshot = Serialized<()>;

    fn signature(&self) -> UniqueId {
        UniqueId::from("till")
    }

    fn apply(&mut self, order: u64, context: ApplyContext) {
        let with_note = |note| PaidWithNote {
            note,
            items: [7, order].into(),
        };
        let emitted = match *self {
            Self::Mute => return,
            Self::Noted(note) => context.emit(&with_note(Some(note.into()))),
            Self::Equivalent => context.emit(&with_note(None)),
            Self::Changed(first) if order >= first => context.emit(&with_note(Some("new".into()))),
            Self::Original | Self::Changed(_) => context.emit(&Paid {
                items: [order, 7].into(),
            }),
        };
        assert!(emitted.is_ok());
    }

    fn query(&self, (): ()) {}

    fn snapshot(&self) -> Serialized<()> {
        Serialized(())
    }

    fn restore(&mut self, _: Serialized<()>) {}
}

async fn join(node: &Network, till: Till) -> Group<Till> {
    let group = node.groups().with_key(KEY).with_storage(Storage::InMemory);
    let group = group.with_state_machine(till).join();
    group.await.expect("the settings are valid")
}

/// Starts a group of three voters with these versions.
async fn start(cluster: &LogCluster, tills: [Till; 3]) -> [Group<Till>; 3] {
    let join = async |node: Network| {
        let group = join(&node, tills[cluster.index_of(Some(node.local().id()))]).await;
        until(|| group.status().is_online && group.status().voters.len() == 3).await;
        group
    };
    cluster.on_each(MEMBERS, join).await
}

/// Executes four commands per second.
async fn pay(group: &Group<Till>, orders: std::ops::Range<u64>) {
    for order in orders {
        assert!(group.execute(order).await.is_ok());
        sleep(SECOND / 4).await;
    }
}

/// Returns the offset at which `group` has stopped, or `None` if it is running.
pub(super) fn differs_at(group: &Group<impl StateMachine>) -> Option<u64> {
    match group.status().stopped? {
        Stopped::EventsDiffer { offset } => Some(offset),
        other => panic!("{other}"),
    }
}

pub(super) fn assert_upgraded_minority_stops(config: ConsensusConfig) {
    run_with(3, config, async |cluster| {
        let tills = [Till::Original, Till::Equivalent, Till::Changed(20)];
        let [a, b, c] = start(cluster, tills).await;
        pay(&a, 0..20).await;
        assert_eq!(differs_at(&c), None);
        pay(&a, 20..28).await;
        assert!(
            matches!(differs_at(&c), Some(16..=20)),
            "the member with other events stops: {:?}",
            differs_at(&c)
        );
        assert_eq!([&a, &b].map(differs_at), [None; 2]);
        Ok(())
    });
}

#[test]
fn a_member_stops_within_seconds_if_its_events_differ_from_the_majority() {
    for is_blocking in [false, true] {
        assert_upgraded_minority_stops(ConsensusConfig::default().with_blocking_apply(is_blocking));
    }
}

#[test]
fn a_difference_is_found_if_only_one_version_emits_events() {
    for [majority, minority] in [[Till::Mute, Till::Original], [Till::Original, Till::Mute]] {
        run(3, async move |cluster| {
            let [a, b, c] = start(cluster, [majority, majority, minority]).await;
            pay(&a, 0..8).await;
            assert_eq!([&a, &b, &c].map(differs_at), [None, None, Some(0)]);
            Ok(())
        });
    }
}

pub(super) fn assert_difference_is_found_while_idle(config: ConsensusConfig) {
    run_with(4, config, async |cluster| {
        let [a, b, c] = start(cluster, [Till::Original; 3]).await;
        pay(&a, 0..8).await;
        sleep(30 * SECOND).await;
        // Each attempt must fail, although the voters already know the node the second time.
        for _ in 0..2 {
            let upgraded = join(&cluster.node("d"), Till::Changed(0)).await;
            in_time(
                "the difference is found while idle",
                until(|| differs_at(&upgraded).is_some()),
            )
            .await;
            cluster.reboot(&["d"]).await;
        }
        assert_eq!([&a, &b, &c].map(differs_at), [None; 3]);
        Ok(())
    });
}

#[test]
fn an_upgraded_member_stops_even_if_the_group_is_idle() {
    assert_difference_is_found_while_idle(ConsensusConfig::default());
}

#[test]
fn an_upgraded_member_stops_if_only_the_last_command_differs() {
    run(4, async |cluster| {
        let [a, _b, _c] = start(cluster, [Till::Original; 3]).await;
        for order in 0..8 {
            a.execute(order).await?;
        }
        sleep(30 * SECOND).await;
        let upgraded = join(&cluster.node("d"), Till::Changed(7)).await;
        until(|| differs_at(&upgraded).is_some()).await;
        Ok(())
    });
}

#[test]
fn an_upgrade_after_a_power_loss_is_compared_with_the_delivered_events() {
    run(1, async |cluster| {
        let join = async |till| {
            let builder = cluster.node("a").groups().with_key(KEY);
            let builder = builder.with_storage(Storage::Durable);
            builder.with_state_machine(till).join().await
        };
        // Unsynced data may survive a power loss, so one round could pass by chance.
        for order in 0..6 {
            let original = join(Till::Original).await?;
            original.execute(order).await?;
            sleep(2 * SECOND).await;
            cluster.reboot(&["a"]).await;
            let upgraded = join(Till::Changed(order)).await?;
            until(|| differs_at(&upgraded).is_some()).await;
            cluster.reboot(&["a"]).await;
        }
        Ok(())
    });
}

pub(super) fn assert_equivalent_events_are_accepted(config: ConsensusConfig) {
    run_with(4, compacting(config), async |cluster| {
        let groups = start(cluster, [Till::Original; 3]).await;
        pay(&groups[0], 0..24).await;
        assert!(groups.iter().all(|group| is_compacted(&group.status())));
        let late = join(&cluster.node("d"), Till::Equivalent).await;
        soon(late.when().online()).await?;
        pay(&groups[0], 24..40).await;
        assert_eq!(differs_at(&late), None);
        Ok(())
    });
}

#[test]
fn a_member_that_starts_from_a_snapshot_has_the_digest_of_the_others() {
    assert_equivalent_events_are_accepted(ConsensusConfig::default());
}

#[test]
fn a_consumer_stops_if_its_new_source_has_other_events() {
    run(3, async |cluster| {
        // No two members agree, so none of them stops.
        let groups = start(cluster, ["x", "y", "z"].map(Till::Noted)).await;
        pay(&groups[0], 0..3).await;
        let outputs = cluster
            .node(OUTSIDER)
            .groups()
            .with_key(KEY)
            .outputs::<Paid>();
        let mut payments = outputs.start(Start::Offset(0)).build()?;
        for _ in 0..3 {
            assert!(soon(payments.recv()).await.is_some());
        }
        let source = cluster.index_of(payments.producers().pop());
        cluster.control().crash(MEMBERS[source]);
        sleep(SECOND).await;
        pay(&groups[(source + 1) % 3], 3..4).await;
        assert!(soon(payments.recv()).await.is_none());
        assert_eq!(
            payments.stopped(),
            Some(Stopped::SourcesDiffer { offset: 3 })
        );
        Ok(())
    });
}
