//! The session table, which records the applied commands of each client and their outputs.
//!
//! A retried command is recognized by its sequence number (Ongaro 2014, section 6.3). The table
//! depends only on the log, so it is equal on all members and no session expires by a local clock.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_base::wire;

use crate::application::Outputs;
use crate::entries::{SEQUENCE_MAX, SessionId, SessionOwner};
use crate::ids::{Index, Sequence};

/// The size that is charged for each output in addition to its bytes. It also limits the number of
/// empty outputs.
const OUTPUT_OVERHEAD: u64 = 32;

/// The total output size above which each active session is limited to an equal share of it.
///
/// In the worst case, the table retains a few times this size, if many sessions fill up in turn and
/// then become idle.
const OUTPUTS_BYTES_MAX: u64 = 64 << 20;

/// The time in microseconds for which an unused session of a client retains its outputs.
const OUTPUTS_TTL: u64 = 600_000_000;

/// The session table. Cloning takes constant time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sessions {
    all: im::OrdMap<SessionId, Arc<Session>>,
    by_owner: im::OrdSet<(SessionOwner, SessionId)>,
    /// The number of sessions that belong to clients.
    clients: usize,
    /// The total size of all retained outputs.
    outputs_bytes: u64,
}

impl Sessions {
    /// Opens a session for `owner` with `id`, the index of the requesting entry. Returns the
    /// session id, which is the existing one if this run already has a session.
    ///
    /// The sessions of a member's other runs end, because no caller waits for them. Returns `None`
    /// if a later run of the member already has a session.
    ///
    /// Members and clients have at most `sessions_max` sessions each. Short-lived clients would
    /// otherwise evict the sessions of members, or the sessions of departed members would leave no
    /// room for clients.
    pub(crate) fn open(
        &mut self,
        id: SessionId,
        owner: SessionOwner,
        sessions_max: u32,
    ) -> Option<SessionId> {
        if let Some((id, _)) = self.of(owner) {
            return Some(id);
        }
        // A node can have several clients, and be a member at the same time.
        let existing = Vec::from_iter(
            self.of_member(owner.member.peer)
                .filter(|_| !owner.is_client),
        );
        let follows =
            |owned: &SessionOwner| owned.member == owner.member && owned.run.boot > owner.run.boot;
        if existing.iter().any(|(owned, _)| follows(owned)) {
            return None;
        }
        for (_, id) in existing {
            self.remove(id);
        }
        self.insert(id, Session::new(owner, id));
        self.evict(owner.is_client, sessions_max as usize);
        Some(id)
    }

    /// Evicts the least recently used sessions of clients, or of members, until `max` remain.
    pub(crate) fn evict(&mut self, of_clients: bool, max: usize) {
        let count = if of_clients {
            self.clients
        } else {
            self.all.len() - self.clients
        };
        for _ in max..count {
            let all = self
                .all
                .iter()
                .filter(|(_, it)| it.owner.is_client == of_clients);
            if let Some((_, unused)) = all.map(|(id, session)| (session.used, *id)).min() {
                self.remove(unused);
            }
        }
    }

    /// Ends the session of a client.
    pub(crate) fn close(&mut self, id: SessionId) {
        if self.get(id).is_some_and(|session| session.owner.is_client) {
            self.remove(id);
        }
    }

    /// Drops the outputs that clients have abandoned, while the group's clock advances from
    /// `before` to `now`. The sessions remain, so that a late retry is still recognized.
    pub(crate) fn expire_outputs(&mut self, before: u64, now: u64) {
        if before / (OUTPUTS_TTL / 10) == now / (OUTPUTS_TTL / 10) {
            return;
        }
        for (id, session) in &self.all.clone() {
            if session.owner.is_client
                && session.outputs_bytes > 0
                && now.saturating_sub(session.used_at) >= OUTPUTS_TTL
                && let Some(changed) = self.get_mut(*id)
            {
                changed.drop_oldest(u64::MAX);
                self.account(session.outputs_bytes, 0);
            }
        }
    }

