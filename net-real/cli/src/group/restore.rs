//! `smalti group restore`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{self, SeekFrom};
use std::ops::Range;
use std::time::Duration;

use smalti::admin::{Backup, BackupInfo};
use smalti::primitives::{Name, WallTime};
use smalti::{Digest, GroupId, PeerId, Random as _};
use smalti_base::text::escape;
use smalti_core::internal::BackupError;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncSeekExt, BufReader};

use super::archive::ArchiveReader;
use super::backup::{BackupOptions, check_tickets, create_private, messages_of};
use super::credentials::explain;
use super::log::active_member;
use super::plan::{candidate, find, leader};
use super::selector::{argument, is_shell_word};
use super::target::Target;
use super::{confirm, print_line};
use crate::Failure;
use crate::data::output::note;
use crate::inspect::table::human_duration;
use crate::observer::{Claim, Group, Observer};
use crate::progress::Progress;

const OMITTED_EVENTS: &str = "warning: a node wrote this backup before it replaced its state, so \
                              it contains no log messages or emitted events";

/// How long an application may take to open a group after the previous groups were restored.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);

const BUFFER_LEN: usize = 1 << 20;

/// A complete and intact backup in the file.
struct SavedGroup {
    position: u64,
    info: BackupInfo,
}

/// A backup that has passed the checks, and the member that will receive it.
struct Destination {
    position: u64,
    target: Target,
    name: Name,
    peer: PeerId,
}

/// The groups that a command restores.
#[derive(Default)]
struct Schedule {
    planned: Vec<Destination>,
    /// An application may open a group only after another one is online.
    unopened: Vec<SavedGroup>,
}

/// Replaces the state of the selected groups with the contents of a backup. Verifies the whole
/// input, and checks each group that is open, before it changes any group.
pub(super) async fn restore(
    observer: &mut Observer,
    options: BackupOptions<'_>,
) -> Result<bool, Failure> {
    let selector = options.group.map(|it| options.selector(it)).transpose()?;
    let mut file = BufReader::with_capacity(BUFFER_LEN, open(options).await?);
    let mut archive = ArchiveReader::default();
    let saved = list_backups(&mut file, &mut archive).await;
    let mut saved = saved.map_err(|error| unreadable(options, &error))?;
    let mut schedule = Schedule::default();
    if let Some(selector) = selector {
        // Only the backup of a single group can be restored into another group.
        if archive.groups.is_some() || saved.len() > 1 {
            saved.retain(|it| it.info.group() == selector.id);
        }
        let absent = "the file has no complete backup of this group";
        let saved = saved
            .pop()
            .ok_or_else(|| Failure::Impossible(absent.to_owned()))?;
        let claims = observer.claims().await;
        let target = Target::among(observer, &claims, &selector, options.credentials).await?;
        schedule.planned.push(plan(observer, target, &saved).await?);
    } else {
        schedule = plan_all(observer, options, archive.groups.unwrap_or_default(), saved).await?;
    }
    if options.dry_run {
        print_line("dry run: nothing was changed")?;
        return Ok(true);
    }
    if !options.yes && !confirm().await? {
        print_line("nothing was changed")?;
        return Ok(false);
    }
    loop {
        for destination in schedule.planned.drain(..) {
            let start = file.seek(SeekFrom::Start(destination.position)).await;
            start.map_err(|error| unreadable(options, &error))?;
            let backup = Backup::open(&mut file)
                .await
                .map_err(|error| unreadable(options, &error))?;
            send(observer, &destination, backup).await?;
        }
        let Some(saved) = take_opened(observer, &mut schedule.unopened).await else {
            break;
        };
        let claims = observer.latest_claims();
        let planned = plan_own(observer, options, &claims, &saved).await;
        let failed = |error| Failure::Impossible(format!("group {}: {error}", saved.info.name()));
        schedule.planned.push(planned.map_err(failed)?);
    }
    for SavedGroup { info, .. } in &schedule.unopened {
        note(format_args!(
            "error: group {} was not restored, because no reachable peer had opened it; once an \
             application has, repeat the command with `{}` instead of `--all`",
            info.name(),
            argument(info.group(), info.name(), options.credentials)
        ));
    }
    Ok(schedule.unopened.is_empty())
}

