//! Versions of a state machine that emit the parts of an event in different orders.

use std::collections::VecDeque;

use smalti_base::{Mutant, assert_noticed};
use smalti_core::groups::{ApplyContext, ConsensusConfig, Group, Serialized, StateMachine};
use smalti_core::{Network, UniqueId};
use smalti_sim::sleep;

use super::cluster::{LogCluster, MEMBERS, run, run_with};
use super::event_digests::differs_at;
use super::sequencer::KEY;
use super::{SECOND, compacting, is_compacted, soon, until};

#[derive(Clone, Copy)]
enum Bank {
    Original,
    Swapped,
    /// Emits an unordered sequence, which Smalti 0.1 did for every type.
    Unmarked,
}

impl StateMachine for Bank {
    /// The number of accounts in the event.
    type Command = u32;
    type Output = ();
    type Query = ();
    type QueryResult = ();
    type Snapshot = Serialized<()>;

    fn signature(&self) -> UniqueId {
        UniqueId::from("bank")
    }

    fn apply(&mut self, accounts: u32, context: ApplyContext) {
        let emitted = match self {
            Self::Original => context.emit(&Vec::from_iter(0..accounts)),
            Self::Swapped => context.emit(&Vec::from_iter((0..accounts).rev())),
            Self::Unmarked => context.emit(&VecDeque::from_iter((0..accounts).rev())),
        };
        assert!(emitted.is_ok());
    }

    fn query(&self, (): ()) {}

    fn snapshot(&self) -> Serialized<()> {
        Serialized(())
    }

    fn restore(&mut self, _: Serialized<()>) {}
}

async fn join(node: &Network, bank: Bank) -> Group<Bank> {
    let group = node.groups().with_key(KEY).with_state_machine(bank).join();
    group.await.expect("the settings are valid")
}

async fn start(cluster: &LogCluster, bank: Bank) -> [Group<Bank>; 3] {
    let join = async |node: Network| {
        let group = join(&node, bank).await;
        until(|| group.status().is_online && group.status().voters.len() == 3).await;
        group
    };
    cluster.on_each(MEMBERS, join).await
}

async fn restart(cluster: &LogCluster, host: &str, bank: Bank) -> Group<Bank> {
    sleep(10 * SECOND).await;
    cluster.reboot(&[host]).await;
    let group = join(&cluster.node(host), bank).await;
    sleep(10 * SECOND).await;
    group
}

fn assert_reordered_replay_stops() {
    run(1, async |cluster| {
        let group = join(&cluster.node("a"), Bank::Original).await;
        for accounts in [1, 2] {
            group.execute(accounts).await?;
        }
        let upgraded = restart(cluster, "a", Bank::Swapped).await;
        assert_eq!(differs_at(&upgraded), Some(1), "the replay is accepted");
        // These are the two remedies that the error names.
        for bank in [Bank::Unmarked, Bank::Original] {
            assert!(restart(cluster, "a", bank).await.status().is_online);
        }
        Ok(())
    });
}

#[test]
fn a_member_stops_if_its_replay_reorders_an_event() {
    assert_reordered_replay_stops();
}

/// The replay emits no sequence with an order, so only the other members can detect the change.
fn assert_reordering_member_stops(config: ConsensusConfig, accounts: u32) {
    run_with(3, config, async move |cluster| {
        let [a, b, _] = start(cluster, Bank::Original).await;
        for _ in 0..24 {
            a.execute(1).await?;
        }
        let c = restart(cluster, "c", Bank::Swapped).await;
        assert!(c.status().is_online);
        a.execute(accounts).await?;
        sleep(10 * SECOND).await;
        assert!(differs_at(&c).is_some(), "the member continues");
        assert_eq!([&a, &b].map(differs_at), [None; 2]);
        assert_eq!([&a, &b].map(|it| it.status().diverged_at), [None; 2]);
        Ok(())
    });
}

#[test]
fn a_member_stops_if_it_reorders_one_new_event() {
    assert_reordering_member_stops(ConsensusConfig::default(), 2);
    assert_reordering_member_stops(ConsensusConfig::default(), 70_000);
    assert_reordering_member_stops(compacting(ConsensusConfig::default()), 20);
}

#[test]
fn a_new_member_of_an_idle_group_stops_if_it_reorders_an_earlier_event() {
    run(4, async |cluster| {
        let [a, _b, _c] = start(cluster, Bank::Original).await;
        for accounts in [1, 2, 1, 1] {
            a.execute(accounts).await?;
        }
        sleep(30 * SECOND).await;
        let late = join(&cluster.node("d"), Bank::Swapped).await;
        soon(until(|| differs_at(&late).is_some())).await;
        Ok(())
    });
}

#[test]
fn the_order_of_the_events_of_the_previous_version_is_never_compared() {
    run(3, async |cluster| {
        let [a, _b, _c] = start(cluster, Bank::Unmarked).await;
        a.execute(3).await?;
        let a = restart(cluster, "a", Bank::Original).await;
        let b = restart(cluster, "b", Bank::Original).await;
        let c = restart(cluster, "c", Bank::Swapped).await;
        for status in [&a, &b, &c].map(|group| group.status()) {
            assert!(
                status.is_online && status.diverged_at.is_none(),
                "{status:?}"
            );
        }
        // The first event after the upgrade is compared.
        a.execute(3).await?;
        soon(until(|| differs_at(&c) == Some(1))).await;
        Ok(())
    });
}

#[test]
fn members_that_start_from_different_snapshots_agree_on_the_order() {
    run_with(4, compacting(ConsensusConfig::default()), async |cluster| {
        let [a, b, _] = start(cluster, Bank::Original).await;
        let transfer = async |count| {
            for accounts in 0..count {
                assert!(a.execute(accounts).await.is_ok());
                sleep(SECOND / 4).await;
            }
        };
        transfer(27).await;
        assert!(is_compacted(&a.status()));
        let c = restart(cluster, "c", Bank::Original).await;
        transfer(5).await;
        let d = join(&cluster.node("d"), Bank::Original).await;
        transfer(30).await;
        for status in [a, b, c, d].map(|group| group.status()) {
            assert!(
                status.is_online && status.diverged_at.is_none(),
                "{status:?}"
            );
        }
        Ok(())
    });
}

#[test]
fn an_ignored_order_is_detected() {
    let between_members = || assert_reordering_member_stops(ConsensusConfig::default(), 2);
    let tests: [(fn(), _); 2] = [
        (assert_reordered_replay_stops, "the replay is accepted"),
        (between_members, "the member continues"),
    ];
    for (test, expected) in tests {
        let call: fn(fn()) = |test| test();
        assert_noticed(&[(Mutant::EventOrderIgnored, call, expected)], |mutant| {
            Mutant::enable_on_thread(Some(mutant));
            test
        });
    }
}