    /// Returns the sessions that `peer` has opened as a member.
    fn of_member(&self, peer: PeerId) -> impl Iterator<Item = (SessionOwner, SessionId)> {
        let first = SessionOwner {
            is_client: false,
            ..SessionOwner::client(peer, 0)
        };
        let later = self
            .by_owner
            .range((first, SessionId::default())..)
            .copied();
        later
            .take_while(move |(it, _)| it.member.peer == peer)
            .filter(|(it, _)| !it.is_client)
    }

    /// Returns the session that was opened last.
    pub(crate) fn newest(&self) -> Option<SessionId> {
        self.all.get_max().map(|(id, _)| *id)
    }

    /// Returns the boot number that `owner` needs to get a session, if a run of the same member
    /// with a higher boot number already has a session. Otherwise returns `None`.
    pub(crate) fn boot_after(&self, owner: SessionOwner) -> Option<u64> {
        let of_member = self.of_member(owner.member.peer).map(|(owned, _)| owned);
        let of_member = of_member.filter(|owned| owned.member == owner.member);
        let latest = of_member.map(|owned| owned.run.boot).max()?;
        (latest > owner.run.boot).then(|| latest.saturating_add(1))
    }

    pub(crate) fn insert(&mut self, id: SessionId, session: Session) {
        self.outputs_bytes += session.outputs_bytes;
        self.clients += usize::from(session.owner.is_client);
        self.by_owner.insert((session.owner, id));
        self.all.insert(id, Arc::new(session));
    }

    fn remove(&mut self, id: SessionId) {
        if let Some(session) = self.all.remove(&id) {
            self.outputs_bytes -= session.outputs_bytes;
            self.clients -= usize::from(session.owner.is_client);
            self.by_owner.remove(&(session.owner, id));
        }
    }

    /// Returns the session, unless it has ended.
    pub(crate) fn get(&self, id: SessionId) -> Option<&Session> {
        self.all.get(&id).map(|session| &**session)
    }

    /// Returns the session for modification, copying it if a clone of the table shares it. The
    /// caller must report changes of the output size to [`account`](Self::account).
    pub(crate) fn get_mut(&mut self, id: SessionId) -> Option<&mut Session> {
        self.all.get_mut(&id).map(Arc::make_mut)
    }

    /// Returns the current output limit of an active session, which is at most `bytes_max`.
    pub(crate) fn per_session_limit(&self, bytes_max: u32) -> u64 {
        let bytes_max = u64::from(bytes_max);
        if self.outputs_bytes <= OUTPUTS_BYTES_MAX {
            return bytes_max;
        }
        bytes_max.min(OUTPUTS_BYTES_MAX / self.all.len().max(1) as u64)
    }

    /// Records a change of one session's output size.
    pub(crate) const fn account(&mut self, before: u64, after: u64) {
        self.outputs_bytes = self.outputs_bytes - before + after;
    }

    /// Returns the session of `owner`.
    pub(crate) fn of(&self, owner: SessionOwner) -> Option<(SessionId, &Session)> {
        let (found, id) = self
            .by_owner
            .range((owner, SessionId::default())..)
            .next()?;
        Some((*id, self.get(*id).filter(|_| *found == owner)?))
    }

    /// Returns the number of sessions.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    /// Encodes the table canonically, so that equal tables produce equal bytes.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let sessions = self.all.iter();
        let sessions: Vec<(SessionId, EncodedSession)> = sessions
            .map(|(id, session)| (*id, EncodedSession::from(&**session)))
            .collect();
        wire::encode(&sessions).expect("numbers and byte strings can always be encoded")
    }

    /// Decodes the next value as the table after entry `through`.
    ///
    /// # Errors
    ///
    /// Fails if the table is malformed or inconsistent.
    pub(crate) fn read(bytes: &mut &[u8], through: Index) -> Result<Self, SessionsError> {
        let sessions: Vec<(SessionId, EncodedSession)> = wire::take(bytes)?;
        let mut table = Self::default();
        let mut previous = None;
        for (id, session) in sessions {
            if previous >= Some(id) {
                return Err(SessionsError::Unordered(id.0));
            }
            session.check(id, through)?;
            previous = Some(id);
            table.insert(id, session.into());
        }
        Ok(table)
    }
}

