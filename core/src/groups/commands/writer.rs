//! Encodes commands so that they mean the same to all voters.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::{BufMut, Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::id::PeerId;
use smalti_base::schema::{
    Difference, Field, ReadError, Schema, TypeInfo, common, decode_as, recast,
};
use smalti_base::sync::IgnorePoison;
use smalti_base::wire::EncodeError;
use smalti_base::{schema, wire};
use smalti_consensus::CommandsBuilder;
use smalti_consensus::group::Decoders;

use super::Label;
use crate::groups::machine::StateMachine;

/// The command encoder of one group on this node.
///
/// In this type, "voters" also includes the connected members that would replace a missing voter.
///
/// If all voters have this node's command type, a command is encoded directly. If a voter has
/// another type, for example during a rolling upgrade, the command is checked first. The encoder
/// removes the fields that the voter does not know, and decodes the result with the local type. If
/// that yields a different command, the voter would misinterpret the command, so it is not sent. A
/// command that passes the check is sent in the voter's schema, provided that the local type has
/// all fields of that schema.
pub(in crate::groups) struct CommandWriter {
    own: Option<LocalType>,
    /// Whether checks can be skipped, because all voters have the local type and its schema is in
    /// the log.
    is_plain: AtomicBool,
    state: Mutex<CommandWriterState>,
}

struct LocalType {
    info: TypeInfo,
    label: Label,
    /// Whether the type describes commands or values.
    of: TypeScope,
}

/// The part of a command that a type describes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TypeScope {
    /// The whole command.
    Commands,
    /// The values inside a self-describing command. The command specifies their schema.
    Values,
}

impl LocalType {
    fn new(info: TypeInfo, of: TypeScope) -> Self {
        let label = Label::of(info.schema);
        Self { info, label, of }
    }
}

#[derive(Default)]
struct CommandWriterState {
    /// The schemas in the log.
    in_log: BTreeSet<Label>,
    /// The schema of the latest command, unless it is the local schema.
    latest: Option<Arc<Schema>>,
    /// The other members that must decode the commands, with their schemas if known.
    readers: Decoders,
    /// The voters with a different type. A voter that has not announced its type is assumed to have
    /// the latest schema in the log. This prevents the first upgraded node from sending commands
    /// that no other member knows.
    others: Vec<DifferingVoter>,
}

/// A voter with a different type.
struct DifferingVoter {
    peer: PeerId,
    /// The voter's schema, without the fields that the local type lacks. The voter fills those
    /// fields with defaults.
    shared: Schema,
    /// Whether `shared` is the voter's complete schema.
    is_whole: bool,
}

impl DifferingVoter {
    fn new(peer: PeerId, theirs: &Schema, filled: &[Field], own: &Schema) -> Self {
        let shared = common(theirs, filled, own);
        let is_whole = shared.digest() == theirs.digest();
        Self {
            peer,
            shared,
            is_whole,
        }
    }
}

/// The reason why a command was not written.
#[derive(Debug)]
pub(in crate::groups) enum CommandWriteError {
    /// The command cannot be encoded.
    Unencodable(EncodeError),
    /// This voter cannot decode the command without losing data.
    IncompatibleVoter(PeerId, Box<Difference>),
}

impl CommandWriter {
    /// Creates an encoder for the commands of `M`.
    pub(in crate::groups) fn of<M: StateMachine>() -> Self {
        let own = (!M::COMMANDS_DESCRIBE_THEMSELVES)
            .then(|| LocalType::new(TypeInfo::of::<M::Command>(), TypeScope::Commands));
        Self::new(own)
    }

    /// Creates an encoder for self-describing commands that contain values of this type.
    pub(in crate::groups) fn of_values(values: TypeInfo) -> Self {
        Self::new(Some(LocalType::new(values, TypeScope::Values)))
    }

    fn new(own: Option<LocalType>) -> Self {
        Self {
            is_plain: AtomicBool::new(own.as_ref().is_none_or(|own| own.of == TypeScope::Values)),
            own,
            state: Mutex::default(),
        }
    }

