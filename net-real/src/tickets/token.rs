//! Parses a JSON Web Token, which has three base64url parts, the first two of which are JSON (RFC
//! 7515 and RFC 7519).
//!
//! Parsing is strict, because otherwise the issuer and the validator could interpret a token
//! differently. A duplicate key at any depth is an error. A claim of the wrong type is also an
//! error, and is never treated as absent.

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

/// The maximum size of a token, in bytes.
pub(super) const TOKEN_LEN_MAX: usize = 8 << 10;

/// The header of a token.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) alg: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) typ: Option<String>,
    /// The id of the signing key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) kid: Option<String>,
    /// The extensions that a validator must understand. None are supported.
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
    /// The issuer.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    pub iss: Option<String>,
    /// The subject.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    pub sub: Option<String>,
    /// The audiences.
    #[serde(
        default,
        deserialize_with = "audience",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub aud: Vec<String>,
    /// The expiration time, in seconds since the Unix epoch.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    pub exp: Option<f64>,
    /// The time before which the token is invalid, in seconds since the Unix epoch.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    pub nbf: Option<f64>,
    /// The issue time, in seconds since the Unix epoch.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    pub iat: Option<f64>,
    /// The confirmation claim, which identifies the key that the holder must possess.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    pub cnf: Option<Confirmation>,
    /// All other claims, by name.
    #[serde(flatten)]
    pub other: BTreeMap<String, Value>,
}

/// The confirmation claim (`cnf`), which identifies the key of a token's holder.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Confirmation {
    /// The holder's peer id.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    pub kid: Option<String>,
    /// All other members by name, such as `jkt`. They bind the token to keys that Smalti cannot
    /// check.
    #[serde(flatten)]
    pub other: BTreeMap<String, Value>,
}

/// Deserializes a claim that is present, rejecting `null`.
fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    claim: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(claim).map(Some)
}

/// Deserializes either one audience or a list of audiences.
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

/// Converts a claim's seconds since the Unix epoch to a `WallTime`.
pub(super) fn time(seconds: f64) -> WallTime {
    // The cast saturates, and converts NaN to the epoch.
    WallTime::from_micros((seconds * 1e6) as u64)
}

/// A parsed JSON Web Token whose signature has not been verified.
///
/// Use [`Jwt`] to validate tokens.
///
/// # Examples
/// ```
/// use smalti::tickets::{Algorithm, JwtTicketBuilder, SigningKey, Token};
///
/// # let peer = smalti::SecretKey::from("node").peer_id();
/// let key = SigningKey::generate(Algorithm::EdDsa);
/// let ticket = JwtTicketBuilder::new(key.clone()).issuer("ops").build(&peer);
///
/// let token = Token::parse(&ticket.data)?;
/// assert_eq!(token.claims().iss.as_deref(), Some("ops"));
/// assert!(token.is_signed_by(&key.verifying_key()));
/// # Ok::<(), smalti::tickets::InvalidTicket>(())
/// ```
#[derive(Clone, PartialEq)]
pub struct Token {
    pub(super) header: Header,
    pub(super) claims: Claims,
    /// The encoded header and claims, which the signature covers.
    pub(super) signed: String,
    pub(super) signature: Vec<u8>,
}

impl Token {
    /// Parses a token, ignoring surrounding whitespace. The signature is not verified.
    ///
    /// # Errors
    /// Fails if the token exceeds 8 KiB, does not consist of three base64url parts, or has invalid
    /// JSON, a duplicate key or a claim of the wrong type.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::Token;
    ///
    /// let token = Token::parse(&std::fs::read("node.jwt")?)?;
    /// println!("unverified issuer: {:?}", token.claims().iss);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn parse(text: &[u8]) -> Result<Self, InvalidTicket> {
        if text.len() > TOKEN_LEN_MAX {
            let reason = format!(
                "the token has {} bytes, which exceeds the maximum of {TOKEN_LEN_MAX}",
                text.len()
            );
            return Err(InvalidTicket::new(reason));
        }
        let text = std::str::from_utf8(text).ok().map(str::trim_ascii);
        let text = text.ok_or(InvalidTicket::new("the token is not valid UTF-8"))?;
        let parts: Vec<&str> = text.split('.').collect();
        let [header, claims, signature] = parts[..] else {
            let reason = format!(
                "a token must have three parts separated by dots, but this has {}",
                parts.len()
            );
            return Err(InvalidTicket::new(reason));
        };
        Ok(Self {
            header: part("header", header)?,
            claims: part("claims", claims)?,
            signed: text[..header.len() + 1 + claims.len()].to_owned(),
            signature: decode("signature", signature)?,
        })
    }

    /// Returns the unverified claims.
    #[must_use]
    pub const fn claims(&self) -> &Claims {
        &self.claims
    }

    /// Returns the algorithm specified in the header (`alg`).
    #[must_use]
    pub fn algorithm(&self) -> &str {
        &self.header.alg
    }

    /// Returns the key id specified in the header (`kid`).
    #[must_use]
    pub fn key_id(&self) -> Option<&str> {
        self.header.kid.as_deref()
    }

    /// Returns whether the token has a valid signature from `key`.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{JwtTicketBuilder, Token};
    ///
    /// # let peer = smalti::SecretKey::from("node").peer_id();
    /// # let key = smalti::tickets::SigningKey::generate(smalti::tickets::Algorithm::EdDsa);
    /// let ticket = JwtTicketBuilder::new(key.clone()).build(&peer);
    /// let token = Token::parse(&ticket.data)?;
    /// assert!(token.is_signed_by(&key.verifying_key()));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn is_signed_by(&self, key: &VerifyingKey) -> bool {
        key.has_signed(self.algorithm(), self.signed.as_bytes(), &self.signature)
    }

    /// Returns whether the token has expired according to the system clock.
    #[must_use]
    pub fn has_expired(&self) -> bool {
        self.claims
            .exp
            .is_some_and(|exp| time(exp) <= system_time())
    }

    /// Returns whether the header lists critical extensions, none of which are supported.
    pub(super) const fn is_critical(&self) -> bool {
        self.header.crit.is_some()
    }

    /// Creates a ticket from an encoded token that was issued elsewhere. The signature is not
    /// verified. A byte order mark and surrounding whitespace are removed.
    ///
    /// # Errors
    /// Fails if the token exceeds 8 KiB, does not consist of three base64url parts, or has invalid
    /// JSON, a duplicate key or a claim of the wrong type.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::Token;
    ///
    /// # fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// let text = std::fs::read_to_string("node.jwt")?;
    /// network.discovery().add_ticket(Token::ticket(&text)?)?;
    /// # Ok(()) }
    /// ```
    pub fn ticket(text: &str) -> Result<Ticket, InvalidTicket> {
        let text = text.trim_start_matches('\u{feff}').trim_ascii();
        let token = Self::parse(text.as_bytes())?;
        let ticket = Ticket::new(Jwt::CLASS, text.to_owned());
        Ok(match token.claims.exp {
            Some(exp) => ticket.expiring_at(time(exp)),
            None => ticket,
        })
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The signature is omitted, because any reader of the log could otherwise use the token.
        f.debug_struct("Token")
            .field("header", &self.header)
            .field("claims", &self.claims)
            .finish_non_exhaustive()
    }
}

