//! Combines a [`Config`] with the setters of the builder.

use smalti_base::id::SecretKey;
use smalti_discovery::ConfigBuilder;

use super::NetworkBuilder;
use crate::network::config::{Config, Secret};
use crate::network::name::Naming;

impl NetworkBuilder {
    /// Applies a configuration, which provides the values of all settings that no other setter
    /// changes.
    ///
    /// Other setters and environment variables take precedence, regardless of the order of the
    /// calls. Bootstrap peers, tags and accepted secrets from all sources are combined. A second
    /// call replaces the first configuration. See [`Config`] for an example.
    pub fn with_config(mut self, config: Config) -> Self {
        *self.config = config;
        self
    }

    /// Fills the unset fields from the configuration. The relay mode, the bond settings and the
    /// consensus settings are read from the configuration when the node starts.
    pub(super) fn apply_config(mut self) -> Self {
        let config = Config::clone(&self.config);
        let text = |secret: Secret| secret.text().to_owned();
        if let (Naming::Default, Some(name)) = (&self.naming, config.name) {
            self.naming = Naming::Configured(name);
        }
        let key = |key: Secret| SecretKey::from(key.text());
        self.secret_key = self.secret_key.or(config.node_key.map(key));
        self.network_secret = self.network_secret.or(config.network_secret.map(text));
        self.accepted_secrets
            .extend(config.accepted_secrets.into_iter().map(text));
        self.is_open |= config.open_network;
        if self.addresses.is_empty() {
            self.addresses = config.listen;
        }
        if self.advertised.is_empty() {
            self.advertised = config.advertise;
        }
        self.zone = self.zone.or(config.zone);
        self.data_dir = self.data_dir.or(config.data_dir);
        self.bootstrap_wait = self.bootstrap_wait.or(config.bootstrap_wait);
        self.bootstrap_expect = self.bootstrap_expect.or(config.bootstrap_expect);
        self.uses_dht |= config.dht;
        self.is_relay |= config.relay;
        self.prometheus_addr = self.prometheus_addr.or(config.prometheus_addr);
        self.operators = self.operators.or(config.operators);
        self.discovery = ConfigBuilder::from(config.discovery).merge(self.discovery);
        self
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use serde_json::{Value, json};
    use smalti_base::id::Tag;
    use smalti_base::time::Duration;
    use smalti_discovery::{BootstrapPeer, Config as Discovery};

    use super::*;
    use crate::GroupKey;
    use crate::network::isolated_runtime::IsolatedRuntime;

    fn parse(config: Value) -> Config {
        serde_json::from_value(config).unwrap()
    }

    #[test]
    fn every_field_reaches_the_builder() {
        let operator = SecretKey::from("operator").peer_id();
        let config = parse(json!({
            "name": "a", "node_key": "hunter1", "network_secret": "hunter2\n",
            "accepted_secrets": ["hunter3"], "open_network": true, "listen": ["127.0.0.1:1"],
            "data_dir": "data", "bootstrap_wait": "1m 500ms", "bootstrap_expect": 3, "dht": true,
            "relay": true, "relay_mode": { "only": [operator] }, "prometheus_addr": "127.0.0.1:2",
            "operators": [operator], "discovery": { "max_rtt": "80ms" },
            "bonds": { "handshake_timeout": "9s" }, "advertise": ["192.0.2.1:3"],
        }));
        assert!(!format!("{config:?}").contains("hunter"));
        assert_eq!(config.bonds.handshake_timeout, Duration::from_secs(9));
        let builder = NetworkBuilder::new("test")
            .with_config(config)
            .apply_config();
        assert!(matches!(builder.naming, Naming::Configured(name) if name == "a"));
        assert_eq!(
            builder.secret_key.unwrap().peer_id(),
            SecretKey::from("hunter1").peer_id()
        );
        assert_eq!(builder.network_secret.unwrap(), "hunter2");
        assert_eq!(builder.accepted_secrets, ["hunter3"]);
        assert!(builder.is_open && builder.uses_dht && builder.is_relay);
        assert_eq!(builder.addresses[0].port(), 1);
        assert_eq!(builder.prometheus_addr.unwrap().port(), 2);
        assert_eq!(builder.advertised[0].port(), 3);
        assert_eq!(builder.data_dir, Some("data".into()));
        assert_eq!(builder.bootstrap_wait, Some(Duration::from_millis(60_500)));
        assert_eq!(builder.bootstrap_expect, Some(3));
        assert_eq!(builder.operators, Some([operator].into()));
        let max_rtt = builder.discovery.build().unwrap().max_rtt;
        assert_eq!(max_rtt, Some(Duration::from_millis(80)));
    }

    #[test]
    fn invalid_input_is_rejected() {
        for (config, expected) in [
            (json!({ "secret": "x" }), "unknown field `secret`"),
            (json!({ "discovery": { "tag": [] } }), "unknown field `tag`"),
            (
                json!({ "bonds": { "timeout": "1s" } }),
                "unknown field `timeout`",
            ),
            (
                json!({ "consensus": { "storage": "Durable" } }),
                "unknown field `storage`",
            ),
            (
                json!({ "consensus": { "election_timeout": 500 } }),
                "expected a duration",
            ),
            (json!({ "bootstrap_wait": "15" }), "time unit needed"),
            (
                json!({ "bonds": { "batch_delay": "1s" } }),
                "unknown field `batch_delay`",
            ),
            (
                json!({ "consensus": { "log_window": 1 } }),
                "unknown field `log_window`",
            ),
        ] {
            let error = serde_json::from_value::<Config>(config)
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn setters_commute() {
        const SECOND: Duration = Duration::from_secs(1);
        fn peer(text: &str) -> BootstrapPeer {
            text.parse().unwrap()
        }
        let setters: [fn(NetworkBuilder) -> NetworkBuilder; 6] = [
            |it| it.with_bootstrap(peer("a:1")),
            |it| it.no_auto_bootstrap().with_bootstrap_expect(3),
            |it| it.with_discovery(Discovery::builder().with_tags("a").with_max_rtt(SECOND)),
            |it| it.with_discovery(Discovery::builder().with_bootstrap(peer("b:1"))),
            |it| it.with_discovery(Discovery::builder().with_events_backlog(100)),
            |it| {
                it.with_config(parse(json!({
                    "bootstrap_expect": 5,
                    "discovery": { "tags": ["b"], "events_backlog": 7, "purge_after": "1h" },
                })))
            },
        ];
        // Each pair of setters is called in both orders.
        for first in 0..setters.len() {
            let order = setters.iter().cycle().skip(first).take(setters.len());
            let builder = order.fold(NetworkBuilder::new("test"), |it, set| set(it));
            let builder = builder.apply_config();
            assert_eq!(builder.bootstrap_expect, Some(3));
            let config = builder.discovery.build().unwrap();
            let peers: BTreeSet<_> = config.bootstrap.iter().map(ToString::to_string).collect();
            assert_eq!(peers, ["a:1", "b:1"].map(String::from).into());
            assert_eq!(config.tags, ["b", "a"].map(Tag::from));
            assert_eq!(
                (config.max_rtt, config.purge_after),
                (Some(SECOND), 3_600 * SECOND)
            );
            assert_eq!((config.events_backlog, config.auto_bootstrap), (100, false));
        }
    }

    #[test]
    fn groups_use_the_consensus_settings_of_the_node() {
        let runtime = Arc::new(IsolatedRuntime::default());
        let build = |voters: u32| {
            let config = parse(json!({ "consensus": { "max_voters": voters } }));
            runtime.run(
                NetworkBuilder::new("test")
                    .with_config(config)
                    .build_on(runtime.clone()),
            )
        };
        assert!(build(0).unwrap_err().to_string().contains("max_voters"));
        let network = build(3).unwrap();
        let group = runtime.run(network.groups().with_key(GroupKey::named("a")).join());
        assert_eq!(group.unwrap().config().max_voters, 3);
    }

    #[test]
    fn advertised_addresses_must_be_dialable() {
        let runtime = Arc::new(IsolatedRuntime::default());
        for (addresses, expected) in [
            (vec!["0.0.0.0:1"], "cannot be dialled"),
            (vec!["192.0.2.1:1", "192.0.2.1:0"], "cannot be dialled"),
            (vec!["[ff02::1]:1"], "cannot be dialled"),
            (vec!["255.255.255.255:1"], "cannot be dialled"),
            (vec!["192.0.2.1:1"; 9], "exceed the maximum of 8"),
        ] {
            let config = parse(json!({ "advertise": addresses }));
            let builder = NetworkBuilder::new("test").with_config(config);
            let error = runtime.run(builder.build_on(runtime.clone())).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[test]
    fn every_text_follows_the_rule_and_its_error_names_the_field() {
        let runtime = Arc::new(IsolatedRuntime::default());
        let fields = [
            r#"{ "name": X }"#,
            r#"{ "zone": X }"#,
            r#"{ "node_key": X }"#,
            r#"{ "network_secret": X }"#,
            r#"{ "accepted_secrets": [X] }"#,
            r#"{ "data_dir": X }"#,
            r#"{ "listen": [X] }"#,
            r#"{ "advertise": [X] }"#,
            r#"{ "prometheus_addr": X }"#,
            r#"{ "discovery": { "tags": [X] } }"#,
            r#"{ "discovery": { "bootstrap": [X] } }"#,
        ];
        let flaws = [
            ("'hunter'", "quote"),
            ("~/hunter", "`~`"),
            ("${hunter}", "variable"),
            ("hunter\t2", "control"),
            (" \n", "is empty"),
        ];
        for field in fields {
            for (value, cause) in flaws {
                let text = field.replace('X', &json!(value).to_string());
                let error = match serde_json::from_str(&text) {
                    Ok(config) => {
                        let builder = NetworkBuilder::new("test").with_config(config);
                        let built = runtime.run(builder.build_on(runtime.clone()));
                        built.expect_err(&text).to_string()
                    }
                    Err(error) => error.to_string(),
                };
                let name = field.rsplit('"').nth(1).unwrap();
                assert!(error.contains(name) && error.contains(cause), "{error}");
                assert!(!error.contains("hunter"), "{error}");
            }
        }
    }

    #[test]
    fn a_secret_may_end_with_a_line_ending_and_a_zone_may_be_empty() {
        let config = parse(json!({ "node_key": "'a\r\n", "zone": "" }));
        assert_eq!(config.validate(), Ok(()));
        let builder = NetworkBuilder::new("test").with_config(config);
        let key = builder.apply_config().secret_key.unwrap();
        assert_eq!(key.peer_id(), SecretKey::from("'a").peer_id());
    }

    #[test]
    fn an_error_has_the_path_and_the_position_of_its_field() {
        let text = "{\n\"consensus\": {\n\"max_voters\": true\n}}";
        let error = serde_json::from_str::<Config>(text).unwrap_err();
        let message = error.to_string();
        assert!(message.starts_with("consensus: max_voters: "), "{error}");
        assert_eq!((error.line(), message.matches("line").count()), (3, 1));
    }
}
