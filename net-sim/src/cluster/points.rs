//! The rare things that happen where an application asks [`buggify`](smalti_core::buggify()).

use rand_chacha::ChaCha8Rng;

use super::current::CurrentRun;
use super::operations::operation_enabled;
use crate::rng::chance;

/// How many runs in a million a point is live in, and how often it happens there.
const LIVE_PPM: u32 = 250_000;
const HAPPENS_PPM: u32 = 250_000;

/// A point of an application that was asked for in this run.
pub(super) struct Point {
    rng: ChaCha8Rng,
    is_live: bool,
}

/// Decides by the seed, and makes an operation of it, which can be left out of a failure.
pub(super) fn decide(name: &'static str) -> bool {
    let Some(run) = CurrentRun::get() else {
        return false;
    };
    let happens = {
        let state = &mut *run.lock();
        let point = state.points.entry(name).or_insert_with(|| {
            let mut rng = state.streams.stream(&format!("point {name}"));
            let is_live = chance(&mut rng, LIVE_PPM);
            Point { rng, is_live }
        });
        point.is_live && chance(&mut point.rng, HAPPENS_PPM)
    };
    happens && operation_enabled(format_args!("buggify: {name}"))
}