fn decode(part_name: &str, text: &str) -> Result<Vec<u8>, InvalidTicket> {
    let decoded = URL_SAFE_NO_PAD.decode(text);
    decoded.map_err(|error| {
        InvalidTicket::new(format!("the token's {part_name} is not base64url: {error}"))
    })
}

/// Decodes the header or the claims.
fn part<T: for<'de> Deserialize<'de>>(part_name: &str, text: &str) -> Result<T, InvalidTicket> {
    let json = decode(part_name, text)?;
    let read = serde_json::from_slice::<UniqueKeys>(&json)
        .and_then(|UniqueKeys| serde_json::from_slice(&json));
    read.map_err(|error| {
        InvalidTicket::new(format!("failed to parse the token's {part_name}: {error}"))
    })
}

/// Encodes the header or the claims as JSON in base64url.
pub(super) fn encode(part: &impl Serialize) -> String {
    let json = serde_json::to_vec(part)
        .expect("claims have string keys and finite numbers, so they serialize as JSON");
    URL_SAFE_NO_PAD.encode(json)
}

/// A visitor that accepts any JSON in which no object has duplicate keys.
struct UniqueKeys;

impl<'de> Deserialize<'de> for UniqueKeys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

impl<'de> Visitor<'de> for UniqueKeys {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self, A::Error> {
        let mut names = std::collections::BTreeSet::new();
        while let Some((name, Self)) = map.next_entry::<String, Self>()? {
            if let Some(name) = names.replace(name) {
                return Err(A::Error::custom(format!("duplicate key `{name}`")));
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
    fn ambiguous_or_malformed_tokens_are_rejected() {
        let good = r#"{"alg":"HS256"}"#;
        let parse_token = |text: &str| Token::parse(text.as_bytes());
        assert!(parse_token(&token(good, r#"{"sub":"a","more":[{"x":1}]}"#)).is_ok());
        let cases = [
            (
                token(good, r#"{"sub":"a","sub":"b"}"#),
                "duplicate key `sub`",
            ),
            (token(good, r#"{"x":[{"y":1,"y":2}]}"#), "duplicate key `y`"),
            (
                token(r#"{"alg":"none","alg":"HS256"}"#, "{}"),
                "duplicate key `alg`",
            ),
            (token(good, r#"{"exp":"tomorrow"}"#), "invalid type: string"),
            (token(good, r#"{"exp":null}"#), "invalid type: null"),
            (
                token(good, r#"{"aud":7}"#),
                "failed to parse the token's claims",
            ),
            (token(good, r#"{"sub":["a"]}"#), "invalid type: sequence"),
            (token(good, r#"{"cnf":{"kid":7}}"#), "invalid type: integer"),
            (token(good, "{} x"), "trailing"),
            (token("{}", "{}"), "missing field `alg`"),
            (format!("{}=", token(good, "{}")), "not base64url"),
            (format!("{}.AAAA", token(good, "{}")), "this has 4"),
            ("AAAA".to_owned(), "this has 1"),
            ("a".repeat(1 << 20), "exceeds the maximum of 8192"),
            (token(good, &"[".repeat(5_000)), "recursion limit"),
        ];
        for (text, expected) in cases {
            let error = parse_token(&text).unwrap_err().to_string();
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
