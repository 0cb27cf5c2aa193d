//! The peers that a node redials: bootstrap peers, peers from its previous run, and lost
//! neighbours.
//!
//! A bootstrap peer is dialled every few seconds whenever it has no fresh entry, for as long as the
//! node runs. Neighbours that disconnected without a leave message are dialled round-robin until
//! they renew their entries. This lets the two sides of a partition reconnect even after they have
//! purged each other's entries.

use std::cmp::Reverse;
use std::collections::VecDeque;

use smalti_base::backoff::Backoff;
use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::PeerAddr;

use super::super::config::Config;
use super::super::context::Context;
use super::super::entry::EntryVersion;
use super::super::uptime::Weight;

/// The maximum number of seeds. A *seed* is a bootstrap peer, a peer from the previous run or a
/// manually dialled peer, and the limit allows for 64 of each kind.
const SEEDS_MAX: usize = 192;
/// The maximum number of lost peers that are tracked. Short-lived peers are evicted first.
const LOST_MAX: usize = 64;
/// The initial redial backoff, which doubles after each failure.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The maximum redial backoff for a bootstrap peer, before jitter. Jitter adds up to 50 %, so two
/// dials are at most 4.5 s apart. The backoff is short because it determines how soon the nodes
/// find each other after the whole network has restarted.
const BOOTSTRAP_BACKOFF_MAX: Duration = Duration::from_secs(3);
/// The maximum backoff for a manually dialled peer.
const DIAL_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// The maximum backoff for a lost or remembered peer.
const LOST_BACKOFF_MAX: Duration = Duration::from_secs(600);
/// The interval at which the presence of a bootstrap peer is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The number of attempts for a manually dialled peer.
const DIAL_ATTEMPTS: u32 = 8;
/// The maximum number of seeds that are dialled at the same time.
const CONCURRENT_DIALS_MAX: usize = 3;

pub(in super::super) struct Seeds {
    seeds: Vec<Seed>,
    seeds_at: Instant,
    lost: VecDeque<LostPeer>,
    lost_at: Instant,
}

struct Seed {
    /// The address to dial. For a bootstrap peer without an id, the id is a placeholder.
    address: PeerAddr,
    /// The peer that last responded at the address of a seed without an id. Another peer may
    /// respond next time.
    identified: Option<PeerId>,
    next_at: Instant,
    /// The earliest time of the next attempt if the current one fails.
    retry_at: Instant,
    backoff: Duration,
    expiry: SeedExpiry,
    /// Whether a dial has failed, or was repeated because it has produced no link.
    has_failed: bool,
    /// Whether the seed was dialled or found present, instead of waiting for a free dial.
    has_had_turn: bool,
    /// The version that the peer's entry had when this node last lost the peer as a neighbour. Only
    /// a newer entry indicates that the peer is alive.
    lost: Option<EntryVersion>,
}

/// The condition under which a seed is no longer dialled.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SeedExpiry {
    /// A bootstrap peer, which is dialled whenever it has no fresh entry.
    Never,
    /// A manually dialled peer, which is dialled until it is a neighbour or this many attempts have
    /// failed.
    Attempts(u32),
    /// A peer from the previous run, which is dialled until it has a fresh entry.
    WhenDiscovered,
    /// A seed that is about to be removed.
    Now,
}

struct LostPeer {
    address: PeerAddr,
    /// The version of the peer's entry when it was lost. A newer entry shows that the peer is
    /// reachable.
    version: Option<EntryVersion>,
    /// The peer's weight when it was lost. Its entry may have been purged since.
    weight: Weight,
    next_at: Instant,
    backoff: Duration,
}

