//! Decodes commands from the log, regardless of which version of the application wrote them.

use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use smalti_base::schema::{Difference, ReadError, SCHEMA_LEN_MAX, Schema, decode_as, recast};
use smalti_base::wire::{DecodeError, Values};
use smalti_base::{text, wire};
use smalti_consensus::RestoreError;

use super::{CommandWriter, Label, SCHEMAS_MAX};
use crate::groups::machine::StateMachine;

/// A command decoder that tracks the schemas in the log, most recently used first.
///
/// The set of known schemas must depend only on the log, because it determines which commands are
/// applied.
pub(in crate::groups) struct CommandReader {
    known: Vec<KnownSchema>,
    /// The label of the current batch.
    batch: Label,
    /// Whether commands can be decoded without a schema lookup. This is the case if commands
    /// describe themselves. It is also the case if the batch has this node's label, and that label
    /// is already the most recently used one.
    is_plain: bool,
    /// The label of this node's command schema.
    own: Option<Label>,
    /// The encoder, which must be notified of the schemas in the log.
    writer: Arc<CommandWriter>,
}

struct KnownSchema {
    label: Label,
    /// The encoded schema from the log. Empty if the type cannot be described by a schema.
    bytes: Bytes,
    /// The decoded schema, unless it is this node's own.
    schema: Option<Arc<Schema>>,
}

/// The reason why a command cannot be decoded.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::groups) enum CommandReadError {
    /// No member can decode the command, because it does not match its schema or a type rejects its
    /// value.
    Malformed,
    /// The command's schema is not in the log yet, or has been evicted.
    UnknownSchema,
    /// Other members can decode the command, but this node's type cannot.
    Incompatible(Box<Difference>),
}

impl CommandReader {
    /// Creates a decoder for an empty log.
    pub(in crate::groups) fn new(writer: Arc<CommandWriter>) -> Self {
        let own = writer.label();
        Self {
            known: Vec::new(),
            batch: Label::FOLLOWS,
            is_plain: own.is_none(),
            own,
            writer,
        }
    }

    /// Sets the label of the batch whose commands are decoded next.
    pub(in crate::groups) fn expect(&mut self, label: u64) {
        self.batch = Label(label);
        self.update_is_plain();
    }

    fn update_is_plain(&mut self) {
        let latest = self.known.first().map(|known| known.label);
        self.is_plain = self
            .own
            .is_none_or(|own| self.batch == own && latest == Some(own));
    }

    /// Decodes a command.
    ///
    /// # Errors
    /// Returns a [`CommandReadError`] that specifies which members cannot decode the command.
    #[inline]
    pub(in crate::groups) fn read<M: StateMachine>(
        &mut self,
        bytes: &[u8],
    ) -> Result<M::Command, CommandReadError> {
        let body = match self.is_plain {
            true => bytes,
            false => match self.find_body(bytes)? {
                (body, None) => body,
                (body, Some(schema)) => {
                    let decoded = read_as(body, &schema)?;
                    return Ok(M::foreign_command(body, &schema).unwrap_or(decoded));
                }
            },
        };
        wire::decode_bounded(body).map_err(|error| self.classify_error(body, &error))
    }

    /// Classifies a failure to decode a command that has this node's schema.
    #[cold]
    fn classify_error(&self, command: &[u8], error: &DecodeError) -> CommandReadError {
        match self.writer.schema() {
            // The type rejects a value that its schema allows. Another version of the type may
            // accept the value, so other members may have applied the command.
            Some(schema) if recast(command, schema, schema).is_ok() => {
                let path = text::escape(schema.name().unwrap_or("command"));
                here(path, "a value", error.to_string())
            }
            _ => CommandReadError::Malformed,
        }
    }

