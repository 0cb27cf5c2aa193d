//! Addresses that consist of a host name and a port.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::error::{Error, invalid_input};
use crate::text::quote;

/// The maximum length of a host name (RFC 1035, section 2.3.4).
const NAME_LEN_MAX: usize = 253;

/// A host name and a port, written as `HOST:PORT`. The name is resolved again for each dial.
///
/// A name may end with a dot, which makes the resolver skip its search list.
///
/// # Examples
/// ```
/// # mod smalti { pub mod discovery { pub use smalti_base::wire::HostAddr; } }
/// use smalti::discovery::HostAddr;
///
/// let host: HostAddr = "seed.example.com:4433".parse().unwrap();
/// assert_eq!((host.name(), host.port()), ("seed.example.com", 4433));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostAddr {
    name: Arc<str>,
    port: u16,
}

impl HostAddr {
    /// Returns the host name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the port.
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
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let wrong = || invalid_input(format!("{} is neither IP:PORT nor HOST:PORT", quote(text)));
        let (name, port) = text.split_once(':').ok_or_else(wrong)?;
        let port = port.parse().ok().filter(|port| *port > 0);
        let labels = name.strip_suffix('.').unwrap_or(name);
        if labels.len() > NAME_LEN_MAX || !labels.split('.').all(is_label) || is_numeric(labels) {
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

/// Returns whether the last label is numeric, which indicates a mistyped IP address.
fn is_numeric(name: &str) -> bool {
    let last = name.rsplit('.').next().unwrap_or(name);
    last.bytes().all(|byte| byte.is_ascii_digit())
}
