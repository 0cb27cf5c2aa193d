//! The write key and the tickets that protect the groups in some runs.

use std::convert::Infallible;
use std::future::ready;
use std::time::Duration;

use smalti::tickets::{Jwt, JwtTicketBuilder, SigningKey};
use smalti_core::collections::CollectionConfig;
use smalti_core::groups::{GroupBuilder, GroupCredentials, NoOp, WriteKey};
use smalti_core::{Error, Network};
use smalti_sim::faults::FaultPlan;
use smalti_sim::rng::{Streams, chance};

use super::SECOND;

/// The lifetime of a ticket, which is so short that tickets expire during long faults.
const TICKET_LIFETIME: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Access {
    has_write_key: bool,
    /// The clock skew that the validators tolerate, or `None` if no ticket is required.
    leeway: Option<Duration>,
}

fn signing_key() -> SigningKey {
    SigningKey::hs256(&[7; 32]).expect("the secret is long enough")
}

impl Access {
    pub(super) fn random(seed: u64, plan: &FaultPlan) -> Self {
        let rng = &mut Streams::new(seed).stream("access");
        // As the book requires, the leeway exceeds the difference between any two wall clocks.
        let leeway = match plan.jumps {
            Some(_) => 3_600 * SECOND,
            None => 2 * plan.offset_max + 5 * SECOND,
        };
        Self {
            has_write_key: chance(rng, 250_000),
            leeway: chance(rng, 250_000).then_some(leeway),
        }
    }

    pub(super) const fn without_tickets(mut self) -> Self {
        self.leeway = None;
        self
    }

    fn write_key(self) -> Option<WriteKey> {
        self.has_write_key.then(|| WriteKey::named("writers"))
    }

    pub(super) fn validator(self) -> Option<Jwt> {
        let validator = |leeway| Jwt::with_key(signing_key().verifying_key()).with_leeway(leeway);
        self.leeway.map(validator)
    }

    /// Gives the node a ticket, and renews it until the node stops.
    pub(super) async fn present_ticket(self, network: &Network) -> Result<(), Error> {
        if self.leeway.is_none() {
            return Ok(());
        }
        let clock = network.clock();
        let local = network.local().id();
        let fetch = move || {
            let token = JwtTicketBuilder::new(signing_key()).issued_at(clock.wall());
            let ticket = token.expires_in(TICKET_LIFETIME).build(&local);
            ready(Ok::<_, Infallible>(ticket))
        };
        network.discovery().renew_ticket(fetch).await
    }

    /// Adds the credentials of a read-only client to `config`.
    pub(super) fn read_only(self, mut config: CollectionConfig) -> CollectionConfig {
        if let Some(key) = self.write_key() {
            config = config.with_write_verifier(key.verifier());
        }
        match self.validator() {
            Some(validator) => config.require_ticket(validator),
            None => config,
        }
    }

    /// Adds the credentials of a writer to `config`.
    pub(super) fn writer(self, config: CollectionConfig) -> CollectionConfig {
        let config = self.read_only(config);
        match self.write_key() {
            // Without the stored key, a server could not vote after a rollback.
            Some(key) => config.with_write_secret(key).persist_write_secret(),
            None => config,
        }
    }

    /// Adds the credentials of a writer to `builder`.
    pub(super) fn member(self, mut builder: GroupBuilder<NoOp>) -> GroupBuilder<NoOp> {
        if let Some(key) = self.write_key() {
            builder = builder.with_write_key(key);
        }
        match self.validator() {
            Some(validator) => builder.require_ticket(validator),
            None => builder,
        }
    }

    /// Adds the write key to the credentials of an operator.
    pub(super) fn operator(self, credentials: GroupCredentials) -> GroupCredentials {
        match self.write_key() {
            Some(key) => credentials.with_write_key(key),
            None => credentials,
        }
    }
}
