//! Reads single messages from this node's copy of a log, or from another member if it is damaged.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::id::{Digest, GroupId};
use smalti_base::schema::Schema;
use smalti_base::time::WallTime;
use smalti_consensus::Generation;
use smalti_consensus::events::{EventBatch, EventType};
use smalti_messaging::datum::{Datum, decode_with_schema};

use super::error::LogError;
use crate::groups::outputs::{EventClient, EventRead, EventReader, EventStore};
use crate::groups::{Group, Groups, StateMachine, Stopped};

/// Returns the schema of `event_type`, or `None` if its digest is `own`.
pub(super) fn foreign_schema(event_type: &EventType, own: Digest) -> Option<Schema> {
    let description = event_type.description.as_ref();
    Schema::from_bytes(description.filter(|_| event_type.digest != own)?).ok()
}

/// A reader that is efficient for ascending offsets.
pub(super) struct MessageFetcher {
    groups: Groups,
    group: GroupId,
    store: Arc<EventStore>,
    reader: EventReader,
    /// The generation to which the buffered messages belong.
    generation: Option<Generation>,
    /// The consecutive messages that the last read has returned.
    buffered: VecDeque<(u64, Bytes, WallTime, Option<Arc<Schema>>)>,
}

impl MessageFetcher {
    pub(super) fn new<M: StateMachine>(group: &Group<M>) -> Self {
        let store = group.event_store().clone();
        Self {
            groups: group.groups().clone(),
            group: group.id(),
            reader: EventReader::new(store.clone()),
            store,
            generation: None,
            buffered: VecDeque::new(),
        }
    }

    /// Returns the message at `offset` and its timestamp. Cancel safe.
    pub(super) async fn fetch<T: Datum>(&mut self, offset: u64) -> Result<(T, WallTime), LogError> {
        loop {
            let status = self.store.status();
            if std::mem::replace(&mut self.generation, status.generation) != status.generation {
                self.buffered.clear();
            }
            while self.buffered.front().is_some_and(|it| it.0 < offset) {
                self.buffered.pop_front();
            }
            if let Some((_, bytes, at, schema)) = self.buffered.front().filter(|it| it.0 == offset)
            {
                let message = decode_with_schema(bytes.clone(), schema.as_deref());
                return Ok((
                    message.map_err(|error| LogError::Undecodable { offset, error })?,
                    *at,
                ));
            }
            let end = status.lineage.end();
            match self.reader.read(offset).await {
                EventRead::Events(batches) => self.buffer(batches, T::schema()),
                EventRead::Trimmed(first) => return Err(LogError::NotRetained { offset, first }),
                EventRead::Damaged(_) | EventRead::Failed(_) => {
                    let copy =
                        EventClient::fetch(&self.groups, self.group, &status.lineage, offset);
                    let batch = Box::pin(copy).await.ok_or(LogError::Damaged { offset })?;
                    self.buffer(vec![batch], T::schema());
                }
                EventRead::End => return Err(LogError::InvalidOffset { offset, end }),
                EventRead::Stopped => return Err(Stopped::Closed.into()),
            }
        }
    }

    fn buffer(&mut self, batches: Vec<EventBatch>, own: Digest) {
        self.buffered.clear();
        let (mut known, mut schema) = (None, None);
        for EventBatch { event_type, events } in batches {
            if known.replace(event_type.digest) != Some(event_type.digest) {
                schema = foreign_schema(&event_type, own).map(Arc::new);
            }
            let at = events.time.wall;
            let messages = events
                .iter()
                .map(|(offset, it)| (offset, it, at, schema.clone()));
            self.buffered.extend(messages);
        }
    }
}
