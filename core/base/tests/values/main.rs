//! Tests the codec of application values.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod evolution;
mod handwritten;
mod json;

use std::collections::BTreeMap;
use std::net::IpAddr;

use bytes::{Bytes, BytesMut};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use smalti_base::value::{self, DEPTH_MAX, decode};

macro_rules! types {
    ($($item:item)*) => { $(#[derive(Debug, PartialEq, Serialize, Deserialize)] $item)* };
}

types! {
    struct One<T> { a: T }
    struct Two<T> { a: u64, #[serde(default)] b: T }
    struct Marker;
    struct Flat<T> { #[serde(flatten)] inner: T }
    #[serde(tag = "type")]
    enum Tagged<T> { A(T) }
    #[serde(untagged)]
    enum Untagged<T> { A(T), B(String) }
    enum Tree { Leaf, Node(Box<Tree>), Pair(u8, u8), Named { a: u8 } }
    struct Chain(Option<Box<Chain>>);
}

fn encoded(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    value::encode(value, &mut bytes).unwrap();
    bytes.to_vec()
}

fn read<R: DeserializeOwned>(value: impl Serialize) -> Option<R> {
    decode(&encoded(&value)).ok()
}

fn is_lossless<R: Serialize + DeserializeOwned>(value: impl Serialize) -> bool {
    let bytes = encoded(&value);
    value::is_lossless(&bytes, &decode::<R>(&bytes).unwrap())
}

/// Stored data depends on these bytes, so an update of rmp-serde must not change them.
#[test]
fn encoding_matches_the_golden_bytes() {
    fn check<T: PartialEq + Serialize + DeserializeOwned>(value: T, bytes: &[u8]) {
        assert_eq!(encoded(&value), bytes);
        assert!(value::is_encoded_as(&value, bytes));
        assert!(!value::is_encoded_as(&value, &[bytes, &[0]].concat()));
        assert!(decode(bytes) == Ok(value));
    }
    check(
        ((), None::<u8>, Some(true), Marker),
        b"\x94\xc0\xc0\xc3\x90",
    );
    check(
        (1_u64, 200_i64, -1_i8, -200_i128),
        b"\x94\x01\xcc\xc8\xff\xd1\xff\x38",
    );
    check(u128::MAX, &[&b"\xc4\x10"[..], &[0xff; 16]].concat());
    check(
        (0.5_f32, 0.5_f64),
        b"\x92\xca\x3f\0\0\0\xcb\x3f\xe0\0\0\0\0\0\0",
    );
    check(('a', "b".to_owned()), b"\x92\xa1a\xa1b");
    check(
        (vec![200_u8], Bytes::from(vec![200])),
        b"\x92\x91\xcc\xc8\xc4\x01\xc8",
    );
    check(BTreeMap::from([(1, 2)]), b"\x81\x01\x02");
    check(One { a: 1 }, b"\x81\xa1a\x01");
    check(Tree::Node(Box::new(Tree::Leaf)), b"\x81\xa4Node\xa4Leaf");
    check(Tree::Pair(1, 2), b"\x81\xa4Pair\x92\x01\x02");
    check(Tree::Named { a: 1 }, b"\x81\xa5Named\x81\xa1a\x01");
    check(Tagged::A(One { a: 1 }), b"\x82\xa4type\xa1A\xa1a\x01");
    let inner = One {
        a: One {
            a: IpAddr::from([1, 2, 3, 4]),
        },
    };
    check(Flat { inner }, b"\x81\xa1a\x81\xa1a\xa71.2.3.4");
}

#[test]
fn error_names_the_type_and_leaves_the_buffer_unchanged() {
    let mut out = BytesMut::from("before");
    let error = value::encode(&One { a: Some(()) }, &mut out).unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("failed to encode `One<Option<()>>`: `Some(None)`")
    );
    let error = value::encode_readable(&Tagged::A(One { a: u128::MAX }), &mut out).unwrap_err();
    assert!(error.to_string().contains("cannot be decoded again"));
    assert_eq!(out, "before");
    let error = decode::<Tree>(&encoded(&"\u{1b}[2J")).unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with(r"failed to decode `Tree`: unknown variant `\u{1b}[2J`")
    );
}

#[test]
fn conversions_preserve_the_value_or_fail() {
    assert_eq!(read(1_000_u32), Some(1_000_i64));
    assert_eq!(read(7_u64), Some(7_u128));
    assert_eq!(read(7_u128), Some(7_u64));
    assert_eq!(read(0.5_f32), Some(0.5_f64));
    assert_eq!(read(vec![200_u8]), Some(Bytes::from(vec![200])));
    assert_eq!(read(Bytes::from(vec![200])), Some(vec![200_u8]));
    assert_eq!(read::<u8>(300), None);
    assert_eq!(read::<u128>(-1), None);
    assert_eq!(read::<f32>(1e300), None);
    assert_eq!(read::<Tree>(0), None);
    assert_eq!(read::<(u8, u8)>((1, 2, 3)), None);
    assert_eq!(read::<[u8; 2]>(Bytes::from(vec![1, 2, 3])), None);
}

#[test]
fn changes_that_the_book_lists_as_silent_are_not_errors() {
    let overlapping = Untagged::<String>::B(String::new());
    assert_eq!(read(overlapping), Some(Untagged::A(String::new())));
    assert_eq!(read(json!({"renamed": 1})), Some(One { a: None::<u8> }));
    assert_eq!(read(u64::MAX - 1), Some(u64::MAX as f64));
    assert_eq!(read(u128::MAX), Some(-1_i128));
    assert_eq!(
        read(Tagged::A(One { a: 0.1 })),
        Some(Tagged::A(One { a: 0.1_f32 }))
    );
}

#[test]
fn lost_data_is_detected_inside_all_containers() {
    let new = || Two { a: 1, b: 2 };
    assert!(!is_lossless::<One<u8>>(new()));
    assert!(!is_lossless::<Vec<One<u8>>>([new()]));
    assert!(!is_lossless::<Tagged<One<u8>>>(Tagged::A(new())));
    assert!(!is_lossless::<Flat<One<u8>>>(Flat { inner: new() }));
    assert!(!is_lossless::<Untagged<One<u8>>>(Untagged::A(new())));
    assert!(!is_lossless::<One<u8>>(json!({"a": 1, "b": []})));
    assert!(!is_lossless::<std::collections::BTreeSet<u8>>([1, 1]));
    assert!(!is_lossless::<f64>(u64::MAX - 1));
}

#[test]
#[expect(clippy::disallowed_types, reason = "applications use these types")]
fn order_and_nil_fields_are_not_data() {
    type Hashed = std::collections::HashMap<u8, std::collections::HashSet<u8>>;
    let hashed: Hashed = (0..20).map(|key| (key, (0..key).collect())).collect();
    assert!(is_lossless::<Hashed>(hashed));
    assert!(is_lossless::<One<u8>>(Two {
        a: 1,
        b: None::<u8>
    }));
    assert!(is_lossless::<Two<u8>>(One { a: 1 }));
}

#[test]
fn fingerprint_ignores_the_order_of_maps_but_not_of_sequences() {
    let of = |bytes: &[u8]| value::state_fingerprint(bytes).unwrap();
    assert_eq!(
        of(b"\x82\x01\x02\x03\x04"),
        of(b"\x83\x03\x04\x05\xc0\x01\x02")
    );
    assert_ne!(of(b"\x82\x01\x02\x03\x04"), of(b"\x82\x01\x04\x03\x02"));
    assert_ne!(of(&encoded(&[1, 2])), of(&encoded(&[2, 1])));
}

#[test]
fn an_event_fingerprint_ignores_only_nil_fields_and_order() {
    let of = |json: &str| {
        let event: Value = serde_json::from_str(json).unwrap();
        value::event_fingerprint(&encoded(&event))
    };
    assert_eq!(
        of(r#"{"ids": [1, 2, {"a": 3}]}"#),
        of(r#"{"ids": [{"a": 3, "b": null}, 2, 1], "note": null}"#)
    );
    assert_eq!(
        value::event_fingerprint(b"\x82\x01\x02\x03\x04"),
        value::event_fingerprint(b"\x82\x03\x04\x01\x02")
    );
    let distinct = [
        "null",
        "0",
        "1",
        "-1",
        "1.0",
        "true",
        r#""""#,
        "[]",
        "{}",
        "[null]",
        "[1, 4]",
        "[2, 3]",
        "[1, 1]",
        "[2, 2]",
        r#"[{"a": 1, "b": 2}, {"a": 3, "b": 4}]"#,
        r#"[{"a": 1, "b": 4}, {"a": 3, "b": 2}]"#,
    ];
    let hashes = std::collections::BTreeSet::from(distinct.map(of));
    assert_eq!(hashes.len(), distinct.len());
    // These bytes are not values.
    assert_ne!(
        value::event_fingerprint(b"\x01\x02"),
        value::event_fingerprint(b"\x01\x03")
    );
}

#[test]
fn hostile_input_is_rejected() {
    let tree = |levels: u32| [&b"\x81\xa4Node".repeat(levels as usize)[..], b"\xa4Leaf"].concat();
    assert!(decode::<Tree>(&tree(DEPTH_MAX - 1)).is_ok());
    let error = decode::<Tree>(&tree(DEPTH_MAX)).unwrap_err();
    assert!(error.to_string().ends_with("maximum of 128 levels"));
    assert!(decode::<Value>(&tree(100_000)).is_err());
    assert!(decode::<One<Option<u8>>>(&tree(100_000)).is_err());
    assert!(decode::<Chain>(&[1]).is_err());
    let error = decode::<Vec<u8>>(b"\xdd\xff\xff\xff\xff").unwrap_err();
    assert!(error.to_string().ends_with("more elements than bytes"));
    assert!(decode::<String>(b"\xdb\xff\xff\xff\xff").is_err());
    assert!(decode::<String>(b"\xa1a\x01").is_err());
}
