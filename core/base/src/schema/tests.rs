use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU64;
use std::str::FromStr;
use std::time::Duration;

use bytes::BytesMut;
use serde::de::{Deserializer, Error};
use serde::{Deserialize, Serialize, Serializer};

use super::shape::{Body, Primitive, Shape, Type};
use super::{Schema, decode_as, encode_into};
use crate::id::Digest;
use crate::wire::{EncodeError, decode_bounded};

/// Returns the digest of a type's schema.
fn fingerprint<T: Serialize + serde::de::DeserializeOwned + 'static>() -> Digest {
    Schema::of::<T>().digest()
}

mod cases;
mod changes;
mod dynamic;
mod hostile;
mod properties;
mod random;

/// Encodes a `T` and decodes it as an `R`.
fn read<R: serde::de::DeserializeOwned, T: Serialize + serde::de::DeserializeOwned + 'static>(
    value: &T,
) -> Result<R, String> {
    let encoded = crate::wire::encode(value).unwrap();
    decode_as(&encoded, Schema::of::<T>()).map_err(|error| error.to_string())
}

fn has_unknown(shape: &Shape) -> bool {
    match shape {
        Shape::Unknown => true,
        Shape::Tuple(len, shapes) if shapes.len() < *len => true,
        Shape::Fields(names, shapes) if shapes.len() < names.len() => true,
        shape => shape.children().into_iter().any(has_unknown),
    }
}

/// Returns whether `T` was traced completely.
fn is_fully_traced<T: Serialize + serde::de::DeserializeOwned + 'static>() -> bool {
    let schema = Schema::of::<T>();
    let mut types = schema.types.iter();
    !has_unknown(&schema.root) && !types.any(|it| it.body.shapes().any(has_unknown))
}

/// Returns the body of the struct called `name`.
fn body<'a>(schema: &'a Schema, name: &str) -> &'a Shape {
    match schema.types.iter().find(|it| it.name == name) {
        Some(Type {
            body: Body::Struct(shape),
            ..
        }) => shape,
        other => panic!("{other:?}"),
    }
}

types! {
    base {
        pub struct T { a: u8, b: Vec<Kind>, c: Option<String> }
        pub enum Kind { Unit, New(u16), Tuple(u8, bool), Struct { x: f32, y: char } }
    }
    base_again {
        pub struct T { a: u8, b: Vec<Kind>, c: Option<String> }
        pub enum Kind { Unit, New(u16), Tuple(u8, bool), Struct { x: f32, y: char } }
    }
    field_renamed {
        pub struct T { a: u8, b: Vec<Kind>, d: Option<String> }
        pub enum Kind { Unit, New(u16), Tuple(u8, bool), Struct { x: f32, y: char } }
    }
    fields_swapped {
        pub struct T { a: u8, c: Option<String>, b: Vec<Kind> }
        pub enum Kind { Unit, New(u16), Tuple(u8, bool), Struct { x: f32, y: char } }
    }
    field_retyped {
        pub struct T { a: u16, b: Vec<Kind>, c: Option<String> }
        pub enum Kind { Unit, New(u16), Tuple(u8, bool), Struct { x: f32, y: char } }
    }
    inner_renamed {
        pub struct T { a: u8, b: Vec<Sort>, c: Option<String> }
        pub enum Sort { Unit, New(u16), Tuple(u8, bool), Struct { x: f32, y: char } }
    }
    outer_renamed {
        pub struct U { a: u8, b: Vec<Kind>, c: Option<String> }
        pub enum Kind { Unit, New(u16), Tuple(u8, bool), Struct { x: f32, y: char } }
    }
    variant_added {
        pub struct T { a: u8, b: Vec<Kind>, c: Option<String> }
        pub enum Kind { Unit, New(u16), Tuple(u8, bool), Struct { x: f32, y: char }, More }
    }
    variants_swapped {
        pub struct T { a: u8, b: Vec<Kind>, c: Option<String> }
        pub enum Kind { Unit, Tuple(u8, bool), New(u16), Struct { x: f32, y: char } }
    }
    variant_retyped {
        pub struct T { a: u8, b: Vec<Kind>, c: Option<String> }
        pub enum Kind { Unit, New(u16), Tuple(u8, u8), Struct { x: f32, y: char } }
    }
    variant_field_renamed {
        pub struct T { a: u8, b: Vec<Kind>, c: Option<String> }
        pub enum Kind { Unit, New(u16), Tuple(u8, bool), Struct { x: f32, z: char } }
    }
    option_dropped {
        pub struct T { a: u8, b: Vec<Kind>, c: String }
        pub enum Kind { Unit, New(u16), Tuple(u8, bool), Struct { x: f32, y: char } }
    }
    sequence_to_map {
        pub struct T { a: u8, b: BTreeMap<u8, Kind>, c: Option<String> }
        pub enum Kind { Unit, New(u16), Tuple(u8, bool), Struct { x: f32, y: char } }
    }
}

