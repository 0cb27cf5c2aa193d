//! Runs the jobs of a node, and checks the rules for its events and backups.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;

use super::events::each_event;
use super::{Harness, Node};
use crate::driver::{Input, Job, JobId, JobResult};
use crate::event_log::{EventEpoch, EventWrite};
use crate::replica::SnapshotHeader;
use crate::storage::{Chunk, ChunkHandle, Damage, StorageError, Write};

/// The events of all nodes.
#[derive(Debug, Default)]
pub(super) struct EventLedger {
    events: BTreeMap<(EventEpoch, u64), Bytes>,
    /// The highest offset before which a committed entry has ended the retention of events.
    trimmed: u64,
    /// Whether the test has damaged an event, so that a node may be unable to obtain it.
    has_damage: bool,
}

impl EventLedger {
    /// Records the first offset that the applied state of a node retains.
    pub(super) fn record_retention(&mut self, first: u64) {
        self.trimmed = self.trimmed.max(first);
    }

    /// Checks that all nodes store the same bytes for an event.
    pub(super) fn check_write(&mut self, peer: &PeerId, write: &EventWrite) {
        for event in each_event(&write.copied) {
            let emitted = self.events.get(&(event.epoch, event.first));
            assert!(
                emitted == Some(&event.bytes),
                "{peer} copies {event:?}, but a member has emitted {emitted:?}"
            );
        }
        for event in each_event(&write.emitted) {
            let key = (event.epoch, event.first);
            self.events.entry(key).or_insert(event.bytes);
        }
    }

    /// Checks that a write replaces the snapshot only after the events and backups are durable.
    pub(super) fn check_snapshot(&self, peer: &PeerId, node: &mut Node, write: &Write) {
        if let Some(chunk) = write.staged.as_ref().filter(|chunk| chunk.number == 0) {
            let header = chunk
                .bytes
                .in_memory()
                .map(|bytes| SnapshotHeader::take(bytes));
            node.staged = header.and_then(Result::ok).map(|(header, _)| header);
        }
        if write.snapshot.is_none() {
            return;
        }
        assert!(
            !node
                .jobs()
                .any(|(_, job)| matches!(job, Job::WriteBackup(_))),
            "{peer} replaces its snapshot before its backup is durable"
        );
        let header = node.staged.as_ref().expect("the first chunk is staged");
        let retained = header
            .lineage
            .ranges_from(header.first_event.max(self.trimmed));
        for range in retained.filter(|_| !self.has_damage) {
            for offset in range.offsets() {
                assert!(
                    node.events.is_durable(range.epoch, offset),
                    "{peer} saves a snapshot before event {offset} is durable"
                );
            }
        }
    }
}

/// The error with which the next read of one of a node's downloaded chunks fails.
pub(super) type ChunkFault = Arc<Mutex<Option<StorageError>>>;

/// A downloaded chunk that the simulated store has written.
#[derive(Debug)]
struct DownloadedChunk(Bytes, ChunkFault);

impl ChunkHandle for DownloadedChunk {
    fn len_bytes(&self) -> u64 {
        self.0.len() as u64
    }

    fn read(&self) -> Result<Bytes, StorageError> {
        let fault = self.1.lock().ignore_poison().take();
        fault.map_or_else(|| Ok(self.0.clone()), Err)
    }
}

impl Harness {
    /// Queues a job that a node has emitted. A crash discards the queued jobs.
    pub fn start_job(&mut self, peer: &PeerId, id: JobId, job: Job) {
        self.node_mut(peer).jobs.insert(id, job);
    }

    /// Runs a queued job, and returns the input that reports its result. The caller must pass the
    /// input to the node before any other step. Returns `None` if the job is not queued.
    pub fn run_job(&mut self, peer: &PeerId, id: JobId) -> Option<Input> {
        let node = self.node_mut(peer);
        let result = match node.jobs.remove(&id)? {
            Job::Compute(computation) => computation.run(),
            _ if node.disk.has_failed() => JobResult::Failed(StorageError::Closed),
            Job::ReadChunk(position, number) => JobResult::Chunk(node.disk.chunk(position, number)),
            Job::WriteDownload(mut part) => {
                for (_, chunk) in &mut part.chunks {
                    let bytes = chunk.read().expect("simulated chunks can be read");
                    *chunk =
                        Chunk::Stored(Arc::new(DownloadedChunk(bytes, node.chunk_fault.clone())));
                }
                JobResult::DownloadWritten(part)
            }
            Job::WriteBackup(backup) => {
                node.backed_up = Some(backup.version.generation);
                JobResult::BackupWritten
            }
            Job::WriteEvents(write) => {
                JobResult::EventsWritten(Box::new(node.events.write(&write)))
            }
            Job::ReadEvents(range) => node.events.read(range),
            Job::Verify => JobResult::Verified(node.events.damaged().map(Damage::Events).collect()),
        };
        Some(Input::JobFinished(id, result))
    }

    /// Fails a queued job that uses the disk, and returns the input that reports the result. A read
    /// fails without further consequences, and a write fails the whole disk. A computation or a
    /// verification cannot fail, so it runs.
    pub fn fail_job(&mut self, peer: &PeerId, id: JobId) -> Option<Input> {
        let node = self.node_mut(peer);
        let result = match node.jobs.get(&id)? {
            Job::Compute(_) | Job::Verify => return self.run_job(peer, id),
            Job::ReadChunk(..) => JobResult::Chunk(None),
            Job::ReadEvents(_) => JobResult::Events(Vec::new()),
            Job::WriteDownload(_) | Job::WriteBackup(_) | Job::WriteEvents(_) => {
                let error = StorageError::Full {
                    operation: "running a job",
                };
                // The job's result reports the failure instead of this input.
                let _ = node.disk.fail(0, error.clone());
                JobResult::Failed(error)
            }
        };
        node.jobs.remove(&id);
        Some(Input::JobFinished(id, result))
    }

    /// Makes the next read of a chunk that `peer` has downloaded fail with `error`.
    pub fn fail_chunk(&mut self, peer: &PeerId, error: StorageError) {
        self.node_mut(peer).chunk_error = Some(error.clone());
        *self.node_mut(peer).chunk_fault.lock().ignore_poison() = Some(error);
    }

    /// Damages the stored event at `offset`. Returns the input with which a reader on the node
    /// would report the damage, or `None` if the node does not store the event.
    pub fn damage_event(&mut self, peer: &PeerId, offset: u64) -> Option<Input> {
        let range = self.node_mut(peer).events.damage(offset)?;
        self.events.has_damage = true;
        Some(Input::Damaged(Damage::Events(range)))
    }
}
