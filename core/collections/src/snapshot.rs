//! Converts contents to and from snapshot chunks.
//!
//! The first chunk contains the collection's schemas. Each later chunk contains an item count
//! followed by that many items, in order. Every value is stored as its writer encoded it, prefixed
//! with its schema number. Chunk boundaries depend only on the contents and the requested length,
//! so members with equal contents produce equal chunks regardless of their local types.

use std::sync::Arc;

use bytes::Bytes;
use smalti_base::wire;
use smalti_consensus::{COMMAND_LEN_MAX, ChunkReader, RestoreError};

use super::codec::{Decoder, EncodePurpose, Encoder};
use super::collection::Collection;
use super::contents::{Contents, RestoreItemError};
use super::machine::keys_conflict;
use super::schemas::Schemas;
use super::types::{ElementTypes, SchemaConflict};

/// The maximum number of items in a chunk.
const ITEMS_MAX: u32 = 65_536;

/// The number of chunks after which the chunk length doubles. This keeps the manifest of a very
/// large collection within [its limit](smalti_consensus::CHUNKS_MAX).
const CHUNKS_PER_DOUBLING: usize = 16_384;

/// The maximum number of times that the chunk length doubles, from 64 KiB to 4 MiB.
const DOUBLINGS_MAX: usize = 6;

/// An immutable snapshot of a collection's contents and schemas.
#[derive(Clone)]
pub struct FrozenContents {
    pub(super) schemas: Arc<Schemas>,
    pub(super) contents: Arc<dyn Contents>,
}

impl FrozenContents {
    /// Converts the contents into the typed collection `C`.
    pub fn into_collection<C: Collection>(self) -> C {
        C::of(self.contents)
    }

    /// Encodes the snapshot as chunks of about `len` bytes. The length doubles after every
    /// 16,384 chunks, and a chunk exceeds it by at most one item.
    ///
    /// An item that is larger than a command gets its own chunk, because members reject chunks that
    /// exceed twice the maximum command size. A queue entry can be that large if two commands have
    /// each written a part of it.
    #[must_use]
    pub fn chunks(&self, len: usize) -> Vec<Bytes> {
        self.lazy_chunks(len).collect()
    }

    /// Returns an iterator that encodes the [chunks](Self::chunks) one at a time.
    pub fn lazy_chunks(&self, len: usize) -> impl Iterator<Item = Bytes> + Send + use<> {
        let schemas = wire::encode(&self.schemas.encoded());
        let schemas = schemas.expect("numbers and byte strings can always be encoded");
        let ours = self.schemas.ours();
        let mut chunk = Encoder::new(EncodePurpose::Item { ours });
        let mut encode_next = self.contents.item_cursor();
        // The number of items in `chunk`, and the number of finished chunks.
        let (mut count, mut finished) = (0, 0);
        let items = std::iter::from_fn(move || {
            let len = len.saturating_mul(1 << DOUBLINGS_MAX.min(finished / CHUNKS_PER_DOUBLING));
            finished += 1;
            while count == 0 || (chunk.bytes.len() < len && count < ITEMS_MAX) {
                let before = chunk.bytes.len();
                let Some(appended) = encode_next(&mut chunk) else {
                    break;
                };
                // The elements were decoded before, so an encoding failure is a bug in the element
                // type.
                appended.expect("a decoded value must be encodable");
                if count > 0 && chunk.bytes.len() - before > COMMAND_LEN_MAX {
                    let long = chunk.bytes.split_off(before);
                    let items = std::mem::replace(&mut chunk.bytes, long);
                    return Some(finish_chunk(std::mem::replace(&mut count, 1), &items));
                }
                count += 1;
            }
            let full = (count > 0).then(|| finish_chunk(count, &chunk.bytes));
            chunk.bytes.clear();
            count = 0;
            full
        });
        std::iter::once(Bytes::from(schemas)).chain(items)
    }
}

/// Decodes snapshot chunks as the typed collection `C`.
///
/// # Errors
/// Fails if the chunks are malformed or incompatible with the types of `C`.
pub fn collection<C: Collection>(chunks: &[Bytes]) -> Result<C, RestoreError> {
    let mut contents = C::empty();
    match read(ChunkReader::new(chunks), &mut *contents, &C::types(), false)? {
        (_, None) => Ok(C::of(contents.into())),
        (_, Some(conflict)) => Err(RestoreError(conflict.to_string())),
    }
}

/// Restores `chunks` into empty `contents`. Returns the schemas, and the conflict if the local
/// types are incompatible.
///
/// If `is_lenient` is set, values that the local type cannot decode are stored as bytes.
///
/// # Errors
/// Fails if the chunks are malformed.
pub(super) fn read(
    mut chunks: ChunkReader,
    contents: &mut dyn Contents,
    types: &ElementTypes,
    is_lenient: bool,
) -> Result<(Schemas, Option<SchemaConflict>), RestoreError> {
    let schemas = chunks
        .next()
        .ok_or_else(|| malformed("the snapshot is empty"))?;
    let schemas = wire::decode(&schemas?).map_err(|error| malformed(&error))?;
    let schemas = Schemas::decoded(schemas, types)?;
    if !schemas.has_key_types() && chunks.len() > 0 {
        return Err(malformed("the snapshot has items but no key schemas"));
    }
    if let Some(conflict) = keys_conflict(&schemas, types) {
        return Ok((schemas, Some(conflict)));
    }
    for chunk in chunks {
        match restore_chunk(contents, &chunk?, &schemas, is_lenient) {
            Ok(()) => {}
            Err(RestoreItemError::Malformed(error)) => return Err(error),
            Err(RestoreItemError::Refused(error)) => {
                return Ok((schemas, Some(SchemaConflict::IncompatibleSchema(error))));
            }
        }
    }
    Ok((schemas, None))
}

fn restore_chunk(
    contents: &mut dyn Contents,
    chunk: &Bytes,
    schemas: &Schemas,
    is_lenient: bool,
) -> Result<(), RestoreItemError> {
    let mut from = Decoder::new(chunk, schemas, None);
    from.is_lenient = is_lenient;
    let count: u32 = from.next().map_err(|error| malformed(&error))?;
    if count == 0 || count > ITEMS_MAX {
        return Err(malformed("a chunk is empty or has too many items").into());
    }
    for _ in 0..count {
        contents.restore_next(&mut from)?;
    }
    if from.values.is_empty() {
        Ok(())
    } else {
        Err(malformed("a chunk has trailing bytes").into())
    }
}

fn finish_chunk(count: u32, items: &[u8]) -> Bytes {
    let mut chunk = wire::encode(&count).expect("a number can be encoded");
    chunk.extend_from_slice(items);
    Bytes::from(chunk)
}

/// Returns the error for a malformed snapshot.
pub(super) fn malformed(reason: &(impl ToString + ?Sized)) -> RestoreError {
    RestoreError(reason.to_string())
}
