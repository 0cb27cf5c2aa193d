//! The schedule `disks`: each kind of file of one node is damaged or fails in each way.
//!
//! Failing system calls are injected with `strace`, so the node runs its production code on real
//! files. After each fault, an audit must find all retained data in the node's own files.

pub(crate) mod client;

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_sim::rng::below;
use smalti_sim_tests::processes::Process;

use self::client::{AUDIT, START};
use crate::Failure;
use crate::checker::{CheckReport, check};
use crate::cluster::{ProcessCluster, RESUME_TIMEOUT, STEP_TIMEOUT};
use crate::history::Event;
use crate::node::Workload;

/// The node whose files are damaged. It is not the bootstrap peer.
const VICTIM: u32 = 2;

/// The prefixes of the names of each kind of file. A node needs one of its two identity files.
const FILES: [&str; 4] = ["wal-", "snapshot-", "events-", "identity-1"];

/// Each failure of the disk, with the system calls that fail and their error.
const FAILURES: [(&str, &str, &str); 4] = [
    ("read errors", "pread64", "EIO"),
    ("failed syncs", "fsync,fdatasync", "EIO"),
    ("full disk", "pwrite64,ftruncate", "ENOSPC"),
    ("no descriptors", "openat", "EMFILE"),
];

/// How long the disk fails while the node starts, and again while it runs.
const FAILURE_TIME: Duration = Duration::from_secs(4);

const BLOCK_LEN: u64 = 4_096;

#[derive(Clone, Copy, Debug)]
enum Damage {
    FlippedBit,
    ZeroedBlock,
    Truncation,
    Removal,
}

impl Damage {
    const ALL: [Self; 4] = [
        Self::FlippedBit,
        Self::ZeroedBlock,
        Self::Truncation,
        Self::Removal,
    ];

    /// Damages the newest data in a file, because older records may no longer be needed.
    fn apply(self, path: &Path, rng: &mut ChaCha8Rng) -> std::io::Result<()> {
        let contents = fs::read(path)?;
        if contents.is_empty() {
            return Ok(());
        }
        let used = contents.iter().rposition(|byte| *byte != 0).unwrap_or(0) as u64;
        let offset = used - below(rng, (used / 2).min(2 * BLOCK_LEN) + 1);
        let file = fs::OpenOptions::new().write(true).open(path)?;
        match self {
            Self::FlippedBit => file.write_all_at(&[contents[offset as usize] ^ 1], offset),
            Self::ZeroedBlock => {
                let start = offset - offset % BLOCK_LEN;
                let len = BLOCK_LEN.min(contents.len() as u64 - start);
                file.write_all_at(&vec![0; len as usize], start)
            }
            Self::Truncation => file.set_len(offset),
            Self::Removal => fs::remove_file(path),
        }
    }
}

/// Injects every fault in turn, and prints how long the node took to recover from each.
pub(crate) fn run(
    cluster: &mut ProcessCluster<'_>,
    rng: &mut ChaCha8Rng,
) -> Result<CheckReport, Failure> {
    for number in 1..=cluster.size {
        cluster.start_workload(number, Workload::Stores)?;
    }
    cluster.request_all(START)?;
    require_writes(cluster)?;
    for prefix in FILES {
        for damage in Damage::ALL {
            for is_running in [false, true] {
                damage_files(cluster, prefix, damage, is_running, rng)?;
            }
        }
        for (name, calls, error) in FAILURES {
            fail_calls(cluster, prefix, name, calls, error)?;
        }
    }
    lose_identity(cluster)?;
    cluster.conclude(Duration::ZERO)?;
    Ok(check(&cluster.history, RESUME_TIMEOUT))
}

/// Restarts the victim, and damages all its files of one kind either before or after the start.
/// A node verifies its files soon after it starts, so the restart also shortens the second case.
fn damage_files(
    cluster: &mut ProcessCluster<'_>,
    prefix: &str,
    damage: Damage,
    is_running: bool,
    rng: &mut ChaCha8Rng,
) -> Result<(), Failure> {
    let directory = cluster.data_directory(VICTIM);
    let exists = |_: &_| files(&directory, prefix).is_ok_and(|files| !files.is_empty());
    cluster.require(STEP_TIMEOUT, &format!("a file {prefix} exists"), exists)?;
    cluster.kill(&[VICTIM]);
    if is_running {
        start_victim(cluster)?;
        require_writes(cluster)?;
    }
    // The pause keeps the node from removing the files in the meantime.
    cluster.pause(&[VICTIM], true)?;
    for path in files(&directory, prefix)? {
        damage.apply(&path, rng)?;
    }
    cluster.pause(&[VICTIM], false)?;
    if !is_running {
        start_victim(cluster)?;
    }
    let state = if is_running { "running" } else { "stopped" };
    require_repair(cluster, &format!("{prefix} {damage:?} while {state}"))
}

