//! The two tiers of tests.

/// Returns `quick` in the quick tier of tests, and `long` in the long tier.
///
/// A test with random inputs uses this function to select its number of cases. The environment
/// variable `SMALTI_TIER` selects the tier, so that both tiers can run the same binary.
///
/// # Panics
/// Panics if `SMALTI_TIER` is set to a value other than `quick` or `long`.
pub fn by_tier<T>(quick: T, long: T) -> T {
    match std::env::var_os("SMALTI_TIER") {
        None => quick,
        Some(tier) if tier == "quick" => quick,
        Some(tier) if tier == "long" => long,
        Some(tier) => panic!("SMALTI_TIER is {tier:?}; set it to `quick` or `long`"),
    }
}
