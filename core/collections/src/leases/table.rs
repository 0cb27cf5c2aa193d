//! The replicated state of a set of leases.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
#[cfg(feature = "testing")]
use smalti_base::Mutant;
use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;
use smalti_base::time::WallTime;
use smalti_base::wire::bounded_list;

use crate::contents::Probe;
use crate::cost::CostMeter;
use crate::element::{AnyKey, KeyType};
use crate::history::ChangeCollector;
use crate::sessions::{Renewal, Session, SessionExpiry, SessionId};
use crate::value::{AnyValue, ValueType};
use crate::{AnyChange, COMMAND_ITEMS_MAX, QueueChange};

/// The upper limit of an update's `min_token`. It leaves enough higher tokens for any workload.
const MIN_TOKEN_MAX: u64 = 1 << 63;

/// The maximum number of releases in one command. Each takes at most 10 bytes.
pub(super) const RELEASES_MAX: usize = 16_384;

/// The maximum number of a node's requests that wait for a key of one table.
pub const WAITING_CLAIMS_MAX: usize = 65_536;

/// The number of claims in a queue that a release searches in one step.
const SEARCHED_CLAIMS_PER_STEP: usize = 512;

/// Identifies a claim among those of one node.
pub type ClaimId = u64;

/// The result of an update, which is `None` if the session does not exist or the update is stale.
pub type UpdateReply = Option<UpdateOutcome>;

/// The state of a session after an update.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateOutcome {
    pub(super) is_open: bool,
    /// The requests of the update that were denied.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, COMMAND_ITEMS_MAX>")]
    pub(super) denied: Vec<ClaimId>,
    /// The revoked claims that the session has not released yet, with their tokens.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, COMMAND_ITEMS_MAX>")]
    pub(super) revoked: Vec<(ClaimId, u64)>,
}

/// The holder of a key, as the command-line tool shows it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Holder {
    holder: PeerId,
    token: u64,
    ttl_ms: u64,
}

/// A request for a key.
#[derive(Clone, Debug)]
pub struct LeaseRequest {
    /// The identifier of the resulting claim.
    pub id: ClaimId,
    /// Whether the request is queued if the key is held. Otherwise it is denied.
    pub may_wait: bool,
    /// The key.
    pub key: AnyKey,
    /// The value that the holder publishes.
    pub value: AnyValue,
}

/// The part of an [`Update`] that has no keys or values.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) renewal: Renewal,
    /// A lower bound for all tokens that are assigned from now on.
    pub(super) min_token: u64,
    #[serde(deserialize_with = "bounded_list::vec::<_, _, RELEASES_MAX>")]
    pub(super) releases: Vec<ClaimId>,
}

/// Renews a session, releases claims, and then queues new ones.
#[derive(Clone, Debug)]
pub struct Update {
    pub(super) header: Header,
    pub(super) requests: Vec<LeaseRequest>,
}

/// A command for a [`LeaseTable`].
#[derive(Clone, Debug)]
pub enum LeaseOperation {
    /// An update from the owner of a session.
    Update(Update),
    /// Removes the sessions whose last update still has the given sequence number.
    Expire(Vec<(SessionId, u64)>),
    /// Replaces the value of a claim that holds its key, without renewing its session. The reply is
    /// `None` if the claim does not hold its key.
    SetValue(SessionId, ClaimId, AnyValue),
    /// Revokes the claim that holds the key with this token. The reply is `None` if there is none.
    Revoke(AnyKey, u64),
}

/// The key and the token of each claim of a session.
type SessionClaims = im::OrdMap<ClaimId, (AnyKey, u64)>;

#[derive(Clone)]
pub(super) struct Claim {
    /// The fencing token, which is assigned when the claim is queued. The queue is FIFO, so each
    /// holder of a key has a higher token than the previous holder.
    pub(super) token: u64,
    pub(super) session: SessionId,
    pub(super) id: ClaimId,
    pub(super) value: AnyValue,
}

