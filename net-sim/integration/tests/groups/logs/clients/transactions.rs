//! Transactions, `get_many` and `range_rev` on members and on clients.

#![expect(clippy::disallowed_types, reason = "applications use hash collections")]

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::pin::pin;

use futures_util::FutureExt;
use futures_util::future::{join, join_all, join3, try_join_all};
use serde::{Deserialize, Serialize};
use smalti_core::collections::{Map, MapClient, MapWriter, Prefix, WriteError, Writer};
use smalti_core::groups::{CommandError, QueryError};
use smalti_core::internal::{WireVersion, with_wire_version};
use smalti_core::{Error, ErrorKind, Network};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{AppResult, Simulation, sleep};

use super::super::cluster::{LogCluster, MEMBERS, OUTSIDER, run};
use super::super::{SECOND, durable, soon, until};
use super::{MAP, Prices, open_prices, prices_client};

const ACCOUNTS: [&str; 4] = ["a", "b", "c", "d"];

async fn transfer<A>(accounts: &Writer<Prices, A>, from: &str, to: &str) -> Result<bool, Error> {
    let paid = accounts.transact(async |tx| {
        let balance = tx.get_many([from, to].map(str::to_owned)).await?[0].unwrap_or(0);
        let Some(left) = balance.checked_sub(1) else {
            return Ok(false);
        };
        tx.insert(from.to_owned(), left);
        tx.insert(to.to_owned(), tx.get(to).await?.unwrap_or(0) + 1);
        Ok(true)
    });
    Ok(paid.await?.result)
}

/// Inserts the guest unless there are already three, and returns whether it has.
async fn admit<A>(map: &Writer<Prices, A>, guest: u64) -> Result<bool, Error> {
    let admitted = map.transact(async |tx| {
        let has_room = tx.range(Prefix("guest/"), 3).await?.len() < 3;
        if has_room {
            tx.insert(format!("guest/{guest}"), guest);
        }
        Ok(has_room)
    });
    Ok(admitted.await?.result)
}

async fn open_on_one(
    cluster: &LogCluster,
) -> Result<(MapWriter<String, u64>, MapClient<String, u64>), Error> {
    let member = Prices::builder(&cluster.node("a"), MAP)
        .online_writer()
        .await?;
    Ok((member, prices_client(cluster).await))
}

#[test]
fn a_task_with_a_transaction_can_be_spawned() {
    fn spawnable(task: impl Future<Output = Result<bool, Error>> + Send + 'static) {
        assert_eq!(pin!(task).now_or_never().map(drop), None);
    }
    run(1, async |cluster| {
        let (member, client) = open_on_one(cluster).await?;
        spawnable(
            async move { Ok(transfer(&member, "a", "b").await? && admit(&member, 1).await?) },
        );
        spawnable(async move {
            let newest = client.range_rev(Prefix("guest/"), 1).await?;
            let keys = newest.result.into_iter().map(|(key, _)| key);
            Ok(client.get_many(keys).await?.is_empty() && transfer(&client, "a", "b").await?)
        });
        Ok(())
    });
}

/// Alternates transfers with sums, which read one account at a time.
async fn transfer_and_audit<A>(accounts: &Writer<Prices, A>, salt: usize) -> AppResult {
    for round in 0..12 {
        let [from, to] = [round + salt, round / 2].map(|it| ACCOUNTS[it % ACCOUNTS.len()]);
        assert!(transfer(accounts, from, to).await?);
        let audit = accounts.transact(async |tx| {
            let mut sum = 0;
            for account in ACCOUNTS {
                sum += tx.get(account).await?.unwrap_or(0);
            }
            assert_eq!(sum, 400, "each attempt sees one version");
            Ok(())
        });
        audit.await?;
    }
    Ok(())
}