#[test]
fn digest_changes_exactly_if_the_shape_changes() {
    let same = [fingerprint::<base::T>(), fingerprint::<base_again::T>()];
    assert_eq!(same[0], same[1]);
    let changed = [
        ("field renamed", fingerprint::<field_renamed::T>()),
        ("fields swapped", fingerprint::<fields_swapped::T>()),
        ("field retyped", fingerprint::<field_retyped::T>()),
        ("inner type renamed", fingerprint::<inner_renamed::T>()),
        ("outer type renamed", fingerprint::<outer_renamed::U>()),
        ("variant added", fingerprint::<variant_added::T>()),
        ("variants swapped", fingerprint::<variants_swapped::T>()),
        ("variant retyped", fingerprint::<variant_retyped::T>()),
        (
            "field of a variant renamed",
            fingerprint::<variant_field_renamed::T>(),
        ),
        ("option dropped", fingerprint::<option_dropped::T>()),
        ("sequence to map", fingerprint::<sequence_to_map::T>()),
    ];
    let distinct: BTreeSet<_> = changed.iter().map(|(_, digest)| *digest).collect();
    assert_eq!(distinct.len(), changed.len());
    for (description, digest) in changed {
        assert_ne!(digest, same[0], "{description}");
    }
}

#[test]
fn the_fingerprint_is_the_same_in_every_build() {
    assert_eq!(
        fingerprint::<base::T>().to_string(),
        "706dc33e9cf30ca1c6f4aea41ea1d0706adb3a39eca9401f1b75dedd0db46042"
    );
}

#[test]
fn primitives_and_their_containers_differ() {
    let digests = [
        fingerprint::<()>(),
        fingerprint::<bool>(),
        fingerprint::<u8>(),
        fingerprint::<i8>(),
        fingerprint::<u64>(),
        fingerprint::<i64>(),
        fingerprint::<u128>(),
        fingerprint::<f32>(),
        fingerprint::<f64>(),
        fingerprint::<char>(),
        fingerprint::<String>(),
        fingerprint::<bytes::Bytes>(),
        fingerprint::<Option<u8>>(),
        fingerprint::<Option<Option<u8>>>(),
        fingerprint::<Vec<u8>>(),
        fingerprint::<Vec<Vec<u8>>>(),
        fingerprint::<(u8,)>(),
        fingerprint::<(u8, u8)>(),
        fingerprint::<[u8; 3]>(),
        fingerprint::<[u8; 32]>(),
        fingerprint::<BTreeMap<u8, u16>>(),
        fingerprint::<BTreeMap<u16, u8>>(),
        fingerprint::<Result<u8, u16>>(),
        fingerprint::<Result<u8, u8>>(),
    ];
    assert_eq!(BTreeSet::from(digests).len(), digests.len());
}

#[test]
fn owned_and_shared_forms_of_one_shape_agree() {
    assert_eq!(fingerprint::<Box<u8>>(), fingerprint::<u8>());
    assert_eq!(fingerprint::<VecDeque<u8>>(), fingerprint::<Vec<u8>>());
    assert_eq!(fingerprint::<Box<str>>(), fingerprint::<String>());
}

