//! `smalti group backup` and `smalti group restore`.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use smalti::groups::Backup;
use smalti::primitives::{Duration, WallTime};

use super::credentials::explain;
use super::plan::{candidate, find, leader};
use super::progress::Progress;
use super::target::Target;
use super::{confirm, print_line};
use crate::Failure;
use crate::inspect::table::human_duration;
use crate::observer::Observer;

const OMITTED_EVENTS: &str = "warning: the backup contains no log messages or emitted events; a \
                              restore neither recovers nor removes them";

/// The options of a backup or a restore.
#[derive(Clone, Copy)]
pub(super) struct BackupOptions<'a> {
    pub(super) target: &'a Target,
    pub(super) file: &'a Path,
    pub(super) dry_run: bool,
    pub(super) yes: bool,
}

/// Writes the state of a group to a new file.
pub(super) async fn create(
    observer: &mut Observer,
    wishes: BackupOptions<'_>,
) -> Result<bool, Failure> {
    let BackupOptions {
        file,
        target,
        dry_run,
        ..
    } = wishes;
    let shown = file.display();
    if file.exists() {
        return Err(Failure::Impossible(format!(
            "{shown} already exists and is not overwritten; choose another file name"
        )));
    }
    let report = target.observe(observer).await;
    let group = find(&report, target.group()).map_err(Failure::Impossible)?;
    let (name, peer) = (&group.name, leader(group).map_err(Failure::Impossible)?);
    let short = peer.short();
    print_line(&format!(
        "requesting a backup of group {name} from peer {short}, to be written to {shown}"
    ))?;
    if dry_run {
        print_line("dry run: nothing was written")?;
        return Ok(true);
    }
    let mut progress = Progress::new("received");
    let taken = observer
        .network()
        .backup(peer, &target.credentials, |bytes| {
            progress.update(bytes);
        });
    let backup = taken
        .await
        .map_err(|error| Failure::Impossible(explain(peer, &error)))?;
    let bytes = backup.to_bytes();
    write(file, &bytes)
        .map_err(|error| Failure::Impossible(format!("failed to write {shown}: {error}")))?;
    let (len, version) = (bytes.len(), backup.version());
    print_line(&format!(
        "done: wrote {len} bytes, up to log index {}",
        version.index
    ))?;
    if backup.omits_events() {
        print_line(OMITTED_EVENTS)?;
    }
    Ok(true)
}

/// Creates a file that only this user can read, and removes it if the write fails.
fn write(file: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut options = OpenOptions::new();
    let mut open = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(file)?;
    let written = open.write_all(bytes).and_then(|()| open.sync_all());
    if written.is_err() {
        // Remove the partial file, which is not a valid backup. If the removal fails too, report
        // the original write error.
        let _ = std::fs::remove_file(file);
    }
    written
}

/// Replaces the state of a group with the contents of a backup file.
pub(super) async fn restore(
    observer: &mut Observer,
    wishes: BackupOptions<'_>,
) -> Result<bool, Failure> {
    let BackupOptions {
        file,
        target,
        dry_run,
        yes,
    } = wishes;
    let unreadable = |reason: &dyn std::fmt::Display| {
        Failure::Impossible(format!(
            "failed to read the backup {}: {reason}",
            file.display()
        ))
    };
    let bytes = std::fs::read(file).map_err(|error| unreadable(&error))?;
    let backup = Backup::from_bytes(&bytes).map_err(|error| unreadable(&error))?;
    // To restore into a group other than the one that was backed up, the user must select it by id
    // or by key. A name is not enough, because any peer can create a group with that name and would
    // then receive all data in the backup.
    if backup.group() != target.group() && !target.is_pinned {
        let (source, target) = (backup.group(), target.group());
        return Err(Failure::Impossible(format!(
            "the backup is of group {source}, but this name refers to group {target}; to restore \
             into another group, pass its id or its secret"
        )));
    }
    let report = target.observe(observer).await;
    let group = find(&report, target.group()).map_err(Failure::Impossible)?;
    let name = &group.name;
    let peer = match (leader(group), candidate(group)) {
        (Err(_), Ok(peer)) if group.voters.is_empty() => {
            print_line(&format!(
                "peer {} creates group {name} from the backup.",
                peer.short()
            ))?;
            peer
        }
        (leader, _) => leader.map_err(Failure::Impossible)?,
    };
    print_line(&effect(name, &backup, observer.wall()))?;
    if backup.omits_events() {
        print_line(OMITTED_EVENTS)?;
    }
    if dry_run {
        print_line("dry run: nothing was changed")?;
        return Ok(true);
    }
    if !yes && !confirm().await? {
        print_line("nothing was changed")?;
        return Ok(false);
    }
    let mut progress = Progress::new("sent");
    let network = observer.network();
    let put = network.restore(peer, &target.credentials, &backup, |bytes| {
        progress.update(bytes);
    });
    put.await
        .map_err(|error| Failure::Impossible(explain(peer, &error)))?;
    print_line(&format!(
        "done: group {name} is restored; lagging members will catch up"
    ))?;
    Ok(true)
}

/// Describes the effect of a restore for the operator.
fn effect(name: &str, backup: &Backup, now: WallTime) -> String {
    let age = now
        .as_micros()
        .saturating_sub(backup.created_at().as_micros());
    let age = Duration::from_micros(age);
    let (of, age) = (backup.name(), human_duration(age));
    format!(
        "group {name} will be restored to the state that group {of} had {age} ago.\nAll later \
         writes to group {name} will be LOST, unless another backup contains them."
    )
}
