//! `smalti group backup`.

use std::fs::{File, OpenOptions};
use std::io::{self, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use smalti::PeerId;
use smalti::admin::BackupInfo;
use smalti_base::text::Name;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};

use super::archive::Marker;
use super::credentials::{Credentials, explain};
use super::plan::{find, leader};
use super::progress::Progress;
use super::target::{SHORT_ID_LEN, Target};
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

/// A group to back up, and its leader.
struct Source {
    target: Target,
    name: Name,
    peer: PeerId,
}

impl Source {
    async fn of(observer: &mut Observer, target: Target) -> Result<Self, Failure> {
        let target = check_tickets(target)?;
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
        Ok(Self { target, name, peer })
    }
}

/// Writes the selected groups to a new file.
pub(super) async fn create(
    observer: &mut Observer,
    options: BackupOptions<'_>,
    except: &[String],
) -> Result<bool, Failure> {
    let shown = if options.is_piped() {
        "standard output".to_owned()
    } else {
        options.file.display().to_string()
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
    let (sources, mut missing) = match options.group {
        Some(group) => {
            let target = Target::find(observer, group, options.credentials).await?;
            (vec![Source::of(observer, target).await?], Vec::new())
        }
        None => all_sources(observer, options, except).await,
    };
    for Source { name, peer, .. } in &sources {
        let short = peer.short();
        options.print_line(&format!(
            "requesting a backup of group {name} from peer {short}, to be written to {shown}"
        ))?;
    }
    if sources.is_empty() {
        check_complete(&missing)?;
        let message = "no reachable peer has opened a group that the credentials permit";
        return Err(Failure::Impossible(message.to_owned()));
    }
    if options.dry_run {
        options.print_line("dry run: nothing was written")?;
        return check_complete(&missing);
    }
    let len = if options.is_piped() {
        let out = &mut tokio::io::stdout();
        write_all(observer, options, &sources, &mut missing, out, None).await?
    } else {
        let failed = |error| Failure::Impossible(format!("failed to write {shown}: {error}"));
        let (mut file, partial) = PartialFile::create(options.file).map_err(failed)?;
        let shared = file.try_clone().await.map_err(failed)?.into_std().await;
        let len = write_all(
            observer,
            options,
            &sources,
            &mut missing,
            &mut file,
            Some(&shared),
        )
        .await?;
        file.sync_all().await.map_err(failed)?;
        partial.rename_to(options.file).map_err(failed)?;
        len
    };
    let outcome = if missing.is_empty() {
        "done"
    } else {
        "incomplete"
    };
    options.print_line(&format!("{outcome}: wrote {len} bytes"))?;
    check_complete(&missing)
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

/// Returns the groups that can be backed up, and a description of each that is missing.
async fn all_sources(
    observer: &mut Observer,
    options: BackupOptions<'_>,
    except: &[String],
) -> (Vec<Source>, Vec<String>) {
    let claims = observer.claims().await;
    let registered = observer.registered();
    let mut sources = Vec::new();
    let mut missing = Vec::new();
    if registered.is_none() {
        missing.push(
            "any unreachable groups: too few bootstrap peers have listed the groups".to_owned(),
        );
    }
    let registered = registered.unwrap_or_default();
    let mut groups = registered.clone();
    groups.extend(claims.iter().map(|it| (it.group, it.name.clone())));
    for (group, name) in groups {
        let id = group.to_string();
        let is_id = |it: &str| it.len() >= SHORT_ID_LEN && id.starts_with(it);
        // Any peer can report the group under an excepted name, so all reports must agree.
        let reported = claims.iter().filter(|it| it.group == group);
        let mut names = reported.map(|it| &it.name).chain(registered.get(&group));
        let is_excepted = names.all(|name| except.iter().any(|it| *name == **it));
        if is_excepted || except.iter().any(|it| is_id(it)) {
            continue;
        }
        let source = match Target::among(observer, &claims, &id, options.credentials).await {
            _ if !claims.iter().any(|it| it.group == group) => {
                Err(Failure::Impossible("no member is reachable".to_owned()))
            }
            Ok(Ok(target)) => Source::of(observer, target).await,
            Ok(Err(denial)) if !registered.contains_key(&group) => {
                eprintln!("warning: skipping group {name}: {denial}");
                continue;
            }
            Ok(Err(denial)) => Err(Failure::Impossible(denial)),
            Err(failure) => Err(failure),
        };
        match source {
            Ok(source) => sources.push(source),
            Err(failure) => missing.push(format!("group {name} ({}): {failure}", group.short())),
        }
    }
    (sources, missing)
}

/// Writes one backup after the other, and returns their total size in bytes. `file` shares its
/// position with `out`, unless that is a pipe.
async fn write_all(
    observer: &Observer,
    options: BackupOptions<'_>,
    sources: &[Source],
    missing: &mut Vec<String>,
    out: &mut (dyn AsyncWrite + Send + Unpin),
    file: Option<&File>,
) -> Result<u64, Failure> {
    let unwritable = |error| Failure::Impossible(format!("failed to write the backup: {error}"));
    let mut total = 0;
    let is_archive = options.group.is_none();
    if is_archive {
        let groups = Marker::Groups(sources.iter().map(|it| it.name.clone()).collect());
        groups.write(out).await.map_err(unwritable)?;
    }
    for Source { target, name, peer } in sources {
        let start = file
            .map(|mut file| file.stream_position())
            .transpose()
            .map_err(unwritable)?;
        let mut progress = Progress::new("received");
        let before = total;
        let len = &mut total;
        let update = move |bytes| {
            progress.update(bytes);
            *len = before + bytes;
        };
        let taken = observer
            .network()
            .admin()
            .backup_from(*peer, &target.credentials, out, update);
        let failed = |error| format!("group {name}: {}", explain(*peer, &error));
        match taken.await.map_err(failed) {
            Ok(info) => {
                let index = info.version().index;
                let messages = messages_of(&info);
                options.print_line(&format!(
                    "group {name}: written up to log index {index}{messages}"
                ))?;
            }
            // No backup can follow a partial one, which cannot be taken back from a pipe.
            Err(error) if is_archive && (total == before || file.is_some()) => {
                out.flush().await.map_err(unwritable)?;
                if let Some((mut file, start)) = file.zip(start) {
                    file.set_len(start).map_err(unwritable)?;
                    file.seek(SeekFrom::Start(start)).map_err(unwritable)?;
                }
                missing.push(error);
                total = before;
            }
            Err(error) => return Err(Failure::Impossible(error)),
        }
    }
    if is_archive {
        let missing = missing.iter().map(|it| it.as_str().into()).collect();
        (Marker::End { missing }.write(out).await).map_err(unwritable)?;
    }
    Ok(total)
}

/// The file of an unfinished backup, which is removed when it is dropped, also after an interrupt.
struct PartialFile(PathBuf);

impl PartialFile {
    /// Creates a file next to `path`. On Unix, only this user can read it.
    fn create(path: &Path) -> io::Result<(tokio::fs::File, Self)> {
        let mut partial = path.as_os_str().to_owned();
        partial.push(format!(".{}.partial", std::process::id()));
        let mut options = OpenOptions::new();
        options.write(true).create_new(true);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        Ok((options.open(&partial)?.into(), Self(partial.into())))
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
