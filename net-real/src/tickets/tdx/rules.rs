//! Says which trust domains let a node in.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use dcap_qvl::tcb_info::TcbStatus;
use dcap_qvl::verify::QuoteVerifier;
use dcap_qvl::{Policy, QuoteClaims, QuotePolicy};
use smalti_base::time::{Duration, WallTime};
use smalti_base::{unique_id, wire};
use smalti_core::tickets::{Expiration, Holder, InvalidTicket, TicketClass, TicketValidator};

use super::evidence::{Evidence, report_data};
use super::measurement::{Measurement, Measurements, Register};
use super::node::own_measurements;
use super::platform::{Platform, platform};

/// The clocks of a trust domain and of whoever checks it may differ by so much.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);

/// Quotes of machines that are out of date are judged so often.
const JUDGED_EVERY: Duration = Duration::from_secs(3_600);

/// The trust domains that let a node in: of a genuine and current machine, not open to debuggers, with the measurements that are required.
///
/// Those who check quotes ask no server: the ticket has Intel's statements with it. It expires when they do.
#[derive(Clone)]
#[must_use]
pub struct Tdx {
    variants: Vec<Variant>,
    own: Variant,
    tcb: Tcb,
    max_age: Option<Duration>,
    root: Option<Arc<[u8]>>,
}

/// The measurements that a trust domain must have. Others may be any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Variant {
    required: BTreeMap<Register, Measurement>,
    /// Those that must be as on this machine, which has none.
    unknown: BTreeSet<Register>,
}

impl Variant {
    /// Whichever.
    pub fn new() -> Self {
        Self::default()
    }

    /// Requires this measurement in this register.
    pub fn require(mut self, register: Register, measurement: Measurement) -> Self {
        self.unknown.remove(&register);
        self.required.insert(register, measurement);
        self
    }

    /// These measurements, and those of `base` for all other registers.
    fn over(&self, base: &Self) -> Self {
        let required = self.required.iter();
        required.fold(base.clone(), |all, (register, measurement)| {
            all.require(*register, *measurement)
        })
    }

    /// The first that is another, in words.
    fn difference(&self, measured: &Measurements) -> Option<String> {
        if !self.unknown.is_empty() {
            let why = "this node's own measurements are required, and it runs in no trust domain";
            return Some(why.to_owned());
        }
        let mut required = self.required.iter();
        let other = required.find(|(register, expected)| measured.get(**register) != **expected);
        other.map(|(register, _)| format!("{register} is {}", measured.get(*register)))
    }
}

/// How current the microcode and the firmware of a machine must be. Default: without known gaps.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Tcb {
    out_of_date_for: Option<Duration>,
    needs_configuration: bool,
    rejected: Vec<String>,
    min_evaluation: Option<u32>,
}

impl Tcb {
    /// Without known gaps.
    pub fn up_to_date() -> Self {
        Self::default()
    }

    /// Also accepts machines with known gaps, until `patience` after the date that Intel gives their state (`tcbDate`). That date says how recent the machine's fixes are.
    /// It lies months before the day on which the machine became out of date, so start with a year.
    pub const fn or_out_of_date_for(mut self, patience: Duration) -> Self {
        self.out_of_date_for = Some(patience);
        self
    }

    /// Takes machines whose known gaps are closed by their configuration or by software, which nobody can check from outside.
    pub const fn or_to_be_configured(mut self) -> Self {
        self.needs_configuration = true;
        self
    }

    /// Refuses machines with this gap, such as `INTEL-SA-00334`, whatever else is allowed.
    pub fn reject_advisory(mut self, advisory: impl Into<String>) -> Self {
        self.rejected.push(advisory.into());
        self
    }

    /// Refuses statements of Intel that are older than this evaluation, though they have not expired.
    pub const fn with_min_evaluation(mut self, number: u32) -> Self {
        self.min_evaluation = Some(number);
        self
    }

    fn policy(&self, now: u64) -> QuotePolicy {
        // The machines that one can rent are of several sockets, have their keys cached by Intel, and use hyperthreads.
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
        if let Some(patience) = self.out_of_date_for {
            policy = policy
                .allow_status(TcbStatus::OutOfDate)
                .platform_grace_period(patience)
                .qe_grace_period(patience);
        }
        match self.min_evaluation {
            Some(number) => policy.min_tcb_eval_data_number(number),
            None => policy,
        }
    }
}

impl Default for Tdx {
    fn default() -> Self {
        Self::new()
    }
}

impl Tdx {
    /// The class of tickets that are quotes.
    pub const CLASS: TicketClass = unique_id!("smalti.ticket.tdx");

    /// Any trust domain of a current machine, whatever runs in it.
    pub fn new() -> Self {
        Self::on(platform())
    }

    /// Any trust domain for whose machine this platform's root vouches.
    pub fn on(platform: &Platform) -> Self {
        Self {
            variants: Vec::new(),
            own: Variant::new(),
            tcb: Tcb::default(),
            max_age: None,
            root: platform.root.clone(),
        }
    }

    fn require(mut self, register: Register, measurement: impl Into<Measurement>) -> Self {
        self.own = self.own.require(register, measurement.into());
        self
    }

    /// Requires this firmware.
    pub fn require_mrtd(self, measurement: Measurement) -> Self {
        self.require(Register::Mrtd, measurement)
    }

    /// Requires this measurement in RTMR0.
    pub fn require_rtmr0(self, measurement: Measurement) -> Self {
        self.require(Register::Rtmr0, measurement)
    }

    /// Requires this measurement in RTMR1.
    pub fn require_rtmr1(self, measurement: Measurement) -> Self {
        self.require(Register::Rtmr1, measurement)
    }

