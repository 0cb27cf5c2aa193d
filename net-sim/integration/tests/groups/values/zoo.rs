//! Values of the serde types that encodings commonly get wrong.
#![expect(clippy::disallowed_types, reason = "applications use hash collections")]

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6};

use rust_decimal::Decimal;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use smalti_core::Bytes;
use ulid::Ulid;
use uuid::Uuid;

macro_rules! types {
    ($($item:item)*) => { $(#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)] $item)* };
}

types! {
    pub(super) struct One<T> { a: T }
    pub(super) struct Marker;
    pub(super) struct Flat<T> { #[serde(flatten)] inner: One<T> }
    /// serde cannot flatten a `u128`, and decodes the option as `None` instead of failing.
    pub(super) struct FlatOption { #[serde(flatten)] inner: Option<One<u128>> }
    #[serde(tag = "type")]
    pub(super) enum Tagged<T> { A(One<T>) }
    #[serde(tag = "t", content = "c")]
    pub(super) enum Adjacent { A(u64), B }
    #[serde(untagged)]
    pub(super) enum Untagged<T> { A(T), B(String) }
    pub(super) struct Skip {
        #[serde(skip_serializing_if = "Option::is_none")]
        a: Option<u64>,
        b: u64,
    }
    #[serde(try_from = "String")]
    pub(super) struct Id(String);
    pub(super) enum Skipped { #[serde(skip)] A, B, C }
}

impl TryFrom<String> for Id {
    type Error = &'static str;

    fn try_from(id: String) -> Result<Self, Self::Error> {
        id.starts_with("ord-")
            .then_some(Self(id))
            .ok_or("not an order id")
    }
}

const IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
const UUID: Uuid = Uuid::from_bytes(*b"0123456789abcdef");

const fn flat<T>(a: T) -> Flat<T> {
    Flat { inner: One { a } }
}

const fn tagged<T>(a: T) -> Tagged<T> {
    Tagged::A(One { a })
}

/// The documented result of sending a value.
pub(super) enum Expected {
    Intact,
    /// The sender receives an error that contains this reason.
    Rejected(&'static str),
    /// The value arrives as another one.
    Changed(Zoo),
}

/// Defines `Zoo` with one variant per row, so that each feature is compiled only once.
macro_rules! zoo {
    ($($name:ident: $type:ty = $value:expr => $expected:expr;)*) => {
        types! { pub(super) enum Zoo { $($name($type)),* } }

        pub(super) fn rows() -> Vec<(Zoo, Expected)> {
            use Expected::{Changed, Intact, Rejected};
            vec![$((Zoo::$name($value), $expected)),*]
        }
    };
}

zoo! {
    // In a release build, streams and calls decode only their first messages before sending them.
    FlatU128: Flat<u128> = flat(u128::MAX) => Rejected("u128");
    FlatOption: FlatOption = FlatOption { inner: Some(One { a: 5 }) } => Rejected("changes");
    InvalidId: Id = Id("1".into()) => Rejected("not an order id");
    SomeNone: Option<Option<u64>> = Some(None) => Rejected("Some(None)");
    SomeUnit: Option<()> = Some(()) => Rejected("Some(())");
    SomeNull: Option<Value> = Some(Value::Null) => Rejected("Some(Value::Null)");
    SkippedVariant: Skipped = Skipped::A => Rejected("Skipped::A");
    SomeSome: Option<Option<u64>> = Some(Some(1)) => Intact;
    SomeMarker: Option<Marker> = Some(Marker) => Intact;
    U128: u128 = u128::MAX => Intact;
    I128: i128 = i128::MIN => Intact;
    NotANumber: Option<f64> = Some(f64::NAN) => Intact;
    Infinity: f64 = f64::INFINITY => Intact;
    NegativeZero: f64 = -0.0 => Intact;
    IntegerKeys: BTreeMap<u64, u64> = [(1, 2)].into() => Intact;
    TupleKeys: BTreeMap<(u64, u64), u64> = [((1, 2), 3)].into() => Intact;
    ByteVector: Vec<u8> = vec![1, 200] => Intact;
    Bytes: Bytes = vec![200; 8_192].into() => Intact;
    IpAndUuid: (IpAddr, Uuid) = (IP, UUID) => Intact;
    Scoped: SocketAddr = SocketAddrV6::new(Ipv6Addr::LOCALHOST, 80, 0, 3).into() => Intact;
    Decimal: Decimal = Decimal::new(1_050, 2) => Intact;
    Json: Value = json!({"a": [1, -2, 0.5, "x", true]}) => Intact;
    JsonNull: Value = json!({"a": null}) => Intact;
    ValidId: Id = Id("ord-1".into()) => Intact;
    SkippedField: Skip = Skip { a: None, b: 1 } => Intact;
    AfterSkippedVariant: Skipped = Skipped::B => Intact;
    Adjacent: (Adjacent, Adjacent) = (Adjacent::A(1), Adjacent::B) => Intact;
    FlatNumber: Flat<u64> = flat(1) => Intact;
    FlatIp: Flat<IpAddr> = flat(IP) => Intact;
    FlatUuid: Flat<Uuid> = flat(UUID) => Intact;
    TaggedIp: Tagged<IpAddr> = tagged(IP) => Intact;
    TaggedUuid: Tagged<Uuid> = tagged(UUID) => Intact;
    TaggedKeys: Tagged<BTreeMap<u64, u64>> = tagged([(1, 2)].into()) => Intact;
    TaggedEnum: Tagged<(Skipped, Vec<u8>)> = tagged((Skipped::C, vec![200])) => Intact;
    TaggedUnit: Tagged<()> = tagged(()) => Intact;
    UntaggedIp: Untagged<IpAddr> = Untagged::A(IP) => Intact;
    UntaggedUuid: Untagged<Uuid> = Untagged::A(UUID) => Intact;
    Ulid: Ulid = Ulid::from(u128::MAX / 7) => Intact;
    HashMap: HashMap<String, u64> = (0..20).map(|n| (n.to_string(), n)).collect() => Intact;
    HashSet: HashSet<u64> = (0..20).collect() => Intact;
    Overlapping: Untagged<Id> = Untagged::B("ord-1".into())
        => Changed(Zoo::Overlapping(Untagged::A(Id("ord-1".into()))));
}

/// Returns the values that receivers must see, in the order of the rows.
pub(super) fn arrivals() -> Vec<Zoo> {
    let arrival = |(value, expected)| match expected {
        Expected::Intact => Some(value),
        Expected::Changed(changed) => Some(changed),
        Expected::Rejected(_) => None,
    };
    rows().into_iter().filter_map(arrival).collect()
}

#[track_caller]
pub(super) fn assert_arrived(received: &[Zoo]) {
    assert_eq!(received.len(), arrivals().len());
    for (received, expected) in received.iter().zip(&arrivals()) {
        match expected {
            Zoo::HashMap(_) | Zoo::HashSet(_) => assert_eq!(received, expected),
            // `==` would reject NaN, and ignore the sign of zero and the scale of a `Decimal`.
            _ => assert_eq!(format!("{received:?}"), format!("{expected:?}")),
        }
    }
}
