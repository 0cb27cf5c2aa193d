//! Collects the chunks of a download, and decides when to move them from memory to the store.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use smalti_base::id::Digest;

use crate::ids::Position;
use crate::storage::{Chunk, DownloadPart, Manifest};

/// The size of one write, as a multiple of the buffer length.
const PART_FACTOR: u64 = 2;

/// The amount of unwritten data at which no further chunks are requested, as a multiple of the
/// buffer length. This backpressure bounds the memory if the disk is slower than the network.
const BACKLOG_FACTOR: u64 = 8;

/// The verified chunks of a download. They are reused if the next manifest lists them too.
#[derive(Debug)]
pub(super) struct ReceivedChunks {
    /// See [`Gap::buffer_len`](super::Gap::buffer_len).
    buffer_len: u64,
    /// The name of the current manifest, and the digest of its first chunk. That chunk stays in
    /// memory, because the consensus task reads the snapshot's header.
    current: Option<((Position, Digest), Digest)>,
    chunks: BTreeMap<Digest, Chunk>,
    len_bytes: u64,
    /// The chunks in memory that have not been written, in order of arrival.
    buffered: VecDeque<Digest>,
    buffered_len: u64,
    /// The chunks in the file of an abandoned snapshot. They are copied to the current file, so
    /// that repeated attempts do not fill the disk.
    reused: VecDeque<Digest>,
}

impl ReceivedChunks {
    pub(super) const fn new(buffer_len: u64) -> Self {
        Self {
            buffer_len,
            current: None,
            chunks: BTreeMap::new(),
            len_bytes: 0,
            buffered: VecDeque::new(),
            buffered_len: 0,
            reused: VecDeque::new(),
        }
    }

    /// Continues with the snapshot of `manifest`, and drops the chunks that it does not list.
    pub(super) fn select(&mut self, manifest: &Manifest) {
        let current = manifest.chunks.first().map(|it| (manifest.name(), *it));
        if current == self.current {
            return;
        }
        let mut previous = self.take();
        self.current = current;
        for (number, digest) in manifest.chunks.iter().enumerate() {
            match previous.remove(digest) {
                Some(Chunk::Memory(bytes)) => self.insert(*digest, bytes),
                Some(stored) if number > 0 => {
                    self.len_bytes += stored.len_bytes();
                    self.chunks.insert(*digest, stored);
                    self.reused.push_back(*digest);
                }
                _ => {}
            }
        }
    }

    /// Returns the total size of the chunks.
    pub(super) const fn len_bytes(&self) -> u64 {
        self.len_bytes
    }

    /// Returns the size of the chunks that do not wait for a write.
    pub(super) const fn written_len(&self) -> u64 {
        self.len_bytes - self.buffered_len
    }

    /// Returns whether the chunks of a large snapshot are moved to the store.
    pub(super) const fn uses_store(&self) -> bool {
        self.buffer_len < u64::MAX
    }

    pub(super) fn contains(&self, digest: &Digest) -> bool {
        self.chunks.contains_key(digest)
    }

    pub(super) fn insert(&mut self, digest: Digest, bytes: Bytes) {
        if self.contains(&digest) {
            return;
        }
        if self.current.is_some_and(|(_, first)| first != digest) {
            self.buffered.push_back(digest);
            self.buffered_len += bytes.len() as u64;
        }
        self.len_bytes += bytes.len() as u64;
        self.chunks.insert(digest, Chunk::Memory(bytes));
    }

    /// Returns whether the download must wait for the disk before it requests more chunks.
    pub(super) const fn is_backlogged(&self) -> bool {
        self.buffered_len > self.buffer_len.saturating_mul(BACKLOG_FACTOR)
    }

    /// Returns whether [`unwritten_part`](Self::unwritten_part) returns a part.
    pub(super) fn needs_write(&self) -> bool {
        self.buffered_len > self.buffer_len || !self.reused.is_empty()
    }

    /// Returns the next chunks to write, up to the one that reaches `len_max` bytes. They remain
    /// unwritten until they are passed to [`part_written`](Self::part_written).
    pub(super) fn unwritten_part(&self, len_max: u64) -> Option<DownloadPart> {
        let (snapshot, _) = self.current.filter(|_| self.needs_write())?;
        let mut chunks = Vec::new();
        let mut len = 0;
        for digest in self.buffered.iter().chain(&self.reused) {
            let chunk = &self.chunks[digest];
            chunks.push((*digest, chunk.clone()));
            len += chunk.len_bytes();
            if len >= self.buffer_len.saturating_mul(PART_FACTOR).min(len_max) {
                break;
            }
        }
        Some(DownloadPart { snapshot, chunks })
    }

    /// Replaces chunks with their handles. The part may belong to an abandoned download.
    pub(super) fn part_written(&mut self, part: &DownloadPart) {
        if self.current.is_none_or(|(name, _)| name != part.snapshot) {
            return;
        }
        for (digest, chunk) in &part.chunks {
            if self.buffered.front() == Some(digest) {
                self.buffered.pop_front();
                self.buffered_len -= chunk.len_bytes();
            } else if self.reused.front() == Some(digest) {
                self.reused.pop_front();
            } else {
                continue;
            }
            self.chunks.insert(*digest, chunk.clone());
        }
    }

    /// Removes and returns all chunks.
    pub(super) fn take(&mut self) -> BTreeMap<Digest, Chunk> {
        std::mem::replace(self, Self::new(self.buffer_len)).chunks
    }
}