    /// Requires this measurement in RTMR2.
    pub fn require_rtmr2(self, measurement: Measurement) -> Self {
        self.require(Register::Rtmr2, measurement)
    }

    /// Requires this measurement in RTMR3.
    pub fn require_rtmr3(self, measurement: Measurement) -> Self {
        self.require(Register::Rtmr3, measurement)
    }

    fn require_own(mut self, register: Register) -> Self {
        match own_measurements() {
            Ok(own) => self.require(register, own.get(register)),
            Err(error) => {
                tracing::warn!(
                    %error,
                    "failed to read this node's TDX measurements; rejecting all peers"
                );
                self.own.required.remove(&register);
                self.own.unknown.insert(register);
                self
            }
        }
    }

    /// Requires the firmware that this process runs on. Where it runs in no trust domain, nobody is let in.
    pub fn require_own_mrtd(self) -> Self {
        self.require_own(Register::Mrtd)
    }

    /// Requires the RTMR0 of this process, as [`require_own_mrtd`](Self::require_own_mrtd) does.
    pub fn require_own_rtmr0(self) -> Self {
        self.require_own(Register::Rtmr0)
    }

    /// Requires the RTMR1 of this process, as [`require_own_mrtd`](Self::require_own_mrtd) does.
    pub fn require_own_rtmr1(self) -> Self {
        self.require_own(Register::Rtmr1)
    }

    /// Requires the RTMR2 of this process, as [`require_own_mrtd`](Self::require_own_mrtd) does.
    pub fn require_own_rtmr2(self) -> Self {
        self.require_own(Register::Rtmr2)
    }

    /// Takes trust domains with these measurements too: for a rolling change of the image. Of registers that the variant does not name the same is required as otherwise.
    pub fn allow_variant(mut self, variant: Variant) -> Self {
        self.variants.push(variant);
        self
    }

    /// How current machines must be. Default: [`Tcb::up_to_date`].
    pub fn with_tcb(mut self, tcb: Tcb) -> Self {
        self.tcb = tcb;
        self
    }

    /// Takes quotes for so long after they were made. Default: until Intel's statements expire, which is 30 days at most.
    pub const fn with_max_age(mut self, age: Duration) -> Self {
        self.max_age = Some(age);
        self
    }

    /// What is other than in all that is allowed, in words.
    fn difference(&self, measured: &Measurements) -> Option<String> {
        let is_open = self.own == Variant::new() && !self.variants.is_empty();
        // Where nothing is required but by variants, it takes one of them.
        let own = (!is_open).then(|| self.own.clone());
        let variants = self.variants.iter().map(|it| it.over(&self.own));
        let allowed: Vec<Variant> = own.into_iter().chain(variants).collect();
        let differences = allowed.iter().map(|it| it.difference(measured));
        differences.collect::<Option<Vec<_>>>()?.into_iter().next()
    }

    pub(super) fn verify(
        &self,
        evidence: &Evidence,
        now: WallTime,
    ) -> Result<QuoteClaims, InvalidTicket> {
        let collateral = evidence.collateral();
        let collateral = collateral
            .map_err(|_| InvalidTicket::new("what should prove the quote cannot be read"))?;
        let verifier = match &self.root {
            Some(root) => QuoteVerifier::new(root.to_vec()),
            None => QuoteVerifier::new_prod(),
        };
        let now = now.as_micros() / 1_000_000;
        let policy = self.tcb.policy(now);
        let verified =
            verifier.verify_with_policy(&evidence.quote, collateral, now, &policy as &dyn Policy);
        verified.map_err(|error| InvalidTicket::new(format!("the quote is not good: {error:#}")))
    }
}

impl TicketValidator for Tdx {
    fn class(&self) -> TicketClass {
        Self::CLASS
    }

    fn validate(&self, ticket: &[u8], holder: &Holder<'_>) -> Result<Expiration, InvalidTicket> {
        let evidence = wire::decode::<Evidence>(ticket);
        let evidence = evidence.map_err(|_| InvalidTicket::new("the ticket is no quote"))?;
        let (now, made_at) = (holder.now(), evidence.made_at);
        if made_at > now + CLOCK_TOLERANCE {
            return Err(InvalidTicket::new(
                "the quote is from the future: is this node's clock right?",
            ));
        }
        // Only what was verified is looked at from here on: much of a quote's bytes no signature covers.
        let claims = self.verify(&evidence, now)?;
        let report = claims.report.as_td10();
        let report = report.ok_or(InvalidTicket::new("the quote is not of a trust domain"))?;
        if report.report_data != report_data(holder.id(), holder.network_id(), made_at) {
            return Err(InvalidTicket::new("the quote was made for another node"));
        }
        let measured = Measurements::of(report);
        if let Some(why) = self.difference(&measured) {
            return Err(InvalidTicket::new(format!(
                "other software runs in the trust domain: {why}"
            )));
        }
        let proved_for = Duration::from_secs(claims.earliest_expiration_date);
        let mut expires = WallTime::default() + proved_for;
        if claims.tcb.status == TcbStatus::OutOfDate {
            // It is judged again then, and refused once that has lasted too long.
            expires = expires.min(now + JUDGED_EVERY);
        }
        let oldest = self.max_age.map(|age| made_at + age);
        Ok(Expiration::At(
            oldest.map_or(expires, |oldest| oldest.min(expires)),
        ))
    }
}

impl fmt::Debug for Tdx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tdx")
            .field("required", &self.own)
            .field("variants", &self.variants)
            .field("tcb", &self.tcb)
            .finish_non_exhaustive()
    }
}