#[test]
fn transfers_preserve_the_sum_in_every_attempt_across_a_failover() {
    run(3, async |cluster| {
        let members = open_prices(cluster).await;
        let client = prices_client(cluster).await;
        let opened = client
            .extend(ACCOUNTS.map(|it| (it.to_owned(), 100)))
            .await?;
        let leader = cluster.index_of(members[0].status().leader);
        let [first, second] = [1, 2].map(|offset| &members[(leader + offset) % 3]);
        let crash = async {
            until(|| {
                first
                    .version()
                    .is_some_and(|it| it.index.0 > opened.version.index.0 + 8)
            })
            .await;
            cluster.control().crash(MEMBERS[leader]);
        };
        let (of_members, of_client, ()) = join3(
            try_join_all([transfer_and_audit(first, 0), transfer_and_audit(second, 1)]),
            try_join_all([
                transfer_and_audit(&client, 2),
                transfer_and_audit(&client, 3),
            ]),
            crash,
        )
        .await;
        of_members.and(of_client)?;
        let balances = client.get_many(ACCOUNTS.map(str::to_owned)).await?.result;
        assert_eq!(balances.iter().flatten().sum::<u64>(), 400);
        assert!(first.status().commands > 24, "{:?}", first.status());
        Ok(())
    });
}

#[test]
fn the_read_of_a_member_waits_for_a_quorum_until_the_command_timeout() {
    run(3, async |cluster| {
        let [map, ..] = &open_prices(cluster).await;
        cluster.control().partition("a", ["b", "c"]);
        let began = cluster.now();
        let error = transfer(map, "a", "b").await.unwrap_err();
        assert_eq!(error.downcast_ref(), Some(&QueryError::TimedOut));
        assert!((30 * SECOND..33 * SECOND).contains(&(cluster.now() - began)));

        let repair = async {
            sleep(5 * SECOND).await;
            cluster.control().repair_all();
        };
        assert!(!join(transfer(map, "a", "b"), repair).await.0?);
        Ok(())
    });
}

#[test]
fn a_transfer_takes_one_read_and_one_commit() {
    run(1, async |cluster| {
        let (member, client) = open_on_one(cluster).await?;
        client.insert("a".into(), 1).await?;
        let round_trip = SECOND / 5;
        let path = || LinkFaults::constant(round_trip / 2);
        cluster.control().path(OUTSIDER, "a", path());
        cluster.control().path("a", OUTSIDER, path());
        let (began, commands) = (cluster.now(), member.status().commands);
        assert!(transfer(&client, "a", "b").await?);
        let took = cluster.now() - began;
        assert!(took < round_trip * 5 / 2, "{took:?}");

        // The account is empty now, so this transaction only reads.
        assert!(!transfer(&client, "a", "b").await?);
        assert_eq!(member.status().commands, commands + 1);
        assert_eq!(
            member.get_many(ACCOUNTS.map(str::to_owned)),
            [Some(0), Some(1), None, None]
        );
        assert_eq!(member.status().release, 3);
        Ok(())
    });
}

#[test]
fn a_bounded_range_never_overflows() {
    run(3, async |cluster| {
        let members = open_prices(cluster).await;
        let client = prices_client(cluster).await;
        let listed = client.transact(async |tx| tx.range(.., 9).await).await?;
        assert_eq!((listed.len(), members[0].status().release), (0, 3));

        let (of_members, of_client) = join(
            try_join_all((0..6).map(|guest| admit(&members[guest % 3], guest as u64))),
            try_join_all((6..9).map(|guest| admit(&client, guest))),
        )
        .await;
        let admitted = [of_members?, of_client?].concat();
        assert_eq!(admitted.iter().filter(|it| **it).count(), 3);
        assert_eq!(members[0].strong().await?.len(), 3);
        assert_eq!(members[0].status().release, 4);
        Ok(())
    });
}