/// The sessions and claims of a set of leases. A key without a claim occupies no memory.
#[derive(Clone)]
pub struct LeaseTable {
    pub(super) last_token: u64,
    pub(super) sessions: im::OrdMap<SessionId, Session<SessionClaims>>,
    /// The token of each revoked claim, until its original session releases it or ends.
    pub(super) revoked: im::OrdMap<(SessionId, ClaimId), u64>,
    /// No queue is empty, and each is sorted by token.
    pub(super) queues: im::OrdMap<AnyKey, Arc<VecDeque<Claim>>>,
    /// The number of values that the local type cannot decode.
    pub(super) undecodable: u64,
    pub(crate) types: (KeyType, ValueType),
    #[cfg(feature = "testing")]
    pub(super) mutant: Option<Mutant>,
}

impl LeaseTable {
    /// Creates an empty table.
    #[must_use]
    pub fn new(types: (KeyType, ValueType)) -> Self {
        Self {
            last_token: 0,
            sessions: im::OrdMap::new(),
            revoked: im::OrdMap::new(),
            queues: im::OrdMap::new(),
            undecodable: 0,
            types,
            #[cfg(feature = "testing")]
            mutant: None,
        }
    }

    /// Returns the keys and values of all holders and waiters.
    pub(crate) fn claims(&self) -> impl Iterator<Item = (&AnyKey, &AnyValue)> {
        self.queues
            .iter()
            .flat_map(|(key, queue)| queue.iter().map(move |claim| (key, &claim.value)))
    }

    /// Returns the value of the holder of `key`.
    #[must_use]
    pub fn get(&self, key: &Probe<'_>) -> Option<&AnyValue> {
        Some(&self.queues.get(key)?.front()?.value)
    }

    /// Returns the held keys in ascending order, with the values of their holders.
    pub fn into_entries(self) -> impl Iterator<Item = (AnyKey, AnyValue)> {
        let queues = self.queues.into_iter();
        queues.filter_map(|(key, queue)| Some((key, queue.front()?.value.clone())))
    }

    /// Returns the token of a claim if the claim holds its key.
    #[must_use]
    pub fn granted(&self, session: SessionId, claim: ClaimId) -> Option<u64> {
        let (key, token) = self.sessions.get(&session)?.claims.get(&claim)?;
        (self.queues.get(key)?.front()?.token == *token).then_some(*token)
    }

    /// Passes the sessions to `expiry`.
    pub fn observe(&self, now: Instant, expiry: &mut SessionExpiry) {
        expiry.observe(now, self.sessions.iter());
    }

    /// Returns the changes that describe the current holders.
    pub(crate) fn holders(&self, keys: crate::KeyRange) -> impl Iterator<Item = AnyChange> + Send {
        (self.queues.range::<_, AnyKey>(keys)).map(|(key, _)| self.describe(key))
    }

    pub(crate) fn describe(&self, key: &AnyKey) -> AnyChange {
        let held = self.queues.get(key).and_then(|queue| {
            let claim = queue.front()?;
            let session = self.sessions.get(&claim.session)?;
            let holder = Holder {
                holder: session.owner,
                token: claim.token,
                ttl_ms: session.ttl_ms,
            };
            Some(QueueChange::Inserted(
                AnyKey::new(holder),
                key.clone(),
                claim.value.clone(),
            ))
        });
        AnyChange::Queue(held.unwrap_or_else(|| QueueChange::Removed(key.clone())))
    }

    /// Restores a backup. The only effect is that `last_token` may increase.
    ///
    /// Safety: the claims in the backup are ignored. Their holders lost their leases long ago, and
    /// the current holders do not learn of the restore. Replacing the current claims would
    /// therefore grant a held key a second time. The restore also never lowers `last_token`,
    /// because fencing requires tokens to increase.
    pub(crate) fn restore_backup(&mut self, backup: &Self) {
        self.last_token = if mutant!(self, RestoreLowersToken) {
            backup.last_token
        } else {
            backup.last_token.max(self.last_token)
        };
    }

