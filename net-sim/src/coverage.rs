//! Coverage points, which record that a run reached an important but rare state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use serde::{Deserialize, Deserializer, Serialize};

use crate::cluster::CurrentRun;
use crate::interrupt::lock;
use crate::runner::Milestones;

/// Records that the current run has reached a coverage point, such as a failover during a transfer.
///
/// [`check`](crate::check()) fails if no seed has reached a [declared coverage
/// point](crate::Simulation::coverage_points), because that state is untested. Outside a
/// simulation, this function does nothing.
///
/// # Examples
/// ```
/// # let was_retried = true;
/// if was_retried {
///     smalti_sim::reached("a transfer was retried");
/// }
/// ```
pub fn reached(state: &'static str) {
    if let Some(run) = CurrentRun::get() {
        run.lock().coverage.reach(state);
    }
}

/// A counter for each coverage point.
///
/// # Examples
/// ```
/// use smalti_sim::Coverage;
///
/// let mut coverage = Coverage::default();
/// coverage.expect("failover");
/// coverage.reach("retry");
/// assert_eq!(coverage.count("retry"), 1);
/// assert_eq!(coverage.unreached().collect::<Vec<_>>(), ["failover"]);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coverage {
    #[serde(deserialize_with = "deserialize_points")]
    points: BTreeMap<&'static str, u64>,
    pub(crate) milestones: Milestones,
}

impl Coverage {
    /// Declares `state` as a coverage point without counting it as reached.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::Coverage;
    /// let mut coverage = Coverage::default();
    /// coverage.expect("failover");
    /// assert_eq!(coverage.unreached().next(), Some("failover"));
    /// ```
    pub fn expect(&mut self, state: &'static str) {
        self.points.entry(state).or_default();
    }

    /// Records that `state` was reached once.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::Coverage;
    /// let mut coverage = Coverage::default();
    /// coverage.reach("retry");
    /// assert_eq!(coverage.count("retry"), 1);
    /// ```
    pub fn reach(&mut self, state: &'static str) {
        self.reach_times(state, 1);
    }

    /// Records that `state` was reached `times` times.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::Coverage;
    /// let mut coverage = Coverage::default();
    /// coverage.reach_times("retry", 3);
    /// assert_eq!(coverage.count("retry"), 3);
    /// ```
    pub fn reach_times(&mut self, state: &'static str, times: u64) {
        if times > 0 {
            *self.points.entry(state).or_default() += times;
        }
    }

    /// Returns the number of times that `state` was reached.
    #[must_use]
    pub fn count(&self, state: &str) -> u64 {
        self.points.get(state).copied().unwrap_or_default()
    }

    /// Adds the coverage points and counts of `other`.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::Coverage;
    /// let mut total = Coverage::default();
    /// let mut run = Coverage::default();
    /// total.reach("retry");
    /// run.reach("retry");
    /// total.add(&run);
    /// assert_eq!(total.count("retry"), 2);
    /// ```
    pub fn add(&mut self, other: &Self) {
        for (state, times) in &other.points {
            *self.points.entry(state).or_default() += times;
        }
    }

    /// Adds the coverage points and milestones of one run, and counts each at most once.
    pub(crate) fn add_once(&mut self, run: &Self) {
        for (state, times) in &run.points {
            *self.points.entry(state).or_default() += u64::from(*times > 0);
        }
        self.milestones.add(run.milestones.reached());
    }

    /// Returns the reached coverage points and their counts, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let all = self.points.iter().map(|(state, times)| (*state, *times));
        all.filter(|(_, times)| *times > 0)
    }

    /// Returns the coverage points that were [declared](Self::expect) but not reached.
    pub fn unreached(&self) -> impl Iterator<Item = &'static str> {
        let all = self.points.iter();
        all.filter(|(_, times)| **times == 0)
            .map(|(state, _)| *state)
    }
}

/// Reads the counters of another process. Each distinct name is allocated once and never freed.
fn deserialize_points<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<&'static str, u64>, D::Error> {
    static NAMES: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());
    let mut points = BTreeMap::new();
    for (name, count) in BTreeMap::<String, u64>::deserialize(deserializer)? {
        let mut names = lock(&NAMES);
        let name = names.get(&*name).copied().unwrap_or_else(|| name.leak());
        names.insert(name);
        points.insert(name, count);
    }
    Ok(points)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coverage_of_two_runs_adds_up() {
        let mut coverage = Coverage::default();
        coverage.reach("a");
        coverage.reach_times("b", 0);
        let mut other = coverage.clone();
        other.reach_times("c", 3);
        coverage.add(&other);
        assert_eq!(coverage.iter().collect::<Vec<_>>(), [("a", 2), ("c", 3)]);
        assert_eq!(coverage.count("b"), 0);
        coverage.expect("a");
        coverage.expect("d");
        assert_eq!(coverage.unreached().collect::<Vec<_>>(), ["d"]);
    }
}
