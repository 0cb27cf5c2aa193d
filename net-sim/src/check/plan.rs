//! Reads the settings of `check` from environment variables.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{LOG, regressions};
use crate::Seeds;
use crate::runner::{Batch, Options, Replay, parse_duration};
use crate::seeds::{new_seeds, parse_range};

/// The effort after which shrinking stops. Both limits must be reached.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShrinkLimit {
    pub(super) time: Duration,
    pub(super) attempts: u32,
}

impl ShrinkLimit {
    /// The number of attempts gives a slow test or an unoptimised build a useful report too.
    const DEFAULT: Self = Self {
        time: Duration::from_secs(20),
        attempts: 60,
    };

    pub(super) fn is_reached(self, elapsed: Duration, attempts: u32) -> bool {
        elapsed >= self.time && attempts >= self.attempts
    }
}

/// The seeds to run and the settings for running them.
#[derive(Debug)]
pub(super) struct CheckPlan {
    pub(super) batch: Batch,
    /// The options of each run, which differ from the default only if a shrunk run is replayed.
    pub(super) options: Options,
    /// The log filter, which is set only if a single seed is replayed.
    pub(super) log: Option<String>,
    pub(super) shrinking: ShrinkLimit,
    /// The file in which failing seeds are saved.
    pub(super) regressions: Option<PathBuf>,
}

/// A function that returns the value of an environment variable.
struct Variables<F>(F);

impl<F: Fn(&str) -> Option<String>> Variables<F> {
    fn parse<T, E: Display>(
        &self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<Option<T>, String> {
        let parse = |text: String| parse(&text).map_err(|error| format!("{name}={text}: {error}"));
        self.0(name).map(parse).transpose()
    }
}

impl CheckPlan {
    /// Returns the plan for the test `name`, which runs `count` seeds by default.
    pub(super) fn read(
        name: &str,
        count: u64,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, String> {
        let environment = Variables(&variable);
        let limit = environment.parse("SMALTI_FOR", |text| match parse_duration(text) {
            // A test would pass without running a seed.
            Ok(Duration::ZERO) => Err("the duration must be positive"),
            parsed => parsed,
        })?;
        let seeds = environment.parse("SMALTI_SEEDS", |text| match text.parse() {
            Ok(count @ 1..) => Ok(0..count),
            _ => parse_range(text),
        })?;
        let shrinking = environment.parse("SMALTI_SHRINK", parse_duration)?;
        let mut plan = Self {
            batch: Batch {
                name: name.to_owned(),
                seeds: seeds.or(limit.map(|_| new_seeds())).unwrap_or(0..count),
                jobs: environment.parse("SMALTI_JOBS", str::parse)?,
                limit,
                stops_at_failure: true,
                seeds_option: "SMALTI_SEEDS=".to_owned(),
                ..Batch::default()
            },
            options: Options::default(),
            log: None,
            shrinking: shrinking.map_or(ShrinkLimit::DEFAULT, |time| ShrinkLimit {
                time,
                attempts: 0,
            }),
            regressions: None,
        };
        let mut replayed = environment.parse("SMALTI_SEED", |text| {
            let seeds = text
                .parse::<Seeds>()
                .ok()
                .filter(|seeds| seeds.count() == 1);
            let seed = seeds.map(|seeds| seeds.first());
            seed.ok_or("invalid seed; use a number like 17")
        })?;
        if let Some(file) = variable("SMALTI_REPLAY") {
            let replay = Replay::load(Path::new(&file), name);
            let replay = replay.map_err(|error| format!("SMALTI_REPLAY: {error}"))?;
            replayed = Some(replay.seed);
            plan.options = replay.options;
        }
        if let Some(seed) = replayed {
            plan.batch.first.insert(seed);
            plan.batch.seeds = 0..0;
            plan.batch.limit = None;
            plan.log = Some(variable("SMALTI_LOG").unwrap_or_else(|| LOG.to_owned()));
            return Ok(plan);
        }
        plan.regressions = match variable("SMALTI_REGRESSIONS") {
            Some(file) => (file != "off").then(|| file.into()),
            None => variable("CARGO_MANIFEST_DIR")
                .map(|package| Path::new(&package).join(regressions::FILE_NAME)),
        };
        if let Some(file) = &plan.regressions {
            plan.batch.first = regressions::load(file, name)?;
        }
        Ok(plan)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::num::NonZeroUsize;

    use super::*;

    /// Returns the plan for a test with 100 seeds.
    pub(in crate::check) fn plan(variables: &[(&str, &str)]) -> Result<CheckPlan, String> {
        CheckPlan::read("it_balances", 100, |name| {
            let found = variables.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn the_environment_decides_which_seeds_are_run() {
        let batch = |variables: &[_]| plan(variables).unwrap().batch;
        assert_eq!(batch(&[]).seeds, 0..100);
        assert_eq!(batch(&[("SMALTI_SEEDS", "20")]).seeds, 0..20);
        assert_eq!(batch(&[("SMALTI_JOBS", "3")]).jobs, NonZeroUsize::new(3));
        let both = batch(&[("SMALTI_FOR", "10m"), ("SMALTI_SEEDS", "7..50")]);
        assert_eq!(both.seeds, 7..50);
        assert_eq!(both.limit, Some(Duration::from_secs(600)));
        let one = plan(&[("SMALTI_SEED", "17"), ("SMALTI_SEEDS", "5..9")]).unwrap();
        assert!(one.batch.first.iter().eq(&[17]) && one.batch.seeds.is_empty());
        assert_eq!(one.log.as_deref(), Some(LOG));
    }

    #[test]
    fn shrinking_has_sixty_attempts_unless_a_time_is_set() {
        let seconds = Duration::from_secs;
        let default = plan(&[]).unwrap().shrinking;
        assert!(!default.is_reached(seconds(500), 59) && !default.is_reached(seconds(19), 500));
        assert!(default.is_reached(seconds(20), 60));
        let timed = plan(&[("SMALTI_SHRINK", "5s")]).unwrap().shrinking;
        assert!(timed.is_reached(seconds(5), 1) && !timed.is_reached(seconds(4), 500));
    }

    #[test]
    fn each_timed_run_uses_new_seeds() {
        let seeds = || plan(&[("SMALTI_FOR", "1h")]).unwrap().batch.seeds;
        assert_ne!(seeds(), seeds());
    }

    #[test]
    fn seeds_are_saved_in_the_package_unless_that_is_disabled() {
        let package = ("CARGO_MANIFEST_DIR", "/nowhere");
        let file = |variables: &[_]| plan(variables).unwrap().regressions;
        let default = Path::new("/nowhere/smalti-regressions.txt");
        assert_eq!(file(&[package]).as_deref(), Some(default));
        assert_eq!(file(&[package, ("SMALTI_REGRESSIONS", "off")]), None);
    }

    #[test]
    fn invalid_environment_variables_are_rejected() {
        for (name, value) in [
            ("SMALTI_SEED", "x"),
            ("SMALTI_SEED", "18446744073709551615"),
            ("SMALTI_SEEDS", "9..5"),
            ("SMALTI_SEEDS", "0"),
            ("SMALTI_JOBS", "0"),
            ("SMALTI_FOR", "10"),
            ("SMALTI_FOR", "0s"),
            ("SMALTI_FOR", ""),
            ("SMALTI_SHRINK", "long"),
            ("SMALTI_FOR", "9999999999999999999h"),
            ("SMALTI_REPLAY", "/nowhere.json"),
        ] {
            let reason = plan(&[(name, value)]).unwrap_err();
            assert!(
                reason.starts_with(name) && reason.contains(value),
                "{reason}"
            );
        }
    }
}
