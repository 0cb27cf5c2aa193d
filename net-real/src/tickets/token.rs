//! Reads the text of a token: three parts in base64url, of which the first two are JSON (RFC 7515 and 7519).
//!
//! Strictly: where readers differ, a token could say one thing to who issues it and another to who checks it. So a name that comes twice, at any depth, is an error, and so
//! is a claim of the wrong type, which is never taken for one that is absent.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::de::{Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use smalti_base::time::WallTime;
use smalti_core::tickets::{InvalidTicket, Ticket};

use super::builder::system_time;
use super::jwt::Jwt;
use super::keys::VerifyingKey;

/// The longest token, in bytes.
pub(super) const TOKEN_LEN_MAX: usize = 8 << 10;

/// What a token says of itself.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) alg: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) typ: Option<String>,
    /// Names the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) kid: Option<String>,
    /// What whoever reads it has to understand. Here that is nothing.
    #[serde(default, skip_serializing)]
    crit: Option<IgnoredAny>,
}

impl Header {
    pub(super) fn new(alg: &str, kid: Option<String>) -> Self {
        Self {
            alg: alg.to_owned(),
            typ: Some("JWT".to_owned()),
            kid,
            crit: None,
        }
    }
}

/// The claims of a token (RFC 7519, section 4.1, and RFC 7800).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Claims {
    /// Who has issued it.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    pub iss: Option<String>,
    /// Whom it speaks of.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    pub sub: Option<String>,
    /// Those it is for.
    #[serde(
        default,
        deserialize_with = "audience",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub aud: Vec<String>,
    /// Until when it counts, in seconds since 1970.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    pub exp: Option<f64>,
    /// Since when it counts.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    pub nbf: Option<f64>,
    /// When it was issued.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    pub iat: Option<f64>,
    /// The key that its holder must prove to have.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    pub cnf: Option<Confirmation>,
    /// All others.
    #[serde(flatten)]
    pub other: BTreeMap<String, Value>,
}

/// The key of a token's holder.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Confirmation {
    /// The id of the node.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    pub kid: Option<String>,
}

/// A claim that is there, and so is not null.
fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    claim: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(claim).map(Some)
}

/// One audience, or a list of them.
fn audience<'de, D: Deserializer<'de>>(claim: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Audience {
        One(String),
        Several(Vec<String>),
    }
    Ok(match Audience::deserialize(claim)? {
        Audience::One(one) => vec![one],
        Audience::Several(several) => several,
    })
}

/// The time that a claim names.
pub(super) fn time(seconds: f64) -> WallTime {
    // Saturates; what is no number is long ago.
    WallTime::from_micros((seconds * 1e6) as u64)
}

/// The text of a token in its parts. Nobody has checked its signature.
#[derive(Clone, Debug, PartialEq)]
pub struct Token {
    pub(super) header: Header,
    pub(super) claims: Claims,
    /// The signed part of the text.
    pub(super) signed: String,
    pub(super) signature: Vec<u8>,
}

impl Token {
    /// Reads the text of a token.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn parse(text: &[u8]) -> Result<Self, InvalidTicket> {
        if text.len() > TOKEN_LEN_MAX {
            let why = format!(
                "the token has {} bytes; {TOKEN_LEN_MAX} are the most",
                text.len()
            );
            return Err(InvalidTicket::new(why));
        }
        let text = std::str::from_utf8(text).ok().map(str::trim_ascii);
        let text = text.ok_or(InvalidTicket::new("the token is not text"))?;
        let parts: Vec<&str> = text.split('.').collect();
        let [header, claims, signature] = parts[..] else {
            let why = format!(
                "a token has three parts with dots between them, and this has {}",
                parts.len()
            );
            return Err(InvalidTicket::new(why));
        };
        Ok(Self {
            header: part("header", header)?,
            claims: part("claims", claims)?,
            signed: text[..header.len() + 1 + claims.len()].to_owned(),
            signature: decode("signature", signature)?,
        })
    }

    /// What it claims.
    #[must_use]
    pub const fn claims(&self) -> &Claims {
        &self.claims
    }

    /// The algorithm that it says it is signed with.
    #[must_use]
    pub fn algorithm(&self) -> &str {
        &self.header.alg
    }

    /// The name of the key that it says it is signed with.
    #[must_use]
    pub fn key_id(&self) -> Option<&str> {
        self.header.kid.as_deref()
    }

    /// Whether this key has signed it.
    #[must_use]
    pub fn is_signed_by(&self, key: &VerifyingKey) -> bool {
        key.has_signed(self.algorithm(), self.signed.as_bytes(), &self.signature)
    }

    /// Whether it has expired, by the operating system's clock.
    #[must_use]
    pub fn has_expired(&self) -> bool {
        self.claims
            .exp
            .is_some_and(|exp| time(exp) <= system_time())
    }

    /// Whether it asks for something to be understood that nobody here does.
    pub(super) const fn is_critical(&self) -> bool {
        self.header.crit.is_some()
    }

    /// The ticket for a token that was issued elsewhere, as its text.
    ///
    /// # Errors
    /// Where it is no token.
    pub fn ticket(text: &str) -> Result<Ticket, InvalidTicket> {
        let text = text.trim_ascii();
        let token = Self::parse(text.as_bytes())?;
        let ticket = Ticket::new(Jwt::CLASS, text.to_owned());
        Ok(match token.claims.exp {
            Some(exp) => ticket.expiring_at(time(exp)),
            None => ticket,
        })
    }
}

