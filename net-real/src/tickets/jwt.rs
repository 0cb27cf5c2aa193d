//! Validates JSON Web Tokens.

mod membership;

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use futures_util::stream::{self, BoxStream};
use serde_json::Value;
use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_base::unique_id;
use smalti_core::tickets::{Expiration, Holder, InvalidTicket, TicketClass, TicketValidator};

use self::membership::Membership;
use super::keys::{KeySet, VerifyingKey};
use super::token::{Claims, Token, time};

/// A ticket validator for JSON Web Tokens (RFC 7519).
///
/// By default, a token is accepted if it is signed by a trusted key, has an expiration time that
/// has not passed, has no audience, and is bound to the node that presents it.
///
/// A token is bound to the node whose id is in its confirmation claim (`cnf: {"kid": ..}`, RFC
/// 7800). A token without that claim is bound to the node whose id is its subject (`sub`). Other
/// nodes cannot use a copy of a bound token. [`JwtTicketBuilder`](super::JwtTicketBuilder) issues
/// bound tokens.
///
/// # Examples
/// ```no_run
/// use smalti::tickets::{Jwt, VerifyingKey};
///
/// # fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// let key = VerifyingKey::from_pem(&std::fs::read_to_string("issuer.pub")?)?;
/// let jwt = Jwt::with_key(key).allow_issuer("ops").allow_audience("shop");
/// let orders = network.streams().producer::<String>().require_ticket(jwt).build()?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Jwt {
    keys: KeySet,
    /// Additional keys that only this validator trusts, unlike those in the shared `keys`.
    extra_keys: Vec<VerifyingKey>,
    issuers: BTreeSet<String>,
    audiences: BTreeSet<String>,
    subject: Option<String>,
    claims: BTreeMap<String, Value>,
    memberships: Vec<Membership>,
    leeway: Duration,
    max_lifetime: Option<Duration>,
    must_expire: bool,
    must_be_bound: bool,
}

impl Jwt {
    /// The ticket class of JSON Web Tokens.
    pub const CLASS: TicketClass = unique_id!("smalti.ticket.jwt");

    /// Creates a validator that trusts the keys in `keys`, including later changes to the set.
    ///
    /// See [`KeySet`] for an example of key rotation.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{Jwt, JwtTicketBuilder, KeySet, TicketValidator};
    ///
    /// # let peer = smalti::SecretKey::from("node").peer_id();
    /// # let entry = smalti::discovery::PeerEntry::new("shop".into(), peer.into());
    /// # let holder = smalti::tickets::Holder::new(&entry, std::time::SystemTime::now().into());
    /// # let key = smalti::tickets::SigningKey::generate(smalti::tickets::Algorithm::EdDsa);
    /// let keys = KeySet::new([]);
    /// let jwt = Jwt::with_keys(&keys);
    /// keys.add(key.verifying_key());
    /// let ticket = JwtTicketBuilder::new(key).build(&peer);
    /// assert!(jwt.validate(&ticket.data, &holder).is_ok());
    /// ```
    pub fn with_keys(keys: &KeySet) -> Self {
        Self {
            keys: keys.clone(),
            extra_keys: Vec::new(),
            issuers: BTreeSet::new(),
            audiences: BTreeSet::new(),
            subject: None,
            claims: BTreeMap::new(),
            memberships: Vec::new(),
            leeway: Duration::ZERO,
            max_lifetime: None,
            must_expire: true,
            must_be_bound: true,
        }
    }

    /// Creates a validator that trusts one key.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{Jwt, JwtTicketBuilder, TicketValidator};
    ///
    /// # let peer = smalti::SecretKey::from("node").peer_id();
    /// # let entry = smalti::discovery::PeerEntry::new("shop".into(), peer.into());
    /// # let holder = smalti::tickets::Holder::new(&entry, std::time::SystemTime::now().into());
    /// # let key = smalti::tickets::SigningKey::generate(smalti::tickets::Algorithm::EdDsa);
    /// let jwt = Jwt::with_key(key.verifying_key());
    /// let ticket = JwtTicketBuilder::new(key).build(&peer);
    /// assert!(jwt.validate(&ticket.data, &holder).is_ok());
    /// ```
    pub fn with_key(key: VerifyingKey) -> Self {
        Self::with_keys(&KeySet::from(key))
    }

    /// Adds a trusted key. Other validators that share the same [key set](Self::with_keys) are not
    /// affected.
    pub fn add_key(mut self, key: VerifyingKey) -> Self {
        self.extra_keys.push(key);
        self
    }

