//! Peers that a node comes back to: those it was told to join through, those that it knew when it last ran, and
//! those that it has lost.
//!
//! Bootstrap peers are dialled every few seconds while nothing is heard of them, for as long as the node runs.
//! Neighbours that went away without taking leave are dialled in turn until they are heard of again, so that
//! the halves of a network that was cut in two find each other even after they have purged each other's entries.

use std::collections::VecDeque;

use smalti_base::backoff::Backoff;
use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::PeerAddr;

use super::super::config::Config;
use super::super::context::Context;
use super::super::entry::EntryVersion;

/// The most peers to join through: bootstrap peers, remembered ones, and as many that were dialled by hand.
const SEEDS_MAX: usize = 192;
/// The most lost peers remembered, the oldest forgotten first.
const LOST_MAX: usize = 64;
/// Time before the second attempt at a peer; it doubles with each failure.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// Longest time between two attempts at a bootstrap peer, on average: 4.5 s with all jitter. Where a whole
/// network restarts, its nodes find each other no sooner than they dial.
const BOOTSTRAP_BACKOFF_MAX: Duration = Duration::from_secs(3);
/// Longest time between two attempts at a peer that was dialled by hand.
const DIAL_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Longest time between two attempts at a peer that was lost, or is remembered.
const LOST_BACKOFF_MAX: Duration = Duration::from_secs(600);
/// How often it is looked whether a bootstrap peer is still there.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A peer whose entry is younger than this may be there, whatever this node's own interval: peers with default settings
/// renew theirs twice within it.
const HEARD_WITHIN_MIN: Duration = Duration::from_secs(45);
/// Attempts at a peer that was dialled by hand.
const DIAL_ATTEMPTS: u32 = 8;
/// Peers joined through at once.
const AT_ONCE_MAX: usize = 3;

pub(in super::super) struct Seeds {
    /// A peer is there whose entry is no older than this.
    heard_within: Duration,
    seeds: Vec<Seed>,
    seeds_at: Instant,
    lost: VecDeque<Lost>,
    lost_at: Instant,
}

struct Seed {
    /// Where to try. The id stands for whoever answers where the bootstrap peer was given without one.
    address: PeerAddr,
    /// The peer that has answered last, in that case. The next time it may be another.
    answered: Option<PeerId>,
    next_at: Instant,
    /// When the next attempt may begin, should the present one fail.
    retry_at: Instant,
    backoff: Duration,
    until: Until,
    /// The peer's entry when it was last lost as a neighbour: only a newer one shows that it is there.
    lost: Option<EntryVersion>,
}

/// For how long a peer is dialled.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Until {
    /// For ever, whenever nothing is heard of it: it is a bootstrap peer.
    Ever,
    /// Until it is a neighbour or so many more attempts have failed: it was dialled by hand.
    Attempts(u32),
    /// Until it is heard of: it is remembered from the node's last run.
    Heard,
    /// No longer.
    Now,
}

struct Lost {
    address: PeerAddr,
    /// The peer's entry when it was lost: a newer one shows that it can be heard of.
    version: Option<EntryVersion>,
    next_at: Instant,
    backoff: Duration,
}

impl Seeds {
    pub(super) fn new(now: Instant, local: &PeerId, config: &Config) -> Self {
        let announce_max = config
            .announce_interval
            .mul_f64(1.0 + config.announce_jitter);
        let mut seeds = Self {
            heard_within: HEARD_WITHIN_MIN.max(announce_max * 2),
            seeds: Vec::new(),
            seeds_at: Instant::FAR_FUTURE,
            lost: VecDeque::new(),
            lost_at: Instant::FAR_FUTURE,
        };
        let bootstrap = config.bootstrap.iter();
        let bootstrap = bootstrap.map(|peer| (peer.stand_in(), Until::Ever));
        let remembered = config.remembered.iter().cloned();
        let remembered = remembered.map(|peer| (peer, Until::Heard));
        for (address, until) in bootstrap.chain(remembered) {
            if address.id != *local {
                seeds.add_seed(now, address, until);
            }
        }
        seeds
    }

    /// Joins through `address` too, soon.
    pub(super) fn dial(&mut self, now: Instant, address: PeerAddr) {
        self.add_seed(now, address, Until::Attempts(DIAL_ATTEMPTS));
    }

