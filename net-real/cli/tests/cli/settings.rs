//! The rule for settings, and the upgrade of a node whose settings break it.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::ffi::OsStr;
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Command, Stdio};

use smalti::env::FromEnv as _;
use smalti::{Network, NetworkBuilder};

use crate::command::{LISTEN, Node, Scratch, smalti};

const FLAWS: [(&[u8], &str); 6] = [
    (b"\"hunter\"", "quote"),
    (b"~/hunter", "`~`"),
    (b"${hunter}", "variable"),
    (b"hunter\x1b", "control"),
    (b"hunter\xe9", "UTF-8"),
    (b"", "is empty"),
];

/// Returns a command that cannot start a node even if it accepts all other settings.
fn refused_node() -> Command {
    let mut command = smalti(&["node"]);
    command.envs([("SMALTI_NETWORK", "shop"), ("SMALTI_SECRET", "obsolete")]);
    command
}

fn usage_error(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn the_library_and_the_command_reject_each_variable_with_the_same_error() {
    let help = smalti(&["node", "--help"]).output().unwrap().stdout;
    let help = String::from_utf8(help).unwrap();
    let names = help.split("[env: ").skip(1);
    let names = names.map(|rest| rest.split([']', '=']).next().unwrap());
    let is_shared = |name: &&str| !["VERBOSE", "QUIET", "DHT_NODE"].contains(&&name[7..]);
    let names = Vec::from_iter(names.filter(is_shared));
    assert!(names.contains(&"SMALTI_DATA_DIR"), "{help}");
    // Two flaws for each variable limit the number of processes.
    let pairs = names.iter().flat_map(|name| [name; 2]);
    for (name, (value, cause)) in pairs.zip(FLAWS.into_iter().cycle()) {
        let value = OsStr::from_bytes(value);
        let variables = [("SMALTI_NETWORK", OsStr::new("shop")), (name, value)];
        let error = NetworkBuilder::from_vars(variables)
            .unwrap_err()
            .to_string();
        assert!(error.contains(name) && error.contains(cause), "{error}");
        assert!(!error.contains("hunter"), "{error}");
        let printed = usage_error(refused_node().env(name, value));
        assert_eq!(printed, format!("error: {error}\n"));
    }
}

#[test]
fn options_follow_the_rule() {
    for (value, cause) in FLAWS {
        let value = OsStr::from_bytes(value);
        let error = usage_error(refused_node().arg("--data-dir").arg(value));
        assert!(
            error.contains("--data-dir") && error.contains(cause),
            "{error}"
        );
    }
    let nested = [
        "group",
        "create",
        "map:a",
        "-n",
        "shop",
        "-b",
        "127.0.0.1:9",
    ];
    let error = usage_error(smalti(&nested).args(["--operator-key", "hunter\n"]));
    assert!(error.contains("--operator-key: the value ends"), "{error}");
    let error = usage_error(refused_node().args(["--advertise", "node-1:4433"]));
    assert!(error.contains("not a host name"), "{error}");
    for (name, value, expected) in [
        ("SMALTI_NODE_KEY", "a\n", "SMALTI_NODE_KEY: the value ends"),
        ("\u{feff}SMALTI_TAG", "a", "SMALTI_TAG: the name begins"),
        ("SMALTI_LOG", "'debug'", "SMALTI_LOG: the value begins"),
        ("SMALTI_LOG", "smalti=loud", "SMALTI_LOG: expected a filter"),
    ] {
        let error = usage_error(refused_node().env(name, value));
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_damaged_variable_is_reported_before_a_missing_one_but_permits_the_help() {
    let variables = [("SMALTI_DATA_DIR", "data\rSMALTI_NETWORK=shop\r")];
    let error = NetworkBuilder::from_vars(variables).unwrap_err();
    assert!(error.to_string().contains("line ending"), "{error}");
    let printed = usage_error(smalti(&["node"]).envs(variables));
    assert_eq!(printed, format!("error: {error}\n"));
    let help = smalti(&["node", "--help"]).envs(variables).output();
    assert!(help.unwrap().status.success());
}

#[test]
fn a_passphrase_may_begin_with_a_quote() {
    let passphrase = "'tis our #1 passphrase";
    let secrets = ["NETWORK_SECRET", "ACCEPTED_SECRET", "NODE_KEY"];
    let secrets = secrets.map(|name| (format!("SMALTI_{name}"), passphrase));
    let error = usage_error(refused_node().envs(secrets.clone()));
    assert!(error.contains("no longer supported"), "{error}");
    let network = ("SMALTI_NETWORK".to_owned(), "shop");
    let builder = NetworkBuilder::from_vars(secrets.into_iter().chain([network]));
    assert_eq!(builder.err(), None);
}

#[test]
fn nothing_is_derived_from_an_unset_variable() {
    for setting in ["network", "key"] {
        let output = smalti(&["derive", setting]).stdin(Stdio::null()).output();
        let output = output.unwrap();
        assert!(!output.status.success() && output.stdout.is_empty());
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains("the input is empty"), "{error}");
    }
}

fn derive(setting: &str, text: &str) -> String {
    let mut command = smalti(&["derive", setting]);
    // The command runs in the node's old environment.
    command.envs([("SMALTI_LOG", "\"info\""), ("\u{feff}SMALTI_TAG", "a")]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let written = child.stdin.take().unwrap().write_all(text.as_bytes());
    written.unwrap();
    let output = child.wait_with_output().unwrap();
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_upgrade_step_retains_the_directory_the_network_and_the_id() {
    let scratch = Scratch::new("upgraded-settings");
    let [network, key, secret] = ["\"shop\"\r", "node key\n", "\"0123456789abcdef\""];
    let [old, new, secret_file] = ["data\r", "data", "secret"].map(|it| scratch.0.join(it));
    // The setters take any text, as the variables of 0.1.0 did.
    let builder = Network::builder(network)
        .with_network_secret(secret)
        .with_addresses([LISTEN[1].parse().unwrap()])
        .no_auto_bootstrap();
    let peer = builder.clone().build().await.unwrap();
    let before = builder.with_secret_key(key).with_data_dir(&old);
    let before = before.build().await.unwrap();
    let id = before.local().id();
    before.shutdown().await;

    std::fs::rename(old, &new).unwrap();
    std::fs::write(&secret_file, secret).unwrap();
    let mut command = smalti(&["node", LISTEN[0], LISTEN[1]]);
    command
        .env("SMALTI_NETWORK", derive("network", network))
        .env("SMALTI_NODE_KEY", derive("key", key))
        .env("SMALTI_NETWORK_SECRET_FILE", secret_file)
        .env("SMALTI_DATA_DIR", new)
        // Lists may have any whitespace around their items.
        .env("SMALTI_BOOTSTRAP", format!(" {}\r\n", peer.local().addr()))
        .env("SMALTI_TAG", "a, b\r");
    let after = Node::spawn(command);
    assert!(after.line.starts_with(&id.to_string()), "{}", after.line);
    let address: smalti::discovery::PeerAddr = after.line.parse().unwrap();
    peer.discovery().sync_with(address).await.unwrap();
    peer.shutdown().await;
}