/// The error for an invalid encoded session table.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SessionsError {
    /// The bytes cannot be decoded.
    #[error(transparent)]
    Malformed(#[from] wire::WireDecodeError),
    /// The session ids are not strictly ascending.
    #[error("session {0} is out of order")]
    Unordered(Index),
    /// No log could have produced this session.
    #[error("session {id} {how}")]
    Impossible {
        /// The session id.
        id: Index,
        /// A description of the inconsistency.
        how: &'static str,
    },
}

/// The session of one run of a member, or of a client.
#[derive(Clone, Debug)]
pub(crate) struct Session {
    owner: SessionOwner,
    /// The last command that was applied or cancelled.
    last: Sequence,
    /// The index of the session's last batch, or of the entry that opened it.
    used: Index,
    /// The group's clock at the session's last batch, in microseconds.
    pub(super) used_at: u64,
    /// The outputs of the latest commands, in order.
    outputs: VecDeque<RetainedOutputs>,
    outputs_bytes: u64,
}

/// The outputs of one or more commands that were applied together.
#[derive(Clone, Debug)]
struct RetainedOutputs {
    /// The sequence number of the first command.
    first: Sequence,
    outputs: Outputs,
}

impl RetainedOutputs {
    /// Returns the size that counts towards the limit.
    fn size(&self) -> u64 {
        self.outputs.len() as u64 * OUTPUT_OVERHEAD + self.outputs.len_bytes() as u64
    }
}

/// The encoding of a session, which is independent of how its outputs are grouped in memory.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EncodedSession {
    #[serde(with = "crate::stored")]
    owner: SessionOwner,
    last: Sequence,
    used: Index,
    used_at: u64,
    outputs: Vec<EncodedOutput>,
}

/// The encoded output of one command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct EncodedOutput {
    /// The index of the command's entry.
    index: Index,
    /// The output, or `None` if the command was cancelled.
    output: Option<Bytes>,
}

impl From<&Session> for EncodedSession {
    fn from(session: &Session) -> Self {
        Self {
            owner: session.owner,
            last: session.last,
            used: session.used,
            used_at: session.used_at,
            outputs: session.stored().collect(),
        }
    }
}

impl From<EncodedSession> for Session {
    fn from(encoded: EncodedSession) -> Self {
        let mut session = Self {
            owner: encoded.owner,
            last: Sequence(encoded.last.0 - encoded.outputs.len() as u64),
            used: encoded.used,
            used_at: encoded.used_at,
            outputs: VecDeque::new(),
            outputs_bytes: 0,
        };
        let of_one_entry = |one: &EncodedOutput, next: &EncodedOutput| one.index == next.index;
        for together in encoded.outputs.chunk_by(of_one_entry) {
            session.push(EncodedOutput::together(together), u64::MAX);
        }
        session
    }
}

impl EncodedOutput {
    /// Combines the outputs of one entry. `all` must not be empty.
    fn together(all: &[Self]) -> Outputs {
        Outputs::of(
            all[0].index,
            all.iter().map(|stored| stored.output.as_deref()),
        )
    }
}

impl PartialEq for Session {
    fn eq(&self, other: &Self) -> bool {
        // Equal sessions may group their outputs differently.
        let all = |it: &Self| (it.owner, it.last, it.used, it.used_at);
        all(self) == all(other) && self.stored().eq(other.stored())
    }
}

impl Eq for Session {}

impl Session {
    /// Creates a session without commands.
    pub(crate) fn new(owner: SessionOwner, id: SessionId) -> Self {
        Self {
            owner,
            last: Sequence::ZERO,
            used: id.0,
            used_at: 0,
            outputs: VecDeque::new(),
            outputs_bytes: 0,
        }
    }

    pub(crate) const fn owner(&self) -> SessionOwner {
        self.owner
    }

    /// Returns the last command that was applied or cancelled.
    pub(crate) const fn last(&self) -> Sequence {
        self.last
    }

    /// Returns the size of the retained outputs.
    pub(crate) const fn outputs_bytes(&self) -> u64 {
        self.outputs_bytes
    }

