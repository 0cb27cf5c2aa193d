//! Generators for random types, modified types and values.

use super::dynamic::{DynamicField, DynamicParts, DynamicType, DynamicVariant, Value, is_signed};
use crate::schema::shape::Primitive::{self, I8, I16, I32, I64, I128, U8, U16, U32, U64, U128};

const NUMBERS: [Primitive; 10] = [U8, U16, U32, U64, U128, I8, I16, I32, I64, I128];
const TYPES: [&str; 2] = ["Order", "Line"];
/// There are few names, so that unrelated types often share some.
const FIELDS: [&str; 4] = ["id", "price", "count", "note"];
const VARIANTS: [&str; 4] = ["Limit", "Market", "Stop", "note"];
const TEXTS: [&str; 6] = ["1", "id", "note", "Limit", "Market", "longer text"];

/// A source of decisions that consumes bytes. When the bytes run out, it takes the first
/// alternative, so that shorter inputs produce simpler cases.
pub(super) struct Choices<'a> {
    bytes: &'a [u8],
    /// Whether types may have serde attributes that do not appear in their schemas.
    has_attributes: bool,
}

impl<'a> Choices<'a> {
    pub(super) const fn new(bytes: &'a [u8]) -> Self {
        Self {
            bytes,
            has_attributes: true,
        }
    }

    pub(super) const fn without_attributes(bytes: &'a [u8]) -> Self {
        Self {
            bytes,
            has_attributes: false,
        }
    }

    fn below(&mut self, bound: usize) -> usize {
        let Some((byte, rest)) = self.bytes.split_first() else {
            return 0;
        };
        self.bytes = rest;
        usize::from(*byte) % bound
    }

    fn one_of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }

    /// Returns `true` with a probability of one in `times`.
    fn is_rare(&mut self, times: usize) -> bool {
        self.below(times) == times - 1
    }

    fn has_attribute(&mut self) -> bool {
        self.is_rare(6) && self.has_attributes
    }

    fn some<T>(&mut self, mut make: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..self.below(4)).map(|_| make(self)).collect()
    }
}

/// Generates a type with at most `depth` levels of nesting.
pub(super) fn random_type(choices: &mut Choices<'_>, depth: usize) -> DynamicType {
    let kinds = if depth == 0 { 5 } else { 20 };
    let inner = depth.saturating_sub(1);
    match choices.below(kinds) {
        0 => DynamicType::Number(choices.one_of(&NUMBERS)),
        1 => DynamicType::Text,
        2 => DynamicType::Bool,
        3 => DynamicType::Char,
        4 => DynamicType::Unit,
        5 => DynamicType::Option(Box::new(random_type(choices, inner))),
        6 => DynamicType::Sequence(Box::new(random_type(choices, inner))),
        7 => DynamicType::Map(Box::new(random_type(choices, inner))),
        8 => DynamicType::Tuple(vec![
            random_type(choices, inner),
            random_type(choices, inner),
        ]),
        9..15 => DynamicType::Struct(choices.one_of(&TYPES), random_parts(choices, inner)),
        _ => {
            let mut variants = choices.some(|choices| random_variant(choices, inner));
            distinct(&mut variants, |it| (it.name, &mut it.alias));
            DynamicType::Enum(choices.one_of(&TYPES), variants)
        }
    }
}

fn random_parts(choices: &mut Choices<'_>, depth: usize) -> DynamicParts {
    match choices.below(4) {
        0 => DynamicParts::None,
        1 => DynamicParts::Tuple(choices.some(|choices| random_type(choices, depth))),
        _ => {
            let mut fields = choices.some(|choices| random_field(choices, depth));
            distinct(&mut fields, |it| (it.name, &mut it.alias));
            let denies_unknown = choices.has_attribute();
            DynamicParts::Fields {
                fields,
                denies_unknown,
            }
        }
    }
}

fn random_field(choices: &mut Choices<'_>, depth: usize) -> DynamicField {
    let of = random_type(choices, depth);
    DynamicField {
        name: choices.one_of(&FIELDS),
        alias: choices.has_attribute().then(|| choices.one_of(&FIELDS)),
        has_default: choices.has_attribute() && of.default().is_some(),
        of,
    }
}

