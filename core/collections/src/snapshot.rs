//! Contents as chunks of bytes, and back.
//!
//! The first chunk has the schemas that the collection is written by. Each further one holds items of the collection, in their order:
//! how many, and then one after the other, each value as it was written, behind the number of its schema. Where one chunk ends and the next begins follows
//! from the contents and the length that is asked for, so that members with equal contents have equal chunks, whatever their own types are.

use std::sync::Arc;

use bytes::Bytes;
use smalti_base::wire;
use smalti_consensus::{COMMAND_LEN_MAX, RestoreError};

use super::codec::{Decoder, Encoder, Purpose};
use super::collection::Collection;
use super::contents::{Contents, PutError};
use super::machine::keys_conflict;
use super::schemas::Schemas;
use super::types::{SchemaConflict, Types};

/// Items in one chunk, at most.
const ITEMS_MAX: u32 = 65_536;

/// The contents of a collection at one moment.
#[derive(Clone)]
pub struct Frozen {
    pub(super) schemas: Arc<Schemas>,
    pub(super) contents: Arc<dyn Contents>,
}

impl Frozen {
    /// The contents, as the collection that they are of.
    pub fn into_collection<C: Collection>(self) -> C {
        C::of(self.contents)
    }

    /// All as chunks of about `len` bytes, each longer by one item at most. What is longer than a command, as an entry of a queue can
    /// be that has come by two, is in a chunk of its own: two commands are as much as members take for one.
    #[must_use]
    pub fn chunks(&self, len: usize) -> Vec<Bytes> {
        let schemas = wire::encode(&self.schemas.encoded());
        let schemas = schemas.expect("numbers and byte strings can always be encoded");
        let mut chunks = vec![Bytes::from(schemas)];
        let ours = self.schemas.ours();
        let mut chunk = Encoder::new(Purpose::Item { ours });
        let mut count = 0;
        self.contents.each_item(&mut |item| {
            let before = chunk.bytes.len();
            // What is in the collection was decoded before: that it cannot be encoded is a defect
            // of its type's.
            let appended = item.encode(&mut chunk);
            appended.expect("what was decoded must be encodable");
            if count > 0 && chunk.bytes.len() - before > COMMAND_LEN_MAX {
                let long = chunk.bytes.split_off(before);
                chunks.push(closed(count, &chunk.bytes));
                (chunk.bytes, count) = (long, 0);
            }
            count += 1;
            if chunk.bytes.len() >= len || count == ITEMS_MAX {
                chunks.push(closed(count, &chunk.bytes));
                chunk.bytes.clear();
                count = 0;
            }
        });
        if count > 0 {
            chunks.push(closed(count, &chunk.bytes));
        }
        chunks
    }
}

/// The collection whose contents chunks hold.
///
/// # Errors
/// Where they hold none, or other ones than these types can read.
pub fn collection<C: Collection>(chunks: &[Bytes]) -> Result<C, RestoreError> {
    let mut contents = C::empty();
    match read(chunks, &mut *contents, &C::types(), false)? {
        (_, None) => Ok(C::of(contents.into())),
        (_, Some(conflict)) => Err(RestoreError(conflict.to_string())),
    }
}

/// Puts what chunks hold to contents that are empty, and gives the schemas that it is written by, or why this build's types cannot have it.
/// If `is_lenient` is set, values that the local type cannot decode are stored as bytes.
///
/// # Errors
/// Where they hold none.
pub(super) fn read(
    chunks: &[Bytes],
    contents: &mut dyn Contents,
    types: &Types,
    is_lenient: bool,
) -> Result<(Schemas, Option<SchemaConflict>), RestoreError> {
    let (schemas, chunks) = chunks
        .split_first()
        .ok_or_else(|| malformed("it is empty"))?;
    let schemas = wire::decode(schemas).map_err(|error| malformed(&error))?;
    let schemas = Schemas::decoded(schemas, types)?;
    if !schemas.are_settled() && !chunks.is_empty() {
        return Err(malformed("it holds items of no type"));
    }
    if let Some(conflict) = keys_conflict(&schemas, types) {
        return Ok((schemas, Some(conflict)));
    }
    for chunk in chunks {
        match put_all(contents, chunk, &schemas, is_lenient) {
            Ok(()) => {}
            Err(PutError::Malformed(error)) => return Err(error),
            Err(PutError::Refused(error)) => {
                return Ok((schemas, Some(SchemaConflict::IncompatibleSchema(error))));
            }
        }
    }
    Ok((schemas, None))
}

fn put_all(
    contents: &mut dyn Contents,
    chunk: &Bytes,
    schemas: &Schemas,
    is_lenient: bool,
) -> Result<(), PutError> {
    let mut from = Decoder::new(chunk, schemas, None);
    from.is_lenient = is_lenient;
    let count: u32 = from.next().map_err(|error| malformed(&error))?;
    if count == 0 || count > ITEMS_MAX {
        return Err(malformed("a chunk holds no items, or too many").into());
    }
    for _ in 0..count {
        contents.put(&mut from)?;
    }
    if from.values.is_empty() {
        Ok(())
    } else {
        Err(malformed("something follows the items of a chunk").into())
    }
}

fn closed(count: u32, items: &[u8]) -> Bytes {
    let mut chunk = wire::encode(&count).expect("a number can be encoded");
    chunk.extend_from_slice(items);
    Bytes::from(chunk)
}

/// Why chunks are refused.
pub(super) fn malformed(why: &(impl ToString + ?Sized)) -> RestoreError {
    RestoreError(why.to_string())
}
