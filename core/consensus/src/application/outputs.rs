//! Command outputs that share one buffer.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smalti_base::wire::bounded_list::BoundedVec;

use crate::entries::BATCH_COUNT_MAX;
use crate::ids::Index;

/// The outputs of consecutive commands of one entry. Clones and slices share the buffer.
#[derive(Clone, Debug)]
pub struct Outputs {
    shared: Arc<OutputBuffer>,
    /// The slots that this value covers.
    range: Range<usize>,
}

#[derive(Debug)]
struct OutputBuffer {
    index: Index,
    slots: Vec<OutputSlot>,
    /// The concatenated outputs.
    bytes: Bytes,
}

/// The location of one command's output.
#[derive(Clone, Copy, Debug)]
struct OutputSlot {
    /// The end offset of the output, which starts at the end of the previous one.
    end: usize,
    is_applied: bool,
}

impl Outputs {
    /// Collects the outputs of commands in entry `index`. `None` marks a cancelled command.
    pub(crate) fn of<'a>(
        index: Index,
        outputs: impl IntoIterator<Item = Option<&'a [u8]>>,
    ) -> Self {
        let mut all = OutputsBuilder::default();
        for output in outputs {
            match output {
                Some(output) => all.push(output),
                None => all.push_cancelled(),
            }
        }
        all.finish(index)
    }

    /// Returns the index of the entry that contained the commands.
    #[must_use]
    pub fn index(&self) -> Index {
        self.shared.index
    }

    /// Returns the number of commands.
    #[must_use]
    pub fn len(&self) -> usize {
        self.range.len()
    }

    /// Returns whether there are no commands.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.range.is_empty()
    }

    /// Iterates over the outputs in order, yielding `None` for a cancelled command.
    pub fn iter(&self) -> impl Iterator<Item = Option<&[u8]>> {
        self.iter_from(0)
    }

    /// Iterates over the outputs from `offset`, which must be in bounds.
    pub(crate) fn iter_from(&self, offset: usize) -> impl Iterator<Item = Option<&[u8]>> {
        let first = self.range.start + offset;
        let mut start = self.start_of(first);
        let slots = self.shared.slots[first..self.range.end].iter();
        slots.map(move |slot| {
            let output = start..slot.end;
            start = slot.end;
            slot.is_applied.then(|| &self.shared.bytes[output])
        })
    }

    /// Returns the output at `offset`, or `None` if that command was cancelled or is out of bounds.
    #[must_use]
    pub fn get(&self, offset: usize) -> Option<Bytes> {
        let at = self.range.start.checked_add(offset)?;
        let slot = self.shared.slots[..self.range.end].get(at)?;
        let output = self.start_of(at)..slot.end;
        slot.is_applied.then(|| self.shared.bytes.slice(output))
    }

    /// Returns the outputs in the range `offsets`.
    ///
    /// # Panics
    ///
    /// Panics if the range is out of bounds.
    #[must_use]
    pub fn slice(&self, offsets: Range<usize>) -> Self {
        assert!(offsets.end <= self.len(), "the range is out of bounds");
        Self {
            shared: Arc::clone(&self.shared),
            range: self.range.start + offsets.start..self.range.start + offsets.end,
        }
    }

    /// Drops up to `count` outputs from the front.
    pub(crate) fn drop_first(&mut self, count: usize) {
        self.range.start += count.min(self.len());
    }

    /// Returns the total size of the outputs in bytes.
    pub(crate) fn len_bytes(&self) -> usize {
        self.start_of(self.range.end) - self.start_of(self.range.start)
    }

    /// Returns the start offset of the output in slot `at`.
    fn start_of(&self, at: usize) -> usize {
        let before = at.checked_sub(1).and_then(|at| self.shared.slots.get(at));
        before.map_or(0, |slot| slot.end)
    }
}

impl PartialEq for Outputs {
    fn eq(&self, other: &Self) -> bool {
        self.index() == other.index() && self.iter().eq(other.iter())
    }
}

