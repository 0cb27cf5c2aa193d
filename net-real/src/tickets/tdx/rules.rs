//! Validates TDX tickets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use dcap_qvl::tcb_info::TcbStatus;
use dcap_qvl::verify::QuoteVerifier;
use dcap_qvl::{Policy, QuoteClaims, QuotePolicy};
use smalti_base::id::Digest;
use smalti_base::time::{Duration, WallTime};
use smalti_base::{unique_id, wire};
use smalti_core::tickets::{Expiration, Holder, InvalidTicket, TicketClass, TicketValidator};

use super::evidence::{Evidence, report_data};
use super::measurement::{Measurement, Measurements, Register};
use super::platform::{Platform, platform};

/// The maximum clock skew between a trust domain and a validator.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);

/// The interval at which quotes from out-of-date machines are validated again.
const REVALIDATION_INTERVAL: Duration = Duration::from_secs(3_600);

/// A ticket validator for Intel TDX quotes.
///
/// A quote is accepted if it comes from a genuine, up-to-date machine, the trust domain is not in
/// debug mode, and it has the required measurements.
///
/// Validation contacts no server, because the ticket includes Intel's collateral. The ticket
/// expires when the collateral does.
///
/// The `require_own_*` methods use the first quote of the [process-wide platform][use_platform].
/// Call [`install_own_ticket`][install] before them. Otherwise, they block the thread for up to
/// 30 s to generate that quote. If this fails, the validator rejects all peers until
/// `install_own_ticket` or [`available`][available] has obtained a quote.
///
/// **The `require_own_*` methods trust the host,** which delivers that quote and can replace it
/// with the quote of another trust domain. If the host is not trusted, require explicit values.
///
/// [use_platform]: super::use_platform
/// [install]: super::TdxHandle::install_own_ticket
/// [available]: super::TdxHandle::available
///
/// # Examples
/// ```no_run
/// use smalti::tickets::tdx::Tdx;
///
/// # fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// // Accepts only consumers that booted the same image as this node.
/// let tdx = Tdx::new().require_own_mrtd().require_own_rtmr1().require_own_rtmr2();
/// let orders = network.streams().producer::<String>().require_ticket(tdx).build()?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[must_use]
pub struct Tdx {
    variants: Vec<Variant>,
    own: Variant,
    /// The platform whose first quote will provide the unknown registers of `own`.
    awaited: Option<Platform>,
    tcb: Tcb,
    max_age: Option<Duration>,
    root: Option<Arc<[u8]>>,
}

/// A set of required measurements. Registers without a requirement may have any value.
///
/// See [`Tdx::allow_variant`] for an example.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Variant {
    required: BTreeMap<Register, Measurement>,
    /// The registers that must match this node's own measurements, but whose own values have not
    /// been read yet. No peer can meet such a requirement.
    unknown: BTreeSet<Register>,
}

impl Variant {
    /// Creates a variant without requirements.
    pub fn new() -> Self {
        Self::default()
    }

    /// Requires `register` to contain `measurement`.
    pub fn require(mut self, register: Register, measurement: Measurement) -> Self {
        self.unknown.remove(&register);
        self.required.insert(register, measurement);
        self
    }

    /// Returns the requirements of `base` and of this variant combined. If both specify a register,
    /// this variant takes precedence.
    fn overriding(&self, base: &Self) -> Self {
        let required = self.required.iter();
        required.fold(base.clone(), |all, (register, measurement)| {
            all.require(*register, *measurement)
        })
    }

    /// Describes the first requirement that `measured` does not meet, if any.
    fn mismatch(&self, measured: &Measurements) -> Option<String> {
        if !self.unknown.is_empty() {
            let reason = "this node's own measurements are required, but it does not run in a \
                          trust domain, or has not obtained a quote yet";
            return Some(reason.to_owned());
        }
        let mut required = self.required.iter();
        let other = required.find(|(register, expected)| measured.get(**register) != **expected);
        other.map(|(register, _)| format!("{register} is {}", measured.get(*register)))
    }
}

/// The policy for a machine's trusted computing base (TCB), which is its microcode and firmware.
///
/// By default, the machine must have no known vulnerabilities.
///
/// # Examples
/// ```
/// use std::time::Duration;
///
/// use smalti::tickets::tdx::{Tcb, Tdx};
///
/// let year = Duration::from_secs(365 * 86_400);
/// let tcb = Tcb::up_to_date().or_out_of_date_for(year).reject_advisory("INTEL-SA-00334");
/// let tdx = Tdx::new().with_tcb(tcb);
/// ```
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Tcb {
    out_of_date_for: Option<Duration>,
    needs_configuration: bool,
    rejected: Vec<String>,
    min_evaluation: Option<u32>,
}

