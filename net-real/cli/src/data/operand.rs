//! Reads the keys, values and messages that the user passes to a command.

use std::io::Read;

use smalti::primitives::Bytes;

use super::failed;
use super::json::from_json;
use super::untyped::Untyped;
use crate::Failure;

/// The maximum size of an operand or a line on standard input, in bytes. It suffices for the JSON
/// of the largest command.
pub(super) const INPUT_LEN_MAX: usize = 64 << 20;

pub(super) const BYTE_ORDER_MARK: char = '\u{feff}';

/// The start and the end of each kind of text that often precedes JSON in a file.
const PREAMBLES: [(&str, &str); 3] = [("//", "\n"), ("/*", "*/"), ("```", "\n")];

/// A key, a value or a message.
#[derive(Debug)]
pub(super) struct Operand {
    text: String,
    /// The encoded value, if the text is JSON.
    json: Option<Bytes>,
}

impl Operand {
    /// Parses an argument, or standard input if the argument is `-`. Errors call it `role`.
    ///
    /// Reading blocks, so call this before the command joins the network.
    pub(super) fn read(role: &str, argument: &str) -> Result<Self, Failure> {
        let operand = match argument {
            "-" => read_text(std::io::stdin().lock()).and_then(|text| Self::parse(&text)),
            text => Self::parse(text),
        };
        operand.map_err(|reason| failed(format_args!("the {role} {reason}")))
    }

    /// Reads a key that the command line may omit.
    pub(super) fn read_key(argument: Option<&str>) -> Result<Option<Self>, Failure> {
        argument.map(|it| Self::read("key", it)).transpose()
    }

    fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim_start_matches(BYTE_ORDER_MARK);
        let json = match from_json(text) {
            Ok(json) => Some(json),
            Err(error) if is_json_lines(text) => {
                return Err(format!(
                    "{error}; `put` and `append` load JSON lines if they have only a name as their \
                     argument"
                ));
            }
            // Damaged JSON that is stored as a string would stop the consumers of a log.
            Err(error) if resembles_json(text) => {
                return Err(format!(
                    "{error}; to pass this text as a string, write it as a JSON string, and if the \
                     shell removes quotes, pass - and use standard input"
                ));
            }
            Err(_) => None,
        };
        let text = text.to_owned();
        Ok(Self { text, json })
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    /// Returns the one or two encodings that the text can stand for, most likely first. The types
    /// of the members decide whether `5` is a number or a string.
    pub(super) fn encodings(&self) -> Vec<Bytes> {
        let is_quoted = self.text.trim_start().starts_with('"');
        let string = (!is_quoted).then(|| Untyped::from(self.text()).encode());
        self.json.clone().into_iter().chain(string).collect()
    }
}

/// Returns whether `text` starts like JSON, or like an object or an array that follows a comment, a
/// Markdown fence, or a single quote that the shell has left.
fn resembles_json(text: &str) -> bool {
    let text = text.trim_start_matches(is_blank);
    let mut rest = text;
    while let Some((_, end)) = PREAMBLES.iter().find(|(start, _)| rest.starts_with(start))
        && let Some((_, after)) = rest.split_once(end)
    {
        rest = after.trim_start_matches(is_blank);
    }
    text.starts_with('"') || rest.trim_start_matches('\'').starts_with(['{', '['])
}

/// Returns whether `text`, which is not JSON, has a whole object as its first line.
fn is_json_lines(text: &str) -> bool {
    let first = text.split_once('\n').map(|(first, _)| first);
    first.is_some_and(|it| it.starts_with('{') && from_json(it).is_ok())
}

/// Returns whether a character is invisible, like those in text that is copied from a web page.
pub(super) fn is_blank(char: char) -> bool {
    char.is_whitespace() || matches!(char, '\u{200b}'..='\u{200f}' | '\u{2060}' | BYTE_ORDER_MARK)
}

/// Checks the size and the encoding of `bytes` from standard input.
pub(super) fn as_text(bytes: &[u8]) -> Result<&str, &'static str> {
    if bytes.len() > INPUT_LEN_MAX {
        return Err("the input exceeds the maximum of 64 MiB");
    }
    // UTF-16 without a byte order mark can be valid UTF-8, but it then has zero bytes.
    let text = str::from_utf8(bytes).ok().filter(|it| !it.contains('\0'));
    text.ok_or(
        "the input is not UTF-8 text; convert UTF-16 and other encodings, and write binary data \
         as {\"$bytes\":\"BASE64\"}",
    )
}