    /// Adds an accepted issuer (`iss`).
    ///
    /// By default, any issuer is accepted. After this call, a token must have one of the added
    /// issuers.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{Jwt, JwtTicketBuilder, TicketValidator};
    ///
    /// # let peer = smalti::SecretKey::from("node").peer_id();
    /// # let entry = smalti::discovery::PeerEntry::new("shop".into(), peer.into());
    /// # let holder = smalti::tickets::Holder::new(&entry, std::time::SystemTime::now().into());
    /// # let key = smalti::tickets::SigningKey::generate(smalti::tickets::Algorithm::EdDsa);
    /// let jwt = Jwt::with_key(key.verifying_key()).allow_issuer("ops");
    /// let issuer = JwtTicketBuilder::new(key).issuer("staging");
    /// assert!(jwt.validate(&issuer.build(&peer).data, &holder).is_err());
    /// ```
    pub fn allow_issuer(mut self, issuer: impl Into<String>) -> Self {
        self.issuers.insert(issuer.into());
        self
    }

    /// Adds an accepted audience (`aud`).
    ///
    /// By default, only tokens without an audience are accepted. After this call, a token must have
    /// at least one of the added audiences.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{Jwt, JwtTicketBuilder, TicketValidator};
    ///
    /// # let peer = smalti::SecretKey::from("node").peer_id();
    /// # let entry = smalti::discovery::PeerEntry::new("shop".into(), peer.into());
    /// # let holder = smalti::tickets::Holder::new(&entry, std::time::SystemTime::now().into());
    /// # let key = smalti::tickets::SigningKey::generate(smalti::tickets::Algorithm::EdDsa);
    /// let jwt = Jwt::with_key(key.verifying_key()).allow_audience("shop");
    /// let issuer = JwtTicketBuilder::new(key).audience("shop");
    /// assert!(jwt.validate(&issuer.build(&peer).data, &holder).is_ok());
    /// ```
    pub fn allow_audience(mut self, audience: impl Into<String>) -> Self {
        self.audiences.insert(audience.into());
        self
    }

    /// Requires this subject (`sub`). By default, any subject is accepted.
    ///
    /// The token must then be bound to its holder by the `cnf` claim.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{Jwt, JwtTicketBuilder, TicketValidator};
    ///
    /// # let peer = smalti::SecretKey::from("node").peer_id();
    /// # let entry = smalti::discovery::PeerEntry::new("shop".into(), peer.into());
    /// # let holder = smalti::tickets::Holder::new(&entry, std::time::SystemTime::now().into());
    /// # let key = smalti::tickets::SigningKey::generate(smalti::tickets::Algorithm::EdDsa);
    /// let jwt = Jwt::with_key(key.verifying_key()).require_subject("billing");
    /// let issuer = JwtTicketBuilder::new(key).subject("billing");
    /// assert!(jwt.validate(&issuer.build(&peer).data, &holder).is_ok());
    /// ```
    pub fn require_subject(mut self, subject: impl Into<String>) -> Self {
        self.subject = Some(subject.into());
        self
    }

    /// Requires a claim with exactly this value, in addition to the claims already required.
    ///
    /// A second call with the same name replaces the value. For a list or a nested claim, use
    /// [`require_member`](Self::require_member). For `aud`, use
    /// [`allow_audience`](Self::allow_audience).
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{Jwt, VerifyingKey};
    ///
    /// fn traders(key: VerifyingKey) -> Jwt {
    ///     Jwt::with_key(key).require_claim("role", "trader")
    /// }
    /// ```
    pub fn require_claim(mut self, name: impl Into<String>, value: impl Into<Value>) -> Self {
        self.claims.insert(name.into(), value.into());
        self
    }

    /// Requires the claim at `path` to be a list that contains `value`, or to be `value` itself.
    ///
    /// `path` has the name of the claim, and then one name for each nested object. Names may
    /// contain dots and slashes. A token must meet the requirements of all calls.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{Jwt, VerifyingKey};
    ///
    /// // Accepts {"groups": ["eu", "staff"], "realm_access": {"roles": ["trader"]}}.
    /// fn traders(key: VerifyingKey) -> Jwt {
    ///     Jwt::with_key(key)
    ///         .require_member(["groups"], "staff")
    ///         .require_member(["realm_access", "roles"], "trader")
    /// }
    /// ```
    pub fn require_member(
        mut self,
        path: impl IntoIterator<Item = impl Into<String>>,
        value: impl Into<Value>,
    ) -> Self {
        self.memberships.push(Membership::Member {
            path: path.into_iter().map(Into::into).collect(),
            value: value.into(),
        });
        self
    }

