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

/// A state machine that counts commands. To simulate a bug, it also adds `error_offset` to the
/// count when the count is 20.
struct FaultyCounter {
    count: u64,
    error_offset: u64,
}

/// A canonical snapshot in one chunk, so that equal states have equal bytes.
struct CounterSnapshot(u64);

impl Snapshot for CounterSnapshot {
    const CANONICAL: bool = true;

    fn chunks(&self, _: usize) -> Box<dyn Iterator<Item = Bytes> + Send> {
        Box::new([Bytes::copy_from_slice(&self.0.to_le_bytes())].into_iter())
    }

    fn from_chunks(chunks: smalti_core::groups::ChunkReader) -> Result<Self, RestoreError> {
        let bytes = chunks.read_to_end()?.concat().try_into();
        let bytes = bytes.map_err(|_| RestoreError("the snapshot is not a `u64`".to_owned()))?;
        Ok(Self(u64::from_le_bytes(bytes)))
    }
}

impl StateMachine for FaultyCounter {
    type Command = ();
    type Output = u64;
    type Query = ();
    type QueryResult = u64;
    type Snapshot = CounterSnapshot;

    fn signature(&self) -> UniqueId {
        unique_id!("count that may be broken")
    }
    fn apply(&mut self, (): (), _: ApplyContext) -> u64 {
        self.count += 1 + if self.count == 20 {
            self.error_offset
        } else {
            0
        };
        self.count
    }
    fn query(&self, (): ()) -> u64 {
        self.count
    }
    fn snapshot(&self) -> CounterSnapshot {
        CounterSnapshot(self.count)
    }
    fn restore(&mut self, CounterSnapshot(count): CounterSnapshot) {
        self.count = count;
    }
}

/// The events and acknowledged writes that the members have reported.
#[derive(Default)]
struct MemberReports {
    stopped: Vec<(usize, Stopped)>,
    diverged: Vec<usize>,
    acknowledged: [u64; 3],
}

async fn work(
    network: Network,
    host: usize,
    error_offset: u64,
    config: ConsensusConfig,
    reports: Rc<RefCell<MemberReports>>,
) -> AppResult {
    let group = network.groups().with_key(GroupKey::from_bytes([3; 32]));
    let count = FaultyCounter {
        count: 0,
        error_offset,
    };
    let group = group
        .with_state_machine(count)
        .with_consensus_config(config);
    let group = group.join().await?;
    let mut events = group.events();
    let watching = async {
        while let Some(Ok(event)) = events.recv().await {
            match event {
                GroupEvent::Stopped(reason) => reports.borrow_mut().stopped.push((host, reason)),
                GroupEvent::Diverged(..) => reports.borrow_mut().diverged.push(host),
                _ => {}
            }
        }
    };
    let writing = async {
        while group.when().online().await.is_ok() {
            if group.execute(()).await.is_ok() {
                reports.borrow_mut().acknowledged[host] += 1;
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    join(watching, writing).await;
    Ok(())
}

/// Creates a group of three members, each with its own counting error.
fn members(
    error_offset: [u64; 3],
    config: &ConsensusConfig,
    reports: &Rc<RefCell<MemberReports>>,
) -> Simulation {
    let mut simulation = Simulation::new(1).duration(Duration::from_secs(60));
    for (host, error_offset) in error_offset.into_iter().enumerate() {
        let config = config.clone();
        let reports = reports.clone();
        simulation = simulation.service(&format!("host-{host}"), move |network| {
            work(network, host, error_offset, config.clone(), reports.clone())
        });
    }
    simulation
}

/// Runs the members until they detect the divergence, and returns their reports.
fn run(error_offset: [u64; 3]) -> MemberReports {
    let reports = Rc::new(RefCell::new(MemberReports::default()));
    let config = ConsensusConfig::default().with_snapshot_interval(8);
    let simulation = members(error_offset, &config, &reports).states_may_differ();
    let seen = reports.clone();
    let simulation = simulation.script(move |control| {
        let seen = seen.clone();
        async move {
            let has_reported = || {
                let reports = seen.borrow();
                !reports.stopped.is_empty() || reports.diverged.len() == 6
            };
            control.wait_until(has_reported).await;
            // The remaining members stay available.
            let before = seen.borrow().acknowledged[0];
            let makes_progress = || seen.borrow().acknowledged[0] > before + 10;
            control.wait_until(makes_progress).await;
        }
    });
    simulation
        .run()
        .expect("the members should detect the divergence and continue");
    reports.take()
}

#[test]
fn simulation_fails_if_member_states_diverge() {
    // The members compare their states only at snapshot points, which this run does not reach.
    let config = ConsensusConfig::default();
    let error = members([0, 0, 1], &config, &Rc::default())
        .run()
        .unwrap_err();
    let Cause::StatesDiffer { hosts, entry } = &error.cause else {
        panic!("{error}");
    };
    assert!(
        hosts.contains(&"host-2".to_owned()) && *entry >= 20,
        "{error}"
    );
    members([0; 3], &config, &Rc::default()).run().unwrap();
}

#[test]
fn member_that_diverges_from_majority_stops() {
    let reports = run([0, 0, 1]);
    let [(2, Stopped::Diverged(_))] = reports.stopped[..] else {
        panic!("{:?}", reports.stopped)
    };
}

#[test]
fn without_a_majority_all_report_a_difference_and_none_stops() {
    let mut reports = run([0, 1, 2]);
    reports.diverged.sort_unstable();
    // Each member reports both of the others.
    assert_eq!(reports.diverged, [0, 0, 1, 1, 2, 2]);
    assert!(reports.stopped.is_empty(), "{:?}", reports.stopped);
}
