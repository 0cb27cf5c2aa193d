//! Tests the resolution of a split brain between two generations of a group.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use smalti_core::groups::{
    CommandError, ConsensusConfig, GenerationChangeCause, Serialized, Storage,
};
use smalti_core::{Consistency::Weak, Network};
use smalti_sim::{AppResult, Simulation};
use tokio::time::sleep;

use crate::groups::journal::{Line, Observations, join_with};

/// One report for each discarded generation. A report contains the reporting host, the discarded
/// state and its metadata.
type DiscardReports = Rc<RefCell<Vec<(&'static str, Vec<Line>, (u64, u64))>>>;

/// Writes `lines` lines, and records the acknowledgements, the applied state and the generation
/// changes. Does not subscribe to events, because generation changes are retained until taken.
async fn run_member(
    network: Network,
    config: ConsensusConfig,
    name: &'static str,
    lines: u32,
    notes: Observations,
    reports: DiscardReports,
) -> AppResult {
    let group = join_with(&network, Storage::InMemory, config).await?;
    let mut changed = group.when().generation_changed();
    let mut written = 0;
    loop {
        if group.status().is_online {
            notes.record_leader(name, group.leader().map(|leader| leader.to_string()));
        }
        if written < lines {
            let line = Line {
                host: name.to_owned(),
                number: written,
            };
            match group.execute(line.clone()).await {
                Ok(_) => {
                    notes.acknowledge(line);
                    written += 1;
                }
                // Do not retry a discarded write, so that the test can see which writes were lost.
                Err(CommandError::Discarded { .. }) => written += 1,
                Err(_) => {}
            }
        }
        notes.record_applied(name, group.query((), Weak).await?.result);
        let has_changed = changed.is_condition_met();
        let generation_changes = group.take_generation_changes();
        assert_eq!(has_changed, !generation_changes.is_empty());
        for change in generation_changes {
            assert_eq!(change.number, group.status().generation_changes);
            changed = group.when().generation_changed();
            if let GenerationChangeCause::SplitBrain {
                commands,
                total_commands,
            } = change.cause
            {
                let Serialized(state) = change.state()?.ok_or("nothing was discarded")?;
                reports
                    .borrow_mut()
                    .push((name, state, (commands, total_commands)));
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Runs two sides that are partitioned from the start, heals the partition, and waits until all
/// hosts converge. Each host is listed with the number of lines that it writes. Returns the
/// acknowledged lines, the final state and the reports of discarded generations.
fn run_split_brain(
    seed: u64,
    config: &ConsensusConfig,
    left: &[(&'static str, u32)],
    right: &[(&'static str, u32)],
) -> (BTreeSet<Line>, BTreeSet<Line>, DiscardReports) {
    let notes = Observations::default();
    let reports = DiscardReports::default();
    let simulation = Simulation::new(seed).without_bootstrap();
    let mut simulation = simulation.duration(Duration::from_secs(180));
    let hosts: Vec<_> = left.iter().chain(right).copied().collect();
    for (name, lines) in hosts.iter().copied() {
        let notes = notes.clone();
        let reports = reports.clone();
        let config = config.clone();
        simulation = simulation.service(name, move |network| {
            run_member(
                network,
                config.clone(),
                name,
                lines,
                notes.clone(),
                reports.clone(),
            )
        });
    }
    let names =
        |part: &[(&'static str, u32)]| part.iter().map(|(name, _)| *name).collect::<Vec<_>>();
    let left = names(left);
    let right = names(right);
    let seen = notes.clone();
    let simulation = simulation.script(move |control| {
        let notes = seen.clone();
        let left = left.clone();
        let right = right.clone();
        let hosts = hosts.clone();
        async move {
            control.partition(left.clone(), right.clone());
            // The left side creates the older generation.
            control.pause(right.clone());
            control
                .wait_until(|| notes.leader_of(left[0]).is_some())
                .await;
            control.resume(right.clone());
            let expected: usize = hosts.iter().map(|(_, lines)| *lines as usize).sum();
            control
                .wait_until(|| {
                    notes.acknowledged().len() == expected
                        && hosts
                            .iter()
                            .all(|(host, _)| notes.leader_of(host).is_some())
                })
                .await;
            control.repair_all();
            control.sleep(Duration::from_secs(30)).await;
            let first = notes.leader_of(hosts[0].0);
            control
                .wait_until(|| {
                    hosts.iter().all(|(host, _)| {
                        notes.leader_of(host) == notes.leader_of(hosts[0].0)
                            && notes.applied_by(host) == notes.applied_by(hosts[0].0)
                    })
                })
                .await;
            assert!(first.is_some(), "the group should have a leader");
        }
    });
    simulation
        .run()
        .expect("the split brain should be resolved");
    let acknowledged = notes.acknowledged().into_iter().collect();
    (acknowledged, notes.applied_by("a"), reports)
}

fn of<'a>(lines: &'a BTreeSet<Line>, hosts: &'a [&str]) -> impl Iterator<Item = &'a Line> {
    lines
        .iter()
        .filter(move |line| hosts.contains(&&*line.host))
}

#[test]
fn the_older_generation_wins_and_the_other_reports_its_state() {
    let config = ConsensusConfig::default().with_recover_after(Duration::from_secs(60));
    let (acknowledged, surviving, reports) =
        run_split_brain(31, &config, &[("a", 2), ("b", 2)], &[("c", 5), ("d", 5)]);
    assert_eq!(acknowledged.len(), 14);
    assert!(of(&acknowledged, &["a", "b"]).eq(surviving.iter()));
    let reports = reports.borrow();
    let hosts: BTreeSet<_> = reports.iter().map(|(host, ..)| *host).collect();
    assert_eq!(hosts, BTreeSet::from(["c", "d"]));
    for (host, state, commands) in &*reports {
        let state: BTreeSet<Line> = state.iter().cloned().collect();
        assert!(of(&acknowledged, &["c", "d"]).eq(state.iter()), "{host}");
        assert_eq!(*commands, (10, 10));
    }
}

#[test]
fn an_older_generation_without_writes_yields() {
    let (acknowledged, surviving, reports) = run_split_brain(
        32,
        &ConsensusConfig::default(),
        &[("d", 0)],
        &[("a", 1), ("b", 0), ("c", 0)],
    );
    assert_eq!(acknowledged, surviving);
    let reports = reports.borrow();
    assert!(
        reports
            .iter()
            .all(|(host, state, _)| *host == "d" && state.is_empty())
    );
}