fn random_variant(choices: &mut Choices<'_>, depth: usize) -> DynamicVariant {
    let parts = random_parts(choices, depth);
    DynamicVariant {
        name: choices.one_of(&VARIANTS),
        alias: choices.has_attribute().then(|| choices.one_of(&VARIANTS)),
        is_other: parts == DynamicParts::None && choices.has_attribute(),
        parts,
    }
}

/// Removes entries with duplicate names, and aliases that collide with a name.
fn distinct<T>(all: &mut Vec<T>, names: fn(&mut T) -> (&'static str, &mut Option<&'static str>)) {
    let mut seen = Vec::new();
    all.retain_mut(|it| {
        let (name, _) = names(it);
        let is_new = !seen.contains(&name);
        seen.push(name);
        is_new
    });
    for it in all {
        let (_, alias) = names(it);
        *alias = alias.filter(|alias| !seen.contains(alias));
        seen.extend(*alias);
    }
}

/// Generates a reader type, which is usually `writer` with a few changes.
pub(super) fn random_reader(choices: &mut Choices<'_>, writer: &DynamicType) -> DynamicType {
    if choices.is_rare(16) {
        return random_type(choices, 2);
    }
    let mut reader = writer.clone();
    for _ in 0..choices.below(6) {
        change(choices, &mut reader);
    }
    reader
}

fn change(choices: &mut Choices<'_>, of: &mut DynamicType) {
    let choice = choices.below(12);
    let old = of.clone();
    *of = match (choice, old) {
        (0, old) => DynamicType::Option(Box::new(old)),
        (1, DynamicType::Option(inner) | DynamicType::Sequence(inner)) => *inner,
        (2, old) => DynamicType::Struct(choices.one_of(&TYPES), DynamicParts::Tuple(vec![old])),
        (3, DynamicType::Number(_)) => DynamicType::Number(choices.one_of(&NUMBERS)),
        (3, DynamicType::Sequence(inner)) => DynamicType::Tuple(vec![*inner; 2]),
        (3, DynamicType::Struct(..)) => DynamicType::Map(Box::new(random_type(choices, 0))),
        (4, _) => random_type(choices, 1),
        (_, mut same) => {
            change_inside(choices, &mut same);
            same
        }
    };
}

fn change_inside(choices: &mut Choices<'_>, of: &mut DynamicType) {
    match of {
        DynamicType::Unit
        | DynamicType::Bool
        | DynamicType::Char
        | DynamicType::Text
        | DynamicType::Number(_) => {}
        DynamicType::Option(inner) | DynamicType::Sequence(inner) | DynamicType::Map(inner) => {
            change(choices, inner);
        }
        DynamicType::Tuple(types) => {
            change_one(choices, types, |choices| random_type(choices, 1), change);
        }
        DynamicType::Struct(_, parts) => change_parts(choices, parts),
        DynamicType::Enum(_, variants) => {
            let change = |choices: &mut Choices<'_>, it: &mut DynamicVariant| match choices.below(4)
            {
                0 => {
                    let old = std::mem::replace(&mut it.name, choices.one_of(&VARIANTS));
                    it.alias = choices.has_attributes.then_some(old);
                }
                1 => it.is_other = it.parts == DynamicParts::None && choices.has_attributes,
                _ => {
                    change_parts(choices, &mut it.parts);
                    it.is_other &= it.parts == DynamicParts::None;
                }
            };
            change_one(
                choices,
                variants,
                |choices| random_variant(choices, 1),
                change,
            );
            distinct(variants, |it| (it.name, &mut it.alias));
        }
    }
}

fn change_parts(choices: &mut Choices<'_>, parts: &mut DynamicParts) {
    match parts {
        _ if choices.is_rare(16) => *parts = random_parts(choices, 1),
        DynamicParts::None => {}
        DynamicParts::Tuple(types) => {
            change_one(choices, types, |choices| random_type(choices, 1), change);
        }
        DynamicParts::Fields { fields, .. } => {
            let change = |choices: &mut Choices<'_>, it: &mut DynamicField| match choices.below(4) {
                0 => {
                    let old = std::mem::replace(&mut it.name, choices.one_of(&FIELDS));
                    it.alias = choices.has_attributes.then_some(old);
                }
                1 => it.name = choices.one_of(&FIELDS),
                _ => {
                    change(choices, &mut it.of);
                    it.has_default &= it.of.default().is_some();
                }
            };
            change_one(choices, fields, |choices| random_field(choices, 1), change);
            distinct(fields, |it| (it.name, &mut it.alias));
        }
    }
}

