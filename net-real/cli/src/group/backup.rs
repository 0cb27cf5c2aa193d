//! `smalti group backup`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io::{self, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use smalti::admin::BackupInfo;
use smalti::{GroupId, PeerId};
use smalti_base::text::{Name, escape};
use smalti_core::internal::BackupError;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};

use super::archive::Marker;
use super::credentials::{Credentials, explain};
use super::plan::{find, leader};
use super::selector::{Selector, argument};
use super::target::Target;
use super::{OPERATION_TIMEOUT, POLL_INTERVAL, UNCHECKED_TICKETS, print_line};
use crate::Failure;
use crate::data::output::note;
use crate::observer::{Claim, Observer};
use crate::progress::Progress;

/// The options of a backup or a restore.
#[derive(Clone, Copy)]
pub(super) struct BackupOptions<'a> {
    pub(super) credentials: &'a Credentials,
    /// The argument that selects the group, or `None` for all groups.
    pub(super) group: Option<&'a str>,
    pub(super) file: &'a Path,
    /// The arguments of `--except`.
    pub(super) except: &'a [String],
    pub(super) dry_run: bool,
    pub(super) yes: bool,
}

impl BackupOptions<'_> {
    /// Returns whether the backup is on standard input or output.
    pub(super) fn is_piped(&self) -> bool {
        self.file == Path::new("-")
    }

    pub(super) fn selector(&self, text: &str) -> Result<Selector, Failure> {
        Selector::parse(text, self.credentials).map_err(Failure::Impossible)
    }

    /// Describes a group by its name and by the argument that `--except` takes.
    pub(super) fn describe(&self, id: GroupId, name: &Name) -> String {
        format!("group {name} ({})", argument(id, name, self.credentials))
    }

    /// Prints a line without mixing it into a backup on standard output.
    fn print_line(&self, line: &str) -> Result<(), Failure> {
        if self.is_piped() {
            note(line);
            return Ok(());
        }
        print_line(line)
    }
}

/// Refuses to exchange data with members whose tickets the user has not decided how to verify.
pub(super) fn check_tickets(target: Target) -> Result<Target, Failure> {
    if target.has_unchecked_tickets {
        Err(Failure::Impossible(UNCHECKED_TICKETS.to_owned()))
    } else {
        Ok(target)
    }
}

/// Describes the messages of a backup, as the end of a sentence.
pub(super) fn messages_of(info: &BackupInfo) -> String {
    match info.events() {
        offsets if offsets.is_empty() => String::new(),
        offsets => format!(", with the messages at offsets {offsets:?}"),
    }
}

/// A group to back up, and the member to request the backup from.
struct Source {
    selector: Selector,
    target: Target,
    name: Name,
    peer: PeerId,
}

impl Source {
    /// Chooses one of the members in `claims`, and prefers the leader.
    async fn among(
        observer: &mut Observer,
        claims: &[Claim],
        selector: Selector,
        credentials: &Credentials,
    ) -> Result<Self, Failure> {
        let target = check_tickets(Target::among(observer, claims, &selector, credentials).await?)?;
        let report = target.observe(observer).await;
        let group = find(&report, target.group()).map_err(Failure::Impossible)?;
        let name = group.name.clone();
        let leader = leader(group).map_err(Failure::Impossible)?;
        // A passive member has no state to back up.
        let usable = group
            .members
            .iter()
            .filter(|it| !it.passive && (it.online || it.peer == leader));
        let peer = usable
            .max_by_key(|it| (it.online, it.peer == leader))
            .map(|it| it.peer);
        let passive = "all members are passive; open the group on a node";
        let peer = peer.ok_or_else(|| Failure::Impossible(passive.to_owned()))?;
        Ok(Self {
            selector,
            target,
            name,
            peer,
        })
    }

    /// Waits for a usable member that has not `failed`. The group may first need a new leader.
    async fn replacement(
        &self,
        observer: &mut Observer,
        failed: &BTreeSet<PeerId>,
        credentials: &Credentials,
    ) -> Option<Self> {
        if self.target.writers.is_subset(failed) {
            return None;
        }
        let found = async {
            loop {
                let mut claims = observer.claims().await;
                claims.retain(|it| !failed.contains(&it.peer));
                match Self::among(observer, &claims, self.selector.clone(), credentials).await {
                    Ok(source) => return source,
                    Err(_) => observer.sleep(POLL_INTERVAL).await,
                }
            }
        };
        tokio::time::timeout(OPERATION_TIMEOUT, found).await.ok()
    }
}

