//! Tickets that this crate understands: JSON Web Tokens, and with the feature `tdx` quotes of Intel TDX.
//!
//! | file | what is in it |
//! | --- | --- |
//! | `jwt` | [`Jwt`], which says which tokens let a node in |
//! | `keys` | the keys that sign tokens and check them |
//! | `rsa` | RSA public keys and their DER encoding |
//! | `token` | reads the text of a token, strictly |
//! | `builder` | [`JwtTicketBuilder`], which issues tokens |
//!
//! ```
//! use std::time::Duration;
//!
//! use smalti::Network;
//! use smalti::tickets::{Algorithm, Jwt, JwtTicketBuilder, KeySet, SigningKey};
//!
//! # async fn example(network: Network) -> Result<(), Box<dyn std::error::Error>> {
//! // The issuer of tokens has the key, and the nodes its public half.
//! let key = SigningKey::generate(Algorithm::EdDsa);
//! let keys = KeySet::from(key.verifying_key());
//!
//! // A node brings its token,
//! let builder = JwtTicketBuilder::new(key).issuer("ops").audience("shop");
//! let ticket = builder.expires_in(Duration::from_secs(3_600)).build(&network.local().id());
//! network.discovery().add_ticket(ticket)?;
//!
//! // and another one asks for it.
//! let jwt = Jwt::with_keys(&keys).allow_issuer("ops").allow_audience("shop");
//! let orders = network.streams().producer::<String>().require_ticket(jwt).build()?;
//! # Ok(()) }
//! ```

mod builder;
mod jwt;
mod keys;
mod rsa;
#[cfg(feature = "tdx")]
#[cfg_attr(docsrs, doc(cfg(feature = "tdx")))]
pub mod tdx;
mod token;

pub use builder::JwtTicketBuilder;
pub use jwt::Jwt;
pub use keys::{Algorithm, KeyError, KeySet, SigningKey, VerifyingKey};
pub use smalti_core::tickets::{
    Expiration, Holder, InvalidTicket, RenewalError, TICKET_BYTES_MAX, TICKETS_MAX, Ticket,
    TicketClass, TicketPredicate, TicketValidator,
};
pub use token::{Claims, Token};
