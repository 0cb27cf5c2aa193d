//! An index that finds the criteria that match a message without evaluating all of them.
//!
//! Criteria are stored under *keys*, which are hashes of `is` and `starts_with` comparisons. Every
//! matching message satisfies at least one of these comparisons. The index evaluates only the
//! criteria under the keys of a message, so a hash collision costs time but changes no result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use smalti_base::mutant;

use super::evaluate::{FieldValue, visit};
use super::{CRITERIA_LEN_MAX, CRITERIA_MAX, Comparison, Criteria, STEPS_MAX, Step, ValueKind};
use crate::datum::Datum;

/// The magnitude from which one float is equal to several integers.
const INEXACT_MIN: f64 = (1u64 << 53) as f64;
/// The hash of the bucket of the criteria that are evaluated for every message.
const UNINDEXED: u64 = 0;

/// An FNV-1a hash, which can be extended byte by byte for all prefixes of a string.
#[derive(Clone, Copy, Debug)]
struct KeyHash(u64);

impl KeyHash {
    fn of_path(path: &[Box<str>]) -> Self {
        let add = |hash: Self, part: &str| hash.add(part.as_bytes()).add(b".");
        path.iter()
            .fold(Self(0xcbf2_9ce4_8422_2325), |hash, part| add(hash, part))
    }

    fn add(mut self, bytes: &[u8]) -> Self {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
        self
    }

    /// Completes the hash of a prefix.
    fn prefix(self) -> u64 {
        self.add(b"*").0
    }

    /// Returns a hash that is the same for all values that compare as equal, or `None` if there is
    /// no such hash.
    fn equal_to(self, value: FieldValue<'_>) -> Option<u64> {
        let hash = match value {
            FieldValue::Bool(value) => self.add(&[value.into()]),
            FieldValue::Integer(value) => self.add(&value.to_le_bytes()),
            FieldValue::Float(value) if value.abs() >= INEXACT_MIN => return None,
            FieldValue::Float(value) if value.fract() == 0.0 => {
                self.add(&(value as i128).to_le_bytes())
            }
            FieldValue::Float(value) => self.add(&value.to_le_bytes()),
            FieldValue::Text(_) | FieldValue::Bytes(_) | FieldValue::Compound => {
                let bytes = value.as_bytes().unwrap_or_default();
                self.add(&bytes[..bytes.len().min(CRITERIA_LEN_MAX)])
            }
        };
        Some(hash.0)
    }
}

#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
struct IndexKey {
    path: Vec<Box<str>>,
    /// The length of the prefix, or `None` for an equality.
    prefix: Option<usize>,
    hash: u64,
}

impl IndexKey {
    fn of(path: &[Box<str>], comparison: &Comparison) -> Option<Self> {
        let seed = KeyHash::of_path(path);
        let (prefix, hash) = match comparison {
            Comparison::Is(value) => (None, seed.equal_to(value.0.as_field())?),
            Comparison::StartsWith(value) => {
                let bytes = value.0.as_field().as_bytes()?;
                (Some(bytes.len()), seed.add(bytes).prefix())
            }
            Comparison::Below(_) | Comparison::Above(_) | Comparison::Exists => return None,
        };
        let path = path.to_vec();
        Some(Self { path, prefix, hash })
    }
}

impl ValueKind {
    fn as_field(&self) -> FieldValue<'_> {
        match self {
            Self::Bool(value) => FieldValue::Bool(*value),
            Self::Integer(value) => FieldValue::Integer(*value),
            Self::Float(bits) => FieldValue::Float(f64::from_bits(*bits)),
            Self::Text(text) => FieldValue::Text(text),
            Self::Bytes(bytes) => FieldValue::Bytes(bytes),
        }
    }
}

#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
struct IndexEntry<T> {
    criteria: Arc<Criteria>,
    /// The keys of the criteria, which are empty if the criteria are not indexed.
    keys: Vec<IndexKey>,
    value: T,
}

/// A map from distinct criteria to values, which finds the entries that match a message.
///
/// Each entry has a number, which is reused after the entry has been removed.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub struct CriteriaIndex<T> {
    numbers: BTreeMap<Arc<Criteria>, usize>,
    entries: Vec<Option<IndexEntry<T>>>,
    free: Vec<usize>,
    /// One comparison for each indexed field, which makes the probe visit that field.
    fields: Vec<Step>,
    /// For each of `fields`, the hash of its path and its number of keys by [`IndexKey::prefix`].
    uses: Vec<(KeyHash, BTreeMap<Option<usize>, usize>)>,
    buckets: BTreeMap<u64, Vec<usize>>,
    /// The deliberate bug to enable.
    #[cfg(feature = "testing")]
    pub mutant: Option<smalti_base::Mutant>,
}

