//! Tests the recovery of groups that have permanently lost a majority of their voters.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use smalti_core::groups::{
    CommandError, ConsensusConfig, Generation, GenerationChange, GenerationChangeCause, GroupEvent,
    Storage,
};
use smalti_core::{Consistency::Weak, Network};
use smalti_sim::{AppResult, Simulation};
use tokio::time::sleep;

use crate::groups::journal::{Line, Observations, join_with, write};

const HOSTS: [&str; 3] = ["a", "b", "c"];
const LINES: u32 = 5;

/// The state that the script shares with the hosts.
#[derive(Clone, Default)]
struct RecoveryState {
    notes: Observations,
    /// The hosts that observed a recovery. The flag is `true` if the loss of the voters was proved.
    recovered: Rc<RefCell<Vec<(&'static str, bool)>>>,
    quorum_lost: Rc<RefCell<Vec<&'static str>>>,
    /// The host on which to force a recovery.
    recovery_requested: Rc<RefCell<Option<&'static str>>>,
}

impl RecoveryState {
    /// Returns an acknowledged line that `host` has not applied, if any.
    fn lost_by(&self, host: &str) -> Option<Line> {
        let applied = self.notes.applied_by(host);
        let acknowledged = self.notes.acknowledged();
        acknowledged
            .into_iter()
            .find(|line| !applied.contains(line))
    }
}

/// Writes `LINES` lines in the first boot and one more after each recovery. Records the applied
/// state and the events.
async fn run_member(
    network: Network,
    name: &'static str,
    storage: Storage,
    shared: RecoveryState,
) -> AppResult {
    let group = join_with(&network, storage, ConsensusConfig::default()).await?;
    let mut events = group.events();
    group.when().online().await?;
    let is_first = shared.notes.applied_by(name).is_empty();
    if is_first {
        write(&group, name, 0..LINES, &shared.notes).await?;
    }
    let mut extra = LINES;
    loop {
        shared
            .notes
            .record_applied(name, group.query((), Weak).await?.result);
        shared
            .notes
            .record_leader(name, group.leader().map(|leader| leader.to_string()));
        while let Some(Some(Ok(event))) = futures_util::FutureExt::now_or_never(events.recv()) {
            match event {
                GroupEvent::GenerationChanged(GenerationChange {
                    cause: GenerationChangeCause::LostQuorum { is_proved },
                    ..
                }) => {
                    shared.recovered.borrow_mut().push((name, is_proved));
                    let line = Line {
                        host: name.to_owned(),
                        number: extra,
                    };
                    extra += 1;
                    match group.execute(line.clone()).await {
                        Ok(_) => shared.notes.acknowledge(line),
                        Err(CommandError::Unknown | CommandError::TimedOut(_)) => {}
                        Err(error) => return Err(error.into()),
                    }
                }
                GroupEvent::QuorumLost { missing, .. } => {
                    // An in-memory group may have recovered since the event, and a restarted member
                    // has no log that lists the voters.
                    if storage == Storage::Durable {
                        assert!(group.status().quorum_lost.is_some() && !missing.is_empty());
                    }
                    shared.quorum_lost.borrow_mut().push(name);
                }
                _ => {}
            }
        }
        if shared
            .recovery_requested
            .borrow_mut()
            .take_if(|host| *host == name)
            .is_some()
        {
            group.recover()?;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

fn hosts(seed: u64, storage: Storage, shared: &RecoveryState) -> Simulation {
    let mut simulation = Simulation::new(seed).duration(Duration::from_secs(180));
    for name in HOSTS {
        let shared = shared.clone();
        simulation = simulation.service_with(
            name,
            move |builder| match storage {
                Storage::Durable => builder.with_data_dir("data"),
                Storage::InMemory => builder,
            },
            move |network| run_member(network, name, storage, shared.clone()),
        );
    }
    simulation
}

#[test]
fn in_memory_majority_restart_loses_no_write_if_one_member_survives() {
    let shared = RecoveryState::default();
    let seen = shared.clone();
    let simulation = hosts(41, Storage::InMemory, &shared).script(move |control| {
        let shared = seen.clone();
        async move {
            let all = HOSTS.len() * LINES as usize;
            let have_all = |count| {
                HOSTS
                    .iter()
                    .all(|host| shared.notes.applied_by(host).len() >= count)
            };
            control.wait_until(|| have_all(all)).await;
            control.crash("a");
            control.crash("b");
            control.sleep(Duration::from_millis(200)).await;
            control.restart("a");
            control.restart("b");
            control
                .wait_until(|| !shared.recovered.borrow().is_empty())
                .await;
            control
                .wait_until(|| shared.notes.acknowledged().len() > all)
                .await;
            control
                .wait_until(|| {
                    HOSTS
                        .iter()
                        .all(|host| shared.lost_by(host).is_none() && have_all(all + 1))
                })
                .await;
        }
    });
    simulation.run().expect("the group should recover");
    assert!(
        shared
            .recovered
            .borrow()
            .iter()
            .all(|(_, is_proved)| *is_proved)
    );
}

#[test]
fn durable_group_without_quorum_waits_for_forced_recovery() {
    let shared = RecoveryState::default();
    let seen = shared.clone();
    let simulation = hosts(42, Storage::Durable, &shared).script(move |control| {
        let shared = seen.clone();
        async move {
            let all = HOSTS.len() * LINES as usize;
            control
                .wait_until(|| {
                    HOSTS
                        .iter()
                        .all(|host| shared.notes.applied_by(host).len() >= all)
                })
                .await;
            control.crash("a");
            control.crash("b");
            control
                .wait_until(|| !shared.quorum_lost.borrow().is_empty())
                .await;
            // Recovery is not automatic, because durable voters may return at any time.
            control.sleep(Duration::from_secs(30)).await;
            assert!(shared.recovered.borrow().is_empty());
            *shared.recovery_requested.borrow_mut() = Some("c");
            control
                .wait_until(|| shared.notes.acknowledged().len() > all)
                .await;
            assert_eq!(*shared.recovered.borrow(), [("c", false)]);
            control.wait_until(|| shared.lost_by("c").is_none()).await;
        }
    });
    simulation.run().expect("the group should recover");
    assert_eq!(*shared.quorum_lost.borrow(), ["c"]);
}

/// The generations that a host saw in recovery events (`reported`) and after each join (`found`).
#[derive(Clone, Default)]
struct GenerationLog {
    reported: Rc<RefCell<Vec<Generation>>>,
    found: Rc<RefCell<Vec<Option<Generation>>>>,
    quorum_lost: Rc<RefCell<bool>>,
    recovery_requested: Rc<RefCell<bool>>,
}

async fn track_generations(network: Network, generations: GenerationLog) -> AppResult {
    let group = join_with(&network, Storage::Durable, ConsensusConfig::default()).await?;
    let mut events = group.events();
    sleep(Duration::from_millis(5)).await;
    let found = group.status().generation;
    generations.found.borrow_mut().push(found);
    loop {
        if std::mem::take(&mut *generations.recovery_requested.borrow_mut()) {
            group.recover()?;
        }
        match tokio::time::timeout(Duration::from_millis(5), events.recv()).await {
            Ok(Some(Ok(GroupEvent::GenerationChanged(change)))) => {
                generations.reported.borrow_mut().push(change.into);
            }
            Ok(Some(Ok(GroupEvent::QuorumLost { .. }))) => {
                *generations.quorum_lost.borrow_mut() = true;
            }
            _ => {}
        }
    }
}

#[test]
fn recovery_is_reported_only_after_it_is_durable() {
    let generations = GenerationLog::default();
    let mut simulation = Simulation::new(43).duration(Duration::from_secs(180));
    for name in ["a", "b", "c"] {
        // Only "c" is observed.
        let generations = if name == "c" {
            generations.clone()
        } else {
            GenerationLog::default()
        };
        simulation = simulation.service_with(
            name,
            |builder| builder.with_data_dir("data"),
            move |network| track_generations(network, generations.clone()),
        );
    }
    let seen = generations.clone();
    let simulation = simulation.script(move |control| {
        let generations = seen.clone();
        async move {
            control.sleep(Duration::from_secs(10)).await;
            control.crash(["a", "b"]);
            control
                .wait_until(|| *generations.quorum_lost.borrow())
                .await;
            // Slow the disk, so that each sync takes seconds.
            control.slow_disk("c", 2_000);
            *generations.recovery_requested.borrow_mut() = true;
            control
                .wait_until(|| !generations.reported.borrow().is_empty())
                .await;
            control.crash("c");
            control.slow_disk("c", 1);
            control.restart("c");
            control
                .wait_until(|| generations.found.borrow().len() == 2)
                .await;
        }
    });
    simulation.run().expect("the group should recover");
    let reported = generations.reported.borrow();
    let found = generations.found.borrow();
    assert_eq!(found[1], Some(reported[0]), "before: {:?}", found[0]);
}