#[test]
fn the_first_commit_with_a_range_waits_for_a_disconnected_voter_and_names_it() {
    run(3, async |cluster| {
        let members = open_prices(cluster).await;
        let leader = cluster.index_of(members[0].status().leader);
        let follower = &members[(leader + 1) % 3];
        let absent = MEMBERS[(leader + 2) % 3];
        let name = cluster.node(absent).local().id().short().to_string();
        cluster.node(absent).shutdown().await;
        sleep(SECOND).await;
        let client = prices_client(cluster).await;
        let (of_member, of_client) = join(admit(follower, 1), admit(&client, 2)).await;
        for error in [of_member.unwrap_err(), of_client.unwrap_err()] {
            assert_eq!(error.kind(), ErrorKind::Incompatible, "{error}");
            assert!(
                error.to_string().contains(&name) && !error.may_have_applied(),
                "{error}"
            );
        }
        assert_eq!((client.len().await?, follower.status().release), (0, 3));

        let restart = async {
            cluster.reboot(&[absent]).await;
            let node = cluster.node(absent);
            Prices::builder(&node, MAP)
                .with_config(durable())
                .online_writer()
                .await
        };
        let (admitted, returned) = join(admit(&client, 3), restart).await;
        assert!(admitted?);
        assert_eq!(returned?.strong().await?.get("guest/3"), Some(&3));
        Ok(())
    });
}

#[test]
fn a_gateway_of_the_previous_version_is_named() {
    let old = |node| with_wire_version(node, WireVersion::V17);
    let serve = |network: Network| async move {
        let _map = Prices::builder(&network, MAP).online_writer().await?;
        std::future::pending().await
    };
    let simulation = Simulation::new(1).service_with("member", old, serve);
    let name = simulation.peer_id("member").short().to_string();
    let simulation = simulation.host("client", move |network| {
        let name = name.clone();
        async move {
            let client = Prices::builder(&network, MAP).client().await?;
            client.insert("a".into(), 1).await?;
            for error in [
                client.get_many(["a".to_owned()]).await.unwrap_err().into(),
                client.range_rev(.., 1).await.unwrap_err().into(),
                transfer(&client, "a", "b").await.unwrap_err(),
            ] {
                let text = error.to_string();
                assert!(text.contains(&name) && text.contains("upgrade"), "{text}");
                assert!(error.kind() == ErrorKind::Incompatible && !error.may_have_applied());
            }
            assert_eq!(client.get("a").await?, Some(1));
            Ok(())
        }
    });
    simulation.run().unwrap();
}

async fn assert_failures_write_nothing<A>(map: &Writer<Prices, A>) {
    let refusal = Error::new(ErrorKind::Application, "out of stock");
    let refused = map.transact(async |tx| {
        tx.insert("a".into(), 1);
        Err::<(), _>(refusal.clone())
    });
    assert_eq!(refused.await.expect_err("the body fails"), refusal);

    let ignored = map.transact(async |tx| {
        tx.insert("a".into(), 1);
        assert!(tx.range(.., 0).await?.is_empty() && tx.range("b".."a", 9).await?.is_empty());
        assert!(tx.range_rev(.., 9).await.is_err());
        assert!(
            !tx.get("a")
                .await
                .expect_err("the attempt has ended")
                .is_retryable()
        );
        Ok(())
    });
    let error = ignored.await.expect_err("a read fails");
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    assert!(
        error
            .to_string()
            .contains("read the range before the write"),
        "{error}"
    );

    let greedy = map.transact(async |tx| {
        tx.insert("a".into(), 1);
        assert_eq!(
            tx.get_many((0..1_024).map(|it| it.to_string()))
                .await?
                .len(),
            1_024
        );
        tx.get("one more").await
    });
    let error = greedy.await.expect_err("a read fails");
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    assert!(error.to_string().contains("maximum of 1024"), "{error}");
}

#[test]
fn a_failed_body_or_read_writes_nothing() {
    run(1, async |cluster| {
        let (member, client) = open_on_one(cluster).await?;
        assert_failures_write_nothing(&member).await;
        assert_failures_write_nothing(&client).await;
        assert_eq!(member.status().commands, 0);
        Ok(())
    });
}