impl<T> Default for CriteriaIndex<T> {
    fn default() -> Self {
        Self {
            numbers: BTreeMap::new(),
            entries: Vec::new(),
            free: Vec::new(),
            fields: Vec::new(),
            uses: Vec::new(),
            buckets: BTreeMap::new(),
            #[cfg(feature = "testing")]
            mutant: None,
        }
    }
}

impl<T> CriteriaIndex<T> {
    /// Returns whether there are no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.numbers.is_empty()
    }

    /// Returns the criteria and the numbers of all entries, ordered by their criteria.
    pub fn iter(&self) -> impl Iterator<Item = (&Criteria, usize)> {
        self.numbers.iter().map(|(it, number)| (&**it, *number))
    }

    /// Returns the number of the entry for `criteria`.
    #[must_use]
    pub fn find(&self, criteria: &Criteria) -> Option<usize> {
        self.numbers.get(criteria).copied()
    }

    /// Returns the criteria and the value of an entry.
    #[must_use]
    pub fn get(&self, number: usize) -> Option<(&Arc<Criteria>, &T)> {
        let entry = self.entries.get(number)?.as_ref()?;
        Some((&entry.criteria, &entry.value))
    }

    /// Returns the value of an entry.
    pub fn get_mut(&mut self, number: usize) -> Option<&mut T> {
        Some(&mut self.entries.get_mut(number)?.as_mut()?.value)
    }

    /// Returns whether `criteria` are present, can be indexed, or are within the limit of
    /// [`CRITERIA_MAX`] criteria that are evaluated for every message.
    #[must_use]
    pub fn has_room_for(&self, criteria: &Criteria) -> bool {
        self.unindexed() < CRITERIA_MAX
            || self.find(criteria).is_some()
            || self.keys(criteria).is_some()
    }

    /// Returns the number of criteria that are evaluated for every message.
    #[must_use]
    pub fn unindexed(&self) -> usize {
        self.bucket(UNINDEXED).len()
    }

    fn bucket(&self, hash: u64) -> &[usize] {
        self.buckets.get(&hash).map_or(&[], Vec::as_slice)
    }

    fn field(&self, of: &[Box<str>]) -> Option<usize> {
        let is_same = |step: &Step| matches!(step, Step::Compare { path, .. } if path == of);
        self.fields.iter().position(is_same)
    }

    /// Selects the keys for new criteria, or returns `None` if they cannot be indexed.
    fn keys(&self, criteria: &Criteria) -> Option<Vec<IndexKey>> {
        let load = |key: &IndexKey| self.bucket(key.hash).len();
        let mut stack: Vec<Option<Vec<IndexKey>>> = Vec::new();
        for step in &criteria.steps {
            let keys = match step {
                Step::Compare { path, comparison } => IndexKey::of(path, comparison)
                    .filter(|key| key.hash != UNINDEXED && load(key) < CRITERIA_MAX)
                    .map(|key| vec![key]),
                Step::Not => stack.pop().and(None),
                // Either operand suffices. The less common one causes fewer evaluations.
                Step::And => stack
                    .pop()?
                    .into_iter()
                    .chain(stack.pop()?)
                    .min_by_key(|keys| keys.iter().map(load).sum::<usize>()),
                Step::Or if mutant!(self, AlternativeNotIndexed) => stack.pop()?.or(stack.pop()?),
                // Safety: a message can satisfy either operand alone, so both require keys.
                Step::Or => stack
                    .pop()?
                    .zip(stack.pop()?)
                    .map(|(one, other)| one.into_iter().chain(other).collect()),
            };
            stack.push(keys);
        }
        let keys = stack.pop()??;
        let paths = keys.iter().map(|key| &key.path);
        let new: BTreeSet<_> = paths.filter(|path| self.field(path).is_none()).collect();
        (self.fields.len() + new.len() <= STEPS_MAX).then_some(keys)
    }

    /// Returns the number of the entry for `criteria`, and creates the entry if necessary.
    pub fn insert(&mut self, criteria: Arc<Criteria>, value: impl FnOnce() -> T) -> usize {
        if let Some(number) = self.find(&criteria) {
            return number;
        }
        let number = self.free.pop().unwrap_or_else(|| {
            self.entries.push(None);
            self.entries.len() - 1
        });
        let keys = self.keys(&criteria).unwrap_or_default();
        for key in &keys {
            let field = self.field(&key.path).unwrap_or_else(|| {
                let path = key.path.clone();
                let comparison = Comparison::Exists;
                self.uses.push((KeyHash::of_path(&path), BTreeMap::new()));
                self.fields.push(Step::Compare { path, comparison });
                self.fields.len() - 1
            });
            *self.uses[field].1.entry(key.prefix).or_default() += 1;
        }
        for hash in hashes(&keys) {
            self.buckets.entry(hash).or_default().push(number);
        }
        self.numbers.insert(criteria.clone(), number);
        self.entries[number] = Some(IndexEntry {
            criteria,
            keys,
            value: value(),
        });
        number
    }

    /// Removes an entry.
    pub fn remove(&mut self, number: usize) {
        let Some(entry) = self.entries.get_mut(number).and_then(Option::take) else {
            return;
        };
        self.free.push(number);
        self.numbers.remove(&entry.criteria);
        for hash in hashes(&entry.keys) {
            let bucket = self.buckets.entry(hash).or_default();
            bucket.retain(|other| *other != number);
            if bucket.is_empty() {
                self.buckets.remove(&hash);
            }
        }
        for key in &entry.keys {
            let Some(field) = self.field(&key.path) else {
                continue;
            };
            let uses = &mut self.uses[field].1;
            if let Some(count @ 2..) = uses.remove(&key.prefix) {
                uses.insert(key.prefix, count - 1);
            }
            if uses.is_empty() {
                self.uses.swap_remove(field);
                self.fields.swap_remove(field);
            }
        }
    }

    /// Replaces the contents of `matching` with the numbers of the entries that match `message`.
    pub fn select(&self, message: &impl Datum, matching: &mut Vec<usize>) {
        matching.clear();
        matching.extend(self.bucket(UNINDEXED));
        let mut needs_scan = false;
        let mut look_up = |field: usize, _: &Comparison, value: FieldValue<'_>| {
            let (seed, uses) = &self.uses[field];
            let mut hash = *seed;
            let mut hashed = 0;
            for prefix in uses.keys() {
                match (*prefix, value.as_bytes()) {
                    (None, _) => match seed.equal_to(value) {
                        Some(hash) => matching.extend(self.bucket(hash)),
                        None => needs_scan = true,
                    },
                    (Some(len), Some(bytes)) if len <= bytes.len() => {
                        hash = hash.add(&bytes[hashed..len]);
                        hashed = len;
                        matching.extend(self.bucket(hash.prefix()));
                    }
                    (Some(_), _) => break,
                }
            }
        };
        if !self.fields.is_empty() {
            visit(&self.fields, &mut look_up, |it| message.visit_fields(it));
        }
        if needs_scan {
            matching.extend(self.numbers.values());
        }
        matching.sort_unstable();
        matching.dedup();
        matching.retain(|number| self.get(*number).is_some_and(|it| it.0.matches(message)));
    }
}

