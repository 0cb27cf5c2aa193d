//! Reads single messages from this node's copy of a log, or from another member if it is damaged.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use smalti_base::id::GroupId;
use smalti_base::time::WallTime;
use smalti_base::value;
use smalti_collections::log::{StoredMessage, split_key};
use smalti_consensus::Generation;
use smalti_consensus::events::EventBatch;

use super::error::LogError;
use super::machine::LogShared;
use crate::groups::outputs::EventClient;
use crate::groups::{Groups, Stopped};
use crate::store::events::file::READ_LEN;
use crate::store::events::reader::{EventRead, EventStore};

/// A reader that is efficient for ascending offsets.
pub(super) struct MessageFetcher {
    groups: Groups,
    group: GroupId,
    store: Arc<EventStore>,
    shared: Arc<LogShared>,
    /// The maximum number of messages that one read returns.
    read_ahead: u64,
    /// The generation to which the buffered messages belong.
    generation: Option<Generation>,
    /// The consecutive messages that the last read has returned.
    buffered: VecDeque<(u64, Bytes, WallTime)>,
}

impl MessageFetcher {
    pub(super) fn new(
        groups: Groups,
        group: GroupId,
        store: Arc<EventStore>,
        shared: Arc<LogShared>,
    ) -> Self {
        Self {
            groups,
            group,
            store,
            shared,
            read_ahead: 1,
            generation: None,
            buffered: VecDeque::new(),
        }
    }

    /// Returns the message at `offset` and its timestamp. Cancel safe.
    pub(super) async fn fetch<T: DeserializeOwned>(
        &mut self,
        offset: u64,
    ) -> Result<(T, WallTime), LogError> {
        let StoredMessage { event, timestamp } = self.fetch_stored(offset).await?;
        match value::decode(split_key(&event).1) {
            Ok(message) => Ok((message, timestamp)),
            Err(error) => Err(LogError::Undecodable { offset, error }),
        }
    }

    /// Returns the encoded message at `offset`, which may be the copy of a dead letter. Cancel
    /// safe.
    pub(super) async fn fetch_stored(&mut self, offset: u64) -> Result<StoredMessage, LogError> {
        match self.fetch_event(offset).await {
            Ok((event, timestamp)) => Ok(StoredMessage { event, timestamp }),
            Err(error) => self.shared.state().copy(offset).ok_or(error),
        }
    }

    async fn fetch_event(&mut self, offset: u64) -> Result<(Bytes, WallTime), LogError> {
        loop {
            let status = self.store.status();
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
            let offsets = offset..offset.saturating_add(self.read_ahead);
            self.read_ahead = self.read_ahead.saturating_mul(4);
            match self.store.read(offsets, READ_LEN).await {
                EventRead::Events(batches) => self.buffer(batches),
                EventRead::Trimmed(first) => return Err(LogError::NotRetained { offset, first }),
                EventRead::Damaged(_) | EventRead::Failed => {
                    let copy =
                        EventClient::fetch(&self.groups, self.group, &status.lineage, offset);
                    let batch = Box::pin(copy).await.ok_or(LogError::Damaged { offset })?;
                    self.buffer(vec![batch]);
                }
                EventRead::End => return Err(LogError::InvalidOffset { offset, end }),
                EventRead::Stopped => return Err(Stopped::Closed.into()),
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
    }
}
