//! The writes that require the new version, which must be rejected while a voter lacks it.

use std::error::Error;

use futures_util::future::join;
use smalti_core::collections::{CollectionConfig, Map, MapWriter, WriteError};
use smalti_core::groups::{CommandError, StateMachine};
use smalti_core::logs::{Log, LogError};
use smalti_core::{Group, Network};

use super::application::AppVersion;
use super::reports::NewWrites;

/// A map and a log whose writes require the application's version.
pub(super) struct VersionedCollections<V: AppVersion> {
    map: MapWriter<u32, V::Note>,
    log: Log<V::Note>,
}

impl<V: AppVersion> VersionedCollections<V> {
    pub(super) async fn open(
        network: &Network,
        config: CollectionConfig,
    ) -> Result<Self, Box<dyn Error>> {
        let config = config.with_version(V::Machine::VERSION);
        let map =
            Map::<u32, V::Note>::builder(network, "versioned map").with_config(config.clone());
        let log = Log::builder(network, "versioned log").with_config(config);
        let (map, log) = join(map.online_writer(), log.online_writer()).await;
        Ok(Self {
            map: map?,
            log: log?,
        })
    }

    /// Submits `command` to the group, and writes to the map and the log.
    pub(super) async fn try_writes(
        &self,
        group: &Group<V::Machine>,
        command: <V::Machine as StateMachine>::Command,
        writer: u32,
    ) -> Result<NewWrites, String> {
        let mut writes = NewWrites::default();
        record(&mut writes, "group", group.execute(command).await.err())?;
        let number = u64::from(writer);
        match self.map.insert(writer, V::note(number)).await {
            Ok(_) => record::<()>(&mut writes, "map", None)?,
            Err(WriteError::Command(error)) => record(&mut writes, "map", Some(*error))?,
            Err(error) => return Err(format!("map: {error}")),
        }
        match self.log.append(V::note(number)).await {
            Ok(offset) => match self.log.read(offset).await.map(|note| V::number(&note)) {
                Ok(read) if read == number => record::<()>(&mut writes, "log", None)?,
                read => return Err(format!("the log has {read:?} instead of {number}")),
            },
            Err(LogError::Command(error)) => record(&mut writes, "log", Some(error))?,
            Err(error) => return Err(format!("log: {error}")),
        }
        Ok(writes)
    }
}

/// Records the result of a write to `target`, and fails if the error is unexpected.
fn record<C>(
    writes: &mut NewWrites,
    target: &str,
    error: Option<CommandError<C>>,
) -> Result<(), String> {
    match error {
        None => writes.accepted_by = Some(target.to_owned()),
        Some(error @ CommandError::IncompatibleVersion { .. }) => {
            writes.rejection = Some(format!("{target}: {error}"));
        }
        Some(CommandError::TimedOut(_) | CommandError::Unknown) => writes.has_timed_out = true,
        Some(error) => return Err(format!("{target}: {error}")),
    }
    Ok(())
}
