//! The conversion of encoded values to JSON.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_base::value::{opaque_json, to_json};

use crate::encoded;

fn json(value: &impl Serialize) -> String {
    to_json(&encoded(value))
}

#[derive(Serialize, Deserialize)]
struct Newtype(i128);

#[derive(Serialize, Deserialize)]
enum Tree {
    Leaf,
    Newtype(Newtype),
    Tuple(u128, char, (), [bool; 2]),
    Named {
        floats: (f32, f64),
        by_name: BTreeMap<String, Option<u8>>,
        by_number: BTreeMap<i16, Tree>,
    },
    Deep(Box<Tree>),
}

#[test]
fn format_matches_serde_json() {
    let trees = vec![
        Tree::Newtype(Newtype(i64::MIN.into())),
        Tree::Tuple(u64::MAX.into(), 'é', (), [true, false]),
        Tree::Named {
            floats: (0.1, -2.0),
            by_name: [("\"\\\n".to_owned(), None), ("b".to_owned(), Some(200))].into(),
            by_number: [(-1, Tree::Deep(Box::new(Tree::Leaf)))].into(),
        },
    ];
    assert_eq!(json(&trees), serde_json::to_string(&trees).unwrap());
}

#[test]
fn values_that_json_lacks_have_a_readable_form() {
    assert_eq!(json(&Bytes::from_static(b"abc")), r#""YWJj""#);
    assert_eq!(json(&[f64::NAN, -f64::INFINITY]), r#"["NaN","-inf"]"#);
    assert_eq!(json(&BTreeMap::from([((1, 2), 3)])), "[[[1,2],3]]");
    let peer = PeerId::from_bytes([171; 32]);
    assert_eq!(json(&peer), format!("\"{peer}\""));
}

#[test]
fn unprintable_characters_are_escaped_without_loss() {
    let text = "\u{1b}[2J\u{7f}\u{9b}\u{202e}\u{e0001}".to_owned();
    let json = json(&text);
    assert!(json.bytes().all(|byte| byte.is_ascii_graphic()), "{json}");
    assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
}

#[test]
fn unusable_data_is_base64() {
    assert_eq!(to_json(b"abc"), r#"{"base64":"YWJj"}"#);
    let too_deep = [vec![0x91; 100_000], vec![0]].concat();
    for bytes in [vec![], vec![0xa9], too_deep, vec![0xdd, 255, 255, 255, 255]] {
        assert_eq!(to_json(&bytes), opaque_json(&bytes));
    }
}
