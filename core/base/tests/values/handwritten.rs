//! The checks of values that an operator has typed.

use serde_json::json;
use smalti_base::value::{decode_handwritten, decode_lossless, decode_strict};

use super::{Flat, One, Tagged, Tree, Two, encoded};

#[test]
fn an_unknown_field_is_named_at_any_depth() {
    for value in [
        json!({"a": [{"Named": {"a": 1}}], "x": 2}),
        json!({"a": ["Leaf", {"Named": {"x": null, "a": 1}}]}),
    ] {
        let error = decode_strict::<One<Vec<Tree>>>(&encoded(&value)).unwrap_err();
        assert!(error.to_string().ends_with("unknown field `x`"), "{error}");
    }
    let omitted = decode_strict(&encoded(&json!({"a": 1})));
    assert_eq!(omitted, Ok(Two { a: 1, b: false }));
}

#[test]
fn an_unknown_field_of_a_flattened_or_tagged_type_is_rejected() {
    let flat = encoded(&json!({"a": 1, "x": 2}));
    assert!(decode_handwritten::<Flat<One<u8>>>(&flat).is_err());
    let tagged = encoded(&json!({"type": "A", "a": 1, "x": 2}));
    assert!(decode_handwritten::<Tagged<One<u8>>>(&tagged).is_err());
}

#[test]
fn an_f32_is_accepted_as_it_is_printed() {
    let spellings = encoded(&json!([0.1, f64::from(0.1_f32), 1e20]));
    assert_eq!(decode_handwritten(&spellings), Ok([0.1_f32, 0.1, 1e20]));
    assert!(decode_lossless::<[f32; 3]>(&spellings).is_err());
    for rounded in [0.123_456_789_012, 1e39] {
        assert!(decode_handwritten::<f32>(&encoded(&rounded)).is_err());
    }
}

#[test]
fn an_integer_stands_for_a_float_only_if_it_is_exact() {
    let exact = encoded(&json!([5, -5, 0, 0.5]));
    assert_eq!(decode_handwritten(&exact), Ok([5.0, -5.0, 0.0, 0.5]));
    assert!(decode_lossless::<[f64; 4]>(&exact).is_err());
    for rounded in [(1 << 53) + 1, u64::MAX] {
        assert!(decode_handwritten::<f64>(&encoded(&rounded)).is_err());
    }
}