impl Seeds {
    pub(super) fn new(now: Instant, local: &PeerId, config: &Config) -> Self {
        let mut seeds = Self {
            seeds: Vec::new(),
            seeds_at: Instant::FAR_FUTURE,
            lost: VecDeque::new(),
            lost_at: Instant::FAR_FUTURE,
        };
        let bootstrap = config.bootstrap.iter();
        let bootstrap = bootstrap.map(|peer| (peer.peer_or_placeholder(), SeedExpiry::Never));
        let remembered = config.remembered.iter().cloned();
        let remembered = remembered.map(|peer| (peer, SeedExpiry::WhenDiscovered));
        for (address, expiry) in bootstrap.chain(remembered) {
            if address.id != *local {
                seeds.add_seed(now, address, expiry);
            }
        }
        seeds
    }

    /// Adds a manually dialled peer, which is due immediately.
    pub(super) fn dial(&mut self, now: Instant, address: PeerAddr) {
        self.add_seed(now, address, SeedExpiry::Attempts(DIAL_ATTEMPTS));
    }

    fn add_seed(&mut self, now: Instant, address: PeerAddr, expiry: SeedExpiry) {
        self.seeds_at = self.seeds_at.min(now);
        let has_room = self.seeds.len() < SEEDS_MAX;
        match self
            .seeds
            .iter_mut()
            .find(|seed| seed.address.id == address.id)
        {
            Some(seed) => {
                for other in address.addresses {
                    if !seed.address.addresses.contains(&other) {
                        seed.address.addresses.insert(0, other);
                    }
                }
                seed.address
                    .addresses
                    .truncate(smalti_base::wire::ADDRESSES_MAX);
                if !address.hosts.is_empty() {
                    seed.address.hosts = address.hosts;
                }
                seed.next_at = now;
                seed.backoff = BACKOFF_MIN;
                if seed.expiry != SeedExpiry::Never {
                    seed.expiry = expiry;
                }
            }
            None if has_room => {
                self.seeds.push(Seed {
                    address,
                    identified: None,
                    next_at: now,
                    retry_at: now,
                    backoff: BACKOFF_MIN,
                    has_failed: false,
                    has_had_turn: false,
                    expiry,
                    lost: None,
                });
            }
            None => {}
        }
    }

    /// Records that `peer` has become a neighbour.
    pub(super) fn reached(&mut self, peer: &PeerId) {
        self.seeds
            .retain(|seed| seed.expiry == SeedExpiry::Never || seed.address.id != *peer);
        for seed in &mut self.seeds {
            if seed.peer() == peer {
                seed.backoff = BACKOFF_MIN;
                seed.lost = None;
            }
        }
        self.forget(peer);
    }

    /// Records that `peer` has responded to the dial of a placeholder id.
    pub(super) fn identified(&mut self, placeholder: &PeerId, peer: PeerId) {
        let mut seeds = self.seeds.iter_mut();
        if let Some(seed) = seeds.find(|seed| seed.address.id == *placeholder) {
            seed.identified = Some(peer);
        }
    }

    pub(super) fn has_bootstrap_failed(&self) -> bool {
        let mut bootstrap = self
            .seeds
            .iter()
            .filter(|it| it.expiry == SeedExpiry::Never);
        bootstrap.all(|seed| seed.has_failed)
    }

    /// Returns whether a seed still waits for its first dial.
    pub(super) fn has_untried(&self) -> bool {
        self.seeds.iter().any(|seed| !seed.has_had_turn)
    }

    /// Records that the dial of `peer` has failed.
    pub(super) fn failed(&mut self, now: Instant, peer: &PeerId) {
        if let Some(seed) = self.seeds.iter_mut().find(|seed| seed.address.id == *peer) {
            seed.has_failed = true;
            seed.next_at = seed.retry_at.max(now);
            self.seeds_at = self.seeds_at.min(seed.next_at);
        }
    }

    /// Records that `peer` has left. A bootstrap peer is redialled, because it may be restarting.
    pub(super) fn departed(&mut self, ctx: &mut Context<'_>, peer: &PeerId) {
        self.forget(peer);
        self.dial_soon(ctx, peer);
    }

