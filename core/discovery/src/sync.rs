//! Catalog sync: Meyer, "Range-Based Set Reconciliation", 2022.
//!
//! Two nodes compare the fingerprints of ranges of their catalogs. A range with equal fingerprints
//! is skipped. A range that differs is split into 16 subranges recursively, until it is small
//! enough to list its versions. Each node then sends exactly the entries that the other lacks. The
//! traffic is proportional to the number of differences times the logarithm of the catalog size.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::PeerAddr;

use super::catalog::Record;
use super::context::Context;
use super::entry::VerifiedEntry;
use super::io::{Output, RequestId, SessionId, SyncFailure};
use super::messages::{
    Aged, EntryId, LIST_MAX, ListItem, MESSAGE_BYTES_TARGET, RangeQuery, SyncMessage,
};
use super::overlay::broadcast::record_len;
use super::range::{Fingerprint, PARTS, Range};
use super::records::PEERS_MAX;

/// A range with at most this many entries is listed instead of split.
const LISTED_MAX: u32 = 8;
/// The maximum number of outgoing sessions.
pub(super) const OUTGOING_MAX: usize = 16;
/// A background sync starts only while fewer than this many outgoing sessions are open.
const BACKGROUND_MAX: usize = 4;
/// The maximum number of incoming sessions.
pub(super) const INCOMING_MAX: usize = 64;
/// The maximum number of incoming sessions from one peer. A correct peer never opens more, and the
/// limit prevents one peer from using all incoming sessions.
const INCOMING_PER_PEER_MAX: usize = OUTGOING_MAX;
/// A session fails if the peer sends nothing for this long.
pub(super) const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of messages that the peer may send in one session.
const MESSAGES_MAX: u32 = 8_192;

pub(super) struct Sessions {
    sessions: BTreeMap<SessionId, Session>,
    next_id: u64,
    deadline: Instant,
}

struct Session {
    peer: PeerAddr,
    request: Option<RequestId>,
    deadline: Instant,
    messages: u32,
    /// The part of the peer's turn that has been received so far.
    turn: Turn,
    /// Whether this node's last turn was empty, in which case the peer must close the session.
    finished: bool,
    stats: SyncStats,
}

/// The statistics of a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SyncStats {
    /// The number of received entries that were new to this node.
    pub(super) received: u32,
    /// The number of entries that either node lacked although their broadcast should have
    /// completed.
    pub(super) missed: u32,
}

/// The state of the peer's current turn, and the response accumulated so far.
struct Turn {
    /// Whether the turn has contained nothing so far.
    is_empty: bool,
    /// The end of the last queried range. The next range must start after it.
    queried_to: Option<PeerId>,
    queries: Vec<RangeQuery>,
    wants: Vec<PeerId>,
    /// The peers whose entries must be sent.
    to_send: Vec<PeerId>,
}

/// A protocol violation by the peer.
struct ProtocolViolation;

/// The outcome of a session that has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SessionOutcome {
    pub(super) peer: PeerAddr,
    pub(super) request: Option<RequestId>,
    /// The cause of the failure, or `None` if the sync completed.
    pub(super) failure: Option<SyncFailure>,
    pub(super) is_outgoing: bool,
    pub(super) stats: SyncStats,
}

impl Sessions {
    pub(super) const fn new() -> Self {
        Self {
            sessions: BTreeMap::new(),
            next_id: 0,
            deadline: Instant::FAR_FUTURE,
        }
    }

    pub(super) const fn deadline(&self) -> Instant {
        self.deadline
    }

    pub(super) fn outgoing(&self) -> usize {
        self.outgoing_peers().count()
    }

    /// Returns the peer of each outgoing session.
    pub(super) fn outgoing_peers(&self) -> impl Iterator<Item = &PeerId> {
        let sessions = self.sessions.iter();
        let outgoing = sessions.filter(|(id, _)| matches!(id, SessionId::Outgoing(_)));
        outgoing.map(|(_, session)| &session.peer.id)
    }