/// The groups of one command.
#[derive(Default)]
struct Contents {
    /// The groups that the header of an archive lists.
    groups: BTreeMap<GroupId, Name>,
    /// The groups that remain to be written.
    sources: Vec<Source>,
    /// A description of each group that the backup lacks.
    missing: Vec<String>,
}

/// Writes the selected groups to a new file.
pub(super) async fn create(
    observer: &mut Observer,
    options: BackupOptions<'_>,
) -> Result<bool, Failure> {
    let shown = if options.is_piped() {
        "standard output".to_owned()
    } else {
        escape(&options.file.to_string_lossy())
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
    let mut contents = match options.group {
        Some(group) => {
            let selector = options.selector(group)?;
            let claims = observer.claims().await;
            let source = Source::among(observer, &claims, selector, options.credentials).await?;
            Contents {
                sources: vec![source],
                ..Contents::default()
            }
        }
        None => all_groups(observer, options).await?,
    };
    for Source { name, peer, .. } in &contents.sources {
        let short = peer.short();
        options.print_line(&format!(
            "requesting a backup of group {name} from peer {short}, to be written to {shown}"
        ))?;
    }
    if contents.sources.is_empty() {
        check_complete(&contents.missing)?;
        let message = "there is no group to back up";
        return Err(Failure::Impossible(message.to_owned()));
    }
    if options.dry_run {
        options.print_line("dry run: nothing was written")?;
        return check_complete(&contents.missing);
    }
    let len = if options.is_piped() {
        let out = &mut tokio::io::stdout();
        write_all(observer, options, &mut contents, out, None).await?
    } else {
        let failed = |error| Failure::Impossible(format!("failed to write {shown}: {error}"));
        let (mut file, partial) = PartialFile::create(options.file).map_err(failed)?;
        let shared = file.try_clone().await.map_err(failed)?.into_std().await;
        let len = write_all(observer, options, &mut contents, &mut file, Some(&shared)).await?;
        file.sync_all().await.map_err(failed)?;
        partial.rename_to(options.file).map_err(failed)?;
        len
    };
    let outcome = if contents.missing.is_empty() {
        "done"
    } else {
        "incomplete"
    };
    options.print_line(&format!("{outcome}: wrote {len} bytes"))?;
    check_complete(&contents.missing)
}

fn check_complete(missing: &[String]) -> Result<bool, Failure> {
    if missing.is_empty() {
        return Ok(true);
    }
    Err(Failure::Impossible(format!(
        "the backup lacks\n  {}\nMake these groups available, delete them, or omit them with --except.",
        missing.join("\n  ")
    )))
}

/// Returns the groups that are registered or reported, without those of `--except`.
async fn all_groups(
    observer: &mut Observer,
    options: BackupOptions<'_>,
) -> Result<Contents, Failure> {
    let except = options.except.iter().map(|it| options.selector(it));
    let except: Vec<Selector> = except.collect::<Result<_, _>>()?;
    let claims = observer.claims().await;
    let mut contents = Contents::default();
    match observer.registered() {
        Some(registered) => contents.groups = registered,
        None => contents.missing.push(
            "any unreachable groups: too few bootstrap peers have listed the groups".to_owned(),
        ),
    }
    let reported = claims.iter().map(|it| (it.group, it.name.clone()));
    contents.groups.extend(reported);
    let is_excepted = |id, name: &Name| except.iter().any(|it| it.matches(id, name));
    contents.groups.retain(|id, name| !is_excepted(*id, name));
    for (id, name) in &contents.groups {
        match Source::among(observer, &claims, (*id).into(), options.credentials).await {
            Ok(source) => contents.sources.push(source),
            Err(failure) => {
                let group = options.describe(*id, name);
                contents.missing.push(format!("{group}: {failure}"));
            }
        }
    }
    Ok(contents)
}

fn unwritable(error: impl std::fmt::Display) -> Failure {
    Failure::Impossible(format!("failed to write the backup: {error}"))
}

/// Writes one backup after the other, and returns their total size in bytes. `file` shares its
/// position with `out`, unless that is a pipe.
async fn write_all(
    observer: &mut Observer,
    options: BackupOptions<'_>,
    contents: &mut Contents,
    out: &mut (dyn AsyncWrite + Send + Unpin),
    file: Option<&File>,
) -> Result<u64, Failure> {
    let mut total = 0;
    let is_archive = options.group.is_none();
    if is_archive {
        let groups = Marker::Groups(contents.groups.clone());
        groups.write(out).await.map_err(unwritable)?;
    }
    for mut source in contents.sources.drain(..) {
        let group = options.describe(source.selector.id, &source.name);
        // Each member is tried once, so that the command ends.
        let mut failed = BTreeSet::new();
        loop {
            let error = match write_one(observer, options, &source, out, file).await? {
                Ok(len) => break total += len,
                Err(error) => format!("{group}: {}", explain(source.peer, &error)),
            };
            failed.insert(source.peer);
            match source
                .replacement(observer, &failed, options.credentials)
                .await
            {
                Some(next) => source = next,
                None if is_archive => break contents.missing.push(error),
                None => return Err(Failure::Impossible(error)),
            }
            note(format_args!(
                "warning: {error}; starting again at peer {}",
                source.peer.short()
            ));
        }
    }
    if is_archive {
        let missing = contents
            .missing
            .iter()
            .map(|it| it.as_str().into())
            .collect();
        (Marker::End { missing }.write(out).await).map_err(unwritable)?;
    }
    Ok(total)
}

/// Writes the backup of one group, and returns its size in bytes. After the inner error, which is a
/// failure of the source, another backup can follow.
async fn write_one(
    observer: &Observer,
    options: BackupOptions<'_>,
    Source {
        target, name, peer, ..
    }: &Source,
    out: &mut (dyn AsyncWrite + Send + Unpin),
    file: Option<&File>,
) -> Result<Result<u64, smalti::Error>, Failure> {
    let start = file.map(|mut file| file.stream_position());
    let start = start.transpose().map_err(unwritable)?;
    let mut progress = Progress::new("MiB received");
    let mut len = 0;
    let received = &mut len;
    let update = move |bytes: u64| {
        progress.update(bytes >> 20);
        *received = bytes;
    };
    let admin = observer.network().admin();
    match admin
        .backup_from(*peer, &target.credentials, out, update)
        .await
    {
        Ok(info) => {
            let index = info.version().index;
            let messages = messages_of(&info);
            options.print_line(&format!(
                "group {name}: written up to log index {index}{messages}"
            ))?;
            Ok(Ok(len))
        }
        Err(error) => {
            if let Some(BackupError::Io(reason)) = error.downcast_ref() {
                return Err(unwritable(reason));
            }
            // The partial copy is marked as void. It remains only in a pipe.
            if let Some((mut file, start)) = file.zip(start) {
                out.flush().await.map_err(unwritable)?;
                file.set_len(start).map_err(unwritable)?;
                file.seek(SeekFrom::Start(start)).map_err(unwritable)?;
            }
            Ok(Err(error))
        }
    }
}

/// Creates a new file. On Unix, only this user can read it.
pub(super) fn create_private(path: &Path) -> io::Result<tokio::fs::File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    Ok(options.open(path)?.into())
}

/// The file of an unfinished backup, which is removed when it is dropped, also after an interrupt.
struct PartialFile(PathBuf);

impl PartialFile {
    /// Creates a file next to `path`.
    fn create(path: &Path) -> io::Result<(tokio::fs::File, Self)> {
        let mut partial = path.as_os_str().to_owned();
        partial.push(format!(".{}.partial", std::process::id()));
        Ok((create_private(partial.as_ref())?, Self(partial.into())))
    }

    fn rename_to(self, path: &Path) -> io::Result<()> {
        // Another command may have created the file in the meantime.
        if path.exists() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        std::fs::rename(&self.0, path)?;
        // Windows cannot open a directory as a file.
        if cfg!(unix) {
            let directory = path.parent().filter(|it| !it.as_os_str().is_empty());
            File::open(directory.unwrap_or(Path::new(".")))?.sync_all()?;
        }
        Ok(())
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // The file has been renamed, or the command reports the original error.
        let _ = std::fs::remove_file(&self.0);
    }
}