    /// Schedules a dial in about one second if `peer` is a bootstrap peer.
    ///
    /// Returns whether `peer` is a bootstrap peer that was configured with its id. A bootstrap peer
    /// that was configured only by address does not count, because a different peer may respond at
    /// that address.
    fn dial_soon(&mut self, ctx: &mut Context<'_>, peer: &PeerId) -> bool {
        let mut seeds = self.seeds.iter_mut();
        let Some(seed) = seeds.find(|seed| seed.peer() == peer && seed.expiry == SeedExpiry::Never)
        else {
            return false;
        };
        seed.next_at = ctx.now + ctx.jittered(BACKOFF_MIN, 0.5);
        seed.lost = version_of(ctx, peer);
        self.seeds_at = self.seeds_at.min(seed.next_at);
        seed.identified.is_none()
    }

    /// Records that a neighbour has disconnected without a leave message.
    pub(super) fn lost(&mut self, ctx: &mut Context<'_>, address: PeerAddr) {
        self.forget(&address.id);
        if self.dial_soon(ctx, &address.id) {
            return;
        }
        if self.lost.len() == LOST_MAX
            && let Some(position) = (0..LOST_MAX).min_by_key(|it| self.lost[*it].weight)
        {
            self.lost.remove(position);
        }
        // The weight ignores that the entry may have become overdue while the link timed out.
        let record = ctx.records.catalog().record(&address.id);
        let uptime = record.map_or(Duration::ZERO, |record| record.entry.announced_uptime());
        let version = version_of(ctx, &address.id);
        let next_at = ctx.now + BACKOFF_MIN;
        self.lost.push_back(LostPeer {
            address,
            version,
            weight: Weight::of_uptime(uptime),
            next_at,
            backoff: BACKOFF_MIN,
        });
        self.lost_at = self.lost_at.min(next_at);
    }

    /// Stops redialling a lost peer.
    pub(super) fn forget(&mut self, peer: &PeerId) {
        self.lost.retain(|lost| lost.address.id != *peer);
    }

    pub(super) fn deadline(&self) -> (Instant, &'static str) {
        (self.seeds_at, "bootstrap").min((self.lost_at, "lost"))
    }

    /// Returns the seeds to dial now. The second argument of `is_linked` specifies whether a dial
    /// in progress counts as a link.
    pub(super) fn due_seeds(
        &mut self,
        ctx: &mut Context<'_>,
        is_linked: impl Fn(&PeerId, bool) -> bool,
    ) -> Vec<PeerAddr> {
        let mut due = Vec::new();
        if self.seeds_at > ctx.now {
            return due;
        }
        for seed in &mut self.seeds {
            if seed.next_at > ctx.now {
                continue;
            }
            let known = ctx.records.catalog().record(seed.peer());
            let is_present = !matches!(seed.expiry, SeedExpiry::Attempts(_))
                && known.is_some_and(|r| {
                    // The presence of an entry does not show that the peer is alive, because the
                    // entry of a crashed peer stays in the catalog for minutes.
                    !r.entry.is_departed()
                        && Some(r.version) > seed.lost
                        && ctx.records.age(ctx.now, r) <= 2 * r.entry.announce_interval_max()
                });
            if is_present && seed.expiry == SeedExpiry::WhenDiscovered {
                seed.expiry = SeedExpiry::Now;
                continue;
            }
            // If the seed has no configured id, dial its address even while the peer that last
            // responded there is being dialled by id. That peer may have been removed permanently,
            // and another peer may now use the address.
            let counts_dials = seed.identified.is_none();
            let is_reached = is_linked(seed.peer(), counts_dials) || is_present;
            let must_wait = due.len() == CONCURRENT_DIALS_MAX;
            seed.has_had_turn |= is_reached || !must_wait;
            if is_reached || must_wait {
                let wait = if must_wait {
                    BACKOFF_MIN
                } else {
                    CHECK_INTERVAL
                };
                seed.next_at = ctx.now + ctx.jittered(wait, 0.5);
                continue;
            }
            due.push(seed.current_address(ctx));
            seed.has_failed |= seed.backoff > BACKOFF_MIN;
            seed.retry_at = ctx.now + ctx.jittered(seed.backoff, 0.5);
            seed.next_at = seed.retry_at;
            let longest = match &mut seed.expiry {
                SeedExpiry::Never => BOOTSTRAP_BACKOFF_MAX,
                SeedExpiry::WhenDiscovered => LOST_BACKOFF_MAX,
                SeedExpiry::Attempts(left) if *left > 1 => {
                    *left -= 1;
                    DIAL_BACKOFF_MAX
                }
                SeedExpiry::Attempts(_) | SeedExpiry::Now => {
                    seed.expiry = SeedExpiry::Now;
                    continue;
                }
            };
            seed.backoff = Backoff::exponential(BACKOFF_MIN, longest).after(seed.backoff);
        }
        self.seeds.retain(|seed| seed.expiry != SeedExpiry::Now);
        self.seeds_at = earliest(self.seeds.iter().map(|seed| seed.next_at));
        due
    }