impl Eq for Outputs {}

impl Serialize for Outputs {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let outputs = Vec::from_iter((0..self.len()).map(|offset| self.get(offset)));
        (self.index(), outputs).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Outputs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        type Encoded<'a> = BoundedVec<Option<&'a [u8]>, { BATCH_COUNT_MAX as usize }>;
        let (index, outputs) = <(Index, Encoded<'de>)>::deserialize(deserializer)?;
        Ok(Self::of(index, outputs.0))
    }
}

/// The estimated size of an output, for preallocation.
const OUTPUT_LEN: usize = 8;

/// A builder that collects the outputs of commands.
#[derive(Debug, Default)]
pub struct OutputsBuilder {
    slots: Vec<OutputSlot>,
    bytes: BytesMut,
}

impl OutputsBuilder {
    /// Creates a builder with capacity for `count` commands.
    pub(crate) fn with_capacity(count: usize) -> Self {
        Self {
            slots: Vec::with_capacity(count),
            bytes: BytesMut::with_capacity(count * OUTPUT_LEN),
        }
    }

    /// Records the output of the next command.
    pub fn push(&mut self, output: &[u8]) {
        self.bytes.extend_from_slice(output);
        self.end(true);
    }

    /// Records the output of the next command, which `write` appends to the buffer.
    ///
    /// # Errors
    ///
    /// Returns the error of `write`. Nothing is recorded in that case.
    pub fn push_with<E>(
        &mut self,
        write: impl FnOnce(&mut BytesMut) -> Result<(), E>,
    ) -> Result<(), E> {
        let start = self.bytes.len();
        let written = write(&mut self.bytes);
        match written {
            Ok(()) => self.end(true),
            Err(_) => self.bytes.truncate(start),
        }
        written
    }

    /// Records that the next command was cancelled.
    pub(crate) fn push_cancelled(&mut self) {
        self.end(false);
    }

    /// Completes a slot. This is inlined because its generic callers are compiled in other crates.
    #[inline]
    fn end(&mut self, is_applied: bool) {
        let end = self.bytes.len();
        self.slots.push(OutputSlot { end, is_applied });
    }

    /// Returns the number of commands.
    #[must_use]
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns whether there are no commands.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Returns the total size of the outputs in bytes.
    pub(crate) fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the collected outputs, which belong to entry `index`.
    #[must_use]
    pub fn finish(self, index: Index) -> Outputs {
        let range = 0..self.slots.len();
        let shared = OutputBuffer {
            index,
            slots: self.slots,
            bytes: self.bytes.freeze(),
        };
        Outputs {
            shared: Arc::new(shared),
            range,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_contain_only_their_own_outputs() {
        let mut outputs = OutputsBuilder::default();
        outputs.push(b"one");
        outputs.push(b"");
        outputs.push_cancelled();
        outputs
            .push_with(|buffer| {
                buffer.extend_from_slice(b"lost");
                Err(())
            })
            .unwrap_err();
        outputs.push(b"five");
        let all = outputs.finish(Index(7));
        let expected: [Option<&[u8]>; 4] = [Some(b"one"), Some(b""), None, Some(b"five")];
        assert!(all.iter().eq(expected));
        assert_eq!((all.len(), all.len_bytes()), (4, 7));
        for (from, to) in [(0, 0), (0, 2), (1, 4), (3, 4)] {
            let part = all.slice(from..to);
            assert!(part.iter().eq(expected[from..to].iter().copied()));
            for (offset, output) in expected[from..to].iter().enumerate() {
                assert_eq!(part.get(offset).as_deref(), *output);
            }
            assert_eq!(part.get(to - from), None);
        }
        let mut last = all.clone();
        last.drop_first(2);
        assert_eq!(last, all.slice(2..4));
        assert_eq!(last.len_bytes(), 4);
        last.drop_first(9);
        assert!(last.is_empty());
    }
}
