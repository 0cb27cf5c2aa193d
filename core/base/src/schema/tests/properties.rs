//! Property tests over random types and values.

use std::collections::BTreeMap;

use proptest::prelude::*;
use serde::de::DeserializeSeed;
use serde::{Deserialize, Serialize};

use super::dynamic::{DynamicField, DynamicParts, DynamicType, DynamicVariant, Typed, Value};
use super::random::{Choices, ValueRange, random_reader, random_type, random_value};
use crate::schema::fit::fit_with;
use crate::schema::shape::Primitive;
use crate::schema::source::Source;
use crate::schema::{ReadError, Schema, recast};
use crate::wire;

fn read(of: &DynamicType, encoded: &[u8], writer: &Schema) -> Result<Value, ReadError> {
    let value = Source::new(encoded, writer).read_all(of);
    value.map_err(|trouble| trouble.into_read_error(writer.path_root()))
}

fn read_json(of: &DynamicType, json: &[u8]) -> serde_json::Result<Value> {
    let mut from = serde_json::Deserializer::from_slice(json);
    let value = of.deserialize(&mut from)?;
    from.end().map(|()| value)
}

fn read_plain(of: &DynamicType, encoded: &[u8]) -> postcard::Result<Value> {
    let mut from = postcard::Deserializer::from_bytes(encoded);
    let value = of.deserialize(&mut from)?;
    assert!(from.finalize()?.is_empty());
    Ok(value)
}

fn choices(len: usize) -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(any::<u8>(), 0..len)
}

