//! Protocol names and connection sides.

use std::fmt;

/// An ALPN protocol name for the TLS handshake (RFC 7301), for example `/smalti/gossip/1`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Alpn(&'static str);

impl Alpn {
    /// Creates a protocol name.
    ///
    /// # Panics
    /// Panics if the name is empty or longer than 255 bytes. In a constant, this is a compile
    /// error.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        assert!(
            !name.is_empty() && name.len() <= 255,
            "an ALPN name must have 1 to 255 bytes"
        );
        Self(name)
    }

    /// Returns the name as a string.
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

/// A node's side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Side {
    /// The node initiated the connection.
    Dialer,
    /// The node accepted the connection.
    Acceptor,
}
