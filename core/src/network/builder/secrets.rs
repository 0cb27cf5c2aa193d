//! Checks of the network secret and the node key.

use smalti_base::Error;
use smalti_base::error::invalid_input;
use smalti_base::id::SecretKey;

use super::NetworkBuilder;

impl NetworkBuilder {
    /// The length in bytes below which a [network secret](Self::with_network_secret) causes a
    /// warning.
    pub(crate) const RECOMMENDED_SECRET_LEN: usize = 16;

    /// Rejects settings that appear to protect the node but do not.
    pub(super) fn validate_secrets(&self) -> Result<(), Error> {
        // An unset variable in a script or a manifest expands to an empty string.
        if self.secrets().any(|secret| secret.trim().is_empty()) {
            return Err(invalid_input(
                "a network secret is empty; generate one with `smalti secret`",
            ));
        }
        let is_empty = |key: &SecretKey| key.peer_id() == SecretKey::from("").peer_id();
        if self.secret_key.as_ref().is_some_and(is_empty) {
            return Err(invalid_input(
                "the node key is empty; generate one with `smalti secret`",
            ));
        }
        match self.network_secret {
            // Without a network secret, the node would ignore the accepted secrets and admit every
            // peer that knows the network id.
            None if !self.accepted_secrets.is_empty() => Err(invalid_input(
                "an accepted secret has no effect without a network secret; set the network secret",
            )),
            Some(_) if self.is_open => Err(invalid_input(
                "the network is declared open but has a secret; remove one of the two settings",
            )),
            _ => Ok(()),
        }
    }

    /// Returns the warning about a short secret, if it applies.
    pub(super) fn secret_warning(&self) -> Option<&'static str> {
        let is_short = |secret: &String| secret.len() < Self::RECOMMENDED_SECRET_LEN;
        self.secrets().any(is_short).then_some(
            "network secret is short and can be guessed offline; generate one with `smalti secret`",
        )
    }

    fn secrets(&self) -> impl Iterator<Item = &String> {
        self.network_secret.iter().chain(&self.accepted_secrets)
    }
}
