//! Message filters, which a consumer sends to its producers for evaluation.
//!
//! A filter is encoded as a list of instructions for a stack machine instead of a tree. Decoding
//! and evaluation therefore never recurse, regardless of the input from a peer.

mod evaluate;
mod index;
mod missing;
#[cfg(test)]
mod tests;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use smalti_base::error::{Error, invalid_input};
use smalti_base::value::{self, EncodeError};
use smalti_base::wire::bounded_list;

pub use self::evaluate::Fields;
pub use self::index::CriteriaIndex;
pub use self::missing::MissingFields;
use crate::datum::Datum;

/// The maximum number of comparisons and logical operators in one [`Criteria`].
pub const STEPS_MAX: usize = 64;
/// The maximum size in bytes of an encoded [`Criteria`].
pub const CRITERIA_LEN_MAX: usize = 2_048;
/// The maximum number of distinct criteria of one producer that have the same index key, or none.
pub const CRITERIA_MAX: usize = 64;

/// A filter on the contents of messages. Producers evaluate it and send only matching messages.
///
/// Create a comparison with [`Criteria::field`], and combine comparisons with `&`, `|` and `!`.
///
/// # Field paths
/// A path consists of serde field names separated by dots, such as `"order.price"`.
///
/// - The empty path is the message itself.
/// - Newtypes and `Some` are transparent.
/// - Tuple elements are addressed by their zero-based index, and map entries by their key.
/// - An enum compares as the name of its variant. That name also addresses the variant's contents.
/// - Flattened fields and the tags of enums have the paths that they would have in JSON.
/// - Types that are strings in JSON, such as ids, addresses and decimals, compare as strings. See
///   [`Value::of`].
/// - A comparison holds for a list if it holds for any element.
/// - A comparison is false if the field is absent or has another type. If no message has a field
///   for 2 s after the first one that lacks it, the producer logs a warning that names the field.
///
/// # Limits
/// Criteria can contain up to 64 comparisons and operators, and their encoding can be up to 2,048
/// bytes long.
///
/// A producer indexes criteria that require an [`is`](Field::is) or a
/// [`starts_with`](Field::starts_with) comparison to hold, so their number does not affect the cost
/// of sending. The index covers up to 64 fields, and up to 64 distinct criteria per comparison. A
/// producer evaluates up to 64 other criteria for every message, and refuses further ones.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_messaging::streams::Criteria; }
/// use smalti::Criteria;
///
/// #[derive(serde::Serialize)]
/// enum State { Open, Cancelled }
///
/// #[derive(serde::Serialize)]
/// struct Order { amount: u64, tags: Vec<&'static str>, state: State }
///
/// let large = Criteria::field("amount").above(1_000);
/// let urgent = Criteria::field("tags").is("urgent");
/// let criteria = (large | urgent) & !Criteria::field("state").is("Cancelled");
///
/// let tags = vec!["new", "urgent"];
/// assert!(criteria.selects(&Order { amount: 7, tags: tags.clone(), state: State::Open }));
/// assert!(!criteria.selects(&Order { amount: 7, tags, state: State::Cancelled }));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "UncheckedSteps", into = "Vec<Step>")]
pub struct Criteria {
    /// A postfix program that leaves exactly one boolean on the stack.
    steps: Vec<Step>,
}

/// An instruction of the stack machine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Step {
    /// Pushes whether the field satisfies the comparison.
    Compare {
        #[serde(deserialize_with = "bounded_list::vec::<_, _, CRITERIA_LEN_MAX>")]
        path: Vec<Box<str>>,
        comparison: Comparison,
    },
    /// Pops two values and pushes their conjunction.
    And,
    /// Pops two values and pushes their disjunction.
    Or,
    /// Pops a value and pushes its negation.
    Not,
}

/// A test on the value of a field.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Comparison {
    Is(Value),
    Below(Value),
    Above(Value),
    StartsWith(Value),
    Exists,
}

/// A value that a [`Field`] is compared with.
///
/// Integers, floats, booleans, strings and byte strings convert into a `Value`. Integers and floats
/// can be compared with each other. Use [`Value::of`] for other types, such as ids.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Value(ValueKind);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum ValueKind {
    Bool(bool),
    Integer(i128),
    /// The bits of an `f64`, so that criteria can implement `Ord`.
    Float(u64),
    Text(Box<str>),
    Bytes(#[serde(deserialize_with = "bounded_list::vec::<_, _, CRITERIA_LEN_MAX>")] Vec<u8>),
}