    /// Records a batch in entry `index`, and drops the outputs up to `acked_through`.
    pub(crate) fn touch(&mut self, index: Index, acked_through: Sequence) {
        self.used = index;
        let first = self
            .outputs
            .front()
            .map_or(Sequence::ZERO, |retained| retained.first);
        let after = acked_through.0.saturating_add(1);
        self.drop_oldest(after.saturating_sub(first.0));
    }

    /// Records the outputs of the commands after [`last`](Self::last). Evicts the oldest outputs
    /// while their size exceeds `bytes_max`.
    pub(crate) fn push(&mut self, outputs: Outputs, bytes_max: u64) {
        if outputs.is_empty() {
            return;
        }
        let retained = RetainedOutputs {
            first: self.last.next(),
            outputs,
        };
        self.last.0 += retained.outputs.len() as u64;
        self.outputs_bytes += retained.size();
        self.outputs.push_back(retained);
        while self.outputs_bytes > bytes_max {
            self.drop_oldest(1);
        }
    }

    /// Treats all commands before `first` as complete.
    pub(crate) fn skip_to(&mut self, first: Sequence) {
        self.last = first.previous();
        self.outputs.clear();
        self.outputs_bytes = 0;
    }

    /// Returns the output of one command up to [`last`](Self::last), or `None` if it was evicted.
    pub(crate) fn outputs_of(&self, sequence: Sequence) -> Option<Outputs> {
        let after = self
            .outputs
            .partition_point(|retained| retained.first <= sequence);
        let RetainedOutputs { first, outputs } = self.outputs.get(after.checked_sub(1)?)?;
        let offset = usize::try_from(sequence.0 - first.0).ok()?;
        (offset < outputs.len()).then(|| outputs.slice(offset..offset + 1))
    }

    /// Returns the output of each command, in order.
    fn stored(&self) -> impl Iterator<Item = EncodedOutput> {
        self.outputs
            .iter()
            .flat_map(|RetainedOutputs { outputs, .. }| {
                (0..outputs.len()).map(|offset| EncodedOutput {
                    index: outputs.index(),
                    output: outputs.get(offset),
                })
            })
    }

    /// Evicts up to `count` of the oldest outputs.
    fn drop_oldest(&mut self, mut count: u64) {
        while count > 0
            && let Some(retained) = self.outputs.front_mut()
        {
            let before = retained.size();
            let dropped = count.min(retained.outputs.len() as u64);
            retained.outputs.drop_first(dropped as usize);
            retained.first.0 += dropped;
            count -= dropped;
            self.outputs_bytes -= before - retained.size();
            if retained.outputs.is_empty() {
                self.outputs.pop_front();
            }
        }
    }
}