fn unreadable(options: BackupOptions<'_>, error: &dyn std::fmt::Display) -> Failure {
    let file = escape(&options.file.to_string_lossy());
    Failure::Impossible(format!("failed to read the backup {file}: {error}"))
}

/// Opens the backup, or a temporary copy if the backup is in a pipe.
///
/// Safety: only the end of a backup shows whether it is void. A log stores the messages of a
/// restore as they arrive, and would then refuse the complete backup that follows.
async fn open(options: BackupOptions<'_>) -> Result<File, Failure> {
    let failed = |error| unreadable(options, &error);
    let pipe: Box<dyn AsyncRead + Send + Unpin> = if options.is_piped() {
        Box::new(tokio::io::stdin())
    } else {
        let file = File::open(options.file).await.map_err(failed)?;
        if file.metadata().await.map_err(failed)?.is_file() {
            return Ok(file);
        }
        Box::new(file)
    };
    if !options.yes && !options.dry_run {
        let message = "a restore from a pipe cannot ask for confirmation; pass --yes";
        return Err(Failure::Impossible(message.to_owned()));
    }
    let directory = std::env::temp_dir();
    let copy = async {
        let path = directory.join(format!("smalti-{}.backup", Digest::random().short()));
        let mut file = create_private(&path)?;
        // The open file remains usable, and does not outlive the process.
        std::fs::remove_file(path)?;
        tokio::io::copy_buf(&mut BufReader::with_capacity(BUFFER_LEN, pipe), &mut file).await?;
        file.rewind().await?;
        Ok(file)
    };
    copy.await.map_err(|error: io::Error| {
        Failure::Impossible(format!(
            "failed to copy the backup from the pipe to {}: {error}; set TMPDIR to a directory \
             with enough space, or restore from a file",
            directory.display()
        ))
    })
}

/// Verifies the backups in a file, and returns those that are not void.
async fn list_backups(
    file: &mut BufReader<File>,
    archive: &mut ArchiveReader,
) -> Result<Vec<SavedGroup>, Box<dyn std::error::Error + Send + Sync>> {
    let mut backups = Vec::new();
    while archive.has_next(file).await? {
        let position = file.stream_position().await?;
        let backup = Backup::open(&mut *file).await?;
        let info = backup.info().clone();
        if !info.events().is_empty() {
            note(format_args!(
                "verifying the backup of group {}",
                info.name()
            ));
        }
        match backup.verify().await {
            Ok(()) => backups.push(SavedGroup { position, info }),
            Err(error) if error.downcast_ref() == Some(&BackupError::Void) => {}
            Err(error) => return Err(error.into()),
        }
    }
    if backups.is_empty() {
        return Err("it has no complete backup".into());
    }
    Ok(backups)
}