impl Criteria {
    /// Starts a comparison of the field at the path `name`. The empty path is the message itself.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_messaging::streams::Criteria; }
    /// use smalti::Criteria;
    ///
    /// let criteria = Criteria::field("1").is("eu");
    /// assert!(criteria.selects(&(7, "eu")));
    /// ```
    pub fn field(name: &str) -> Field {
        let path = name.split('.').filter(|part| !part.is_empty());
        Field(path.map(Box::from).collect())
    }

    /// Checks that the criteria are within the limits.
    ///
    /// # Errors
    /// Fails if there are more than 64 comparisons and operators, or if the encoding exceeds 2,048
    /// bytes.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_messaging::streams::Criteria; }
    /// use smalti::Criteria;
    ///
    /// assert!(Criteria::field("symbol").is("EUR/USD").check().is_ok());
    /// assert!(Criteria::field("symbol").is("x".repeat(4_096)).check().is_err());
    /// ```
    pub fn check(&self) -> Result<(), Error> {
        check(&self.steps)?;
        match smalti_base::wire::encode(self) {
            Ok(encoded) if encoded.len() <= CRITERIA_LEN_MAX => Ok(()),
            Ok(encoded) => Err(invalid_input(format!(
                "criteria of {} bytes exceed the maximum of {CRITERIA_LEN_MAX} bytes",
                encoded.len()
            ))),
            Err(_) => Err(malformed()),
        }
    }

    /// Returns whether `message` matches the criteria. Only the fields that the criteria refer to
    /// are serialized.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_messaging::streams::Criteria; }
    /// use smalti::Criteria;
    ///
    /// let large = Criteria::field("").above(1_000);
    /// assert!(large.selects(&5_000));
    /// assert!(!large.selects(&7));
    /// ```
    #[must_use]
    pub fn selects<T: Serialize + ?Sized>(&self, message: &T) -> bool {
        self.evaluate(evaluate::satisfied(&self.steps, |probe| {
            probe.serialize(message);
        }))
    }

    /// Returns whether `message` matches the criteria, using the fields that
    /// [`Datum::visit_fields`] provides. Producers filter messages in this way.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_messaging::{datum as streams, streams::Criteria}; }
    /// use smalti::Criteria;
    /// use smalti::streams::Raw;
    ///
    /// let images = Criteria::field("").starts_with("GIF8");
    /// assert!(images.matches(&Raw::from("GIF89a")));
    /// ```
    #[must_use]
    pub fn matches(&self, message: &impl Datum) -> bool {
        self.evaluate(evaluate::satisfied(&self.steps, |fields| {
            message.visit_fields(fields);
        }))
    }

    /// Evaluates the expression. Bit `n` of `satisfied` is set if step `n` is a comparison that
    /// holds.
    fn evaluate(&self, satisfied: u64) -> bool {
        // `stack` holds one boolean per bit, with the top of the stack in the lowest bit. It cannot
        // overflow, because there are at most 64 steps and each pushes at most one bit.
        let mut stack = 0u64;
        for (n, step) in self.steps.iter().enumerate().take(STEPS_MAX) {
            stack = match step {
                Step::Compare { .. } => stack << 1 | satisfied >> n & 1,
                Step::And => (stack >> 1) & (stack | !1),
                Step::Or => (stack >> 1) | (stack & 1),
                Step::Not => stack ^ 1,
            };
        }
        stack & 1 == 1
    }

    fn connect(mut self, other: Self, operator: Step) -> Self {
        self.steps.extend(other.steps);
        self.steps.push(operator);
        self
    }
}

impl std::ops::BitAnd for Criteria {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        self.connect(other, Step::And)
    }
}

impl std::ops::BitOr for Criteria {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        self.connect(other, Step::Or)
    }
}

impl std::ops::Not for Criteria {
    type Output = Self;

    fn not(mut self) -> Self {
        self.steps.push(Step::Not);
        self
    }
}

fn malformed() -> Error {
    invalid_input("the criteria do not form a single boolean expression")
}