#[test]
fn a_conflict_repeats_the_body_even_if_it_ignores_the_error() {
    run(1, async |cluster| {
        let (member, client) = open_on_one(cluster).await?;
        let attempts = Cell::new(0);
        let copied = client.transact(async |tx| {
            let first = tx.get("a").await?;
            if attempts.replace(attempts.get() + 1) == 0 {
                member.extend([("a".into(), 7), ("b".into(), 7)]).await?;
            }
            let second = tx.get("b").await.unwrap_or_default();
            Ok([first, second])
        });
        let copied = copied.await?;
        assert_eq!((copied.result, attempts.get()), ([Some(7); 2], 2));
        assert_eq!(copied.version, member.version());
        Ok(())
    });
}

#[test]
fn concurrent_reads_share_queries_and_a_paused_read_blocks_no_other() {
    run(1, async |cluster| {
        let (member, client) = open_on_one(cluster).await?;
        let keys = Vec::from_iter((0..100_u64).map(|it| it.to_string()));
        member.extend(keys.iter().cloned().zip(0..)).await?;
        cluster
            .control()
            .path(OUTSIDER, "a", LinkFaults::constant(SECOND / 5));
        let began = cluster.now();
        let sum = client.transact(async |tx| {
            let mut paused = pin!(tx.get("99"));
            assert!(paused.as_mut().now_or_never().is_none());
            let values = join_all(keys.iter().map(|key| tx.get(key))).await;
            assert_eq!(paused.await?, Some(99));
            values
                .into_iter()
                .map(|it| Ok(it?.unwrap_or(0)))
                .sum::<Result<u64, Error>>()
        });
        assert_eq!(soon(sum).await?.result, 4_950);
        assert!(
            cluster.now() - began < SECOND,
            "{:?}",
            cluster.now() - began
        );
        Ok(())
    });
}

#[test]
fn a_transaction_that_outlives_its_body_neither_reads_nor_writes() {
    run(1, async |cluster| {
        let (member, _client) = open_on_one(cluster).await?;
        let committed = member.transact(async |tx| Ok(tx)).await?;
        assert_eq!(committed.version, None);
        let error = committed.get("a").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::FailedPrecondition);

        let escaped = RefCell::new(None);
        let cancelled = member.transact(async |tx| {
            escaped.replace(Some(tx));
            std::future::pending::<Result<(), Error>>().await
        });
        assert!(cancelled.now_or_never().is_none());
        let tx = escaped.take().expect("the body has started");
        tx.insert("a".into(), 1);
        assert!(tx.get("a").await.is_err());
        assert!(member.strong().await?.is_empty());
        Ok(())
    });
}

#[test]
#[should_panic(expected = "written after its body had returned")]
fn a_write_after_the_commit_is_not_lost_silently() {
    run(1, async |cluster| {
        let (member, _client) = open_on_one(cluster).await?;
        let committed = member.transact(async |tx| Ok(tx)).await?;
        committed.insert("a".into(), 1);
        Ok(())
    });
}

#[test]
fn an_expiry_is_a_conflict_and_a_ttl_starts_with_the_commit() {
    run(1, async |cluster| {
        let (member, _client) = open_on_one(cluster).await?;
        member.insert_with_ttl("a".into(), 7, SECOND).await?;
        member.insert_with_ttl("b".into(), 7, 10 * SECOND).await?;
        let seen = RefCell::new(Vec::new());
        let renewed = member.transact(async |tx| {
            let value = tx.get("a").await?;
            seen.borrow_mut().push(value);
            tx.insert_with_ttl("a".into(), 8, 10 * SECOND);
            tx.insert("b".into(), 8);
            sleep(3 * SECOND).await;
            Ok(())
        });
        renewed.await?;
        assert_eq!(seen.take(), [Some(7), None]);
        sleep(9 * SECOND).await;
        assert_eq!(member.get("a"), Some(8));
        sleep(3 * SECOND).await;
        assert_eq!(Vec::from_iter(member.keys()), ["b"]);
        Ok(())
    });
}

