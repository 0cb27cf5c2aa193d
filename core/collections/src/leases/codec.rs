//! The encoding of lease commands and snapshots.

use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::wire::bounded_list::BoundedVec;

use super::table::{
    Claim, ClaimId, LeaseOperation, LeaseRequest, LeaseTable, Update, UpdateOutcome,
};
use crate::caller::CommandCaller;
use crate::codec::{
    Decode, Decoder, ElementDecodeError, ElementEncodeError, Encode, Encoder, encoded, field, put,
    unknown_variant,
};
use crate::command::OperationFailure;
use crate::contents::ContentsKind;
use crate::cost::CostMeter;
use crate::element::{AnyKey, KeyType};
use crate::history::ChangeCollector;
use crate::sessions::{EXPIRIES_MAX, Session, SessionId};
use crate::value::{AnyValue, ValueType};
use crate::{AnyChange, Reply};

type LeaseTypes = (KeyType, ValueType);

/// The variant number of [`LeaseOperation::Revoke`].
pub(crate) const REVOKE: u32 = 3;

impl Encode for LeaseRequest {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        (self.id, self.may_wait, &self.key, &self.value).encode(to)
    }
}

impl Decode for LeaseRequest {
    type Types = LeaseTypes;

    fn decode(from: &mut Decoder<'_>, types: LeaseTypes) -> Result<Self, ElementDecodeError> {
        let (key, value) = types;
        let (id, may_wait) = from.next()?;
        Ok(Self {
            id,
            may_wait,
            key: field(from, key)?,
            value: field(from, value)?,
        })
    }
}

impl Encode for UpdateOutcome {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        put(self, to)
    }
}

impl Encode for LeaseOperation {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        // A full disk must not end the leases, whose table is small.
        to.count_removal(!matches!(self, Self::SetValue(..)));
        match self {
            Self::Update(update) => {
                put(&(0_u32, &update.header), to)?;
                update.requests.encode(to)
            }
            Self::Expire(sessions) => put(&(1_u32, sessions), to),
            Self::SetValue(session, claim, value) => (2_u32, session, claim, value).encode(to),
            Self::Revoke(key, token) => (REVOKE, key, token).encode(to),
        }
    }
}

impl Decode for LeaseOperation {
    type Types = LeaseTypes;

    fn decode(from: &mut Decoder<'_>, types: LeaseTypes) -> Result<Self, ElementDecodeError> {
        match from.next()? {
            0_u32 => Ok(Self::Update(Update {
                header: from.next()?,
                requests: field(from, types)?,
            })),
            1 => Ok(Self::Expire(from.next::<BoundedVec<_, EXPIRIES_MAX>>()?.0)),
            2 => Ok(Self::SetValue(
                from.next()?,
                from.next()?,
                field(from, types.1)?,
            )),
            REVOKE => Ok(Self::Revoke(field(from, types.0)?, from.next()?)),
            _ => Err(unknown_variant()),
        }
    }
}

/// A part of a snapshot. The sessions precede the claims, which are sorted by key and token.
pub(crate) enum Item {
    LastToken(u64),
    /// The identifier, owner, TTL and sequence number of a session.
    Session((SessionId, PeerId, u64, u64)),
    /// The token, session and identifier of a claim, and its key and value.
    Claim((u64, SessionId, ClaimId), AnyKey, AnyValue),
    /// The original session, the identifier and the token of a revoked claim.
    Revoked((SessionId, ClaimId, u64)),
}

impl Encode for Item {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        match self {
            Self::LastToken(token) => put(&(0_u32, token), to),
            Self::Session(session) => put(&(1_u32, session), to),
            Self::Claim(claim, key, value) => (2_u32, claim, key, value).encode(to),
            Self::Revoked(revoked) => put(&(3_u32, revoked), to),
        }
    }
}

impl Decode for Item {
    type Types = LeaseTypes;

