//! The documented defaults, and configuration from the environment.

use std::fmt::Debug;

use serde::de::DeserializeOwned;
use smalti::backend::QuicRuntime;
use smalti::env::FromEnv;
use smalti::groups::{BondsConfig, ConsensusConfig};
use smalti::network::Config;
use smalti::{NetworkBuilder, SecretKey, discovery};
use smalti_core::runtime::Transport;

use crate::nodes::bounded;

const PAGE: &str = include_str!("../../../docs/src/configuration.md");

/// Returns the section of the book's configuration page that has the title `heading`.
fn section(heading: &str) -> &'static str {
    let (_, rest) = PAGE
        .split_once(&format!("\n## {heading}\n"))
        .expect("the heading exists");
    rest.split("\n## ")
        .next()
        .expect("split yields at least one item")
}

/// Asserts that the section `heading` has a row for each field of `config`. The row must contain
/// the field's value, if the value prints on one line.
fn assert_documented<C: Debug + DeserializeOwned>(heading: &str, config: &C) {
    let section = section(heading);
    let shown = format!("{config:#?}");
    let fields = shown.lines().filter_map(|line| line.strip_prefix("    "));
    for field in fields.filter(|field| !field.starts_with([' ', '}', ')', ']'])) {
        let (name, value) = field.split_once(": ").expect("a field has a name");
        // A field that the file does not accept is internal.
        let file = serde_json::json!({ name: null });
        let error = serde_json::from_value::<C>(file).err();
        if error.is_some_and(|error| error.to_string().contains("unknown field")) {
            assert!(
                !section.contains(&format!("| `{name}` |")),
                "{heading} has the internal {name}"
            );
            continue;
        }
        let row = match value.strip_suffix(',') {
            Some(value) => format!("| `{name}` | {value} |"),
            None => format!("| `{name}` |"),
        };
        assert!(section.contains(&row), "{heading} lacks '{row}'");
    }
}

#[test]
fn the_book_has_every_setting_with_its_default() {
    assert_documented("Configuration file", &Config::default());
    assert_documented("Discovery", &discovery::Config::default());
    assert_documented("Groups and collections", &ConsensusConfig::default());
    assert_documented("Connections between members", &BondsConfig::default());
}

#[tokio::test]
async fn a_node_starts_from_variables() {
    let key = "07".repeat(32);
    let secret = "08".repeat(32);
    let file = format!(
        "{}/env-{}.secret",
        env!("CARGO_TARGET_TMPDIR"),
        std::process::id()
    );
    std::fs::write(&file, format!("{secret}\n")).unwrap();
    let common = [
        ("SMALTI_NETWORK", "variables"),
        ("SMALTI_LISTEN", "127.0.0.1:0"),
        ("SMALTI_NO_AUTO_BOOTSTRAP", "true"),
    ];
    let start = |own: &[(&str, &str)]| {
        NetworkBuilder::from_vars(common.iter().chain(own).copied())
            .unwrap()
            .build()
    };
    let first = start(&[
        ("SMALTI_NETWORK_SECRET_FILE", &file),
        ("SMALTI_NODE_KEY", &key),
        ("SMALTI_TAG", "a,b"),
        ("SMALTI_ZONE", "zone-a"),
    ]);
    let first = first.await.unwrap();
    std::fs::remove_file(&file).unwrap();
    assert_eq!(first.local().id(), SecretKey::from(key.as_str()).peer_id());

    // The bootstrap entry has no id, so the second node accepts the first only if both have the
    // same secret.
    let address = first.local().addr().addresses[0].to_string();
    let second = start(&[
        ("SMALTI_NETWORK_SECRET", &format!("{secret}\r\n")),
        ("SMALTI_BOOTSTRAP", &address),
        // Kubernetes sets an empty value if the pod has no zone label.
        ("SMALTI_ZONE", ""),
    ]);
    let second = second.await.unwrap();
    let mut events = second.discovery().events();
    let discovered = async {
        loop {
            if let Some(entry) = second.discovery().catalog().get(&first.local().id()) {
                return entry.tags().len();
            }
            let _ = events.recv().await;
        }
    };
    assert_eq!(bounded(discovered).await, 2);
    second.shutdown().await;
    first.shutdown().await;
}

#[tokio::test]
async fn advertised_addresses_replace_those_of_the_interfaces() {
    let builder = NetworkBuilder::from_vars([
        ("SMALTI_NETWORK", "advertised"),
        ("SMALTI_LISTEN", "127.0.0.1:0"),
        ("SMALTI_ADVERTISE", "127.0.0.1:1, [::1]:2"),
        ("SMALTI_NO_AUTO_BOOTSTRAP", "true"),
    ]);
    let network = builder.unwrap().build().await.unwrap();
    let expected = ["127.0.0.1:1", "[::1]:2"].map(|it| it.parse().unwrap());
    assert_eq!(network.local().addresses(), expected);
    assert_eq!(network.discovery().me().addresses(), expected);
    network.shutdown().await;
}

#[tokio::test]
async fn the_host_name_is_known() {
    let name = QuicRuntime::new().host_name().unwrap();
    assert!(!name.is_empty() && name == name.trim(), "{name:?}");
}

#[test]
fn an_error_names_the_variable_and_hides_the_secret() {
    let error = |variables: &[(&str, &str)]| {
        NetworkBuilder::from_vars(variables.iter().copied())
            .err()
            .unwrap()
    };
    assert!(error(&[]).to_string().contains("variable SMALTI_NETWORK:"));
    for (name, value) in [
        ("SMALTI_SECRET", "hunter2"),
        ("SMALTI_NETWORK_SECRET", " "),
        ("SMALTI_NODE_KEY", "hunter2"),
        ("SMALTI_NODE_KEY_FILE", "/dev/null"),
        ("SMALTI_LISTEN", "4433"),
        ("SMALTI_ADVERTISE", "192.0.2.1:1,host:1"),
        ("SMALTI_BOOTSTRAP", "host:1 host"),
        ("SMALTI_BOOTSTRAP", "a:1,b:1,c:1"),
        ("SMALTI_TAG", "a b"),
        ("SMALTI_BOOTSTRAP_WAIT", "soon"),
        ("SMALTI_RELAY", "maybe"),
    ] {
        let mut variables = vec![("SMALTI_NETWORK", "a"), (name, value)];
        if name == "SMALTI_NODE_KEY" {
            variables.push(("SMALTI_NODE_KEY_FILE", "key"));
        }
        let message = error(&variables).to_string();
        assert!(
            message.contains(&format!("{name}:")) && !message.contains("hunter2"),
            "{message}"
        );
    }
}
