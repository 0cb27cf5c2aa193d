//! `smalti group restore`.

use std::io::SeekFrom;
use std::time::Duration;

use smalti::admin::{Backup, BackupInfo};
use smalti::primitives::{Name, WallTime};
use smalti::{GroupId, PeerId};
use smalti_core::internal::BackupError;
use tokio::fs::File;
use tokio::io::{AsyncBufRead, AsyncSeekExt, BufReader};

use super::archive::ArchiveReader;
use super::backup::{BackupOptions, check_tickets, messages_of};
use super::credentials::explain;
use super::plan::{candidate, find, leader};
use super::progress::Progress;
use super::target::Target;
use super::{confirm, print_line};
use crate::Failure;
use crate::inspect::table::human_duration;
use crate::observer::Observer;

const OMITTED_EVENTS: &str = "warning: a node wrote this backup before it replaced its state, so \
                              it contains no log messages or emitted events";

/// How long an application may take to open a group after the previous groups were restored.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);

const BUFFER_LEN: usize = 1 << 20;

/// A group to restore.
struct Destination {
    target: Target,
    name: Name,
    step: Step,
}

enum Step {
    SendTo(PeerId),
    /// The group is a log that has messages, presumably from an earlier run of the command.
    Skip {
        /// Whether the messages end at the same offset as those of the backup.
        is_restored: bool,
    },
}

/// Replaces the state of the selected groups with the contents of a backup.
pub(super) async fn restore(
    observer: &mut Observer,
    options: BackupOptions<'_>,
) -> Result<bool, Failure> {
    let failed = |error: std::io::Error| unreadable(options, &error);
    if options.is_piped() {
        return restore_stream(observer, options, BufReader::new(tokio::io::stdin())).await;
    }
    let file = File::open(options.file).await.map_err(failed)?;
    let is_seekable = file.metadata().await.map_err(failed)?.is_file();
    let file = BufReader::with_capacity(BUFFER_LEN, file);
    if is_seekable {
        restore_file(observer, options, file).await
    } else {
        restore_stream(observer, options, file).await
    }
}

fn unreadable(options: BackupOptions<'_>, error: &dyn std::fmt::Display) -> Failure {
    let file = options.file.display();
    Failure::Impossible(format!("failed to read the backup {file}: {error}"))
}

/// Verifies the whole file, and checks each group that is open, before it changes any group.
async fn restore_file(
    observer: &mut Observer,
    options: BackupOptions<'_>,
    mut file: BufReader<File>,
) -> Result<bool, Failure> {
    let failed = |error| unreadable(options, &error);
    let mut backups = list_backups(&mut file).await.map_err(failed)?;
    let named = named_target(observer, options).await?;
    if let Some(target) = named.as_ref().filter(|_| backups.len() > 1) {
        backups.retain(|(_, info)| info.group() == target.group());
        if backups.is_empty() {
            let message = "the file has several backups, but none of this group";
            return Err(Failure::Impossible(message.to_owned()));
        }
    }
    let mut planned = Vec::new();
    let mut unopened = Vec::new();
    for (position, info) in backups {
        if named.is_some() || is_open(observer, info.group()).await {
            let plan = plan(observer, options, named.clone(), &info).await?;
            planned.extend(plan.map(|plan| (position, plan)));
        } else {
            let name = info.name();
            print_line(&format!(
                "group {name} will be restored if an application opens it after the other groups."
            ))?;
            unopened.push((position, info));
        }
    }
    if planned.is_empty() {
        let message =
            "no reachable peer has opened a group of this backup that the credentials permit";
        return Err(Failure::Impossible(message.to_owned()));
    }
    if options.dry_run {
        print_line("dry run: nothing was changed")?;
        return Ok(true);
    }
    if !options.yes && !confirm().await? {
        print_line("nothing was changed")?;
        return Ok(false);
    }
    // An application may open a group only after another one is online.
    let mut is_complete = true;
    loop {
        for (position, destination) in planned.drain(..) {
            let start = file.seek(SeekFrom::Start(position)).await;
            start.map_err(|error| unreadable(options, &error))?;
            let backup = Backup::open(&mut file)
                .await
                .map_err(|error| unreadable(options, &error))?;
            is_complete &= send(observer, &destination, backup).await?;
        }
        let groups: Vec<_> = unopened.iter().map(|(_, info)| info.group()).collect();
        let Some(index) = wait_until_any_is_open(observer, &groups).await else {
            break;
        };
        let (position, info) = unopened.remove(index);
        let plan = plan(observer, options, None, &info).await?;
        planned.extend(plan.map(|plan| (position, plan)));
    }
    for (_, info) in &unopened {
        report_unopened(info);
    }
    Ok(is_complete && unopened.is_empty())
}

