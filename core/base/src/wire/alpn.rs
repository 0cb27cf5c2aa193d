//! Protocol names and connection sides.

use std::fmt;

/// Names a protocol in the TLS handshake (RFC 7301), for example `/smalti/gossip/1`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Alpn(&'static str);

impl Alpn {
    /// The protocol with this name.
    ///
    /// # Panics
    /// If the name is empty or longer than 255 bytes; in a constant this is a compile error.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        assert!(
            !name.is_empty() && name.len() <= 255,
            "an ALPN name has 1 to 255 bytes"
        );
        Self(name)
    }

    /// The name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        self.0
    }
}

impl fmt::Debug for Alpn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl fmt::Display for Alpn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

/// Which end of a connection this is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// This node has dialled.
    Dialer,
    /// The peer has dialled.
    Acceptor,
}
