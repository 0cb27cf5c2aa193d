//! The traits that all kinds of contents implement.

use std::any::Any;
use std::sync::Arc;

use smalti_base::schema::ReadError;
use smalti_consensus::RestoreError;

use super::AnyChange;
use crate::Reply;
use crate::caller::Caller;
use crate::codec::{Decode, Decoder, Encode, Unreadable, unknown};
use crate::command::{Command, Failure, Outcome, RESULTS_LEN_MAX};
use crate::element::{AnyKey, mixed};
use crate::fingerprint::Fingerprint;
use crate::history::Noted;
use crate::order::Order;
use crate::schemas::{Schemas, Written};

/// The contents of a collection of any kind and any element types.
///
/// They are persistent structures: a copy costs nothing to speak of and is unmoved by what is
/// applied afterwards.
pub trait Contents: Any + Send + Sync {
    /// The same contents.
    fn copy(&self) -> Arc<dyn Contents>;

    /// Applies a command, all of it or nothing, and notes what it has changed.
    ///
    /// # Errors
    /// Where the element types of this build do not take it, and others may. Nothing was changed.
    fn apply(
        &mut self,
        command: &Command,
        by: By<'_>,
        changes: &mut Noted<AnyChange>,
    ) -> Result<Outcome, ReadError>;

    /// Hands over all items in their order, which depends on nothing else.
    fn each_item(&self, take: &mut dyn FnMut(&dyn Encode));

    /// Puts the next of the [items](Self::each_item) of other contents to these.
    ///
    /// # Errors
    /// Where the next bytes are none, or it cannot be the next, or this build's types do not take it.
    fn put(&mut self, from: &mut Decoder<'_>) -> Result<(), PutError>;

    /// The lowest key of one of the types of keys.
    fn lowest(&self, place: u8) -> Option<&AnyKey>;
}

/// By which schemas a command was written, and what this build's own are.
#[derive(Clone, Copy)]
pub struct By<'a> {
    pub(crate) schemas: &'a Schemas,
    pub(crate) writer: &'a Arc<Written>,
    pub(crate) ours: Fingerprint,
    /// Whether values that the local type cannot decode are accepted.
    pub(crate) is_lenient: bool,
}

/// Why an item is not put to contents.
pub enum PutError {
    /// It is none, or not the next.
    Malformed(RestoreError),
    /// This build's types do not take it.
    Refused(ReadError),
}

impl From<RestoreError> for PutError {
    fn from(error: RestoreError) -> Self {
        Self::Malformed(error)
    }
}

/// Contents of one kind.
pub(crate) trait Kind: Clone + Send + Sync + 'static {
    /// One change that a writer asks for.
    type Operation: Decode;
    /// A part of the contents, as snapshots hold it.
    type Item: Decode;

    /// The element types with which operations and items are decoded.
    fn types(
        &self,
    ) -> (
        <Self::Operation as Decode>::Types,
        <Self::Item as Decode>::Types,
    );

    /// See [`Contents::lowest`]. Default: there are no keys.
    fn lowest_key(&self, place: u8) -> Option<&AnyKey> {
        let _ = place;
        None
    }

    /// Carries out an operation and notes what it has changed.
    ///
    /// # Errors
    /// Where the whole command fails by it. Nothing was changed then.
    fn carry_out(
        &mut self,
        operation: Self::Operation,
        caller: &mut Caller,
        changes: &mut Noted<AnyChange>,
    ) -> Result<Reply, Failure>;

    /// See [`Contents::each_item`].
    fn items(&self) -> impl Iterator<Item = impl Encode>;

    /// See [`Contents::put`].
    ///
    /// # Errors
    /// Where it cannot be the next.
    fn put_item(&mut self, item: Self::Item) -> Result<(), RestoreError>;
}

impl<K: Kind> Contents for K {
    fn copy(&self) -> Arc<dyn Contents> {
        Arc::new(self.clone())
    }