/// Makes system calls on one kind of file fail, first while the victim starts and then while it
/// runs.
fn fail_calls(
    cluster: &mut ProcessCluster<'_>,
    prefix: &str,
    name: &str,
    calls: &str,
    error: &str,
) -> Result<(), Failure> {
    cluster.kill(&[VICTIM]);
    cluster.start(VICTIM)?;
    let mut failed = 0;
    for is_starting in [true, false] {
        let directory = cluster.data_directory(VICTIM);
        let trace = directory.with_extension("strace");
        let process = cluster.process_id(VICTIM)?;
        let mut command = Command::new("strace");
        command.args(["-qq", "-f", "-p", &process.to_string(), "-o"]);
        command.arg(&trace).arg(format!("--trace={calls}"));
        command.arg(format!("--inject={calls}:error={error}"));
        for path in with_successors(files(&directory, prefix)?) {
            command.arg("-P").arg(path);
        }
        let started = Process::start(&mut command, |_| true);
        let mut strace = started.map_err(|error| format!("failed to start strace: {error}"))?;
        cluster.require(STEP_TIMEOUT, "strace has attached", |_| is_traced(process))?;
        if is_starting {
            cluster.request(VICTIM, START)?;
        }
        cluster.wait(FAILURE_TIME)?;
        strace.signal("TERM")?;
        let has_exited = |_: &_| strace.exit_status().is_ok_and(|status| status.is_some());
        cluster.require(STEP_TIMEOUT, "strace has exited", has_exited)?;
        failed += fs::read_to_string(&trace)?.matches("(INJECTED)").count();
        require_writes(cluster)?;
    }
    if failed == 0 {
        return Err(cluster.violation(format!("no call failed with {name} of {prefix}")));
    }
    require_repair(cluster, &format!("{prefix} {name} in {failed} calls"))
}

/// Removes both identity files. The node must refuse to start until its directory is emptied.
fn lose_identity(cluster: &mut ProcessCluster<'_>) -> Result<(), Failure> {
    cluster.kill(&[VICTIM]);
    let directory = cluster.data_directory(VICTIM);
    for path in files(&directory, "identity-")? {
        fs::remove_file(path)?;
    }
    start_victim(cluster)?;
    cluster.require_exit(VICTIM)?;
    fs::remove_dir_all(&directory)?;
    start_victim(cluster)?;
    require_repair(
        cluster,
        "both identities removed, and the directory emptied",
    )
}

fn start_victim(cluster: &mut ProcessCluster<'_>) -> Result<(), Failure> {
    cluster.start(VICTIM)?;
    cluster.request(VICTIM, START)
}

fn require_writes(cluster: &mut ProcessCluster<'_>) -> Result<(), Failure> {
    if cluster.all_write()? {
        Ok(())
    } else {
        Err(Failure::Violation)
    }
}

/// Waits until the victim writes again and its files pass the audit.
fn require_repair(cluster: &mut ProcessCluster<'_>, fault: &str) -> Result<(), Failure> {
    let begun = cluster.elapsed();
    let known = cluster.history.len();
    require_writes(cluster)?;
    cluster.request(VICTIM, AUDIT)?;
    let is_intact = |cluster: &ProcessCluster<'_>| {
        let mut entries = cluster.history[known..].iter();
        entries.any(|entry| entry.event == Event::Intact)
    };
    let goal = format!("the files are intact after {fault}");
    cluster.require(2 * STEP_TIMEOUT, &goal, is_intact)?;
    let time = cluster.elapsed() - begun;
    cluster.fault(format!("intact after {time:.1?}: {fault}"));
    Ok(())
}

/// Returns the files whose names start with `prefix`, ordered by their numbers.
fn files(directory: &Path, prefix: &str) -> std::io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(prefix) {
            paths.push(entry.path());
        }
    }
    paths.sort_by_key(|path| (path.as_os_str().len(), path.clone()));
    Ok(paths)
}

/// Adds the names of the next snapshot files, because a snapshot is always written to a new file.
fn with_successors(mut paths: Vec<PathBuf>) -> Vec<PathBuf> {
    let last = paths.last().cloned().unwrap_or_default();
    let name = last.file_name().unwrap_or_default().to_string_lossy();
    if let Some(Ok(number)) = name.strip_prefix("snapshot-").map(str::parse::<u64>) {
        let next = (number + 1..number + 100).map(|number| format!("snapshot-{number}"));
        paths.extend(next.map(|name| last.with_file_name(name)));
    }
    paths
}

fn is_traced(process: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{process}/status"));
    status.is_ok_and(|status| !status.contains("TracerPid:\t0\n"))
}