/// The property tests rely on dynamic types behaving like derived types.
#[test]
fn dynamic_type_behaves_like_a_derived_type() {
    #[derive(Serialize, Deserialize)]
    struct Order {
        id: u64,
        #[serde(default)]
        kinds: Vec<Kind>,
        note: Option<(char, bool)>,
    }
    #[derive(Serialize, Deserialize)]
    enum Kind {
        Market,
        Limit(i8),
        Stop(u8, u8, u8),
        Named { texts: BTreeMap<String, Unit> },
    }
    #[derive(Serialize, Deserialize)]
    struct Unit;

    let field = |name, of| DynamicField {
        name,
        alias: None,
        has_default: name == "kinds",
        of,
    };
    let fields = |fields| DynamicParts::Fields {
        fields,
        denies_unknown: false,
    };
    let variant = |name, parts| DynamicVariant {
        name,
        alias: None,
        is_other: false,
        parts,
    };
    let unit = DynamicType::Struct("Unit", DynamicParts::None);
    let kind = vec![
        variant("Market", DynamicParts::None),
        variant(
            "Limit",
            DynamicParts::Tuple(vec![DynamicType::Number(Primitive::I8)]),
        ),
        variant(
            "Stop",
            DynamicParts::Tuple(vec![DynamicType::Number(Primitive::U8); 3]),
        ),
        variant(
            "Named",
            fields(vec![field("texts", DynamicType::Map(Box::new(unit)))]),
        ),
    ];
    let note = DynamicType::Tuple(vec![DynamicType::Char, DynamicType::Bool]);
    let described = fields(vec![
        field("id", DynamicType::Number(Primitive::U64)),
        field(
            "kinds",
            DynamicType::Sequence(Box::new(DynamicType::Enum("Kind", kind))),
        ),
        field("note", DynamicType::Option(Box::new(note))),
    ]);
    let described = DynamicType::Struct("Order", described);
    assert_eq!(described.schema().digest(), Schema::of::<Order>().digest());

    let texts = BTreeMap::from([("a".to_owned(), Unit)]);
    let kinds = vec![
        Kind::Market,
        Kind::Limit(-1),
        Kind::Stop(1, 2, 3),
        Kind::Named { texts },
    ];
    let note = Some(('ß', true));
    let order = Order { id: 7, kinds, note };
    let (json, encoded) = (
        serde_json::to_vec(&order).unwrap(),
        wire::encode(&order).unwrap(),
    );
    let value = read_json(&described, &json).unwrap();
    assert_eq!(read_plain(&described, &encoded).unwrap(), value);
    let value = Typed(&described, &value);
    assert_eq!(serde_json::to_vec(&value).unwrap(), json);
    assert_eq!(wire::encode(&value).unwrap(), encoded);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5_000))]

    /// Bytes with their schema are self-describing like JSON, so serde decodes both identically,
    /// with these exceptions:
    ///
    /// - JSON encodes byte strings as lists of numbers. Here they are a separate type that can also
    ///   be decoded as a string. The random types contain no byte strings.
    /// - Floats may lose precision in JSON. Here they are converted only without loss. The random
    ///   types contain no floats.
    /// - JSON converts all map keys to strings. Here keys retain their types. The random types have
    ///   only string keys.
    /// - JSON encodes `Some(None)` and `Some(())` as `null`, which is decoded as `None`. Here they
    ///   retain their levels. The test skips such values, because they do not round-trip through
    ///   JSON.
    #[test]
    fn values_are_decoded_with_the_rules_of_json(choices in choices(150)) {
        let mut choices = Choices::new(&choices);
        let writer = random_type(&mut choices, 3);
        let reader = random_reader(&mut choices, &writer);
        let Some(value) = random_value(&mut choices, &writer, ValueRange::All) else {
            return Ok(());
        };
        let encoded = wire::encode(&Typed(&writer, &value)).unwrap();
        let json = serde_json::to_vec(&Typed(&writer, &value)).unwrap();
        if read_json(&writer, &json).ok() != Some(value) {
            prop_assert!(json.windows(4).any(|it| it == b"null"));
            return Ok(());
        }
        let (ours, expected) = (read(&reader, &encoded, &writer.schema()), read_json(&reader, &json));
        prop_assert_eq!(
            ours.as_ref().ok(),
            expected.as_ref().ok(),
            "{} written by {:?} for {:?}: {:?}, and of JSON {:?}",
            String::from_utf8_lossy(&json), writer, reader, ours, expected
        );
    }

    /// The test uses small integers, because a range error depends on the value and not on the
    /// type.
    #[test]
    fn compatibility_check_agrees_with_decoding(choices in choices(150)) {
        let mut choices = Choices::new(&choices);
        let writer = random_type(&mut choices, 3);
        let reader = random_reader(&mut choices, &writer);
        let schema = writer.schema();
        let fit = fit_with(&schema, &|source| source.read_all(&reader).map(drop));
        for _ in 0..8 {
            let Some(value) = random_value(&mut choices, &writer, ValueRange::Small) else {
                return Ok(());
            };
            let encoded = wire::encode(&Typed(&writer, &value)).unwrap();
            let read = read(&reader, &encoded, &schema);
            let is_right = match read.is_ok() {
                true => fit.is_readable,
                false => !fit.differences.is_empty(),
            };
            prop_assert!(is_right, "{value:?} written by {writer:?} for {reader:?}: {read:?}, but {fit:?}");
        }
    }

    /// Schemas do not contain attributes such as aliases, so these types have none.
    #[test]
    fn recast_value_equals_the_value_decoded_by_name(choices in choices(150)) {
        let mut choices = Choices::without_attributes(&choices);
        let writer = random_type(&mut choices, 3);
        let reader = random_reader(&mut choices, &writer);
        let Some(value) = random_value(&mut choices, &writer, ValueRange::All) else {
            return Ok(());
        };
        let encoded = wire::encode(&Typed(&writer, &value)).unwrap();
        let schema = writer.schema();
        if let Ok(recast) = recast(&encoded, &schema, &reader.schema()) {
            let (read, plain) = (read(&reader, &encoded, &schema), read_plain(&reader, &recast));
            prop_assert_eq!(
                read.as_ref().ok(),
                plain.as_ref().ok(),
                "{:?} written by {:?} for {:?}: {:?}, and recast {:?}",
                value, writer, reader, read, plain
            );
        }
    }
}
