//! Reads single messages from this node's copy of a log, or from another member if it is damaged.

use std::collections::VecDeque;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::time::WallTime;
use smalti_collections::log::StoredMessage;
use smalti_consensus::event_log::EventBatch;
use smalti_consensus::ids::Generation;

use super::admin::ExportedLog;
use super::error::LogError;
use crate::groups::clients::EventClient;
use crate::groups::{Groups, Stopped};
use crate::store::events::file::READ_LEN;
use crate::store::events::reader::EventRead;

/// The reason why a member cannot provide a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FetchError {
    NotRetained { offset: u64, first: u64 },
    InvalidOffset { offset: u64, end: u64 },
    Damaged { offset: u64 },
    Stopped,
}

impl From<FetchError> for LogError {
    fn from(error: FetchError) -> Self {
        match error {
            FetchError::NotRetained { offset, first } => Self::NotRetained { offset, first },
            FetchError::InvalidOffset { offset, end } => Self::InvalidOffset { offset, end },
            FetchError::Damaged { offset } => Self::Damaged { offset },
            FetchError::Stopped => Stopped::Closed.into(),
        }
    }
}

/// A reader that is efficient for ascending offsets.
#[derive(Default)]
pub(super) struct MessageFetcher {
    /// The number of messages that the next read returns in addition to the first one.
    read_ahead: u64,
    /// The offset after the last read.
    read_end: u64,
    /// The generation to which the buffered messages belong.
    generation: Option<Generation>,
    /// The consecutive messages that the last read has returned.
    buffered: VecDeque<(u64, Bytes, WallTime)>,
}

impl MessageFetcher {
    /// Returns whether the message at `offset` is buffered, or follows the buffered ones.
    pub(super) fn continues_at(&self, offset: u64) -> bool {
        let ends = self.buffered.front().zip(self.buffered.back());
        ends.is_some_and(|(first, last)| (first.0..=last.0 + 1).contains(&offset))
    }

    /// Returns the encoded message at `offset`, which may be the copy of a dead letter. Cancel
    /// safe.
    pub(super) async fn fetch(
        &mut self,
        groups: &Groups,
        log: &ExportedLog,
        offset: u64,
    ) -> Result<StoredMessage, FetchError> {
        match self.fetch_event(groups, log, offset).await {
            Ok((event, timestamp)) => Ok(StoredMessage { event, timestamp }),
            Err(error) => log.shared.state().copy(offset).ok_or(error),
        }
    }

    async fn fetch_event(
        &mut self,
        groups: &Groups,
        log: &ExportedLog,
        offset: u64,
    ) -> Result<(Bytes, WallTime), FetchError> {
        loop {
            let status = log.store.status();
            if std::mem::replace(&mut self.generation, status.generation) != status.generation {
                self.buffered.clear();
            }
            while self
                .buffered
                .front()
                .is_some_and(|(first, ..)| *first < offset)
            {
                self.buffered.pop_front();
            }
            if let Some((first, bytes, timestamp)) = self.buffered.front()
                && *first == offset
            {
                return Ok((bytes.clone(), *timestamp));
            }
            let end = status.lineage.end();
            // A single lookup reads one batch, and a reader that continues reads more each time.
            // Such a reader may skip the messages of other workers.
            if offset
                .checked_sub(self.read_end)
                .is_none_or(|gap| gap > self.read_ahead)
            {
                self.read_ahead = 0;
            }
            let offsets = offset..offset.saturating_add(self.read_ahead).saturating_add(1);
            match log.store.read(offsets, READ_LEN).await {
                EventRead::Events(batches) => self.buffer(batches),
                EventRead::Trimmed(first) => return Err(FetchError::NotRetained { offset, first }),
                EventRead::Damaged(_) | EventRead::Failed => {
                    let copy = EventClient::fetch(groups, log.group, &status.lineage, offset);
                    let batch = Box::pin(copy).await.ok_or(FetchError::Damaged { offset })?;
                    self.buffer(vec![batch]);
                }
                EventRead::End => return Err(FetchError::InvalidOffset { offset, end }),
                EventRead::Stopped => return Err(FetchError::Stopped),
            }
        }
    }

    fn buffer(&mut self, batches: Vec<EventBatch>) {
        self.buffered.clear();
        for batch in batches {
            let messages = batch
                .iter()
                .map(|(offset, bytes)| (offset, bytes, batch.time.wall));
            self.buffered.extend(messages);
        }
        self.read_end = self.buffered.back().map_or(0, |(last, ..)| last + 1);
        self.read_ahead = self.buffered.len() as u64 * 4;
    }
}
