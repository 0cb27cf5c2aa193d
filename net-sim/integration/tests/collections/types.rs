//! Tests nodes that use different types for the same collection.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti_base::id::StoreId;
use smalti_base::unique_id;
use smalti_core::ErrorKind;
use smalti_core::Network;
use smalti_core::collections::{CollectionConfig, Key, Map, Value, WriteError};
use smalti_core::groups::{CommandError, Stopped, Storage};
use smalti_sim::{AppResult, Simulation};
use tokio::time::sleep;

use crate::collections::keep_open;

const ID: StoreId = unique_id!("changed map of the tests");

mod before {
    use super::{Deserialize, Serialize};

    #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    pub(super) struct Article {
        pub(super) number: u32,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub(super) struct Price {
        pub(super) cents: u64,
    }
}

mod after {
    use super::{Deserialize, Serialize};

    #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    pub(super) struct Article {
        pub(super) number: String,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub(super) struct Price {
        pub(super) currency: Option<String>,
        pub(super) cents: u64,
    }
}

type Before = Map<before::Article, u32>;
type After = Map<after::Article, u32>;

const ARTICLE: before::Article = before::Article { number: 1 };

#[track_caller]
fn assert_key_conflict(error: Option<smalti_core::Error>) {
    let error = error.expect("the collection has opened");
    assert!(error.to_string().contains("different key type"), "{error}");
    assert!(error.to_string().contains("`Article`"), "{error}");
}

#[test]
fn node_with_different_key_type_is_rejected_and_others_continue() {
    let shared = Rc::new(Cell::new(0));
    let mut simulation = Simulation::new(131);
    for name in ["a", "b"] {
        simulation = simulation.service(name, |network| async move {
            let map = Before::builder(&network, ID).online_writer().await?;
            map.insert(ARTICLE, 310).await?;
            keep_open(map).await
        });
    }
    for (name, writes) in [("changed writer", true), ("changed reader", false)] {
        let shared = shared.clone();
        simulation = simulation.host(name, move |network| {
            let shared = shared.clone();
            async move {
                sleep(Duration::from_secs(10)).await;
                let error = if writes {
                    let early = After::writer(&network, ID).await?;
                    let article = after::Article {
                        number: "1".to_owned(),
                    };
                    let refused = early.insert(article, 1).await.unwrap_err();
                    assert!(
                        matches!(&refused, WriteError::IncompatibleKey(_)),
                        "{refused}"
                    );
                    assert_key_conflict(early.online().await.err());
                    drop(early);
                    After::builder(&network, ID).online_writer().await.err()
                } else {
                    After::builder(&network, ID).online_reader().await.err()
                };
                assert_key_conflict(error);
                shared.set(shared.get() + 1);
                Ok(())
            }
        });
    }
    let simulation = simulation.host("reader", move |network| {
        let shared = shared.clone();
        async move {
            let map = Before::builder(&network, ID).online_reader().await?;
            while shared.get() < 2 {
                sleep(Duration::from_millis(100)).await;
            }
            let strong = map.strong().await?;
            assert_eq!(strong.get(&ARTICLE), Some(&310));
            Ok(())
        }
    });
    simulation.run().unwrap();
}

#[test]
fn one_of_two_incompatible_builds_writing_together_is_stopped() {
    async fn write<K: Key>(network: Network, key: K, counts: Rc<[Cell<u32>; 2]>) -> AppResult {
        let [opened, stopped] = &*counts;
        let map = Map::<K, u32>::builder(&network, ID).online_writer().await?;
        opened.set(opened.get() + 1);
        while opened.get() < 2 {
            sleep(Duration::from_millis(1)).await;
        }
        let written = map.insert(key, 1).await;
        // Give the other host's write time to arrive.
        sleep(Duration::from_secs(10)).await;
        if map.status().stopped.is_some() {
            assert!(written.is_err());
            assert_key_conflict(map.online().await.err());
            stopped.set(stopped.get() + 1);
        }
        Ok(())
    }
    let counts: Rc<[Cell<u32>; 2]> = Rc::default();
    let [first, second] = [(); 2].map(|()| counts.clone());
    let article = after::Article {
        number: "1".to_owned(),
    };
    Simulation::new(132)
        .duration(Duration::from_secs(180))
        .host("a", move |network| write(network, ARTICLE, first.clone()))
        .host("b", move |network| {
            write(network, article.clone(), second.clone())
        })
        .run()
        .unwrap();
    assert_eq!(counts[1].get(), 1, "exactly one host stops");
}

