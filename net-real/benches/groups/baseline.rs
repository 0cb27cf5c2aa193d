//! A baseline for durable commits that uses only raw quinn and files.

use std::fs::File;
use std::io::{Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::common::Echo;

/// A temporary file that is removed when dropped.
pub(crate) struct ScratchFile {
    path: PathBuf,
    file: File,
}

impl ScratchFile {
    pub(crate) fn new(number: usize) -> Self {
        let name = format!("bench-groups-fsync-{}-{number}", std::process::id());
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        let mut file = File::create(&path).expect("failed to create the file");
        file.write_all(&[0; 1 << 16]).expect("failed to write");
        Self { path, file }
    }

    /// Writes and syncs 4 KiB.
    pub(crate) fn sync(&self) {
        let mut file = &self.file;
        file.rewind().expect("failed to seek");
        file.write_all(&[7; 4_096]).expect("failed to write");
        file.sync_data().expect("disk I/O failed");
    }
}

impl Drop for ScratchFile {
    fn drop(&mut self) {
        // A leftover file in the target directory is harmless.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// The lower bound for a durable commit with this runtime, transport and disk.
///
/// The leader sends a 64-byte frame to each follower over raw quinn, and concurrently syncs a file.
/// Each follower responds after syncing its own file. The commit completes once a majority has
/// synced.
pub(crate) struct Quorum {
    own: Arc<ScratchFile>,
    others: Vec<(mpsc::UnboundedSender<usize>, JoinHandle<()>)>,
    answers: mpsc::UnboundedReceiver<usize>,
    commits: usize,
}

impl Quorum {
    pub(crate) fn start(nodes: usize) -> Self {
        let (answer, answers) = mpsc::unbounded_channel();
        let others = (1..nodes).map(|number| {
            let (call, calls) = mpsc::unbounded_channel();
            (call, tokio::spawn(other(number, calls, answer.clone())))
        });
        Self {
            own: Arc::new(ScratchFile::new(0)),
            others: others.collect(),
            answers,
            commits: 0,
        }
    }

    pub(crate) async fn commit(&mut self) {
        self.commits += 1;
        for (call, _) in &self.others {
            call.send(self.commits)
                .expect("the follower task should be running");
        }
        let own = sync(self.own.clone());
        let majority = async {
            let mut left = self.others.len().div_ceil(2);
            while left > 0 {
                let answered = self
                    .answers
                    .recv()
                    .await
                    .expect("the followers should respond");
                left -= usize::from(answered == self.commits);
            }
        };
        tokio::join!(own, majority);
    }

    pub(crate) async fn end(self) {
        for (call, other) in self.others {
            drop(call);
            other.await.expect("the task panicked");
        }
    }
}

/// Forwards each commit to one follower and reports the follower's acknowledgement.
async fn other(
    number: usize,
    mut calls: mpsc::UnboundedReceiver<usize>,
    answers: mpsc::UnboundedSender<usize>,
) {
    let file = Arc::new(ScratchFile::new(number));
    let mut echo = Echo::start(move || sync(file.clone())).await;
    while let Some(call) = calls.recv().await {
        echo.call().await;
        answers
            .send(call)
            .expect("the receiver should outlive the task");
    }
    echo.end().await;
}

async fn sync(file: Arc<ScratchFile>) {
    let synced = tokio::task::spawn_blocking(move || file.sync());
    synced.await.expect("the task panicked");
}
