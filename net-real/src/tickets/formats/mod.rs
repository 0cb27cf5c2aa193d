//! The formats in which keys are stored and published.
//!
//! Safety: no error or log of these modules contains a part of the input, which may be a private
//! key even where a public one is expected. The errors of the PEM parser quote the input, so they
//! are replaced.

mod certificates;
pub(super) mod der;
mod jwks;
pub(super) mod pem;

use smalti_base::Error;

use super::keys::{VerifyingKey, invalid_key};

const PRIVATE_KEY: &str = "this is a private key; use its public key, which `smalti ticket key \
                           --of FILE` prints for a PEM file";

/// Returns the usable public keys of a PEM file or a JSON Web Key Set, of which there is at least
/// one.
pub(super) fn public_keys(file: &[u8]) -> Result<Vec<VerifyingKey>, Error> {
    let text = normalize(file)?;
    let candidates = if text.trim_start().starts_with('{') {
        jwks::public_keys(&text)?
    } else {
        pem::public_keys(&text)?
    };
    let mut keys: Vec<VerifyingKey> = Vec::new();
    let mut unusable = Vec::new();
    for (position, candidate) in (1..).zip(candidates) {
        match candidate {
            // A file may contain both a key and its certificate.
            Ok(key) if keys.iter().any(|it| it.is_duplicate_of(&key)) => {}
            Ok(key) => keys.push(key),
            Err(error) => unusable.push((position, error)),
        }
    }
    if keys.is_empty() {
        let first = unusable.into_iter().next().map(|(_, error)| error);
        return Err(first.unwrap_or_else(|| invalid_key("no key is intended for signatures")));
    }
    for (position, error) in unusable {
        tracing::warn!(position, %error, "ignoring an unusable key");
    }
    Ok(keys)
}

/// Decodes a key file, and undoes what editors and environment variables do to its text.
fn normalize(file: &[u8]) -> Result<String, Error> {
    let text = str::from_utf8(file).ok().filter(|it| !it.contains('\0'));
    let text = text.ok_or_else(|| {
        invalid_key("not UTF-8 text; convert UTF-16 to UTF-8, and binary DER to PEM")
    })?;
    // Concatenated files have byte order marks in the middle too.
    let text = text.replace('\u{feff}', "");
    // A key that is commented out must not be trusted, even if it is on one line.
    let lines = text.split_inclusive(['\r', '\n']);
    let text: String = lines.filter(|line| !is_comment(line)).collect();
    // Both formats treat a space like a line break, and JSON also allows it inside a string.
    let escapes = [r"\\r", r"\\n", r"\r", r"\n"].iter();
    Ok(escapes.fold(text, |text, escape| text.replace(escape, " ")))
}

fn is_comment(line: &str) -> bool {
    let line = line.trim_start();
    // A line of base64 can start with slashes too.
    line.starts_with(['#', ';']) || (line.starts_with("//") && line.contains(pem::DASHES))
}

#[cfg(test)]
mod tests;
