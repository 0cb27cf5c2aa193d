//! Tests deleting a durable collection, and recreating or restoring a collection after all its
//! disks are lost.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use smalti_core::Network;
use smalti_core::admin::Backup;
use smalti_core::collections::{CollectionConfig, Map, MapWriter};
use smalti_core::groups::{Stopped, Storage, Waiting};
use smalti_core::internal::OperationRefused;
use smalti_sim::{AppResult, Control, Simulation, check, sleep};

const OLD: [&str; 3] = ["a", "b", "c"];
const NEW: [&str; 3] = ["d", "e", "f"];
const TICK: Duration = Duration::from_millis(100);

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// The script's view of the hosts.
#[derive(Clone, Default)]
struct Hosts {
    /// The hosts that open the map whenever they have no running handle.
    opening: Rc<RefCell<Vec<&'static str>>>,
    /// The host that is deleting the map.
    deleting: Rc<Cell<Option<&'static str>>>,
    open: Rc<RefCell<BTreeMap<&'static str, Opened>>>,
    /// The length of the map when each host first came online.
    first_len: Rc<RefCell<BTreeMap<&'static str, usize>>>,
}

type Opened = (Network, MapWriter<u32, u32>);

impl Hosts {
    fn map(&self, name: &str) -> MapWriter<u32, u32> {
        self.open.borrow()[name].1.clone()
    }

    fn network(&self, name: &str) -> Network {
        self.open.borrow()[name].0.clone()
    }

    /// Opens the map on `names`, and waits until all of them are online with `len` entries.
    async fn open_with(&self, control: &Control, names: &[&'static str], len: usize) {
        self.opening.replace(names.to_vec());
        let is_done = |name: &&str| {
            let open = self.open.borrow();
            open.get(name)
                .is_some_and(|(_, map)| map.status().is_online && map.len() == len)
        };
        control.wait_until(|| names.iter().all(is_done)).await;
        self.opening.take();
    }

    async fn fill(&self, control: &Control) {
        self.open_with(control, &OLD, 0).await;
        self.map("a").insert(1, 1).await.expect("the map is online");
        self.open_with(control, &OLD, 1).await;
    }

    async fn delete(&self, control: &Control, name: &'static str) {
        self.deleting.set(Some(name));
        control.wait_until(|| self.deleting.get().is_none()).await;
    }

    fn crash(&self, control: &Control, name: &str) {
        control.crash(name);
        self.open.borrow_mut().remove(name);
    }
}

async fn host(network: Network, name: &'static str, hosts: Hosts) -> AppResult {
    loop {
        while !hosts.opening.borrow().contains(&name) {
            sleep(TICK).await;
        }
        let config = CollectionConfig::default().with_storage(Storage::Durable);
        let map = Map::builder(&network, "tenant")
            .with_config(config)
            .writer()
            .await?;
        hosts.first_len.borrow_mut().remove(name);
        hosts
            .open
            .borrow_mut()
            .insert(name, (network.clone(), map.clone()));
        if map.online().await.is_ok() {
            hosts.first_len.borrow_mut().insert(name, map.len());
        }
        while !network.groups().joined().is_empty() {
            if hosts.deleting.get() == Some(name) {
                map.delete().await?;
                hosts.deleting.take();
            }
            sleep(TICK).await;
        }
    }
}

fn run<F: Future<Output = ()> + 'static>(script: fn(Control, Hosts) -> F) {
    check(1, move |seed| {
        let hosts = Hosts::default();
        let disk = |it: smalti_core::NetworkBuilder| it.with_data_dir("data");
        let mut simulation =
            Simulation::new(seed).service_with("seed", disk, |_| std::future::pending());
        for name in OLD.into_iter().chain(NEW) {
            let hosts = hosts.clone();
            simulation =
                simulation.service_with(name, disk, move |it| host(it, name, hosts.clone()));
        }
        simulation.script(move |control| script(control, hosts.clone()))
    });
}

#[test]
fn a_deleted_collection_stops_everywhere_and_reopens_empty() {
    run(|control: Control, hosts: Hosts| async move {
        hosts.fill(&control).await;
        let other = hosts.map("c");
        hosts.delete(&control, "b").await;
        control
            .wait_until(|| other.status().stopped == Some(Stopped::Deleted))
            .await;
        let start = control.elapsed();
        hosts.open_with(&control, &OLD, 0).await;
        assert!(control.elapsed() - start < seconds(3));
        // A stale handle must not delete the new collection.
        hosts.map("a").insert(2, 2).await.unwrap();
        other.delete().await.unwrap();
        control.sleep(seconds(5)).await;
        assert_eq!(hosts.map("c").strong().await.unwrap().len(), 1);
    });
}

#[test]
fn a_member_that_missed_the_deletion_does_not_revive_the_data() {
    run(|control: Control, hosts: Hosts| async move {
        hosts.fill(&control).await;
        hosts.crash(&control, "c");
        hosts.delete(&control, "a").await;
        control.crash("seed");
        control.restart("seed");
        control.sleep(seconds(20)).await;
        control.restart("c");
        hosts.open_with(&control, &["c"], 0).await;
        assert_eq!(hosts.first_len.borrow().get("c").copied().unwrap_or(0), 0);
        hosts.open_with(&control, &OLD, 0).await;
    });
}

/// Crashes all members permanently, and waits until new nodes report that an operator must
/// intervene.
async fn lose_all_disks(control: &Control, hosts: &Hosts) {
    OLD.into_iter().for_each(|name| hosts.crash(control, name));
    hosts.opening.replace(NEW.to_vec());
    control.sleep(seconds(10)).await;
    let node = hosts.network("d");
    assert_eq!(
        node.admin().create(node.groups().joined()[0]),
        Err(OperationRefused::Exists.into())
    );
    control.sleep(seconds(60)).await;
    let expected = Waiting::Members {
        is_durable: true,
        members: [].into(),
    };
    assert_eq!(hosts.map("d").status().waiting, Some(expected));
}

#[test]
fn an_operator_creates_a_collection_whose_disks_are_lost() {
    run(|control: Control, hosts: Hosts| async move {
        hosts.fill(&control).await;
        lose_all_disks(&control, &hosts).await;
        let node = hosts.network("d");
        node.admin().create(node.groups().joined()[0]).unwrap();
        hosts.open_with(&control, &NEW, 0).await;
    });
}

#[test]
fn a_restore_creates_the_collection_and_no_member_sees_it_empty() {
    run(|control: Control, hosts: Hosts| async move {
        hosts.fill(&control).await;
        let node = hosts.network("a");
        let group = node.groups().joined()[0];
        let mut backup = Vec::new();
        node.admin().backup(group, &mut backup).await.unwrap();
        lose_all_disks(&control, &hosts).await;
        hosts
            .network("e")
            .admin()
            .restore(group, Backup::open(&backup[..]).await.unwrap())
            .await
            .unwrap();
        hosts.open_with(&control, &NEW, 1).await;
        control.sleep(seconds(1)).await;
        assert!(NEW.iter().all(|name| hosts.first_len.borrow()[name] == 1));
    });
}
