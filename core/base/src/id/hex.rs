//! Hexadecimal encoding of 32-byte values.

use crate::error::{Error, invalid_input};

/// Decodes 64 hexadecimal digits. Returns `None` for any other input.
pub const fn decode(text: &[u8]) -> Option<[u8; 32]> {
    if text.len() != 64 {
        return None;
    }
    let mut bytes = [0u8; 32];
    let mut i = 0;
    while i < 32 {
        match (digit(text[2 * i]), digit(text[2 * i + 1])) {
            (Some(high), Some(low)) => bytes[i] = high << 4 | low,
            _ => return None,
        }
        i += 1;
    }
    Some(bytes)
}

const fn digit(c: u8) -> Option<u8> {
    match c {
        b'0'..=b'9' => Some(c - b'0'),
        b'a'..=b'f' => Some(c - b'a' + 10),
        b'A'..=b'F' => Some(c - b'A' + 10),
        _ => None,
    }
}

/// Encodes `bytes` as lowercase hexadecimal digits.
pub fn encode(bytes: &[u8]) -> String {
    use std::fmt::Write;
    bytes
        .iter()
        .fold(String::with_capacity(2 * bytes.len()), |mut text, byte| {
            // Writing to a String cannot fail.
            let _ = write!(text, "{byte:02x}");
            text
        })
}

/// Parses 64 hexadecimal digits. `type_name` describes the value in the error.
///
/// # Errors
/// Fails for any other input. The message does not contain the input, which may be a secret.
pub fn parse(type_name: &str, text: &str) -> Result<[u8; 32], Error> {
    decode(text.as_bytes()).ok_or_else(|| {
        let found = match text.chars().count() {
            64 => "64 characters, some of which are not hexadecimal".to_owned(),
            chars => format!("{chars} characters"),
        };
        invalid_input(format!(
            "invalid {type_name}: expected 64 hexadecimal digits, found {found}"
        ))
    })
}

/// Implements `Display`, `Debug`, `FromStr`, `short()` and serde for a type that has `as_bytes` and
/// `from_bytes`. Text formats use hexadecimal digits, and binary formats use raw bytes.
///
/// A doc comment before `impl` is appended to the documentation of `short()`. The function
/// `parsed` is applied to each value that is parsed from text.
#[macro_export]
macro_rules! text_and_serde {
    (
        $(#[$example:meta])*
        impl [$($generic:ident)?] for $type:ty, $type_name:literal
        $(, $(#[$doc:meta])* label = $label:path)?
        $(; parsed = $parsed:path)?
    ) => {
        impl $(<$generic>)? $type {
            /// Returns the first ten hexadecimal digits, for display. The result is not unique.
            $($(#[$doc])*)?
            $(#[$example])*
            #[must_use]
            pub fn short(&self) -> String {
                $(if let Some(label) = $label(self) {
                    return label;
                })?
                $crate::id::hex::encode(&self.as_bytes()[..5])
            }
        }

        impl $(<$generic>)? std::fmt::Display for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(&$crate::id::hex::encode(self.as_bytes()))
            }
        }

        impl $(<$generic>)? std::fmt::Debug for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(&self.short())
            }
        }

        impl $(<$generic>)? std::str::FromStr for $type {
            type Err = $crate::Error;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                $crate::id::hex::parse($type_name, text).map(Self::from_bytes)$(.map($parsed))?
            }
        }

        impl $(<$generic>)? serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() {
                    serializer.collect_str(self)
                } else {
                    self.as_bytes().serialize(serializer)
                }
            }
        }

        impl<'de $(, $generic)?> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                if deserializer.is_human_readable() {
                    let text = std::borrow::Cow::<'_, str>::deserialize(deserializer)?;
                    text.parse().map_err(serde::de::Error::custom)
                } else {
                    <[u8; 32]>::deserialize(deserializer).map(Self::from_bytes)
                }
            }
        }
    };
}
