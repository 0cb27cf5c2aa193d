//! Keys and certificates in PEM (RFC 7468).

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::pem::{Error as PemError, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer};
use smalti_base::Error;

use super::der::{SignerType, public_key};
use super::{PRIVATE_KEY, certificates, normalize};
use crate::tickets::keys::{SigningKey, VerifyingKey, invalid_key};

/// The dashes on each side of a `BEGIN` or `END` marker.
pub(super) const DASHES: &str = "-----";

pub(in crate::tickets) fn encode(label: &str, der: &[u8]) -> String {
    let text = STANDARD.encode(der);
    let lines = text.as_bytes().chunks(64).map(String::from_utf8_lossy);
    let lines = Vec::from_iter(lines).join("\n");
    format!("{DASHES}BEGIN {label}{DASHES}\n{lines}\n{DASHES}END {label}{DASHES}\n")
}

/// Parses the only private key in `text`.
pub(in crate::tickets) fn private_key(text: &str) -> Result<SigningKey, Error> {
    let text = normalize(text.as_bytes())?;
    // The headers of the traditional format are not base64, which would be reported as damage.
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        let reason = "the private key is encrypted; decrypt it with `openssl pkey -in FILE`";
        return Err(invalid_key(reason));
    }
    let load = |kind: SignerType, key: &[u8]| SigningKey::from_pkcs8(&kind.to_pkcs8(key)?);
    let key = match &sections::<PrivateKeyDer<'_>>(&text)?[..] {
        [] => {
            return Err(invalid_key(
                "found no private key; expected PEM with BEGIN PRIVATE KEY, BEGIN EC PRIVATE KEY \
                 or BEGIN RSA PRIVATE KEY",
            ));
        }
        [PrivateKeyDer::Pkcs1(key)] => load(SignerType::Rsa, key.secret_pkcs1_der()),
        [PrivateKeyDer::Sec1(key)] => [SignerType::P256, SignerType::P384]
            .into_iter()
            .find_map(|curve| load(curve, key.secret_sec1_der())),
        [key] => SigningKey::from_pkcs8(key.secret_der()),
        several => {
            let count = several.len();
            let reason = format!("found {count} private keys; keep only the one that signs");
            return Err(invalid_key(reason));
        }
    };
    key.ok_or_else(|| {
        invalid_key(
            "the private key is damaged or unsupported; expected Ed25519, P-256 or P-384 with a \
             named curve and the public key, or RSA with 2048 to 4096 bits",
        )
    })
}

/// Parses each public key in `text`, and then the key of each certificate.
pub(super) fn public_keys(text: &str) -> Result<Vec<Result<VerifyingKey, Error>>, Error> {
    // The parser skips the label of PKCS #1. `public_key` recognizes that format by its structure.
    let text = text.replace(" RSA PUBLIC KEY-----", " PUBLIC KEY-----");
    // This check precedes the parser, which reports an encrypted private key as damaged.
    let has_section = |label| text.contains(&format!("{DASHES}BEGIN {label}{DASHES}"));
    if !has_section("PUBLIC KEY") && !has_section("CERTIFICATE") {
        return Err(invalid_key(if text.contains(" PRIVATE KEY-----") {
            PRIVATE_KEY
        } else {
            "found no public key; expected a JSON Web Key Set, or PEM with BEGIN PUBLIC KEY, \
             BEGIN RSA PUBLIC KEY or BEGIN CERTIFICATE"
        }));
    }
    let keys = sections::<SubjectPublicKeyInfoDer<'_>>(&text)?;
    let certificates = sections::<CertificateDer<'_>>(&text)?;
    let certified = certificates::keys(&certificates, &keys);
    let keys = keys.iter().map(|der| public_key(der));
    Ok(keys.chain(certified).collect())
}

/// Decodes all sections of the type `T`.
fn sections<T: PemObject>(text: &str) -> Result<Vec<T>, Error> {
    // The parser requires each marker on a separate line, and ignores other whitespace. Some JSON
    // encoders escape the slashes of base64.
    let parts = text.split(DASHES).map(|part| {
        if part.starts_with("BEGIN ") || part.starts_with("END ") {
            format!("\n{DASHES}{part}{DASHES}\n")
        } else {
            part.replace(r"\/", "/")
        }
    });
    let text: String = parts.collect();
    let sections = T::pem_slice_iter(text.as_bytes()).collect::<Result<_, _>>();
    sections.map_err(|error| {
        invalid_key(match error {
            PemError::MissingSectionEnd { .. } => "a PEM section lacks its END line",
            PemError::Base64Decode(_) => "a PEM section is not valid base64",
            _ => "a PEM section is malformed",
        })
    })
}
