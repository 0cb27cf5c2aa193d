//! Appends lines to a log.

use futures_util::{StreamExt as _, stream};
use smalti::groups::Gateway;
use smalti::logs::{Log, LogError, LogRefusal};
use smalti::primitives::Bytes;
use smalti::{Random as _, SecretKey};
use smalti_base::value::decode;

use super::input::Fields;
use super::{PartlyStored, Sink};
use crate::Failure;
use crate::data::output::note;
use crate::data::untyped::Untyped;
use crate::data::write::explain_append;

/// A message with its key.
pub(super) struct KeyedMessage {
    key: Option<Bytes>,
    message: Untyped,
}

impl KeyedMessage {
    fn parse(Fields { key, value }: Fields) -> Result<Self, String> {
        let value = value.ok_or("a line for a log needs the field `value`")?;
        let message = decode(&value).map_err(|error| format!("the value is refused: {error}"))?;
        let key = match key.map(|key| decode(&key)) {
            None | Some(Ok(Untyped::Null)) => None,
            Some(Ok(Untyped::String(key))) => Some(key.into()),
            Some(Ok(Untyped::Bytes(key))) => Some(key),
            Some(_) => return Err("the key of a message must be a string or `$bytes`".to_owned()),
        };
        Ok(Self { key, message })
    }
}

/// A log, to which the load appends as a named producer.
///
/// Safety: appends are not atomic, but the log refuses a sequence number after a gap. No line is
/// therefore stored after one that has failed, and a retry stores no line twice.
pub(super) struct LogSink {
    log: Log<Untyped, Gateway>,
    producer: String,
    next_sequence: u64,
    last_offset: Option<u64>,
    /// Whether the log may still receive an append with the sequence number 0.
    may_start_again: bool,
}

impl LogSink {
    pub(super) fn new(log: Log<Untyped, Gateway>) -> Self {
        // The node's id is not unique if it belongs to an operator.
        let random = SecretKey::random().peer_id();
        Self {
            log,
            producer: format!("smalti-append-{}", random.short()),
            next_sequence: 0,
            last_offset: None,
            may_start_again: false,
        }
    }

    pub(super) const fn last_offset(&self) -> Option<u64> {
        self.last_offset
    }

    /// Removes the producer from the log, which has room for a limited number of them.
    pub(super) async fn close(&self) {
        // Safety: without the producer, the log would accept a delayed first message again.
        if self.next_sequence > 0
            && !self.may_start_again
            && let Err(error) = self.log.forget_producer(&self.producer).await
        {
            let producer = &self.producer;
            note(format_args!(
                "warning: the log may retain the producer {producer}: {error}"
            ));
        }
    }

    async fn attempt(&mut self, messages: &[KeyedMessage]) -> Result<(), PartlyStored<LogError>> {
        let (log, producer) = (&self.log, &self.producer);
        let numbered = stream::iter(messages.iter().zip(self.next_sequence..));
        let appends = numbered.map(|(KeyedMessage { key, message }, sequence)| async move {
            let keyed = key.as_ref().map(|key| log.with_key(key));
            let log = keyed.as_ref().unwrap_or(log);
            log.append_once(producer, sequence, message.clone()).await
        });
        let results: Vec<_> = appends.buffered(messages.len()).collect().await;
        // A success proves that the earlier messages are stored, even if their results are lost.
        let stored = results.iter().rposition(Result::is_ok);
        let stored = stored.map_or(0, |last| last + 1);
        self.next_sequence += stored as u64;
        if let Some(Ok(last)) = results[..stored].last() {
            self.last_offset = last.offset();
        }
        let errors = results.into_iter().skip(stored).filter_map(Result::err);
        let errors = Vec::from_iter(errors);
        let Some(error) = errors.first().cloned() else {
            return Ok(());
        };
        let uncertain = errors.iter().take_while(|it| it.may_have_applied()).count();
        self.may_start_again |= uncertain > 0 && self.next_sequence == 0;
        Err(PartlyStored {
            stored,
            uncertain,
            error,
        })
    }
}

impl Sink for LogSink {
    type Item = KeyedMessage;

    fn parser(&self) -> impl Fn(Fields) -> Result<KeyedMessage, String> + Send + 'static {
        KeyedMessage::parse
    }

    async fn store(&mut self, messages: Vec<KeyedMessage>) -> Result<(), PartlyStored<Failure>> {
        let Err(mut partly) = self.attempt(&messages).await else {
            return Ok(());
        };
        // The input has paused for so long that retention has removed all of its messages.
        let has_expired = partly.error == LogError::Refused(LogRefusal::ProducerExpired);
        if has_expired {
            self.next_sequence = 0;
        }
        // A second attempt finds the results that were lost with a gateway.
        if has_expired || partly.uncertain > 0 {
            let Err(retried) = self.attempt(&messages[partly.stored..]).await else {
                return Ok(());
            };
            let still_uncertain = partly.uncertain.saturating_sub(retried.stored);
            partly = PartlyStored {
                stored: partly.stored + retried.stored,
                uncertain: retried.uncertain.max(still_uncertain),
                error: retried.error,
            };
        }
        Err(PartlyStored {
            stored: partly.stored,
            uncertain: partly.uncertain,
            error: explain_append(partly.error),
        })
    }
}