#[test]
fn reader_with_different_key_type_stops_at_first_write() {
    let simulation = Simulation::new(133)
        .service("a", |network| async move {
            let map = Before::writer(&network, ID).await?;
            map.when().online().await?;
            sleep(Duration::from_secs(20)).await;
            let error = After::writer(&network, ID).await.err();
            assert!(
                error.is_some_and(|it| it.kind() == ErrorKind::AlreadyExists),
                "one id, one collection"
            );
            map.insert(ARTICLE, 310).await?;
            keep_open(map).await
        })
        .host("reader", |network| async move {
            let map = After::reader(&network, ID).await?;
            map.when().online().await?;
            map.when().offline().await?;
            assert!(matches!(map.status().stopped, Some(Stopped::Refused(_))));
            assert_key_conflict(map.online().await.err());
            assert!(
                map.is_empty(),
                "entries that cannot be decoded must not be visible"
            );
            Ok(())
        });
    simulation.run().unwrap();
}

/// A price type from one version of the application.
trait Price: Value {
    fn of(cents: u64) -> Self;
    fn cents(&self) -> u64;
}

impl Price for before::Price {
    fn of(cents: u64) -> Self {
        Self { cents }
    }

    fn cents(&self) -> u64 {
        self.cents
    }
}

impl Price for after::Price {
    fn of(cents: u64) -> Self {
        let currency = Some("EUR".to_owned());
        Self { currency, cents }
    }

    fn cents(&self) -> u64 {
        self.cents
    }
}

const HOSTS: [&str; 3] = ["a", "b", "c"];

/// The state that the script shares with the hosts.
#[derive(Default)]
struct TradingState {
    /// Whether each host runs the new version.
    are_new: [Cell<bool>; 3],
    /// The number of times that each host has raised the price since the last restart.
    raised: [Cell<u64>; 3],
    raised_in_all: Cell<u64>,
    is_over: Cell<bool>,
    /// The number of hosts that have stopped writing.
    ended: Cell<usize>,
    /// The final contents on each host.
    seen: RefCell<Vec<Vec<(String, u64)>>>,
}

/// Raises a shared price and updates a per-host entry until the script ends the test.
async fn trade<P: Price>(network: Network, host: usize, board: Rc<TradingState>) -> AppResult {
    // Otherwise, the old version could not raise a price that has a currency.
    let config = CollectionConfig::default().drop_unknown_fields();
    let config = config.with_storage(Storage::Durable);
    let prices = Map::<String, P>::builder(&network, ID)
        .with_config(config)
        .online_writer()
        .await?;
    let mut own = 0;
    while !board.is_over.get() {
        let present = prices.get("bread");
        let next = P::of(present.as_ref().map_or(0, P::cents) + 1);
        let raised = prices.compare_exchange("bread".to_owned(), present, Some(next));
        if raised.await?.is_ok() {
            own += 1;
            board.raised_in_all.set(board.raised_in_all.get() + 1);
            let before = prices.insert(HOSTS[host].to_owned(), P::of(own)).await?;
            // Values written by the other version are converted to the local type.
            assert!(
                before
                    .output
                    .is_none_or(|it| own == 1 || it.cents() == own - 1)
            );
            board.raised[host].set(own);
        }
        sleep(Duration::from_millis(50)).await;
    }
    board.ended.set(board.ended.get() + 1);
    while board.ended.get() < HOSTS.len() {
        sleep(Duration::from_millis(50)).await;
    }
    let all = prices.strong().await?;
    let all = all.iter().map(|(key, price)| (key.clone(), price.cents()));
    board.seen.borrow_mut().push(all.collect());
    keep_open(prices).await
}

