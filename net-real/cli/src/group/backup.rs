//! `smalti group backup`.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use smalti::PeerId;
use smalti::admin::BackupInfo;
use tokio::io::AsyncWrite;

use super::credentials::{Credentials, explain};
use super::plan::{find, leader};
use super::progress::Progress;
use super::target::Target;
use super::{UNCHECKED_TICKETS, print_line};
use crate::Failure;
use crate::observer::Observer;

/// The options of a backup or a restore.
#[derive(Clone, Copy)]
pub(super) struct BackupOptions<'a> {
    pub(super) credentials: &'a Credentials,
    /// The name or id of the group, or `None` for all groups.
    pub(super) group: Option<&'a str>,
    pub(super) file: &'a Path,
    pub(super) dry_run: bool,
    pub(super) yes: bool,
}

impl BackupOptions<'_> {
    /// Returns whether the backup is on standard input or output.
    pub(super) fn is_piped(&self) -> bool {
        self.file == Path::new("-")
    }

    /// Prints a line without mixing it into a backup on standard output.
    fn print_line(&self, line: &str) -> Result<(), Failure> {
        if self.is_piped() {
            eprintln!("{line}");
            return Ok(());
        }
        print_line(line)
    }
}

/// Refuses to exchange data with members whose tickets the user has not decided how to verify.
pub(super) fn check_tickets(target: Target) -> Result<Target, Failure> {
    match target.has_unchecked_tickets {
        true => Err(Failure::Impossible(UNCHECKED_TICKETS.to_owned())),
        false => Ok(target),
    }
}

/// Describes the messages of a backup, as the end of a sentence.
pub(super) fn messages_of(info: &BackupInfo) -> String {
    match info.events() {
        offsets if offsets.is_empty() => String::new(),
        offsets => format!(", with the messages at offsets {offsets:?}"),
    }
}

/// A group to back up, and its leader.
struct Source {
    target: Target,
    name: String,
    peer: PeerId,
}

/// Writes the selected groups to a new file.
pub(super) async fn create(
    observer: &mut Observer,
    options: BackupOptions<'_>,
) -> Result<bool, Failure> {
    let shown = match options.is_piped() {
        true => "standard output".to_owned(),
        false => options.file.display().to_string(),
    };
    if options.is_piped() && io::IsTerminal::is_terminal(&io::stdout()) {
        let message = "a backup is not written to a terminal; redirect standard output";
        return Err(Failure::Impossible(message.to_owned()));
    }
    if !options.is_piped() && options.file.exists() {
        return Err(Failure::Impossible(format!(
            "{shown} already exists and is not overwritten; choose another file name"
        )));
    }
    let (mut sources, mut skipped) = (Vec::new(), Vec::new());
    for target in targets(observer, options).await? {
        let report = target.observe(observer).await;
        let group = find(&report, target.group()).map_err(Failure::Impossible)?;
        let (name, leader) = (
            group.name.clone(),
            leader(group).map_err(Failure::Impossible)?,
        );
        // A passive member has no state to back up.
        let active = group.members.iter().filter(|it| it.online && !it.passive);
        let active = active.map(|it| it.peer).max_by_key(|peer| *peer == leader);
        let is_passive = group
            .members
            .iter()
            .any(|it| it.peer == leader && it.passive);
        let Some(peer) = active.or((!is_passive).then_some(leader)) else {
            skipped.push(name);
            continue;
        };
        let short = peer.short();
        options.print_line(&format!(
            "requesting a backup of group {name} from peer {short}, to be written to {shown}"
        ))?;
        sources.push(Source { target, name, peer });
    }
    let incomplete = (!skipped.is_empty()).then(|| {
        Failure::Impossible(format!(
            "not backed up, because all members are passive: {}; open each of these groups on a \
             node, or delete it",
            skipped.join(", ")
        ))
    });
    if sources.is_empty()
        && let Some(failure) = incomplete
    {
        return Err(failure);
    }
    if options.dry_run {
        options.print_line("dry run: nothing was written")?;
        return incomplete.map_or(Ok(true), Err);
    }
    let len = if options.is_piped() {
        write_all(observer, options, &sources, &mut tokio::io::stdout()).await?
    } else {
        let failed = |error| Failure::Impossible(format!("failed to write {shown}: {error}"));
        let (mut file, mut partial) = PartialFile::create(options.file).map_err(failed)?;
        let written = write_all(observer, options, &sources, &mut file).await;
        let len = written.inspect_err(|_| eprintln!("removing the incomplete file {shown}"))?;
        file.sync_all().await.map_err(failed)?;
        partial.0 = None;
        len
    };
    options.print_line(&format!("done: wrote {len} bytes"))?;
    incomplete.map_or(Ok(true), Err)
}

/// Returns the named group, or all groups that the credentials permit.
async fn targets(
    observer: &mut Observer,
    options: BackupOptions<'_>,
) -> Result<Vec<Target>, Failure> {
    if let Some(group) = options.group {
        let target = Target::find(observer, group, options.credentials).await?;
        return Ok(vec![check_tickets(target)?]);
    }
    let claims = observer.claims().await;
    let groups: BTreeMap<_, _> = claims.iter().map(|it| (it.group, &it.name)).collect();
    let mut targets = Vec::new();
    for (group, name) in groups {
        match Target::among(observer, &claims, &group.to_string(), options.credentials).await? {
            Ok(target) => targets.push(check_tickets(target)?),
            Err(denial) => eprintln!("warning: skipping group {name}: {denial}"),
        }
    }
    if targets.is_empty() {
        let message = "no reachable peer has opened a group that the credentials permit";
        return Err(Failure::Impossible(message.to_owned()));
    }
    Ok(targets)
}

/// Writes one backup after the other, and returns their total size in bytes.
async fn write_all(
    observer: &Observer,
    options: BackupOptions<'_>,
    sources: &[Source],
    out: &mut (dyn AsyncWrite + Send + Unpin),
) -> Result<u64, Failure> {
    let mut total = 0;
    for Source { target, name, peer } in sources {
        let (mut progress, before, len) = (Progress::new("received"), total, &mut total);
        let update = move |bytes| {
            progress.update(bytes);
            *len = before + bytes;
        };
        let taken = observer
            .network()
            .admin()
            .backup_from(*peer, &target.credentials, out, update);
        let failed = |error| format!("group {name}: {}", explain(*peer, &error));
        let info = taken.await.map_err(failed).map_err(Failure::Impossible)?;
        let (index, messages) = (info.version().index, messages_of(&info));
        options.print_line(&format!(
            "group {name}: written up to log index {index}{messages}"
        ))?;
    }
    Ok(total)
}

/// Removes an incomplete backup when it is dropped, also after an interrupt.
struct PartialFile<'a>(Option<&'a Path>);

impl<'a> PartialFile<'a> {
    /// Creates a file that only this user can read.
    fn create(path: &'a Path) -> io::Result<(tokio::fs::File, Self)> {
        let mut options = OpenOptions::new();
        let file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        Ok((file.into(), Self(Some(path))))
    }
}

impl Drop for PartialFile<'_> {
    fn drop(&mut self) {
        // The command reports the original error, and a restore rejects an incomplete file.
        let _ = self.0.map(std::fs::remove_file);
    }
}
