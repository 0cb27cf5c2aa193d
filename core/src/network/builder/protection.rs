//! Checks the secrets of a node, and keeps a network that any host could join on its machine.

use std::fmt::Display;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use smalti_base::error::invalid_input;
use smalti_base::id::SecretKey;
use smalti_base::{Error, mutant};
use smalti_discovery::BootstrapPeer;

use super::NetworkBuilder;
use crate::connections::scope::{PROTECTION_HINT, Scope, is_loopback, resolve_localhost};
use crate::relays::RelayMode;
use crate::runtime::Runtime;

impl NetworkBuilder {
    /// Returns the machines that the node may use.
    pub(super) fn scope(&self, runtime: &dyn Runtime) -> Scope {
        // Safety: without a secret, the id is the only credential. Two unrelated users of one name
        // would join each other's network, and read and overwrite each other's data.
        let is_guessable = self.network_secret.is_none() && !self.network.is_generated();
        let is_exempt = self.is_open || runtime.is_simulated();
        if is_guessable && !is_exempt && !mutant!(GuessableNetworkExposed) {
            Scope::Protected
        } else {
            Scope::Unrestricted
        }
    }

    /// Rejects the settings that involve another machine, and restricts the defaults to loopback.
    pub(super) fn protect(
        &mut self,
        runtime: &dyn Runtime,
        bootstrap: &[BootstrapPeer],
    ) -> Result<(), Error> {
        require_loopback("listen on", &self.addresses)?;
        require_loopback("advertise", &self.advertised)?;
        for peer in bootstrap {
            // A peer that listens on all interfaces prints the machine's other addresses.
            let mut remote = peer.addresses.clone();
            remote.retain(|address| !runtime.is_own_address(address.ip()));
            require_loopback("use the bootstrap peer at", &remote)?;
            if let Some(host) = peer.hosts.iter().find(|it| resolve_localhost(it).is_none()) {
                return Err(refusal(format_args!("use the bootstrap peer at {host}")));
            }
        }
        if self.uses_dht {
            return Err(refusal("use the DHT"));
        }
        if self.is_relay {
            return Err(refusal("act as a relay"));
        }
        let relay_mode = self.relay_mode.as_ref().unwrap_or(&self.config.relay_mode);
        if matches!(relay_mode, RelayMode::Only(relays) if !relays.is_empty()) {
            return Err(refusal("use a relay"));
        }
        // An open relay on this machine would forward the packets of other machines.
        self.relay_mode = Some(RelayMode::Disabled);
        if self.addresses.is_empty() {
            self.addresses = vec![
                (Ipv4Addr::LOCALHOST, 0).into(),
                (Ipv6Addr::LOCALHOST, 0).into(),
            ];
            // A loopback socket reaches only the addresses of the same family.
            let listed = || bootstrap.iter().flat_map(|peer| &peer.addresses);
            let is_ipv6 = |address: &SocketAddr| address.ip().to_canonical().is_ipv6();
            if listed().next().is_some() && listed().all(is_ipv6) {
                self.addresses.reverse();
            }
        }
        Ok(())
    }

    /// The length in bytes below which a [network secret](Self::with_network_secret) causes a
    /// warning.
    pub(crate) const RECOMMENDED_SECRET_LEN: usize = 16;

    /// Rejects settings that appear to protect the node but do not.
    pub(super) fn validate_secrets(&self) -> Result<(), Error> {
        // An unset variable in a script or a manifest expands to an empty string.
        if self.secrets().any(|secret| secret.trim().is_empty()) {
            return Err(invalid_input(
                "a network secret is empty; generate one with `smalti secret`",
            ));
        }
        let is_empty = |key: &SecretKey| key.peer_id() == SecretKey::from("").peer_id();
        if self.secret_key.as_ref().is_some_and(is_empty) {
            return Err(invalid_input(
                "the node key is empty; generate one with `smalti secret`",
            ));
        }
        match self.network_secret {
            // Without a network secret, the node would ignore the accepted secrets and admit every
            // peer that knows the network id.
            None if !self.accepted_secrets.is_empty() => Err(invalid_input(
                "an accepted secret has no effect without a network secret; set the network secret",
            )),
            Some(_) if self.is_open => Err(invalid_input(
                "the network is declared open but has a secret; remove one of the two settings",
            )),
            _ => Ok(()),
        }
    }

    /// Returns the warning about a short secret, if it applies.
    pub(super) fn secret_warning(&self) -> Option<&'static str> {
        let is_short = |secret: &String| secret.len() < Self::RECOMMENDED_SECRET_LEN;
        self.secrets().any(is_short).then_some(
            "network secret is short and can be guessed offline; generate one with `smalti secret`",
        )
    }

    fn secrets(&self) -> impl Iterator<Item = &String> {
        self.network_secret.iter().chain(&self.accepted_secrets)
    }
}

/// Fails unless all `addresses` are loopback addresses. `action` describes their use.
pub(super) fn require_loopback(action: &str, addresses: &[SocketAddr]) -> Result<(), Error> {
    match addresses.iter().find(|it| !is_loopback(it)) {
        Some(address) => Err(refusal(format_args!(
            "{action} {address}, which is not a loopback address"
        ))),
        None => Ok(()),
    }
}

