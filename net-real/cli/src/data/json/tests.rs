use std::collections::BTreeMap;

use proptest::prelude::*;
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti::primitives::BytesMut;
use smalti_base::value::{decode_lossless, encode};

use super::*;
use crate::data::operand::Operand;

fn encoded(value: &impl Serialize) -> Bytes {
    let mut out = BytesMut::new();
    encode(value, &mut out).unwrap();
    out.freeze()
}

/// Returns the encoding that `put` tries first for the text that `get` prints.
fn copy(encoded: &[u8]) -> Bytes {
    let operand = Operand::read("value", &to_json(encoded)).unwrap();
    operand.encodings().remove(0)
}

fn typed_copy<T: Serialize + DeserializeOwned>(value: &T) -> T {
    // A conditional write requires that the stored value is lossless.
    decode_lossless(&copy(&encoded(value))).unwrap()
}

/// Returns strings that often look like tags, numbers or JSON.
fn strings() -> impl Strategy<Value = String> {
    let lookalikes = vec![
        "NaN",
        "-",
        "1",
        "99999999999999999999",
        "\\",
        "\"",
        "\u{feff}{",
        "",
    ];
    prop_oneof![
        prop::sample::select(TAGS.to_vec()).prop_map(str::to_owned),
        prop::collection::vec(prop::sample::select(lookalikes), 1..4).prop_map(|it| it.concat()),
        prop::collection::vec(any::<char>(), 0..6).prop_map(String::from_iter),
    ]
}

fn values() -> impl Strategy<Value = Untyped> {
    let floats = prop_oneof![
        any::<f64>(),
        any::<u64>().prop_map(f64::from_bits),
        prop::sample::select(vec![f64::NAN, f64::INFINITY, f64::NEG_INFINITY, -0.0]),
    ];
    let scalars = prop_oneof![
        Just(Untyped::Null),
        any::<bool>().prop_map(Untyped::Bool),
        any::<u64>().prop_map(Untyped::Unsigned),
        any::<i64>().prop_map(Untyped::Signed),
        // All NaNs count as equal.
        floats.prop_map(|it| Untyped::Float(if it.is_nan() { f64::NAN } else { it })),
        strings().prop_map(Untyped::String),
        prop::collection::vec(any::<u8>(), 0..20).prop_map(|it| Untyped::Bytes(it.into())),
    ];
    scalars.prop_recursive(4, 24, 3, |inner| {
        let field = (strings().prop_map(Untyped::String), inner.clone());
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Untyped::Array),
            prop::collection::vec(field, 0..4).prop_map(Untyped::Map),
            prop::collection::vec((inner.clone(), inner), 0..3).prop_map(Untyped::Map),
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(smalti_base::by_tier(512, 2_048)))]

    #[test]
    fn put_stores_the_value_that_get_has_printed(value in values()) {
        let encoded = value.encode();
        let printed = to_json(&encoded);
        // The last resort would pass this test for every value.
        let json = serde_json::from_str(&printed).unwrap();
        let is_opaque = matches!(&json, Untyped::Map(it) if tag_of(it) == Some(MSGPACK));
        prop_assert!(!is_opaque && !printed.contains(char::is_control), "{}", printed);
        prop_assert_eq!(copy(&encoded), encoded, "{}", printed);
    }

    #[test]
    fn numbers_with_another_encoding_stay_equal(value: (f32, u128, i128, i64)) {
        let value = (value.0, value.1, value.2, i128::from(value.3));
        let copy = typed_copy(&value);
        prop_assert_eq!((copy, copy.0.to_bits()), (value, value.0.to_bits()));
    }

    #[test]
    fn printed_floats_are_not_options(value in prop::num::f64::NORMAL | prop::num::f64::NEGATIVE) {
        let printed = to_json(&encoded(&value));
        let command = clap::Command::new("put").allow_negative_numbers(true);
        let command = command.arg(clap::Arg::new("value"));
        prop_assert!(command.try_get_matches_from(["put", &printed]).is_ok(), "{}", printed);
    }
}

#[test]
fn only_values_that_json_lacks_and_their_lookalikes_are_tagged() {
    let map = |key| encoded(&BTreeMap::from([(key, 1)]));
    for (value, expected) in [
        (encoded(&Bytes::from("abc")), r#"{"$bytes":"YWJj"}"#),
        (
            encoded(&u128::MAX),
            r#"{"$bytes":"/////////////////////w=="}"#,
        ),
        (encoded(&f32::NEG_INFINITY), r#"{"$float":"-inf"}"#),
        (encoded(&BTreeMap::from([(1, 2)])), r#"{"$map":[[1,2]]}"#),
        (map("$bytes"), r#"{"$map":[["$bytes",1]]}"#),
        (map("$ref"), r#"{"$ref":1}"#),
        (
            encoded(&(0.1_f32, 2.0, "NaN", ())),
            r#"[0.10000000149011612,2.0,"NaN",null]"#,
        ),
        (encoded(&"\u{1b}\u{202e}"), r#""\u001b\u202e""#),
        (Bytes::from_static(&[0xd4, 1, 2]), r#"{"$msgpack":"1AEC"}"#),
    ] {
        assert_eq!(to_json(&value), expected);
        assert_eq!(to_json(&copy(&value)), expected);
    }
}

#[test]
fn values_of_every_depth_are_copied() {
    // Arrays of one element, and maps with the key 1.
    for level in [&[0x91][..], &[0x81, 1]] {
        for depth in [42, 43, 127, 128, 129] {
            let value = [level.repeat(depth), vec![0]].concat();
            assert_eq!(copy(&value), value);
        }
    }
}

#[test]
fn the_f32_tag_rounds_a_number() {
    let rounded = from_json(r#"[{"$f32":0.1},{"$f32":16777217},{"$f32":-1}]"#).unwrap();
    assert_eq!(decode_lossless(&rounded), Ok([0.1_f32, 16_777_216.0, -1.0]));
}
