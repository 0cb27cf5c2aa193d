//! This node's own entry, and the resolution of conflicts with other entries signed by its key.

use std::net::SocketAddr;

use smalti_base::Error;
use smalti_base::backoff::Backoff;
use smalti_base::id::{Incarnation, NetworkId, PeerId, SecretKey, is_valid_node_name};
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant, WallTime};
use smalti_base::wire::{ADDRESSES_MAX, PeerAddr};

use super::config::Config;
use super::entry::{Content, EntryVersion, PROTOCOL_VERSION, PeerEntry, Status, VerifiedEntry};
use super::io::{Identity, LocalChange};

/// The initial backoff between two version bumps caused by conflicting entries.
const BUMP_BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The maximum backoff between two version bumps. Two live nodes with the same key create at most
/// two entries in this time.
const BUMP_BACKOFF_MAX: Duration = Duration::from_secs(60);
/// The number of successively newer entries that must arrive from another incarnation with this
/// node's key before that incarnation is considered to be running.
const DUPLICATE_AFTER: u32 = 3;
/// The minimum interval between two reports of a duplicate identity.
const DUPLICATE_REPORT_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct LocalEntryState {
    key: SecretKey,
    network: NetworkId,
    id: PeerId,
    incarnation: Incarnation,
    started_at: Instant,
    content: Content,
    entry: VerifiedEntry,
    /// The highest conflicting version received for this node's key.
    floor: EntryVersion,
    bump_at: Instant,
    bump_allowed_at: Instant,
    bump_backoff: Duration,
    /// The most recently seen other incarnation, its version, and how often that version has
    /// increased.
    other: Option<(Incarnation, EntryVersion, u32)>,
    report_allowed_at: Instant,
}

/// The order of a received entry with this node's key, relative to the node's current entry.
pub(super) enum OwnEntryOrder {
    /// The entry is the current one.
    Current,
    /// The entry is older, so its sender should receive the current one.
    Older,
    /// The entry is newer, so this node will bump its version. `duplicate` is set if the entry's
    /// author is still running.
    Newer { duplicate: bool },
}

impl LocalEntryState {
    pub(super) fn new(now: Instant, identity: Identity, config: &Config) -> Self {
        let Identity {
            network,
            secret_key: key,
            name,
            incarnation,
            mut addresses,
            wall,
        } = identity;
        let id = key.peer_id();
        addresses.truncate(ADDRESSES_MAX);
        let tags = config.tags.iter().copied().collect();
        let content = Content {
            addresses,
            tags,
            name: name.filter(|name| is_valid_node_name(name)),
            ..Content::default()
        };
        let version = EntryVersion {
            run: wall.as_micros(),
            sequence: 0,
        };
        let interval_ms = config
            .announce_interval_max()
            .as_nanos()
            .div_ceil(1_000_000);
        let entry = PeerEntry {
            protocol: PROTOCOL_VERSION,
            network,
            id,
            incarnation,
            version,
            updated_at: wall,
            uptime_ms: 0,
            announce_interval_ms: u32::try_from(interval_ms).unwrap_or(u32::MAX),
            status: Status::Alive,
            content: content.clone(),
        };
        let entry = VerifiedEntry::sign_own(entry, &key)
            .expect("a validated configuration respects the tag limit");
        Self {
            key,
            network,
            id,
            incarnation,
            started_at: now,
            content,
            entry,
            floor: EntryVersion::default(),
            bump_at: Instant::FAR_FUTURE,
            bump_allowed_at: Instant::ZERO,
            bump_backoff: BUMP_BACKOFF_MIN,
            other: None,
            report_allowed_at: Instant::ZERO,
        }
    }

    pub(super) const fn id(&self) -> PeerId {
        self.id
    }

    pub(super) const fn entry(&self) -> &VerifiedEntry {
        &self.entry
    }

    pub(super) fn address(&self) -> PeerAddr {
        PeerAddr::new(self.id, self.content.addresses.iter().copied())
    }

    /// Returns the time of the next version bump.
    pub(super) const fn bump_at(&self) -> Instant {
        self.bump_at
    }

    /// Renews the entry with unchanged content and a version above all received versions.
    pub(super) fn renew(&mut self, now: Instant, wall: WallTime) -> &VerifiedEntry {
        let renewed = self.sign_next(now, wall, Status::Alive, self.content.clone());
        self.entry = renewed.expect("the content was within bounds before");
        self.bump_at = Instant::FAR_FUTURE;
        &self.entry
    }

