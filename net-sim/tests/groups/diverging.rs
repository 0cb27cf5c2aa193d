//! Tests the detection of a member whose state diverges from the others.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join;
use smalti_base::id::UniqueId;
use smalti_base::unique_id;
use smalti_core::groups::{
    ApplyContext, ConsensusConfig, GroupEvent, GroupKey, RestoreError, Snapshot, StateMachine,
    Stopped,
};
use smalti_core::{Bytes, Network};
use smalti_sim::{AppResult, Cause, Simulation};
use tokio::time::sleep;

/// Counts commands. To simulate a bug, it adds `too_much` extra when the count is 20.
struct Count {
    count: u64,
    too_much: u64,
}

/// A canonical snapshot in one chunk, so that equal states have equal bytes.
struct Counted(u64);

impl Snapshot for Counted {
    const CANONICAL: bool = true;

    fn chunks(&self, _: usize) -> Vec<Bytes> {
        vec![Bytes::copy_from_slice(&self.0.to_le_bytes())]
    }

    fn from_chunks(chunks: &[Bytes]) -> Result<Self, RestoreError> {
        let bytes = chunks.concat().try_into();
        let bytes = bytes.map_err(|_| RestoreError("the snapshot is not a `u64`".to_owned()))?;
        Ok(Self(u64::from_le_bytes(bytes)))
    }
}

impl StateMachine for Count {
    type Command = ();
    type Output = u64;
    type Query = ();
    type QueryResult = u64;
    type Snapshot = Counted;

    const COMMANDS_DESCRIBE_THEMSELVES: bool = true;

    fn signature(&self) -> UniqueId {
        unique_id!("count that may be broken")
    }
    fn apply(&mut self, (): (), _: ApplyContext) -> u64 {
        self.count += 1 + if self.count == 20 { self.too_much } else { 0 };
        self.count
    }
    fn query(&self, (): ()) -> u64 {
        self.count
    }
    fn snapshot(&self) -> Counted {
        Counted(self.count)
    }
    fn restore(&mut self, Counted(count): Counted) {
        self.count = count;
    }
}

/// The events and acknowledged writes that the members have reported.
#[derive(Default)]
struct Told {
    stopped: Vec<(usize, Stopped)>,
    diverged: Vec<usize>,
    acknowledged: [u64; 3],
}

async fn work(network: Network, host: usize, too_much: u64, told: Rc<RefCell<Told>>) -> AppResult {
    let config = ConsensusConfig::default().with_snapshot_interval(8);
    let group = network.groups().with_key(GroupKey::from_bytes([3; 32]));
    let count = Count { count: 0, too_much };
    let group = group
        .with_state_machine(count)
        .with_consensus_config(config);
    let group = group.join().await?;
    let mut events = group.events();
    let watching = async {
        while let Some(Ok(event)) = events.recv().await {
            match event {
                GroupEvent::Stopped(why) => told.borrow_mut().stopped.push((host, why)),
                GroupEvent::Diverged(..) => told.borrow_mut().diverged.push(host),
                _ => {}
            }
        }
    };
    let writing = async {
        while group.when().online().await.is_ok() {
            if group.execute(()).await.is_ok() {
                told.borrow_mut().acknowledged[host] += 1;
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    join(watching, writing).await;
    Ok(())
}

/// Creates a group of three members, each with its own counting error.
fn members(too_much: [u64; 3], told: &Rc<RefCell<Told>>) -> Simulation {
    let mut simulation = Simulation::new(1).duration(Duration::from_secs(60));
    for (host, too_much) in too_much.into_iter().enumerate() {
        let told = told.clone();
        simulation = simulation.service(&format!("host-{host}"), move |network| {
            work(network, host, too_much, told.clone())
        });
    }
    simulation
}

/// Runs the members until they detect the divergence, and returns their reports.
fn run(too_much: [u64; 3]) -> Told {
    let told = Rc::new(RefCell::new(Told::default()));
    let simulation = members(too_much, &told).states_may_differ();
    let seen = told.clone();
    let simulation = simulation.script(move |control| {
        let seen = seen.clone();
        async move {
            let has_said = || {
                let told = seen.borrow();
                !told.stopped.is_empty() || told.diverged.len() == 6
            };
            control.wait_until(has_said).await;
            // The remaining members stay available.
            let before = seen.borrow().acknowledged[0];
            let goes_on = || seen.borrow().acknowledged[0] > before + 10;
            control.wait_until(goes_on).await;
        }
    });
    simulation
        .run()
        .expect("the members should detect the divergence and continue");
    told.take()
}

#[test]
fn simulation_fails_if_member_states_diverge() {
    let error = members([0, 0, 1], &Rc::default()).run().unwrap_err();
    let Cause::StatesDiffer { hosts, entry } = &error.cause else {
        panic!("{error}");
    };
    assert!(
        hosts.contains(&"host-2".to_owned()) && *entry >= 20,
        "{error}"
    );
    members([0; 3], &Rc::default()).run().unwrap();
}

#[test]
fn member_that_diverges_from_majority_stops() {
    let told = run([0, 0, 1]);
    let [(2, Stopped::Diverged(_))] = told.stopped[..] else {
        panic!("{:?}", told.stopped)
    };
}

#[test]
fn without_a_majority_all_report_a_difference_and_none_stops() {
    let mut told = run([0, 1, 2]);
    told.diverged.sort_unstable();
    // Each member reports both of the others.
    assert_eq!(told.diverged, [0, 0, 1, 1, 2, 2]);
    assert!(told.stopped.is_empty(), "{:?}", told.stopped);
}
