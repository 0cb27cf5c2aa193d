//! Runs one member that catches up on the test network, and simulates its sources.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use smalti_base::Machine;
use smalti_base::id::{Digest, GroupId, Incarnation, PeerId};
use smalti_base::testing::{Adapter, Network, Packet};
use smalti_base::time::{Duration, Instant};

use super::super::ranges::RANGES_MAX;
use crate::config::Config;
use crate::entries::{
    Batch, CommandsBuilder, Configuration, Entry, Genesis, Payload, Rules, SessionId,
};
use crate::ids::{Generation, Index, Member, Position, Sequence, Term};
use crate::messages::Message;
use crate::snapshots::cache::SnapshotCache;
use crate::snapshots::serve::LogView;
use crate::snapshots::{CatchUp, CatchUpOutput, Gap, fetch};
use crate::storage::{
    Chunk, ChunkHandle, DownloadPart, Manifest, Snapshot, StorageError, chunk_digest,
};

/// The node of the member that catches up. The node of a source is its number.
const NODE: usize = 255;
pub(crate) const FETCHER: PeerId = peer(NODE as u8);

/// The number of entries per request.
const BATCH: u64 = 512;

/// Returns the catch-up settings for the tests.
pub(crate) fn config() -> Config {
    Config {
        fetch_batch_size: BATCH as u32,
        fetch_timeout: millis(1_000),
        snapshot_request_timeout: millis(1_000),
        snapshot_ttl: millis(20_000),
        ..Config::default()
    }
}

pub(crate) const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(crate) fn at(millis: u64) -> Instant {
    Instant::ZERO + Duration::from_millis(millis)
}

pub(crate) const fn peer(number: u8) -> PeerId {
    PeerId::from_bytes([number; 32])
}

pub(crate) const fn member(number: u8) -> Member {
    Member {
        peer: peer(number),
        incarnation: Incarnation::from_bytes([number; 16]),
    }
}

fn genesis() -> Genesis {
    Genesis {
        retention: crate::entries::Retention::default(),
        rules: Rules::default(),
        group: GroupId::named("catch-up"),
        nonce: [7; 32],
        creator: member(1),
        epoch: 0,
        created_at: smalti_base::time::WallTime::default(),
        parent: None,
    }
}

pub(crate) fn generation() -> Generation {
    genesis().generation()
}

/// Returns the committed entry at `index`. Terms increase, and every third entry has a command of
/// up to 4 KiB.
pub(crate) fn entry(index: u64) -> Entry {
    let payload = match index {
        1 => Payload::Genesis(Box::new(genesis())),
        _ if index.is_multiple_of(3) => {
            let mut commands = CommandsBuilder::default();
            commands.push(&vec![index as u8; (index * 37 % 4_096) as usize]);
            Payload::Commands(Batch {
                session: SessionId(Index(2)),
                first: Sequence(index),
                acked_through: Sequence(0),
                time: crate::ids::LogTime::default(),
                commands: commands.take(),
            })
        }
        _ => Payload::Blank,
    };
    Entry {
        term: Term(1 + index / 700),
        index: Index(index),
        payload,
    }
}

pub(crate) fn committed_log(len: u64) -> Rc<Vec<Entry>> {
    Rc::new((1..=len).map(entry).collect())
}

/// Returns the snapshot at `index`. Odd chunks are equal at all indexes. Even chunks depend on the
/// index, and also differ between members if `flavour` is set.
pub(crate) fn snapshot(index: u64, chunks: u32, flavour: Option<u8>) -> Snapshot {
    let chunks: Vec<_> = (0..chunks)
        .map(|number| match number % 2 {
            0 => Bytes::from(format!("{index} {number} {flavour:?}")),
            _ => Bytes::from(format!("always {number}")),
        })
        .collect();
    Snapshot {
        manifest: Manifest {
            generation: generation(),
            position: entry(index).position(),
            configuration: Configuration {
                voters: [1, 2, 3].map(member).into(),
                ..Configuration::default()
            },
            configured_at: Index(1),
            chunks: chunks.iter().map(|chunk| chunk_digest(chunk)).collect(),
            len: chunks.iter().map(|chunk| chunk.len() as u64).sum(),
        },
        chunks: chunks.into_iter().map(Chunk::Memory).collect(),
    }
}