fn check(steps: &[Step]) -> Result<(), Error> {
    if steps.len() > STEPS_MAX {
        return Err(invalid_input(format!(
            "criteria with {} comparisons and operators exceed the maximum of {STEPS_MAX}",
            steps.len()
        )));
    }
    let mut depth = 0usize;
    for step in steps {
        let (pops, pushes) = match step {
            Step::Compare { .. } => (0, 1),
            Step::And | Step::Or => (2, 1),
            Step::Not => (1, 1),
        };
        depth = depth
            .checked_sub(pops)
            .map(|left| left + pushes)
            .ok_or_else(malformed)?;
    }
    if depth == 1 { Ok(()) } else { Err(malformed()) }
}

/// The program of criteria from a peer.
#[derive(Deserialize)]
#[serde(transparent)]
struct UncheckedSteps(
    #[serde(deserialize_with = "bounded_list::vec::<_, _, STEPS_MAX>")] Vec<Step>,
);

impl TryFrom<UncheckedSteps> for Criteria {
    type Error = Error;

    fn try_from(UncheckedSteps(steps): UncheckedSteps) -> Result<Self, Error> {
        check(&steps)?;
        Ok(Self { steps })
    }
}

impl From<Criteria> for Vec<Step> {
    fn from(criteria: Criteria) -> Self {
        criteria.steps
    }
}

/// A field of a message, created by [`Criteria::field`]. Its methods create comparisons.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_messaging::streams::Criteria; }
/// use smalti::Criteria;
///
/// #[derive(serde::Serialize)]
/// struct Quote { symbol: &'static str, price: f64, venue: Option<u8> }
///
/// let quote = Quote { symbol: "EUR/USD", price: 1.08, venue: None };
/// assert!(Criteria::field("symbol").starts_with("EUR/").selects(&quote));
/// assert!(Criteria::field("price").below(1.1).selects(&quote));
/// assert!(!Criteria::field("venue").exists().selects(&quote));
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Field(Vec<Box<str>>);

impl Field {
    /// Matches if the field equals `value`. An enum is compared by the name of its variant.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_messaging::streams::Criteria; }
    /// # #[derive(serde::Serialize)]
    /// # struct Quote { symbol: &'static str, cents: u64 }
    /// use smalti::Criteria;
    ///
    /// let criteria = Criteria::field("symbol").is("corn");
    /// assert!(criteria.selects(&Quote { symbol: "corn", cents: 950 }));
    /// assert!(!criteria.selects(&Quote { symbol: "rice", cents: 950 }));
    /// ```
    pub fn is(self, value: impl Into<Value>) -> Criteria {
        self.compare(Comparison::Is(value.into()))
    }

    /// Matches if the field is less than `value`. Strings are compared byte by byte.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_messaging::streams::Criteria; }
    /// # #[derive(serde::Serialize)]
    /// # struct Quote { symbol: &'static str, cents: u64 }
    /// use smalti::Criteria;
    ///
    /// let criteria = Criteria::field("cents").below(1_000);
    /// assert!(criteria.selects(&Quote { symbol: "corn", cents: 950 }));
    /// assert!(!criteria.selects(&Quote { symbol: "corn", cents: 1_000 }));
    /// ```
    pub fn below(self, value: impl Into<Value>) -> Criteria {
        self.compare(Comparison::Below(value.into()))
    }

    /// Matches if the field is greater than `value`. Strings are compared byte by byte.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_messaging::streams::Criteria; }
    /// # #[derive(serde::Serialize)]
    /// # struct Quote { symbol: &'static str, cents: u64 }
    /// use smalti::Criteria;
    ///
    /// let criteria = Criteria::field("cents").above(900);
    /// assert!(criteria.selects(&Quote { symbol: "corn", cents: 950 }));
    /// assert!(!criteria.selects(&Quote { symbol: "corn", cents: 900 }));
    /// ```
    pub fn above(self, value: impl Into<Value>) -> Criteria {
        self.compare(Comparison::Above(value.into()))
    }