impl EncodedSession {
    /// Checks that a session opened by entry `id` could have this state after entry `through`.
    fn check(&self, id: SessionId, through: Index) -> Result<(), SessionsError> {
        let impossible = |how| Err(SessionsError::Impossible { id: id.0, how });
        if self.last > SEQUENCE_MAX {
            return impossible("exceeds the maximum sequence number");
        }
        if self.outputs.len() as u64 > self.last.0 {
            return impossible("has more outputs than commands");
        }
        if self.used < id.0 || self.used > through {
            return impossible("was last used before it was opened, or after the snapshot");
        }
        let mut previous = id.0;
        for stored in &self.outputs {
            if stored.index < previous || stored.index > self.used {
                return impossible("has outputs out of order");
            }
            previous = stored.index;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use smalti_base::id::{Incarnation, PeerId};

    use super::*;
    use crate::ids::{Member, Run};

    const ID: SessionId = SessionId(Index(3));

    /// Decodes a table from `bytes`.
    fn read(bytes: &[u8], through: Index) -> Result<Sessions, SessionsError> {
        let mut rest = bytes;
        let sessions = Sessions::read(&mut rest, through)?;
        wire::decode::<()>(rest)?;
        Ok(sessions)
    }

    fn owner(peer: u8, incarnation: u8, boot: u64) -> SessionOwner {
        SessionOwner {
            member: Member {
                peer: PeerId::from_bytes([peer; 32]),
                incarnation: Incarnation::from_bytes([incarnation; 16]),
            },
            run: Run { boot, id: 0 },
            is_client: false,
        }
    }

    fn outputs(index: u64, all: &[Option<&[u8]>]) -> Outputs {
        Outputs::of(Index(index), all.iter().copied())
    }

    fn id(index: u64) -> SessionId {
        SessionId(Index(index))
    }

    fn ids(sessions: &Sessions) -> Vec<u64> {
        sessions.all.keys().map(|id| id.0.0).collect()
    }

    #[test]
    fn opening_a_session_ends_those_of_the_peers_other_runs() {
        let mut sessions = Sessions::default();
        assert_eq!(sessions.open(id(2), owner(1, 1, 1), 9), Some(id(2)));
        assert_eq!(sessions.open(id(3), owner(2, 1, 1), 9), Some(id(3)));
        assert_eq!(
            sessions.open(id(4), owner(1, 1, 1), 9),
            Some(id(2)),
            "sent twice"
        );
        assert_eq!(ids(&sessions), [2, 3]);
        assert_eq!(
            sessions.open(id(5), owner(1, 1, 2), 9),
            Some(id(5)),
            "restarted"
        );
        assert_eq!(ids(&sessions), [3, 5]);
        assert_eq!(
            sessions.open(id(6), owner(1, 1, 1), 9),
            None,
            "a delayed request from an earlier run"
        );
        assert_eq!(ids(&sessions), [3, 5]);
        assert_eq!(
            sessions.open(id(7), owner(1, 2, 0), 9),
            Some(id(7)),
            "another incarnation"
        );
        assert_eq!(ids(&sessions), [3, 7]);
    }

    #[test]
    fn least_recently_used_session_is_evicted() {
        let mut sessions = Sessions::default();
        for index in 2..5 {
            sessions.open(id(index), owner(index as u8, 0, 0), 3);
        }
        let first = sessions.get_mut(id(2)).unwrap();
        first.touch(Index(5), Sequence::ZERO);
        assert_eq!(sessions.open(id(6), owner(6, 0, 0), 3), Some(id(6)));
        assert_eq!(ids(&sessions), [2, 4, 6]);
        assert_eq!(sessions.open(id(7), owner(7, 0, 0), 1), Some(id(7)));
        assert_eq!(ids(&sessions), [7]);
    }

    #[test]
    fn table_clone_is_unaffected_by_later_changes() {
        let mut sessions = Sessions::default();
        sessions.open(ID, owner(1, 1, 0), 9);
        push(&mut sessions, ID, 4);
        let frozen = sessions.clone();
        let before = frozen.encode();
        push(&mut sessions, ID, 5);
        sessions.open(id(6), owner(2, 1, 0), 9);
        assert_eq!(frozen.encode(), before);
        assert_ne!(sessions, frozen);
    }

    #[test]
    fn an_output_larger_than_the_bound_is_not_retained() {
        let mut session = Session::new(owner(1, 1, 0), ID);
        session.push(outputs(4, &[Some(&[0; 10])]), 100);
        session.push(outputs(5, &[Some(&[0; 100])]), 100);
        assert_eq!(session.outputs_of(Sequence(1)), None);
        assert_eq!(session.outputs_of(Sequence(2)), None);
        assert_eq!(session.last(), Sequence(2));
        session.push(outputs(6, &[None]), 100);
        assert_eq!(session.outputs_of(Sequence(3)), Some(outputs(6, &[None])));
    }

    #[test]
    fn total_output_size_is_bounded() {
        let mut sessions = Sessions::default();
        let large = Step::Push(vec![Some(vec![0; 1 << 20])]);
        for peer in 0..100_u8 {
            let opened = id(2 + u64::from(peer));
            sessions.open(opened, owner(peer, 0, 0), 100);
            let bytes_max = sessions.per_session_limit(2 << 20);
            run(
                &mut sessions,
                opened,
                std::slice::from_ref(&large),
                bytes_max,
            );
        }
        let all: u64 = sessions.all.values().map(|it| it.outputs_bytes).sum();
        assert_eq!(all, sessions.outputs_bytes);
        assert!(all < OUTPUTS_BYTES_MAX + (2 << 20), "{all}");
        assert_eq!(sessions.get(id(101)).unwrap().outputs_of(Sequence(1)), None);
        let share = sessions.per_session_limit(2 << 20);
        assert_eq!(share, OUTPUTS_BYTES_MAX / 100);
        // Acknowledged outputs free up capacity.
        for index in 2..52 {
            run(&mut sessions, id(index), &[Step::Ack(1)], 0);
        }
        assert_eq!(sessions.per_session_limit(2 << 20), 2 << 20);
    }

    /// The effect of an entry on a session.
    #[derive(Clone, Debug)]
    enum Step {
        Push(Vec<Option<Vec<u8>>>),
        Ack(u64),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let output = prop::option::weighted(0.8, prop::collection::vec(any::<u8>(), 0..40));
        let step = prop_oneof![
            4 => prop::collection::vec(output, 1..4).prop_map(Step::Push),
            1 => (0..60u64).prop_map(Step::Ack),
        ];
        prop::collection::vec(step, 0..60)
    }

    fn run(sessions: &mut Sessions, id: SessionId, steps: &[Step], bytes_max: u64) {
        let session = sessions.get_mut(id).unwrap();
        let before = session.outputs_bytes();
        for (step, index) in steps.iter().zip(session.used.0 + 1..) {
            match step {
                Step::Push(all) => {
                    let all: Vec<_> = all.iter().map(Option::as_deref).collect();
                    session.touch(Index(index), Sequence::ZERO);
                    session.push(outputs(index, &all), bytes_max);
                }
                Step::Ack(through) => session.touch(Index(index), Sequence(*through)),
            }
        }
        let after = session.outputs_bytes();
        sessions.account(before, after);
    }

    fn push(sessions: &mut Sessions, id: SessionId, index: u64) {
        run(sessions, id, &[Step::Push(vec![None])], 1_000);
        assert_eq!(sessions.get(id).unwrap().used, Index(index));
    }

    /// Returns a table with one session for each list of steps.
    fn table(all: &[Vec<Step>], bytes_max: u64) -> Sessions {
        let mut sessions = Sessions::default();
        for (peer, steps) in all.iter().enumerate() {
            let opened = id(2 + peer as u64);
            sessions.open(opened, owner(peer as u8, 0, 7), 100);
            run(&mut sessions, opened, steps, bytes_max);
        }
        sessions
    }

    const THROUGH: Index = Index(1_000);

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(smalti_base::by_tier(32, 256)))]