    fn add_seed(&mut self, now: Instant, address: PeerAddr, until: Until) {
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
                if seed.until != Until::Ever {
                    seed.until = until;
                }
            }
            None if has_room => {
                self.seeds.push(Seed {
                    address,
                    answered: None,
                    next_at: now,
                    retry_at: now,
                    backoff: BACKOFF_MIN,
                    until,
                    lost: None,
                });
            }
            None => {}
        }
    }

    /// `peer` has become a neighbour.
    pub(super) fn reached(&mut self, peer: &PeerId) {
        self.seeds
            .retain(|seed| seed.until == Until::Ever || seed.address.id != *peer);
        for seed in &mut self.seeds {
            if seed.peer() == peer {
                seed.backoff = BACKOFF_MIN;
                seed.lost = None;
            }
        }
        self.forget(peer);
    }

    /// `peer` answers where whoever does was dialled.
    pub(super) fn answered(&mut self, stand_in: &PeerId, peer: PeerId) {
        let mut seeds = self.seeds.iter_mut();
        if let Some(seed) = seeds.find(|seed| seed.address.id == *stand_in) {
            seed.answered = Some(peer);
        }
    }

    /// The dial of `peer` has failed.
    pub(super) fn failed(&mut self, now: Instant, peer: &PeerId) {
        if let Some(seed) = self.seeds.iter_mut().find(|seed| seed.address.id == *peer) {
            seed.next_at = seed.retry_at.max(now);
            self.seeds_at = self.seeds_at.min(seed.next_at);
        }
    }

    /// `peer` has taken leave. A bootstrap peer is awaited: it may be about to restart.
    pub(super) fn departed(&mut self, ctx: &mut Context<'_>, peer: &PeerId) {
        self.forget(peer);
        self.dial_soon(ctx, peer);
    }

    /// Dials `peer` in about a second where it is a bootstrap peer; the result tells whether it is one that was given with
    /// its id. Another may answer in the place of one that was not.
    fn dial_soon(&mut self, ctx: &mut Context<'_>, peer: &PeerId) -> bool {
        let mut seeds = self.seeds.iter_mut();
        let Some(seed) = seeds.find(|seed| seed.peer() == peer && seed.until == Until::Ever) else {
            return false;
        };
        seed.next_at = ctx.now + ctx.jittered(BACKOFF_MIN, 0.5);
        seed.lost = version_of(ctx, peer);
        self.seeds_at = self.seeds_at.min(seed.next_at);
        seed.answered.is_none()
    }

    /// A neighbour went away without taking leave.
    pub(super) fn lost(&mut self, ctx: &mut Context<'_>, address: PeerAddr) {
        self.forget(&address.id);
        if self.dial_soon(ctx, &address.id) {
            return;
        }
        if self.lost.len() == LOST_MAX {
            self.lost.pop_front();
        }
        let version = version_of(ctx, &address.id);
        let next_at = ctx.now + BACKOFF_MIN;
        self.lost.push_back(Lost {
            address,
            version,
            next_at,
            backoff: BACKOFF_MIN,
        });
        self.lost_at = self.lost_at.min(next_at);
    }

    /// A lost peer need not be looked for any longer.
    pub(super) fn forget(&mut self, peer: &PeerId) {
        self.lost.retain(|lost| lost.address.id != *peer);
    }

    pub(super) fn deadline(&self) -> (Instant, &'static str) {
        (self.seeds_at, "bootstrap").min((self.lost_at, "lost"))
    }

    /// The peers to join through now, given who is linked, and whether those count that are being dialled.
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
            let is_present = !matches!(seed.until, Until::Attempts(_))
                && known.is_some_and(|r| {
                    // The entry of a peer that has crashed stays in the catalog for minutes.
                    !r.entry.is_departed()
                        && Some(r.version) > seed.lost
                        && ctx.records.age(ctx.now, r) <= self.heard_within
                });
            if is_present && seed.until == Until::Heard {
                seed.until = Until::Now;
                continue;
            }
            // The peer that has answered at an address before may be gone for good: a dial of it keeps nobody from dialling the address.
            let counts_dials = seed.answered.is_none();
            if is_linked(seed.peer(), counts_dials) || is_present || due.len() == AT_ONCE_MAX {
                let wait = if due.len() == AT_ONCE_MAX {
                    BACKOFF_MIN
                } else {
                    CHECK_INTERVAL
                };
                seed.next_at = ctx.now + ctx.jittered(wait, 0.5);
                continue;
            }
            due.push(seed.address_now(ctx));
            seed.retry_at = ctx.now + ctx.jittered(seed.backoff, 0.5);
            seed.next_at = seed.retry_at;
            let longest = match &mut seed.until {
                Until::Ever => BOOTSTRAP_BACKOFF_MAX,
                Until::Heard => LOST_BACKOFF_MAX,
                Until::Attempts(left) if *left > 1 => {
                    *left -= 1;
                    DIAL_BACKOFF_MAX
                }
                Until::Attempts(_) | Until::Now => {
                    seed.until = Until::Now;
                    continue;
                }
            };
            seed.backoff = Backoff::exponential(BACKOFF_MIN, longest).after(seed.backoff);
        }
        self.seeds.retain(|seed| seed.until != Until::Now);
        self.seeds_at = earliest(self.seeds.iter().map(|seed| seed.next_at));
        due
    }

    /// The lost peer to look for now, if any: one at a time.
    pub(super) fn due_lost(&mut self, ctx: &mut Context<'_>) -> Option<PeerAddr> {
        if self.lost_at > ctx.now {
            return None;
        }
        self.lost.retain(|lost| {
            let known = ctx.records.catalog().record(&lost.address.id);
            known.is_none_or(|r| !r.entry.is_departed() && Some(r.entry.version()) <= lost.version)
        });
        let position = self.lost.iter().position(|lost| lost.next_at <= ctx.now);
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
            // One at a time: a network of which half is gone is not to be busy with dialling it.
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
        self.answered.as_ref().unwrap_or(&self.address.id)
    }

    /// Where to try: what the peer has said last, and what was given.
    fn address_now(&self, ctx: &Context<'_>) -> PeerAddr {
        let Some(mut address) = ctx.records.address_of(&self.address.id) else {
            return self.address.clone();
        };
        for given in &self.address.addresses {
            if !address.addresses.contains(given) {
                address.addresses.insert(0, *given);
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
