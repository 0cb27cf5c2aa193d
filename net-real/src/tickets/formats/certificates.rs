//! Selects the keys that may sign tokens from X.509 certificates.

use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer};
use smalti_base::Error;
use x509_cert::Certificate;
use x509_cert::der::{self, Decode, Encode};
use x509_cert::ext::pkix::{BasicConstraints, KeyUsage};
use x509_cert::name::Name;

use super::der::public_key;
use crate::tickets::keys::{VerifyingKey, invalid_key};

/// The key of a certificate, and the fields that state its purpose.
struct CertifiedKey {
    /// The `SubjectPublicKeyInfo`.
    key: SubjectPublicKeyInfoDer<'static>,
    issuer: Name,
    subject: Name,
    is_authority: bool,
    may_sign: bool,
}

impl CertifiedKey {
    fn parse(der: &[u8]) -> der::Result<Self> {
        let certificate = Certificate::from_der(der)?;
        let fields = certificate.tbs_certificate();
        let constraints = fields.get_extension::<BasicConstraints>()?;
        let usage = fields.get_extension::<KeyUsage>()?;
        Ok(Self {
            key: fields.subject_public_key_info().to_der()?.into(),
            issuer: fields.issuer().clone(),
            subject: fields.subject().clone(),
            is_authority: constraints.is_some_and(|(_, it)| it.ca),
            may_sign: usage.is_none_or(|(_, it)| it.digital_signature() || it.non_repudiation()),
        })
    }
}

/// Returns the keys of `certificates` that are not among the `bare` keys of the same file.
///
/// Safety: an authority vouches for the issuer's key, but must not be able to sign tokens. However,
/// OpenSSL and Auth0 also mark self-signed certificates as authorities, so that mark excludes a key
/// only if the file has another kind of key.
pub(super) fn keys(
    certificates: &[CertificateDer<'_>],
    bare: &[SubjectPublicKeyInfoDer<'_>],
) -> Vec<Result<VerifyingKey, Error>> {
    let parsed = Vec::from_iter(certificates.iter().map(|der| CertifiedKey::parse(der).ok()));
    let is_authority = |it: &Option<CertifiedKey>| it.as_ref().is_some_and(|it| it.is_authority);
    let has_only_authorities = bare.is_empty() && parsed.iter().all(is_authority);
    let has_issued = |name: &Name| {
        let mut all = parsed.iter().flatten();
        all.any(|other| other.issuer == *name && other.subject != *name)
    };
    let keys = parsed.iter().filter_map(|certified| {
        let Some(certified) = certified else {
            return Some(Err(invalid_key("the certificate is damaged")));
        };
        if bare.contains(&certified.key) || has_issued(&certified.subject) {
            return None;
        }
        Some(if !certified.may_sign {
            let reason = "the certificate's key usage does not allow signatures";
            Err(invalid_key(reason))
        } else if certified.is_authority && !has_only_authorities {
            Err(invalid_key(
                "the certificate belongs to an authority; if its key signs tokens, replace it with \
                 the output of `openssl x509 -pubkey -noout`",
            ))
        } else {
            public_key(&certified.key)
        })
    });
    keys.collect()
}
