//! Strings that are safe to print.
//!
//! A line break in a peer's text could forge a log line, and an escape sequence could control the
//! operator's terminal. A string in a message, an inspection or a status therefore has one of two
//! types:
//!
//! - [`DisplayText`] is only displayed, like an error message. It is escaped when it is created or
//!   decoded.
//! - [`Name`] identifies something. It stays exact, and is escaped when it is formatted.

use std::fmt::{self, Write as _};
use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The maximum length of the result of [`escape`], in bytes.
pub const LEN_MAX: usize = 1_024;

/// The maximum length of the input that [`quote`] repeats, in bytes.
const QUOTE_LEN_MAX: usize = 128;

/// The length of the shortest word that [`redact`] hides. In base64, that is 120 bits.
const RANDOM_LEN_MIN: usize = 20;

/// The suffix of a truncated string.
const ELLIPSIS: &str = "...";

/// Returns `text` as one printable line of at most [`LEN_MAX`] bytes.
///
/// Control characters, line separators, bidirectional controls and invisible characters are
/// replaced with Rust escapes. Backslashes are not escaped, so that escaping the result again does
/// not change it.
///
/// # Examples
/// ```
/// assert_eq!(smalti_base::text::escape("a\n\u{1b}[2J"), r"a\n\u{1b}[2J");
/// ```
#[must_use]
pub fn escape(text: &str) -> String {
    escape_within(text, LEN_MAX)
}

/// Escapes `text` like [`escape`], but truncates the result to `len_max` bytes, which must be at
/// least 3.
#[must_use]
pub fn escape_within(text: &str, len_max: usize) -> String {
    let mut escaped = String::new();
    // The length of the longest prefix that leaves room for the ellipsis.
    let mut prefix_len = 0;
    for char in text.chars() {
        if is_unprintable(char) {
            escaped.extend(char.escape_default());
        } else {
            escaped.push(char);
        }
        if escaped.len() > len_max {
            escaped.truncate(prefix_len);
            escaped.push_str(ELLIPSIS);
            break;
        }
        if escaped.len() + ELLIPSIS.len() <= len_max {
            prefix_len = escaped.len();
        }
    }
    escaped
}

/// Returns an input in single quotes, for the error that rejects it.
///
/// The input is [escaped](escape) and truncated to 128 bytes. If a part of it looks like a
/// generated key, only its length is returned, because the other parts may be fragments of that
/// key. Never pass the value of a secret setting, because a passphrase cannot be recognized.
#[must_use]
pub fn quote(input: &str) -> String {
    if has_random_word(input) {
        return format!("'{}'", placeholder(input));
    }
    format!("'{}'", escape_within(input, QUOTE_LEN_MAX))
}

/// Removes what looks like a generated key from a message of another library. The text between the
/// surrounding spaces is replaced with its length.
#[must_use]
pub fn redact(message: &str) -> String {
    let parts = message.split(' ').map(|part| {
        if has_random_word(part) {
            placeholder(part)
        } else {
            part.to_owned()
        }
    });
    Vec::from_iter(parts).join(" ")
}

fn placeholder(hidden: &str) -> String {
    format!("<{} characters>", hidden.chars().count())
}

/// Returns whether a word of `text` looks like random bytes in base64 or hexadecimal.
fn has_random_word(text: &str) -> bool {
    let is_base64 = |char: char| char.is_ascii_alphanumeric() || "+/-_".contains(char);
    text.split(|char| !is_base64(char)).any(looks_random)
}

/// Paths and host names use the punctuation of base64 too, but rarely mix all kinds of characters.
fn looks_random(word: &str) -> bool {
    let has = |kind: fn(&u8) -> bool| word.as_bytes().iter().any(kind);
    let is_mixed =
        has(u8::is_ascii_uppercase) && has(u8::is_ascii_lowercase) && has(u8::is_ascii_digit);
    let mut runs = word.split(|char: char| !is_mixed && !char.is_ascii_alphanumeric());
    runs.any(|run| run.len() >= RANDOM_LEN_MIN)
}

pub(crate) fn is_unprintable(char: char) -> bool {
    char.is_control()
        || matches!(
            char,
            '\u{61c}'
                | '\u{200b}'..='\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{feff}'
                | '\u{e0000}'..='\u{e007f}'
        )
}

/// Replaces the unprintable characters in the strings of `json` with JSON escapes, which does not
/// change their values. JSON encoders escape only the characters below U+0020.
#[must_use]
pub fn escape_json(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for char in json.chars() {
        // Valid JSON has line breaks only between its tokens.
        if char != '\n' && is_unprintable(char) {
            for unit in char.encode_utf16(&mut [0; 2]) {
                write!(escaped, "\\u{unit:04x}").expect("writing to a String cannot fail");
            }
        } else {
            escaped.push(char);
        }
    }
    escaped
}

/// One printable line for people to read, such as an error message from another node.
///
/// Control characters, line separators, bidirectional controls and invisible characters are
/// replaced with Rust escapes when the text is created or decoded. The result is truncated to 1,024
/// bytes. The type dereferences to `str`.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_base::text as primitives; }
/// let text = smalti::primitives::DisplayText::from("failed\nagain");
/// assert_eq!(text, r"failed\nagain");
/// ```
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(from = "UnescapedText")]
pub struct DisplayText(Box<str>);

