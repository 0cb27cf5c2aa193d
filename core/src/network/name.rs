//! The name of a node: configured, derived from the host name, or absent.

use std::net::SocketAddr;
use std::sync::Arc;

use smalti_base::error::invalid_input;
use smalti_base::id::is_valid_node_name;

use super::Error;

/// The source of a node's name.
#[derive(Clone, Debug)]
pub(super) enum Naming {
    /// `hostname:port` if the port is fixed, and no name otherwise.
    Default,
    Configured(String),
    Unnamed,
}

impl Naming {
    pub(super) fn validate(&self) -> Result<(), Error> {
        match self {
            Self::Configured(name) if !is_valid_node_name(name) => Err(invalid_input(format!(
                "invalid node name {name:?}: use 1 to 128 ASCII letters, digits or characters of \
                 `-_.:/`"
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the name of a node that was configured with the addresses `requested` and listens
    /// on `bound`.
    pub(super) fn resolve(
        &self,
        host_name: Option<String>,
        requested: &[SocketAddr],
        bound: &[SocketAddr],
    ) -> Option<Arc<str>> {
        match self {
            Self::Configured(name) => Some(name.as_str().into()),
            Self::Unnamed => None,
            Self::Default => {
                let mut ports = bound.iter().map(SocketAddr::port);
                let port = ports.find(|port| requested.iter().any(|it| it.port() == *port))?;
                // Ignore placeholder host names, which many machines share. Unrelated processes
                // with the same name would look like restarts of each other.
                let host = host_name.filter(|host| !is_placeholder(host))?;
                let name = format!("{host}:{port}");
                is_valid_node_name(&name).then(|| name.into())
            }
        }
    }
}

/// Returns whether `host` is a name that unconfigured machines report.
fn is_placeholder(host: &str) -> bool {
    matches!(host, "" | "localhost" | "localhost.localdomain")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn default_name(host: &str, requested: &[u16], bound: u16) -> Option<Arc<str>> {
        let address = |port: &u16| SocketAddr::from(([10, 0, 0, 1], *port));
        let requested: Vec<_> = requested.iter().map(address).collect();
        Naming::Default.resolve(Some(host.to_owned()), &requested, &[address(&bound)])
    }

    #[test]
    fn default_name_requires_a_fixed_port_and_a_distinct_host_name() {
        assert_eq!(default_name("a", &[4433], 4433), Some("a:4433".into()));
        assert_eq!(default_name("a", &[], 50_000), None);
        assert_eq!(default_name("a", &[4433, 0], 50_000), None);
        assert_eq!(default_name("localhost", &[4433], 4433), None);
        assert_eq!(default_name("(none)", &[4433], 4433), None);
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