async fn is_open(observer: &mut Observer, group: GroupId) -> bool {
    observer.claims().await.iter().any(|it| it.group == group)
}

/// Returns the index of a group that a peer has opened, or `None` after [`OPEN_TIMEOUT`].
async fn wait_until_any_is_open(observer: &mut Observer, groups: &[GroupId]) -> Option<usize> {
    for _ in (0..OPEN_TIMEOUT.as_secs()).filter(|_| !groups.is_empty()) {
        let claims = observer.claims().await;
        let is_claimed = |group: &GroupId| claims.iter().any(|it| it.group == *group);
        if let Some(index) = groups.iter().position(is_claimed) {
            return Some(index);
        }
        observer.sleep(Duration::from_secs(1)).await;
    }
    None
}

fn report_unopened(info: &BackupInfo) {
    let name = info.name();
    eprintln!(
        "error: group {name} was not restored, because no reachable peer had opened it; once an \
         application has, repeat the command with `{name}` instead of `--all`"
    );
}

/// Verifies the backups in a file, and returns the position and the description of each.
async fn list_backups(
    file: &mut BufReader<File>,
) -> Result<Vec<(u64, BackupInfo)>, Box<dyn std::error::Error + Send + Sync>> {
    let mut backups = Vec::new();
    let mut archive = ArchiveReader::default();
    while archive.has_next(file).await? || backups.is_empty() {
        let position = file.stream_position().await?;
        let backup = Backup::open(&mut *file).await?;
        let info = backup.info().clone();
        if !info.events().is_empty() {
            eprintln!("verifying the backup of group {}", info.name());
        }
        backup.verify().await?;
        backups.push((position, info));
    }
    Ok(backups)
}

/// Restores each backup as it arrives, and stops at the first failure.
async fn restore_stream(
    observer: &mut Observer,
    options: BackupOptions<'_>,
    mut input: impl AsyncBufRead + Send + Unpin,
) -> Result<bool, Failure> {
    if !options.yes && !options.dry_run {
        let message = "a restore from a pipe cannot ask for confirmation; pass --yes";
        return Err(Failure::Impossible(message.to_owned()));
    }
    let failed = |error| unreadable(options, &error);
    let named = named_target(observer, options).await?;
    let mut has_restored = false;
    let mut is_complete = true;
    let mut archive = ArchiveReader::default();
    while !(has_restored && named.is_some())
        && archive
            .has_next(&mut input)
            .await
            .map_err(|error| unreadable(options, &error))?
    {
        let backup = Backup::open(&mut input).await.map_err(failed)?;
        let info = backup.info();
        let source = backup.info().group();
        let plan = match &named {
            Some(target) if target.group() != source && !target.is_pinned => None,
            None if wait_until_any_is_open(observer, &[source]).await.is_none() => {
                report_unopened(info);
                is_complete = false;
                None
            }
            _ => plan(observer, options, named.clone(), info).await?,
        };
        has_restored |= plan.is_some();
        match plan.filter(|_| !options.dry_run) {
            Some(destination) => is_complete &= send(observer, &destination, backup).await?,
            None => backup.verify().await.map_err(failed)?,
        }
    }
    if !has_restored {
        let message = "the input has no backup of a selected group; to restore into another group, \
                       pass its full id or its secret";
        return Err(Failure::Impossible(message.to_owned()));
    }
    if options.dry_run {
        print_line("dry run: nothing was changed")?;
    }
    Ok(is_complete)
}

async fn named_target(
    observer: &mut Observer,
    options: BackupOptions<'_>,
) -> Result<Option<Target>, Failure> {
    match options.group {
        Some(group) => Ok(Some(
            Target::find(observer, group, options.credentials).await?,
        )),
        None => Ok(None),
    }
}

