//! The commands that delay and fail jobs, and that damage and show events.

use smalti_base::testing::Adapter;
use smalti_base::value;
use smalti_consensus::driver::{Input, Job};
use smalti_consensus::event_log::EventBatch;
use smalti_consensus::limits::{DiskLevel, NodeLimits};
use smalti_consensus::storage::{Damage, StorageError};
use smalti_consensus::testing::peer;

use super::trace::Detail;
use super::{CommandResult, Interpreter};
use crate::raft::names::name;
use crate::raft::words::number;

/// The kinds of jobs, as scripts name them.
const KINDS: [&str; 11] = [
    "apply", "restore", "reset", "capture", "recover", "encode", "read", "download", "backup",
    "events", "verify",
];

/// Returns the kind of a job.
pub(super) fn kind_of(job: &Job) -> String {
    match job {
        Job::Compute(computation) => format!("{computation:?}").to_lowercase(),
        Job::ReadChunk(..) | Job::ReadEvents(_) => "read".to_owned(),
        Job::WriteDownload(_) => "download".to_owned(),
        Job::WriteBackup(_) => "backup".to_owned(),
        Job::WriteEvents(_) => "events".to_owned(),
        Job::Verify => "verify".to_owned(),
    }
}

impl Interpreter {
    /// `defer KIND NODES` holds back the jobs of one kind until `finish KIND NODES`.
    /// `failjob KIND NODES` fails the oldest of those jobs. `failafter KIND NODES` finishes that
    /// job, and reports a failure of the disk in the same step.
    pub(super) fn jobs(&mut self, command: &str, words: &[&str]) -> CommandResult {
        let Some((kind, nodes)) = words.split_first().filter(|(kind, _)| KINDS.contains(kind))
        else {
            return Err(format!("{command} requires one of {KINDS:?}"));
        };
        self.each(nodes, |this, node| {
            let cluster = &mut this.cluster;
            let deferred = (node, (*kind).to_owned());
            if command == "defer" {
                cluster.hooks.deferred.insert(deferred);
                return Ok(());
            }
            let oldest = cluster
                .node(node)
                .jobs()
                .find(|(_, job)| kind_of(job) == *kind);
            let oldest = oldest.map(|(id, _)| id);
            cluster.hooks.deferred.remove(&deferred);
            if command == "failjob" {
                let failure = oldest.and_then(|id| cluster.harness.fail_job(&peer(node), id));
                cluster.input(node, failure.ok_or("no such job is deferred")?);
            }
            if command == "failafter" {
                let result = oldest.and_then(|id| cluster.harness.run_job(&peer(node), id));
                let result = result.ok_or("no such job is deferred")?;
                let failure = cluster.node_mut(node).disk.fail(0, StorageError::Closed);
                cluster.inputs(node, [result, failure]);
            }
            cluster.run_jobs(node);
            Ok(())
        })
    }

