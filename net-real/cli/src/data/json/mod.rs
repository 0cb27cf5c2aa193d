//! Converts encoded values to JSON and back, without changing them.
//!
//! A value that JSON lacks is an object whose only key is a tag, such as `{"$bytes":"YWJj"}`. A map
//! that looks like such an object is tagged as a map, so each text has one meaning.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use smalti::primitives::Bytes;
use smalti_base::text::{escape_json, escape_within};
use smalti_base::value::decode;

use super::untyped::Untyped;

/// A byte string in base64. Integers beyond 64 bits are encoded as byte strings too.
const BYTES: &str = "$bytes";

/// A float that is not finite.
const FLOAT: &str = "$float";

/// The `f32` that is nearest to a number. It is never printed, because scripts expect numbers.
const F32: &str = "$f32";

/// A map as an array of pairs.
const MAP: &str = "$map";

/// The encoding of a whole value that has no other form, in base64.
const MSGPACK: &str = "$msgpack";

const TAGS: [&str; 5] = [BYTES, FLOAT, F32, MAP, MSGPACK];

/// The number of nested arrays and objects that `serde_json` can parse.
const DEPTH_MAX: usize = 127;

/// The maximum length of a key in an error, in bytes.
const SHOWN_LEN_MAX: usize = 40;

/// The reason why a text is not a value. A value can be confidential, so the message repeats at
/// most one character or one key.
#[derive(Debug, thiserror::Error)]
pub(super) enum JsonError {
    #[error("is not valid JSON: {error}{}", found.map(describe).unwrap_or_default())]
    Syntax {
        error: serde_json::Error,
        found: Option<char>,
    },
    #[error("has the key '{0}' twice in one object")]
    DuplicateKey(String),
    #[error(
        "has an integer that exceeds 64 bits; write a float with `.0`, and a 128-bit integer as \
         `{BYTES}` with 16 big-endian bytes"
    )]
    WideInteger,
    #[error("has an invalid `{tag}`, which requires {expected}")]
    InvalidTag {
        tag: &'static str,
        expected: &'static str,
    },
}

impl JsonError {
    /// Returns the error for `text`, which the parser has rejected.
    pub(super) fn syntax(text: &str, error: serde_json::Error) -> Self {
        let found = offending_char(text, &error);
        Self::Syntax { error, found }
    }
}

/// Returns an encoded value as one line of printable JSON. The bytes may be untrusted.
pub(crate) fn to_json(encoded: &[u8]) -> String {
    let json = match decode(encoded).map(tag) {
        // An argument such as `-1e-7` or `-1e+20` would be read as an option.
        Ok(Untyped::Float(value)) if -1.0 < value && value < 0.0 => return value.to_string(),
        Ok(Untyped::Float(value)) => return format!("{value:?}"),
        Ok(json) if json.depth() <= DEPTH_MAX => json,
        _ => tagged(MSGPACK, Untyped::String(STANDARD.encode(encoded))),
    };
    escape_json(&serde_json::to_string(&json).expect("all keys are strings"))
}

/// Returns the encoding of the value that `text` stands for.
pub(super) fn from_json(text: &str) -> Result<Bytes, JsonError> {
    let json = serde_json::from_str(text).map_err(|error| JsonError::syntax(text, error))?;
    if has_wide_integer(text) {
        return Err(JsonError::WideInteger);
    }
    match &json {
        Untyped::Map(entries) if tag_of(entries) == Some(MSGPACK) => {
            base64_bytes(MSGPACK, &entries[0].1)
        }
        _ => Ok(untag(json)?.encode()),
    }
}

fn tagged(tag: &str, content: Untyped) -> Untyped {
    Untyped::Map(vec![(tag.into(), content)])
}

fn tag_of(entries: &[(Untyped, Untyped)]) -> Option<&'static str> {
    let [(key, _)] = entries else { return None };
    TAGS.into_iter().find(|tag| key.as_str() == Some(tag))
}

/// Returns the first key that an object cannot have, because it is repeated or is not a string.
fn unfit_key(entries: &[(Untyped, Untyped)]) -> Option<&Untyped> {
    let mut names = BTreeSet::new();
    let mut keys = entries.iter().map(|(key, _)| key);
    keys.find(|&key| key.as_str().is_none_or(|name| !names.insert(name)))
}

/// Replaces the parts of `value` that JSON lacks with tagged objects.
fn tag(value: Untyped) -> Untyped {
    match value {
        Untyped::Float(float) if !float.is_finite() => {
            tagged(FLOAT, Untyped::String(float.to_string()))
        }
        Untyped::Bytes(bytes) => tagged(BYTES, Untyped::String(STANDARD.encode(bytes))),
        Untyped::Array(elements) => Untyped::Array(elements.into_iter().map(tag).collect()),
        Untyped::Map(entries) if tag_of(&entries).is_some() || unfit_key(&entries).is_some() => {
            let pair = |(key, value)| Untyped::Array(vec![tag(key), tag(value)]);
            tagged(MAP, Untyped::Array(entries.into_iter().map(pair).collect()))
        }
        Untyped::Map(entries) => {
            let entries = entries.into_iter().map(|(key, value)| (key, tag(value)));
            Untyped::Map(entries.collect())
        }
        scalar => scalar,
    }
}

