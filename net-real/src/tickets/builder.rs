//! Issues tokens.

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

/// Tokens count for so long, unless another time is set.
const LIFETIME: Duration = Duration::from_secs(3_600);

/// Issues [JSON Web Tokens](Jwt) for nodes. What is not set keeps its default.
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
    /// Signs tokens with `key`.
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

    /// Who issues them (`iss`). Default: nobody is named.
    pub fn issuer(mut self, issuer: impl Into<String>) -> Self {
        self.issuer = Some(issuer.into());
        self
    }

    /// Whom they speak of (`sub`). Default: the node.
    pub fn subject(mut self, subject: impl Into<String>) -> Self {
        self.subject = Some(subject.into());
        self
    }

    /// Whom they are for (`aud`), besides those named before. Default: nobody in particular.
    pub fn audience(mut self, audience: impl Into<String>) -> Self {
        self.audiences.push(audience.into());
        self
    }

    /// Adds another claim. The names `iss`, `sub`, `aud`, `exp`, `nbf`, `iat` and `cnf` are ignored here.
    pub fn claim(mut self, name: impl Into<String>, value: impl Into<Value>) -> Self {
        self.claims.insert(name.into(), value.into());
        self
    }

    /// How long they count. Default: an hour.
    pub const fn expires_in(mut self, lifetime: Duration) -> Self {
        self.lifetime = Some(lifetime);
        self
    }

    /// They never expire. **Nobody can take them back**, but by another key; and only [those who say so](Jwt::allow_non_expiring) take them.
    pub const fn never_expires(mut self) -> Self {
        self.lifetime = None;
        self
    }

    /// When they are issued, by which they expire. Default: now, by the operating system's clock. In a simulation, give the node's
    /// [clock](smalti_core::network::Clock::wall).
    pub const fn issued_at(mut self, now: WallTime) -> Self {
        self.now = Some(now);
        self
    }

    /// A token for this node, which no other can use.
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