impl Tcb {
    /// Creates a policy that accepts only machines without known vulnerabilities.
    pub fn up_to_date() -> Self {
        Self::default()
    }

    /// Also accepts out-of-date machines, until `timeout` after the date of their TCB level
    /// (`tcbDate`).
    ///
    /// That date is when the machine's latest fixes were released. The machine becomes out of date
    /// only months later, so a short `timeout` would already have elapsed by then. One year is a
    /// reasonable starting point.
    ///
    /// A trust domain that was launched on an out-of-date machine counts as out of date until it
    /// restarts, even if the machine has been updated since (`TDRelaunchAdvised`). A machine that
    /// also needs configuration requires [`or_to_be_configured`](Self::or_to_be_configured) too.
    pub const fn or_out_of_date_for(mut self, timeout: Duration) -> Self {
        self.out_of_date_for = Some(timeout);
        self
    }

    /// Also accepts machines whose known vulnerabilities require configuration or software
    /// mitigations. A validator cannot verify that these mitigations are in place.
    pub const fn or_to_be_configured(mut self) -> Self {
        self.needs_configuration = true;
        self
    }

    /// Rejects machines affected by this advisory, such as `INTEL-SA-00334`, regardless of the
    /// other settings.
    pub fn reject_advisory(mut self, advisory: impl Into<String>) -> Self {
        self.rejected.push(advisory.into());
        self
    }

    /// Rejects collateral whose TCB evaluation data number is below `number`, even if it has not
    /// expired.
    pub const fn with_min_evaluation(mut self, number: u32) -> Self {
        self.min_evaluation = Some(number);
        self
    }

    /// Checks verified claims against this policy, at `now` seconds since the Unix epoch.
    pub(super) fn appraise(&self, claims: &QuoteClaims, now: u64) -> Result<(), String> {
        let verdict = self.policy(now).validate(claims);
        verdict.map_err(|error| format!("{error:#}"))?;
        // `QuotePolicy` sets no time limit for these statuses. An update of the host does not undo
        // an earlier attack on a trust domain, so it must not extend the grace period.
        let grace = self.out_of_date_for.unwrap_or_default().as_secs();
        let deadline = claims.platform.tcb_date_tag.saturating_add(grace);
        if needs_relaunch(claims.tcb.status) && deadline < now {
            return Err(
                "the trust domain was launched on a TCB that is too old; restart it".into(),
            );
        }
        Ok(())
    }

    fn policy(&self, now: u64) -> QuotePolicy {
        // Relax the strict policy for cloud machines, which have multiple sockets, have their keys
        // cached by Intel, and use hyperthreading.
        let mut policy = QuotePolicy::strict(now)
            .allow_dynamic_platform(true)
            .allow_cached_keys(true)
            .allow_smt(true)
            .reject_advisories(&self.rejected);
        if self.needs_configuration {
            policy = policy
                .allow_status(TcbStatus::SWHardeningNeeded)
                .allow_status(TcbStatus::ConfigurationNeeded)
                .allow_status(TcbStatus::ConfigurationAndSWHardeningNeeded);
        }
        if let Some(timeout) = self.out_of_date_for {
            policy = policy
                .allow_status(TcbStatus::OutOfDate)
                .allow_status(TcbStatus::TDRelaunchAdvised)
                .platform_grace_period(timeout)
                .qe_grace_period(timeout);
            if self.needs_configuration {
                policy = policy
                    .allow_status(TcbStatus::OutOfDateConfigurationNeeded)
                    .allow_status(TcbStatus::TDRelaunchAdvisedConfigurationNeeded);
            }
        }
        match self.min_evaluation {
            Some(number) => policy.min_tcb_eval_data_number(number),
            None => policy,
        }
    }
}

/// Returns whether the machine is up to date, but was not when it launched the trust domain.
const fn needs_relaunch(status: TcbStatus) -> bool {
    matches!(
        status,
        TcbStatus::TDRelaunchAdvised | TcbStatus::TDRelaunchAdvisedConfigurationNeeded
    )
}

/// Returns whether a policy accepts `status` only during a grace period.
pub(super) const fn has_grace_period(status: TcbStatus) -> bool {
    needs_relaunch(status)
        || matches!(
            status,
            TcbStatus::OutOfDate | TcbStatus::OutOfDateConfigurationNeeded
        )
}

impl Default for Tdx {
    fn default() -> Self {
        Self::new()
    }
}

impl Tdx {
    /// The ticket class of TDX quotes.
    pub const CLASS: TicketClass = unique_id!("smalti.ticket.tdx");

