//! The queue of a producer, which encodes each message once for all subscriptions.
//!
//! Messages are appended to an open segment. The segment is sealed into an immutable `Bytes` when
//! it is full or when a writer has nothing else to send. An idle producer therefore sends each
//! message immediately, and a busy producer sends whole segments. A sealed segment is released
//! after every subscription has taken it.
//!
//! Subscriptions with equal criteria share a separate send queue. A message is still encoded only
//! once, and is copied into each send queue whose criteria match. A message that no send queue
//! needs is not encoded.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use smalti_base::time::WallTime;

use super::interface::{Config, PushError, SubscriptionId};
use super::selected::SelectedQueues;
use super::send_queue::{QueueCursor, SendQueue};
use super::undelivered::Undelivered;
use crate::datum::{Datum, EncodeError};
use crate::streams::criteria::MissingFields;
use crate::streams::history::{Buffer, RETAINED_MIN};
use crate::streams::segment::{DATUM_LEN_MAX, DatumTooLarge};

/// The size in bytes from which pre-encoded messages are sent without a copy. For smaller messages,
/// a separate write would cost more than the copy.
pub(super) const ZERO_COPY_LEN_MIN: usize = 16 * 1_024;
/// The maximum capacity in bytes of the scratch buffer that is reused between messages.
const SCRATCH_LEN_MAX: usize = 1_024 * 1_024;

/// The send queues of a producer. A subscription refers to its send queue by the number among the
/// `selected` ones, or by `None` if it has no criteria.
#[cfg_attr(test, derive(Clone))]
pub(super) struct MessageQueue<W> {
    /// The send queue of the subscriptions without criteria, which also has the history.
    pub(super) all: SendQueue<W>,
    pub(super) selected: SelectedQueues<W>,
    /// The sequence number of the next message.
    pub(super) next: u64,
    pub(super) undelivered: Option<Undelivered>,
    pub(super) fields: MissingFields,
    /// The task that waits until a message lacks a field.
    pub(super) field_watcher: Option<W>,
    /// The buffer for encoding a message before it is copied into the send queues.
    scratch: BytesMut,
}

/// A send queue, and the collection to which it passes its undelivered messages.
pub(super) struct QueueParts<'a, W> {
    pub(super) send_queue: &'a mut SendQueue<W>,
    pub(super) undelivered: &'a mut Option<Undelivered>,
}

impl<W> MessageQueue<W> {
    pub(super) fn new(config: &Config) -> Self {
        let mut all = SendQueue::new(false, config.segment_len);
        all.history = config.history.clone().map(|limits| {
            let mut history = Buffer::new(limits, RETAINED_MIN);
            if config.has_fold {
                history.attach_fold();
            }
            history
        });
        Self {
            all,
            selected: SelectedQueues::new(config.capacity, config.segment_len),
            next: 0,
            undelivered: config.collects_undelivered.then(Undelivered::default),
            fields: MissingFields::default(),
            field_watcher: None,
            scratch: BytesMut::new(),
        }
    }

    /// Returns whether only the unfiltered send queue is in use, which is the common case and the
    /// fast path.
    pub(super) fn has_one_send_queue(&self) -> bool {
        self.selected.is_empty() && self.undelivered.is_none()
    }