    /// Returns the command type, unless commands describe themselves.
    #[inline]
    fn commands(&self) -> Option<&LocalType> {
        self.own
            .as_ref()
            .filter(|own| own.of == TypeScope::Commands)
    }

    /// Returns the command schema, unless commands describe themselves.
    pub(super) fn schema(&self) -> Option<&'static Schema> {
        self.commands().map(|own| own.info.schema)
    }

    pub(super) fn label(&self) -> Option<Label> {
        self.commands().map(|own| own.label)
    }

    /// Returns the type of this node's commands, or of the values in them. Returns `None` if the
    /// other members can decode the commands without a schema.
    pub(crate) fn command_type(&self) -> Option<TypeInfo> {
        self.own.as_ref().map(|own| own.info)
    }

    fn lock(&self) -> MutexGuard<'_, CommandWriterState> {
        self.state.lock().ignore_poison()
    }

    /// Sets the schemas that are in the log, and the schema of the latest command unless it is the
    /// local schema.
    pub(super) fn set_in_log(&self, labels: BTreeSet<Label>, latest: Option<Arc<Schema>>) {
        self.change(|state| (state.in_log, state.latest) = (labels, latest));
    }

    /// Sets the other members that must decode the commands, with their schemas if known.
    pub(crate) fn set_readers(&self, readers: Decoders) {
        self.change(|state| state.readers = readers);
    }

    fn change(&self, change: impl FnOnce(&mut CommandWriterState)) {
        let Some(own) = &self.own else {
            return;
        };
        let mut state = self.lock();
        change(&mut state);
        let latest = &state.latest;
        let readers = state.readers.iter();
        let others = readers.filter_map(|(peer, theirs)| {
            let (schema, filled) = match theirs {
                Some(theirs) => (&theirs.schema, &theirs.filled[..]),
                None => (latest.as_ref()?, &[][..]),
            };
            let differs = schema.digest() != own.info.schema.digest();
            differs.then(|| DifferingVoter::new(*peer, schema, filled, own.info.schema))
        });
        state.others = others.collect();
        let is_plain = state.others.is_empty()
            && match own.of {
                TypeScope::Commands => state.in_log.contains(&own.label),
                TypeScope::Values => state.readers.iter().all(|(_, theirs)| theirs.is_some()),
            };
        self.is_plain.store(is_plain, Ordering::Release);
    }

    /// Checks that all voters can decode the `values` of a command, which are encoded in `schema`.
    ///
    /// If a voter has not announced its type, the values are checked against the schemas in
    /// `present` instead. These are the other schemas in which the values already in the state are
    /// encoded.
    ///
    /// # Errors
    /// Returns the first voter that cannot decode a value, with the schema difference.
    pub(in crate::groups) fn check_values<'a>(
        &self,
        schema: &Schema,
        values: &(impl Iterator<Item = &'a [u8]> + Clone),
        present: &(impl Iterator<Item = &'a Schema> + Clone),
    ) -> Result<(), CommandWriteError> {
        if self.is_plain.load(Ordering::Acquire) {
            return Ok(());
        }
        let state = self.lock();
        let others = state.others.iter().map(|it| (it.peer, &it.shared));
        let unannounced = state.readers.iter().filter(|(_, theirs)| theirs.is_none());
        let unannounced =
            unannounced.flat_map(|(peer, _)| present.clone().map(|theirs| (*peer, theirs)));
        let mut all = others.chain(unannounced).peekable();
        if let Some((peer, _)) = all.peek()
            && schema.to_bytes().is_none()
        {
            let difference = mismatch(schema, "value", "a type that can be described");
            return Err(CommandWriteError::IncompatibleVoter(
                *peer,
                Box::new(difference),
            ));
        }
        for (peer, theirs) in all {
            let refused =
                |difference| CommandWriteError::IncompatibleVoter(peer, Box::new(difference));
            for value in values.clone() {
                // Members store the value as it was written, so unknown fields are not lost.
                recast(value, schema, theirs).map_err(|error| match error {
                    ReadError::Differs(difference) => refused(difference.reversed()),
                    error => refused(mismatch(schema, "value", &error.to_string())),
                })?;
            }
        }
        Ok(())
    }

    /// Returns the label for a new batch.
    fn batch(&self) -> Label {
        let own = self.commands();
        let plain = own.filter(|_| self.is_plain.load(Ordering::Acquire));
        plain.map_or(Label::FOLLOWS, |own| own.label)
    }

    /// Returns a builder for a new batch.
    pub(in crate::groups) fn builder(&self) -> CommandsBuilder {
        CommandsBuilder::with_label(self.batch().0)
    }

    /// Appends a command to a batch in its log encoding, and returns the encoded length. A command
    /// that is too long is not appended.
    ///
    /// # Errors
    /// Fails without effect if the command cannot be encoded, or if a voter cannot decode it.
    #[inline]
    pub(in crate::groups) fn write<C: Serialize + DeserializeOwned + 'static>(
        &self,
        command: &C,
        to: &mut CommandsBuilder,
    ) -> Result<usize, CommandWriteError> {
        if to.label() == Label::FOLLOWS.0
            && let Some(own) = self.commands()
        {
            return to.push_with(|out| self.write_labelled(own, command, out));
        }
        let describes_itself = self.commands().is_none();
        let written = to.push_with(|out| match describes_itself {
            true => schema::encode_into(command, out),
            false => schema::encode_readable(command, out),
        });
        written.map_err(CommandWriteError::Unencodable)
    }

    #[inline(never)]
    fn write_labelled<C: Serialize + DeserializeOwned + 'static>(
        &self,
        own: &LocalType,
        command: &C,
        out: &mut BytesMut,
    ) -> Result<(), CommandWriteError> {
        let mut encoded = BytesMut::new();
        schema::encode_readable(command, &mut encoded).map_err(CommandWriteError::Unencodable)?;
        let state = self.lock();
        let mut agreed = None;
        for other in &state.others {
            let written = convert_losslessly::<C>(&encoded, own.info.schema, &other.shared);
            let written = written.map_err(|difference| {
                CommandWriteError::IncompatibleVoter(other.peer, Box::new(difference))
            })?;
            if other.is_whole {
                agreed.get_or_insert((&other.shared, written));
            }
        }
        let (schema, command) = match &agreed {
            Some((schema, command)) => (*schema, &command[..]),
            None => (own.info.schema, &encoded[..]),
        };
        let label = Label::of(schema);
        if state.in_log.contains(&label) {
            out.put_slice(&label.to_bytes());
        } else {
            out.put_slice(&Label::FOLLOWS.to_bytes());
            out.put_slice(&label.to_bytes());
            let schema = Bytes::from(schema.to_bytes().unwrap_or_default());
            wire::encode_into(&schema, out).map_err(CommandWriteError::Unencodable)?;
        }
        out.put_slice(command);
        Ok(())
    }
}

