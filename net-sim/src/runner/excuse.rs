//! The outcomes that a scenario's checks permit although the application would notice them.

/// A named reason for which a check accepts an outcome that it would otherwise report.
///
/// A scenario lists its excuses in [`Scenario::excuses`](super::Scenario::excuses), and calls
/// [`reached`](crate::reached) with the name whenever it applies one. A campaign prints how often
/// each was applied, so that an excuse cannot hide a defect unnoticed.
///
/// # Examples
/// ```
/// use smalti_sim::campaign::Excuse;
///
/// const NO_MAJORITY: Excuse = Excuse {
///     name: "a write failed without a majority",
///     basis: "availability requires a majority",
///     out_of: Some("writes"),
///     limit_ppm: 100_000,
/// };
///
/// # let (has_failed, has_majority) = (true, false);
/// smalti_sim::reached("writes");
/// if has_failed {
///     assert!(!has_majority, "a write has failed");
///     smalti_sim::reached(NO_MAJORITY.name);
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Excuse {
    /// The coverage point that counts the uses of the excuse.
    pub name: &'static str,
    /// The documented timeout, assumption or open defect that justifies the excuse.
    pub basis: &'static str,
    /// The coverage point that counts all operations to which the excuse could apply, or `None` if
    /// it applies to a whole run.
    pub out_of: Option<&'static str>,
    /// The maximum share of those operations or runs that may be excused, in parts per million. A
    /// campaign of at least 1,000 seeds fails if the share is higher.
    pub limit_ppm: u32,
}