fn decode(what: &str, text: &str) -> Result<Vec<u8>, InvalidTicket> {
    let decoded = URL_SAFE_NO_PAD.decode(text);
    decoded.map_err(|error| {
        InvalidTicket::new(format!("the token's {what} is not base64url: {error}"))
    })
}

/// Reads a part that is JSON.
fn part<T: for<'de> Deserialize<'de>>(what: &str, text: &str) -> Result<T, InvalidTicket> {
    let json = decode(what, text)?;
    let read =
        serde_json::from_slice::<Unique>(&json).and_then(|Unique| serde_json::from_slice(&json));
    read.map_err(|error| InvalidTicket::new(format!("the token's {what} cannot be read: {error}")))
}

/// The JSON of a part.
pub(super) fn encode(part: &impl Serialize) -> String {
    let json = serde_json::to_vec(part)
        .expect("claims are JSON: their names are text and their numbers finite");
    URL_SAFE_NO_PAD.encode(json)
}

/// Any JSON in which no object has a name twice.
struct Unique;

impl<'de> Deserialize<'de> for Unique {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

impl<'de> Visitor<'de> for Unique {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self, A::Error> {
        let mut names = std::collections::BTreeSet::new();
        while let Some((name, Self)) = map.next_entry::<String, Self>()? {
            if let Some(name) = names.replace(name) {
                return Err(A::Error::custom(format!("`{name}` is given twice")));
            }
        }
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self, A::Error> {
        while list.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::time::Duration;

    use super::*;

    fn token(header: &str, claims: &str) -> String {
        let [header, claims] = [header, claims].map(|json| URL_SAFE_NO_PAD.encode(json));
        format!("{header}.{claims}.AAAA")
    }

    #[test]
    fn what_readers_could_take_differently_is_an_error() {
        let good = r#"{"alg":"HS256"}"#;
        let is_read = |text: &str| Token::parse(text.as_bytes());
        assert!(is_read(&token(good, r#"{"sub":"a","more":[{"x":1}]}"#)).is_ok());
        let cases = [
            (
                token(good, r#"{"sub":"a","sub":"b"}"#),
                "`sub` is given twice",
            ),
            (
                token(good, r#"{"x":[{"y":1,"y":2}]}"#),
                "`y` is given twice",
            ),
            (
                token(r#"{"alg":"none","alg":"HS256"}"#, "{}"),
                "`alg` is given twice",
            ),
            (token(good, r#"{"exp":"tomorrow"}"#), "invalid type: string"),
            (token(good, r#"{"exp":null}"#), "invalid type: null"),
            (token(good, r#"{"aud":7}"#), "claims cannot be read"),
            (token(good, r#"{"sub":["a"]}"#), "invalid type: sequence"),
            (token(good, r#"{"cnf":{"kid":7}}"#), "invalid type: integer"),
            (token(good, "{} x"), "trailing"),
            (token("{}", "{}"), "missing field `alg`"),
            (format!("{}=", token(good, "{}")), "not base64url"),
            (format!("{}.AAAA", token(good, "{}")), "this has 4"),
            ("AAAA".to_owned(), "this has 1"),
            ("a".repeat(1 << 20), "8192 are the most"),
            (token(good, &"[".repeat(5_000)), "recursion limit"),
        ];
        for (text, expected) in cases {
            let error = is_read(&text).unwrap_err().to_string();
            assert!(error.contains(expected), "{error} lacks {expected}");
        }
    }

    #[test]
    fn times_saturate() {
        let times = [-1.0, f64::NAN, 1.5, f64::MAX].map(|seconds| time(seconds).as_micros());
        assert_eq!(times, [0, 0, 1_500_000, u64::MAX]);
        assert_eq!(time(0.0) + Duration::from_secs(1), time(1.0));
    }
}
