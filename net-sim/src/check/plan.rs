//! Reads the settings of `check` from environment variables.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use super::LOG;
use crate::reduced::Reduced;
use crate::seeds::parse_range;

/// The seeds to run and the settings for running them.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct CheckPlan {
    pub(super) seeds: Range<u64>,
    /// The real time after which no further run starts.
    pub(super) limit: Option<Duration>,
    /// The log filter, which is set only when a single seed is replayed. Without a filter, the
    /// first seed runs twice to check determinism.
    pub(super) log: Option<String>,
    /// The shrunk run to replay.
    pub(super) reduced: Option<Reduced>,
    /// The time limit for shrinking a failure.
    pub(super) shrinking: Duration,
}

const SHRINKING: Duration = Duration::from_secs(20);

impl CheckPlan {
    pub(super) fn read(
        count: u64,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, String> {
        let duration = |name| {
            let parse = |text: String| {
                parse_duration(&text).ok_or_else(|| {
                    format!("{name}={text} is not a duration; use a form like 90s, 10m or 2h")
                })
            };
            variable(name).map(parse).transpose()
        };
        let mut plan = Self {
            seeds: 0..count,
            limit: None,
            log: None,
            reduced: None,
            shrinking: duration("SMALTI_SHRINK")?.unwrap_or(SHRINKING),
        };
        if let Some(limit) = duration("SMALTI_FOR")? {
            plan = Self {
                seeds: 0..u64::MAX,
                limit: Some(limit),
                ..plan
            };
        }
        if let Some(text) = variable("SMALTI_SEEDS") {
            let count = text.parse().ok().filter(|count| *count > 0);
            let seeds = count.map_or_else(|| parse_range(&text), |count| Ok(0..count));
            plan.seeds = seeds.map_err(|error| format!("SMALTI_SEEDS={text}: {error}"))?;
        }
        let log = || Some(variable("SMALTI_LOG").unwrap_or_else(|| LOG.to_owned()));
        if let Some(file) = variable("SMALTI_REPLAY") {
            let reduced = Reduced::load(Path::new(&file));
            let reduced = reduced.map_err(|error| {
                format!("SMALTI_REPLAY is not a replay file from a failed test: {error}")
            })?;
            return Ok(Self {
                seeds: reduced.seed..reduced.seed + 1,
                limit: None,
                log: log(),
                reduced: Some(reduced),
                ..plan
            });
        }
        if let Some(text) = variable("SMALTI_SEED") {
            let seed: u64 = text
                .parse()
                .ok()
                .filter(|seed| *seed < u64::MAX)
                .ok_or_else(|| {
                    format!("SMALTI_SEED={text} is not a valid seed; use a number like 17")
                })?;
            return Ok(Self {
                seeds: seed..seed + 1,
                limit: None,
                log: log(),
                ..plan
            });
        }
        Ok(plan)
    }
}

fn parse_duration(text: &str) -> Option<Duration> {
    let unit = text.chars().next_back()?;
    let seconds = match unit {
        's' => 1,
        'm' => 60,
        'h' => 3_600,
        _ => return None,
    };
    let count: u64 = text[..text.len() - 1].parse().ok()?;
    count.checked_mul(seconds).map(Duration::from_secs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(variables: &[(&str, &str)]) -> Result<CheckPlan, String> {
        CheckPlan::read(100, |name| {
            let found = variables.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn the_environment_decides_which_seeds_are_run() {
        let all = |seeds, limit: Option<u64>| {
            Ok(CheckPlan {
                seeds,
                limit: limit.map(Duration::from_secs),
                log: None,
                reduced: None,
                shrinking: SHRINKING,
            })
        };
        assert_eq!(plan(&[]), all(0..100, None));
        assert_eq!(plan(&[("SMALTI_SEEDS", "20")]), all(0..20, None));
        assert_eq!(plan(&[("SMALTI_SEEDS", "5..9")]), all(5..9, None));
        assert_eq!(plan(&[("SMALTI_FOR", "10m")]), all(0..u64::MAX, Some(600)));
        let both = [("SMALTI_FOR", "90s"), ("SMALTI_SEEDS", "7..50")];
        assert_eq!(plan(&both), all(7..50, Some(90)));
        let one = plan(&[("SMALTI_SEED", "17"), ("SMALTI_SEEDS", "5..9")]).unwrap();
        assert_eq!((one.seeds, one.log.as_deref()), (17..18, Some(LOG)));
    }

    #[test]
    fn invalid_environment_variables_are_rejected() {
        for (name, value) in [
            ("SMALTI_SEED", "x"),
            ("SMALTI_SEED", "18446744073709551615"),
            ("SMALTI_SEEDS", "9..5"),
            ("SMALTI_SEEDS", "0"),
            ("SMALTI_FOR", "10"),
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
