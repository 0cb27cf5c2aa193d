//! Tests which data a node has when it comes online.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::StoreId;
use smalti_base::unique_id;
use smalti_core::collections::Map;
use smalti_sim::Simulation;
use tokio::time::sleep;

use crate::collections::keep_open;

const ID: StoreId = unique_id!("long map of the tests");
/// The number of entries. It is low enough that a reader catches up from the log, and high enough
/// that catching up requires several messages.
const ENTRIES: u64 = 900;

type LargeMap = Map<u64, Vec<u8>>;

/// Creates a host that writes all entries, sets the returned flag, and then keeps overwriting them.
fn written(seed: u64) -> (Simulation, Rc<Cell<bool>>) {
    let is_done = Rc::new(Cell::new(false));
    let done_flag = is_done.clone();
    let simulation = Simulation::new(seed).service("a", move |network| {
        let done_flag = done_flag.clone();
        async move {
            let map = LargeMap::builder(&network, ID).online_writer().await?;
            for key in 0..ENTRIES {
                map.insert(key, vec![0; 4 << 10]).await?;
            }
            done_flag.set(true);
            for key in (0..ENTRIES).cycle() {
                map.insert(key, vec![1; 16]).await?;
                sleep(Duration::from_millis(50)).await;
            }
            keep_open(map).await
        }
    });
    (simulation, is_done)
}

#[test]
fn online_node_has_entries_committed_before_it_found_leader() {
    let (simulation, is_done) = written(141);
    let simulation = simulation.host("late", move |network| {
        let is_done = is_done.clone();
        async move {
            while !is_done.get() {
                sleep(Duration::from_millis(100)).await;
            }
            let map = LargeMap::reader(&network, ID).await?;
            map.when().online().await?;
            assert_eq!(map.len() as u64, ENTRIES);
            Ok(())
        }
    });
    simulation.run().unwrap();
}

#[test]
fn online_reader_has_previously_acknowledged_writes() {
    let (simulation, is_done) = written(142);
    let simulation = simulation.host("late", move |network| {
        let is_done = is_done.clone();
        async move {
            while !is_done.get() {
                sleep(Duration::from_millis(100)).await;
            }
            let map = LargeMap::builder(&network, ID).online_reader().await?;
            assert_eq!(map.len() as u64, ENTRIES);
            Ok(())
        }
    });
    simulation.run().unwrap();
}
