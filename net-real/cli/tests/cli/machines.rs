//! `smalti query`, `execute`, `log read`, `inspect` and `group restore` for a custom state machine.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use smalti::groups::{
    ApplyContext, Group, GroupBuilder, GroupKey, Serialized, StateMachine, WriteKey,
};
use smalti::logs::{Log, Retention};
use smalti::{Consistency, Network, UniqueId};
use smalti_core::internal::{WireVersion, with_wire_version};
use tokio::io::AsyncWriteExt;

use crate::authorization::node;
use crate::command::{Scratch, text};
use crate::data::{command, fails, output};

#[derive(Serialize, Deserialize)]
enum JobCommand {
    Submit {
        name: String,
        cost: Option<f64>,
    },
    Clear,
    /// Retains all events, as an outbox does until it has sent them.
    Hold,
}

#[derive(Serialize, Deserialize)]
enum JobQuery {
    Names { limit: Option<usize> },
    Count,
}

/// Emits the name of each job, and sets a timer for it.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Scheduler(Vec<String>);

impl StateMachine for Scheduler {
    type Command = JobCommand;
    type Output = usize;
    type Query = JobQuery;
    type QueryResult = Value;
    type Snapshot = Serialized<Self>;

    const VERSION: u32 = 2;

    fn required_version(_: &JobCommand) -> u32 {
        1
    }

    fn signature(&self) -> UniqueId {
        UniqueId::from("scheduler")
    }

    fn apply(&mut self, command: JobCommand, context: ApplyContext) -> usize {
        match command {
            JobCommand::Submit { name, .. } => {
                let offset = context.emit(&name).unwrap();
                let hour = Duration::from_secs(3_600);
                context.set_timer(offset, hour).unwrap();
                self.0.push(name);
            }
            JobCommand::Clear => self.0.clear(),
            JobCommand::Hold => context.retain_from(Some(0)),
        }
        self.0.len()
    }

    fn query(&self, query: JobQuery) -> Value {
        match query {
            JobQuery::Names { limit } => {
                Value::from_iter(self.0.iter().take(limit.unwrap_or(usize::MAX)).cloned())
            }
            JobQuery::Count => self.0.len().into(),
        }
    }

    fn snapshot(&self) -> Serialized<Self> {
        Serialized(self.clone())
    }

    fn restore(&mut self, Serialized(state): Serialized<Self>) {
        *self = state;
    }
}

fn scheduler(node: &Network) -> GroupBuilder<Scheduler> {
    let builder = node.groups().with_key(GroupKey::named("jobs"));
    builder.with_state_machine(Scheduler::default())
}

/// Joins the group, and submits the jobs `a` to `c`.
async fn start(builder: GroupBuilder<Scheduler>) -> Group<Scheduler> {
    let group = builder.join().await.unwrap();
    for name in ["a", "b", "c"].map(str::to_owned) {
        let command = JobCommand::Submit { name, cost: None };
        assert!(group.execute(command).await.is_ok());
    }
    group
}