/// Prints the effect of restoring a backup into the `named` group, or else into its own group.
/// Returns `None` if the credentials do not permit the latter.
async fn plan(
    observer: &mut Observer,
    options: BackupOptions<'_>,
    named: Option<Target>,
    info: &BackupInfo,
) -> Result<Option<Destination>, Failure> {
    let source = info.group();
    let of = info.name();
    let is_named = named.is_some();
    let target = if let Some(target) = named {
        target
    } else {
        let claims = observer.latest_claims();
        match Target::among(observer, &claims, &source.to_string(), options.credentials).await? {
            Ok(target) => target,
            Err(denial) => {
                eprintln!("warning: skipping group {of}: {denial}");
                return Ok(None);
            }
        }
    };
    let target = check_tickets(target)?;
    // To restore into a group other than the one that was backed up, the user must select it by id
    // or by key. A name is not enough, because any peer can create a group with that name and would
    // then receive all data in the backup.
    if source != target.group() && !target.is_pinned {
        let target = target.group();
        return Err(Failure::Impossible(format!(
            "the backup is of group {source}, but this name refers to group {target}; to restore \
             into another group, pass its full id or its secret"
        )));
    }
    let report = target.observe(observer).await;
    let group = find(&report, target.group()).map_err(Failure::Impossible)?;
    let name = group.name.clone();
    let is_restoring = group.members.iter().any(|it| it.reports("restoring"));
    let end = group.log.as_ref().map_or(0, |log| log.offsets.end);
    if end > 0 && !is_restoring {
        // A restored log never has the generation that was backed up.
        if is_named || group.generation == Some(info.version().generation) {
            let error = BackupError::HasMessages;
            return Err(Failure::Impossible(format!("group {name}: {error}")));
        }
        print_line(&format!(
            "log {name} already has messages, and will not be changed."
        ))?;
        let step = Step::Skip {
            is_restored: end == info.events().end,
        };
        return Ok(Some(Destination { target, name, step }));
    }
    let peer = match (leader(group), candidate(group)) {
        (Err(_), Ok(peer)) if group.voters.is_empty() => {
            let short = peer.short();
            print_line(&format!(
                "peer {short} creates group {name} from the backup."
            ))?;
            peer
        }
        (leader, _) => leader.map_err(Failure::Impossible)?,
    };
    print_line(&effect(&name, info, observer.wall()))?;
    if info.omits_events() {
        print_line(OMITTED_EVENTS)?;
    }
    let step = Step::SendTo(peer);
    Ok(Some(Destination { target, name, step }))
}

/// Consumes `backup`, and returns whether the group has its contents.
async fn send(
    observer: &Observer,
    Destination { target, name, step }: &Destination,
    backup: Backup<'_>,
) -> Result<bool, Failure> {
    let peer = match step {
        Step::SendTo(peer) => peer,
        Step::Skip { is_restored } => {
            let failed = |error| Failure::Impossible(format!("group {name}: {error}"));
            backup.verify().await.map_err(failed)?;
            if *is_restored {
                print_line(&format!(
                    "done: log {name} already has the backup's offsets"
                ))?;
            } else {
                eprintln!("error: {}", failed(BackupError::HasMessages.into()));
            }
            return Ok(*is_restored);
        }
    };
    let mut progress = Progress::new("sent");
    let update = move |bytes| progress.update(bytes);
    let restored =
        observer
            .network()
            .admin()
            .restore_to(*peer, &target.credentials, backup, update);
    let failed = |error| format!("group {name}: {}", explain(*peer, &error));
    restored
        .await
        .map_err(failed)
        .map_err(Failure::Impossible)?;
    print_line(&format!(
        "done: group {name} is restored; lagging members will catch up"
    ))?;
    Ok(true)
}

/// Describes the effect of a restore for the operator.
fn effect(name: &Name, info: &BackupInfo, now: WallTime) -> String {
    let of = info.name();
    let age = human_duration(now.since(info.created_at()));
    let messages = messages_of(info);
    format!(
        "group {name} will be restored to the state that group {of} had {age} ago{messages}.\nAll \
         later writes to group {name} will be LOST, unless another backup contains them."
    )
}
