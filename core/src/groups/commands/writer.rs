//! Writes commands so that all voters read the same.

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

/// Writes the commands of one group on this node.
///
/// Members that are connected and will vote when one is missing count as voters here.
///
/// Where all voters have the type of this node, a command is written as it is. Where a voter has another one, from before an
/// upgrade say, the command is tried first: it is written without the fields that the voter does not know, and read back here.
/// What comes back as another command would mean another one to that voter, and is not sent. Where the voter's type has no more
/// fields than this node's, the command is sent as that type has it.
pub(in crate::groups) struct Writer {
    own: Option<Own>,
    /// Nothing has to be considered: all voters have the own type, whose schema is in the log.
    is_plain: AtomicBool,
    state: Mutex<State>,
}

struct Own {
    info: TypeInfo,
    label: Label,
    /// Whether that is the type of commands or of values.
    of: Of,
}

/// The part of a command that has the type.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Of {
    /// The commands.
    Commands,
    /// Values in the commands, which say themselves in which schema they are.
    Values,
}

impl Own {
    fn new(info: TypeInfo, of: Of) -> Self {
        let label = Label::of(info.schema);
        Self { info, label, of }
    }
}

#[derive(Default)]
struct State {
    /// The schemas in the log.
    in_log: BTreeSet<Label>,
    /// The schema of the latest command, where that is not the own one.
    latest: Option<Arc<Schema>>,
    /// The other members that have to read what is written, with their schemas as far as they are known.
    readers: Decoders,
    /// Those with other types. One that has not said what it has is taken for one that writes what is in the log: an upgraded node
    /// that is the first of its kind must not begin by what nobody else knows.
    others: Vec<Other>,
}

/// A voter with another type.
struct Other {
    peer: PeerId,
    /// Its schema, without the fields that this node's type does not have and that it fills itself.
    shared: Schema,
    /// Whether that is all of its schema.
    is_whole: bool,
}

impl Other {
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

/// A command was not written.
#[derive(Debug)]
pub(in crate::groups) enum Incompatible {
    /// It has no encoding.
    Unencodable(EncodeError),
    /// This voter could not read all of it.
    For(PeerId, Box<Difference>),
}

impl Writer {
    /// Writes the commands of `M`.
    pub(in crate::groups) fn of<M: StateMachine>() -> Self {
        let own = (!M::COMMANDS_DESCRIBE_THEMSELVES)
            .then(|| Own::new(TypeInfo::of::<M::Command>(), Of::Commands));
        Self::new(own)
    }

    /// Writes commands that describe themselves, and hold values of this type.
    pub(in crate::groups) fn of_values(values: TypeInfo) -> Self {
        Self::new(Some(Own::new(values, Of::Values)))
    }

    fn new(own: Option<Own>) -> Self {
        Self {
            is_plain: AtomicBool::new(own.as_ref().is_none_or(|own| own.of == Of::Values)),
            own,
            state: Mutex::default(),
        }
    }

    /// The type of commands, where they do not describe themselves.
    #[inline]
    fn commands(&self) -> Option<&Own> {
        self.own.as_ref().filter(|own| own.of == Of::Commands)
    }

    /// Their schema.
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

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().ignore_poison()
    }

    /// Notes the schemas that are in the log, and the one that the latest command has, where that is not the own one.
    pub(super) fn set_in_log(&self, labels: BTreeSet<Label>, latest: Option<Arc<Schema>>) {
        self.change(|state| (state.in_log, state.latest) = (labels, latest));
    }