    /// Requires one OAuth scope, in addition to the scopes already required.
    ///
    /// The scopes of a token are in its claim `scope`, or in `scp` if it has no such claim. They
    /// are either a list, or one string in which spaces separate them.
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{Jwt, VerifyingKey};
    ///
    /// // Accepts {"scope": "orders:read orders:write"}.
    /// fn writers(key: VerifyingKey) -> Jwt {
    ///     Jwt::with_key(key).require_scope("orders:write")
    /// }
    /// ```
    pub fn require_scope(mut self, scope: impl Into<String>) -> Self {
        self.memberships.push(Membership::Scope(scope.into()));
        self
    }

    /// Sets the tolerance for clock skew. The default is zero.
    ///
    /// A token is accepted for this long after its `exp` time and before its `nbf` time.
    pub const fn with_leeway(mut self, leeway: Duration) -> Self {
        self.leeway = leeway;
        self
    }

    /// Rejects tokens whose lifetime, from `iat` to `exp`, exceeds `lifetime`. By default, there is
    /// no limit.
    ///
    /// With a limit, tokens that lack either claim or were issued in the future are also rejected.
    ///
    /// # Examples
    /// ```
    /// # use std::time::Duration;
    /// use smalti::tickets::{Jwt, JwtTicketBuilder, TicketValidator};
    ///
    /// # let peer = smalti::SecretKey::from("node").peer_id();
    /// # let entry = smalti::discovery::PeerEntry::new("shop".into(), peer.into());
    /// # let holder = smalti::tickets::Holder::new(&entry, std::time::SystemTime::now().into());
    /// # let key = smalti::tickets::SigningKey::generate(smalti::tickets::Algorithm::EdDsa);
    /// let jwt = Jwt::with_key(key.verifying_key()).with_max_lifetime(Duration::from_secs(600));
    /// let issuer = JwtTicketBuilder::new(key).expires_in(Duration::from_secs(3_600));
    /// assert!(jwt.validate(&issuer.build(&peer).data, &holder).is_err());
    /// ```
    pub const fn with_max_lifetime(mut self, lifetime: Duration) -> Self {
        self.max_lifetime = Some(lifetime);
        self
    }

    /// Also accepts tokens without an expiration time.
    ///
    /// **Such tokens can be revoked only by replacing the key.**
    ///
    /// # Examples
    /// ```
    /// use smalti::tickets::{Jwt, JwtTicketBuilder, TicketValidator};
    ///
    /// # let peer = smalti::SecretKey::from("node").peer_id();
    /// # let entry = smalti::discovery::PeerEntry::new("shop".into(), peer.into());
    /// # let holder = smalti::tickets::Holder::new(&entry, std::time::SystemTime::now().into());
    /// # let key = smalti::tickets::SigningKey::generate(smalti::tickets::Algorithm::EdDsa);
    /// let jwt = Jwt::with_key(key.verifying_key()).allow_non_expiring();
    /// let issuer = JwtTicketBuilder::new(key).never_expires();
    /// assert!(jwt.validate(&issuer.build(&peer).data, &holder).is_ok());
    /// ```
    pub const fn allow_non_expiring(mut self) -> Self {
        self.must_expire = false;
        self
    }

    /// Also accepts bearer tokens, which are not bound to a node.
    ///
    /// **Any node that obtains a copy of such a token can use it.** The holder must add it with
    /// [`add_ticket_for`](smalti_core::discovery::Discovery::add_ticket_for) and must not disclose
    /// it to other peers.
    ///
    /// A token with a confirmation claim (`cnf`) is never a bearer token, so it must still name the
    /// node that presents it.
    pub const fn allow_unbound(mut self) -> Self {
        self.must_be_bound = false;
        self
    }

    /// Checks that `token` is valid for `holder`, and returns its expiration.
    fn validate_token(
        &self,
        token: &Token,
        holder: &Holder<'_>,
    ) -> Result<Expiration, InvalidTicket> {
        if token.is_critical() {
            return reject("the token requires unsupported extensions (`crit`)");
        }
        let has_signed =
            |key: &VerifyingKey| key.matches_id(token.key_id()) && token.is_signed_by(key);
        if !self.extra_keys.iter().any(has_signed) && !self.keys.any(has_signed) {
            let algorithm = token.algorithm();
            return reject(format!(
                "the token has no valid {algorithm} signature from a trusted key"
            ));
        }
        let claims = token.claims();
        self.validate_claims(claims)?;
        let id = holder.id().to_string();
        let confirmed = claims.cnf.as_ref().and_then(|cnf| cnf.kid.as_ref());
        let named = confirmed.or(claims.sub.as_ref());
        // Safety: the issuer of a token with any kind of confirmation relies on a proof of that
        // key, so a copy of the token must be useless.
        let is_bound = claims.cnf.is_some() || named.is_some_and(|it| PeerId::from_str(it).is_ok());
        match named {
            Some(named) if named.eq_ignore_ascii_case(&id) => {}
            _ if claims.cnf.is_some() && confirmed.is_none() => {
                return reject("the token is bound to a key (`cnf`), but not to this node's id");
            }
            _ if !is_bound && !self.must_be_bound => {}
            _ => return reject("the token was issued for another node, or is not bound to a node"),
        }
        self.validate_times(claims, holder)
    }