/// The encoded form of a [`DisplayText`], whose sender may not have escaped it.
#[derive(Deserialize)]
#[serde(rename = "DisplayText")]
struct UnescapedText(String);

impl From<UnescapedText> for DisplayText {
    fn from(text: UnescapedText) -> Self {
        text.0.into()
    }
}

impl From<&str> for DisplayText {
    fn from(text: &str) -> Self {
        Self(escape(text).into())
    }
}

impl From<String> for DisplayText {
    fn from(text: String) -> Self {
        text.as_str().into()
    }
}

impl fmt::Display for DisplayText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self)
    }
}

/// The exact name of a group, a stream, a function, a tag or a consumer group.
///
/// A name can contain any character, and another node may have chosen it. `Display` therefore
/// escapes and truncates it like a [`DisplayText`], and so does `to_string`. Comparisons,
/// serialization and the `str` to which the type dereferences use the exact name.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_base::text as primitives; }
/// let name = smalti::primitives::Name::from("new\norders");
/// assert_eq!(&*name, "new\norders");
/// assert_eq!(format!("group {name}"), r"group new\norders");
/// ```
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Name(Arc<str>);

impl From<&str> for Name {
    fn from(name: &str) -> Self {
        Self(name.into())
    }
}

impl From<String> for Name {
    fn from(name: String) -> Self {
        Self(name.into())
    }
}

impl From<Name> for Arc<str> {
    fn from(name: Name) -> Self {
        name.0
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&escape(self))
    }
}

/// Lets a wrapper of a string be read and compared like that string.
macro_rules! impl_string_traits {
    ($($type:ty),*) => {$(
        impl Deref for $type {
            type Target = str;

            fn deref(&self) -> &str {
                &self.0
            }
        }

        impl PartialEq<str> for $type {
            fn eq(&self, other: &str) -> bool {
                **self == *other
            }
        }

        impl PartialEq<&str> for $type {
            fn eq(&self, other: &&str) -> bool {
                **self == **other
            }
        }

        impl fmt::Debug for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&**self, f)
            }
        }
    )*};
}

impl_string_traits!(DisplayText, Name);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unprintable_characters_are_escaped() {
        let printable = r#"Größe: 'नमस्ते' "C:\dir" 🙂"#;
        assert_eq!(escape(printable), printable);
        assert_eq!(
            escape("\r\n\t\0\u{1b}\u{7f}\u{9b}\u{2028}\u{202e}\u{2066}"),
            r"\r\n\t\u{0}\u{1b}\u{7f}\u{9b}\u{2028}\u{202e}\u{2066}"
        );
    }

    #[test]
    fn decoded_text_is_escaped_and_a_decoded_name_is_escaped_only_for_display() {
        let sent = postcard::to_stdvec("a\n\u{1b}").unwrap();
        let text: DisplayText = postcard::from_bytes(&sent).unwrap();
        assert_eq!(text, r"a\n\u{1b}");
        let name: Name = postcard::from_bytes(&sent).unwrap();
        assert_eq!(name, "a\n\u{1b}");
        assert_eq!(name.to_string(), *text);
        assert_eq!(postcard::to_stdvec(&name).unwrap(), sent);

        let long = postcard::to_stdvec(&"a".repeat(2 * LEN_MAX)).unwrap();
        let text: DisplayText = postcard::from_bytes(&long).unwrap();
        assert_eq!(text.len(), LEN_MAX);
    }

    #[test]
    fn a_quoted_input_is_short_and_has_no_random_word() {
        for ordinary in [
            "",
            "größe",
            "/var/lib/shop-2/keys/issuer.pem",
            "a.example.com:1",
        ] {
            assert_eq!(quote(ordinary), format!("'{ordinary}'"));
        }
        let hex = format!("{}@seed\n", "5d".repeat(32));
        assert_eq!(quote(&hex), "'<70 characters>'");
        let damaged = "unknown q8Zr+1xT/mB4-kLw_e0Vd7ü9aK here";
        assert_eq!(quote(damaged), "'<39 characters>'");
        assert_eq!(redact(damaged), "unknown <26 characters> here");
        assert_eq!(quote(&"a ".repeat(1_000)).len(), QUOTE_LEN_MAX + 2);
    }

    #[test]
    fn json_retains_its_layout() {
        assert_eq!(
            escape_json("[\n  \"ü\\n\u{9b}\u{e0001}\"\n]"),
            "[\n  \"ü\\n\\u009b\\udb40\\udc01\"\n]"
        );
    }

    #[test]
    fn truncation_splits_neither_a_character_nor_an_escape_and_is_idempotent() {
        for (text, expected) in [
            ("12345678", "12345678"),
            ("123456789", "12345..."),
            ("üüüüü", "üü..."),
            ("123\u{1b}", "123..."),
        ] {
            assert_eq!(escape_within(text, 8), expected);
            assert_eq!(escape_within(expected, 8), expected);
        }
        assert!(escape(&"\u{1b}".repeat(LEN_MAX)).len() <= LEN_MAX);
    }
}
