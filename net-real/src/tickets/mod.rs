//! Authorization of peers with tickets.
//!
//! A [`Ticket`] is a credential that a node presents to its peers. A stream, function or group that
//! requires a ticket admits only peers whose ticket is accepted by its [`TicketValidator`].
//!
//! | Task | Start with |
//! | --- | --- |
//! | Issue JSON Web Tokens | [`JwtTicketBuilder`], [`SigningKey`] |
//! | Present a token from another issuer | [`Token::ticket`] |
//! | Validate tokens | [`Jwt`], [`VerifyingKey`] |
//! | Load the keys of an identity provider | [`VerifyingKey::parse_all`] |
//! | Rotate the issuer's key | [`KeySet`] |
//! | Require Intel TDX attestation | the module `tdx`, with the Cargo feature `tdx` |
//! | Validate a custom credential | [`TicketPredicate`], [`TicketValidator`] |
//!
//! # Examples
//! ```no_run
//! use std::time::Duration;
//!
//! use smalti::Network;
//! use smalti::tickets::{Algorithm, Jwt, JwtTicketBuilder, KeySet, SigningKey};
//!
//! # async fn example(network: Network) -> Result<(), Box<dyn std::error::Error>> {
//! // Only the issuer has the signing key. The nodes have its public key.
//! let key = SigningKey::generate(Algorithm::EdDsa);
//! let keys = KeySet::from(key.verifying_key());
//!
//! // A consumer's node presents its token.
//! let builder = JwtTicketBuilder::new(key).issuer("ops").audience("shop");
//! let ticket = builder.expires_in(Duration::from_secs(3_600)).build(&network.local().id());
//! network.discovery().add_ticket(ticket)?;
//!
//! // A producer requires a valid token from its consumers.
//! let jwt = Jwt::with_keys(&keys).allow_issuer("ops").allow_audience("shop");
//! let orders = network.streams().producer::<String>().require_ticket(jwt).build()?;
//! # Ok(()) }
//! ```
//!
//! # Guarantees
//!
//! - By default, a token must expire and must be bound to the node that presents it, so another
//!   node cannot use a copy.
//! - The verifying key determines the signature algorithm. Unsigned tokens are never accepted.
//! - Tokens are validated locally, without contacting the issuer. Expiration is measured by the
//!   validating node's clock.

mod builder;
mod formats;
mod jwt;
mod keys;
mod rsa;
#[cfg(feature = "tdx")]
#[cfg_attr(docsrs, doc(cfg(feature = "tdx")))]
pub mod tdx;
mod token;

pub use builder::JwtTicketBuilder;
pub use jwt::Jwt;
pub use keys::{Algorithm, KeySet, SigningKey, VerifyingKey};
pub use smalti_core::tickets::{
    Expiration, Holder, InvalidTicket, TICKET_BYTES_MAX, TICKETS_MAX, Ticket, TicketClass,
    TicketPredicate, TicketValidator,
};
pub use token::{Claims, Confirmation, Token};