/// Returns all of `input` without its final line ending.
fn read_text(input: impl Read) -> Result<String, String> {
    let refused = |reason: &str| format!("cannot be read from standard input: {reason}");
    let mut bytes = Vec::new();
    let read = input.take(INPUT_LEN_MAX as u64 + 1).read_to_end(&mut bytes);
    read.map_err(|error| refused(&error.to_string()))?;
    let text = as_text(&bytes).map_err(refused)?;
    // An earlier command of the pipeline has probably failed.
    if text.chars().all(is_blank) {
        return Err(refused(
            "the input is empty, or another argument has read it; write the string - as '\"-\"'",
        ));
    }
    let line = text.strip_suffix("\r\n").or(text.strip_suffix('\n'));
    Ok(line.unwrap_or(text).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::json::to_json;

    /// Returns the JSON of each encoding that `input` can stand for.
    fn meanings(input: &[u8]) -> Result<Vec<String>, String> {
        let operand = Operand::parse(&read_text(input)?)?;
        Ok(operand.encodings().iter().map(|it| to_json(it)).collect())
    }

    #[test]
    fn json_has_the_same_value_however_it_is_saved() {
        for text in [
            "{\"id\":1}",
            "{\"id\":1}\n",
            "\u{feff}{\r\n\t\"id\" : 1\r\n}\r\n",
            "\n  {\r\"\\u0069d\": 1 }  \n\n",
        ] {
            assert_eq!(meanings(text.as_bytes()).unwrap()[0], r#"{"id":1}"#);
        }
    }

    #[test]
    fn other_text_is_a_string_without_its_final_line_ending() {
        for (text, expected) in [
            ("bread\n", &[r#""bread""#][..]),
            ("\u{feff}bread\r\n", &[r#""bread""#]),
            (" a\nb\n\n", &[r#"" a\nb\n""#]),
            ("YWJj", &[r#""YWJj""#]),
            ("//host/a\nb", &[r#""//host/a\nb""#]),
            ("'a'", &[r#""'a'""#]),
            ("007", &[r#""007""#]),
            ("18446744073709551616", &[r#""18446744073709551616""#]),
            ("5\n", &["5", r#""5""#]),
            ("[5]", &["[5]", r#""[5]""#]),
            (" \"5\"\n", &[r#""5""#]),
        ] {
            assert_eq!(meanings(text.as_bytes()).unwrap(), expected);
        }
    }

    #[test]
    fn damaged_json_is_refused_with_its_cause() {
        for (text, cause) in [
            (r#"{"id":1,}"#, "trailing comma at line 1 column 9"),
            (" {id:1}", "key must be a string"),
            ("{'id':1}", "single quote"),
            (
                "{\r\n\"é\": \u{201c}a\u{201d}}",
                "typographic quote (U+201C)",
            ),
            ("'{id:1}'", "single quote"),
            ("// a\r\n/* b */ {}", "no comments"),
            ("```json\n[]\n```", "Markdown"),
            ("\u{a0}{}", "U+00A0"),
            ("\u{200b}[]", "U+200B"),
            ("[1, // one\n2]", "no comments"),
            ("{}\n{}", "trailing characters at line 2"),
            ("\"bread", "EOF while parsing a string"),
            (r#""C:\data""#, "invalid escape"),
            ("[NaN]", "found `N`"),
            ("[1e999]", "out of range"),
            (r#"[{"id":1,"\u0069d":2}]"#, "the key 'id' twice"),
            (r#"["\\",18446744073709551616]"#, "exceeds 64 bits"),
            ("[-9223372036854775809]", "exceeds 64 bits"),
            (r#"{"$bytes":"YQ"}"#, "base64 with padding"),
            (r#"{"$float":"nan"}"#, "invalid `$float`"),
            (r#"{"$f32":1e39}"#, "range of an f32"),
            (r#"{"$map":[[1]]}"#, "pairs"),
            (r#"[{"$msgpack":"AQ=="}]"#, "the whole value"),
            (&"[".repeat(10_000), "recursion limit"),
            (
                &format!(r#"{{"{0}":1,"{0}":1}}"#, "k".repeat(10_000)),
                "twice",
            ),
        ] {
            let error = meanings(text.as_bytes()).unwrap_err();
            assert!(error.contains(cause) && error.len() < 400, "{error}");
        }
    }

    #[test]
    fn input_that_is_not_text_is_refused_with_its_cause() {
        for input in [&b"\xff\xfe5\0"[..], b"5\0", b"\0[\0]", b"caf\xe9"] {
            assert!(meanings(input).unwrap_err().contains("not UTF-8"));
        }
        for input in ["", "\n", "\u{feff} \r\n"] {
            assert!(meanings(input.as_bytes()).unwrap_err().contains("empty"));
        }
        let endless = read_text(std::io::repeat(b'y')).unwrap_err();
        assert!(endless.contains("maximum of 64 MiB"));
    }
}
