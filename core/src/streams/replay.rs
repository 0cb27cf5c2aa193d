//! What a producer has kept, as one consumer is sent it: chosen by its criteria, and with a marker where it ends.

use bytes::{Bytes, BytesMut};
use smalti_base::schema::Schema;
use smalti_messaging::streams::segment::{DatumTooLarge, SegmentWriter, marker, segments};
use smalti_messaging::streams::{Criteria, Marker, Place, ProducerInstance};

use super::archive::{Archive, Found, Life, Reader, Written};

/// Says whether criteria choose a message, of which it is given the encoding, and its schema where that is not the producer's.
pub(super) type Selects = fn(&Criteria, Bytes, Option<&Schema>) -> bool;

pub(super) struct Replay {
    /// The life of the producer that the consumer was told last; `None` where it takes what follows for that of another one.
    told: Option<ProducerInstance>,
    /// What the producer's messages are now.
    written: Written,
    reader: Reader,
    /// Messages that are missing and that nothing was said of.
    skipped: u64,
    selection: Option<Selection>,
}

/// What criteria have chosen so far.
struct Selection {
    criteria: Criteria,
    selects: Selects,
    /// The schema of what it chooses from, where that is not the producer's.
    writer: Option<Schema>,
    /// The message up to which the consumer knows what has become of each.
    told: u64,
    /// The message that is to be looked at next.
    next: u64,
}

impl Replay {
    /// For a consumer that reads messages of the producer's present type. `told` is the present life, if it was accepted there; `missing` messages of former ones
    /// are not there any more.
    pub(super) fn new(
        told: Option<ProducerInstance>,
        missing: u64,
        written: Written,
        criteria: Option<Criteria>,
        selects: Selects,
    ) -> Self {
        Self {
            told,
            written,
            reader: Reader::default(),
            skipped: missing,
            selection: criteria.map(|criteria| Selection {
                criteria,
                selects,
                writer: None,
                told: 0,
                next: 0,
            }),
        }
    }

    /// Reads what is on disk from `offset` on. Gives the number of messages that the consumer is sent, and the offset after them.
    pub(super) async fn read(
        &mut self,
        archive: &Archive,
        offset: u64,
        limit: usize,
        frames: &mut Vec<Bytes>,
    ) -> (u64, u64) {
        let batch = match archive.read(&mut self.reader, offset, limit).await {
            Found::Messages(batch) => batch,
            // The disk has lost them.
            Found::Nothing(until) => {
                self.skipped += until - offset;
                return (0, until);
            }
        };
        let life = &batch.life;
        if life.written.schema != self.written.schema && life.written.description.is_none() {
            tracing::warn!("kept messages of a type that is not described are passed over");
            self.skipped += batch.next - offset;
            return (0, batch.next);
        }
        let sequence = batch.first - life.first;
        self.enter(life, sequence, batch.first - offset, frames);
        self.skipped = 0;
        let mut read = batch.frames;
        let messages = self.turn(sequence, None, batch.messages, &mut read);
        frames.append(&mut read);
        (messages, batch.next)
    }

    /// Tells the consumer that what follows is of this life, where it was told of another one.
    pub(super) fn enter(&mut self, life: &Life, next: u64, missing: u64, frames: &mut Vec<Bytes>) {
        if self.told == Some(life.instance) {
            return;
        }
        if let Some(selection) = &mut self.selection {
            let mut out = BytesMut::new();
            selection.leave(&mut out);
            frames.extend((!out.is_empty()).then(|| out.freeze()));
            (selection.told, selection.next) = (next, next);
            let description = life.written.description.as_ref();
            selection.writer = description
                .filter(|_| life.written.schema != self.written.schema)
                .and_then(|bytes| Schema::from_bytes(bytes).ok());
        }
        let instance = life.instance;
        self.told = Some(instance);
        let entered = Marker::Life {
            place: Place { instance, next },
            missing: missing + std::mem::take(&mut self.skipped),
            schema: life.written.schema,
            description: life.written.description.clone(),
        };
        frames.push(marker(next, &entered));
    }

    /// Puts what the consumer is sent in place of what was read from the message `from` on; gives the number of messages.
    pub(super) fn turn(
        &mut self,
        from: u64,
        live: Option<u64>,
        messages: u64,
        frames: &mut Vec<Bytes>,
    ) -> u64 {
        let Some(selection) = &mut self.selection else {
            frames.extend(live.map(|end| marker(end, &Marker::Until { end, is_live: true })));
            return messages;
        };
        if selection.next != from {
            // It was live in between.
            (selection.told, selection.next) = (from, from);
        }
        let mut out = BytesMut::new();
        let messages = selection.choose(frames, &mut out);
        if let Some(end) = live {
            selection.skip_to(end, &mut out);
            selection.tell(true, &mut out);
        }
        frames.extend((!out.is_empty()).then(|| out.freeze()));
        messages
    }
}

impl Selection {
    /// Takes the segments out of `frames`, and writes the messages that are wanted to `out`; gives their number.
    fn choose(&mut self, frames: &mut Vec<Bytes>, out: &mut BytesMut) -> u64 {
        let mut messages = 0;
        for mut segment in segments(frames.drain(..)) {
            self.skip_to(segment.first(), out);
            let mut writer = SegmentWriter::begin_selected(out, self.told, segment.at());
            self.next = segment.end();
            while let Some((sequence, message)) = segment.take() {
                if (self.selects)(&self.criteria, message.clone(), self.writer.as_ref()) {
                    let pushed: Result<(), DatumTooLarge> = writer.push_at(out, sequence, |out| {
                        out.extend_from_slice(&message);
                        Ok(())
                    });
                    debug_assert!(pushed.is_ok(), "it was in a segment before");
                }
            }
            if writer.is_empty() {
                writer.abandon(out);
            } else {
                messages += u64::from(writer.count());
                self.told = writer.next();
                writer.seal(out);
            }
        }
        messages
    }

    /// Goes on at the message `first`. Those before it are not kept any more: what was passed over before them is told, so that they alone count as missing.
    fn skip_to(&mut self, first: u64, out: &mut BytesMut) {
        if first > self.next {
            self.leave(out);
            (self.told, self.next) = (first, first);
        }
    }

    /// Tells what was passed over since the last message.
    fn leave(&mut self, out: &mut BytesMut) {
        if self.told < self.next {
            self.tell(false, out);
        }
    }

    fn tell(&mut self, is_live: bool, out: &mut BytesMut) {
        let end = self.next;
        out.extend_from_slice(&marker(self.told, &Marker::Until { end, is_live }));
        self.told = end;
    }
}