async fn printed(node: &Network, arguments: &str) -> Value {
    serde_json::from_str(&output(node, arguments).await).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_and_queries_are_json_without_unknown_fields() {
    let node = node().build().await.unwrap();
    let group = start(scheduler(&node).serve_queries()).await;
    let submit = r#"execute group:jobs {"Submit":{"name":"d","cost":5}}"#;
    let executed = printed(&node, submit).await;
    assert_eq!(executed["output"], 4);
    let queried = printed(&node, r#"query jobs {"Names":{"limit":2}}"#).await;
    assert_eq!(queried["result"], json!(["a", "b"]));
    assert!(queried["version"].as_u64().unwrap() >= executed["version"].as_u64().unwrap());

    let _log = Log::<u8>::builder(&node, "audit").online_writer().await;
    let commands = group.status().commands;
    for (arguments, expected) in [
        (
            r#"execute group:jobs {"Submit":{"name":"e","cots":5}}"#,
            "not sent: failed to decode `JobCommand`: unknown field `cots`",
        ),
        ("execute group:jobs Claer", "unknown variant `Claer`"),
        (r#"query jobs {"Names":{"limt":2}}"#, "unknown field `limt`"),
        ("query jobs {Names:{}}", "the query is not valid JSON"),
        ("query audit Count", "'audit' is a log"),
        ("get jobs", "use `smalti query`"),
    ] {
        fails(&node, arguments, expected).await;
    }
    assert_eq!(group.status().commands, commands);

    let mut clear = command(&node, "execute group:jobs -");
    let clear = clear.stdin(Stdio::piped()).stdout(Stdio::null()).spawn();
    let mut clear = clear.unwrap();
    let mut input = clear.stdin.take().unwrap();
    let saved = "\u{feff}Clear\r\n";
    input.write_all(saved.as_bytes()).await.unwrap();
    drop(input);
    assert!(clear.wait().await.unwrap().success());
    let count = printed(&node, "query group:jobs Count --allow-stale").await;
    assert_eq!(count["result"], 0);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_and_versions_are_shown_without_served_queries() {
    let node = node().build().await.unwrap();
    let group = start(scheduler(&node)).await;
    fails(&node, "query jobs Count", "serve_queries").await;
    let last = "{\"offset\":2,\"value\":\"c\"}\n";
    assert_eq!(output(&node, "log read group:jobs --last 1").await, last);
    fails(&node, "log read jobs --prefix a", "have no keys").await;

    let retention = Retention::default().max_messages(1);
    group.set_retention(retention).await.unwrap();
    assert_eq!(output(&node, "log read jobs").await, last);
    fails(&node, "log read jobs --from 9", "only the offsets 2..3").await;

    let table = output(&node, "inspect").await;
    let mut lines = table.lines().skip_while(|it| !it.starts_with("STATE "));
    let row = Vec::from_iter(lines.nth(1).unwrap().split_whitespace());
    assert!(
        matches!(row[..], ["jobs", _, "2", "1", "3", "2..3"]),
        "{table}"
    );
    let metrics = node.metrics().encode();
    for (name, value) in [
        ("version", 2),
        ("required_version", 1),
        ("timers", 3),
        ("first_offset", 2),
        ("next_offset", 3),
    ] {
        let line = format!("smalti_state_machine_{name}{{group=\"jobs\"}} {value}\n");
        assert!(metrics.contains(&line), "{line}{metrics}");
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_requires_the_write_key() {
    let node = node().build().await.unwrap();
    let group = start(scheduler(&node).with_write_key(WriteKey::from_secret("writers"))).await;
    let by_id = format!("execute {} Clear", group.id());
    fails(&node, &by_id, "--write-key-file").await;
    let cleared = printed(&node, "execute group:jobs Clear --write-key writers").await;
    assert_eq!(cleared["output"], 0);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_of_the_previous_release_serves_queries_but_no_commands() {
    let node = with_wire_version(node(), WireVersion::V17);
    let node = node.build().await.unwrap();
    let _group = start(scheduler(&node).serve_queries()).await;
    let name = node.local().id().short();
    let upgrade = format!("not sent: member {name} runs");
    fails(&node, "execute group:jobs Clear", &upgrade).await;
    let queried = command(&node, "query jobs Count").output().await.unwrap();
    assert!(text(&queried.stdout).ends_with("\"result\":3}\n"));
    assert!(text(&queried.stderr).contains("ignores misspelled fields"));
    node.shutdown().await;
}

/// Backs the group up into `file`, and submits one further job.
async fn back_up(node: &Network, group: &Group<Scheduler>, file: &Path) {
    let mut bytes = Vec::new();
    node.admin().backup(group.id(), &mut bytes).await.unwrap();
    std::fs::create_dir_all(file.parent().unwrap()).unwrap();
    std::fs::write(file, bytes).unwrap();
    let name = "undone".to_owned();
    let command = JobCommand::Submit { name, cost: None };
    assert!(group.execute(command).await.is_ok());
}

async fn restore(node: &Network, file: &Path) -> Output {
    let mut restore = command(node, "group restore --yes group:jobs");
    restore.arg(file).output().await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_announces_whether_the_later_events_remain() {
    let scratch = Scratch::new("later-events");
    let file = scratch.0.join("backup");
    let node = node().build().await.unwrap();
    let group = start(scheduler(&node)).await;
    for expected in ["0..4 remain", "4..5, and any later ones, will be ERASED"] {
        back_up(&node, &group, &file).await;
        let restored = restore(&node, &file).await;
        assert!(restored.status.success(), "{restored:?}");
        assert!(text(&restored.stdout).contains(expected), "{restored:?}");
        assert!(group.execute(JobCommand::Hold).await.is_ok());
    }
    // The read ends although the last offset has no event.
    let events = output(&node, "log read group:jobs --from 0").await;
    assert_eq!(events.lines().count(), 4, "{events}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_must_erase_events_names_a_member_of_the_previous_release() {
    let scratch = Scratch::new("old-restore");
    let file = scratch.0.join("backup");
    let node = with_wire_version(node(), WireVersion::V17);
    let node = node.build().await.unwrap();
    let group = start(scheduler(&node)).await;
    assert!(group.execute(JobCommand::Hold).await.is_ok());
    back_up(&node, &group, &file).await;
    let refused = restore(&node, &file).await;
    let upgrade = format!("member {} runs Smalti 0.1.0", node.local().id().short());
    assert!(text(&refused.stderr).contains(&upgrade), "{refused:?}");
    let count = group.query(JobQuery::Count, Consistency::Strong).await;
    assert_eq!(count.unwrap().result, 4);
    node.shutdown().await;
}