/// Changes, adds, removes or moves one element of `all`.
fn change_one<T>(
    choices: &mut Choices<'_>,
    all: &mut Vec<T>,
    new: impl FnOnce(&mut Choices<'_>) -> T,
    change: impl FnOnce(&mut Choices<'_>, &mut T),
) {
    let at = choices.below(all.len() + 1);
    match choices.below(6) {
        0 => all.insert(at, new(choices)),
        _ if at == all.len() => all.reverse(),
        1 => drop(all.remove(at)),
        2 => all.swap(0, at),
        _ => change(choices, &mut all[at]),
    }
}

/// The range of generated values.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum ValueRange {
    All,
    /// Only values whose integers fit every integer type.
    Small,
}

/// Generates a value of this type. Returns `None` if that requires a value of an empty enum.
pub(super) fn random_value(
    choices: &mut Choices<'_>,
    of: &DynamicType,
    values: ValueRange,
) -> Option<Value> {
    let mut several = |types: &[DynamicType]| {
        let values = types.iter().map(|of| random_value(choices, of, values));
        values.collect::<Option<_>>().map(Value::Parts)
    };
    Some(match of {
        DynamicType::Unit | DynamicType::Struct(_, DynamicParts::None) => Value::Unit,
        DynamicType::Tuple(types) | DynamicType::Struct(_, DynamicParts::Tuple(types)) => {
            several(types)?
        }
        DynamicType::Struct(_, DynamicParts::Fields { fields, .. }) => {
            let types: Vec<_> = fields.iter().map(|field| field.of.clone()).collect();
            several(&types)?
        }
        DynamicType::Bool => Value::Bool(choices.below(2) == 1),
        DynamicType::Char => Value::Char(choices.one_of(&['1', 'a', 'ß'])),
        DynamicType::Text => Value::Text(choices.one_of(&TEXTS).to_owned()),
        DynamicType::Number(kind) => random_number(choices, *kind, values),
        DynamicType::Option(of) => {
            let value = choices.below(3) > 0;
            let value = value.then(|| random_value(choices, of, values)).flatten();
            Value::Option(value.map(Box::new))
        }
        DynamicType::Sequence(of) => Value::Parts(random_values(choices, of, values)?),
        DynamicType::Map(of) => {
            let values = random_values(choices, of, values)?;
            let mut key = || choices.one_of(&TEXTS).to_owned();
            Value::Map(values.into_iter().map(|value| (key(), value)).collect())
        }
        DynamicType::Enum(_, variants) => {
            let at = choices.below(variants.len().max(1));
            let (name, parts) = (variants.get(at)?.name, variants[at].parts.clone());
            let value = random_value(choices, &DynamicType::Struct(name, parts), values)?;
            Value::Variant(at, Box::new(value))
        }
    })
}

fn random_values(
    choices: &mut Choices<'_>,
    of: &DynamicType,
    values: ValueRange,
) -> Option<Vec<Value>> {
    let len = choices.below(4);
    (0..len)
        .map(|_| random_value(choices, of, values))
        .collect()
}

fn random_number(choices: &mut Choices<'_>, kind: Primitive, values: ValueRange) -> Value {
    let bits = match kind {
        U8 | I8 => 8,
        U16 | I16 => 16,
        U32 | I32 => 32,
        U64 | I64 => 64,
        _ => 128,
    };
    let small = choices.below(128) as u8;
    // Choose a bit width at or just beyond the limit of another integer type.
    let spare = 128 - bits.min(choices.one_of(&[7, 8, 15, 16, 31, 32, 63, 64, 127, 128]));
    match (is_signed(kind), values) {
        (true, ValueRange::Small) => Value::Signed(small.into()),
        (false, ValueRange::Small) => Value::Unsigned(small.into()),
        (true, ValueRange::All) => {
            Value::Signed(choices.one_of(&[small.into(), i128::MAX >> spare, i128::MIN >> spare]))
        }
        (false, ValueRange::All) => {
            Value::Unsigned(choices.one_of(&[small.into(), u128::MAX >> spare]))
        }
    }
}
