//! The name of a node: configured, derived from the host name, or absent.

use std::net::SocketAddr;
use std::sync::Arc;

use smalti_base::error::invalid_input;
use smalti_base::id::{NetworkId, is_valid_node_name};
use smalti_base::mutant;
use smalti_base::text::quote;

use super::Error;
use super::default_ports::DefaultPorts;
use crate::connections::scope::is_loopback;
use crate::runtime::Runtime;

/// The number of characters of the host name that fit into a name with any address and port.
const HOST_LEN_MAX: usize = 80;

/// The source of a node's name.
#[derive(Clone, Debug)]
pub(super) enum Naming {
    /// `hostname:port` at a fixed port, and `hostname/address:port` at a default port.
    Default,
    Configured(String),
    Unnamed,
}

/// How a node listens, which determines its default name.
pub(super) struct Binding<'a> {
    /// The configured listen addresses.
    pub(super) requested: &'a [SocketAddr],
    pub(super) default_ports: Option<&'a DefaultPorts>,
    /// The primary address of the endpoint.
    pub(super) bound: SocketAddr,
}

impl Naming {
    pub(super) fn validate(&self) -> Result<(), Error> {
        match self {
            Self::Configured(name) if !is_valid_node_name(name) => Err(invalid_input(format!(
                "invalid node name {}: use 1 to 128 ASCII letters, digits or characters of `-_.:/`",
                quote(name)
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the ports to try before any free port.
    ///
    /// A node with another name, or with none, leaves them to the nodes whose names depend on them.
    pub(super) fn default_ports(
        &self,
        runtime: &dyn Runtime,
        network: NetworkId,
    ) -> Option<DefaultPorts> {
        match self {
            Self::Default => Some(DefaultPorts::derive(network, &runtime.executable_name()?)),
            Self::Configured(_) | Self::Unnamed => None,
        }
    }

    /// Returns the name of the node. `binding` is `None` if the endpoint has no address.
    pub(super) fn resolve(
        &self,
        host_name: Option<String>,
        binding: Option<Binding<'_>>,
    ) -> Option<Arc<str>> {
        match self {
            Self::Configured(name) => Some(name.as_str().into()),
            Self::Unnamed => None,
            Self::Default => binding?.default_name(&host_name?).map(Arc::from),
        }
    }
}

impl Binding<'_> {
    fn default_name(&self, host: &str) -> Option<String> {
        let port = self.bound.port();
        if self.requested.iter().any(|it| it.port() == port) {
            let name = format!("{host}:{port}");
            if !is_placeholder(host) && is_valid_node_name(&name) {
                return Some(name);
            }
        } else if !self.default_ports?.contains(port) {
            tracing::warn!(
                hint = "set a name or a fixed port, so that groups recognize a restart",
                "node has no name because all default ports are taken"
            );
            return None;
        }
        // Safety: a machine that has no address yet may get one later. Nothing would then
        // distinguish its nodes from those of other unconfigured machines.
        let stays_local = !self.requested.is_empty() && self.requested.iter().all(is_loopback);
        if is_placeholder(host) && is_loopback(&self.bound) && !stays_local {
            return None;
        }
        let printable = |it: char| match it {
            '-' | '.' => it,
            _ if it.is_ascii_alphanumeric() => it,
            _ => '_',
        };
        let host = String::from_iter(host.chars().take(HOST_LEN_MAX).map(printable));
        // Safety: a program has the same default ports on every machine, and cloned machines share
        // their host name. Without the address, their nodes would look like restarts of each other.
        if mutant!(DefaultNameOmitsAddress) {
            return Some(format!("{host}:{port}"));
        }
        Some(format!("{host}/{}:{port}", self.bound.ip()))
    }
}

/// Returns whether `host` is a name that unconfigured machines report.
fn is_placeholder(host: &str) -> bool {
    matches!(host, "" | "localhost" | "localhost.localdomain")
}

#[cfg(test)]
mod tests {
    use smalti_base::{Mutant, assert_noticed};

    use super::*;

    /// Returns the default name. `P` stands for a default port, in `bound` and in the result.
    fn name(host: &str, requested: &[&str], bound: &str) -> Option<String> {
        let ports = DefaultPorts::derive("shop".into(), "server");
        let port = ports.candidates(&[])[0].port().to_string();
        let binding = Binding {
            requested: &Vec::from_iter(requested.iter().map(|it| it.parse().unwrap())),
            default_ports: Some(&ports),
            bound: bound.replace('P', &port).parse().unwrap(),
        };
        let name = binding.default_name(host)?;
        assert!(is_valid_node_name(&name), "{name}");
        Some(name.replace(&port, "P"))
    }

    #[test]
    fn the_default_name_requires_a_fixed_or_a_default_port() {
        let fixed = ["0.0.0.0:4433", "0.0.0.0:0"];
        assert_eq!(name("a", &fixed, "10.0.0.1:4433").unwrap(), "a:4433");
        assert_eq!(name("a", &fixed, "10.0.0.1:P").unwrap(), "a/10.0.0.1:P");
        assert_eq!(name("a", &[], "[fd00::1]:P").unwrap(), "a/fd00::1:P");
        assert_eq!(name("a", &[], "10.0.0.1:40000"), None);
    }

    #[test]
    fn machines_with_one_host_name_give_their_nodes_distinct_names() {
        let [first, second] = ["10.0.0.1:P", "10.0.0.2:P"].map(|it| name("pi", &[], it));
        assert_ne!(first, second, "the name is shared");
    }

    #[test]
    fn a_default_name_without_the_address_is_detected() {
        let test: fn(()) = |()| machines_with_one_host_name_give_their_nodes_distinct_names();
        assert_noticed(
            &[(Mutant::DefaultNameOmitsAddress, test, "the name is shared")],
            |mutant| Mutant::enable_on_thread(Some(mutant)),
        );
        Mutant::enable_on_thread(None);
    }

    #[test]
    fn a_placeholder_host_name_requires_an_address_or_a_node_that_stays_on_its_machine() {
        let name = |requested, bound| name("localhost", requested, bound);
        let fixed = name(&["0.0.0.0:4433"], "10.0.0.1:4433");
        assert_eq!(fixed.unwrap(), "localhost/10.0.0.1:4433");
        let local = name(&["127.0.0.1:0", "[::1]:0"], "127.0.0.1:P");
        assert_eq!(local.unwrap(), "localhost/127.0.0.1:P");
        assert_eq!(name(&[], "127.0.0.1:P"), None);
    }

    #[test]
    fn any_host_name_yields_a_valid_name() {
        let odd = name("Zoë's (2)", &["0.0.0.0:4433"], "10.0.0.1:4433");
        assert_eq!(odd.unwrap(), "Zo__s__2_/10.0.0.1:4433");
        let longest = "[fd00:1111:2222:3333:4444:5555:6666:7777]:P";
        assert!(name(&"a".repeat(255), &[], longest).is_some());
    }

    #[test]
    fn configured_name_must_be_short_and_printable() {
        let validate = |name: &str| Naming::Configured(name.to_owned()).validate();
        assert_eq!(validate("eu-1/flags_0.svc:4433"), Ok(()));
        for name in ["", "a b", "a\n", "\u{1b}[2J", "<b>", &"a".repeat(129)] {
            assert!(validate(name).is_err(), "{name}");
        }
    }
}
