//! The names of files, which mean the same on every platform and in the simulator.

use std::io;

/// The maximum length of a name in bytes, which all common file systems support.
const LEN_MAX: usize = 255;

/// Returns `name` if an application may use it.
///
/// Safety: a separator or `..` would reach the files of Smalti. The other rules exclude names that
/// some file systems reject, or treat as another name.
pub(super) fn validate(name: &str) -> io::Result<&str> {
    let is_portable = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-');
    let rule = if name.is_empty() {
        "a name must not be empty"
    } else if name.contains(['/', '\\']) {
        "a name must not be a path, because there are no subdirectories"
    } else if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        "a name must be in lower case, because some file systems ignore case"
    } else if !name.bytes().all(is_portable) {
        "a name may contain only a-z, 0-9, '.', '_' and '-'"
    } else if name.len() > LEN_MAX {
        "the name exceeds the maximum of 255 bytes"
    } else if name.ends_with('.') {
        "a name must not end with a dot"
    } else if is_device(name) {
        "Windows reserves the name for a device"
    } else {
        return Ok(name);
    };
    Err(io::Error::new(io::ErrorKind::InvalidFilename, rule))
}

/// Returns whether Windows opens a device for `name`, which it does regardless of the extension.
fn is_device(name: &str) -> bool {
    let stem = name.split('.').next().unwrap_or_default();
    matches!(
        stem.as_bytes(),
        b"con"
            | b"prn"
            | b"aux"
            | b"nul"
            | [b'c', b'o', b'm', b'0'..=b'9']
            | [b'l', b'p', b't', b'0'..=b'9']
    )
}

/// Returns the name of a temporary file, which is not a valid name for an application.
pub(super) fn temporary(number: u64) -> String {
    format!("~{number}")
}

/// Returns whether `name` is that of a [temporary] file.
pub(super) fn is_temporary(name: &str) -> bool {
    let number = name.strip_prefix('~');
    number.is_some_and(|number| number.parse::<u64>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn portable_names_are_accepted() {
        let longest = "a".repeat(LEN_MAX);
        let names = "a .hidden a..b app-1.2_x.tar.gz lock wal-1 console com10 a.nul";
        for name in names.split(' ').chain([&*longest]) {
            assert_eq!(validate(name).unwrap(), name);
        }
    }

    #[test]
    fn other_names_are_rejected_with_their_rule() {
        for (name, rule) in [
            ("", "empty"),
            (".", "dot"),
            ("..", "dot"),
            ("a.", "dot"),
            ("../identity-1", "path"),
            ("/etc/hosts", "path"),
            ("a/", "path"),
            (r"..\lock", "path"),
            (r"C:\data", "path"),
            ("README", "lower case"),
            ("c:a", "only"),
            ("a\0", "only"),
            ("a b", "only"),
            ("caf\u{e9}", "only"),
            (&temporary(0), "only"),
            (&"a".repeat(LEN_MAX + 1), "255"),
            ("nul", "device"),
            ("aux.tar.gz", "device"),
            ("com1", "device"),
            ("lpt9.txt", "device"),
        ] {
            let error = validate(name).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidFilename, "{name}");
            assert!(error.to_string().contains(rule), "{name}: {error}");
        }
    }
}