/// Replaces the tagged objects in `json` with their values.
fn untag(json: Untyped) -> Result<Untyped, JsonError> {
    match json {
        Untyped::Array(elements) => {
            let elements = elements.into_iter().map(untag);
            elements.collect::<Result<_, _>>().map(Untyped::Array)
        }
        Untyped::Map(mut entries) => {
            if let Some(tag) = tag_of(&entries) {
                return tagged_value(tag, entries.remove(0).1);
            }
            if let Some(key) = unfit_key(&entries).and_then(Untyped::as_str) {
                return Err(JsonError::DuplicateKey(escape_within(key, SHOWN_LEN_MAX)));
            }
            let entry = |(key, value)| untag(value).map(|value| (key, value));
            let entries = entries.into_iter().map(entry);
            entries.collect::<Result<_, _>>().map(Untyped::Map)
        }
        scalar => Ok(scalar),
    }
}

fn tagged_value(tag: &'static str, content: Untyped) -> Result<Untyped, JsonError> {
    let invalid = |expected| JsonError::InvalidTag { tag, expected };
    match tag {
        BYTES => base64_bytes(tag, &content).map(Untyped::Bytes),
        FLOAT => match content.as_str() {
            Some("NaN") => Ok(Untyped::Float(f64::NAN)),
            Some("inf") => Ok(Untyped::Float(f64::INFINITY)),
            Some("-inf") => Ok(Untyped::Float(f64::NEG_INFINITY)),
            _ => Err(invalid(r#""NaN", "inf" or "-inf""#)),
        },
        F32 => {
            let nearest = match content {
                Untyped::Unsigned(value) => Some(value as f32),
                Untyped::Signed(value) => Some(value as f32),
                Untyped::Float(value) => Some(value as f32).filter(|it| it.is_finite()),
                _ => None,
            };
            let nearest = nearest.ok_or(invalid("a number in the range of an f32"))?;
            Ok(Untyped::Float(nearest.into()))
        }
        MAP => {
            let no_pairs = || invalid("an array of [key, value] pairs");
            let Untyped::Array(pairs) = content else {
                return Err(no_pairs());
            };
            let entries = pairs.into_iter().map(|pair| {
                let Untyped::Array(pair) = pair else {
                    return Err(no_pairs());
                };
                let [key, value] = <[Untyped; 2]>::try_from(pair).map_err(|_| no_pairs())?;
                Ok((untag(key)?, untag(value)?))
            });
            entries.collect::<Result<_, _>>().map(Untyped::Map)
        }
        _ => Err(invalid("that it is the whole value")),
    }
}

fn base64_bytes(tag: &'static str, content: &Untyped) -> Result<Bytes, JsonError> {
    let bytes = content.as_str().and_then(|it| STANDARD.decode(it).ok());
    let expected = "a string in standard base64 with padding";
    let bytes = bytes.ok_or(JsonError::InvalidTag { tag, expected })?;
    Ok(bytes.into())
}

/// Returns whether valid JSON has an integer that `serde_json` rounds to a float.
fn has_wide_integer(json: &str) -> bool {
    let mut is_in_string = false;
    let mut is_escaped = false;
    let mut words = json.split(|char: char| {
        is_in_string ^= char == '"' && !is_escaped;
        is_escaped = char == '\\' && !is_escaped;
        is_in_string || !matches!(char, '0'..='9' | '-' | '+' | '.' | 'e' | 'E')
    });
    words.any(|word| {
        !word.is_empty()
            && !word.contains(['.', 'e', 'E'])
            && word.parse::<u64>().is_err()
            && word.parse::<i64>().is_err()
    })
}

/// Returns the character at which the parser has stopped.
fn offending_char(text: &str, error: &serde_json::Error) -> Option<char> {
    let line = text.split('\n').nth(error.line().checked_sub(1)?)?;
    // The column counts bytes.
    let rest = line.get(error.column().checked_sub(1)?..)?;
    rest.chars().next().filter(|_| !error.is_eof())
}

/// Names a character, which may be invisible or resemble another one, and its likely cause.
fn describe(found: char) -> String {
    let code = u32::from(found);
    match found {
        '\'' => ", found a single quote instead of a double quote".to_owned(),
        '\u{2018}'..='\u{201f}' => {
            format!(", found a typographic quote (U+{code:04X}) instead of a straight one")
        }
        '/' | '#' => format!(", found `{found}` (JSON has no comments)"),
        '`' => ", found a backtick (remove the Markdown fence)".to_owned(),
        '!'..='~' => format!(", found `{found}`"),
        _ => format!(", found U+{code:04X}"),
    }
}
