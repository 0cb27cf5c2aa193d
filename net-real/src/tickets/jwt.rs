//! Says which JSON Web Tokens let a node in.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use serde_json::Value;
use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_base::unique_id;
use smalti_core::tickets::{Expiration, Holder, InvalidTicket, TicketClass, TicketValidator};
use smalti_core::watch;

use super::keys::{KeySet, VerifyingKey};
use super::token::{Claims, Token, time};

/// The tokens that let a node in (RFC 7519): signed by one of some keys, not expired, and issued for this very node.
///
/// A token is for a node where its subject (`sub`) is the node's id, or where it confirms that id as the key of its holder (`cnf: {"kid": ..}`, RFC 7800), as those of
/// [`JwtTicketBuilder`](super::JwtTicketBuilder) do. So nobody else can use a copy of it.
#[derive(Clone, Debug)]
#[must_use]
pub struct Jwt {
    keys: KeySet,
    /// Those that count here besides, whoever else uses the set.
    added: Vec<VerifyingKey>,
    issuers: BTreeSet<String>,
    audiences: BTreeSet<String>,
    subject: Option<String>,
    claims: BTreeMap<String, Value>,
    leeway: Duration,
    max_lifetime: Option<Duration>,
    must_expire: bool,
    must_be_bound: bool,
}

impl Jwt {
    /// The class of tickets that are tokens.
    pub const CLASS: TicketClass = unique_id!("smalti.ticket.jwt");

    /// Tokens that one of `keys` has signed. The set can be changed later.
    pub fn with_keys(keys: &KeySet) -> Self {
        Self {
            keys: keys.clone(),
            added: Vec::new(),
            issuers: BTreeSet::new(),
            audiences: BTreeSet::new(),
            subject: None,
            claims: BTreeMap::new(),
            leeway: Duration::ZERO,
            max_lifetime: None,
            must_expire: true,
            must_be_bound: true,
        }
    }

    /// Tokens that this key has signed.
    pub fn with_key(key: VerifyingKey) -> Self {
        Self::with_keys(&KeySet::from(key))
    }

    /// Takes tokens that this key has signed, too. Others that use the same [set](Self::with_keys) do not.
    pub fn add_key(mut self, key: VerifyingKey) -> Self {
        self.added.push(key);
        self
    }

    /// Takes only tokens of this issuer (`iss`), besides those named before. Default: whoever has a key.
    pub fn allow_issuer(mut self, issuer: impl Into<String>) -> Self {
        self.issuers.insert(issuer.into());
        self
    }

    /// Takes tokens for this audience (`aud`), besides those named before, and only such. Default: only tokens that are for no audience in particular.
    pub fn allow_audience(mut self, audience: impl Into<String>) -> Self {
        self.audiences.insert(audience.into());
        self
    }

    /// Takes only tokens of this subject (`sub`). They have to confirm the node's key in another way. Default: any.
    pub fn require_subject(mut self, subject: impl Into<String>) -> Self {
        self.subject = Some(subject.into());
        self
    }

    /// Takes only tokens with this claim, besides those named before.
    pub fn require_claim(mut self, name: impl Into<String>, value: impl Into<Value>) -> Self {
        self.claims.insert(name.into(), value.into());
        self
    }

    /// Takes tokens for so long after they have expired, and before they begin to count, as clocks differ. Default: zero.
    pub const fn with_leeway(mut self, leeway: Duration) -> Self {
        self.leeway = leeway;
        self
    }

    /// Takes only tokens that count for no longer than this from when they were issued (`iat`). Default: for however long.
    pub const fn with_max_lifetime(mut self, lifetime: Duration) -> Self {
        self.max_lifetime = Some(lifetime);
        self
    }

    /// Takes tokens that never expire, too. **They cannot be taken back**, but by another key.
    pub const fn allow_non_expiring(mut self) -> Self {
        self.must_expire = false;
        self
    }

    /// Takes tokens that do not name the node, too. **Anybody who gets hold of a copy can use it**: their holder must add them by
    /// [`add_ticket_for`](smalti_core::discovery::Discovery::add_ticket_for), and show them to nobody else.
    pub const fn allow_unbound(mut self) -> Self {
        self.must_be_bound = false;
        self
    }