    /// Notes the other members that have to read what is written, with their schemas as far as they are known.
    pub(crate) fn set_readers(&self, readers: Decoders) {
        self.change(|state| state.readers = readers);
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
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
            differs.then(|| Other::new(*peer, schema, filled, own.info.schema))
        });
        state.others = others.collect();
        let is_plain = state.others.is_empty()
            && match own.of {
                Of::Commands => state.in_log.contains(&own.label),
                Of::Values => state.readers.iter().all(|(_, theirs)| theirs.is_some()),
            };
        self.is_plain.store(is_plain, Ordering::Release);
    }

    /// Looks whether all voters can read these values, which a command holds and which are written in `schema`. Those that have not said yet
    /// what they read are taken for ones that read what is `present`: values by other schemas that are there already.
    ///
    /// # Errors
    /// The first voter that cannot, and why.
    pub(in crate::groups) fn judge<'a>(
        &self,
        schema: &Schema,
        values: &(impl Iterator<Item = &'a [u8]> + Clone),
        present: &(impl Iterator<Item = &'a Schema> + Clone),
    ) -> Result<(), Incompatible> {
        if self.is_plain.load(Ordering::Acquire) {
            return Ok(());
        }
        let state = self.lock();
        let others = state.others.iter().map(|it| (it.peer, &it.shared));
        let unheard = state.readers.iter().filter(|(_, theirs)| theirs.is_none());
        let unheard = unheard.flat_map(|(peer, _)| present.clone().map(|theirs| (*peer, theirs)));
        let mut all = others.chain(unheard).peekable();
        if let Some((peer, _)) = all.peek()
            && schema.to_bytes().is_none()
        {
            let difference = unlike(schema, "value", "a type that can be described");
            return Err(Incompatible::For(*peer, Box::new(difference)));
        }
        for (peer, theirs) in all {
            let refused = |difference| Incompatible::For(peer, Box::new(difference));
            for value in values.clone() {
                // Each member keeps the value as it was written, so that nothing of it is lost.
                recast(value, schema, theirs).map_err(|error| match error {
                    ReadError::Differs(difference) => refused(difference.reversed()),
                    error => refused(unlike(schema, "value", &error.to_string())),
                })?;
            }
        }
        Ok(())
    }

    /// The label that a batch can have now.
    fn batch(&self) -> Label {
        let own = self.commands();
        let plain = own.filter(|_| self.is_plain.load(Ordering::Acquire));
        plain.map_or(Label::FOLLOWS, |own| own.label)
    }

    /// Where the commands of a batch go.
    pub(in crate::groups) fn builder(&self) -> CommandsBuilder {
        CommandsBuilder::with_label(self.batch().0)
    }

    /// Adds a command to a batch as it is to be in the log, and gives its length there. One that is too long is not added.
    ///
    /// # Errors
    /// [`Incompatible`]. Nothing is added.
    #[inline]
    pub(in crate::groups) fn write<C: Serialize + DeserializeOwned + 'static>(
        &self,
        command: &C,
        to: &mut CommandsBuilder,
    ) -> Result<usize, Incompatible> {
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
        written.map_err(Incompatible::Unencodable)
    }

    #[inline(never)]
    fn write_labelled<C: Serialize + DeserializeOwned + 'static>(
        &self,
        own: &Own,
        command: &C,
        out: &mut BytesMut,
    ) -> Result<(), Incompatible> {
        let mut encoded = BytesMut::new();
        schema::encode_readable(command, &mut encoded).map_err(Incompatible::Unencodable)?;
        let state = self.lock();
        let mut agreed = None;
        for other in &state.others {
            let written = suits::<C>(&encoded, own.info.schema, &other.shared);
            let written = written
                .map_err(|difference| Incompatible::For(other.peer, Box::new(difference)))?;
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
            wire::encode_into(&schema, out).map_err(Incompatible::Unencodable)?;
        }
        out.put_slice(command);
        Ok(())
    }
}

/// Another type has something else in the place of a value that this node writes.
fn unlike(own: &Schema, what: &str, there: &str) -> Difference {
    Difference {
        path: own.name().unwrap_or(what).to_owned(),
        remote: there.to_owned(),
        local: "this one".to_owned(),
    }
}

/// The command as a type of the schema `theirs` has it.
///
/// # Errors
/// Where that means less than the command: read here again, it would be another one.
fn suits<C: Serialize + DeserializeOwned + 'static>(
    encoded: &[u8],
    own: &Schema,
    theirs: &Schema,
) -> Result<Vec<u8>, Difference> {
    let other = || unlike(own, "command", "another command");
    let recast = recast(encoded, own, theirs).map_err(|error| match error {
        // It tells of what goes there.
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