    /// Opens a session with `peer`. Returns `false` if a limit is reached, or if a background sync
    /// would duplicate an open session.
    pub(super) fn open(
        &mut self,
        ctx: &mut Context<'_>,
        peer: PeerAddr,
        request: Option<RequestId>,
    ) -> bool {
        let max = if request.is_some() {
            OUTGOING_MAX
        } else {
            BACKGROUND_MAX
        };
        let is_open = request.is_none()
            && self.sessions.iter().any(|(id, session)| {
                matches!(id, SessionId::Outgoing(_)) && session.peer.id == peer.id
            });
        if is_open || self.outgoing() >= max {
            return false;
        }
        let id = SessionId::Outgoing(self.next_id);
        self.next_id += 1;
        self.sessions
            .insert(id, Session::new(ctx.now, peer.clone(), request));
        ctx.outputs
            .push_back(Output::SyncOpen { session: id, peer });
        let fingerprint = ctx.records.catalog().summary();
        let message = SyncMessage {
            queries: vec![RangeQuery::Whole {
                range: Range::ALL,
                fingerprint,
            }],
            ..SyncMessage::default()
        };
        ctx.outputs.push_back(Output::SyncSend {
            session: id,
            message,
        });
        self.deadline = self.deadline.min(ctx.now + SESSION_TIMEOUT);
        true
    }

    /// Accepts a session that a peer has opened, or closes it if a limit is reached.
    pub(super) fn opened(&mut self, ctx: &mut Context<'_>, id: SessionId, peer: PeerId) {
        let incoming = self.sessions.len() - self.outgoing();
        let is_new = matches!(id, SessionId::Incoming(_)) && !self.sessions.contains_key(&id);
        let of_peer = self.sessions.iter().filter(|(id, session)| {
            matches!(id, SessionId::Incoming(_)) && session.peer.id == peer
        });
        if !is_new || incoming >= INCOMING_MAX || of_peer.count() >= INCOMING_PER_PEER_MAX {
            ctx.outputs.push_back(Output::SyncClose { session: id });
            return;
        }
        let peer = PeerAddr::new(peer, []);
        self.sessions.insert(id, Session::new(ctx.now, peer, None));
        self.deadline = self.deadline.min(ctx.now + SESSION_TIMEOUT);
    }

    /// Returns the peer of a session, or `None` if the session does not exist.
    pub(super) fn peer(&self, id: SessionId) -> Option<PeerId> {
        self.sessions.get(&id).map(|session| session.peer.id)
    }

    /// Counts a new entry that arrived in the session, and returns the total.
    pub(super) fn count(&mut self, id: SessionId, is_missed: bool) -> u32 {
        let Some(session) = self.sessions.get_mut(&id) else {
            return 0;
        };
        session.stats.received += 1;
        session.stats.missed += u32::from(is_missed);
        session.stats.received
    }

    /// Handles a message, and returns the outcome if the message ends the session. The caller must
    /// already have merged the message's records into the catalog.
    ///
    /// An entry that the peer lacks counts as missed if it is older than `missed_age`.
    pub(super) fn message(
        &mut self,
        ctx: &mut Context<'_>,
        id: SessionId,
        message: SyncMessage,
        missed_age: Duration,
    ) -> Option<SessionOutcome> {
        let session = self.sessions.get_mut(&id)?;
        session.deadline = ctx.now + SESSION_TIMEOUT;
        session.messages += 1;
        let more = message.more;
        if session.finished
            || session.messages > MESSAGES_MAX
            || session.turn.receive(ctx, message).is_err()
        {
            return self.end(ctx, id, Some(SyncFailure::Violation));
        }
        if more {
            return None;
        }
        let turn = std::mem::take(&mut session.turn);
        if turn.is_empty {
            return self.end(ctx, id, None);
        }
        session.finished =
            turn.queries.is_empty() && turn.wants.is_empty() && turn.to_send.is_empty();
        for message in turn.into_messages(ctx, missed_age, &mut session.stats) {
            ctx.outputs.push_back(Output::SyncSend {
                session: id,
                message,
            });
        }
        None
    }

    /// Handles a session that the peer has closed, or whose link has failed with `cause`.
    pub(super) fn closed(
        &mut self,
        id: SessionId,
        cause: Option<Arc<str>>,
    ) -> Option<SessionOutcome> {
        let session = self.sessions.remove(&id)?;
        let failure = cause.map_or(SyncFailure::Ended, SyncFailure::Link);
        let failure = (!session.finished).then_some(failure);
        Some(session.ended(id, failure))
    }

    /// Closes all sessions.
    pub(super) fn close_all(&mut self, outputs: &mut VecDeque<Output>) -> Vec<SessionOutcome> {
        self.deadline = Instant::FAR_FUTURE;
        let sessions = std::mem::take(&mut self.sessions).into_iter();
        sessions
            .map(|(id, session)| {
                outputs.push_back(Output::SyncClose { session: id });
                session.ended(id, Some(SyncFailure::Left))
            })
            .collect()
    }

