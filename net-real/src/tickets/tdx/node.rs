//! Gives a node the ticket of the trust domain that it runs in.

use std::io;

use dcap_qvl::quote::Quote;
use smalti_base::time::{Duration, WallTime};
use smalti_base::wire;
use smalti_core::Network;
use smalti_core::network::Clock;
use smalti_core::tickets::{RenewalError, Ticket};

use super::evidence::{Evidence, report_data};
use super::measurement::Measurements;
use super::platform::{Platform, platform};
use super::rules::{Tcb, Tdx};

/// Quotes are made anew after two thirds of this, unless another time is set.
const LIFETIME: Duration = Duration::from_secs(24 * 3_600);
/// The same where Intel's statements do not prove the quote: newer ones may come.
const LIFETIME_UNPROVED: Duration = Duration::from_secs(3_600);

/// However long a machine has been out of date.
const ANY_AGE: Duration = Duration::from_secs(100 * 365 * 24 * 3_600);

/// A node that may run in a trust domain.
pub trait TdxNode {
    /// What the node can do with the trust domain that it runs in.
    fn tdx(&self) -> TdxHandle;
}

impl TdxNode for Network {
    fn tdx(&self) -> TdxHandle {
        TdxHandle {
            network: self.clone(),
            platform: platform().clone(),
            takes_stored_key: false,
            lifetime: LIFETIME,
        }
    }
}

/// See [`TdxNode::tdx`].
#[must_use]
pub struct TdxHandle {
    network: Network,
    platform: Platform,
    takes_stored_key: bool,
    lifetime: Duration,
}

impl std::fmt::Debug for TdxHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TdxHandle").finish_non_exhaustive()
    }
}

/// A node gets no ticket.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TdxError {
    /// The key may be known outside of the trust domain.
    #[error(
        "the node's key was not made in this trust domain, so that whoever else has it could pose as the node: let it draw a new one, or say \
         allow_stored_key where only the trust domain can read the key"
    )]
    StoredKey,
    /// There is no quote, or no collateral.
    #[error(transparent)]
    Renewal(#[from] RenewalError),
}

impl TdxHandle {
    /// Takes another platform than that of the process.
    pub fn on(mut self, platform: Platform) -> Self {
        self.platform = platform;
        self
    }

    /// Also gives a ticket to a node whose key was not drawn at this start. Call this only if nobody outside the trust domain can read the key, for example because it is on a disk that is sealed to the trust domain.
    pub const fn allow_stored_key(mut self) -> Self {
        self.takes_stored_key = true;
        self
    }

    /// Has a new quote made after two thirds of this, and before Intel's statements expire. Default: 24 h. Choose no more than peers [allow](Tdx::with_max_age).
    pub const fn with_lifetime(mut self, lifetime: Duration) -> Self {
        self.lifetime = lifetime;
        self
    }

    /// Whether the process runs in a trust domain that makes quotes.
    #[must_use]
    pub fn available(&self) -> bool {
        self.platform.quoter.quote(&[0; 64]).is_ok()
    }

    /// Returns the measurements of the trust domain in which this process runs.
    ///
    /// Print them to find the values that peers pass to [`Tdx::require_mrtd`] and related methods.
    ///
    /// # Errors
    /// Fails if the process does not run in a trust domain, or cannot obtain a quote.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::tdx::TdxNode;
    ///
    /// # fn example(network: smalti::Network) -> std::io::Result<()> {
    /// println!("{}", network.tdx().measurements()?);
    /// # Ok(()) }
    /// ```
    pub fn measurements(&self) -> io::Result<Measurements> {
        measurements_on(&self.platform)
    }

    /// Has a quote made for this node and shows it to peers that ask for one, and others before it expires.
    ///
    /// # Errors
    /// [`TdxError`].
    pub async fn install_own_ticket(self) -> Result<(), TdxError> {
        if !self.network.local().has_fresh_key() && !self.takes_stored_key {
            return Err(TdxError::StoredKey);
        }
        let (clock, platform, lifetime) = (self.network.clock(), self.platform, self.lifetime);
        let (peer, network) = (self.network.local().id(), self.network.network_id());
        let fetch = move || {
            let ticket = attest(&clock, &platform, lifetime, |made_at| {
                report_data(&peer, &network, made_at)
            });
            std::future::ready(ticket)
        };
        Ok(self.network.discovery().renew_ticket(fetch).await?)
    }
}

fn attest(
    clock: &Clock,
    platform: &Platform,
    lifetime: Duration,
    report_data: impl Fn(WallTime) -> [u8; 64],
) -> io::Result<Ticket> {
    let made_at = clock.wall();
    let quote = platform.quoter.quote(&report_data(made_at))?;
    let evidence = Evidence::new(made_at, quote, &platform.quoter.collateral()?)?;
    let data = wire::encode(&evidence).map_err(io::Error::other)?;
    let any_machine = Tcb::up_to_date()
        .or_to_be_configured()
        .or_out_of_date_for(ANY_AGE);
    let verified = Tdx::on(platform)
        .with_tcb(any_machine)
        .verify(&evidence, made_at);
    let expires = match verified {
        Ok(claims) => {
            let proved_until = Duration::from_secs(claims.earliest_expiration_date);
            (made_at + lifetime).min(WallTime::default() + proved_until)
        }
        Err(why) => {
            tracing::warn!(%why, "peers will reject this node's TDX quote");
            made_at + lifetime.min(LIFETIME_UNPROVED)
        }
    };
    Ok(Ticket::new(Tdx::CLASS, data).expiring_at(expires))
}

/// The measurements of the trust domain that this process runs in.
pub(super) fn own_measurements() -> io::Result<Measurements> {
    measurements_on(platform())
}

pub(super) fn measurements_on(platform: &Platform) -> io::Result<Measurements> {
    let quote = platform.quoter.quote(&[0; 64])?;
    let quote = Quote::parse(&quote).map_err(|error| io::Error::other(error.to_string()))?;
    let report = quote.report.as_td10();
    let report = report.ok_or_else(|| io::Error::other("the quote is not of a trust domain"))?;
    Ok(Measurements::of(report))
}