    /// Creates a validator that accepts any trust domain on an up-to-date machine, regardless of
    /// its measurements.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::tdx::Tdx;
    ///
    /// # fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// // Admit any trust domain on an up-to-date machine.
    /// let orders = network.streams().producer::<String>().require_ticket(Tdx::new()).build()?;
    /// # Ok(()) }
    /// ```
    pub fn new() -> Self {
        Self::on(platform())
    }

    /// Creates a validator like [`new`](Self::new) that trusts the root certificate of `platform`.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::tdx::{Platform, Tdx};
    ///
    /// # fn example(platform: Platform) {
    /// // In a test, trust the root certificate of a software platform.
    /// let tdx = Tdx::on(&platform);
    /// # }
    /// ```
    pub fn on(platform: &Platform) -> Self {
        Self {
            variants: Vec::new(),
            own: Variant::new(),
            awaited: None,
            tcb: Tcb::default(),
            max_age: None,
            root: platform.root.clone(),
        }
    }

    fn require(mut self, register: Register, measurement: impl Into<Measurement>) -> Self {
        self.own = self.own.require(register, measurement.into());
        self
    }

    /// Requires this measurement in MRTD, which identifies the firmware.
    pub fn require_mrtd(self, measurement: Measurement) -> Self {
        self.require(Register::Mrtd, measurement)
    }

    /// Requires this measurement in RTMR0, which identifies the firmware configuration.
    pub fn require_rtmr0(self, measurement: Measurement) -> Self {
        self.require(Register::Rtmr0, measurement)
    }

    /// Requires this measurement in RTMR1, which identifies the boot loader or kernel.
    pub fn require_rtmr1(self, measurement: Measurement) -> Self {
        self.require(Register::Rtmr1, measurement)
    }

    /// Requires this measurement in RTMR2, which covers the kernel command line and the initial
    /// file system.
    pub fn require_rtmr2(self, measurement: Measurement) -> Self {
        self.require(Register::Rtmr2, measurement)
    }

    /// Requires this measurement in RTMR3, which the running system extends.
    pub fn require_rtmr3(self, measurement: Measurement) -> Self {
        self.require(Register::Rtmr3, measurement)
    }

    pub(super) fn require_own(mut self, platform: &Platform, register: Register) -> Self {
        match platform.first_measurements() {
            Ok(own) => self.require(register, own.get(register)),
            Err(error) => {
                tracing::warn!(
                    %error,
                    "failed to read this node's TDX measurements; rejecting all peers until it \
                     obtains a quote"
                );
                self.own.required.remove(&register);
                self.own.unknown.insert(register);
                self.awaited = Some(platform.clone());
                self
            }
        }
    }

    /// Requires the same MRTD (firmware) as this process.
    ///
    /// If this process does not run in a trust domain, all peers are rejected.
    pub fn require_own_mrtd(self) -> Self {
        self.require_own(platform(), Register::Mrtd)
    }

    /// Requires the same RTMR0 (firmware configuration) as this process.
    ///
    /// If this process does not run in a trust domain, all peers are rejected.
    pub fn require_own_rtmr0(self) -> Self {
        self.require_own(platform(), Register::Rtmr0)
    }

    /// Requires the same RTMR1 (boot loader or kernel) as this process.
    ///
    /// If this process does not run in a trust domain, all peers are rejected.
    pub fn require_own_rtmr1(self) -> Self {
        self.require_own(platform(), Register::Rtmr1)
    }

    /// Requires the same RTMR2 (kernel command line and initial file system) as this process.
    ///
    /// If this process does not run in a trust domain, all peers are rejected.
    pub fn require_own_rtmr2(self) -> Self {
        self.require_own(platform(), Register::Rtmr2)
    }

    /// Also accepts trust domains with the measurements of `variant`, for example during a rolling
    /// upgrade of the image.
    ///
    /// For registers that the variant does not specify, the validator's own requirements apply. If
    /// the validator specifies no registers, a trust domain must match one of the variants.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::tdx::{Measurement, Register, Tdx, Variant};
    ///
    /// fn either_kernel(firmware: Measurement, old: Measurement, new: Measurement) -> Tdx {
    ///     Tdx::new()
    ///         .require_mrtd(firmware)
    ///         .require_rtmr1(old)
    ///         .allow_variant(Variant::new().require(Register::Rtmr1, new))
    /// }
    /// ```
    pub fn allow_variant(mut self, variant: Variant) -> Self {
        self.variants.push(variant);
        self
    }

    /// Sets the TCB policy. The default is [`Tcb::up_to_date`].
    pub fn with_tcb(mut self, tcb: Tcb) -> Self {
        self.tcb = tcb;
        self
    }