    fn decode(from: &mut Decoder<'_>, types: LeaseTypes) -> Result<Self, ElementDecodeError> {
        let (key, value) = types;
        match from.next()? {
            0_u32 => Ok(Self::LastToken(from.next()?)),
            1 => Ok(Self::Session(from.next()?)),
            2 => Ok(Self::Claim(
                from.next()?,
                field(from, key)?,
                field(from, value)?,
            )),
            3 => Ok(Self::Revoked(from.next()?)),
            _ => Err(unknown_variant()),
        }
    }
}

impl ContentsKind for LeaseTable {
    type Operation = LeaseOperation;
    type Item = Item;

    fn types(&self) -> (LeaseTypes, LeaseTypes) {
        (self.types, self.types)
    }

    fn ordered_types(&self) -> Vec<KeyType> {
        vec![self.types.0]
    }

    fn undecodable_count(&self) -> u64 {
        self.undecodable
    }

    fn stored_count(&self) -> usize {
        self.sessions.values().map(|it| it.claims.len()).sum()
    }

    fn charge_operation(&self, operation: &LeaseOperation, meter: &mut CostMeter<'_>) {
        match operation {
            LeaseOperation::Update(Update { header, .. }) => {
                let session = header.renewal.session;
                self.charge_releases(session, header.releases.iter(), meter);
                if header.renewal.closes {
                    self.charge_close(session, meter);
                }
            }
            LeaseOperation::Expire(sessions) => {
                for (session, _) in sessions {
                    self.charge_close(*session, meter);
                }
            }
            LeaseOperation::SetValue(..) | LeaseOperation::Revoke(..) => {}
        }
    }

    fn execute_operation(
        &mut self,
        operation: LeaseOperation,
        caller: &mut CommandCaller<'_>,
        changes: &mut ChangeCollector<AnyChange>,
    ) -> Result<Reply, OperationFailure> {
        Ok(encoded(&self.execute(operation, caller.timestamp, changes)))
    }

    fn into_items(self) -> impl Iterator<Item = impl Encode> + Send + 'static {
        let last_token = (self.last_token > 0).then_some(Item::LastToken(self.last_token));
        let sessions = self.sessions.into_iter();
        let sessions = sessions.map(|(id, session)| {
            Item::Session((id, session.owner, session.ttl_ms, session.sequence))
        });
        let claims = self.queues.into_iter().flat_map(|(key, queue)| {
            let item = |claim: &Claim| {
                Item::Claim(
                    (claim.token, claim.session, claim.id),
                    key.clone(),
                    claim.value.clone(),
                )
            };
            queue.iter().map(item).collect::<Vec<_>>()
        });
        let revoked = self.revoked.into_iter();
        let revoked = revoked.map(|((session, id), token)| Item::Revoked((session, id, token)));
        let items = last_token.into_iter().chain(sessions);
        items.chain(claims).chain(revoked)
    }

    fn restore_item(&mut self, item: Item) -> Result<(), ElementDecodeError> {
        let is_valid = match item {
            Item::LastToken(token) => std::mem::replace(&mut self.last_token, token) == 0,
            Item::Session((id, owner, ttl_ms, sequence)) => {
                let session = Session {
                    owner,
                    ttl_ms,
                    sequence,
                    claims: im::OrdMap::new(),
                };
                self.sessions.insert(id, session).is_none()
            }
            Item::Claim((token, session, id), key, value) => {
                let owner = self.sessions.get_mut(&session);
                let is_new = owner
                    .is_some_and(|owner| owner.claims.insert(id, (key.clone(), token)).is_none());
                let queue = Arc::make_mut(self.queues.entry(key).or_default());
                let is_last = queue.back().is_none_or(|last| last.token < token);
                self.undecodable += value.undecodable_count();
                queue.push_back(Claim {
                    token,
                    session,
                    id,
                    value,
                });
                is_new && is_last && token <= self.last_token
            }
            Item::Revoked((session, id, token)) => {
                self.sessions.contains_key(&session)
                    && self.revoked.insert((session, id), token).is_none()
            }
        };
        is_valid.then_some(()).ok_or(ElementDecodeError::Malformed(
            "the lease table is inconsistent",
        ))
    }
}
