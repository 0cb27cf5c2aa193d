//! Decides the results of [`buggify`](smalti_core::buggify()) in a run.

use rand_chacha::ChaCha8Rng;

use super::current::CurrentRun;
use super::operations::operation_enabled;
use crate::rng::chance;

/// The probability that a `buggify` point is active in a run. An active point fires with the
/// probability `FIRE_PPM` on each call.
const ACTIVE_PPM: u32 = 250_000;
const FIRE_PPM: u32 = 250_000;

/// The state of a `buggify` point that was called in this run.
pub(super) struct BuggifyPoint {
    rng: ChaCha8Rng,
    is_active: bool,
}

/// Decides from the seed whether the point `name` fires. Each firing is recorded as an operation,
/// so that shrinking can skip it.
pub(super) fn decide(name: &'static str) -> bool {
    let Some(run) = CurrentRun::get() else {
        return false;
    };
    let fires = {
        let state = &mut *run.lock();
        let point = state.buggify_points.entry(name).or_insert_with(|| {
            let mut rng = state.streams.stream(&format!("point {name}"));
            let is_active = chance(&mut rng, ACTIVE_PPM);
            BuggifyPoint { rng, is_active }
        });
        point.is_active && chance(&mut point.rng, FIRE_PPM)
    };
    fires && operation_enabled(format_args!("buggify: {name}"))
}
