//! Regression tests for values that were decoded incorrectly.

use std::collections::BTreeMap;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};

use super::read;
use crate::schema::{Schema, decode_as, fit, recast};
use crate::wire;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum OrderKind {
    Limit(u32),
    Market,
}

#[test]
fn variant_is_decoded_from_an_option_a_string_or_a_map() {
    assert_eq!(read(&Some(OrderKind::Limit(5))), Ok(OrderKind::Limit(5)));
    assert_eq!(read(&Some("Market".to_owned())), Ok(OrderKind::Market));
    let entry = |name: &str| BTreeMap::from([(name.to_owned(), 5_u8)]);
    assert_eq!(read(&entry("Limit")), Ok(OrderKind::Limit(5)));
    let unknown = "`value::Stop`: a variant there, unknown here";
    assert_eq!(
        read::<OrderKind, _>(&entry("Stop")),
        Err(unknown.to_owned())
    );
    let none = "`value`: nothing there, OrderKind here";
    assert_eq!(
        read::<OrderKind, _>(&None::<OrderKind>),
        Err(none.to_owned())
    );
}

#[test]
fn some_is_unwrapped_around_any_type() {
    let bytes = bytes::Bytes::from_static(&[1, 2]);
    assert_eq!(read(&Some(bytes.clone())), Ok(vec![1_u16, 2]));
    assert_eq!(read(&Some(bytes)), Ok([1_u8, 2]));
    assert_eq!(
        read(&Some(vec![1_u8, 2])),
        Ok(bytes::Bytes::from_static(&[1, 2]))
    );
    assert_eq!(read(&Some(0.5_f64)), Ok(0.5_f32));
    assert_eq!(read(&Some(1_u8)), Ok(1.0_f64));
}

#[test]
fn integer_converts_to_float_only_without_loss() {
    for exact in [0, 1_u128, 1 << 53, 3 << 100, 1 << 127] {
        assert_eq!(read(&exact), Ok(exact as f64));
        assert_eq!(read(&Some(exact)), Ok(exact as f64));
    }
    for inexact in [(1_u128 << 53) + 1, (1 << 100) + 1, u128::MAX] {
        assert!(read::<f64, _>(&inexact).is_err(), "{inexact}");
    }
    assert_eq!(read(&i128::MIN), Ok(i128::MIN as f64));
    assert!(read::<f64, _>(&i128::MAX).is_err());
    assert!(read::<f32, _>(&((1_u32 << 24) + 1)).is_err());
}

#[test]
fn size_and_depth_limits_match_those_for_equal_types() {
    // The number of nested values exceeds the number of bytes by more than a million.
    let long = vec![(7_u8,); 1_100_000];
    let is_read = read(&long) == Ok(long);
    assert!(is_read);

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Nested {
        Leaf,
        Newtype(Box<Nested>),
        Tuple(u8, Vec<Nested>),
        Named { inner: Option<Box<Nested>> },
        Struct(Wrapped),
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Wrapped(Box<Nested>);

    let schema = Schema::of::<Nested>();
    for level in [&[1][..], &[2, 9, 1], &[3, 1], &[4]] {
        for levels in 0..300 {
            let bytes = [level.repeat(levels), vec![0]].concat();
            if let Ok(value) = wire::decode_bounded::<Nested>(&bytes) {
                let is_read = decode_as(&bytes, schema) == Ok(value);
                assert!(is_read, "{levels} times {level:?}");
            }
        }
    }
}

types! {
    both {
        pub struct Pair { pub a: Some, pub b: Some }
        pub enum Some { First, Second }
        pub struct Tree { before: Vec<Tree>, after: Vec<Tree> }
    }
    other_halves {
        pub struct Pair { a: A, b: B }
        pub enum A { First }
        pub enum B { Second }
    }
    half {
        pub struct Pair { a: both::Some, b: B }
        pub enum B { First }
    }
}

/// A type that accepts only sequences of two elements.
struct Two;

impl<'de> Deserialize<'de> for Two {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let elements = Vec::<u8>::deserialize(deserializer)?;
        match elements.len() {
            2 => Ok(Self),
            len => Err(D::Error::invalid_length(len, &"two")),
        }
    }
}

#[test]
fn examples_find_the_decodable_values() {
    let schema = Schema::of::<both::Pair>();
    let others = fit::<other_halves::Pair>(schema);
    assert!(others.is_readable);
    assert_eq!(others.differences.len(), 2);
    // One writer type may be decoded as different types at different positions.
    let half = fit::<half::Pair>(schema);
    assert!(half.is_readable);
    assert_eq!(half.differences.len(), 1);
    // The length of a sequence depends on the value, even if the reader requires a fixed length.
    #[derive(Serialize, Deserialize)]
    struct Several {
        bytes: Vec<u8>,
    }
    #[derive(Deserialize)]
    struct OnlyTwo {
        #[allow(dead_code)]
        bytes: Two,
    }
    let two = fit::<OnlyTwo>(Schema::of::<Several>());
    assert!(two.is_readable);
    assert!(!two.differences.is_empty());
    // A type that cannot be described is decodable only if it is absent.
    let any = fit::<Option<serde_json::Value>>(Schema::of::<Option<serde_json::Value>>());
    assert!(any.is_readable);
    assert!(!any.differences.is_empty());
    // Example generation terminates for a type that contains itself twice.
    let tree = fit::<both::Tree>(Schema::of::<both::Tree>());
    assert_eq!((tree.is_readable, tree.differences), (true, vec![]));
}

#[test]
fn recast_agrees_with_decoding_in_edge_cases() {
    #[derive(Serialize, Deserialize)]
    struct Note(Option<u8>);
    #[derive(Serialize, Deserialize)]
    struct Empty {}
    #[derive(Serialize, Deserialize)]
    struct Noted {
        note: Note,
    }
    // serde fills a missing option, but not a newtype around an option.
    let noted = Schema::of::<Noted>();
    assert!(decode_as::<Noted>(&[], Schema::of::<Empty>()).is_err());
    assert!(recast(&[], Schema::of::<Empty>(), noted).is_err());
    // A unit is converted to `None`, not to `Some(())`.
    let nothing = recast(&[], Schema::of::<()>(), Schema::of::<Option<()>>());
    assert_eq!(nothing, Ok(vec![0]));
    // An integer converts to any width that can hold its value.
    let number = recast(&[5], Schema::of::<u128>(), Schema::of::<u8>());
    assert_eq!(number, Ok(vec![5]));
}