#[test]
fn a_transaction_that_always_loses_ends_without_effect() {
    run(1, async |cluster| {
        let (member, client) = open_on_one(cluster).await?;
        let began = cluster.now();
        let lost = client.transact(async |tx| {
            let count = tx.get("a").await?.unwrap_or(0);
            member.insert("a".into(), count + 1).await?;
            sleep(SECOND / 2).await;
            tx.insert("b".into(), count);
            Ok(())
        });
        let error = lost.await.unwrap_err();
        let Some(CommandError::<()>::Contended { attempts, .. }) = error.downcast_ref() else {
            panic!("{error}");
        };
        assert!(error.kind() == ErrorKind::TimedOut && error.is_retryable());
        assert_eq!(
            Vec::from_iter(member.iter()),
            [("a".to_owned(), u64::from(*attempts))]
        );
        assert!((30 * SECOND..32 * SECOND).contains(&(cluster.now() - began)));
        Ok(())
    });
}

#[test]
fn conditions_use_the_stored_bytes_and_protect_unknown_fields() {
    /// Each decoded copy has another order, and does not equal itself.
    type Readings = HashMap<u32, f64>;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct OldSensor {
        readings: Readings,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct NewSensor {
        readings: Readings,
        unit: Option<String>,
    }

    run(1, async |cluster| {
        let (node, outsider) = (cluster.node("a"), cluster.node(OUTSIDER));
        let new = Map::<u8, NewSensor>::builder(&node, MAP)
            .online_writer()
            .await?;
        let old = Map::<u8, OldSensor>::builder(&outsider, MAP)
            .client()
            .await?;
        let readings = Readings::from_iter((0..9).map(|it| (it, f64::NAN)));
        let unit = Some("K".to_owned());
        new.insert(0, NewSensor { readings, unit }).await?;
        let copy = async |from: u8, to: u8| {
            let copied = old.transact(async |tx| {
                for (_, sensor) in tx.range(from..=from, 1).await? {
                    tx.insert(to, sensor);
                }
                Ok(())
            });
            copied.await
        };
        copy(0, 1).await?;
        copy(1, 1).await?;
        let error = copy(0, 0).await.unwrap_err();
        let cause = error.downcast_ref::<WriteError<Map<u8, OldSensor>>>();
        assert!(
            matches!(cause, Some(WriteError::UnknownFields(_))),
            "{error}"
        );
        let units = new
            .strong()
            .await?
            .values()
            .map(|it| it.unit.is_some())
            .collect::<Vec<_>>();
        assert_eq!(units, [true, false]);
        Ok(())
    });
}

#[test]
fn long_results_are_complete_and_a_commit_has_the_limit_of_a_command() {
    run(1, async |cluster| {
        let (node, outsider) = (cluster.node("a"), cluster.node(OUTSIDER));
        let member = Map::<i8, String>::builder(&node, MAP)
            .online_writer()
            .await?;
        let client = Map::<i8, String>::builder(&outsider, MAP).client().await?;
        let text = |key: i8| format!("{key:+}").repeat(50_000);
        member.extend((-3..3).map(|key| (key, text(key)))).await?;

        let values = client.get_many([2, 9, -3, 2]).await?;
        assert!(values.result == [Some(text(2)), None, Some(text(-3)), Some(text(2))]);
        assert_eq!(values.version, member.version());
        let newest = client.range_rev(..2, 4).await?.result;
        assert!(newest == [1, 0, -1, -2].map(|key| (key, text(key))));
        assert!(member.range_rev(..2).take(4).eq(newest));
        assert!(client.range_rev(.., 0).await?.is_empty());
        assert!(client.get_many([]).await?.is_empty());
        let error = client.get_many([0; 1_025]).await.unwrap_err();
        assert!(
            matches!(&error, QueryError::Invalid(it) if it.contains("1024")),
            "{error}"
        );

        let oversized = member.transact(async |tx| {
            tx.range(.., usize::MAX).await?;
            tx.insert(9, "x".repeat((8 << 20) - 500_000));
            Ok(())
        });
        let error = oversized.await.unwrap_err();
        assert!(
            error.kind() == ErrorKind::InvalidInput && !error.may_have_applied(),
            "{error}"
        );
        assert_eq!(member.len(), 6);
        Ok(())
    });
}
