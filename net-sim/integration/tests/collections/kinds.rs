//! Tests the operations of each collection type.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::StoreId;
use smalti_base::unique_id;
use smalti_core::collections::{self, Cell, Inserted, Map, Once, PriorityQueue, Set, WriteError};
use smalti_core::{CollectionReader, CollectionWriter, collection};
use smalti_sim::{AppResult, Simulation};

use crate::collections::keep_open;

const ID: StoreId = unique_id!("collection of the tests");
const HOSTS: [&str; 3] = ["a", "b", "c"];

type Items = collections::Vec<String>;
type Queue = PriorityQueue<u32, String, u64>;

collection!(Visited = Set<u8>, "visited");

fn out_of_bounds<C, R>(result: &Result<R, WriteError<C>>) -> (u64, u64) {
    match result {
        Err(WriteError::OutOfBounds(error)) => (error.index, error.len),
        _ => panic!("expected an out-of-bounds error"),
    }
}

#[test]
fn a_reader_has_the_writes_of_the_writer_with_the_same_name() {
    let simulation = Simulation::new(110).host("a", |network| async move {
        let writer = Cell::<u8>::writer(&network, "cell").await?;
        let reader = Cell::<u8>::reader(&network, "cell").await?;
        writer.online().await?;
        writer.write(1).await?;
        assert_eq!(reader.read(), Some(1));

        let writer = Once::<u8>::writer(&network, "once").await?;
        let reader = Once::<u8>::reader(&network, "once").await?;
        writer.online().await?;
        assert!(writer.write(2).await?.is_ok());
        assert_eq!(reader.read(), Some(2));

        let writer = Map::<u8, u8>::writer(&network, "map").await?;
        let reader = Map::<u8, u8>::reader(&network, "map").await?;
        writer.online().await?;
        writer.insert(3, 4).await?;
        assert_eq!(reader.get(&3), Some(4));

        let writer = Set::<u8>::writer(&network, "set").await?;
        let reader = Set::<u8>::reader(&network, "set").await?;
        writer.online().await?;
        writer.insert(5).await?;
        assert!(reader.contains(&5));

        let writer = Items::writer(&network, "items").await?;
        let reader = Items::reader(&network, "items").await?;
        writer.online().await?;
        writer.push_back("item".to_owned()).await?;
        assert_eq!(reader.front().as_deref(), Some("item"));

        let writer = Queue::writer(&network, "queue").await?;
        let reader = Queue::reader(&network, "queue").await?;
        writer.online().await?;
        writer.insert(6, "job".to_owned(), 7).await?;
        assert_eq!(reader.get("job"), Some(7));

        let writer = Visited::online_writer(&network).await?;
        let reader = Visited::reader(&network).await?;
        writer.insert(8).await?;
        assert!(reader.contains(&8));
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn vec_operations_return_their_results() {
    let simulation = Simulation::new(111)
        .service("a", |network| async move {
            let items = Items::builder(&network, ID).online_writer().await?;
            let text = |text: &str| text.to_owned();
            items.extend(["x", "y"].map(text)).await?;
            assert_eq!(*items.clear().await?, 2);
            assert_eq!(*items.pop_back().await?, None);
            assert_eq!(*items.push_back(text("b")).await?, 0);
            assert_eq!(*items.push_back(text("c")).await?, 1);
            items.push_front(text("a")).await?;
            assert_eq!(out_of_bounds(&items.insert(4, text("x")).await), (4, 3));
            assert_eq!(out_of_bounds(&items.remove(3).await), (3, 3));
            assert_eq!(
                out_of_bounds(&items.swap(0, usize::MAX).await),
                (u64::MAX, 3)
            );
            items.insert(3, text("d")).await?;
            assert_eq!(*items.remove(1).await?, "b");
            items.swap(0, 2).await?;
            assert_eq!(*items.extend(["e", "f", "g"].map(text)).await?, 3);
            assert_eq!(*items.pop_front().await?, Some(text("d")));
            assert_eq!(*items.pop_back().await?, Some(text("g")));
            assert_eq!(*items.truncate(3).await?, 1);
            // A batch is atomic.
            let mut batch = items.batch();
            batch.clear();
            batch.remove(0);
            assert_eq!(out_of_bounds(&items.commit(batch).await), (0, 0));
            let mut batch = items.batch();
            let last = batch.pop_back();
            let index = batch.push_back(text("z"));
            let results = items.commit(batch).await?;
            assert_eq!(results.get(&last)?, Some(text("e")));
            assert_eq!(results.get(&index)?, 2);
            keep_open(items).await
        })
        .host("reader", |network| async move {
            let items = Items::builder(&network, ID).online_reader().await?;
            let mut updated = items.when().updated();
            while items.back().as_deref() != Some("z") {
                (&mut updated).await?;
            }
            assert!(items.iter().eq(["c", "a", "z"]));
            assert_eq!(items.front().as_deref(), Some("c"));
            assert_eq!(items.get(1).as_deref(), Some("a"));
            assert_eq!(items.index_of(&"z".to_owned()), Some(2));
            assert!(items.contains(&"a".to_owned()) && !items.is_empty());
            assert_eq!(items.len(), 3);
            Ok(())
        });
    simulation.run().unwrap();
}

#[test]
fn set_operations_report_new_elements() {
    let simulation = Simulation::new(112).host("a", |network| async move {
        let set = Set::<u32>::builder(&network, ID).online_writer().await?;
        let other = Set::<u32>::builder(&network, "other")
            .online_writer()
            .await?;
        assert!(*set.insert(1).await? && !*set.insert(1).await?);
        assert_eq!(*set.extend([1, 2, 3]).await?, 2);
        assert!(!set.is_subset(&other));
        other.extend(0..9).await?;
        assert!(set.is_subset(&other) && set.contains(&3));
        assert!(*set.remove(1).await? && !*set.remove(1).await?);
        assert_eq!(*set.remove_many([1, 2]).await?, 1);
        assert!(set.iter().eq([3]) && set.len() == 1);
        assert_eq!(*set.clear().await?, 1);
        assert!(set.is_empty());
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn each_queue_entry_is_popped_by_exactly_one_host() {
    const ENTRIES: usize = 60;
    let popped: Rc<RefCell<Vec<u32>>> = Rc::default();
    let mut simulation = Simulation::new(113);
    for name in HOSTS {
        let popped = popped.clone();
        simulation = simulation.host(name, move |network| {
            let popped = popped.clone();
            async move {
                let queue = Queue::builder(&network, ID).online_writer().await?;
                if name == "a" {
                    let entries = (0..ENTRIES as u32).map(|n| (n, n.to_string(), 0));
                    queue.extend(entries).await?;
                }
                let mut updated = queue.when().updated();
                while queue.is_empty() && popped.borrow().is_empty() {
                    (&mut updated).await?;
                }
                while popped.borrow().len() < ENTRIES {
                    let from_below = name != "b";
                    let entry = if from_below {
                        queue.pop_min().await?
                    } else {
                        queue.pop_max().await?
                    };
                    if let Some((priority, _, _)) = entry.output {
                        popped.borrow_mut().push(priority);
                    }
                }
                Ok(())
            }
        });
    }
    simulation.run().unwrap();
    let mut popped = popped.take();
    popped.sort_unstable();
    assert!(popped.into_iter().eq(0..ENTRIES as u32));
}

#[test]
fn a_queue_is_ordered_by_priority_from_both_ends() {
    let simulation = Simulation::new(114).host("a", |network| async move {
        let queue = Queue::builder(&network, ID).online_writer().await?;
        let text = |text: &str| text.to_owned();
        queue.insert(5, text("a"), 50).await?;
        queue.insert(3, text("b"), 30).await?;
        let inserted = queue.insert(4, text("a"), 40).await?;
        assert_eq!(inserted.previous, Some((5, 50)));
        assert_eq!(*queue.update_priority(text("b"), 9).await?, Some(3));
        assert_eq!(*queue.update_priority(text("x"), 9).await?, None);
        assert_eq!(*queue.update_value(text("b"), 90).await?, Some(30));
        let exchange = queue.compare_exchange_value(text("b"), 30, None).await?;
        assert_eq!(exchange.map_err(|it| it.output).err(), Some(Some(90)));
        let exchange = queue
            .compare_exchange_value(text("b"), 90, Some(91))
            .await?;
        assert!(exchange.is_ok());
        assert_eq!(queue.get_min(), Some((4, text("a"), 40)));
        assert_eq!(queue.get_max(), Some((9, text("b"), 91)));
        assert_eq!(
            (queue.get("a"), queue.get_priority("a")),
            (Some(40), Some(4))
        );
        assert!(queue.iter_asc().map(|(_, key, _)| key).eq(["a", "b"]));
        assert!(queue.iter_desc().map(|(_, key, _)| key).eq(["b", "a"]));
        assert_eq!(*queue.set_capacity(Some(2)).await?, 0);
        let evicted = Some((4, text("a"), 40));
        let inserted = queue.insert(7, text("c"), 70).await?.output;
        assert_eq!(
            inserted,
            Inserted {
                previous: None,
                evicted
            }
        );
        assert_eq!((queue.len(), queue.capacity()), (2, Some(2)));
        assert_eq!(*queue.remove_range(..9).await?, 1);
        assert_eq!(*queue.remove(text("b")).await?, Some((9, 91)));
        queue.set_capacity(None).await?;
        queue.extend((0..5).map(|n| (n, n.to_string(), 0))).await?;
        assert_eq!(*queue.remove_keys([text("0"), text("x")]).await?, 1);
        assert!(queue.contains_key("1"));
        assert_eq!(*queue.clear().await?, 4);
        let absent = queue.insert_if_absent(1, text("a"), 10).await?;
        assert_eq!(absent.ok().map(|it| it.output), Some(None));
        let present = queue.insert_if_absent(2, text("a"), 20).await?;
        assert_eq!(present.err().map(|it| it.output), Some((1, 10)));
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn racing_once_writers_agree_on_one_winner() {
    let results: Rc<RefCell<Vec<Result<(), String>>>> = Rc::default();
    let mut simulation = Simulation::new(115);
    for name in HOSTS {
        let results = results.clone();
        simulation = simulation.host(name, move |network| {
            let results = results.clone();
            async move {
                let once = Once::<String>::builder(&network, ID)
                    .online_writer()
                    .await?;
                // Wait for all voters. Otherwise the creator, which is online first, would always
                // win.
                while once.status().voters.len() < HOSTS.len() {
                    smalti_sim::sleep(Duration::from_millis(10)).await;
                }
                let result = once.write(name.to_owned()).await?;
                let result = result.map(|_| ()).map_err(|winner| winner.output);
                let value = once.await_value().await?;
                assert_eq!(once.read(), Some(value.clone()));
                if let Err(winner) = &result {
                    assert_eq!(*winner, value);
                }
                let late = once.set("late".to_owned()).await?;
                assert_eq!(late.map_err(|winner| winner.output).err(), Some(value));
                results.borrow_mut().push(result);
                while results.borrow().len() < HOSTS.len() {
                    smalti_sim::sleep(Duration::from_millis(10)).await;
                }
                Ok(())
            }
        });
    }
    simulation.run().unwrap();
    assert_eq!(results.borrow().iter().filter(|it| it.is_ok()).count(), 1);
}

#[test]
fn await_value_returns_after_write() {
    let simulation = Simulation::new(116)
        .service("a", |network| async move {
            let once = Once::<u64>::builder(&network, ID).online_writer().await?;
            tokio::time::sleep(Duration::from_secs(5)).await;
            assert!(once.is_empty());
            once.write(7).await?.expect("there is no other writer");
            keep_open(once).await
        })
        .host("reader", |network| async move {
            let once = Once::<u64>::builder(&network, ID).online_reader().await?;
            assert_eq!((once.read(), once.await_value().await?), (None, 7));
            Ok(())
        });
    simulation.run().unwrap();
}

/// Increments the cell `times` times using compare-and-exchange.
async fn count(cell: &collections::CellWriter<u64>, times: u64) -> AppResult {
    for _ in 0..times {
        let mut present = cell.read();
        while let Err(other) = cell
            .compare_exchange(present, Some(present.unwrap_or_default() + 1))
            .await?
        {
            present = *other;
        }
    }
    Ok(())
}

#[test]
fn concurrent_compare_exchange_loses_no_update() {
    const TIMES: u64 = 15;
    let mut simulation = Simulation::new(117);
    for name in HOSTS {
        simulation = simulation.host(name, move |network| async move {
            let cell = Cell::<u64>::builder(&network, ID).online_writer().await?;
            count(&cell, TIMES).await?;
            while cell.strong().await?.read() < Some(&(TIMES * HOSTS.len() as u64)) {
                cell.when().updated().await?;
            }
            assert_eq!(cell.read(), Some(TIMES * HOSTS.len() as u64));
            Ok(())
        });
    }
    simulation.run().unwrap();
}

#[test]
fn a_cell_holds_one_value_or_none() {
    let simulation = Simulation::new(118).host("a", |network| async move {
        let cell = Cell::<String>::builder(&network, ID)
            .online_writer()
            .await?;
        assert_eq!(*cell.write("a".to_owned()).await?, None);
        assert_eq!(*cell.set("b".to_owned()).await?, Some("a".to_owned()));
        assert_eq!(*cell.clear().await?, Some("b".to_owned()));
        assert!(cell.is_empty());
        Ok(())
    });
    simulation.run().unwrap();
}
