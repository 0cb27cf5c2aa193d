//! The rule for the text of a setting, which variables, options and configuration files share.
//!
//! An environment file, a manifest and a shell each treat quotes, spaces and references in their
//! own way. What one of them passes on by mistake would select another directory, network or key.
//! Such a value is rejected instead of repaired, because a node may already run with it.
//!
//! No error of this module contains the value, which may be a secret.

use std::ffi::OsStr;
use std::net::SocketAddr;

use crate::error::{Error, invalid_input};
use crate::text::is_unprintable;

/// Editors and web pages replace the first two with the typographic ones.
const QUOTES: [char; 8] = ['"', '\'', '`', '“', '”', '„', '‘', '’'];

/// Returns `value` if it is UTF-8.
pub fn utf8(value: &OsStr) -> Result<&str, Error> {
    let invalid = || invalid_input("the value is not valid UTF-8; save it in that encoding");
    value.to_str().ok_or_else(invalid)
}

/// Returns `text` if it follows the rule.
pub fn check(text: &str) -> Result<&str, Error> {
    // The closing quote may be missing, or be in a later item of a list.
    check_with_quotes(text, |text| text.starts_with(QUOTES))
}

/// Like [`check`], but accepts a leading quote that is not closed, as in a generated password.
pub fn check_secret(text: &str) -> Result<&str, Error> {
    check_with_quotes(text, |text| {
        text.starts_with(QUOTES) && text.ends_with(QUOTES)
    })
}

fn check_with_quotes(text: &str, is_quoted: fn(&str) -> bool) -> Result<&str, Error> {
    if text.trim().is_empty() {
        return Err(invalid_input(
            "the value is empty; set a value or remove the setting",
        ));
    }
    let flaw = if text.ends_with(['\r', '\n']) {
        "ends with a line ending; remove it, and save an environment file with LF instead of CRLF"
    } else if text.starts_with('\u{feff}') {
        "begins with a byte order mark; remove it"
    } else if text.trim() != text {
        "begins or ends with a space; remove it"
    } else if text.contains(is_unprintable) {
        "contains a control character or an invisible character; remove it"
    } else if is_quoted(text) {
        "begins with a quote, which would be a part of it; remove the quotes"
    } else if text.starts_with('~') {
        "begins with `~`, which is not expanded; write the full path"
    } else if has_reference(text) {
        "refers to a variable, which is not expanded; write the variable's value"
    } else if has_comment(text) {
        "contains a comment, which would be a part of it; move the comment to its own line"
    } else {
        return Ok(text);
    };
    // Safety: the remedy alone would give an existing node another directory, network or id.
    Err(invalid_input(format!(
        "the value {flaw} (if a node has run with this value, follow CHANGELOG.md instead)"
    )))
}

/// Returns whether `text` contains ` #`, other than in a number as in `rack #2`.
fn has_comment(text: &str) -> bool {
    let is_number = |rest: &str| rest.starts_with(|char: char| char.is_ascii_digit());
    !text.split(" #").skip(1).all(is_number)
}

/// Returns whether `text` contains `${..}` or `$(..)`, or has a path component `$NAME` or `%NAME%`.
/// Any other `$` or `%` may belong to a password.
fn has_reference(text: &str) -> bool {
    let has = |start, end| text.split_once(start).is_some_and(|it| it.1.contains(end));
    let is_reference = |part: &str| {
        let windows = || part.strip_prefix('%')?.strip_suffix('%');
        let name = part.strip_prefix('$').or_else(windows);
        name.is_some_and(|it| it.starts_with(char::is_uppercase) && it.chars().all(is_in_name))
    };
    has("${", '}') || has("$(", ')') || text.split(['/', '\\']).any(is_reference)
}

const fn is_in_name(char: char) -> bool {
    char.is_ascii_uppercase() || char.is_ascii_digit() || char == '_'
}

/// Removes the line ending of a secret that was read from a file.
#[must_use]
pub fn without_line_ending(secret: &str) -> &str {
    secret.trim_end_matches(['\r', '\n'])
}