    fn end(
        &mut self,
        ctx: &mut Context<'_>,
        id: SessionId,
        failure: Option<SyncFailure>,
    ) -> Option<SessionOutcome> {
        ctx.outputs.push_back(Output::SyncClose { session: id });
        self.sessions
            .remove(&id)
            .map(|session| session.ended(id, failure))
    }

    /// Closes one session that has timed out, or returns `None` if there is none.
    pub(super) fn handle_timeout(&mut self, ctx: &mut Context<'_>) -> Option<SessionOutcome> {
        if ctx.now < self.deadline {
            return None;
        }
        let late = self
            .sessions
            .iter()
            .find(|(_, session)| session.deadline <= ctx.now);
        if let Some((id, session)) = late.map(|(id, session)| (*id, session)) {
            // If this node has sent its final turn, the sync is complete even though the peer did
            // not close the session.
            let failure = (!session.finished).then_some(SyncFailure::TimedOut(SESSION_TIMEOUT));
            return self.end(ctx, id, failure);
        }
        let deadlines = self.sessions.values().map(|session| session.deadline);
        self.deadline = deadlines.min().unwrap_or(Instant::FAR_FUTURE);
        None
    }

    pub(super) fn check_invariants(&self) {
        assert!(
            self.sessions.len() <= OUTGOING_MAX + INCOMING_MAX,
            "too many sessions"
        );
        for session in self.sessions.values() {
            assert!(
                self.deadline <= session.deadline,
                "a session never times out"
            );
        }
    }
}

impl Session {
    fn new(now: Instant, peer: PeerAddr, request: Option<RequestId>) -> Self {
        Self {
            peer,
            request,
            deadline: now + SESSION_TIMEOUT,
            messages: 0,
            turn: Turn::default(),
            finished: false,
            stats: SyncStats::default(),
        }
    }

    fn ended(self, id: SessionId, failure: Option<SyncFailure>) -> SessionOutcome {
        SessionOutcome {
            peer: self.peer,
            request: self.request,
            failure,
            is_outgoing: matches!(id, SessionId::Outgoing(_)),
            stats: self.stats,
        }
    }
}

impl Default for Turn {
    fn default() -> Self {
        Self {
            is_empty: true,
            queried_to: None,
            queries: Vec::new(),
            wants: Vec::new(),
            to_send: Vec::new(),
        }
    }
}

impl Turn {
    /// Computes the response to one message of the turn.
    fn receive(
        &mut self,
        ctx: &Context<'_>,
        message: SyncMessage,
    ) -> Result<(), ProtocolViolation> {
        let SyncMessage {
            queries,
            wants,
            records,
            more: _,
        } = message;
        self.is_empty &= queries.is_empty() && wants.is_empty() && records.is_empty();
        for query in queries {
            let range = *query.range();
            if self.queried_to.is_some_and(|end| range.first() <= end) {
                return Err(ProtocolViolation);
            }
            self.queried_to = Some(range.last());
            match query {
                RangeQuery::Whole { range, fingerprint } => self.compare(ctx, range, fingerprint),
                RangeQuery::Split { range, parts } => self.compare_parts(ctx, range, &parts)?,
                RangeQuery::List { range, items } => self.compare_list(ctx, range, &items)?,
            }
        }
        // Limit the buffered response, which grows until the turn ends. A turn can span thousands
        // of messages. A correct peer stays within the limit, because each query and each request
        // covers at least one distinct entry of the peer's catalog, whose size is bounded.
        if self.queries.len().max(self.wants.len()) > PEERS_MAX + 1 {
            return Err(ProtocolViolation);
        }
        // A correct peer never requests more entries than the catalog contains.
        if self.to_send.len() + wants.len() > ctx.records.catalog().len() + LIST_MAX {
            return Err(ProtocolViolation);
        }
        self.to_send.extend(wants);
        Ok(())
    }

    /// Compares `range` with the peer's fingerprint `theirs`.
    fn compare(&mut self, ctx: &Context<'_>, range: Range, theirs: Fingerprint) {
        let catalog = ctx.records.catalog();
        let mine = catalog.fingerprint(&range);
        if mine == theirs {
            return;
        }
        if theirs.count == 0 {
            self.to_send
                .extend(catalog.records(&range).map(|record| record.entry.id));
        } else if mine.count <= LISTED_MAX || range.part(0).is_none() {
            let items = catalog.records(&range).map(item).collect();
            self.queries.push(RangeQuery::List { range, items });
        } else {
            let parts = catalog.fingerprint_parts(&range);
            self.queries.push(RangeQuery::Split { range, parts });
        }
    }

