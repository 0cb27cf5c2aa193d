//! JSON Web Keys and their sets (RFC 7517, RFC 7518 and RFC 8037).

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;
use smalti_base::Error;
use smalti_base::id::PeerId;

use super::PRIVATE_KEY;
use crate::tickets::keys::{VerifyingKey, invalid_key};

/// Parses each key that is intended for signatures. `text` is a set or a single key.
pub(super) fn public_keys(text: &str) -> Result<Vec<Result<VerifyingKey, Error>>, Error> {
    // A `Value` accepts every type, so the error has only a position and never quotes the input.
    let json: Value = serde_json::from_str(text)
        .map_err(|error| invalid_key(format_args!("the key set is not valid JSON: {error}")))?;
    let keys = match &json["keys"] {
        Value::Array(keys) => keys.as_slice(),
        _ if json["kty"].is_string() => std::slice::from_ref(&json),
        _ => {
            return Err(invalid_key(
                "the JSON has neither a list of `keys` nor a `kty`; use the document at the \
                 provider's `jwks_uri`",
            ));
        }
    };
    let keys = keys.iter().filter(|key| is_for_signatures(key));
    Ok(keys.map(public_key).collect())
}

fn is_for_signatures(key: &Value) -> bool {
    // SPIFFE has its own name for the use.
    let has_use = key["use"].is_null() || key["use"] == "sig" || key["use"] == "jwt-svid";
    let operations = &key["key_ops"];
    let mut listed = operations.as_array().into_iter().flatten();
    has_use && (operations.is_null() || listed.any(|it| it == "verify"))
}

fn public_key(jwk: &Value) -> Result<VerifyingKey, Error> {
    // Safety: everyone who can read the set could sign tokens with such a key.
    if !jwk["d"].is_null() {
        return Err(invalid_key(PRIVATE_KEY));
    }
    let key = match (jwk["kty"].as_str(), jwk["crv"].as_str()) {
        (Some("RSA"), _) => VerifyingKey::rs256(&decode(jwk, "n")?, &decode(jwk, "e")?)?,
        (Some("EC"), Some("P-256")) => VerifyingKey::es256(&point(jwk, 32)?)?,
        (Some("EC"), Some("P-384")) => VerifyingKey::es384(&point(jwk, 48)?)?,
        (Some("OKP"), Some("Ed25519")) => {
            let key = decode(jwk, "x")?.try_into();
            let key = key.map_err(|_| invalid_key("the member `x` must have 32 bytes"))?;
            VerifyingKey::ed_dsa(PeerId::from_bytes(key))
        }
        _ => {
            let reason = "`kty` and `crv` must describe a P-256, P-384, Ed25519 or RSA public key";
            return Err(invalid_key(reason));
        }
    };
    if string(jwk, "alg")?.is_some_and(|it| !key.has_algorithm(it)) {
        let reason = "the key's `alg` must be the one of its type: RS256, ES256, ES384, EdDSA or \
                      Ed25519";
        return Err(invalid_key(reason));
    }
    Ok(match string(jwk, "kid")? {
        Some(id) => key.with_id(id),
        None => key,
    })
}

/// Returns the uncompressed point of a key whose coordinates have `len` bytes each.
fn point(jwk: &Value, len: usize) -> Result<Vec<u8>, Error> {
    let mut point = vec![4];
    for name in ["x", "y"] {
        let coordinate = decode(jwk, name)?;
        // Some issuers omit leading zeros.
        let zeros = len.checked_sub(coordinate.len());
        let zeros = zeros.ok_or_else(|| invalid_key(format_args!("`{name}` is too long")))?;
        point.resize(point.len() + zeros, 0);
        point.extend(coordinate);
    }
    Ok(point)
}

fn decode(jwk: &Value, name: &str) -> Result<Vec<u8>, Error> {
    let invalid = || invalid_key(format_args!("`{name}` is missing or is not base64url"));
    let text = string(jwk, name)?.filter(|it| !it.is_empty());
    // Some issuers use padding or the standard alphabet.
    let text = text.ok_or_else(invalid)?.trim_end_matches('=');
    let text = text.replace('+', "-").replace('/', "_");
    URL_SAFE_NO_PAD.decode(text).map_err(|_| invalid())
}

fn string<'a>(jwk: &'a Value, name: &str) -> Result<Option<&'a str>, Error> {
    match &jwk[name] {
        Value::Null => Ok(None),
        Value::String(text) => Ok(Some(text)),
        _ => Err(invalid_key(format_args!("`{name}` is not a string"))),
    }
}
