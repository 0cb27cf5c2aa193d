//! The file format for a shrunk failure.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::arguments::Shape;
use super::{Options, Scenario, UsageError};
use crate::cluster::OperationId;
use crate::faults::FaultSchedule;

/// All inputs that determine a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Schedule {
    pub(super) scenario: String,
    pub(super) seed: u64,
    #[serde(flatten)]
    pub(super) shape: Shape,
    pub(super) operations: Option<BTreeSet<OperationId>>,
    pub(super) faults: FaultSchedule,
}

impl Schedule {
    /// Reads a file, which must belong to `seed` and to the single `selected` scenario.
    pub(super) fn load(
        file: &Path,
        selected: &[&dyn Scenario],
        seed: u64,
    ) -> Result<Self, UsageError> {
        let usage_error = |cause: String| UsageError::Schedule {
            file: file.to_owned(),
            cause,
        };
        let bytes =
            fs::read(file).map_err(|error| usage_error(format!("failed to read: {error}")))?;
        let schedule: Self = serde_json::from_slice(&bytes)
            .map_err(|error| usage_error(format!("invalid schedule: {error}")))?;
        let matches_name = |scenario: &&dyn Scenario| scenario.name() == schedule.scenario;
        if !selected.iter().all(matches_name) || schedule.seed != seed {
            return Err(usage_error(format!(
                "belongs to {} with seed {}",
                schedule.scenario, schedule.seed
            )));
        }
        Ok(schedule)
    }

    pub(super) fn save(&self, file: &Path) -> Result<(), UsageError> {
        let usage_error = |cause| UsageError::Schedule {
            file: file.to_owned(),
            cause,
        };
        let text = serde_json::to_string_pretty(self)
            .map_err(|error| usage_error(format!("failed to serialize: {error}")))?;
        fs::write(file, text + "\n")
            .map_err(|error| usage_error(format!("failed to write: {error}")))
    }

    pub(super) fn apply_to(self, options: &mut Options) {
        *options = Options {
            lines: std::mem::take(&mut options.lines),
            operations: self.operations,
            faults: Some(self.faults),
            ..self.shape.options()
        };
    }
}
