//! Reads commands from the log, whoever has written them.

use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use smalti_base::schema::{Difference, ReadError, SCHEMA_LEN_MAX, Schema, decode_as, recast};
use smalti_base::wire::{DecodeError, Values};
use smalti_base::{text, wire};
use smalti_consensus::RestoreError;

use super::{Label, SCHEMAS_MAX, Writer};

/// The schemas that the log has shown so far, the latest used first.
///
/// A function of the log alone: which schemas are known decides which commands are applied.
pub(in crate::groups) struct Reader {
    known: Vec<Known>,
    /// What the batch has for a label.
    batch: Label,
    /// Commands are read as they are: they describe themselves, or the batch has this node's own label, which was the latest.
    is_plain: bool,
    /// The schema of this node's commands.
    own: Option<Label>,
    /// Where commands are written, which needs to know what is in the log.
    writer: Arc<Writer>,
}

struct Known {
    label: Label,
    /// The schema as it is in the log; empty where its type has none that can be told.
    bytes: Bytes,
    /// The same as a value, unless it is this node's own.
    schema: Option<Arc<Schema>>,
}

/// Why a command was not read.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::groups) enum Unread {
    /// No member reads it: it is not what its schema says, or a type refuses the value.
    ByAll,
    /// Its schema is not in the log, any more or yet.
    Unknown,
    /// Others read it, and this node's type cannot.
    Here(Box<Difference>),
}

impl Reader {
    /// A reader before the first entry.
    pub(in crate::groups) fn new(writer: Arc<Writer>) -> Self {
        let own = writer.label();
        Self {
            known: Vec::new(),
            batch: Label::FOLLOWS,
            is_plain: own.is_none(),
            own,
            writer,
        }
    }

    /// Takes note of the label of the batch whose commands are read next.
    pub(in crate::groups) fn expect(&mut self, label: u64) {
        self.batch = Label(label);
        self.look_whether_plain();
    }

    fn look_whether_plain(&mut self) {
        let latest = self.known.first().map(|known| known.label);
        self.is_plain = self
            .own
            .is_none_or(|own| self.batch == own && latest == Some(own));
    }

    /// The command that an entry holds.
    ///
    /// # Errors
    /// [`Unread`].
    #[inline]
    pub(in crate::groups) fn read<C: DeserializeOwned>(
        &mut self,
        bytes: &[u8],
    ) -> Result<C, Unread> {
        let body = match self.is_plain {
            true => bytes,
            false => match self.find_body(bytes)? {
                (body, None) => body,
                (body, Some(schema)) => return read_as(body, &schema),
            },
        };
        wire::decode_bounded(body).map_err(|error| self.why_unread(body, &error))
    }

    /// Why a command in the own schema was not read.
    #[cold]
    fn why_unread(&self, command: &[u8], error: &DecodeError) -> Unread {
        match self.writer.schema() {
            // The type refuses a value that its schema allows. That of another version may take it, and it was applied there.
            Some(schema) if recast(command, schema, schema).is_ok() => {
                let path = text::escape(schema.name().unwrap_or("command"));
                here(path, "a value", error.to_string())
            }
            _ => Unread::ByAll,
        }
    }