/// Parses `IP:PORT`.
pub fn address(text: &str) -> Result<SocketAddr, Error> {
    check(text)?.parse().map_err(|_| {
        invalid_input(
            "invalid socket address; expected IP:PORT, such as 192.0.2.7:4433 or \
             [2001:db8::7]:4433, and not a host name",
        )
    })
}

/// Rejects a variable that is meant for Smalti, but that would be ignored because its name includes
/// a byte order mark or a space.
pub fn check_variable_name(name: &OsStr) -> Result<(), Error> {
    let name = name.to_string_lossy();
    let is_stray = |char: char| char.is_whitespace() || is_unprintable(char);
    let Some(start) = name.find("SMALTI_").filter(|_| name.contains(is_stray)) else {
        return Ok(());
    };
    // The rest may be the value, if the line lacks its `=`.
    let intended = name[start..].chars().take_while(|char| is_in_name(*char));
    let intended = String::from_iter(intended.take(64));
    let flaw = if name.starts_with('\u{feff}') {
        "begins with a byte order mark; save the environment file without it"
    } else {
        "contains a space or an invisible character; write the line as NAME=value"
    };
    Err(invalid_input(format!(
        "environment variable {intended}: the name {flaw}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_flaw_is_named_without_the_value() {
        for (cause, values) in [
            ("is empty", &["", " ", "\r\n"][..]),
            ("line ending", &["hunter\r", "hunter\n", "\"hunter\"\r\n"]),
            ("byte order mark", &["\u{feff}hunter"]),
            ("space", &[" hunter", "hunter\t", "hunter\u{a0}"]),
            ("control", &["hunter\n2", "h\0unter", "hunter\u{200b}"]),
            ("quote", &["\"hunter\"", "'hunter'", "“hunter”", "\"hunter"]),
            ("`~`", &["~", "~/hunter", "~hunter/data"]),
            ("variable", &["${hunter}", "/a/${B:-hunter}", "$(hunter)-0"]),
            ("variable", &["$HOME/hunter", "$KEY", r"%APPDATA%\hunter"]),
            ("comment", &["/hunter # the volume", "hunter #2 #old"]),
        ] {
            for value in values {
                let error = check(value).expect_err(value).to_string();
                assert!(error.contains(cause), "{value:?}: {error}");
                assert!(!error.contains("unter"), "{error}");
            }
        }
    }

    #[test]
    fn ordinary_values_are_unchanged() {
        let paths = [
            "/var/lib/my shop",
            r"C:\PROGRA~1\shop",
            r"\\host\C$\a",
            "./~",
            "/mnt/disk #2/shop",
        ];
        let others = [
            "größe", "Bob's", "$2b$12$x", "$ecret", "a#b%c${", "q8Z+/w==",
        ];
        for value in paths.into_iter().chain(others) {
            assert_eq!(check(value), Ok(value));
        }
    }

    #[test]
    fn a_secret_may_begin_with_a_quote_that_is_not_closed() {
        for secret in ["'tis the season", "\"x8'k", "we are #1"] {
            assert_eq!(check_secret(secret), Ok(secret));
        }
        for secret in ["'a'", "“a”", "\"a\" # old", "\"a\" ", "$(smalti secret)"] {
            let error = check_secret(secret).expect_err(secret).to_string();
            assert!(error.contains("follow CHANGELOG.md"), "{error}");
        }
    }

    #[test]
    fn an_address_is_not_a_host_name() {
        assert_eq!(address("[::1]:1").unwrap().port(), 1);
        let error = address("node-1.example:4433").unwrap_err().to_string();
        assert!(error.contains("expected IP:PORT"), "{error}");
    }

    #[test]
    fn a_damaged_variable_name_is_rejected() {
        let check = |name: &str| check_variable_name(name.as_ref());
        for name in ["\u{feff}X", "X ", " X", "export X", "X: hunter"] {
            let error = check(&name.replace('X', "SMALTI_TAG")).unwrap_err();
            assert!(
                error.to_string().contains("SMALTI_TAG: the name"),
                "{error}"
            );
            assert!(!error.to_string().contains("hunter"), "{error}");
        }
        for name in ["SMALTI_TAG", "MY_SMALTI_TAG", "Program Files"] {
            assert_eq!(check(name), Ok(()));
        }
    }
}
