//! What came of commands that followed each other in one entry, in one piece of memory.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::types::Index;

/// What came of commands that followed each other in one entry. A clone, or a part, shares the memory.
#[derive(Clone, Debug)]
pub struct Outputs {
    shared: Arc<Shared>,
    /// Which of them these are.
    range: Range<usize>,
}

#[derive(Debug)]
struct Shared {
    index: Index,
    slots: Vec<Slot>,
    /// The outputs, one after the other.
    bytes: Bytes,
}

/// One command.
#[derive(Clone, Copy, Debug)]
struct Slot {
    /// Where in the bytes its output ends: it begins where the one before ends.
    end: usize,
    is_applied: bool,
}

impl Outputs {
    /// Of commands in entry `index`; `None` for one that was given up.
    pub(crate) fn of<'a>(
        index: Index,
        outputs: impl IntoIterator<Item = Option<&'a [u8]>>,
    ) -> Self {
        let mut all = OutputsBuilder::default();
        for output in outputs {
            match output {
                Some(output) => all.push(output),
                None => all.push_given_up(),
            }
        }
        all.finish(index)
    }

    /// The entry that they were in.
    #[must_use]
    pub fn index(&self) -> Index {
        self.shared.index
    }

    /// How many commands there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.range.len()
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.range.is_empty()
    }

    /// The output of each command, in their order; `None` for one that was given up before it was applied.
    pub fn iter(&self) -> impl Iterator<Item = Option<&[u8]>> {
        self.iter_from(0)
    }

    /// The same from this place on, which must be there.
    pub(crate) fn iter_from(&self, place: usize) -> impl Iterator<Item = Option<&[u8]>> {
        let first = self.range.start + place;
        let mut start = self.start_of(first);
        let slots = self.shared.slots[first..self.range.end].iter();
        slots.map(move |slot| {
            let output = start..slot.end;
            start = slot.end;
            slot.is_applied.then(|| &self.shared.bytes[output])
        })
    }

    /// The output of the command at this place; `None` where it was given up, or there are not so many.
    #[must_use]
    pub fn get(&self, place: usize) -> Option<Bytes> {
        let at = self.range.start.checked_add(place)?;
        let slot = self.shared.slots[..self.range.end].get(at)?;
        let output = self.start_of(at)..slot.end;
        slot.is_applied.then(|| self.shared.bytes.slice(output))
    }

    /// Those of the commands at these places, which must be there.
    #[must_use]
    pub fn slice(&self, places: Range<usize>) -> Self {
        assert!(places.end <= self.len(), "there are not so many outputs");
        Self {
            shared: Arc::clone(&self.shared),
            range: self.range.start + places.start..self.range.start + places.end,
        }
    }

    /// Leaves out the first `count`, or all.
    pub(crate) fn drop_first(&mut self, count: usize) {
        self.range.start += count.min(self.len());
    }

    /// The bytes of all of them together.
    pub(crate) fn len_bytes(&self) -> usize {
        self.start_of(self.range.end) - self.start_of(self.range.start)
    }

    /// Where the output of the command at `at` begins.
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

/// An output is taken to be about so long before it is known.
const OUTPUT_LEN: usize = 8;

/// Collects what comes of commands.
#[derive(Debug, Default)]
pub struct OutputsBuilder {
    slots: Vec<Slot>,
    bytes: BytesMut,
}

impl OutputsBuilder {
    /// With room for so many commands.
    pub(crate) fn with_capacity(count: usize) -> Self {
        Self {
            slots: Vec::with_capacity(count),
            bytes: BytesMut::with_capacity(count * OUTPUT_LEN),
        }
    }

    /// The next command was applied, with this output.
    pub fn push(&mut self, output: &[u8]) {
        self.bytes.extend_from_slice(output);
        self.end(true);
    }

    /// The next command was applied; `write` appends its output to the buffer, or fails.
    ///
    /// # Errors
    /// As `write` does. It is then as if the command had not been noted.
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

    /// The next command was given up.
    pub(crate) fn push_given_up(&mut self) {
        self.end(false);
    }

    /// Inlined into what is generic over the output, which is compiled elsewhere.
    #[inline]
    fn end(&mut self, is_applied: bool) {
        let end = self.bytes.len();
        self.slots.push(Slot { end, is_applied });
    }

    /// How many commands there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// The bytes of all outputs.
    pub(crate) fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// All of them; they were in entry `index`.
    #[must_use]
    pub fn finish(self, index: Index) -> Outputs {
        let range = 0..self.slots.len();
        let shared = Shared {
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
    fn parts_tell_of_their_commands_alone() {
        let mut outputs = OutputsBuilder::default();
        outputs.push(b"one");
        outputs.push(b"");
        outputs.push_given_up();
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
            for (place, output) in expected[from..to].iter().enumerate() {
                assert_eq!(part.get(place).as_deref(), *output);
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