    /// Charges the cost of releasing these claims of a session.
    pub(super) fn charge_releases<'a>(
        &self,
        session: SessionId,
        mut claims: impl Iterator<Item = &'a ClaimId>,
        meter: &mut CostMeter<'_>,
    ) {
        while !meter.is_exceeded()
            && let Some(claim) = claims.next()
        {
            let claim = self
                .sessions
                .get(&session)
                .and_then(|it| it.claims.get(claim));
            let queue = claim.and_then(|(key, _)| self.queues.get(key));
            meter.charge_elements(1);
            meter.charge_steps(queue.map_or(0, |it| it.len()) / SEARCHED_CLAIMS_PER_STEP);
        }
    }

    /// Charges the cost of releasing all claims of a session.
    pub(super) fn charge_close(&self, id: SessionId, meter: &mut CostMeter<'_>) {
        if let Some(session) = self.sessions.get(&id) {
            self.charge_releases(id, session.claims.keys(), meter);
        }
    }

    pub(super) fn execute(
        &mut self,
        operation: LeaseOperation,
        timestamp: WallTime,
        changes: &mut ChangeCollector<AnyChange>,
    ) -> UpdateReply {
        match operation {
            LeaseOperation::Update(update) => self.update(update, timestamp, changes),
            LeaseOperation::Expire(sessions) => {
                for (id, sequence) in sessions {
                    let is_unchanged = self
                        .sessions
                        .get(&id)
                        .is_some_and(|it| it.may_expire(sequence));
                    // Safety: the node that submitted the expiry may have missed a renewal.
                    if is_unchanged || mutant!(self, RenewedSessionExpired) {
                        self.close(id, changes);
                    }
                }
                None
            }
            LeaseOperation::SetValue(session, claim, value) => {
                // Safety: the command of a former holder must not replace its successor's value.
                self.granted(session, claim)?;
                let (key, _) = self.sessions.get(&session)?.claims.get(&claim)?;
                let holder = Arc::make_mut(self.queues.get_mut(key)?).front_mut()?;
                self.undecodable += value.undecodable_count();
                let previous = std::mem::replace(&mut holder.value, value);
                self.undecodable -= previous.undecodable_count();
                changes.push(|| self.describe(key));
                Some(UpdateOutcome::default())
            }
            LeaseOperation::Revoke(key, token) => {
                self.revoke(&key, token, changes)?;
                Some(UpdateOutcome::default())
            }
        }
    }

    /// Moves the holder of `key` to a new session, whose identifier is the token.
    ///
    /// Safety: the holder may not know of the revocation, so its claim must keep the key. No node
    /// renews the new session, which therefore expires after the holder's last deadline.
    fn revoke(
        &mut self,
        key: &AnyKey,
        token: u64,
        changes: &mut ChangeCollector<AnyChange>,
    ) -> Option<()> {
        let queue = self.queues.get_mut(key)?;
        let holder = queue.front().filter(|it| it.token == token)?;
        let session = holder.session;
        let id = holder.id;
        // A repeated revocation must not restart the wait.
        if self.sessions.contains_key(&token) {
            return (session == token).then_some(());
        }
        let original = self.sessions.get_mut(&session)?;
        let claim = original.claims.remove(&id)?;
        let expiring = Session {
            claims: SessionClaims::unit(id, claim),
            ..original.clone()
        };
        Arc::make_mut(queue).front_mut()?.session = token;
        self.sessions.insert(token, expiring);
        self.revoked.insert((session, id), token);
        if mutant!(self, RevokedKeyFreedEarly) {
            self.close(token, changes);
        }
        Some(())
    }

    /// Returns the revoked claims of a session, with their tokens.
    fn revoked_from(&self, session: SessionId) -> Vec<(ClaimId, u64)> {
        let revoked = self.revoked.range((session, 0)..=(session, ClaimId::MAX));
        revoked.map(|((_, id), token)| (*id, *token)).collect()
    }

    fn update(
        &mut self,
        Update { header, requests }: Update,
        timestamp: WallTime,
        changes: &mut ChangeCollector<AnyChange>,
    ) -> UpdateReply {
        let id = header.renewal.session;
        let renewal = header.renewal;
        if let Some(session) = Session::opened_by(renewal) {
            self.sessions.entry(id).or_insert(session);
        }
        if !self.sessions.get_mut(&id)?.renew(renewal) && !mutant!(self, StaleUpdateApplied) {
            return None;
        }
        for claim in header.releases {
            self.release(id, claim, changes);
        }
        // Safety: the wall clock keeps tokens increasing even if an earlier table has been lost. It
        // must be the leader's, because the update may have been waiting since before that loss.
        let min_token = header.min_token.max(timestamp.as_micros());
        self.last_token = self.last_token.max(min_token.clamp(1, MIN_TOKEN_MAX) - 1);
        let mut denied = Vec::new();
        for request in requests {
            if request.may_wait || !self.queues.contains_key(&request.key) {
                self.enqueue(id, request, changes);
            } else {
                denied.push(request.id);
            }
        }
        let revoked = self.revoked_from(id);
        // Safety: closing the session would free its revoked keys before the holder has confirmed.
        let is_needed = !self.sessions.get(&id)?.claims.is_empty() || !revoked.is_empty();
        let is_open = !renewal.closes && is_needed;
        if !is_open {
            self.close(id, changes);
        }
        Some(UpdateOutcome {
            is_open,
            denied,
            revoked,
        })
    }

    fn enqueue(
        &mut self,
        session: SessionId,
        request: LeaseRequest,
        changes: &mut ChangeCollector<AnyChange>,
    ) {
        let LeaseRequest { id, key, value, .. } = request;
        let Some(owner) = self
            .sessions
            .get_mut(&session)
            .filter(|session| !session.claims.contains_key(&id))
        else {
            return;
        };
        let token = self.last_token.saturating_add(1);
        // Safety: fencing requires each holder of a key to have a higher token.
        if !mutant!(FencingTokenReused) {
            self.last_token = token;
        }
        self.undecodable += value.undecodable_count();
        owner.claims.insert(id, (key.clone(), token));
        let queue = Arc::make_mut(self.queues.entry(key.clone()).or_default());
        let position = if mutant!(self, WaiterOvertakes) {
            queue.len().min(1)
        } else {
            queue.len()
        };
        queue.insert(
            position,
            Claim {
                token,
                session,
                id,
                value,
            },
        );
        if position == 0 {
            changes.push(|| self.describe(&key));
        }
    }

    fn release(
        &mut self,
        session: SessionId,
        claim: ClaimId,
        changes: &mut ChangeCollector<AnyChange>,
    ) {
        if let Some(token) = self.revoked.remove(&(session, claim)) {
            return self.close(token, changes);
        }
        let claims = self
            .sessions
            .get_mut(&session)
            .map(|session| &mut session.claims);
        let Some((key, token)) = claims.and_then(|claims| claims.remove(&claim)) else {
            return;
        };
        let Some(queue) = self.queues.get_mut(&key).map(Arc::make_mut) else {
            return;
        };
        let position = queue.iter().position(|claim| claim.token == token);
        if let Some(claim) = position.and_then(|position| queue.remove(position)) {
            self.undecodable -= claim.value.undecodable_count();
        }
        if queue.is_empty() {
            self.queues.remove(&key);
        }
        if position == Some(0) {
            changes.push(|| self.describe(&key));
        }
    }

    fn close(&mut self, id: SessionId, changes: &mut ChangeCollector<AnyChange>) {
        let claims = self.sessions.get(&id).map(|session| session.claims.clone());
        // Release the newest claim first. Otherwise, releasing a holder could briefly grant its key
        // to a waiter of the same session.
        for claim in claims.unwrap_or_default().keys().rev() {
            self.release(id, *claim, changes);
        }
        for (claim, _) in self.revoked_from(id) {
            self.release(id, claim, changes);
        }
        self.sessions.remove(&id);
    }
}
