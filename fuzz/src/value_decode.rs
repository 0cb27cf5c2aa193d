//! Fuzzes the codec of application values on a small stack.
//!
//! Decoding must terminate and never panic. Bytes that any type decodes must be well-formed, a
//! decoded value must survive another round trip, and the JSON form must be valid and printable.
//!
//! The first byte of the input selects the type, and the remaining bytes are the value.

use std::collections::BTreeMap;
use std::fmt::Debug;

use bytes::{Bytes, BytesMut};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use smalti_base::value;

use crate::{Seed, small_stack};

/// A type that contains every kind of value.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Order {
    id: u64,
    side: Option<Side>,
    lines: Vec<Line>,
    notes: BTreeMap<String, Option<i128>>,
    place: (i8, f32, char),
    total: u128,
    signature: Bytes,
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

/// A recursive type that serde decodes through its own buffer.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    Flat {
        #[serde(flatten)]
        line: Line,
    },
    Nested {
        inner: Vec<Tagged>,
        label: Untagged,
    },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Number(u64),
    Address(std::net::IpAddr),
}

/// The reading types, indexed by the first byte of the input.
const READERS: [fn(&[u8]); 7] = [
    read::<Order>,
    read::<Tree>,
    read::<Chain>,
    read::<Endless>,
    read::<Nothing>,
    read::<Value>,
    read::<Tagged>,
];

/// Runs the target on one input.
///
/// # Panics
/// Panics if the codec violates one of its guarantees.
pub fn run(input: &[u8]) {
    small_stack::run(check, input);
}

fn check(input: &[u8]) {
    let Some((reader, bytes)) = input.split_first() else {
        return;
    };
    READERS[usize::from(*reader) % READERS.len()](bytes);
    let json = value::to_json(bytes);
    assert!(!json.contains(char::is_control), "{json:?}");
    serde_json::from_str::<IgnoredAny>(&json).expect("the JSON is valid");
}

fn read<T: Debug + Serialize + DeserializeOwned>(bytes: &[u8]) {
    let Ok(decoded) = value::decode::<T>(bytes) else {
        return;
    };
    assert!(value::is_well_formed(bytes));
    let mut encoded = BytesMut::new();
    let again = value::encode_readable(&decoded, &mut encoded).expect("the value round-trips");
    // The comparison uses strings, because NaN is not equal to itself.
    assert_eq!(format!("{again:?}"), format!("{decoded:?}"));
    assert!(value::is_lossless(&encoded, &again));
    assert_eq!(
        value::is_lossless(bytes, &decoded),
        value::is_lossless(bytes, &again)
    );
}

/// Returns values of several types, including values at the depth limit.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    fn seed(name: &str, reader: u8, value: &impl Serialize) -> Seed {
        let mut input = BytesMut::from(&[reader][..]);
        value::encode(value, &mut input).expect("the value can be encoded");
        (name.to_owned(), input.to_vec())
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
        total: u128::MAX,
        signature: Bytes::from_static(b"signed"),
    };
    let tree = Tree::Several {
        before: vec![Tree::Leaf, Tree::Inner(Box::new(Tree::Leaf))],
        after: vec![],
    };
    let deep = (1..value::DEPTH_MAX).fold(json!("Leaf"), |inner, _| json!({ "Inner": inner }));
    let flat = json!({"count": 1, "is_open": true, "item": "tea", "type": "Flat"});
    let nest = |inner, _| json!({"inner": [inner], "label": "10.0.0.1", "type": "Nested"});
    vec![
        seed("order", 0, &order),
        seed("tree", 1, &tree),
        seed("deep-tree", 1, &deep),
        seed("chain", 2, &1),
        seed("endless", 3, &1),
        seed("order-for-nothing", 4, &order),
        seed("deep-for-nothing", 4, &deep),
        seed("deep-json", 5, &deep),
        seed("tagged", 6, &nest(flat.clone(), 0)),
        seed(
            "deep-tagged",
            6,
            &(1..value::DEPTH_MAX / 2).fold(flat, nest),
        ),
    ]
}
