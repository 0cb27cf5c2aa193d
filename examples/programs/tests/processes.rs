//! Tests the examples through their command lines and terminals.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use pty_process::blocking::Command;
use smalti::discovery::PeerAddr;
use smalti::{Network, PeerId};

use crate::terminal::InTerminal;

/// The timeout for every wait. A passing test takes far less time.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Returns the path of an example binary that `cargo test` has built.
fn example(name: &str) -> PathBuf {
    let test = std::env::current_exe().expect("the test binary should have a path");
    let target = test
        .ancestors()
        .nth(2)
        .expect("the test binary should be in target/debug/deps");
    target.join("examples").join(name)
}

/// A child process that is killed when dropped.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts the `bootstrap` example, and returns the address that it prints.
fn bootstrap(arguments: &[&str], log: Stdio) -> (ChildGuard, PeerAddr) {
    let mut command = std::process::Command::new(example("bootstrap"));
    command.args(["--network-secret", "shared by all nodes"]);
    command.env("SMALTI_BOOTSTRAP_NETWORK_ID", "mynet");
    command.args(arguments).stdout(Stdio::piped()).stderr(log);
    let mut process = ChildGuard(
        command
            .spawn()
            .expect("failed to start the example; run `cargo build --examples`"),
    );
    let output = process.0.stdout.take().expect("stdout is piped");
    let line = BufReader::new(output).lines().map_while(Result::ok).next();
    let address = line.and_then(|line| line.parse().ok());
    (process, address.expect("the node should print its address"))
}

/// Joins the network through `bootstrap` alone, and waits until the catalog lists `peer`.
async fn discover(bootstrap: PeerAddr, peer: PeerId) {
    let network = Network::builder("mynet")
        .with_network_secret("shared by all nodes")
        .no_auto_bootstrap()
        .with_addresses([([127, 0, 0, 1], 0).into()])
        .with_bootstrap(bootstrap)
        .build()
        .await
        .expect("the node should start");
    let mut catalog = network.discovery().catalog_watch();
    let met = catalog.wait_for(|catalog| catalog.get(&peer).is_some());
    let met = tokio::time::timeout(TIMEOUT, met).await;
    met.expect("the peer should be discovered")
        .expect("the node should be running");
}

#[tokio::test]
async fn nodes_join_through_a_bootstrap_node() {
    let arguments = ["--secret=mysecret", "--listen=127.0.0.1:0"];
    let (_process, address) = bootstrap(&arguments, Stdio::inherit());
    discover(address, smalti::SecretKey::from("mysecret").peer_id()).await;
}

/// Discovery using a private DHT on loopback.
#[cfg(target_os = "linux")]
mod dht {
    use mainline::Testnet;

    use super::*;

    /// Linux routes this address to loopback, but no interface has it, so mDNS cannot use it.
    const WITHOUT_MDNS: &str = "--listen=127.0.0.2:0";

    /// Starts a DHT, and returns the option that selects it.
    fn private_dht() -> (Testnet, String) {
        let dht = Testnet::builder(10).build();
        let dht = dht.expect("loopback should have free ports");
        let option = format!("--dht-nodes={}", dht.bootstrap.join(","));
        (dht, option)
    }

    #[tokio::test]
    async fn a_bootstrap_node_finds_a_peer_by_its_id_only_with_the_dht() {
        let (_dht, nodes) = private_dht();
        let (_first, first) = bootstrap(&[WITHOUT_MDNS, "--dht", &nodes], Stdio::inherit());
        let peers = format!("--peers={}", first.id);

        let (mut isolated, _) = bootstrap(&[WITHOUT_MDNS, &peers], Stdio::piped());
        let log = isolated.0.stderr.take().expect("stderr is piped");
        let warned = tokio::task::spawn_blocking(|| {
            let mut lines = BufReader::new(log).lines().map_while(Result::ok);
            lines.any(|line| line.contains("no peer found"))
        });

        let arguments = [WITHOUT_MDNS, &peers, "--dht", &nodes];
        let (_second, second) = bootstrap(&arguments, Stdio::inherit());
        discover(second, first.id).await;

        let warned = tokio::time::timeout(TIMEOUT, warned).await;
        let warned = warned.expect("the node without --dht should find no peer");
        assert!(warned.unwrap());
    }