/// Returns the hashes of the buckets that contain criteria with these keys.
fn hashes(keys: &[IndexKey]) -> impl Iterator<Item = u64> {
    let unindexed = keys.is_empty().then_some(UNINDEXED);
    keys.iter().map(|key| key.hash).chain(unindexed)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::prelude::*;
    use serde::{Deserialize, Serialize, Serializer};
    use smalti_base::{Mutant, MutantTest};

    use super::*;
    use crate::datum::Raw;
    use crate::streams::criteria::Value;

    fn selected(index: &CriteriaIndex<()>, message: &impl Datum) -> Vec<usize> {
        let mut matching = Vec::new();
        index.select(message, &mut matching);
        matching
    }

    fn insert(index: &mut CriteriaIndex<()>, criteria: Criteria) -> usize {
        index.insert(Arc::new(criteria), || ())
    }

    fn criteria() -> impl Strategy<Value = Criteria> {
        let value = prop_oneof![
            "[ab]{0,3}".prop_map(Value::from),
            "[ab]{0,3}".prop_map(|text| Value::from(text.into_bytes())),
            integer().prop_map(Value::from),
            float().prop_map(Value::from),
            any::<bool>().prop_map(Value::from),
        ];
        let comparison = ("[0-3]?", 0..6, value).prop_map(|(path, kind, value)| match kind {
            0..3 => Criteria::field(&path).is(value),
            3..5 => Criteria::field(&path).starts_with(value),
            _ => Criteria::field(&path).above(value),
        });
        comparison.prop_recursive(3, 8, 2, |inner| {
            (inner.clone(), inner, 0..5).prop_map(|(one, other, operator)| match operator {
                0..2 => one & other,
                2..4 => one | other,
                _ => !one,
            })
        })
    }

    fn integer() -> impl Strategy<Value = i64> {
        prop::sample::select(vec![0, 1, -1, (1 << 53) - 1, 1 << 53, (1 << 53) + 1])
    }

    fn float() -> impl Strategy<Value = f64> {
        prop::sample::select(vec![0.0, -0.0, 1.0, 0.5, INEXACT_MIN, f64::NAN])
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(smalti_base::by_tier(32, 256)))]

        #[test]
        fn the_index_selects_the_same_criteria_as_a_scan(
            changes in prop::collection::vec((criteria(), 0..60usize), 1..30),
            message in (
                prop::collection::vec("[ab]{0,3}", 0..3), integer(), float(), any::<bool>(),
            ),
            raw in "[ab]{0,3}".prop_map(Raw::from),
        ) {
            fn scanned(index: &CriteriaIndex<()>, message: &impl Datum) -> Vec<usize> {
                let matching = index.iter().filter(|(it, _)| it.matches(message));
                let numbers: BTreeSet<usize> = matching.map(|(_, number)| number).collect();
                numbers.into_iter().collect()
            }
            let mut index = CriteriaIndex::default();
            for (added, removed) in changes {
                insert(&mut index, added);
                index.remove(removed);
                prop_assert_eq!(selected(&index, &message), scanned(&index, &message));
                prop_assert_eq!(selected(&index, &raw), scanned(&index, &raw));
            }
            (0..30).for_each(|number| index.remove(number));
            prop_assert!(index.is_empty() && index.buckets.is_empty() && index.fields.is_empty());
        }
    }

    fn each_alternative_is_found(mut index: CriteriaIndex<()>) {
        let is = |number: u64| Criteria::field("").is(number);
        insert(&mut index, is(1) | is(2));
        insert(&mut index, is(1) | Criteria::field("").above(5));
        let found = [1, 2, 6].map(|message: u64| selected(&index, &message));
        assert_eq!(
            found,
            [vec![0, 1], vec![0], vec![1]],
            "each alternative is found"
        );
    }

    #[test]
    fn a_missing_alternative_is_detected() {
        each_alternative_is_found(CriteriaIndex::default());
        let detected_by: [MutantTest<CriteriaIndex<()>>; 1] = [(
            Mutant::AlternativeNotIndexed,
            each_alternative_is_found,
            "each alternative is found",
        )];
        smalti_base::assert_noticed(&detected_by, |mutant| CriteriaIndex {
            mutant: Some(mutant),
            ..CriteriaIndex::default()
        });
    }

    #[test]
    fn the_number_of_evaluations_does_not_depend_on_the_number_of_topics() {
        /// A topic that counts how often it is visited.
        #[derive(Deserialize)]
        struct Counted(String, Cell<usize>);
        impl Serialize for Counted {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                self.1.set(self.1.get() + 1);
                ("chat", &self.0).serialize(serializer)
            }
        }
        let mut index = CriteriaIndex::default();
        for n in 0..3_000 {
            let topic = || Criteria::field("1");
            insert(&mut index, topic().is(format!("a/{n}/x")));
            insert(&mut index, topic().starts_with(format!("b/{n}/")));
            insert(
                &mut index,
                topic().is(format!("c/{n}/x")) & Criteria::field("0").is("chat"),
            );
        }
        assert_eq!(index.unindexed(), 0);
        for (kind, number) in [("a", 21), ("b", 22), ("c", 23)] {
            let message = Counted(format!("{kind}/7/x"), Cell::new(0));
            assert_eq!(selected(&index, &message), [number]);
            assert!(message.1.get() <= 3, "{} visits", message.1.get());
        }
    }

    #[test]
    fn criteria_with_a_common_key_or_many_fields_are_limited() {
        let common = |n: u64| Criteria::field("a").is(1) & Criteria::field("b").above(n);
        let other_field = |n: u64| Criteria::field(&n.to_string()).is(1);
        for criteria in [&common as &dyn Fn(u64) -> Criteria, &other_field] {
            let mut index = CriteriaIndex::default();
            for n in 0..2 * CRITERIA_MAX as u64 {
                assert!(index.has_room_for(&criteria(n)));
                insert(&mut index, criteria(n));
            }
            assert!(!index.has_room_for(&criteria(1_000)));
            assert!(index.has_room_for(&criteria(100)));
        }
    }
}
