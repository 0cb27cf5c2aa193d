//! What durable agreement costs where nothing but quinn and files takes part.

use std::fs::File;
use std::io::{Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::common::Echo;

/// A file that is removed at the end.
pub(crate) struct ScratchFile {
    path: PathBuf,
    file: File,
}

impl ScratchFile {
    pub(crate) fn new(number: usize) -> Self {
        let name = format!("bench-groups-fsync-{}-{number}", std::process::id());
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        let mut file = File::create(&path).expect("the directory is writable");
        file.write_all(&[0; 1 << 16]).expect("there is space");
        Self { path, file }
    }

    /// Writes 4 KiB and makes them durable.
    pub(crate) fn sync(&self) {
        let mut file = &self.file;
        file.rewind().expect("it is a file");
        file.write_all(&[7; 4_096]).expect("there is space");
        file.sync_data().expect("the disk works");
    }
}

impl Drop for ScratchFile {
    fn drop(&mut self) {
        // The next look at the directory finds it.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// The least that a durable commit takes with the runtime, the transport and the disk at hand: one node sends a frame of 64 bytes
/// to the others over bare quinn and syncs a file meanwhile; each of them answers once it has synced its own; it is over when a
/// majority has.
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
            call.send(self.commits).expect("it takes calls");
        }
        let own = sync(self.own.clone());
        let majority = async {
            let mut left = self.others.len().div_ceil(2);
            while left > 0 {
                let answered = self.answers.recv().await.expect("they answer");
                left -= usize::from(answered == self.commits);
            }
        };
        tokio::join!(own, majority);
    }

    pub(crate) async fn end(self) {
        for (call, other) in self.others {
            drop(call);
            other.await.expect("no panic");
        }
    }
}

/// Passes calls on to one of the others, and says which it has answered.
async fn other(
    number: usize,
    mut calls: mpsc::UnboundedReceiver<usize>,
    answers: mpsc::UnboundedSender<usize>,
) {
    let file = Arc::new(ScratchFile::new(number));
    let mut echo = Echo::start(move || sync(file.clone())).await;
    while let Some(call) = calls.recv().await {
        echo.call().await;
        answers.send(call).expect("somebody listens until the end");
    }
    echo.end().await;
}

async fn sync(file: Arc<ScratchFile>) {
    let synced = tokio::task::spawn_blocking(move || file.sync());
    synced.await.expect("no panic");
}