        #[test]
        fn the_latest_outputs_are_retained_until_acknowledged(steps in steps(), bytes_max in 0..500u64) {
            let mut sessions = Sessions::default();
            sessions.open(ID, owner(1, 1, 0), 9);
            run(&mut sessions, ID, &steps, bytes_max);
            let session = sessions.get(ID).unwrap();
            // The model consists of all pushed outputs and the number of evicted ones.
            let mut pushed: Vec<(u64, Option<Vec<u8>>)> = Vec::new();
            let mut dropped = 0;
            for (step, index) in steps.iter().zip(4..) {
                match step {
                    Step::Push(all) => {
                        pushed.extend(all.iter().map(|output| (index, output.clone())));
                    }
                    Step::Ack(through) => dropped = dropped.max((*through as usize).min(pushed.len())),
                }
                let size = |retained: &[(u64, Option<Vec<u8>>)]| -> usize {
                    retained.iter().map(|(_, output)| 32 + output.as_ref().map_or(0, Vec::len)).sum()
                };
                while size(&pushed[dropped..]) > bytes_max as usize {
                    dropped += 1;
                }
            }
            prop_assert_eq!(session.last(), Sequence(pushed.len() as u64));
            for (at, (index, output)) in pushed.into_iter().enumerate() {
                let expected = outputs(index, &[output.as_deref()]);
                let expected = (at >= dropped).then_some(expected);
                prop_assert_eq!(session.outputs_of(Sequence(at as u64 + 1)), expected);
            }
            prop_assert_eq!(session.outputs_of(Sequence::ZERO), None);
        }