    fn validate_claims(&self, claims: &Claims) -> Result<(), InvalidTicket> {
        let issuer = claims.iss.as_deref();
        if !self.issuers.is_empty() && !issuer.is_some_and(|it| self.issuers.contains(it)) {
            return reject(format!("the token's issuer is {}", describe_claim(issuer)));
        }
        let has_allowed_audience = claims.aud.iter().any(|it| self.audiences.contains(it));
        let has_no_audience = claims.aud.is_empty() && self.audiences.is_empty();
        if !has_allowed_audience && !has_no_audience {
            return reject(format!("the token is for the audience {:?}", claims.aud));
        }
        if self.subject.is_some() && self.subject != claims.sub {
            let subject = describe_claim(claims.sub.as_deref());
            return reject(format!("the token's subject is {subject}"));
        }
        let claims = serde_json::to_value(claims).expect("the claims were parsed from JSON");
        for (name, value) in &self.claims {
            if claims.get(name) != Some(value) {
                return reject(format!(
                    "the token lacks the claim `{name}` with the value {value}"
                ));
            }
        }
        match self.memberships.iter().find(|it| !it.holds(&claims)) {
            Some(missing) => reject(format!("the token lacks {missing}")),
            None => Ok(()),
        }
    }

    fn validate_times(
        &self,
        claims: &Claims,
        holder: &Holder<'_>,
    ) -> Result<Expiration, InvalidTicket> {
        let now = holder.now();
        if claims.nbf.is_some_and(|nbf| time(nbf) > now + self.leeway) {
            return reject("the token is not valid yet; check this node's clock");
        }
        if let Some(max) = self.max_lifetime {
            if claims.iat.is_some_and(|iat| time(iat) > now + self.leeway) {
                return reject("the token was issued in the future; check this node's clock");
            }
            let validity = claims.exp.zip(claims.iat);
            let validity = validity.map(|(exp, iat)| time(exp).since(time(iat)));
            if validity.is_none_or(|validity| validity > max) {
                return reject(format!(
                    "the token is valid for longer than {max:?}, or lacks `exp` or `iat`"
                ));
            }
        }
        match claims.exp {
            Some(exp) => Ok(Expiration::At(time(exp) + self.leeway)),
            None if self.must_expire => reject("the token never expires"),
            None => Ok(Expiration::Never),
        }
    }
}

impl TicketValidator for Jwt {
    fn class(&self) -> TicketClass {
        Self::CLASS
    }

    fn validate(&self, ticket: &[u8], holder: &Holder<'_>) -> Result<Expiration, InvalidTicket> {
        self.validate_token(&Token::parse(ticket)?, holder)
    }

    fn key_changes(&self) -> Option<BoxStream<'static, ()>> {
        let changes = stream::unfold(self.keys.changes(), |mut changes| async move {
            changes.changed().await.ok()?;
            Some(((), changes))
        });
        Some(Box::pin(changes))
    }

    fn settings(&self) -> String {
        // The pattern is exhaustive, so that a new setting cannot be forgotten.
        let Self {
            keys,
            extra_keys,
            issuers,
            audiences,
            subject,
            claims,
            memberships,
            leeway,
            max_lifetime,
            must_expire,
            must_be_bound,
        } = self;
        let mut keys = keys.descriptions();
        keys.extend(extra_keys.iter().map(VerifyingKey::description));
        let memberships: BTreeSet<_> = memberships.iter().map(Membership::to_string).collect();
        format!(
            "keys={keys:?} issuers={issuers:?} audiences={audiences:?} subject={subject:?} \
             claims={claims:?} memberships={memberships:?} leeway={leeway:?} \
             max_lifetime={max_lifetime:?} must_expire={must_expire} must_be_bound={must_be_bound}"
        )
    }
}

fn reject<T>(reason: impl Into<std::borrow::Cow<'static, str>>) -> Result<T, InvalidTicket> {
    Err(InvalidTicket::new(reason))
}

fn describe_claim(name: Option<&str>) -> String {
    name.map_or("missing".to_owned(), |name| format!("`{name}`"))
}

#[cfg(test)]
mod tests;