    /// Returns the size of all send queues in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.all.bytes() + self.selected.totals().bytes
    }

    pub(super) fn get(&self, selected: Option<usize>) -> &SendQueue<W> {
        let send_queue = selected.map_or(Some(&self.all), |number| self.selected.get(number));
        send_queue.expect("a send queue outlives its subscriptions")
    }

    pub(super) fn parts(&mut self, selected: Option<usize>) -> QueueParts<'_, W> {
        let send_queue = match selected {
            None => Some(&mut self.all),
            Some(number) => self.selected.get_mut(number),
        };
        QueueParts {
            send_queue: send_queue.expect("a send queue outlives its subscriptions"),
            undelivered: &mut self.undelivered,
        }
    }

    /// Returns a new cursor at the next message.
    pub(super) fn join(&mut self, selected: Option<usize>) -> QueueCursor {
        let next = self.next;
        self.parts(selected).send_queue.subscribe(next)
    }

    /// Discards the queued messages of a cursor, and returns its writer if that is idle.
    pub(super) fn leave(
        &mut self,
        id: SubscriptionId,
        selected: Option<usize>,
        cursor: &QueueCursor,
    ) -> Option<W> {
        let parts = self.parts(selected);
        parts.send_queue.unsubscribe(cursor, parts.undelivered);
        parts.send_queue.idle.remove(&id)
    }

    /// Appends a message to each send queue that needs it, and adds their idle writers to `woken`.
    /// The message consumes a sequence number even if there is no such queue.
    #[inline]
    pub(super) fn append<D: Datum>(
        &mut self,
        message: &D,
        encode: impl FnOnce(&D, &mut BytesMut) -> Result<(), EncodeError>,
        wall: impl Fn() -> WallTime,
        woken: &mut Vec<W>,
    ) -> Result<(), PushError> {
        let sequence = self.next;
        let encode = |out: &mut BytesMut| encode(message, out).map_err(PushError::Encode);
        if !self.has_one_send_queue() {
            if self.fields.observe(message) {
                woken.extend(self.field_watcher.take());
            }
            self.append_selected(message, encode, wall)?;
            woken.extend(self.selected.take_idle().flat_map(BTreeMap::into_values));
        } else if self.all.needs_messages() {
            match zero_copy_bytes(message) {
                Some(encoded) => self.all.append_zero_copy(sequence, wall, encoded)?,
                None => self.all.append(sequence, wall, encode)?,
            }
        }
        self.next += 1;
        if !self.all.idle.is_empty() {
            woken.extend(std::mem::take(&mut self.all.idle).into_values());
        }
        Ok(())
    }

    fn append_selected<D: Datum>(
        &mut self,
        message: &D,
        encode: impl FnOnce(&mut BytesMut) -> Result<(), PushError>,
        wall: impl Fn() -> WallTime,
    ) -> Result<(), PushError> {
        let sequence = self.next;
        let count = usize::from(self.all.needs_messages()) + self.selected.select(message);
        if count == 0 && self.undelivered.is_none() {
            return Ok(());
        }
        let at = wall();
        let mut append = |append: &dyn Fn(&mut SendQueue<W>) -> Result<(), PushError>| {
            self.selected.append(append)?;
            if self.all.needs_messages() {
                append(&mut self.all)
            } else {
                Ok(())
            }
        };
        if let (Some(encoded), None) = (zero_copy_bytes(message), &self.undelivered) {
            return append(&|queue| queue.append_zero_copy(sequence, || at, encoded.clone()));
        }
        // Encode into a separate buffer, so that a faulty encoder cannot damage a send queue.
        if self.scratch.capacity() > SCRATCH_LEN_MAX {
            self.scratch = BytesMut::new();
        }
        self.scratch.clear();
        encode(&mut self.scratch)?;
        let encoded = &self.scratch[..];
        let len = encoded.len();
        if len > DATUM_LEN_MAX {
            return Err(DatumTooLarge { len }.into());
        }
        append(&|queue| {
            queue.append(
                sequence,
                || at,
                |out| {
                    out.extend_from_slice(encoded);
                    Ok(())
                },
            )
        })?;
        if let Some(undelivered) = &mut self.undelivered {
            undelivered.sent(sequence, count, encoded);
        }
        Ok(())
    }

    /// Takes the idle writers of all send queues.
    pub(super) fn take_idle(&mut self) -> impl Iterator<Item = W> {
        self.selected.select_all();
        let all = std::mem::take(&mut self.all.idle);
        let idle = self.selected.take_idle().chain([all]);
        idle.flat_map(BTreeMap::into_values)
    }
}

fn zero_copy_bytes<D: Datum>(message: &D) -> Option<Bytes> {
    let encoded = message.encoded()?;
    (encoded.len() >= ZERO_COPY_LEN_MIN).then(|| encoded.clone())
}