    /// Returns the next lost peer to dial, if one is due.
    pub(super) fn due_lost(&mut self, ctx: &mut Context<'_>) -> Option<PeerAddr> {
        if self.lost_at > ctx.now {
            return None;
        }
        self.lost.retain(|lost| {
            let known = ctx.records.catalog().record(&lost.address.id);
            known.is_none_or(|r| !r.entry.is_departed() && Some(r.entry.version()) <= lost.version)
        });
        let now = ctx.now;
        let due = (0..self.lost.len()).filter(|it| self.lost[*it].next_at <= now);
        let position = if ctx.prefers_long_lived() {
            due.min_by_key(|it| Reverse(self.lost[*it].weight))
        } else {
            due.min()
        };
        let due = position
            .and_then(|position| self.lost.remove(position))
            .map(|mut lost| {
                lost.next_at = ctx.now + ctx.jittered(lost.backoff, 0.5);
                lost.backoff =
                    Backoff::exponential(BACKOFF_MIN, LOST_BACKOFF_MAX).after(lost.backoff);
                let address = lost.address.clone();
                self.lost.push_back(lost);
                address
            });
        self.lost_at = earliest(self.lost.iter().map(|lost| lost.next_at));
        if self.lost_at < Instant::FAR_FUTURE {
            // Dial one peer at a time, so that losing half of the network does not cause a dial
            // storm.
            self.lost_at = self.lost_at.max(ctx.now + BACKOFF_MIN);
        }
        due
    }

    pub(super) fn check_invariants(&self) {
        assert!(
            self.seeds.len() <= SEEDS_MAX && self.lost.len() <= LOST_MAX,
            "too many seeds"
        );
    }
}

impl Seed {
    fn peer(&self) -> &PeerId {
        self.identified.as_ref().unwrap_or(&self.address.id)
    }

    /// Returns the addresses from the peer's latest entry combined with the configured addresses.
    fn current_address(&self, ctx: &Context<'_>) -> PeerAddr {
        let Some(mut address) = ctx.records.address_of(&self.address.id) else {
            return self.address.clone();
        };
        for configured in &self.address.addresses {
            if !address.addresses.contains(configured) {
                address.addresses.insert(0, *configured);
            }
        }
        address.addresses.truncate(smalti_base::wire::ADDRESSES_MAX);
        address.hosts.clone_from(&self.address.hosts);
        address
    }
}

fn version_of(ctx: &Context<'_>, peer: &PeerId) -> Option<EntryVersion> {
    let record = ctx.records.catalog().record(peer);
    record.map(|record| record.version)
}

fn earliest(instants: impl Iterator<Item = Instant>) -> Instant {
    instants.min().unwrap_or(Instant::FAR_FUTURE)
}