    /// Matches if the field is a string or byte string that starts with `prefix`.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_messaging::streams::Criteria; }
    /// # #[derive(serde::Serialize)]
    /// # struct Quote { symbol: &'static str, cents: u64 }
    /// use smalti::Criteria;
    ///
    /// let criteria = Criteria::field("symbol").starts_with("EUR/");
    /// assert!(criteria.selects(&Quote { symbol: "EUR/USD", cents: 108 }));
    /// assert!(!criteria.selects(&Quote { symbol: "GBP/USD", cents: 127 }));
    /// ```
    pub fn starts_with(self, prefix: impl Into<Value>) -> Criteria {
        self.compare(Comparison::StartsWith(prefix.into()))
    }

    /// Matches if the field is present with any value.
    ///
    /// An option must be `Some`, and a list must not be empty. If the path ends with the name of an
    /// enum variant, the enum must have that variant.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_messaging::streams::Criteria; }
    /// # #[derive(serde::Serialize)]
    /// # struct Order { coupon: Option<&'static str> }
    /// use smalti::Criteria;
    ///
    /// let discounted = Criteria::field("coupon").exists();
    /// assert!(discounted.selects(&Order { coupon: Some("SPRING") }));
    /// assert!(!discounted.selects(&Order { coupon: None }));
    /// ```
    pub fn exists(self) -> Criteria {
        self.compare(Comparison::Exists)
    }

    fn compare(self, comparison: Comparison) -> Criteria {
        let steps = vec![Step::Compare {
            path: self.0,
            comparison,
        }];
        Criteria { steps }
    }
}

impl Value {
    /// Converts `operand` in the same way as a field of its type, such as a `Uuid` or a `PeerId`.
    ///
    /// # Errors
    /// Fails unless `operand` is serialized as a number of at most 64 bits, a boolean, a string, a
    /// byte string or an enum variant without contents.
    ///
    /// # Examples
    /// ```
    /// # mod smalti {
    /// #     pub use smalti_messaging::streams::{Criteria, criteria as streams};
    /// # }
    /// use std::net::Ipv4Addr;
    /// use smalti::{Criteria, streams::Value};
    ///
    /// #[derive(serde::Serialize)]
    /// struct Request { client: Ipv4Addr }
    ///
    /// let local = Criteria::field("client").is(Value::of(&Ipv4Addr::LOCALHOST)?);
    /// assert!(local.selects(&Request { client: Ipv4Addr::LOCALHOST }));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn of<T: Serialize + ?Sized>(operand: &T) -> Result<Self, EncodeError> {
        let mut bytes = BytesMut::new();
        value::encode(operand, &mut bytes)?;
        let candidates = [
            value::decode::<bool>(&bytes).map(Self::from),
            value::decode::<u64>(&bytes).map(Self::from),
            value::decode::<i64>(&bytes).map(Self::from),
            value::decode::<f64>(&bytes).map(Self::from),
            value::decode::<String>(&bytes).map(Self::from),
            value::decode::<Bytes>(&bytes).map(|bytes| Self::from(&bytes[..])),
        ];
        // Decoding is lenient. For example, a list of small numbers also decodes as a byte string.
        let is_equal = |found: &Self| Criteria::field("").is(found.clone()).selects(operand);
        let found = candidates.into_iter().flatten().find(is_equal);
        found.ok_or_else(|| EncodeError::of::<T>(&"criteria can only compare scalar values"))
    }
}

macro_rules! values_from_integers {
    ($($integer:ty)*) => {
        $(impl From<$integer> for Value {
            fn from(value: $integer) -> Self {
                Self(ValueKind::Integer(value.into()))
            }
        })*
    };
}

values_from_integers!(u8 u16 u32 u64 i8 i16 i32 i64 i128);

impl From<f64> for Value {
    fn from(value: f64) -> Self {
        Self(ValueKind::Float(value.to_bits()))
    }
}

impl From<bool> for Value {
    fn from(value: bool) -> Self {
        Self(ValueKind::Bool(value))
    }
}

impl From<&str> for Value {
    fn from(value: &str) -> Self {
        Self(ValueKind::Text(value.into()))
    }
}

impl From<String> for Value {
    fn from(value: String) -> Self {
        Self(ValueKind::Text(value.into()))
    }
}

impl From<&[u8]> for Value {
    fn from(value: &[u8]) -> Self {
        Self(ValueKind::Bytes(value.into()))
    }
}

impl From<Vec<u8>> for Value {
    fn from(value: Vec<u8>) -> Self {
        Self(ValueKind::Bytes(value))
    }
}