    /// Replaces the entry with a tombstone.
    pub(super) fn depart(&mut self, now: Instant, wall: WallTime) -> &VerifiedEntry {
        let departed = self.sign_next(now, wall, Status::Departed, Content::default());
        self.entry = departed.expect("an empty content is within bounds");
        self.bump_at = Instant::FAR_FUTURE;
        &self.entry
    }

    /// Applies `change`, and returns whether the entry has changed.
    pub(super) fn change(
        &mut self,
        now: Instant,
        wall: WallTime,
        change: LocalChange,
    ) -> Result<bool, Error> {
        let mut content = self.content.clone();
        apply(&mut content, change);
        if content == self.content {
            return Ok(false);
        }
        self.entry = self.sign_next(now, wall, Status::Alive, content.clone())?;
        self.content = content;
        self.bump_at = Instant::FAR_FUTURE;
        Ok(true)
    }

    fn sign_next(
        &self,
        now: Instant,
        wall: WallTime,
        status: Status,
        content: Content,
    ) -> Result<VerifiedEntry, Error> {
        let version = if self.floor >= self.entry.version {
            // Start a new run number, so that peers that saw the previous run fail can tell the two
            // runs apart.
            self.floor.next_run()
        } else {
            self.entry.version.next()
        };
        // After a step of the wall clock, a server would otherwise rank below short-lived nodes.
        let uptime = if mutant!(UptimeFromWallClock) {
            wall.since(WallTime::from_micros(version.run))
        } else {
            now.since(self.started_at)
        };
        let entry = PeerEntry {
            protocol: PROTOCOL_VERSION,
            network: self.network,
            id: self.id,
            incarnation: self.incarnation,
            version,
            updated_at: wall,
            uptime_ms: u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX),
            announce_interval_ms: self.entry.announce_interval_ms,
            status,
            content,
        };
        VerifiedEntry::sign_own(entry, &self.key)
    }

    /// Handles an entry with this node's key that was received from another node.
    pub(super) fn observe(&mut self, now: Instant, received: &VerifiedEntry) -> OwnEntryOrder {
        match received.precedence(&self.entry) {
            std::cmp::Ordering::Equal => return OwnEntryOrder::Current,
            std::cmp::Ordering::Less => return OwnEntryOrder::Older,
            std::cmp::Ordering::Greater => {}
        }
        self.floor = self.floor.max(received.version);
        if self.bump_at == Instant::FAR_FUTURE {
            if now.since(self.bump_allowed_at) > BUMP_BACKOFF_MAX {
                self.bump_backoff = BUMP_BACKOFF_MIN;
            }
            self.bump_at = now.max(self.bump_allowed_at);
            self.bump_allowed_at = self.bump_at + self.bump_backoff;
            self.bump_backoff =
                Backoff::exponential(BUMP_BACKOFF_MIN, BUMP_BACKOFF_MAX).after(self.bump_backoff);
        }
        OwnEntryOrder::Newer {
            duplicate: self.is_duplicate(now, received),
        }
    }

    fn is_duplicate(&mut self, now: Instant, received: &VerifiedEntry) -> bool {
        if received.is_departed() || received.incarnation == self.incarnation {
            return false;
        }
        let times = match self.other {
            Some((incarnation, version, times)) if incarnation == received.incarnation => {
                times + u32::from(received.version > version)
            }
            _ => 1,
        };
        self.other = Some((received.incarnation, received.version, times));
        if times < DUPLICATE_AFTER || now < self.report_allowed_at {
            return false;
        }
        self.report_allowed_at = now + DUPLICATE_REPORT_INTERVAL;
        true
    }
}

fn apply(content: &mut Content, change: LocalChange) {
    match change {
        LocalChange::SetAddresses(addresses) => content.addresses = distinct(addresses),
        LocalChange::AddTags(tags) => content.tags.extend(tags),
        LocalChange::RemoveTags(tags) => content.tags.retain(|tag| !tags.contains(tag)),
        LocalChange::SetStream(stream, info) => {
            content.streams.insert(stream, info);
        }
        LocalChange::RemoveStream(stream) => {
            content.streams.remove(&stream);
        }
        LocalChange::SetGroup(group, info) => {
            content.groups.insert(group, info);
        }
        LocalChange::RemoveGroup(group) => {
            content.groups.remove(&group);
        }
        LocalChange::SetExtension(number, data) => {
            content.extensions.insert(number, data);
        }
        LocalChange::RemoveExtension(number) => {
            content.extensions.remove(&number);
        }
    }
}

/// Removes duplicate addresses while preserving their order of preference.
fn distinct(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let mut unique = Vec::with_capacity(addresses.len());
    for address in addresses {
        if !unique.contains(&address) {
            unique.push(address);
        }
    }
    unique
}
