//! Converts an encoded value to JSON, without knowing its type.

use std::fmt::{self, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use super::bounded;
use crate::text::is_unprintable;

/// Returns a value as one line of JSON without control characters. The bytes may be untrusted.
///
/// The format is that of `serde_json`, with these exceptions:
/// - Byte strings, and integers that require more than 64 bits, are base64 strings.
/// - A map whose keys are not strings or integers is an array of `[key, value]` pairs.
/// - Non-finite floats are the strings `"NaN"`, `"inf"` and `"-inf"`.
/// - A unit struct is an empty array.
///
/// If `bytes` are not a value, the result is that of [`opaque_json`].
#[must_use]
pub fn to_json(bytes: &[u8]) -> String {
    let mut json = String::new();
    match bounded::decode(Converter(&mut json), bytes) {
        Ok(()) => json,
        Err(_) => opaque_json(bytes),
    }
}

/// Returns `{"base64":"..."}`, which represents bytes of an unknown encoding.
#[must_use]
pub fn opaque_json(bytes: &[u8]) -> String {
    format!(r#"{{"base64":"{}"}}"#, STANDARD.encode(bytes))
}

struct Converter<'a>(&'a mut String);

impl Converter<'_> {
    fn write<E: Error>(&mut self, text: impl fmt::Display) -> Result<(), E> {
        write!(self.0, "{text}").map_err(E::custom)
    }

    fn float<E: Error>(mut self, value: impl fmt::Debug, is_finite: bool) -> Result<(), E> {
        let quote = if is_finite { "" } else { "\"" };
        self.write(format_args!("{quote}{value:?}{quote}"))
    }

    /// Ends an array or object in which each element is followed by a comma.
    fn close<E: Error>(mut self, bracket: char) -> Result<(), E> {
        if self.0.ends_with(',') {
            self.0.pop();
        }
        self.write(bracket)
    }
}

impl<'de> DeserializeSeed<'de> for Converter<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Converter<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E: Error>(mut self) -> Result<(), E> {
        self.write("null")
    }

    fn visit_bool<E: Error>(mut self, value: bool) -> Result<(), E> {
        self.write(value)
    }

    fn visit_i64<E: Error>(mut self, value: i64) -> Result<(), E> {
        self.write(value)
    }

    fn visit_u64<E: Error>(mut self, value: u64) -> Result<(), E> {
        self.write(value)
    }

    fn visit_f32<E: Error>(self, value: f32) -> Result<(), E> {
        self.float(value, value.is_finite())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        self.float(value, value.is_finite())
    }

    fn visit_bytes<E: Error>(mut self, value: &[u8]) -> Result<(), E> {
        self.write(format_args!("\"{}\"", STANDARD.encode(value)))
    }

    fn visit_str<E: Error>(mut self, text: &str) -> Result<(), E> {
        self.0.push('"');
        for char in text.chars() {
            match char {
                '"' | '\\' => self.0.extend(['\\', char]),
                '\n' => self.0.push_str("\\n"),
                char if is_unprintable(char) => {
                    for unit in char.encode_utf16(&mut [0; 2]) {
                        self.write(format_args!("\\u{unit:04x}"))?;
                    }
                }
                char => self.0.push(char),
            }
        }
        self.write('"')
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        self.0.push('[');
        while elements.next_element_seed(Converter(self.0))?.is_some() {
            self.0.push(',');
        }
        self.close(']')
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<(), A::Error> {
        // The syntax depends on all keys, so convert the entries first.
        let mut text = String::new();
        let mut ranges = Vec::new();
        let mut start = 0;
        while entries.next_key_seed(Converter(&mut text))?.is_some() {
            let middle = text.len();
            entries.next_value_seed(Converter(&mut text))?;
            ranges.push((start..middle, middle..text.len()));
            start = text.len();
        }
        let is_name = |key: &str| key.starts_with('"') || key.parse::<i128>().is_ok();
        let is_object = ranges.iter().all(|(key, _)| is_name(&text[key.clone()]));
        self.0.push(if is_object { '{' } else { '[' });
        for (key, value) in ranges {
            let key = &text[key];
            let value = &text[value];
            match is_object {
                true if key.starts_with('"') => self.write(format_args!("{key}:{value},"))?,
                true => self.write(format_args!("\"{key}\":{value},"))?,
                false => self.write(format_args!("[{key},{value}],"))?,
            }
        }
        self.close(if is_object { '}' } else { ']' })
    }
}
