//! Runs the `smalti` command as real processes on loopback.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use smalti::collections::{CollectionConfig, Map};
use smalti::discovery::{Config, Event, PeerAddr};
use smalti::groups::Storage;
use smalti::{Network, PeerId, SecretKey, StoreId};

/// Returns the command with all inherited `SMALTI_*` variables removed.
pub(crate) fn smalti(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_smalti"));
    for (name, _) in std::env::vars() {
        if name.starts_with("SMALTI_") {
            command.env_remove(name);
        }
    }
    command.env("SMALTI_NO_AUTO_BOOTSTRAP", "true");
    command.args(arguments);
    command
}

/// A long-running `smalti` process and the first line that it printed, such as a node's address.
/// The process is killed on drop.
pub(crate) struct Node {
    pub(crate) process: Child,
    pub(crate) line: String,
}

impl Node {
    pub(crate) fn start(arguments: &[&str]) -> Self {
        let mut command = smalti(&["node"]);
        command.args(arguments);
        Self::spawn(command)
    }

    pub(crate) fn spawn(command: Command) -> Self {
        Self::spawn_with_log(command, Stdio::null())
    }

    pub(crate) fn spawn_with_log(mut command: Command, log: Stdio) -> Self {
        let mut process = command.stdout(Stdio::piped()).stderr(log).spawn().unwrap();
        let mut line = String::new();
        let stdout = process.stdout.take().unwrap();
        BufReader::new(stdout).read_line(&mut line).unwrap();
        let line = line.trim_end().to_owned();
        Self { process, line }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.id()
    }

    fn address(&self) -> PeerAddr {
        self.line.parse().unwrap()
    }

    /// Returns the part of the node's default name that follows the host name.
    pub(crate) fn name_suffix(&self) -> String {
        format!("/{}", self.address().addresses[0])
    }

    pub(crate) fn signal(&self, signal: &str) {
        send_signal(self.pid(), signal);
    }
}

pub(crate) fn send_signal(pid: u32, signal: &str) {
    let pid = pid.to_string();
    let status = Command::new("kill").args([signal, &pid]).status().unwrap();
    assert!(status.success());
}

