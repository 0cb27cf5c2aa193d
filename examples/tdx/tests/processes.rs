//! Runs the producer and the consumers as processes, with emulated TDX.
#![cfg(unix)]
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

/// The timeout for every wait. A passing test takes far less time.
const TIMEOUT: Duration = Duration::from_secs(60);

struct Process {
    child: Child,
    /// The lines of stdout.
    lines: Receiver<String>,
    /// The lines of stderr.
    log: Receiver<String>,
}

fn lines(from: impl Read + Send + 'static) -> Receiver<String> {
    let (sender, lines) = mpsc::channel();
    std::thread::spawn(move || {
        let lines = BufReader::new(from).lines().map_while(Result::ok);
        lines
            .take_while(|line| sender.send(line.clone()).is_ok())
            .count()
    });
    lines
}

impl Process {
    fn start(arguments: &[&str]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tdx-example"));
        command.args(["--listen", "127.0.0.1:0"]).args(arguments);
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        Self {
            lines: lines(child.stdout.take().unwrap()),
            log: lines(child.stderr.take().unwrap()),
            child,
        }
    }

    fn line(&self) -> String {
        self.lines
            .recv_timeout(TIMEOUT)
            .expect("the process should print another line")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn only_a_trusted_domain_receives_secrets() {
    let keys = |name: &str| {
        let name = format!("smalti-tdx-{name}-{}", std::process::id());
        std::env::temp_dir().join(name).to_str().unwrap().to_owned()
    };
    let machine = keys("machine");
    let other = keys("other");
    let outside = Process::start(&["--software", &machine]);
    let address = outside.line();
    assert!(outside.line().contains("produces"));
    let inside =
        |keys: &str| Process::start(&["--software", keys, "--inside", "--bootstrap", &address]);
    let trusted = inside(&machine);
    trusted.line();
    assert!(trusted.line().contains("consumes"));
    let first = trusted.line();
    assert!(
        first.starts_with("secret ") && first.ends_with("number 1 of this node"),
        "{first}"
    );
    // This node's attestation is signed with keys that the producer does not trust.
    let untrusted = inside(&other);
    untrusted.line();
    assert!(untrusted.line().contains("consumes"));
    while !outside
        .log
        .recv_timeout(TIMEOUT)
        .unwrap()
        .contains("peer has no valid ticket")
    {}
    // Wait until the authorized consumer has received another secret.
    while trusted.lines.try_recv().is_ok() {}
    trusted.line();
    assert!(
        untrusted.lines.try_recv().is_err(),
        "the untrusted node received a secret"
    );
    for file in [machine, other] {
        std::fs::remove_file(file).unwrap();
    }
}

#[test]
fn a_quote_is_printed_for_fetching_the_collateral() {
    let keys = std::env::temp_dir().join(format!("smalti-tdx-quote-{}", std::process::id()));
    let mut command = Command::new(env!("CARGO_BIN_EXE_tdx-example"));
    let output = command
        .args(["--quote", "--software"])
        .arg(&keys)
        .output()
        .unwrap();
    std::fs::remove_file(keys).unwrap();
    assert!(output.status.success(), "{output:?}");
    // The header has the version, the type of the key and the type of the TEE.
    assert!(output.stdout.starts_with(&[4, 0, 2, 0, 0x81]));
    assert!(output.stdout.ends_with(b"-----END CERTIFICATE-----\n"));
}
