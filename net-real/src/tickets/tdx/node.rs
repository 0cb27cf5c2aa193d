//! Obtains and renews the TDX ticket of the local node.

use std::io;

use smalti_base::error::{Error, ErrorKind};
use smalti_base::time::{Duration, WallTime};
use smalti_base::wire;
use smalti_core::Network;
use smalti_core::internal::run_blocking;
use smalti_core::tickets::Ticket;

use super::evidence::{Evidence, report_data};
use super::measurement::Measurements;
use super::platform::{Platform, platform};
use super::rules::{Tcb, Tdx};

/// The default lifetime of a ticket. The quote is renewed after two thirds of it.
const LIFETIME: Duration = Duration::from_secs(24 * 3_600);
/// The maximum lifetime of a ticket whose quote fails verification. It is short because newer
/// collateral may become available.
const UNVERIFIED_LIFETIME: Duration = Duration::from_secs(3_600);

/// A grace period so long that an out-of-date machine is always accepted.
const ANY_AGE: Duration = Duration::from_secs(100 * 365 * 24 * 3_600);

/// An extension trait that adds TDX attestation to [`Network`].
///
/// # Examples
/// ```no_run
/// use smalti::tickets::tdx::TdxNode;
///
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// if network.tdx().available() {
///     network.tdx().install_own_ticket().await?;
/// }
/// # Ok(()) }
/// ```
pub trait TdxNode {
    /// Returns a handle for attesting this node.
    fn tdx(&self) -> TdxHandle;
}

impl TdxNode for Network {
    fn tdx(&self) -> TdxHandle {
        TdxHandle {
            network: self.clone(),
            platform: platform().clone(),
            allows_stored_key: false,
            lifetime: LIFETIME,
        }
    }
}

/// A handle for attesting a node, returned by [`TdxNode::tdx`].
///
/// # Examples
/// ```no_run
/// use smalti::tickets::tdx::TdxNode;
///
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// let tdx = network.tdx();
/// println!("{}", tdx.measurements()?);
/// tdx.install_own_ticket().await?;
/// # Ok(()) }
/// ```
#[must_use]
pub struct TdxHandle {
    network: Network,
    platform: Platform,
    allows_stored_key: bool,
    lifetime: Duration,
}

impl std::fmt::Debug for TdxHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TdxHandle").finish_non_exhaustive()
    }
}

impl TdxHandle {
    /// Uses `platform` instead of the process-wide platform.
    pub fn on(mut self, platform: Platform) -> Self {
        self.platform = platform;
        self
    }

    /// Allows a ticket for a node whose key was not generated at this startup.
    ///
    /// Call this only if the key cannot be read outside the trust domain, for example because it is
    /// on a disk that is sealed to the trust domain.
    pub const fn allow_stored_key(mut self) -> Self {
        self.allows_stored_key = true;
        self
    }

    /// Sets the lifetime of the ticket. The default is 24 hours.
    ///
    /// The quote is renewed after two thirds of the lifetime, and before its collateral expires.
    /// The lifetime should not exceed the peers' [maximum age](Tdx::with_max_age).
    pub const fn with_lifetime(mut self, lifetime: Duration) -> Self {
        self.lifetime = lifetime;
        self
    }

    /// Returns whether this process runs in a trust domain that can generate quotes.
    ///
    /// Until the platform has generated its first quote, this method requests one, and blocks the
    /// thread for up to 30 s. [`measurements`](Self::measurements) returns the cause of a failure.
    #[must_use]
    pub fn available(&self) -> bool {
        self.platform.first_measurements().is_ok()
    }

    /// Returns the measurements of the trust domain in which this process runs.
    ///
    /// Print them to find the values that peers pass to [`Tdx::require_mrtd`] and related methods.
    /// Each call generates a quote, and blocks the thread for up to 30 s. The host delivers the
    /// quote and can replace it, so use the values only if you trust that host.
    ///
    /// # Errors
    /// Fails if the process does not run in a trust domain, or cannot obtain a quote.
    pub fn measurements(&self) -> io::Result<Measurements> {
        Ok(self.platform.quote(&[0; 64])?.measurements)
    }

    /// Generates a quote for this node, presents it to peers that require one, and renews it before
    /// it expires. Quotes are generated on a blocking thread.
    ///
    /// # Errors
    /// Fails if the node's key was not generated at this startup and
    /// [`allow_stored_key`](Self::allow_stored_key) was not called. Also fails if the
    /// first ticket cannot be obtained or added, or if the platform returns no TDX quote.
    ///
    /// # Cancel safety
    /// If the future is dropped, no ticket is added and no renewal is scheduled.
    ///
    /// # Examples
    /// ```no_run
    /// use std::time::Duration;
    ///
    /// use smalti::tickets::tdx::TdxNode;
    ///
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// let tdx = network.tdx().with_lifetime(Duration::from_secs(3_600));
    /// tdx.install_own_ticket().await?;
    /// # Ok(()) }
    /// ```
    pub async fn install_own_ticket(self) -> Result<(), Error> {
        if !smalti_core::internal::has_fresh_key(&self.network) && !self.allows_stored_key {
            return Err(Error::new(
                ErrorKind::FailedPrecondition,
                "the node's key was not generated in this trust domain, so another holder of the \
                 key could impersonate the node; let the node generate a new key, or call \
                 allow_stored_key if only the trust domain can read the key",
            ));
        }
        let clock = self.network.clock();
        let platform = self.platform;
        let lifetime = self.lifetime;
        let peer = self.network.local().id();
        let network = self.network.network_id();
        let fetch = move || {
            let platform = platform.clone();
            let generated_at = clock.wall();
            let data = report_data(&peer, &network, generated_at);
            // A quote takes longer than a failover, so it must not pause the node's tasks.
            let work = move || attest(&platform, generated_at, lifetime, &data);
            let ticket = run_blocking(&clock, "generate a TDX quote", work);
            let failure = || {
                Err(io::Error::other(
                    "the task that generates the quote has failed",
                ))
            };
            async move { ticket.await.unwrap_or_else(failure) }
        };
        self.network.discovery().renew_ticket(fetch).await
    }
}

fn attest(
    platform: &Platform,
    generated_at: WallTime,
    lifetime: Duration,
    report_data: &[u8; 64],
) -> io::Result<Ticket> {
    let quote = platform.quote(report_data)?.bytes;
    let evidence = Evidence::new(generated_at, quote, &platform.collateral()?)?;
    let data = wire::encode(&evidence).map_err(io::Error::other)?;
    let any_machine = Tcb::up_to_date()
        .or_to_be_configured()
        .or_out_of_date_for(ANY_AGE);
    let verified = Tdx::on(platform)
        .with_tcb(any_machine)
        .verify(&evidence, generated_at);
    let expires = match verified {
        Ok(claims) => {
            let collateral_expiry = Duration::from_secs(claims.earliest_expiration_date);
            (generated_at + lifetime).min(WallTime::default() + collateral_expiry)
        }
        Err(reason) => {
            tracing::warn!(%reason, "peers will reject this node's TDX quote");
            generated_at + lifetime.min(UNVERIFIED_LIFETIME)
        }
    };
    Ok(Ticket::new(Tdx::CLASS, data).expiring_at(expires))
}
