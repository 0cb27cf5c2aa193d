//! Fuzzes schema-based decoding with an arbitrary schema and arbitrary data.
//!
//! Decoding must terminate quickly and never panic. A type must decode its own data identically
//! with and without its schema. If a schema is reported as unreadable, decoding must fail.
//! Re-encoding data with the same schema must be idempotent.
//!
//! The first byte of the input selects the reading type, and the next two bytes are the length of
//! the schema. The data follow the schema.

use std::collections::BTreeMap;
use std::fmt::Debug;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smalti_base::schema::{Schema, decode_as, fit, recast};
use smalti_base::wire::{DecodeError, decode_bounded, encode};

use crate::Seed;
use crate::script::Script;

/// A type that contains every kind of value.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Order {
    id: u64,
    side: Option<Side>,
    lines: Vec<Line>,
    notes: BTreeMap<String, Option<i128>>,
    place: (i8, f32, char),
}

#[derive(Debug, Serialize, Deserialize)]
enum Side {
    Market,
    Limit(u32),
    Stop {
        at: f64,
        then: Box<Side>,
    },
    #[serde(alias = "Named")]
    Unknown,
}

#[derive(Debug, Serialize, Deserialize)]
struct Line {
    #[serde(alias = "name")]
    item: String,
    count: u16,
    is_open: bool,
}

/// A type that contains nothing but itself. `Chain` and `Tree` likewise contain no other data.
#[derive(Debug, Serialize, Deserialize)]
struct Endless(Box<Endless>);

#[derive(Debug, Serialize, Deserialize)]
struct Chain(Option<Box<Chain>>);

#[derive(Debug, Serialize, Deserialize)]
enum Tree {
    Leaf,
    Inner(Box<Tree>),
    Several { before: Vec<Tree>, after: Vec<Tree> },
}

/// A type that skips all fields.
#[derive(Debug, Serialize, Deserialize)]
struct Nothing {}

/// The reading types, indexed by the first byte of the input.
const READERS: [fn(&Schema, &[u8]); 5] = [
    read::<Order>,
    read::<Tree>,
    read::<Chain>,
    read::<Endless>,
    read::<Nothing>,
];

/// Runs the target on one input.
///
/// # Panics
/// Panics if decoding violates one of its guarantees.
pub fn run(input: &[u8]) {
    let mut script = Script::new(input);
    let reader = READERS[script.below(READERS.len())];
    let len = script.short();
    let (schema, data) = (script.take(len), script.rest());
    if let Ok(schema) = Schema::from_bytes(schema) {
        let bytes = schema.to_bytes().expect("a decoded schema can be encoded");
        assert_eq!(Schema::from_bytes(&bytes).as_ref(), Ok(&schema));
        check_recast(data, &schema, &schema);
        reader(&schema, data);
    }
}

fn read<T: Debug + Serialize + DeserializeOwned + 'static>(schema: &Schema, data: &[u8]) {
    let own = Schema::of::<T>();
    let plain = decode_bounded::<T>(data);
    // Skip the comparison if the value exceeds the limits of `decode_bounded`. Near the limits, one
    // decoder may accept a value that the other rejects.
    if plain.as_ref().err() != Some(&DecodeError::Unbounded) {
        let (plain, read) = (plain.ok(), decode_as::<T>(data, own).ok());
        // The comparison uses strings, because NaN is not equal to itself.
        assert_eq!(format!("{read:?}"), format!("{plain:?}"));
    }
    let (fit, read) = (fit::<T>(schema), decode_as::<T>(data, schema));
    assert!(
        fit.is_readable || read.is_err(),
        "decoding succeeded despite {fit:?}"
    );
    check_recast(data, schema, own);
    check_recast(data, own, schema);
}

fn check_recast(data: &[u8], from: &Schema, to: &Schema) {
    if let Ok(written) = recast(data, from, to) {
        assert_eq!(recast(&written, to, to).as_ref(), Ok(&written));
    }
}

/// Returns the schema and a value of several types.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    fn seed<T: Serialize + DeserializeOwned + 'static>(name: &str, reader: u8, value: &T) -> Seed {
        let schema = Schema::of::<T>().to_bytes().expect("the schema is short");
        let len = u16::try_from(schema.len()).expect("the schema is short");
        let data = encode(value).expect("the value can be encoded");
        let input = [&[reader][..], &len.to_le_bytes(), &schema, &data].concat();
        (name.to_owned(), input)
    }

    let stop = Side::Stop {
        at: 1.5,
        then: Box::new(Side::Limit(7)),
    };
    let line = Line {
        item: "tea".to_owned(),
        count: 3,
        is_open: true,
    };
    let order = Order {
        id: 1 << 40,
        side: Some(stop),
        lines: vec![line],
        notes: [("weight".to_owned(), Some(-1)), ("width".to_owned(), None)].into(),
        place: (-1, 0.5, 'ß'),
    };
    let tree = Tree::Several {
        before: vec![Tree::Leaf, Tree::Inner(Box::new(Tree::Leaf))],
        after: vec![],
    };
    vec![
        seed("order", 0, &order),
        seed("tree", 1, &tree),
        seed("chain", 2, &Chain(Some(Box::new(Chain(None))))),
        seed("order-for-nothing", 4, &order),
        seed("array", 4, &[(1_u8, ()); 4]),
        seed("map", 0, &BTreeMap::from([("Limit".to_owned(), 5_u128)])),
        seed("text", 0, &Some("Market".to_owned())),
    ]
}