impl Drop for Node {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub(crate) fn inspect(arguments: &[&str]) -> Output {
    smalti(&["inspect"]).args(arguments).output().unwrap()
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

pub(crate) const LISTEN: [&str; 2] = ["--listen", "127.0.0.1:0"];

#[test]
fn inspect_finds_two_nodes() {
    let a = Node::start(&["-n", "found", "--tag", "red", LISTEN[0], LISTEN[1]]);
    let b = Node::start(&["-n", "found", "-b", &a.line, LISTEN[0], LISTEN[1]]);
    let output = inspect(&["-n", "found", "-b", &a.line, "--json", LISTEN[0], LISTEN[1]]);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let peers = report["peers"].as_array().unwrap();
    let mut found: Vec<String> = peers
        .iter()
        .map(|peer| {
            format!(
                "{}@{}",
                peer["id"].as_str().unwrap(),
                peer["addresses"][0].as_str().unwrap()
            )
        })
        .collect();
    found.sort();
    let mut expected = [a.line.clone(), b.line.clone()];
    expected.sort();
    assert_eq!(found, expected);
    let tagged = peers
        .iter()
        .find(|peer| peer["id"] == a.address().id.to_string());
    assert_eq!(tagged.unwrap()["tags"][0], "red");
    assert!(peers.iter().all(|peer| peer["rtt_us"].is_u64()), "{report}");
}

#[test]
fn inspect_prints_a_table_with_reported_tag_names() {
    let a = Node::start(&["-n", "table", "-t", "red,blue", "-t", "green"]);
    let output = inspect(&["-n", "table", "-b", &a.line]);
    let table = text(&output.stdout);
    let lines: Vec<&str> = table.lines().collect();
    assert!(lines[0].starts_with("PEER "));
    assert!(lines[1].contains(&a.name_suffix()), "{table}");
    for tag in ["red", "blue", "green"] {
        assert!(lines[1].contains(tag), "{table}");
    }
    assert_eq!(lines[2..], ["1 peer", "", "no problems"]);
    assert_eq!(text(&output.stderr), "");
}

#[test]
fn inspect_shows_the_disk_of_a_node_with_a_data_directory() {
    let scratch = Scratch::new("disk");
    let directory = scratch.0.to_str().unwrap();
    let node = Node::start(&["-n", "disk", "--data-dir", directory, LISTEN[0], LISTEN[1]]);
    let table = text(&inspect(&["-n", "disk", "-b", &node.line]).stdout);
    let mut lines = table.lines().skip_while(|line| !line.starts_with("DISK "));
    let row: Vec<_> = lines.nth(1).unwrap().split_whitespace().collect();
    assert!(
        matches!(row[..], [_, _, "MiB", _, "MiB", _, "MiB", "0", "0"]),
        "{table}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inspect_names_the_missing_bootstrap_peers_and_the_command_that_ends_the_wait() {
    let known = Node::start(&["-n", "waiting", LISTEN[0], LISTEN[1]]);
    // The group waits, because only one of the two bootstrap peers is reachable, which is not a
    // majority.
    let absent = SecretKey::from("absent").peer_id();
    let unreachable = PeerAddr::new(absent, ["127.0.0.1:9".parse().unwrap()]);
    let waits = Network::builder("waiting")
        .no_auto_bootstrap()
        .with_addresses(["127.0.0.1:0".parse().unwrap()])
        .with_bootstrap([unreachable, known.address()])
        .build()
        .await
        .unwrap();
    let orders = Map::<String, u64>::writer(&waits, StoreId::from("orders")).await;
    let orders = orders.unwrap();

    let expected = [
        format!("is reachable ({})", absent.short()),
        "`smalti group create map:orders`".to_owned(),
    ];
    let run = async |command: &[&str], bootstrap: &str| {
        let output = tokio::process::Command::from(smalti(command))
            .args(["-n", "waiting", "-b", bootstrap, LISTEN[0], LISTEN[1]])
            .output();
        let output = output.await.unwrap();
        text(&output.stdout) + &text(&output.stderr)
    };
    bounded(async {
        loop {
            let printed = run(&["inspect"], &known.line).await;
            if expected.iter().all(|it| printed.contains(it)) {
                return;
            }
        }
    })
    .await;

    // The command also works if no bootstrap peer is left.
    drop(known);
    let create = ["group", "create", "map:orders", "--yes"];
    let printed = run(&create, &waits.local().addr().to_string()).await;
    assert!(printed.contains("done: "), "{printed}");
    orders.insert("first".to_owned(), 1).await.unwrap();
    waits.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_creates_deletes_and_restores_a_group() {
    const OPERATOR: &str = "operator";
    let node = Network::builder("lifecycle")
        .no_auto_bootstrap()
        .with_operators([SecretKey::from(OPERATOR).peer_id()])
        .with_addresses(["127.0.0.1:0".parse().unwrap()]);
    let node = node.build().await.unwrap();
    let bootstrap = node.local().addr().to_string();
    let operate = async |arguments: &[&str], code: i32, expected: &str| {
        let output = tokio::process::Command::from(smalti(&["group"]))
            .args(arguments)
            .args([
                "-n",
                "lifecycle",
                "-b",
                &bootstrap,
                "--yes",
                LISTEN[0],
                LISTEN[1],
            ])
            .env("SMALTI_OPERATOR_KEY", OPERATOR)
            .output();
        let output = output.await.unwrap();
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert!(
            output.status.code() == Some(code) && printed.contains(expected),
            "{printed}"
        );
    };
    let open = async || {
        let config = CollectionConfig::default().join_only();
        Map::<u8, u8>::builder(&node, "stock")
            .with_config(config)
            .writer()
            .await
            .unwrap()
    };
    let scratch = Scratch::new("lifecycle");
    std::fs::create_dir(&scratch.0).unwrap();
    let file = scratch.0.join("stock.backup");
    let file = file.to_str().unwrap();

    let stock = open().await;
    operate(&["create", "map:stock"], 0, "done").await;
    stock.insert(1, 2).await.unwrap();
    operate(&["create", "map:stock"], 1, "exists").await;
    let id = stock.group_id().to_string();
    let peer = node.local().id().to_string();
    operate(&["forget", &id, &peer], 1, "has not lost its quorum").await;
    operate(&["forget", &id, "nobody"], 1, "no reachable node matches").await;
    operate(&["backup", "map:stock", file], 0, "done").await;
    operate(&["delete", "map:stock"], 0, "the group is deleted").await;
    // The group is already deleted. This call only waits until it has stopped on this node.
    stock.delete().await.unwrap();

    // No node reports the group now, so the command must use the id.
    operate(&["forget", &id, &peer], 1, "not a member").await;

    let stock = open().await;
    operate(&["forget", "map:stock", &peer], 0, "has no copy").await;
    operate(&["restore", "map:stock", file], 0, "creates group stock").await;
    bounded(async { stock.online().await.unwrap() }).await;
    assert_eq!(stock.get(&1), Some(2));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_transfers_leadership_of_a_group() {
    const OPERATOR: &str = "the operator's";
    let mut nodes: Vec<Network> = Vec::new();
    let mut writers = Vec::new();
    for _ in 0..3 {
        let first = nodes.first().map(|node| node.local().addr());
        let node = Network::builder("operated")
            .no_auto_bootstrap()
            .with_operators([SecretKey::from(OPERATOR).peer_id()])
            .with_addresses(["127.0.0.1:0".parse().unwrap()])
            .with_bootstrap(first)
            .build();
        let node = node.await.unwrap();
        let prices = Map::<String, u64>::builder(&node, StoreId::from("prices")).online_writer();
        writers.push(prices.await.unwrap());
        nodes.push(node);
    }
    let bootstrap = nodes[0].local().addr().to_string();
    let operate = async |arguments: &[&str]| {
        let output = tokio::process::Command::from(smalti(&["group"]))
            .args(arguments)
            .args(["-n", "operated", "-b", &bootstrap, LISTEN[0], LISTEN[1]])
            .env("SMALTI_OPERATOR_KEY", OPERATOR)
            .stdin(Stdio::null())
            .output();
        let output = output.await.unwrap();
        let printed = text(&output.stdout) + &text(&output.stderr);
        (output.status.code(), printed)
    };
    let group = nodes[0].groups().joined()[0].to_string();
    bounded(async {
        // The other nodes become voters after a short delay.
        loop {
            let (code, printed) = operate(&["transfer", &group, "--dry-run"]).await;
            if code == Some(0) {
                assert!(printed.contains("nothing was changed"), "{printed}");
                return;
            }
            assert!(printed.contains("has no other voter"), "{printed}");
        }
    })
    .await;
    let (code, printed) = operate(&["transfer", &group]).await;
    assert_eq!(code, Some(0), "{printed}");
    assert!(printed.contains("done: "), "{printed}");

    let alive = nodes[1].local().id().short();
    let (code, printed) = operate(&["remove", &group, &alive, "--yes"]).await;
    assert!(printed.contains("stop it first"), "{printed}");
    assert_eq!(code, Some(1));
    let (code, printed) = operate(&["recover", &group]).await;
    assert!(printed.contains("needs no recovery"), "{printed}");
    assert_eq!(code, Some(1));

    let scratch = Scratch::new("backup");
    std::fs::create_dir(&scratch.0).unwrap();
    let file = scratch.0.join("prices.backup");
    let file = file.to_str().unwrap();
    let prices = &writers[0];
    prices.insert("bread".to_owned(), 3).await.unwrap();
    let (code, printed) = operate(&["backup", &group, file]).await;
    assert_eq!(code, Some(0), "{printed}");
    prices.insert("bread".to_owned(), 4).await.unwrap();
    let (code, printed) = operate(&["backup", &group, file]).await;
    assert!(printed.contains("is not overwritten"), "{printed}");
    assert_eq!(code, Some(1));
    let (code, printed) = operate(&["restore", &group, file]).await;
    assert!(
        printed.contains("LOST") && printed.contains("--yes"),
        "{printed}"
    );
    assert_eq!((code, prices.get("bread")), (Some(1), Some(4)));
    let (code, printed) = operate(&["restore", &group, file, "--yes"]).await;
    assert_eq!(code, Some(0), "{printed}");
    let mut updated = prices.when().updated();
    bounded(async {
        while prices.get("bread") != Some(3) {
            (&mut updated).await.expect("still running");
        }
    })
    .await;
    let (code, printed) = operate(&["skip", &group, "1@1", "--yes"]).await;
    assert!(
        printed.contains("has not stopped on any reachable peer"),
        "{printed}"
    );
    assert_eq!(code, Some(1));
    for node in nodes {
        node.shutdown().await;
    }
}

#[test]
fn all_options_can_be_set_by_environment_variables() {
    let mut command = smalti(&["node"]);
    command.envs([
        ("SMALTI_NETWORK", "environment"),
        ("SMALTI_NODE_KEY", "stable"),
        ("SMALTI_LISTEN", "127.0.0.1:0"),
        ("SMALTI_TAG", "a,b"),
        ("SMALTI_QUIET", "true"),
    ]);
    let node = Node::spawn(command);
    let address = node.address();
    assert_eq!(address.id, SecretKey::from("stable").peer_id());
    assert!(address.addresses[0].ip().is_loopback());
    let other = Node::start(&["-n", "environment", LISTEN[0], LISTEN[1]]);
    let output = smalti(&["inspect"])
        .envs([
            ("SMALTI_NETWORK", "environment"),
            ("SMALTI_BOOTSTRAP", &format!("{} {}", node.line, other.line)),
            // The node uses this address, so only `smalti node` may read the variable.
            ("SMALTI_LISTEN", &address.addresses[0].to_string()),
            ("SMALTI_JSON", "true"),
        ])
        .output()
        .unwrap();
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["peers"].as_array().unwrap().len(), 2, "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn signalled_node_leaves_gracefully_and_exits_with_zero() {
    let config = Config::builder();
    let watcher = Network::builder("signals")
        .no_auto_bootstrap()
        .with_addresses(["127.0.0.1:0".parse().unwrap()])
        .with_discovery(config)
        .build()
        .await
        .unwrap();
    let bootstrap = watcher.local().addr().to_string();
    let mut events = watcher.discovery().events();
    for signal in ["-TERM", "-INT"] {
        let mut node = Node::start(&["-n", "signals", "-b", &bootstrap, LISTEN[0], LISTEN[1]]);
        let id = node.address().id;
        bounded(wait_for_peer(&mut events, id, true)).await;
        node.signal(signal);
        // The node must announce its departure. Otherwise, its catalog entry would remain for five
        // minutes.
        bounded(wait_for_peer(&mut events, id, false)).await;
        assert_eq!(node.process.wait().unwrap().code(), Some(0));
    }
    watcher.shutdown().await;
}

#[test]
fn node_exits_with_zero_if_signalled_right_after_printing_its_address() {
    // The signal must arrive immediately after the address is printed. A shell that is already
    // running reads the address and sends the signal, because spawning `kill` would take too long.
    let script = r#"read -r address && kill -TERM "$0""#;
    for _ in 0..10 {
        let mut command = smalti(&["node", "-n", "at once", LISTEN[0], LISTEN[1]]);
        let command = command.stdout(Stdio::piped()).stderr(Stdio::null());
        let mut node = Node {
            process: command.spawn().unwrap(),
            line: String::new(),
        };
        let signalled = Command::new("sh")
            .args(["-c", script, &node.process.id().to_string()])
            .stdin(node.process.stdout.take().unwrap())
            .status();
        assert!(signalled.unwrap().success());
        assert_eq!(node.process.wait().unwrap().code(), Some(0));
    }
}

/// Waits until `peer` is discovered if `joins` is set, or until it departs otherwise.
async fn wait_for_peer(events: &mut smalti::streams::Events<Event>, peer: PeerId, joins: bool) {
    loop {
        match events.recv().await.transpose().unwrap() {
            Some(Event::PeerDiscovered(entry)) if joins && *entry.id() == peer => return,
            Some(Event::PeerDeparted(id)) if !joins && id == peer => return,
            Some(_) => {}
            None => panic!("the watcher has shut down"),
        }
    }
}

pub(crate) async fn bounded(future: impl Future<Output = ()>) {
    let bounded = tokio::time::timeout(Duration::from_secs(20), future).await;
    bounded.expect("timed out");
}

#[test]
fn error_names_the_port_in_use() {
    let holder = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let taken = holder.local_addr().unwrap().to_string();
    let output = smalti(&["node", "-n", "taken", "-l", &taken])
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(1));
    let error = text(&output.stderr);
    assert!(
        error.contains(&format!("cannot listen on {taken}")),
        "{error}"
    );
    assert_eq!(text(&output.stdout), "");
}

/// A directory that is removed when the test ends.
pub(crate) struct Scratch(pub(crate) PathBuf);

impl Scratch {
    pub(crate) fn new(test: &str) -> Self {
        let name = format!("smalti-{test}-{}", std::process::id());
        Self(std::env::temp_dir().join(name))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.0).expect("the directory exists");
    }
}

#[test]
fn data_directory_preserves_the_id_and_belongs_to_one_node_and_network() {
    let scratch = Scratch::new("data");
    let directory = scratch.0.to_str().unwrap();
    let durable_args = ["-n", "kept", "--data-dir", directory, LISTEN[0], LISTEN[1]];
    let mut first = Node::start(&durable_args);
    let id = first.address().id;

    let refused = |arguments: &[&str], expected: &str| {
        let output = smalti(&["node"]).args(arguments).output().unwrap();
        let error = text(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{error}");
        assert!(
            error.contains(expected) && error.contains(directory),
            "{error} lacks {expected}"
        );
        assert_eq!(text(&output.stdout), "");
    };
    refused(&durable_args, "is in use by another node");
    first.signal("-TERM");
    assert_eq!(first.process.wait().unwrap().code(), Some(0));

    // The id also survives a process that was killed.
    for signal in ["-KILL", "-TERM"] {
        let mut command = smalti(&["node", "-n", "kept", LISTEN[0], LISTEN[1]]);
        command.env("SMALTI_DATA_DIR", directory);
        let mut again = Node::spawn(command);
        assert_eq!(again.address().id, id);
        again.signal(signal);
        again.process.wait().unwrap();
    }
    refused(
        &["-n", "elsewhere", "--data-dir", directory],
        "it belongs to network",
    );
    refused(
        &["-n", "kept", "-d", directory, "--node-key", "another"],
        "it belongs to peer",
    );
}

#[test]
fn error_names_the_data_directory_that_cannot_be_created() {
    let file = std::env::current_exe().unwrap();
    let below = file.join("data");
    let output = smalti(&["node", "-n", "file", "-d", below.to_str().unwrap()])
        .output()
        .unwrap();
    let error = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{error}");
    assert!(error.contains(below.to_str().unwrap()), "{error}");
}

#[test]
fn usage_errors_are_explained() {
    let id = "0".repeat(64);
    let cases: [(&[&str], &str); 7] = [
        (&["node"], "--network <NAME>"),
        (&["inspect", "-n", "x"], "--bootstrap <ID@IP:PORT>"),
        (
            &["node", "-n", "x", "-b", "127.0.0.1:1"],
            "set a network secret",
        ),
        (
            &["node", "-n", "x", "-b", &format!("{id}@host")],
            "'host' is neither IP:PORT nor HOST:PORT",
        ),
        (&["node", "-n", "x", "-l", "7000"], "invalid socket address"),
        (&["node", "-n", "x", "-q", "-v"], "cannot be used with"),
        (
            &[
                "inspect",
                "-n",
                "x",
                "-b",
                &format!("{id}@127.0.0.1:1"),
                "--timeout",
                "0",
            ],
            "seconds",
        ),
    ];
    for (arguments, expected) in cases {
        let output = smalti(arguments).output().unwrap();
        let error = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{error}");
        assert!(error.contains(expected), "{error} lacks {expected}");
    }
}

#[test]
fn inspect_reports_an_unreachable_bootstrap_peer() {
    let absent_peer = format!("{}@127.0.0.1:9", "ab".repeat(32));
    let output = inspect(&["-n", "nobody", "-b", &absent_peer, "--timeout", "0.2"]);
    let error = text(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{error}");
    assert!(error.contains("no response from this address"), "{error}");
}

#[test]
fn inspect_reports_why_it_was_not_admitted() {
    let node = Node::start(&[
        "-n",
        "inside",
        "--network-secret",
        "s",
        LISTEN[0],
        LISTEN[1],
    ]);
    let other = format!("{}@{}", "ab".repeat(32), node.address().addresses[0]);
    let admitted = inspect(&["-n", "inside", "-b", &node.line, "--network-secret", "s"]);
    assert_eq!(
        admitted.status.code(),
        Some(0),
        "{}",
        text(&admitted.stderr)
    );
    let refused: [(&[&str], &str); 3] = [
        (
            &["-n", "outside", "-b", &node.line, "--network-secret", "s"],
            "did not admit this node",
        ),
        (
            &["-n", "inside", "-b", &node.line],
            "did not admit this node",
        ),
        (
            &["-n", "inside", "-b", &other, "--network-secret", "s"],
            "a different node is listening",
        ),
    ];
    for (arguments, expected) in refused {
        let output = inspect(arguments);
        let error = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{error}");
        assert!(error.contains(expected), "{error} lacks {expected}");
    }
}

#[test]
fn network_secret_allows_bootstrap_by_address_alone() {
    let secret = [
        "-n",
        "vouched",
        "--network-secret",
        "s",
        LISTEN[0],
        LISTEN[1],
    ];
    let a = Node::start(&secret);
    let at = a.address().addresses[0].to_string();
    let by_name = format!("localhost:{}", a.address().addresses[0].port());
    let mut joins = secret.to_vec();
    joins.extend(["-b", &by_name]);
    let b = Node::start(&joins);
    let started = Instant::now();
    loop {
        let output = inspect(&[&secret[..], &["-b", &at]].concat());
        assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
        let table = text(&output.stdout);
        assert!(table.contains(&a.name_suffix()), "{table}");
        if table.contains(&b.name_suffix()) {
            break;
        }
        assert!(started.elapsed() < Duration::from_secs(20), "{table}");
    }
    let other = ["-n", "vouched", "--network-secret", "other", "-b", &at];
    let refused = inspect(&other);
    let error = text(&refused.stderr);
    assert_eq!(refused.status.code(), Some(2), "{error}");
    assert!(error.contains("did not admit this node"), "{error}");
}

#[test]
fn the_help_shows_shared_options_and_exit_codes_once() {
    let help = |arguments: &[&str]| {
        let output = smalti(arguments).output().unwrap();
        assert!(output.status.success());
        text(&output.stdout)
    };
    assert!(help(&["--help"]).contains("Exit codes"));
    assert!(help(&["node", "--help"]).contains("SMALTI_BOOTSTRAP"));
    let get = help(&["get", "--help"]);
    let options = help(&["options"]);
    assert!(
        get.contains("smalti options") && get.contains("--allow-stale"),
        "{get}"
    );
    for shared in ["SMALTI_BOOTSTRAP", "--network-secret", "--group-secret"] {
        assert!(
            options.contains(shared) && !get.contains(shared),
            "{shared}"
        );
    }
}

#[test]
fn id_generates_keys_and_prints_their_ids() {
    let printed = |arguments: &[&str]| {
        let output = smalti(&["id"]).args(arguments).output().unwrap();
        assert!(output.status.success());
        text(&output.stdout)
    };
    let generated = printed(&[]);
    let value = |label: &str| {
        let line = generated.lines().find_map(|line| line.strip_prefix(label));
        line.unwrap().to_owned()
    };
    let secret = value("key: ");
    let id = value("id: ");
    assert_eq!(printed(&["--node-key", &secret]).trim(), id);
    assert_eq!(SecretKey::from(secret.as_str()).peer_id().to_string(), id);
}

#[test]
fn tokens_are_issued_and_shown() {
    let printed = |arguments: &[&str]| {
        let output = smalti(&["ticket"]).args(arguments).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        (output.status.code(), text)
    };
    let scratch = Scratch::new("tickets");
    std::fs::create_dir(&scratch.0).unwrap();
    let file = |name: &str| scratch.0.join(name).display().to_string();
    let private = file("private");
    let public = file("public");
    std::fs::write(&private, printed(&["key", "--algorithm", "es256"]).1).unwrap();
    std::fs::write(&public, printed(&["key", "--of", &private]).1).unwrap();
    let node = SecretKey::from("node").peer_id().to_string();
    let issue = [
        "issue",
        "--key",
        &private,
        "--node",
        &node,
        "--audience",
        "shop",
    ];
    let (_, token) = printed(&issue);
    let (code, shown) = printed(&["show", token.trim(), "--key", &public]);
    assert_eq!(code, Some(0), "{shown}");
    assert!(
        shown.contains("shop") && shown.contains(&node) && shown.contains("signature is valid")
    );
    let other = file("other");
    let (_, key) = printed(&["key"]);
    std::fs::write(&other, &key).unwrap();
    std::fs::write(&other, printed(&["key", "--of", &other]).1).unwrap();
    assert_eq!(printed(&["show", token.trim(), "--key", &other]).0, Some(1));
    let both = [&other, &public].map(|path| std::fs::read_to_string(path).unwrap());
    std::fs::write(&other, both.concat()).unwrap();
    assert_eq!(printed(&["show", token.trim(), "--key", &other]).0, Some(0));
    assert_eq!(printed(&["show", "nonsense"]).0, Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inspect_names_the_voters_that_have_shut_down() {
    let root = std::env::temp_dir().join(format!("smalti-departed-{}", std::process::id()));
    let mut nodes: Vec<Network> = Vec::new();
    let mut maps = Vec::new();
    for name in ["stays", "gone-1", "gone-2"] {
        let node = Network::builder("departed")
            .no_auto_bootstrap()
            .with_name(name)
            .with_data_dir(root.join(name))
            .with_addresses(["127.0.0.1:0".parse().unwrap()])
            .with_bootstrap(nodes.first().map(|node| node.local().addr()))
            .build();
        let node = node.await.unwrap();
        let config = CollectionConfig::default().with_storage(Storage::Durable);
        let map = Map::<u8, u8>::builder(&node, "prices")
            .with_config(config)
            .online_writer();
        maps.push(map.await.unwrap());
        nodes.push(node);
    }
    bounded(async {
        while maps.iter().any(|map| map.status().voters.len() < 3) {
            nodes[0].clock().sleep(Duration::from_millis(50)).await;
        }
        nodes[1].shutdown().await;
        nodes[2].shutdown().await;
        maps[0].when().quorum_lost().await.expect("still running");
    })
    .await;
    let bootstrap = nodes[0].local().addr().to_string();
    let arguments = ["inspect", "-n", "departed", "-b", &bootstrap];
    let mut command = tokio::process::Command::from(smalti(&arguments));
    let table = text(&command.args(LISTEN).output().await.unwrap().stdout);
    for expected in [
        "1 problem",
        "gone-1, gone-2 are not responding; quorum lost in",
    ] {
        assert!(table.contains(expected), "{table}");
    }
    nodes[0].shutdown().await;
    std::fs::remove_dir_all(root).unwrap();
}