    /// The command without what goes before it, and its schema where that is not this node's own.
    #[inline(never)]
    fn find_body<'a>(
        &mut self,
        bytes: &'a [u8],
    ) -> Result<(&'a [u8], Option<Arc<Schema>>), Unread> {
        let (label, rest) = match self.batch {
            Label::FOLLOWS => Label::split(bytes).ok_or(Unread::ByAll)?,
            label => (label, bytes),
        };
        let body = if label == Label::FOLLOWS {
            self.introduce(rest)?
        } else {
            self.find(label)?;
            rest
        };
        self.look_whether_plain();
        let used = self.known.first().ok_or(Unread::Unknown)?;
        if Some(used.label) == self.own {
            return Ok((body, None));
        }
        match &used.schema {
            Some(schema) => Ok((body, Some(schema.clone()))),
            None => Err(here(
                "command".to_owned(),
                "a type that cannot be described",
                "another type".to_owned(),
            )),
        }
    }

    /// Puts the schema with this label first.
    fn find(&mut self, label: Label) -> Result<(), Unread> {
        let at = self.known.iter().position(|known| known.label == label);
        let at = at.ok_or(Unread::Unknown)?;
        if at > 0 {
            self.known[..=at].rotate_right(1);
            self.tell();
        }
        Ok(())
    }

    /// Takes in the schema that `bytes` begin with, and gives the command behind it.
    fn introduce<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8], Unread> {
        let (label, rest) = Label::split(bytes).ok_or(Unread::ByAll)?;
        let mut values = Values::new(rest);
        let schema: Bytes = values.next().map_err(|_| Unread::ByAll)?;
        let command = values.rest();
        if self.find(label).is_ok() {
            return Ok(command);
        }
        let known = Known::new(label, schema, self.own).ok_or(Unread::ByAll)?;
        self.known.insert(0, known);
        self.known.truncate(SCHEMAS_MAX);
        self.tell();
        Ok(command)
    }

    /// Tells the writer what need not be sent any more, and what was written last.
    fn tell(&self) {
        let labels = self.known.iter().map(|known| known.label);
        let latest = self.known.first().and_then(|known| known.schema.clone());
        self.writer.set_in_log(labels.collect(), latest);
    }

    /// The schemas as a chunk of a snapshot.
    pub(in crate::groups) fn chunk(&self) -> Bytes {
        let known = self.known.iter().map(|known| (known.label.0, &known.bytes));
        let known: Vec<_> = known.collect();
        Bytes::from(wire::encode(&known).expect("numbers and bytes can always be encoded"))
    }

    /// Takes over the schemas of a snapshot.
    ///
    /// # Errors
    /// Where the chunk is none of [`chunk`](Self::chunk). Nothing has changed then.
    pub(in crate::groups) fn restore(&mut self, chunk: &[u8]) -> Result<(), RestoreError> {
        let malformed = |why: &dyn std::fmt::Display| RestoreError(format!("its schemas: {why}"));
        let known: Vec<(u64, Bytes)> = wire::decode(chunk).map_err(|error| malformed(&error))?;
        let known = known.into_iter().take(SCHEMAS_MAX);
        let known = known.map(|(label, bytes)| Known::new(Label(label), bytes, self.own));
        let known: Option<Vec<Known>> = known.collect();
        self.known = known.ok_or_else(|| malformed(&"one is not what its label says"))?;
        self.tell();
        Ok(())
    }
}

/// A command that a type of another schema has written.
#[inline(never)]
fn read_as<C: DeserializeOwned>(body: &[u8], schema: &Schema) -> Result<C, Unread> {
    decode_as(body, schema).map_err(|error| match error {
        ReadError::Differs(difference) => Unread::Here(Box::new(difference)),
        // The type that has written it may take it, and it was applied there.
        ReadError::Refused { path, reason } => here(path, "a value", reason),
        ReadError::Malformed(_) => Unread::ByAll,
    })
}

fn here(path: String, there: &str, here: String) -> Unread {
    let there = there.to_owned();
    Unread::Here(Box::new(Difference {
        path,
        remote: there,
        local: here,
    }))
}

impl Known {
    /// The schema with this label; `None` where the bytes are another one, or none.
    fn new(label: Label, bytes: Bytes, own: Option<Label>) -> Option<Self> {
        // Looked at by all, whose own it may be, so that all come to the same.
        let schema = match bytes.is_empty() {
            true => None,
            false => Some(Schema::from_bytes(&bytes).ok()?),
        };
        if schema.as_ref().is_some_and(|it| Label::of(it) != label) {
            return None;
        }
        let schema = schema.filter(|_| Some(label) != own).map(Arc::new);
        (bytes.len() <= SCHEMA_LEN_MAX).then_some(Self {
            label,
            bytes,
            schema,
        })
    }
}