#[test]
fn two_versions_share_map_during_rolling_upgrade() {
    let board = Rc::new(TradingState::default());
    let mut simulation = Simulation::new(134).duration(Duration::from_secs(180));
    for (host, name) in HOSTS.into_iter().enumerate() {
        let board = board.clone();
        simulation = simulation.service_with(
            name,
            |builder| builder.with_data_dir("data"),
            move |network| {
                let board = board.clone();
                async move {
                    board.raised[host].set(0);
                    if board.are_new[host].get() {
                        trade::<after::Price>(network, host, board).await
                    } else {
                        trade::<before::Price>(network, host, board).await
                    }
                }
            },
        );
    }
    let shared = board.clone();
    let simulation = simulation.script(move |control| {
        let board = shared.clone();
        async move {
            // All hosts must make progress, regardless of their version.
            let all_progress = || board.raised.iter().all(|raised| raised.get() > 10);
            control.wait_until(all_progress).await;
            for (host, name) in HOSTS.into_iter().enumerate() {
                control.crash(name);
                board.are_new[host].set(true);
                board.raised.iter().for_each(|raised| raised.set(0));
                control.restart(name);
                control.wait_until(all_progress).await;
            }
            board.is_over.set(true);
            control
                .wait_until(|| board.seen.borrow().len() == HOSTS.len())
                .await;
        }
    });
    simulation.run().unwrap();
    let seen = board.seen.borrow();
    assert!(seen.iter().all(|it| *it == seen[0]), "{seen:?}");
    let bread = seen[0].iter().find(|(name, _)| name == "bread");
    let raised = board.raised_in_all.get();
    let bread = bread.unwrap().1;
    // The last write of each crashed host may or may not have committed.
    assert!((raised..=raised + 3).contains(&bread), "{raised}, {bread}");
}

mod fewer {
    #[derive(Clone, Copy, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    pub(super) enum Mark {
        Cheap,
    }
}

mod more {
    #[derive(Clone, Copy, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    pub(super) enum Mark {
        Dear,
        Cheap,
    }
}

/// An upgraded node must not take the older nodes offline with a value that they cannot decode.
#[test]
fn new_variant_is_rejected_until_all_voters_can_decode_it() {
    let refused = Rc::new(Cell::new(0));
    let are_new: Rc<[Cell<bool>; 3]> = Rc::default();
    let mut simulation = Simulation::new(135);
    for (host, name) in HOSTS.into_iter().enumerate() {
        let refused = refused.clone();
        let are_new = are_new.clone();
        simulation = simulation.service(name, move |network| {
            let refused = refused.clone();
            let are_new = are_new.clone();
            async move {
                if !are_new[host].get() {
                    let marks = Map::<u32, fewer::Mark>::builder(&network, ID)
                        .online_writer()
                        .await?;
                    marks.insert(host as u32, fewer::Mark::Cheap).await?;
                    return keep_open(marks).await;
                }
                // Write immediately, before any peer is known.
                let config = CollectionConfig::default().with_version(1);
                let marks = Map::<u32, more::Mark>::builder(&network, ID)
                    .with_config(config)
                    .writer()
                    .await?;
                while let Err(error) = marks.insert(9, more::Mark::Dear).await {
                    let WriteError::Command(error) = error else {
                        panic!("{error}");
                    };
                    assert!(
                        matches!(
                            *error,
                            CommandError::IncompatibleVersion { required: 1, .. }
                        ),
                        "{error}"
                    );
                    refused.set(refused.get() + 1);
                    sleep(Duration::from_millis(100)).await;
                }
                keep_open(marks).await
            }
        });
    }
    let simulation = simulation.host("reader", |network| async move {
        let marks = Map::<u32, more::Mark>::builder(&network, ID)
            .online_reader()
            .await?;
        while marks.get(&9) != Some(more::Mark::Dear) {
            sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(marks.len(), 4);
        Ok(())
    });
    let simulation = simulation.script(move |control| {
        let refused = refused.clone();
        let are_new = are_new.clone();
        async move {
            for (host, name) in HOSTS.into_iter().enumerate() {
                // Wait until the previously restarted node has caught up.
                control.sleep(Duration::from_secs(20)).await;
                control.crash(name);
                are_new[host].set(true);
                refused.set(0);
                control.restart(name);
                // No write is rejected after the last node is upgraded.
                if host < 2 {
                    control.wait_until(|| refused.get() > 20).await;
                }
            }
        }
    });
    simulation.run().unwrap();
}
