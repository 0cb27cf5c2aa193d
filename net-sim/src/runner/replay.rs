//! The file format for a shrunk failure.

use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::Options;

/// All inputs that determine a run.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Replay {
    /// The name of the test or scenario.
    pub(crate) name: String,
    pub(crate) seed: u64,
    pub(crate) options: Options,
}

impl Replay {
    /// Reads a file, which must belong to the test or scenario `name`.
    pub(crate) fn load(file: &Path, name: &str) -> Result<Self, String> {
        let path = file.display();
        let bytes = fs::read(file).map_err(|error| format!("failed to read {path}: {error}"))?;
        let replay: Self = serde_json::from_slice(&bytes)
            .map_err(|error| format!("{path} is not a replay file: {error}"))?;
        if replay.name != name {
            return Err(format!("{path} belongs to {}, not to {name}", replay.name));
        }
        Ok(replay)
    }

    pub(crate) fn save(&self, file: &Path) -> Result<(), String> {
        let write = || fs::write(file, serde_json::to_string_pretty(self)? + "\n");
        write().map_err(|error| format!("failed to write {}: {error}", file.display()))
    }
}