        #[test]
        fn table_encoding_is_canonical(
            all in prop::collection::vec(steps(), 0..6),
            bytes_max in 0..500u64,
            more in steps(),
        ) {
            let mut sessions = table(&all, bytes_max);
            let bytes = sessions.encode();
            let mut decoded = read(&bytes, THROUGH).unwrap();
            prop_assert_eq!(&decoded, &sessions);
            prop_assert_eq!(decoded.encode(), bytes.clone());
            // The decoded table behaves like the original.
            for sessions in [&mut sessions, &mut decoded] {
                if sessions.get(id(2)).is_some() {
                    run(sessions, id(2), &more, bytes_max);
                }
                sessions.open(id(500), owner(200, 0, 0), 100);
            }
            prop_assert_eq!(&decoded, &sessions);
            prop_assert_eq!(decoded.encode(), sessions.encode());
            prop_assert_ne!(decoded.encode(), bytes);
        }

        #[test]
        fn hostile_bytes_do_not_panic(
            all in prop::collection::vec(steps(), 1..4),
            flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
            cut in any::<prop::sample::Index>(),
            random in prop::collection::vec(any::<u8>(), 0..200),
        ) {
            let bytes = table(&all, 500).encode();
            let mut flipped = bytes.clone();
            for (at, value) in flips {
                let at = at.index(flipped.len());
                flipped[at] = value;
            }
            for hostile in [&flipped[..], &bytes[..cut.index(bytes.len())], &random] {
                if let Ok(mut sessions) = read(hostile, THROUGH) {
                    for id in ids(&sessions) {
                        let session = sessions.get_mut(SessionId(Index(id))).unwrap();
                        session.outputs_of(session.last());
                        session.outputs_of(Sequence(u64::MAX));
                        session.push(outputs(THROUGH.0, &[Some(&[]), None]), 100);
                        session.touch(THROUGH, Sequence(u64::MAX));
                    }
                }
            }
        }
    }

    #[test]
    fn inconsistent_tables_are_rejected() {
        let stored = |index| EncodedOutput {
            index: Index(index),
            output: None,
        };
        let session = |last, used, outputs: &[u64]| EncodedSession {
            owner: owner(1, 1, 0),
            last: Sequence(last),
            used: Index(used),
            used_at: 0,
            outputs: outputs.iter().copied().map(stored).collect(),
        };
        let decode = |sessions: Vec<(SessionId, EncodedSession)>| {
            read(&wire::encode(&sessions).unwrap(), Index(9))
        };
        assert!(decode(vec![(id(3), session(2, 9, &[4, 4]))]).is_ok());
        for (description, sessions) in [
            (
                "more outputs than commands",
                vec![(id(3), session(1, 9, &[4, 4]))],
            ),
            (
                "an output before the session",
                vec![(id(3), session(2, 9, &[2, 4]))],
            ),
            (
                "an output after its last use",
                vec![(id(3), session(2, 5, &[4, 6]))],
            ),
            (
                "outputs out of order",
                vec![(id(3), session(2, 9, &[5, 4]))],
            ),
            (
                "commands beyond the last sequence number",
                vec![(id(3), session(u64::MAX, 9, &[]))],
            ),
            (
                "used after the snapshot",
                vec![(id(3), session(2, 10, &[4]))],
            ),
            (
                "used before it was opened",
                vec![(id(3), session(0, 2, &[]))],
            ),
            (
                "duplicate session",
                vec![(id(3), session(0, 3, &[])), (id(3), session(0, 3, &[]))],
            ),
            (
                "descending",
                vec![(id(4), session(0, 4, &[])), (id(3), session(0, 3, &[]))],
            ),
        ] {
            assert!(decode(sessions).is_err(), "{description}");
        }
        let mut bytes = Sessions::default().encode();
        assert!(read(&bytes, Index(9)).is_ok());
        bytes.push(0);
        assert!(read(&bytes, Index(9)).is_err(), "trailing bytes");
    }
}