    /// Returns the command without its header, together with the command's schema. The schema is
    /// `None` if it is this node's own.
    #[inline(never)]
    fn find_body<'a>(
        &mut self,
        bytes: &'a [u8],
    ) -> Result<(&'a [u8], Option<Arc<Schema>>), CommandReadError> {
        let (label, rest) = match self.batch {
            Label::FOLLOWS => Label::split(bytes).ok_or(CommandReadError::Malformed)?,
            label => (label, bytes),
        };
        let body = if label == Label::FOLLOWS {
            self.introduce(rest)?
        } else {
            self.find(label)?;
            rest
        };
        self.update_is_plain();
        let used = self.known.first().ok_or(CommandReadError::UnknownSchema)?;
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

    /// Marks the schema with this label as the most recently used.
    fn find(&mut self, label: Label) -> Result<(), CommandReadError> {
        let at = self.known.iter().position(|known| known.label == label);
        let at = at.ok_or(CommandReadError::UnknownSchema)?;
        if at > 0 {
            self.known[..=at].rotate_right(1);
            self.notify_writer();
        }
        Ok(())
    }

    /// Registers the schema at the start of `bytes`, and returns the command that follows it.
    fn introduce<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8], CommandReadError> {
        let (label, rest) = Label::split(bytes).ok_or(CommandReadError::Malformed)?;
        let mut values = Values::new(rest);
        let schema: Bytes = values.next().map_err(|_| CommandReadError::Malformed)?;
        let command = values.rest();
        if self.find(label).is_ok() {
            return Ok(command);
        }
        let known = KnownSchema::new(label, schema, self.own).ok_or(CommandReadError::Malformed)?;
        self.known.insert(0, known);
        self.known.truncate(SCHEMAS_MAX);
        self.notify_writer();
        Ok(command)
    }

    /// Notifies the encoder of the schemas that are in the log, which it no longer needs to attach
    /// to commands. Also passes it the schema of the latest command.
    fn notify_writer(&self) {
        let labels = self.known.iter().map(|known| known.label);
        let latest = self.known.first().and_then(|known| known.schema.clone());
        self.writer.set_in_log(labels.collect(), latest);
    }

    /// Encodes the schemas as a snapshot chunk.
    pub(in crate::groups) fn chunk(&self) -> Bytes {
        let known = self.known.iter().map(|known| (known.label.0, &known.bytes));
        let known: Vec<_> = known.collect();
        Bytes::from(wire::encode(&known).expect("numbers and bytes can always be encoded"))
    }

    /// Restores the schemas from a snapshot.
    ///
    /// # Errors
    /// Fails without effect if `chunk` was not produced by [`chunk`](Self::chunk).
    pub(in crate::groups) fn restore(&mut self, chunk: &[u8]) -> Result<(), RestoreError> {
        let malformed = |reason: &dyn std::fmt::Display| {
            RestoreError(format!("invalid command schemas: {reason}"))
        };
        let known: Vec<(u64, Bytes)> = wire::decode(chunk).map_err(|error| malformed(&error))?;
        let known = known.into_iter().take(SCHEMAS_MAX);
        let known = known.map(|(label, bytes)| KnownSchema::new(Label(label), bytes, self.own));
        let known: Option<Vec<KnownSchema>> = known.collect();
        self.known = known.ok_or_else(|| malformed(&"a schema does not match its label"))?;
        self.notify_writer();
        Ok(())
    }
}

/// Decodes a command that was encoded with another schema.
#[inline(never)]
fn read_as<C: DeserializeOwned>(body: &[u8], schema: &Schema) -> Result<C, CommandReadError> {
    decode_as(body, schema).map_err(|error| match error {
        ReadError::Differs(difference) => CommandReadError::Incompatible(Box::new(difference)),
        // The writer's type may accept the value, so other members may have applied the command.
        ReadError::Refused { path, reason } => here(path, "a value", reason),
        ReadError::Malformed(_) => CommandReadError::Malformed,
    })
}

fn here(path: String, there: &str, here: String) -> CommandReadError {
    let there = there.to_owned();
    CommandReadError::Incompatible(Box::new(Difference {
        path,
        remote: there,
        local: here,
    }))
}

impl KnownSchema {
    /// Parses a schema. Returns `None` if the bytes are not a schema or do not match `label`.
    fn new(label: Label, bytes: Bytes, own: Option<Label>) -> Option<Self> {
        // Every member validates the schema, even its own, so that all reach the same result.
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
