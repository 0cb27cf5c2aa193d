//! Application-defined fault injection, which makes rare cases frequent in simulations.

use std::cell::Cell;

/// A function that decides whether the injection point with the given name fires.
pub type BuggifyHook = fn(&'static str) -> bool;

thread_local! {
    static HOOK: Cell<Option<BuggifyHook>> = const { Cell::new(None) };
}

/// Returns whether the application should take a rare code path at the injection point `point`.
///
/// The result is occasionally `true` in a simulation, and always `false` in production. The
/// technique comes from FoundationDB (Zhou et al., SIGMOD 2021, section 4). Use it for cases that
/// are legal but rarely occur naturally, such as a batch of one item, a short timeout or a delayed
/// task.
///
/// Each name is a separate point. A point is enabled in a quarter of all runs, and an enabled point
/// fires on a quarter of its calls. Both decisions are derived from the seed.
///
/// # Examples
/// ```
/// let batch_size = if smalti::buggify("batches of one") { 1 } else { 1_000 };
/// assert_eq!(batch_size, 1_000, "points never fire outside a simulation");
/// ```
#[must_use]
pub fn buggify(point: &'static str) -> bool {
    HOOK.get().is_some_and(|decide| decide(point))
}

/// Sets the decision function of this thread, and returns the previous one. `None` disables all
/// points. This function is intended for simulators.
pub fn set_hook(decide: Option<BuggifyHook>) -> Option<BuggifyHook> {
    HOOK.replace(decide)
}