    fn compare_parts(
        &mut self,
        ctx: &Context<'_>,
        range: Range,
        theirs: &[Fingerprint],
    ) -> Result<(), ProtocolViolation> {
        if theirs.len() != PARTS {
            return Err(ProtocolViolation);
        }
        for (nibble, theirs) in theirs.iter().enumerate() {
            let part = range.part(nibble as u8).ok_or(ProtocolViolation)?;
            self.compare(ctx, part, *theirs);
        }
        Ok(())
    }

    /// Compares `range` with the peer's complete list of entries `theirs`.
    fn compare_list(
        &mut self,
        ctx: &Context<'_>,
        range: Range,
        theirs: &[ListItem],
    ) -> Result<(), ProtocolViolation> {
        let in_range =
            |item: &ListItem| range.first() <= item.id.peer && item.id.peer <= range.last();
        let ascends = theirs
            .windows(2)
            .all(|pair| pair[0].id.peer < pair[1].id.peer);
        if !ascends || !theirs.iter().all(in_range) {
            return Err(ProtocolViolation);
        }
        let mut theirs = theirs.iter().peekable();
        for record in ctx.records.catalog().records(&range) {
            let mine = item(record);
            while let Some(unknown) = theirs.next_if(|item| item.id.peer < mine.id.peer) {
                self.wants.push(unknown.id.peer);
            }
            match theirs.next_if(|item| item.id.peer == mine.id.peer) {
                Some(item) if mutant!(ctx.records, SyncIgnoresDigest) && item.id == mine.id => {}
                Some(item) if item.rank() > mine.rank() => self.wants.push(item.id.peer),
                Some(item) if item.rank() == mine.rank() => {}
                Some(_) | None => self.to_send.push(mine.id.peer),
            }
        }
        self.wants.extend(theirs.map(|item| item.id.peer));
        Ok(())
    }

    /// Splits the response into messages of bounded size.
    fn into_messages(
        self,
        ctx: &Context<'_>,
        missed_age: Duration,
        stats: &mut SyncStats,
    ) -> Vec<SyncMessage> {
        let mut messages = MessageBatcher::default();
        for query in self.queries {
            messages
                .reserve(query.len_max(), |m| m.queries.len())
                .queries
                .push(query);
        }
        for want in self.wants {
            messages
                .reserve(size_of::<PeerId>(), |m| m.wants.len())
                .wants
                .push(want);
        }
        for peer in self.to_send {
            let Some(record) = ctx.records.aged_of(ctx.now, &peer) else {
                continue;
            };
            if mutant!(ctx.records, SyncOmitsTombstones) && record.entry.is_departed() {
                continue;
            }
            stats.missed += u32::from(is_missed(&record, missed_age));
            messages
                .reserve(record_len(&record), |m| m.records.len())
                .records
                .push(record);
        }
        messages.finish()
    }
}

/// Returns whether the entry is so old that its broadcast should have completed.
pub(super) fn is_missed(record: &Aged<VerifiedEntry>, missed_age: Duration) -> bool {
    Duration::from_millis(record.age_ms.into()) >= missed_age
}

fn item(record: &Record) -> ListItem {
    let entry = &record.entry;
    let mut digest = [0; 8];
    digest.copy_from_slice(&entry.digest().as_bytes()[..8]);
    ListItem {
        id: EntryId {
            peer: *entry.id(),
            version: entry.version(),
        },
        digest,
    }
}

/// Packs items into a sequence of messages.
#[derive(Default)]
struct MessageBatcher {
    full: Vec<SyncMessage>,
    open: SyncMessage,
    bytes: usize,
}

impl MessageBatcher {
    /// Returns a message with room for `bytes` more bytes and for one more item in the list that
    /// `count` measures.
    fn reserve(&mut self, bytes: usize, count: impl Fn(&SyncMessage) -> usize) -> &mut SyncMessage {
        let is_full = self.bytes + bytes > MESSAGE_BYTES_TARGET || count(&self.open) >= LIST_MAX;
        if is_full && self.bytes > 0 {
            let mut full = std::mem::take(&mut self.open);
            full.more = true;
            self.full.push(full);
            self.bytes = 0;
        }
        self.bytes += bytes;
        &mut self.open
    }

    fn finish(mut self) -> Vec<SyncMessage> {
        self.full.push(self.open);
        self.full
    }
}