/// A description of an invalid response, and the function that corrupts a valid one.
pub(crate) type Lie = (&'static str, fn(&mut Message));

/// The faults of a source and its link.
#[derive(Clone, Debug)]
pub(crate) struct Faults {
    /// The percentage of messages that are lost.
    pub(crate) lost: u32,
    /// The percentage of messages that are duplicated.
    pub(crate) duplicated: u32,
    /// The minimum and maximum message delay in milliseconds.
    pub(crate) delay: (u64, u64),
    /// The interval in which the source does not respond.
    pub(crate) stalls: Option<(Instant, Instant)>,
    /// The interval in which the source is disconnected. It returns with a new incarnation.
    pub(crate) disconnects: Option<(Instant, Instant)>,
    /// A function that corrupts the source's responses.
    pub(crate) lie: Option<fn(&mut Message)>,
}

impl Default for Faults {
    fn default() -> Self {
        Self {
            lost: 0,
            duplicated: 0,
            delay: (5, 5),
            stalls: None,
            disconnects: None,
            lie: None,
        }
    }
}

pub(crate) struct SimSource {
    pub(crate) member: Member,
    committed_log: Rc<Vec<Entry>>,
    pub(crate) first_retained: Index,
    pub(crate) commit: Index,
    /// The entries above the commit index, which are never committed.
    tail: Vec<Entry>,
    pub(crate) cache: SnapshotCache,
    pub(crate) faults: Faults,
    /// All requests that the source has received, in order.
    pub(crate) requests: Vec<Message>,
    is_connected: bool,
}

impl LogView for SimSource {
    fn entry(&self, index: Index) -> Option<&Entry> {
        if index < self.first_retained || index == Index::ZERO {
            return None;
        }
        match index.0.checked_sub(self.commit.0 + 1) {
            None => self.committed_log.get(index.0 as usize - 1),
            Some(at) => self.tail.get(at as usize),
        }
    }

    fn first_retained(&self) -> Index {
        self.first_retained
    }

    fn last_index(&self) -> Index {
        Index(self.commit.0 + self.tail.len() as u64)
    }

    fn commit(&self) -> Index {
        self.commit
    }
}

impl SimSource {
    /// Creates member `number`, whose log has the entries of `committed_log` from `first_retained`
    /// to `commit`, followed by entries that no other member has.
    pub(crate) fn new(
        number: u8,
        committed_log: &Rc<Vec<Entry>>,
        first_retained: u64,
        commit: u64,
    ) -> Self {
        let tail = (commit + 1..commit + 40).map(|index| Entry {
            term: Term(1_000),
            index: Index(index),
            payload: Payload::Blank,
        });
        Self {
            member: member(number),
            committed_log: committed_log.clone(),
            first_retained: Index(first_retained),
            commit: Index(commit),
            tail: tail.collect(),
            cache: SnapshotCache::new(&config()),
            faults: Faults::default(),
            requests: Vec::new(),
            is_connected: true,
        }
    }

    pub(crate) fn with_snapshot(mut self, snapshot: Snapshot) -> Self {
        self.cache.put(Instant::ZERO, Arc::new(snapshot));
        self
    }

    pub(crate) fn with_faults(mut self, faults: Faults) -> Self {
        self.faults = faults;
        self
    }

    /// Commits up to `commit`, caches `snapshot` and compacts the log below `wanted`. Pinned
    /// entries are retained if `is_pinning` is set.
    pub(crate) fn compact(
        &mut self,
        now: Instant,
        commit: u64,
        snapshot: Snapshot,
        wanted: u64,
        is_pinning: bool,
    ) {
        self.commit = Index(commit);
        self.tail.clear();
        self.cache.put(now, Arc::new(snapshot));
        let cut = if is_pinning {
            let size = |index| self.entry(index).map(Entry::size);
            self.cache.retain_from(now, Index(wanted), size)
        } else {
            Index(wanted)
        };
        self.first_retained = self.first_retained.max(cut);
    }

    fn answer(&mut self, now: Instant, message: &Message) -> Message {
        self.cache.handle_timeout(now);
        self.requests.push(message.clone());
        let mut answer = match *message {
            Message::Fetch { first, last } => {
                self.cache.record_fetch(now, FETCHER, first);
                fetch(&config(), self, first, last)
            }
            Message::FetchManifest => self.cache.manifest(now, FETCHER),
            Message::FetchChunk { position, number } => {
                self.cache.chunk(now, FETCHER, position, number)
            }
            ref other => panic!("{other:?} is not a request"),
        };
        if let Some(lie) = self.faults.lie {
            lie(&mut answer);
        }
        answer
    }

    /// Returns the first index of each requested range.
    pub(crate) fn firsts(&self) -> BTreeSet<u64> {
        let firsts = self.requests.iter().filter_map(|message| match message {
            Message::Fetch { first, .. } => Some(first.0),
            _ => None,
        });
        firsts.collect()
    }

    /// Returns the numbers of the requested chunks.
    pub(crate) fn chunks(&self) -> Vec<u32> {
        let numbers = self.requests.iter().filter_map(|message| match message {
            Message::FetchChunk { number, .. } => Some(*number),
            _ => None,
        });
        numbers.collect()
    }
}

pub(crate) enum SimEvent {
    /// A request or a response arrives.
    Message(Message),
    /// The bonds have changed.
    Bonds,
    /// The store has written a part of the download.
    Written(DownloadPart),
}

/// The number of downloaded bytes above which the member writes them, which is about three chunks.
const BUFFER_LEN: u64 = 30;

/// A chunk in the download file of a snapshot.
#[derive(Debug)]
struct WrittenChunk((Position, Digest), Bytes);

impl ChunkHandle for WrittenChunk {
    fn len_bytes(&self) -> u64 {
        self.1.len() as u64
    }

    fn read(&self) -> Result<Bytes, StorageError> {
        Ok(self.1.clone())
    }
}

/// Asserts that all but a few chunks are in the snapshot's own file, and reads them into memory.
fn read_back(Snapshot { manifest, chunks }: Snapshot) -> Snapshot {
    assert!(chunks[0].in_memory().is_some(), "the header is on disk");
    let mut buffered = 0;
    for chunk in &chunks[1..] {
        match chunk {
            Chunk::Memory(_) => buffered += chunk.len_bytes(),
            Chunk::Stored(handle) => {
                let written = (&**handle as &dyn std::any::Any).downcast_ref::<WrittenChunk>();
                assert_eq!(written.unwrap().0, manifest.name());
            }
        }
    }
    assert!(buffered <= BUFFER_LEN, "{buffered} bytes are in memory");
    Snapshot::in_memory(
        manifest,
        chunks.iter().map(|it| it.read().unwrap()).collect(),
    )
}

impl Machine for CatchUp {
    /// A response, and its source.
    type Input = (PeerId, Message);
    type Output = CatchUpOutput;

    fn handle(&mut self, now: Instant, (from, message): Self::Input) {
        let is_response = matches!(
            message,
            Message::Fetched { .. }
                | Message::EntriesUnavailable { .. }
                | Message::Manifest(_)
                | Message::Chunk { .. }
        );
        assert!(is_response, "{message:?} is not a response");
        self.on_message(now, from, message);
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.handle_timeout(now);
        let is_pending = self.poll_timeout().is_some_and(|again| again <= now);
        assert!(!is_pending, "the expired deadline is still pending");
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        Some((self.poll_timeout()?, "catch-up"))
    }

    fn poll_output(&mut self) -> Option<CatchUpOutput> {
        self.poll_output()
    }

    fn check_invariants(&self) {}
}

pub(crate) struct CatchUpSim {
    network: Network<CatchUp, SimEvent>,
    pub(crate) sources: BTreeMap<PeerId, SimSource>,
    pub(crate) leader: PeerId,
    pub(crate) committed_log: Rc<Vec<Entry>>,
    /// The last yielded index.
    pub(crate) have: u64,
    /// The yielded snapshots.
    pub(crate) restored: Vec<Snapshot>,
    /// The time, addressee and contents of each request, for comparing runs.
    pub(crate) trace: Vec<(Instant, PeerId, Message)>,
    /// The peak number of outstanding requests at one source.
    pub(crate) peak_requests: usize,
    /// The duration of a write to the store in milliseconds.
    pub(crate) write_millis: u64,
    is_writing: bool,
    at_source: BTreeMap<PeerId, usize>,
    rng: ChaCha8Rng,
}

smalti_base::deref_to!(CatchUpSim, network: Network<CatchUp, SimEvent>);

impl CatchUpSim {
    /// Creates a simulation in which the member has the entries up to `have` and lacks the rest of
    /// the leader's committed log. `leader` must be one of `sources`.
    pub(crate) fn new(
        seed: u64,
        committed_log: &Rc<Vec<Entry>>,
        have: u64,
        is_canonical: bool,
        leader: u8,
        sources: Vec<SimSource>,
    ) -> Self {
        let sources: BTreeMap<_, _> = sources
            .into_iter()
            .map(|source| (source.member.peer, source))
            .collect();
        let leads = &sources[&peer(leader)];
        let gap = Gap {
            buffer_len: BUFFER_LEN,
            generation: generation(),
            have: Index(have),
            target: leads.commit,
            is_canonical,
        };
        let present: Vec<_> = sources
            .values()
            .map(|source| (source.member, Index::ZERO))
            .collect();
        let catch_up = CatchUp::new(
            Instant::ZERO,
            &config(),
            &gap,
            &present,
            peer(leader),
            leads.first_retained,
        );
        let mut world = Self {
            network: Network::default(),
            sources,
            leader: peer(leader),
            committed_log: committed_log.clone(),
            have,
            restored: Vec::new(),
            trace: Vec::new(),
            peak_requests: 0,
            write_millis: 0,
            is_writing: false,
            at_source: BTreeMap::new(),
            rng: ChaCha8Rng::seed_from_u64(seed),
        };
        let outages = world
            .sources
            .values()
            .filter_map(|it| it.faults.disconnects);
        for change in outages.flat_map(|(from, to)| [from, to]) {
            world.network.post_at(change, NODE, NODE, SimEvent::Bonds);
        }
        world.machines.insert(NODE, catch_up);
        world.drain(NODE);
        world
    }

    pub(crate) fn catch_up(&self) -> &CatchUp {
        &self.machines[&NODE]
    }

    /// Runs a step in which `change` calls the catch-up.
    fn update(&mut self, change: impl FnOnce(&mut CatchUp, Instant)) {
        let network = &mut self.network;
        change(network.machines.get_mut(&NODE).unwrap(), network.now);
        self.drain(NODE);
    }

    /// Sends a message to or from a source, with the faults of that source's link.
    fn send(&mut self, from: usize, to: usize, message: &Message) {
        let faults = self.source(from.min(to) as u8).faults.clone();
        if self.rng.random_range(0..100_u32) < faults.lost {
            return;
        }
        let copies = 1 + u32::from(self.rng.random_range(0..100_u32) < faults.duplicated);
        for _ in 0..copies {
            let at = self.now + millis(self.rng.random_range(faults.delay.0..=faults.delay.1));
            self.post_at(at, from, to, SimEvent::Message(message.clone()));
        }
    }

    /// Checks a request and sends it.
    fn request(&mut self, peer: PeerId, message: &Message) {
        self.trace.push((self.network.now, peer, message.clone()));
        if let Message::Fetch { first, last } = *message {
            assert!(first.0 > self.have && first <= last, "{first} to {last}");
            assert!(last.0 - first.0 < BATCH);
            assert!(last.0 <= self.have + RANGES_MAX as u64 * BATCH);
        }
        let is_connected = self.sources[&peer].is_connected;
        assert!(is_connected, "requests only go to bonded sources");
        let at_source = self.at_source.entry(peer).or_default();
        *at_source += 1;
        self.peak_requests = self.peak_requests.max(*at_source);
        self.send(NODE, peer.as_bytes()[0].into(), message);
    }

    /// Processes the next event. Returns `false` if there is none.
    pub(crate) fn step(&mut self) -> bool {
        self.run_next(Instant::FAR_FUTURE)
    }

    /// Reports that the member has obtained the entries up to `index` by other means.
    pub(crate) fn advance(&mut self, index: u64) {
        self.have = index;
        self.update(|catch_up, now| catch_up.advance(now, entry(index).position()));
    }

    /// Delivers a response from `from` to the catch-up.
    pub(crate) fn deliver(&mut self, from: PeerId, message: Message) {
        if let Some(at_source) = self.at_source.get_mut(&from) {
            *at_source = at_source.saturating_sub(1);
        }
        self.input(NODE, (from, message));
    }

    pub(crate) fn bonds_changed(&mut self) {
        let present: Vec<_> = self
            .sources
            .values()
            .filter(|source| source.is_connected)
            .map(|source| (source.member, Index::ZERO))
            .collect();
        let leader = self.leader;
        self.update(|catch_up, now| catch_up.sources_changed(now, &present, leader));
    }

    /// Reports the leader's current log bounds to the catch-up.
    pub(crate) fn report_leader(&mut self) {
        let leader = &self.sources[&self.leader];
        let commit = leader.commit;
        let first_retained = leader.first_retained;
        self.update(|catch_up, now| catch_up.update_leader(now, commit, first_retained));
    }

    /// Runs until the catch-up completes or `limit` elapses. Returns whether it has completed.
    pub(crate) fn run(&mut self, limit: Duration) -> bool {
        let end = self.now + limit;
        while !self.catch_up().is_complete() && self.now < end && self.step() {}
        self.catch_up().is_complete()
    }

    pub(crate) fn source(&self, number: u8) -> &SimSource {
        &self.sources[&peer(number)]
    }
}

impl Adapter<CatchUp, SimEvent> for CatchUpSim {
    fn output(&mut self, _: usize, output: CatchUpOutput) {
        match output {
            CatchUpOutput::Entries(entries) => {
                assert!(!entries.is_empty());
                for entry in entries {
                    let expected = self.committed_log.get(self.have as usize);
                    assert_eq!(Some(&entry), expected, "after {}", self.have);
                    self.have += 1;
                }
            }
            CatchUpOutput::Snapshot(snapshot) => {
                let position = snapshot.manifest.position;
                assert!(position.index.0 > self.have, "{position} <= {}", self.have);
                self.have = position.index.0;
                self.restored.push(read_back(snapshot));
            }
        }
    }

    /// Checks the step, and performs its write and its requests.
    fn after_outputs(&mut self, _: usize) {
        assert_eq!(self.catch_up().ranges.have().0, self.have);
        let deadline = self.catch_up().poll_timeout();
        assert!(deadline.is_none_or(|at| at >= self.now), "a past deadline");
        if !self.is_writing
            && let Some(mut part) = self.catch_up().unwritten_part()
        {
            for (_, chunk) in &mut part.chunks {
                *chunk =
                    Chunk::Stored(Arc::new(WrittenChunk(part.snapshot, chunk.read().unwrap())));
            }
            self.is_writing = true;
            let at = self.now + millis(self.write_millis);
            self.post_at(at, NODE, NODE, SimEvent::Written(part));
        }
        while let Some((peer, message)) = self.machines.get_mut(&NODE).unwrap().poll_message() {
            self.request(peer, &message);
        }
    }

    fn arrive(&mut self, Packet { from, to, payload }: Packet<SimEvent>) {
        let now = self.now;
        let is_now = |during: Option<_>| during.is_some_and(|(from, to)| (from..to).contains(&now));
        match payload {
            SimEvent::Message(response) if to == NODE => self.deliver(peer(from as u8), response),
            SimEvent::Message(request) => {
                let source = self.sources.get_mut(&peer(to as u8)).unwrap();
                if !is_now(source.faults.stalls) {
                    let response = source.answer(now, &request);
                    self.send(to, from, &response);
                }
            }
            SimEvent::Written(part) => {
                self.is_writing = false;
                self.update(|catch_up, now| catch_up.part_written(now, &part));
            }
            SimEvent::Bonds => {
                for (peer, source) in &mut self.sources {
                    let is_connected = !is_now(source.faults.disconnects);
                    if is_connected != source.is_connected {
                        let node = usize::from(peer.as_bytes()[0]);
                        self.network.lose(|it| it.from == node || it.to == node);
                        source.member.incarnation = Incarnation::from_bytes([200; 16]);
                    }
                    source.is_connected = is_connected;
                }
                self.bonds_changed();
            }
        }
    }
}
