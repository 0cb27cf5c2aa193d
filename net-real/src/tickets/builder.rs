//! Issues JSON Web Tokens.

use std::collections::BTreeMap;
use std::time::SystemTime;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;
use smalti_base::id::PeerId;
use smalti_base::time::{Duration, WallTime};
use smalti_core::tickets::Ticket;

use super::jwt::Jwt;
use super::keys::SigningKey;
use super::token::{Claims, Confirmation, Header, encode, time};

/// The default lifetime of a token.
const LIFETIME: Duration = Duration::from_secs(3_600);

/// A builder that issues [JSON Web Tokens](Jwt) for nodes.
///
/// One builder can issue tokens for any number of nodes. By default, a token expires after one
/// hour.
///
/// # Examples
/// ```
/// use std::time::Duration;
///
/// use smalti::tickets::{Algorithm, JwtTicketBuilder, SigningKey};
///
/// # let peer = smalti::SecretKey::from("node").peer_id();
/// let key = SigningKey::generate(Algorithm::EdDsa);
/// let ticket = JwtTicketBuilder::new(key)
///     .issuer("ops")
///     .audience("shop")
///     .expires_in(Duration::from_secs(600))
///     .build(&peer);
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct JwtTicketBuilder {
    key: SigningKey,
    issuer: Option<String>,
    subject: Option<String>,
    audiences: Vec<String>,
    claims: BTreeMap<String, Value>,
    lifetime: Option<Duration>,
    now: Option<WallTime>,
}

impl JwtTicketBuilder {
    /// Creates a builder that signs tokens with `key`.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{Algorithm, Jwt, JwtTicketBuilder, SigningKey};
    ///
    /// # let peer = smalti::SecretKey::from("node").peer_id();
    /// let issuer = JwtTicketBuilder::new(SigningKey::generate(Algorithm::EdDsa));
    /// let ticket = issuer.build(&peer);
    /// assert_eq!(ticket.class, Jwt::CLASS);
    /// ```
    pub const fn new(key: SigningKey) -> Self {
        Self {
            key,
            issuer: None,
            subject: None,
            audiences: Vec::new(),
            claims: BTreeMap::new(),
            lifetime: Some(LIFETIME),
            now: None,
        }
    }

    /// Sets the issuer (`iss`). By default, tokens have no issuer.
    pub fn issuer(mut self, issuer: impl Into<String>) -> Self {
        self.issuer = Some(issuer.into());
        self
    }

    /// Sets the subject (`sub`). The default is the holder's peer id.
    ///
    /// If a subject is set, the token is bound to its holder by the `cnf` claim instead.
    pub fn subject(mut self, subject: impl Into<String>) -> Self {
        self.subject = Some(subject.into());
        self
    }

    /// Adds an audience (`aud`). By default, tokens have no audience.
    pub fn audience(mut self, audience: impl Into<String>) -> Self {
        self.audiences.push(audience.into());
        self
    }

    /// Adds a custom claim. The names `iss`, `sub`, `aud`, `exp`, `nbf`, `iat` and `cnf` are
    /// ignored.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{Algorithm, Jwt, JwtTicketBuilder, SigningKey};
    ///
    /// let key = SigningKey::generate(Algorithm::EdDsa);
    /// let validator = Jwt::with_key(key.verifying_key()).require_claim("role", "trader");
    /// let issuer = JwtTicketBuilder::new(key).claim("role", "trader");
    /// ```
    pub fn claim(mut self, name: impl Into<String>, value: impl Into<Value>) -> Self {
        self.claims.insert(name.into(), value.into());
        self
    }

    /// Sets the lifetime of tokens. The default is one hour.
    pub const fn expires_in(mut self, lifetime: Duration) -> Self {
        self.lifetime = Some(lifetime);
        self
    }

    /// Issues tokens that never expire.
    ///
    /// **Such tokens can be revoked only by replacing the key.** Validators reject them unless
    /// [`Jwt::allow_non_expiring`] is set.
    pub const fn never_expires(mut self) -> Self {
        self.lifetime = None;
        self
    }

    /// Sets the issue time (`iat`), from which the expiration is calculated.
    ///
    /// The default is the system time when [`build`](Self::build) is called. In a simulation, pass
    /// the node's [wall clock time](smalti_core::network::Clock::wall).
    pub const fn issued_at(mut self, now: WallTime) -> Self {
        self.now = Some(now);
        self
    }

    /// Issues a token that only the node `holder` can use.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::tickets::{JwtTicketBuilder, SigningKey};
    ///
    /// # fn example(network: smalti::Network, key: SigningKey)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let ticket = JwtTicketBuilder::new(key).build(&network.local().id());
    /// network.discovery().add_ticket(ticket)?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn build(&self, holder: &PeerId) -> Ticket {
        let now = self.now.unwrap_or_else(system_time);
        let seconds = |at: WallTime| (at.as_micros() / 1_000_000) as f64;
        let exp = self.lifetime.map(|lifetime| seconds(now + lifetime));
        let mut other = self.claims.clone();
        other.retain(|name, _| {
            !["iss", "sub", "aud", "exp", "nbf", "iat", "cnf"].contains(&&**name)
        });
        let holder = holder.to_string();
        let claims = Claims {
            iss: self.issuer.clone(),
            aud: self.audiences.clone(),
            exp,
            nbf: None,
            iat: Some(seconds(now)),
            cnf: self.subject.is_some().then(|| Confirmation {
                kid: Some(holder.clone()),
                other: BTreeMap::new(),
            }),
            sub: Some(self.subject.clone().unwrap_or(holder)),
            other,
        };
        let header = Header::new(
            self.key.algorithm().name(),
            self.key.id().map(str::to_owned),
        );
        let signed = format!("{}.{}", encode(&header), encode(&claims));
        let signature = URL_SAFE_NO_PAD.encode(self.key.sign(signed.as_bytes()));
        let ticket = Ticket::new(Jwt::CLASS, format!("{signed}.{signature}"));
        match exp {
            Some(exp) => ticket.expiring_at(time(exp)),
            None => ticket,
        }
    }
}

pub(super) fn system_time() -> WallTime {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    WallTime::default() + since.unwrap_or_default()
}