fn refusal(action: impl Display) -> Error {
    invalid_input(format!("cannot {action}: {PROTECTION_HINT}"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};
    use smalti_base::id::{NetworkId, SecretKey};
    use smalti_base::wire::PeerAddr;
    use smalti_base::{ErrorKind, Mutant, assert_noticed};

    use super::*;
    use crate::Network;
    use crate::network::isolated_runtime::IsolatedRuntime;

    const GENERATED: &str = "5d1c0e7a9b3f4862c7d05e91a4b8f3267e0c9d5a1b4f8e3276c0d9a5e1b7f483";

    fn peer_at(address: &str) -> String {
        format!("{}@{address}", SecretKey::from("peer").peer_id())
    }

    fn bootstrap(address: &str) -> Value {
        json!({ "discovery": { "bootstrap": [peer_at(address)] } })
    }

    fn build(builder: NetworkBuilder, config: &Value) -> Result<Network, Error> {
        let runtime = Arc::new(IsolatedRuntime::default());
        let config = serde_json::from_value(config.clone()).unwrap();
        runtime.run(builder.with_config(config).build_on(runtime.clone()))
    }

    /// Returns the settings that involve another machine, each with a part of its error.
    fn remote_settings() -> Vec<(Value, &'static str)> {
        let relay = SecretKey::from("relay").peer_id();
        vec![
            (json!({ "listen": ["0.0.0.0:1"] }), "listen on 0.0.0.0:1"),
            (json!({ "listen": ["[::1]:1", "[::]:1"] }), "on [::]:1"),
            (json!({ "advertise": ["192.0.2.1:1"] }), "advertise 192"),
            (bootstrap("192.0.2.1:1"), "peer at 192.0.2.1:1"),
            (bootstrap("[2001:db8::1]:1"), "peer at [2001:db8::1]:1"),
            (bootstrap("localhost.test:1"), "peer at localhost.test:1"),
            (json!({ "relay": true }), "act as a relay"),
            (json!({ "relay_mode": { "only": [relay] } }), "use a relay"),
        ]
    }

    fn assert_explained(error: &Error, cause: &str) {
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        let remedies = ["with_network_secret", "generated id", "with_open_network"];
        for part in remedies.into_iter().chain([cause]) {
            assert!(error.to_string().contains(part), "{error}");
        }
    }

    #[test]
    fn a_named_network_without_a_secret_rejects_other_machines() {
        let dht = (json!({ "dht": true }), "use the DHT");
        for (config, cause) in remote_settings().into_iter().chain([dht]) {
            // None of these ids retains its name.
            let hashed = NetworkId::from_bytes(*NetworkId::from("shop").as_bytes());
            let unnamed = [hashed, NetworkId::named("shop"), hashed.derive("eu")];
            for id in unnamed.into_iter().chain(["shop".into()]) {
                let built = build(NetworkBuilder::new(id), &config);
                assert_explained(&built.expect_err("the network is exposed"), cause);
            }
        }
    }

    #[test]
    fn the_exposure_of_a_named_network_is_detected() {
        let test: fn(()) = |()| a_named_network_without_a_secret_rejects_other_machines();
        assert_noticed(
            &[(Mutant::GuessableNetworkExposed, test, "is exposed")],
            |mutant| Mutant::enable_on_thread(Some(mutant)),
        );
        Mutant::enable_on_thread(None);
    }

    #[test]
    fn each_remedy_permits_other_machines() {
        for (config, _) in remote_settings() {
            let named = || NetworkBuilder::new("shop");
            build(named().with_network_secret(GENERATED), &config).unwrap();
            build(named().with_open_network(), &config).unwrap();
            build(NetworkBuilder::new(GENERATED), &config).unwrap();
        }
    }

    #[test]
    fn a_protected_node_accepts_every_form_of_loopback() {
        for config in [
            json!({ "listen": ["127.0.0.2:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] }),
            json!({ "advertise": ["127.0.0.1:1"] }),
            json!({ "relay_mode": { "only": [] } }),
            bootstrap("[::1]:1"),
            bootstrap("LocalHost:1"),
            bootstrap("shop.localhost:1"),
        ] {
            build(NetworkBuilder::new("shop"), &config).unwrap();
        }
    }

    #[test]
    fn a_protected_node_listens_in_the_family_of_its_bootstrap_peers() {
        for (address, expected) in [("[::1]:1", "[::1]:0"), ("localhost:1", "127.0.0.1:0")] {
            let mut builder = NetworkBuilder::new("shop");
            let peer = peer_at(address).parse().unwrap();
            builder
                .protect(&IsolatedRuntime::default(), &[peer])
                .unwrap();
            assert_eq!(builder.addresses[0].to_string(), expected);
        }
    }

    #[test]
    fn a_protected_node_explains_why_it_reaches_no_other_machine() {
        let runtime = Arc::new(IsolatedRuntime::default());
        let network = runtime.node();
        let discovery = network.discovery();
        for address in ["192.0.2.1:1", "shop.test:1"] {
            let peer: PeerAddr = peer_at(address).parse().unwrap();
            let dialled = runtime.run(discovery.dial(peer.clone()));
            assert_explained(&dialled.unwrap_err(), address);
            let synced = runtime.run(discovery.sync_with(peer));
            assert_explained(&synced.unwrap_err(), address);
        }
        let isolation = discovery.explain_isolation().unwrap();
        assert!(isolation.contains("with_open_network"), "{isolation}");
    }
}