    #[test]
    fn chat_participants_find_each_other_by_a_generated_room() {
        let (_dht, nodes) = private_dht();
        let join = |nickname, digit: &str| {
            let command = Command::new(example("group-chat")).args([WITHOUT_MDNS, "--dht", &nodes]);
            InTerminal::start(command.args(["--nickname", nickname, "--room", &digit.repeat(64)]))
        };
        let mut alice = join("Alice", "a");
        let mut bob = join("Bob", "a");
        let mut carol = join("Carol", "c");
        alice.sees(&["Bob", "2 here"], &[]);
        alice.type_in("hello from afar\r");
        bob.sees(&["Alice: hello from afar"], &[]);
        carol.sees(&["Carol", "1 here"], &["Alice"]);
    }
}

/// Starts a chat participant in a new pseudo-terminal.
fn participant(nickname: &str, room: &str) -> InTerminal {
    let command = Command::new(example("group-chat"));
    InTerminal::start(command.args(["--nickname", nickname, "--room", room]))
}

fn send_signal(to: &InTerminal, name: &str) {
    let kill = format!("kill -s {name} {}", to.process.id());
    let status = std::process::Command::new("sh")
        .args(["-c", &kill])
        .status();
    assert!(status.expect("the shell should start").success());
}

#[test]
fn chat_shows_history_and_online_users() {
    let room = format!("test {}", std::process::id());
    let mut alice = participant("Alice", &room);
    alice.sees(&[&room, "1 here"], &[]);
    alice.type_in("hello, is there anybody?\r");
    alice.sees(&["Alice: hello, is there anybody?"], &[]);

    let mut bob = participant("Bob", &room);
    bob.sees(&["Alice: hello, is there anybody?", "2 here"], &[]);
    bob.type_in("I am\r");
    alice.sees(&["Bob: I am", "2 here"], &[]);

    // The history must survive when the first participant leaves.
    alice.type_in("\x1b");
    assert!(alice.ends().success());
    bob.sees(&["1 here"], &[]);
    let mut carol = participant("Carol", &room);
    carol.sees(
        &["Alice: hello, is there anybody?", "Bob: I am", "2 here"],
        &[],
    );
}

#[test]
fn chat_leaves_gracefully_on_a_signal() {
    let room = format!("signals {}", std::process::id());
    let mut alice = participant("Alice", &room);
    alice.sees(&["1 here"], &[]);
    for signal in ["HUP", "TERM"] {
        let mut bob = participant("Bob", &room);
        bob.sees(&["2 here"], &[]);
        alice.sees(&["Bob", "2 here"], &[]);
        send_signal(&bob, signal);
        assert!(bob.ends().success());
        alice.sees(&["Alice", "1 here"], &["Bob"]);
    }
}

#[test]
fn chat_lists_a_participant_again_after_a_recovery() {
    let room = format!("recovery {}", std::process::id());
    let mut alice = participant("Alice", &room);
    alice.sees(&["1 here"], &[]);
    let mut bob = participant("Bob", &room);
    bob.sees(&["Alice", "2 here"], &[]);
    // Bob has no quorum without Alice, and the recovery ends all leases.
    send_signal(&alice, "KILL");
    bob.sees(&["Bob", "1 here"], &["Alice"]);
    let mut dan = participant("Dan", &room);
    dan.sees(&["Bob", "Dan", "2 here"], &[]);
}

/// Ends and restarts each participant with `end`, and then all of them.
fn restart_each_participant_and_then_all(room: &str, end: impl Fn(&mut InTerminal)) {
    const NICKNAMES: [&str; 3] = ["Alice", "Bob", "Carol"];
    let room = format!("{room} {}", std::process::id());
    let say = |all: &mut [InTerminal; 3], speaker: usize, text: &str| {
        all[speaker].sees(&[" here"], &[]);
        all[speaker].type_in(&format!("{text}\r"));
        for participant in all {
            participant.sees(&[&format!("{}: {text}", NICKNAMES[speaker])], &[]);
        }
    };
    let start_all = || {
        let mut all = NICKNAMES.map(|nickname| participant(nickname, &room));
        all[0].sees(&["3 here"], &[]);
        say(&mut all, 0, "hello");
        all
    };
    let mut all = start_all();
    for (index, nickname) in NICKNAMES.into_iter().enumerate() {
        end(&mut all[index]);
        all[index] = participant(nickname, &room);
        say(&mut all, index, "back again");
        all[index].sees(&["Alice: hello"], &[]);
    }
    all.iter_mut().for_each(end);
    start_all();
}

#[test]
fn chat_continues_after_ctrl_c() {
    restart_each_participant_and_then_all("ctrl-c", |participant| {
        participant.type_in("\x03");
        assert!(participant.ends().success());
    });
}

#[test]
fn chat_continues_after_a_kill() {
    restart_each_participant_and_then_all("kill", |participant| {
        send_signal(participant, "KILL");
        participant.ends();
    });
}