/// Returns a difference for a value that another type does not represent in the same way.
fn mismatch(own: &Schema, fallback_name: &str, there: &str) -> Difference {
    Difference {
        path: own.name().unwrap_or(fallback_name).to_owned(),
        remote: there.to_owned(),
        local: "this one".to_owned(),
    }
}

/// Re-encodes a command in the schema `theirs`.
///
/// # Errors
/// Fails if the conversion loses information, which means that the result would decode to a
/// different command.
fn convert_losslessly<C: Serialize + DeserializeOwned + 'static>(
    encoded: &[u8],
    own: &Schema,
    theirs: &Schema,
) -> Result<Vec<u8>, Difference> {
    let other = || mismatch(own, "command", "another command");
    let recast = recast(encoded, own, theirs).map_err(|error| match error {
        // Swap the sides, because the error is from the voter's point of view.
        ReadError::Differs(difference) => difference.reversed(),
        _ => other(),
    })?;
    let again: C = decode_as(&recast, theirs).map_err(|error| match error {
        ReadError::Differs(difference) => difference,
        _ => other(),
    })?;
    let mut same = BytesMut::new();
    if schema::encode_into(&again, &mut same).is_ok() && schema::is_same(&same, encoded) {
        Ok(recast)
    } else {
        Err(schema::lost(own, encoded, &same).unwrap_or_else(other))
    }
}