    /// Whether `token` counts for the node called `holder`, at `now`.
    fn judge(&self, token: &Token, holder: &Holder<'_>) -> Result<Expiration, InvalidTicket> {
        if token.is_critical() {
            return refuse("the token asks for extensions that are not understood here (`crit`)");
        }
        let has_signed =
            |key: &VerifyingKey| key.is_meant(token.key_id()) && token.is_signed_by(key);
        if !self.added.iter().any(has_signed) && !self.keys.any(has_signed) {
            let algorithm = token.algorithm();
            return refuse(format!(
                "no key that is known here has signed the token by {algorithm}"
            ));
        }
        let claims = token.claims();
        self.judge_names(claims)?;
        let id = holder.id().to_string();
        let confirmed = claims.cnf.as_ref().and_then(|cnf| cnf.kid.as_ref());
        let named = confirmed.or(claims.sub.as_ref());
        let is_for_a_node =
            confirmed.is_some() || named.is_some_and(|it| PeerId::from_str(it).is_ok());
        match named {
            Some(named) if named.eq_ignore_ascii_case(&id) => {}
            _ if !is_for_a_node && !self.must_be_bound => {}
            _ => return refuse("the token was issued for another node, or for none in particular"),
        }
        self.judge_times(claims, holder)
    }

    fn judge_names(&self, claims: &Claims) -> Result<(), InvalidTicket> {
        let issuer = claims.iss.as_deref();
        if !self.issuers.is_empty() && !issuer.is_some_and(|it| self.issuers.contains(it)) {
            return refuse(format!("the token's issuer is {}", shown(issuer)));
        }
        let is_ours = claims.aud.iter().any(|it| self.audiences.contains(it));
        let is_for_all = claims.aud.is_empty() && self.audiences.is_empty();
        if !is_ours && !is_for_all {
            return refuse(format!("the token is for the audience {:?}", claims.aud));
        }
        if self.subject.is_some() && self.subject != claims.sub {
            let subject = shown(claims.sub.as_deref());
            return refuse(format!("the token's subject is {subject}"));
        }
        for (name, value) in &self.claims {
            if claims.other.get(name) != Some(value) {
                return refuse(format!(
                    "the token lacks the claim `{name}` of the value {value}"
                ));
            }
        }
        Ok(())
    }

    fn judge_times(
        &self,
        claims: &Claims,
        holder: &Holder<'_>,
    ) -> Result<Expiration, InvalidTicket> {
        let now = holder.now();
        if claims.nbf.is_some_and(|nbf| time(nbf) > now + self.leeway) {
            return refuse("the token does not count yet: is this node's clock right?");
        }
        if let Some(max) = self.max_lifetime {
            if claims.iat.is_some_and(|iat| time(iat) > now + self.leeway) {
                return refuse("the token is from the future: is this node's clock right?");
            }
            let life = claims.exp.zip(claims.iat);
            let life = life.map(|(exp, iat)| time(exp).since(time(iat)));
            if life.is_none_or(|life| life > max) {
                return refuse(format!(
                    "the token counts for longer than {max:?}, or lacks `exp` or `iat`"
                ));
            }
        }
        match claims.exp {
            Some(exp) => Ok(Expiration::At(time(exp) + self.leeway)),
            None if self.must_expire => refuse("the token never expires"),
            None => Ok(Expiration::Never),
        }
    }
}

impl TicketValidator for Jwt {
    fn class(&self) -> TicketClass {
        Self::CLASS
    }

    fn validate(&self, ticket: &[u8], holder: &Holder<'_>) -> Result<Expiration, InvalidTicket> {
        self.judge(&Token::parse(ticket)?, holder)
    }

    fn key_changes(&self) -> Option<watch::Receiver<u64>> {
        Some(self.keys.changes())
    }
}

fn refuse<T>(why: impl Into<std::borrow::Cow<'static, str>>) -> Result<T, InvalidTicket> {
    Err(InvalidTicket::new(why))
}

fn shown(name: Option<&str>) -> String {
    name.map_or("not named".to_owned(), |name| format!("`{name}`"))
}

#[cfg(test)]
mod tests;