    fn apply(
        &mut self,
        command: &Command,
        by: By<'_>,
        changes: &mut Noted<AnyChange>,
    ) -> Result<Outcome, ReadError> {
        let operations = match operations::<K::Operation>(command, by, self.types().0, self) {
            Ok(operations) => operations,
            Err(Unreadable::Malformed(_)) => return Ok(Outcome::Malformed),
            Err(Unreadable::Unordered) => return Ok(Outcome::Unordered),
            Err(Unreadable::Refused(error)) => return Err(error),
        };
        let mut caller = Caller::new(command, by.ours);
        // One operation fails before it changes anything. Where there are more the contents are
        // kept, which are persistent, so that this costs no copy.
        let before = (operations.len() > 1).then(|| self.clone());
        let mut replies = Vec::with_capacity(operations.len());
        let mut replies_len = 0;
        for operation in operations {
            let failed = match self.carry_out(operation, &mut caller, changes) {
                Ok(reply) => {
                    replies_len += reply.encoded.len();
                    replies.push(reply);
                    let are_too_long = before.is_some() && replies_len > RESULTS_LEN_MAX;
                    are_too_long.then_some(Outcome::ResultsTooLong)
                }
                Err(failure) => Some(failure.at(replies.len() as u32)),
            };
            if let Some(failed) = failed {
                if let Some(before) = before {
                    *self = before;
                }
                // What it gives may be another thing once the writer has judged.
                return Ok(match caller.unjudged.is_empty() {
                    true => failed,
                    false => Outcome::Unjudged(caller.unjudged),
                });
            }
        }
        if caller.unjudged.is_empty() {
            return Ok(Outcome::Applied(replies));
        }
        // One operation alone has changed nothing, since it has found another value than it expects.
        if let Some(before) = before {
            *self = before;
        }
        Ok(Outcome::Unjudged(caller.unjudged))
    }

    fn each_item(&self, take: &mut dyn FnMut(&dyn Encode)) {
        self.items().for_each(|item| take(&item));
    }

    fn put(&mut self, from: &mut Decoder<'_>) -> Result<(), PutError> {
        let item = K::Item::decode(from, self.types().1, 0).map_err(|error| match error {
            Unreadable::Refused(error) => PutError::Refused(error),
            Unreadable::Malformed(error) => PutError::Malformed(RestoreError(error.to_string())),
            Unreadable::Unordered => {
                PutError::Malformed(RestoreError("its keys have no order".to_owned()))
            }
        })?;
        Ok(self.put_item(item)?)
    }

    fn lowest(&self, place: u8) -> Option<&AnyKey> {
        self.lowest_key(place)
    }
}

/// The operations of a command.
///
/// # Errors
/// Where there are none in it. Whether they can be read by anybody all members find alike; where one's own types alone do not take them it is another error.
fn operations<O: Decode>(
    command: &Command,
    by: By<'_>,
    types: O::Types,
    contents: &dyn Contents,
) -> Result<Vec<O>, Unreadable> {
    let decode = |is_measured| {
        let mut from = Decoder::new(&command.operations, by.schemas, Some(by.writer));
        from.is_measured = is_measured;
        from.is_lenient = by.is_lenient;
        from.order = (!is_measured).then(|| Order::of(contents));
        // An operation takes a byte at least, so no count makes this run for long.
        let mut operations = Vec::new();
        while !from.values.is_empty() {
            operations.push(O::decode(&mut from, types, 0)?);
        }
        match operations.len() == command.count as usize {
            true => Ok(operations),
            false => Err(unknown()),
        }
    };
    decode(false).map_err(|error| match (error, decode(true)) {
        (error @ Unreadable::Malformed(_), _) | (_, Err(error @ Unreadable::Malformed(_))) => error,
        (error, _) => error,
    })
}

/// Contents as those of the kind that they are of.
pub fn shared<K: Contents>(contents: Arc<dyn Contents>) -> Arc<K> {
    let contents: Arc<dyn Any + Send + Sync> = contents;
    contents.downcast().unwrap_or_else(|_| mixed())
}