types! {
    generic {
        pub struct Wrapper<T> { inner: T }
        pub struct Pair { a: Wrapper<u8>, b: Wrapper<u16> }
        pub struct Nested { a: Wrapper<Wrapper<u8>> }
        pub struct Marked<T> { a: u8, #[serde(skip)] b: std::marker::PhantomData<T> }
    }
    generic_changed {
        pub struct Wrapper<T> { inner: T }
        pub struct Pair { a: Wrapper<u8>, b: Wrapper<u32> }
        pub struct Nested { a: Wrapper<Wrapper<u16>> }
    }
}

#[test]
fn generic_types_are_distinguished_by_their_contents() {
    assert_ne!(
        fingerprint::<generic::Pair>(),
        fingerprint::<generic_changed::Pair>()
    );
    assert_ne!(
        fingerprint::<generic::Nested>(),
        fingerprint::<generic_changed::Nested>()
    );
    assert!(is_fully_traced::<generic::Nested>());
    // A type parameter without serialized data is not part of the shape.
    assert_eq!(
        fingerprint::<generic::Marked<u8>>(),
        fingerprint::<generic::Marked<u16>>()
    );
}

types! {
    recursive {
        pub struct List { value: u8, next: Option<Box<List>> }
        pub struct Tree { children: Vec<Tree>, after: u16 }
        pub enum Expression {
            Add(Box<Expression>, Box<Expression>),
            Negate(Box<Expression>),
            Call { function: Box<Function>, arguments: Vec<Expression> },
            Literal(i64),
        }
        pub enum Function { Lambda(Box<Expression>), Compose(Box<Function>, Box<Function>), Named(String) }
        pub struct Endless(Box<Endless>);
        pub struct Before { a: u8, b: Endless, c: u8 }
        pub enum Ping { Pong(Box<Pong>) }
        pub enum Pong { Ping(Box<Ping>) }
        pub enum Never {}
        pub struct MaybeNever { a: Option<Never>, b: Vec<Never>, c: u32 }
    }
    recursive_changed {
        pub enum Expression {
            Add(Box<Expression>, Box<Expression>),
            Negate(Box<Expression>),
            Call { function: Box<Function>, arguments: Vec<Expression> },
            Literal(i64),
        }
        pub enum Function { Lambda(Box<Expression>), Compose(Box<Function>, Box<Function>), Named(u8) }
    }
}

#[test]
fn recursive_types_are_traced_completely() {
    assert!(is_fully_traced::<recursive::List>());
    assert!(is_fully_traced::<recursive::Tree>());
    assert!(is_fully_traced::<recursive::Expression>());
    assert!(is_fully_traced::<recursive::Function>());
    assert_ne!(
        fingerprint::<recursive::Expression>(),
        fingerprint::<recursive_changed::Expression>()
    );
}

#[test]
fn tracing_uninhabited_types_terminates() {
    assert!(is_fully_traced::<recursive::Endless>());
    assert!(is_fully_traced::<recursive::Ping>());
    assert!(!is_fully_traced::<recursive::Before>());
    // A field after an uninhabited type is still traced if that type is optional.
    let shape = body(Schema::of::<recursive::MaybeNever>(), "MaybeNever");
    let Shape::Fields(_, shapes) = shape else {
        panic!("{shape:?}")
    };
    assert_eq!(shapes[2], Shape::Primitive(Primitive::U32));
}

#[derive(Debug, Serialize)]
struct Email(#[allow(dead_code)] String);

impl<'de> Deserialize<'de> for Email {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        if text.contains('@') {
            Ok(Self(text))
        } else {
            Err(Error::custom("no @"))
        }
    }
}

/// A type that rejects every sample of the tracer.
struct Picky;

impl Serialize for Picky {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        0x5ec2e7_u64.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Picky {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match u64::deserialize(deserializer)? {
            0x5ec2e7 => Ok(Self),
            _ => Err(Error::custom("no")),
        }
    }
}

fn address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SocketAddr, D::Error> {
    SocketAddr::from_str(&String::deserialize(deserializer)?).map_err(Error::custom)
}

types! {
    refusing {
        pub struct Contact { name: String, email: Email, age: u8 }
        pub struct With { #[serde(with = "super::address_text")] at: SocketAddr, after: bool }
        pub struct Behind { before: u8, picky: Picky, after: u8 }
        pub struct Optional { picky: Option<Picky>, after: u8 }
        #[serde(try_from = "Range")]
        pub struct Ordered { pub low: u8, pub high: u8 }
        pub struct Range { pub low: u8, pub high: u8 }
        pub struct Holder { ordered: Ordered, after: u64 }
        pub enum Choice { Picky(Picky), Other(u8), Holder(Holder) }
    }
}

mod address_text {
    use std::net::SocketAddr;

    pub(super) use super::address as deserialize;

    pub(super) fn serialize<S: serde::Serializer>(
        address: &SocketAddr,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_str(address)
    }
}

impl TryFrom<refusing::Range> for refusing::Ordered {
    type Error = &'static str;

    fn try_from(range: refusing::Range) -> Result<Self, Self::Error> {
        let refusing::Range { low, high } = range;
        if low < high {
            Ok(Self { low, high })
        } else {
            Err("low must be below high")
        }
    }
}

#[test]
fn tracer_tries_other_samples_after_a_rejection() {
    assert!(is_fully_traced::<Email>());
    assert!(is_fully_traced::<refusing::Contact>());
    assert!(is_fully_traced::<refusing::With>());
    assert!(is_fully_traced::<refusing::Holder>());
    assert!(is_fully_traced::<NonZeroU64>());
    assert!(is_fully_traced::<(IpAddr, SocketAddr, Duration)>());
}

#[test]
fn fields_after_a_type_that_rejects_all_samples_are_unknown() {
    let shape = body(Schema::of::<refusing::Behind>(), "Behind");
    let Shape::Fields(_, shapes) = shape else {
        panic!("{shape:?}")
    };
    let known = [Primitive::U8, Primitive::U64].map(Shape::Primitive);
    assert_eq!(shapes[..], known);
    assert_eq!(
        fingerprint::<refusing::Behind>(),
        fingerprint::<refusing::Behind>()
    );
    // Tracing is complete if the rejecting type is optional or is one of several variants.
    assert!(is_fully_traced::<refusing::Optional>());
    assert!(is_fully_traced::<refusing::Choice>());
}

types! {
    self_describing {
        pub struct Flat { a: u8, #[serde(flatten)] rest: Rest }
        pub struct Rest { b: u16, c: Vec<Flat> }
        #[serde(untagged)]
        pub enum Untagged { Number(u64), Text(String), Deep { inner: Box<Untagged> } }
        #[serde(tag = "type")]
        pub enum Tagged { A { x: u8 }, B { y: u8 } }
        #[serde(tag = "type", content = "content")]
        pub enum Adjacent { A(u8), B(String), C { z: Vec<Adjacent> } }
        pub struct Holder { flat: Vec<Flat>, untagged: Option<Untagged>, tagged: Option<Tagged>, z: u8 }
    }
}

#[test]
fn self_describing_types_are_traced_deterministically() {
    assert_eq!(
        fingerprint::<self_describing::Holder>(),
        fingerprint::<self_describing::Holder>()
    );
    let _ = fingerprint::<self_describing::Flat>();
    let _ = fingerprint::<self_describing::Untagged>();
    let _ = fingerprint::<self_describing::Tagged>();
    let _ = fingerprint::<self_describing::Adjacent>();
    let _ = fingerprint::<serde_json::Value>();
}

types! {
    wide {
        pub enum Wide {
            A0(W0), A1(W0, W1), A2(W2), A3(Vec<W3>), A4 { a: W0, b: W1, c: W2, d: W3 }, A5, A6, A7,
        }
        pub enum W0 { A(Option<Box<W1>>), B(Vec<W2>), C, D(u8), E, F, G, H }
        pub enum W1 { A(Option<Box<W2>>), B(Vec<W3>), C, D(u16), E, F, G, H }
        pub enum W2 { A(Option<Box<W3>>), B(Vec<W0>), C, D(u32), E, F, G, H }
        pub enum W3 { A(Option<Box<W0>>), B(Vec<Wide>), C, D(u64), E, F, G, H }
    }
    // The only variant that has a finite value is the last one.
    late {
        pub enum E {
            A(Box<E>), B(Box<E>), C(Box<F>), D(Box<F>), G(Box<E>, Box<F>), H(Box<F>, Box<E>), Z,
        }
        pub enum F { A(Box<E>), B(Box<F>), C(Box<E>, Box<E>) }
    }
}

#[test]
fn all_variants_of_mutually_recursive_types_are_traced() {
    assert!(is_fully_traced::<wide::Wide>());
    assert!(is_fully_traced::<late::E>());
    assert!(is_fully_traced::<Vec<late::F>>());
}

types! {
    aliased {
        pub struct T { #[serde(alias = "ident", alias = "number")] id: u64, #[serde(alias = "aa")] kind: Kind, z: bool }
        pub enum Kind { #[serde(alias = "Zero", alias = "None")] Nothing, #[serde(rename = "1")] One(u8), #[serde(alias = "B")] Two { x: u8 } }
    }
    plain {
        pub struct T { id: u64, kind: Kind, z: bool }
        pub enum Kind { Nothing, #[serde(rename = "1")] One(u8), Two { x: u8 } }
    }
}

#[test]
fn aliases_are_not_part_of_the_schema() {
    assert_eq!(Schema::of::<aliased::T>(), Schema::of::<plain::T>());
    assert!(is_fully_traced::<aliased::T>());
}

#[test]
fn schema_round_trips_and_invalid_bytes_are_rejected() {
    let schemas = [
        Schema::of::<wide::Wide>(),
        Schema::of::<recursive::Expression>(),
        Schema::of::<refusing::Behind>(),
        Schema::of::<[[u8; 32]; 2]>(),
    ];
    for schema in schemas {
        let bytes = schema.to_bytes().unwrap();
        assert_eq!(&Schema::from_bytes(&bytes).unwrap(), schema);
        assert!(Schema::from_bytes(&bytes[..bytes.len() - 1]).is_err());
    }
    // This schema refers to a type that does not exist.
    let lost = crate::wire::encode(&(Shape::Type(0), Vec::<Type>::new())).unwrap();
    assert!(Schema::from_bytes(&lost).is_err());
}

#[test]
fn stream_id_depends_on_the_outermost_type_names() {
    let same = [
        Schema::of::<base::T>().stream_id(),
        Schema::of::<variant_added::T>().stream_id(),
        Schema::of::<field_retyped::T>().stream_id(),
    ];
    assert!(same.iter().all(|id| *id == same[0]));
    let others = [
        same[0],
        Schema::of::<outer_renamed::U>().stream_id(),
        Schema::of::<Vec<base::T>>().stream_id(),
        Schema::of::<u8>().stream_id(),
        Schema::of::<u16>().stream_id(),
    ];
    assert_eq!(BTreeSet::from(others).len(), others.len());
}

types! {
    flawed {
        pub struct Order { pub id: u64, #[serde(default, skip_serializing_if = "Option::is_none")] pub note: Option<String>, pub count: u32 }
        #[derive(Debug, PartialEq)]
        pub enum Kind { A, #[serde(skip)] B, C, D }
        #[serde(untagged)]
        pub enum Either { Number(u64), Text(String) }
        #[serde(tag = "type")]
        pub enum Tagged { A { x: u8 }, B { y: u8 } }
        pub struct Flat { pub id: u64, #[serde(flatten)] pub inner: Inner }
        pub struct Inner { pub a: u8 }
        pub struct OneWay { pub a: u8, #[serde(skip_serializing)] pub b: u8, pub c: u8 }
        pub struct Deep { pub all: Vec<Option<Order>> }
    }
}

fn encoded<T: Serialize + serde::de::DeserializeOwned + 'static>(
    value: &T,
) -> Result<Vec<u8>, EncodeError> {
    let mut out = BytesMut::new();
    encode_into(value, &mut out).map(|()| out.to_vec())
}

#[test]
fn value_that_does_not_round_trip_fails_to_encode() {
    use flawed::{Deep, Either, Flat, Inner, Kind, OneWay, Order, Tagged};

    let order = |note: Option<&str>| Order {
        id: 1,
        note: note.map(str::to_owned),
        count: 2,
    };
    // Every value of a type is checked, not only the first few.
    for _ in 0..100 {
        assert!(encoded(&order(Some("now"))).is_ok());
        let left_out = EncodeError::SkippedField {
            type_name: "Order",
            field: "note",
        };
        assert_eq!(encoded(&order(None)), Err(left_out.clone()));
        let all = vec![None, Some(order(None))];
        assert_eq!(encoded(&Deep { all }), Err(left_out));

        assert_eq!(
            decode_bounded::<Kind>(&encoded(&Kind::A).unwrap()),
            Ok(Kind::A)
        );
        for kind in [Kind::C, Kind::D] {
            let error = encoded(&kind).unwrap_err();
            let EncodeError::VariantShifted { type_name: of, .. } = error else {
                panic!("{error}");
            };
            assert_eq!(of, "Kind");
        }
        for either in [Either::Number(1), Either::Text("a".to_owned())] {
            let type_name = "the value".into();
            assert_eq!(
                encoded(&either),
                Err(EncodeError::SelfDescribing { type_name })
            );
        }
        assert!(matches!(
            encoded(&Tagged::A { x: 1 }),
            Err(EncodeError::SelfDescribing { .. })
        ));
        let inner = Inner { a: 1 };
        assert_eq!(
            encoded(&Flat { id: 1, inner }),
            Err(EncodeError::UnknownLength)
        );
        let one_way = OneWay { a: 1, b: 2, c: 3 };
        assert!(encoded(&one_way).is_err());
    }
}

#[test]
fn value_that_its_own_type_rejects_fails_to_encode() {
    for _ in 0..100 {
        let wrong = encoded(&Email("nobody".to_owned()));
        assert!(matches!(wrong, Err(EncodeError::Unreadable { .. })));
        assert!(encoded(&Email("a@b".to_owned())).is_ok());
    }
}