/// Checks the `saved` groups and the other `groups` that the archive lists. Fails unless each one
/// can be restored, is not open yet, or is omitted with `--except`.
async fn plan_all(
    observer: &mut Observer,
    options: BackupOptions<'_>,
    mut groups: BTreeMap<GroupId, Name>,
    saved: Vec<SavedGroup>,
) -> Result<Schedule, Failure> {
    let saved = saved.into_iter().map(|it| (it.info.group(), it));
    let mut saved: BTreeMap<GroupId, SavedGroup> = saved.collect();
    groups.extend(saved.iter().map(|(id, it)| (*id, it.info.name().clone())));
    let listed = groups.clone();
    for text in options.except {
        let selector = options.selector(text)?;
        // Safety: after a typing error, the command would replace the group that was to be kept.
        if !listed.iter().any(|(id, name)| selector.matches(*id, name)) {
            return Err(Failure::Impossible(format!(
                "--except {} selects no group of the backup; check the kind and the secrets, or \
                 pass the group's full id",
                escape(text)
            )));
        }
        groups.remove(&selector.id);
    }
    let claims = observer.claims().await;
    let mut schedule = Schedule::default();
    let mut reasons = String::new();
    let mut refused = Vec::new();
    for (id, name) in &groups {
        let planned = match saved.remove(id) {
            None => Err(Failure::Impossible(
                "the backup lacks this group".to_owned(),
            )),
            Some(saved) if claims.iter().any(|it| it.group == *id) => {
                plan_own(observer, options, &claims, &saved).await
            }
            Some(saved) => {
                print_line(&format!(
                    "group {name} will be restored if an application opens it after the other groups."
                ))?;
                schedule.unopened.push(saved);
                continue;
            }
        };
        match planned {
            Ok(destination) => schedule.planned.push(destination),
            Err(failure) => {
                // Writing to a string cannot fail.
                let _ = write!(reasons, "\n  {}: {failure}", options.describe(*id, name));
                refused.push(argument(*id, name, options.credentials));
            }
        }
    }
    if !refused.is_empty() {
        if refused.len() < groups.len() {
            reasons += "\nTo restore only the other groups, as after an interrupted restore, run \
                        with the same options:\n  ";
            reasons += &command_without(options, &refused);
        }
        return Err(Failure::Impossible(format!(
            "nothing was changed, because these groups cannot be restored:{reasons}"
        )));
    }
    if schedule.planned.is_empty() {
        let message = "no reachable peer has opened a selected group of this backup";
        return Err(Failure::Impossible(message.to_owned()));
    }
    Ok(schedule)
}

/// Returns the command line that also omits the `refused` groups.
fn command_without(options: BackupOptions<'_>, refused: &[String]) -> String {
    let quoted = |text: &str| {
        if is_shell_word(text) {
            text.to_owned()
        } else {
            format!("'{}'", text.replace('\'', r"'\''"))
        }
    };
    let file = quoted(&options.file.to_string_lossy());
    let except = options.except.iter().chain(refused);
    let except = except.map(|it| format!("--except {}", quoted(it)));
    let except = Vec::from_iter(except).join(" ");
    format!("smalti group restore --all {file} {except}")
}

/// Removes a group that a peer has opened from `unopened`. Returns `None` after [`OPEN_TIMEOUT`].
async fn take_opened(
    observer: &mut Observer,
    unopened: &mut Vec<SavedGroup>,
) -> Option<SavedGroup> {
    if unopened.is_empty() {
        return None;
    }
    for _ in 0..OPEN_TIMEOUT.as_secs() {
        let claims = observer.claims().await;
        let is_open = |saved: &SavedGroup| claims.iter().any(|it| it.group == saved.info.group());
        if let Some(index) = unopened.iter().position(is_open) {
            return Some(unopened.remove(index));
        }
        observer.sleep(Duration::from_secs(1)).await;
    }
    None
}

/// Plans the restore of a backup into the group from which it was taken.
async fn plan_own(
    observer: &mut Observer,
    options: BackupOptions<'_>,
    claims: &[Claim],
    saved: &SavedGroup,
) -> Result<Destination, Failure> {
    let selector = saved.info.group().into();
    let target = Target::among(observer, claims, &selector, options.credentials).await?;
    plan(observer, target, saved).await
}

