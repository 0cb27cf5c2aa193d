//! Converts contents to and from snapshot chunks.
//!
//! The first chunk contains the [`Metadata`]. Each later chunk contains an item count followed by
//! that many items, in order. Every value is stored as its writer encoded it. Chunk boundaries
//! depend only on the contents and the requested length, so all members produce equal chunks
//! regardless of their local types.

use std::sync::Arc;

use bytes::Bytes;
use smalti_base::id::Digest;
use smalti_base::value::DecodeError;
use smalti_base::wire;
use smalti_consensus::application::{ApplyBudget, ChunkStream, FrozenState};
use smalti_consensus::entries::COMMAND_LEN_MAX;
use smalti_consensus::storage::{ChunkReader, RestoreError};

use super::codec::{
    Decoder, ElementDecodeError, ElementEncodeError, Encode, Encoder, encoded, field, put,
};
use super::collection::Collection;
use super::contents::Contents;
use super::cost::CostMeter;
use super::keys::ReferenceKeys;

/// The maximum number of items in a chunk.
const ITEMS_MAX: u32 = 65_536;

/// The number of chunks after which the chunk length doubles. This keeps the manifest of a very
/// large collection within [its limit](smalti_consensus::storage::CHUNKS_MAX).
const CHUNKS_PER_DOUBLING: usize = 16_384;

/// The maximum number of times that the chunk length doubles, from 64 KiB to 4 MiB.
const DOUBLINGS_MAX: usize = 6;

/// The replicated state of a collection apart from its contents.
#[derive(Clone, Default)]
pub(super) struct Metadata {
    /// The highest application version that an applied command has required.
    pub(super) version: u32,
    /// The digest of the type names with which the first reference key was written.
    pub(super) key_names: Option<Digest>,
    pub(super) reference_keys: ReferenceKeys,
    /// An upper bound on the size of the elements in bytes, for [estimates](crate::cost). It is not
    /// encoded, and may differ between members.
    pub(super) element_len_max: usize,
}

impl Metadata {
    pub(super) fn has_keys(&self) -> bool {
        self.reference_keys.iter().any(Option::is_some)
    }

    fn decode(chunk: &[u8], contents: &dyn Contents) -> Result<Self, ElementDecodeError> {
        let mut from = Decoder::new(chunk);
        let (version, key_names) = from.next()?;
        let mut key_types = contents.key_types().into_iter();
        let mut reference_keys = ReferenceKeys::default();
        for key in &mut reference_keys {
            let key_type = key_types.next().ok_or(ElementDecodeError::Malformed(
                "the snapshot has too many key types",
            ));
            if from.next()? {
                *key = Some(field(&mut from, key_type?)?);
            }
        }
        end_chunk(&from)?;
        Ok(Self {
            version,
            key_names,
            reference_keys,
            element_len_max: 0,
        })
    }
}

impl Encode for Metadata {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        put(&(self.version, self.key_names), to)?;
        self.reference_keys
            .iter()
            .try_for_each(|key| key.encode(to))
    }
}

/// An immutable snapshot of a collection.
#[derive(Clone)]
pub struct FrozenContents {
    pub(super) metadata: Arc<Metadata>,
    pub(super) contents: Arc<dyn Contents>,
}

impl FrozenContents {
    /// Returns whether freeing the contents can exceed the `budget`.
    #[must_use]
    pub fn exceeds(&self, mut budget: ApplyBudget) -> bool {
        let mut meter = CostMeter::new(&mut budget, self.metadata.element_len_max);
        meter.charge_elements(self.contents.stored_elements());
        meter.is_exceeded()
    }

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
    fn lazy_chunks(&self, len: usize) -> impl Iterator<Item = Bytes> + Send + use<> {
        let mut chunk = Encoder::default();
        let mut encode_next = self.contents.item_cursor();
        // The number of items in `chunk`, and the number of finished chunks.
        let mut count = 0;
        let mut finished = 0;
        let items = std::iter::from_fn(move || {
            let len = len.saturating_mul(1 << DOUBLINGS_MAX.min(finished / CHUNKS_PER_DOUBLING));
            finished += 1;
            while count == 0 || (chunk.bytes.len() < len && count < ITEMS_MAX) {
                let before = chunk.bytes.len();
                let Some(appended) = encode_next(&mut chunk) else {
                    break;
                };
                appended.expect("each stored key has been encoded before");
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
        std::iter::once(encoded(&*self.metadata)).chain(items)
    }
}

impl FrozenState for FrozenContents {
    fn chunks(&self, len: usize) -> ChunkStream {
        Box::new(self.lazy_chunks(len).map(Some))
    }
}

/// Decodes snapshot chunks as the typed collection `C`.
///
/// # Errors
/// Fails if the chunks are malformed or incompatible with the types of `C`.
pub fn collection<C: Collection>(chunks: &[Bytes]) -> Result<C, RestoreError> {
    read_complete(chunks, C::empty()).map(FrozenContents::into_collection)
}

/// Like [`read`], but also fails if the local types reject a key or a value.
pub(super) fn read_complete(
    chunks: &[Bytes],
    mut contents: Box<dyn Contents>,
) -> Result<FrozenContents, RestoreError> {
    let metadata = read(ChunkReader::new(chunks), &mut *contents)?
        .map_err(ElementDecodeError::IncompatibleKey)?;
    let frozen = FrozenContents {
        metadata: Arc::new(metadata),
        contents: contents.into(),
    };
    frozen
        .check_values()
        .map_err(|error| RestoreError(error.to_string()))?;
    Ok(frozen)
}

/// Restores `chunks` into empty `contents`.
///
/// # Errors
/// Fails if the chunks are malformed. The inner error describes an incompatible key.
pub(super) fn read(
    chunks: ChunkReader,
    contents: &mut dyn Contents,
) -> Result<Result<Metadata, DecodeError>, RestoreError> {
    let mut metadata = None;
    for chunk in chunks {
        let restored = match &mut metadata {
            None => Metadata::decode(&chunk?, contents).map(|decoded| metadata = Some(decoded)),
            Some(metadata) => restore_chunk(contents, metadata, &chunk?),
        };
        match restored {
            Err(ElementDecodeError::IncompatibleKey(error)) => return Ok(Err(error)),
            other => other?,
        }
    }
    metadata
        .map(Ok)
        .ok_or_else(|| RestoreError("the snapshot is empty".to_owned()))
}

fn restore_chunk(
    contents: &mut dyn Contents,
    metadata: &mut Metadata,
    chunk: &[u8],
) -> Result<(), ElementDecodeError> {
    let mut from = Decoder::new(chunk);
    let count: u32 = from.next()?;
    if count == 0 || count > ITEMS_MAX {
        return Err(ElementDecodeError::Malformed(
            "a chunk is empty or has too many items",
        ));
    }
    for _ in 0..count {
        contents.restore_next(&mut from)?;
    }
    metadata.element_len_max = metadata.element_len_max.max(from.element_len_max);
    end_chunk(&from)
}

const fn end_chunk(from: &Decoder<'_>) -> Result<(), ElementDecodeError> {
    match from.rest {
        [] => Ok(()),
        _ => Err(ElementDecodeError::Malformed("a chunk has trailing bytes")),
    }
}

fn finish_chunk(count: u32, items: &[u8]) -> Bytes {
    let mut chunk = wire::encode(&count).expect("a number can be encoded");
    chunk.extend_from_slice(items);
    Bytes::from(chunk)
}