    /// Sets the maximum age of a quote.
    ///
    /// By default, a quote is accepted until its collateral expires, which is at most 30 days.
    pub const fn with_max_age(mut self, age: Duration) -> Self {
        self.max_age = Some(age);
        self
    }

    /// Returns the validator's own requirements, including those that a later quote has provided.
    fn requirements(&self) -> Variant {
        let Some(local) = self.awaited.as_ref().and_then(Platform::known_measurements) else {
            return self.own.clone();
        };
        let unknown = self.own.unknown.iter();
        unknown.fold(self.own.clone(), |all, register| {
            all.require(*register, local.get(*register))
        })
    }

    /// Describes a mismatch if `measured` matches none of the allowed variants.
    fn mismatch(&self, measured: &Measurements) -> Option<String> {
        let base = self.requirements();
        let has_only_variants = base == Variant::new() && !self.variants.is_empty();
        // If only the variants have requirements, one of them must match.
        let own = (!has_only_variants).then(|| base.clone());
        let variants = self.variants.iter().map(|it| it.overriding(&base));
        let allowed: Vec<Variant> = own.into_iter().chain(variants).collect();
        let mismatches = allowed.iter().map(|it| it.mismatch(measured));
        mismatches.collect::<Option<Vec<_>>>()?.into_iter().next()
    }

    pub(super) fn verify(
        &self,
        evidence: &Evidence,
        now: WallTime,
    ) -> Result<QuoteClaims, InvalidTicket> {
        let collateral = evidence.collateral();
        let collateral = collateral
            .map_err(|_| InvalidTicket::new("the quote's collateral cannot be decoded"))?;
        let verifier = match &self.root {
            Some(root) => QuoteVerifier::new(root.to_vec()),
            None => QuoteVerifier::new_prod(),
        };
        let now = now.as_micros() / 1_000_000;
        let failed = |reason| InvalidTicket::new(format!("quote verification failed: {reason}"));
        let policy = QuotePolicy::claims_only(now);
        let claims = verifier.verify_with_policy(&evidence.quote, collateral, now, &policy);
        let claims = claims.map_err(|error| failed(format!("{error:#}")))?;
        self.tcb.appraise(&claims, now).map_err(failed)?;
        Ok(claims)
    }
}

impl TicketValidator for Tdx {
    fn class(&self) -> TicketClass {
        Self::CLASS
    }

    fn settings(&self) -> String {
        // The pattern is exhaustive, so that a new setting cannot be forgotten.
        let Self {
            variants,
            own: _,
            awaited: _,
            tcb,
            max_age,
            root,
        } = self;
        let own = self.requirements();
        let root = root.as_ref().map(|it| Digest::of("root", &[it]).short());
        format!(
            "required={own:?} variants={variants:?} tcb={tcb:?} max_age={max_age:?} root={root:?}"
        )
    }

    fn validate(&self, ticket: &[u8], holder: &Holder<'_>) -> Result<Expiration, InvalidTicket> {
        let evidence = wire::decode::<Evidence>(ticket);
        let evidence = evidence.map_err(|_| InvalidTicket::new("the ticket is not a quote"))?;
        let now = holder.now();
        let generated_at = evidence.generated_at;
        if generated_at > now + CLOCK_TOLERANCE {
            return Err(InvalidTicket::new(
                "the quote is from the future; check this node's clock",
            ));
        }
        // Use only the verified claims from here on, because many bytes of a quote are not covered
        // by a signature.
        let claims = self.verify(&evidence, now)?;
        let report = claims.report.as_td10();
        let report = report.ok_or(InvalidTicket::new("the quote is not a TDX quote"))?;
        if report.report_data != report_data(holder.id(), holder.network_id(), generated_at) {
            return Err(InvalidTicket::new(
                "the quote was generated for another node",
            ));
        }
        let measured = Measurements::of(report);
        if let Some(reason) = self.mismatch(&measured) {
            return Err(InvalidTicket::new(format!(
                "the trust domain has unexpected measurements: {reason}"
            )));
        }
        let collateral_expiry = Duration::from_secs(claims.earliest_expiration_date);
        let mut expires = WallTime::default() + collateral_expiry;
        if has_grace_period(claims.tcb.status) {
            // Expire the ticket early, so that it is validated again and is rejected once the grace
            // period has ended.
            expires = expires.min(now + REVALIDATION_INTERVAL);
        }
        let oldest = self.max_age.map(|age| generated_at + age);
        Ok(Expiration::At(
            oldest.map_or(expires, |oldest| oldest.min(expires)),
        ))
    }
}

impl fmt::Debug for Tdx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tdx")
            .field("required", &self.requirements())
            .field("variants", &self.variants)
            .field("tcb", &self.tcb)
            .finish_non_exhaustive()
    }
}
