//! Escapes and truncates untrusted text.
//!
//! A line break in a peer's text could forge a log line, and an escape sequence could control the
//! operator's terminal. Apply [`escape`] where such text enters the process, so that every later
//! use is safe. A field of a message uses `#[serde(deserialize_with = "text::deserialize")]`.

use serde::{Deserialize, Deserializer};

/// The maximum length of the result of [`escape`], in bytes.
pub const LEN_MAX: usize = 1_024;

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

/// Deserializes a string and [escapes](escape) it.
///
/// # Errors
/// Returns the deserializer's error if the input is not a string.
pub fn deserialize<'de, D: Deserializer<'de>, T: From<String>>(from: D) -> Result<T, D::Error> {
    Ok(escape(&String::deserialize(from)?).into())
}

/// Deserializes a list of strings and [escapes](escape) each string.
///
/// # Errors
/// Returns the deserializer's error if the input is not a list of strings.
pub fn deserialize_list<'de, D: Deserializer<'de>, T: FromIterator<String>>(
    from: D,
) -> Result<T, D::Error> {
    let list = Vec::<String>::deserialize(from)?;
    Ok(list.iter().map(|text| escape(text)).collect())
}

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
