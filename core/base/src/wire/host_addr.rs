//! Where a peer is by name: a host and a port.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::text::escape;

/// The longest name of a host (RFC 1035, section 2.3.4).
const NAME_LEN_MAX: usize = 253;

/// A host's name and a port, written `HOST:PORT`. The name is resolved anew at each dial.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostAddr {
    name: Arc<str>,
    port: u16,
}

impl HostAddr {
    /// The name of the host.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The port.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }
}

impl fmt::Display for HostAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.name, self.port)
    }
}

impl FromStr for HostAddr {
    type Err = ParseHostAddrError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let wrong = || ParseHostAddrError(escape(text));
        let (name, port) = text.split_once(':').ok_or_else(wrong)?;
        let port = port.parse().ok().filter(|port| *port > 0);
        if name.len() > NAME_LEN_MAX || !name.split('.').all(is_label) || is_numeric(name) {
            return Err(wrong());
        }
        Ok(Self {
            name: name.into(),
            port: port.ok_or_else(wrong)?,
        })
    }
}

fn is_label(label: &str) -> bool {
    let is_part = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    !label.is_empty() && label.bytes().all(is_part)
}

/// No host is named like this: it is an IP address with a mistake in it.
fn is_numeric(name: &str) -> bool {
    let last = name.rsplit('.').next().unwrap_or(name);
    last.bytes().all(|byte| byte.is_ascii_digit())
}

/// The text names no host and port.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is neither IP:PORT nor HOST:PORT")]
pub struct ParseHostAddrError(String);
