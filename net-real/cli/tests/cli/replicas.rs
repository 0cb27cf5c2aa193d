//! How the commands treat passive, under-replicated and failing members.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::Path;
use std::process::Stdio;

use smalti::collections::{CollectionConfig, Map, MapWriter};
use smalti::groups::Storage;
use smalti::logs::Log;
use smalti::{Network, SecretKey};
use tokio::io::AsyncReadExt;
use tokio::process::Child;

use crate::authorization::{OPERATOR, node};
use crate::command::{Scratch, bounded, send_signal};
use crate::data::command;

async fn start(directory: &Scratch) -> Network {
    let node = node().with_operators([SecretKey::from(OPERATOR).peer_id()]);
    node.with_data_dir(&directory.0).build().await.unwrap()
}

async fn open(node: &Network, name: &str) -> MapWriter<u8, u8> {
    let config = CollectionConfig::default().with_storage(Storage::Durable);
    let builder = Map::builder(node, name).with_config(config);
    builder.online_writer().await.unwrap()
}

/// Repeats `smalti inspect` until one line of its output contains all `words`.
async fn await_line(node: &Network, words: &[&str]) {
    bounded(async {
        loop {
            let output = command(node, "inspect").output().await.unwrap();
            let text = String::from_utf8(output.stdout).unwrap();
            let is_expected = |line: &str| words.iter().all(|word| line.contains(word));
            if text.lines().any(is_expected) {
                break;
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inspect_reports_a_single_copy_in_a_cluster_of_two_nodes() {
    let directory = Scratch::new("single-copy");
    let first = start(&directory).await;
    let _stock = open(&first, "stock").await;
    // The command's own node is not a peer that could hold a second copy.
    await_line(&first, &["no problems"]).await;
    let second = node().with_bootstrap(first.local().addr());
    let second = second.build().await.unwrap();
    await_line(&first, &["group stock: under-replicated, with 1 of"]).await;
    second.shutdown().await;
    first.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_of_all_groups_saves_the_active_ones_and_names_the_passive_ones() {
    let directory = Scratch::new("passive");
    let node = start(&directory).await;
    for name in ["stock", "archive"] {
        open(&node, name).await.insert(1, 2).await.unwrap();
    }
    node.shutdown().await;

    let node = start(&directory).await;
    let _stock = open(&node, "stock").await;
    await_line(&node, &["archive", "leader", "passive"]).await;
    let mut backup = command(&node, "group backup --all - --yes");
    backup.env("SMALTI_OPERATOR_KEY", OPERATOR);
    let backup = backup.output().await.unwrap();
    let errors = String::from_utf8_lossy(&backup.stderr);
    assert_eq!(backup.status.code(), Some(1), "{errors}");
    assert!(
        errors.contains("group archive (") && errors.contains("all members are passive"),
        "{errors}"
    );
    assert!(errors.contains("backup of group stock") && !backup.stdout.is_empty());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_of_all_groups_names_a_group_whose_only_member_is_down() {
    let directory = Scratch::new("registrar");
    let other = Scratch::new("absent");
    let first = start(&directory).await;
    let _stock = open(&first, "stock").await;
    let second = node().with_bootstrap(first.local().addr());
    let second = second.with_data_dir(&other.0).build().await.unwrap();
    open(&second, "orders").await.insert(1, 2).await.unwrap();
    second.shutdown().await;

    let operate = async |arguments: &str| {
        let mut command = command(&first, &format!("group {arguments} --yes"));
        command.env("SMALTI_OPERATOR_KEY", OPERATOR);
        let output = command.current_dir(&other.0).output().await.unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        (output.status.success(), errors)
    };
    let (is_done, errors) = operate("backup --all partial").await;
    assert!(!is_done && errors.contains("group orders ("), "{errors}");
    let (is_done, errors) = operate("restore --all partial").await;
    assert!(
        !is_done && errors.contains("--except map:orders"),
        "{errors}"
    );
    let (is_done, errors) = operate("restore --all partial --except map:orders").await;
    assert!(is_done, "{errors}");
    let (is_done, errors) = operate("backup --all whole --except map:orders").await;
    assert!(is_done, "{errors}");

    let whole = std::fs::read(other.0.join("whole")).unwrap();
    let marker =
        whole.iter().rposition(|byte| *byte == b'"').unwrap() - r#"{"end":{"missing"#.len();
    std::fs::write(other.0.join("truncated"), &whole[..marker]).unwrap();
    let (is_done, errors) = operate("restore --all truncated").await;
    assert!(!is_done && errors.contains("may lack groups"), "{errors}");
    first.shutdown().await;
}

/// The messages of [`LargeLog`] exceed the buffers between the source of a backup and its reader.
const MESSAGES: u64 = 100;
const MESSAGE_BYTES: u64 = 100_000;
/// The number of bytes that a backup has written when its source fails.
const PARTIAL_BYTES: u64 = 2 * MESSAGE_BYTES;

async fn open_log(node: &Network) -> Log<String> {
    let log = Log::builder(node, "orders").online_writer();
    log.await.unwrap()
}

/// A log with two members, whose leader is the first source of a backup.
struct LargeLog {
    leader: Network,
    other: Network,
    writers: [Log<String>; 2],
}

impl LargeLog {
    async fn start() -> Self {
        let leader = node().build().await.unwrap();
        let first = open_log(&leader).await;
        let other = node().with_bootstrap(leader.local().addr());
        let other = other.build().await.unwrap();
        let second = open_log(&other).await;
        for _ in 0..MESSAGES {
            let message = "x".repeat(MESSAGE_BYTES as usize);
            second.append(message).await.unwrap();
        }
        Self {
            leader,
            other,
            writers: [first, second],
        }
    }

    async fn stop_leader(&self) {
        // The second copy differs from the first, so a restore of it cannot continue the first.
        self.writers[1].append("last".to_owned()).await.unwrap();
        self.leader.shutdown().await;
    }

    /// Checks that `backup` succeeds at the other member, and returns its remaining output.
    async fn finish(self, backup: Child) -> Vec<u8> {
        let output = backup.wait_with_output().await.unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success() && errors.contains("starting again"),
            "{errors}"
        );
        self.other.shutdown().await;
        output.stdout
    }
}

/// Checks that `archive` restores the second copy of a [`LargeLog`] in a new cluster.
async fn assert_restores_last_message(archive: &Path) {
    let new = node().build().await.unwrap();
    let log = open_log(&new).await;
    let mut restore = command(&new, "group restore --all - --yes");
    restore.stdin(std::fs::File::open(archive).unwrap());
    let output = restore.output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(log.read(MESSAGES).await.unwrap(), "last");
    new.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_starts_again_at_another_member_and_its_void_copy_is_not_restored() {
    let log = LargeLog::start().await;
    let mut backup = command(&log.other, "group backup --all -");
    let backup = backup.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut backup = backup.spawn().unwrap();
    let mut archive = vec![0; PARTIAL_BYTES as usize];
    let pipe = backup.stdout.as_mut().unwrap();
    pipe.read_exact(&mut archive).await.unwrap();
    log.stop_leader().await;
    archive.extend(log.finish(backup).await);

    let directory = Scratch::new("void");
    std::fs::create_dir(&directory.0).unwrap();
    std::fs::write(directory.0.join("all"), archive).unwrap();
    assert_restores_last_message(&directory.0.join("all")).await;
}

// On a single thread, the source cannot finish while this test is stopping the command.
#[tokio::test]
async fn a_backup_that_starts_again_leaves_no_partial_copy_in_its_file() {
    let directory = Scratch::new("restarted");
    std::fs::create_dir(&directory.0).unwrap();
    let log = LargeLog::start().await;
    let mut backup = command(&log.other, "group backup --all all");
    let backup = backup.stdout(Stdio::piped()).stderr(Stdio::piped());
    let backup = backup.current_dir(&directory.0).spawn().unwrap();
    let pid = backup.id().unwrap();
    let partial = directory.0.join(format!("all.{pid}.partial"));
    bounded(async {
        while !std::fs::metadata(&partial).is_ok_and(|it| it.len() >= PARTIAL_BYTES) {
            tokio::task::yield_now().await;
        }
    })
    .await;
    send_signal(pid, "-STOP");
    log.stop_leader().await;
    send_signal(pid, "-CONT");
    log.finish(backup).await;

    let archive = directory.0.join("all");
    let len = std::fs::metadata(&archive).unwrap().len();
    assert!(len < MESSAGES * MESSAGE_BYTES + PARTIAL_BYTES, "{len}");
    assert_restores_last_message(&archive).await;
}