    /// `corrupt NODE COUNT` makes a node that is down lose its vote and its last entries.
    /// `corrupt NODE log|snapshot` reports damage to a running node. `space NODE LEVEL` sets the
    /// level of a node's disk. With `tight`, snapshots need a turn, which `turn` grants, and with
    /// `none`, no snapshot fits. With `filled`, one fits only instead of the node's copy. With
    /// `small`, a leader has room for one unsettled entry. With `scarce`, the level is normal, but
    /// only a few bytes are free.
    /// `damaged NODES` shows what the nodes know about their damage.
    pub(super) fn storage(&mut self, command: &str, words: &[&str]) -> CommandResult {
        if command == "damaged" {
            return self.each(words, |this, node| {
                let status = this
                    .cluster
                    .machine(node)
                    .ok_or("the node is down")?
                    .status();
                let is_suspended = status.flags.is_suspended;
                let is_repairing = status.flags.is_repairing;
                let is_retained = this.cluster.node(node).disk.image.is_damaged();
                let line = format!(
                    "  {}: suspended={is_suspended} repairing={is_repairing} \
                     retains_damaged_files={is_retained}",
                    name(node)
                );
                this.cluster.hooks.line(Detail::Events, &line);
                Ok(())
            });
        }
        let [node, what] = words else {
            return Err(format!("{command} requires a node and one more word"));
        };
        let node = number(node)?;
        let limits = |level| {
            let mut limits = NodeLimits::default();
            limits.disk.level = level;
            if level == DiskLevel::Exhausted {
                limits.disk.free = 0;
            }
            Input::Limits(limits)
        };
        let input = match (command, *what) {
            ("space", "normal") => limits(DiskLevel::Normal),
            ("space", "low") => limits(DiskLevel::Low),
            ("space", "exhausted") => limits(DiskLevel::Exhausted),
            ("space", "tight" | "turn" | "none") => {
                let machine = self.cluster.machine(node).ok_or("the node is down")?;
                let mut limits = NodeLimits::default();
                limits.disk.is_awaited = true;
                let saving = machine.status().saving;
                limits.turn = saving.filter(|_| *what == "turn");
                if *what == "none" {
                    limits.disk.free = 0;
                }
                Input::Limits(limits)
            }
            ("space", "scarce") => {
                let mut limits = NodeLimits::default();
                limits.disk.free = 8;
                limits.disk.spare = 8;
                limits.disk.reserve = 0;
                Input::Limits(limits)
            }
            ("space", "small") => {
                let mut limits = NodeLimits::default();
                limits.disk.reserve = 1;
                Input::Limits(limits)
            }
            ("space", "filled") => {
                let mut limits = NodeLimits::default();
                limits.disk.level = DiskLevel::Exhausted;
                limits.disk.free = 1;
                limits.disk.reserve = 0;
                Input::Limits(limits)
            }
            ("corrupt", "log") => Input::Damaged(Damage::Entries),
            ("corrupt", "snapshot") => Input::Damaged(Damage::Snapshot),
            (_, count) => {
                let count = count.parse().map_err(|_| format!("unknown word {count}"))?;
                self.cluster.node_mut(node).disk.image.corrupt(count);
                return Ok(());
            }
        };
        self.input(node, [input])
    }

    /// `failchunk NODE once|corrupt` fails the next read of a downloaded chunk.
    pub(super) fn fail_chunk(&mut self, words: &[&str]) -> CommandResult {
        let [node, kind] = words else {
            return Err("failchunk requires a node, and `once` or `corrupt`".to_owned());
        };
        let error = match *kind {
            "once" => StorageError::Disk {
                operation: "reading",
                cause: "scripted".to_owned(),
            },
            _ => StorageError::Corrupt {
                subject: "a chunk".to_owned(),
                detail: "scripted".to_owned(),
            },
        };
        self.cluster.harness.fail_chunk(&peer(number(node)?), error);
        Ok(())
    }

    /// `damage NODE OFFSET` damages a stored event, and a reader on the node notices that unless
    /// `unnoticed` follows. `lose NODE OFFSET` declares an event lost. `events NODES` shows the
    /// intact events.
    pub(super) fn events(&mut self, command: &str, words: &[&str]) -> CommandResult {
        if command == "events" {
            return self.each(words, |this, node| {
                let events = this.cluster.node(node).events.intact();
                let events = events.flat_map(EventBatch::iter).map(|(offset, event)| {
                    let event: String = value::decode(&event).expect("a list emits strings");
                    format!(" {offset}:{event}")
                });
                let line = format!("  {} stores{}", name(node), events.collect::<String>());
                this.cluster.hooks.line(Detail::Events, &line);
                Ok(())
            });
        }
        let [node, offset, options @ ..] = words else {
            return Err(format!("{command} requires a node and an offset"));
        };
        let node = number(node)?;
        let offset: u64 = offset.parse().map_err(|_| "invalid offset")?;
        if command == "lose" {
            return self.input(node, [Input::DeclareEventsLost(offset..offset + 1)]);
        }
        let report = self.cluster.harness.damage_event(&peer(node), offset);
        let report = report.ok_or("the node does not store the event")?;
        match options {
            ["unnoticed"] => Ok(()),
            _ => self.input(node, [report]),
        }
    }
}