/// Checks that a backup can be restored into `target`, and prints the effect.
async fn plan(
    observer: &mut Observer,
    target: Target,
    SavedGroup { position, info }: &SavedGroup,
) -> Result<Destination, Failure> {
    let target = check_tickets(target)?;
    let report = target.observe(observer).await;
    let group = find(&report, target.group()).map_err(Failure::Impossible)?;
    let name = group.name.clone();
    let is_restoring = group.members.iter().any(|it| it.reports("restoring"));
    if group.log.as_ref().is_some_and(|log| log.offsets.end > 0) && !is_restoring {
        return Err(Failure::Impossible(
            "the log already has messages; to replace it, delete it and open it again".to_owned(),
        ));
    }
    let is_passive = |peer| group.members.iter().any(|it| it.peer == peer && it.passive);
    let peer = match (leader(group), candidate(group)) {
        (Err(_), Ok(peer)) if group.voters.is_empty() => {
            let short = peer.short();
            print_line(&format!(
                "peer {short} creates group {name} from the backup."
            ))?;
            Ok(peer)
        }
        // A passive member would refuse the backup, possibly after other groups have changed.
        (Ok(leader), _) if is_passive(leader) => active_member(group),
        (leader, _) => leader,
    };
    let peer = peer.map_err(Failure::Impossible)?;
    // An interrupted restore continues with the events of the backup.
    let events = if is_restoring {
        None
    } else {
        own_events(group, peer, info)?
    };
    print_line(&effect(&name, info, observer.wall(), events))?;
    if info.group() != group.id {
        print_line(
            "warning: the backup is of another group, which has another name or other secrets",
        )?;
    }
    if info.omits_events() {
        print_line(OMITTED_EVENTS)?;
    }
    Ok(Destination {
        position: *position,
        target,
        name,
        peer,
    })
}

async fn send(
    observer: &Observer,
    Destination {
        target, name, peer, ..
    }: &Destination,
    backup: Backup<'_>,
) -> Result<(), Failure> {
    let mut progress = Progress::new("MiB sent");
    let update = move |bytes: u64| progress.update(bytes >> 20);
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
    ))
}

/// Returns the offsets of the retained events, if the group is a state machine that receives none
/// from the backup. Fails if `peer` would not erase the events after the backup, although it must.
fn own_events(
    group: &Group,
    peer: PeerId,
    info: &BackupInfo,
) -> Result<Option<Range<u64>>, Failure> {
    let member = group.members.iter().find(|it| it.peer == peer);
    let report = member.and_then(|it| it.state_machine.as_ref());
    let is_state_machine = group.collection.is_none() && group.log.is_none();
    // Only a member of 0.1.0 omits the report. A group that does not exist yet has no events.
    if report.is_none()
        && is_state_machine
        && !group.voters.is_empty()
        && info.erases_events_from().is_some()
    {
        return Err(Failure::Impossible(format!(
            "member {} runs Smalti 0.1.0, which cannot erase the events after the backup; \
             upgrade all members first",
            peer.short()
        )));
    }
    let events = report.map(|it| it.events.clone());
    Ok(events.filter(|it| it.end > 0 || info.events().is_empty()))
}

/// Describes the effect of a restore for the operator. `events` are the group's
/// [own events](own_events), if it receives only the state.
fn effect(name: &Name, info: &BackupInfo, now: WallTime, events: Option<Range<u64>>) -> String {
    let of = info.name();
    let age = human_duration(now.since(info.created_at()));
    let (messages, later) = match events {
        Some(events) => (String::new(), effect_on_events(events, info)),
        None => (messages_of(info), String::new()),
    };
    format!(
        "group {name} will be restored to the state that group {of} had {age} ago{messages}.\nAll \
         later writes to group {name} will be LOST, unless another backup contains them.{later}"
    )
}

/// Describes in further lines whether the group's `events` after the backup remain.
fn effect_on_events(events: Range<u64>, info: &BackupInfo) -> String {
    let Some(first) = info.erases_events_from() else {
        if events.is_empty() {
            return String::new();
        }
        return format!(
            "\nThe events at offsets {events:?} remain, including those of the lost writes, \
             because the backup has no hold (`retain_from`)."
        );
    };
    let erased = first.max(events.start)..events.end;
    let erased = if erased.is_empty() {
        format!("Any events from offset {first} on")
    } else {
        format!("The events at offsets {erased:?}, and any later ones,")
    };
    format!(
        "\n{erased} will be ERASED.\nNo restore returns them, and the `.backup` file that a \
         durable member writes first has no events.\nA running consumer may already have received \
         them, so stop the relay of an outbox first.\nThe group then uses rules release 4, so its \
         members can no longer be rolled back to Smalti 0.1.0."
    )
}
