//! Creates and confirms one group through the bootstrap quorum, and publishes its deletions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use smalti_base::backoff::Backoff;
use smalti_base::id::{GroupId, PeerId};
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::FAILURE_TIMEOUT;
use super::io::{Config, GroupInput, GroupOutput, GroupSettings};
use super::messages::{Attempt, Obstacle, RegistrarStage, Statement, View};
use super::peers::Peers;
use super::proof::{Credential, Tombstones};
use super::waiting::Waiting;
use crate::config::Storage;
use crate::driver::{Claim, Registration, Unconfirmed};
use crate::entries::Deletions;

/// The upper limit of the random delay after concurrent attempts have refused each other.
const RETRY: Backoff = Backoff::exponential(Duration::from_millis(40), Duration::from_secs(3));
/// The timeout for the replies to an attempt. The same timeout then applies to writing the genesis
/// entry.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a candidate tries to reach members that only the catalog lists.
const ADVERTISED_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a recovered generation waits for the bootstrap quorum.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
enum CreatorPhase {
    /// No attempt begins before this instant.
    Idle(Instant),
    Attempting {
        versions: BTreeMap<PeerId, u64>,
        accepted: BTreeSet<PeerId>,
        until: Instant,
    },
    /// The group's state machine is writing the genesis entry.
    Creating(Instant),
}

/// An operator's creation, which needs no quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ForcedCreation {
    Restoring,
    Complete,
}

#[derive(Debug)]
pub(super) struct Creator {
    group: GroupId,
    settings: GroupSettings,
    credential: Credential,
    claim: Claim,
    /// When the node became a candidate or an unconfirmed member.
    since: Instant,
    phase: CreatorPhase,
    failures: u32,
    /// The sequence number of the current statement, or `None` if the statement has yet to be sent.
    pub(super) sequence: Option<u64>,
    /// The latest reply of each registrar to the current statement.
    views: BTreeMap<PeerId, View>,
    tombstones: Tombstones,
    /// The deletions that this node has verified, or has learned from its group.
    deleted: Deletions,
    /// The deletions in this node's tombstone, until a quorum has stored it.
    unpublished: Option<Deletions>,
    /// Whether the node has left the group, and remains only to publish its tombstone.
    has_left: bool,
    is_advertised: bool,
    was_registered: bool,
    is_confirmed: bool,
    forced: Option<ForcedCreation>,
    waiting: Option<Waiting>,
    pub(super) outputs: VecDeque<GroupOutput>,
}

impl Creator {
    pub(super) fn new(
        now: Instant,
        config: &Config,
        group: GroupId,
        settings: GroupSettings,
    ) -> Self {
        Self {
            group,
            credential: settings.prover.credential(config.local, config.incarnation),
            settings,
            claim: Claim::None,
            since: now,
            phase: CreatorPhase::Idle(now),
            failures: 0,
            sequence: None,
            views: BTreeMap::new(),
            tombstones: Tombstones::default(),
            deleted: Deletions::NONE,
            unpublished: None,
            has_left: false,
            is_advertised: false,
            was_registered: false,
            is_confirmed: false,
            forced: None,
            waiting: None,
            outputs: VecDeque::new(),
        }
    }

    /// Returns the current statement for `registrar`.
    pub(super) fn statement(&self, registrar: &PeerId) -> Option<Statement> {
        let attempt = match &self.phase {
            CreatorPhase::Idle(_) => None,
            CreatorPhase::Attempting { versions, .. } => Some(versions.get(registrar).copied()),
            CreatorPhase::Creating(_) => Some(None),
        };
        Some(Statement {
            sequence: self.sequence?,
            name: self.settings.name.clone(),
            storage: self.settings.storage,
            claim: self.claim.clone(),
            attempt: attempt.map(|version| Attempt { version }),
            credential: self.credential,
            deleted: self.deleted,
            tombstones: self.tombstones.clone(),
        })
    }

    /// Replaces the statement, which withdraws an attempt that has not succeeded.
    fn restate(&mut self, phase: CreatorPhase) {
        self.phase = phase;
        self.sequence = None;
        self.views.clear();
    }

    // ---- Inputs ----

    pub(super) fn handle(&mut self, now: Instant, input: GroupInput) {
        match input {
            GroupInput::Claim(claim) => {
                let is_member = |claim: &Claim| matches!(claim, Claim::Member(_));
                // Restart the timeouts only if the node is or was a member. A candidate's claim
                // changes briefly if an incompatible member connects, and the timeouts must keep
                // running in that case.
                if is_member(&claim) || is_member(&self.claim) {
                    self.since = now;
                }
                self.was_registered |= is_member(&claim);
                self.forced = self
                    .forced
                    .filter(|_| is_member(&claim) && !is_member(&self.claim));
                self.claim = claim;
                self.is_confirmed = false;
                self.restate(CreatorPhase::Idle(now));
            }
            GroupInput::Advertised(is_advertised) => {
                self.is_advertised = is_advertised;
                self.was_registered |= is_advertised;
            }
            GroupInput::Admitted => self.settings.needs_ticket = false,
            GroupInput::JoinOnly(join_only) => self.settings.join_only = join_only,
            GroupInput::Storage(storage) => {
                self.settings.storage = storage;
                self.restate(CreatorPhase::Idle(now));
            }
            GroupInput::Force { is_restore } if matches!(self.claim, Claim::Candidate) => {
                let known = self.registered_epoch().unwrap_or(0);
                let epoch = known.saturating_add(1).max(self.deleted.next_epoch());
                self.forced = Some(if is_restore {
                    ForcedCreation::Restoring
                } else {
                    ForcedCreation::Complete
                });
                self.restate(CreatorPhase::Creating(now + ATTEMPT_TIMEOUT));
                self.outputs
                    .push_back(GroupOutput::Create { epoch, is_restore });
            }
            GroupInput::Force { .. } => {}
            GroupInput::Restored => self.forced = self.forced.map(|_| ForcedCreation::Complete),
            GroupInput::Deleted(deletions) => self.publish(now, &deletions),
            GroupInput::Verified(deletions) => self.accept(now, &deletions),
        }
    }

    /// Signs a tombstone for the committed `deletions`, so that nodes that never meet a member
    /// learn of them.
    fn publish(&mut self, now: Instant, deletions: &Deletions) {
        if !self.deleted.merge(deletions) {
            return;
        }
        let tombstone = self.settings.prover.tombstone(self.deleted);
        self.tombstones.insert(self.group, &tombstone);
        self.unpublished = Some(self.deleted);
        self.restate(CreatorPhase::Idle(now));
    }

    /// Reports verified `deletions` to the group and to the registrars.
    fn accept(&mut self, now: Instant, deletions: &Deletions) {
        if self.deleted.merge(deletions) {
            let deleted = GroupOutput::Deleted(Box::new(self.deleted));
            self.outputs.push_back(deleted);
            self.restate(CreatorPhase::Idle(now));
        }
    }

    /// Continues the work of the `earlier` creator of the same group on this node.
    pub(super) fn succeed(&mut self, now: Instant, earlier: Self) {
        self.tombstones = earlier.tombstones;
        self.unpublished = earlier.unpublished;
        self.accept(now, &earlier.deleted);
    }

    /// Withdraws the node's claim, because the node has left the group.
    pub(super) fn leave(&mut self, now: Instant) {
        self.has_left = true;
        self.handle(now, GroupInput::Claim(Claim::None));
    }

    /// Returns whether the creator has no work left.
    pub(super) const fn has_ended(&self) -> bool {
        self.has_left && self.unpublished.is_none()
    }

    pub(super) fn receive(&mut self, now: Instant, config: &Config, registrar: PeerId, view: View) {
        if Some(view.sequence) != self.sequence {
            return;
        }
        if self.tombstones.merge(self.group, &view.tombstones) {
            let claims = self.tombstones.claims();
            if mutant!(config, TombstoneEndsRegistration) {
                claims.iter().for_each(|(_, it)| self.accept(now, it));
            }
            self.outputs.push_back(GroupOutput::Tombstones(claims));
            // The next statement reaches the registrars that have missed the tombstones.
            return self.restate(CreatorPhase::Idle(now));
        }
        self.was_registered |= matches!(view.obstacle, Some(Obstacle::Registered { .. }));
        self.views.insert(registrar, view);
    }

    /// Forgets what a registrar has reported on an earlier link, because it may have restarted.
    pub(super) fn forget(&mut self, registrar: &PeerId) {
        self.views.remove(registrar);
        if let CreatorPhase::Attempting { versions, .. } = &mut self.phase {
            versions.remove(registrar);
        }
    }

    // ---- Progress ----

    /// Returns whether the creator waits for a timeout or for the quorum.
    pub(super) fn is_busy(&self) -> bool {
        match &self.claim {
            Claim::Candidate => true,
            Claim::Member(own) => own.unconfirmed.is_some() && !self.is_confirmed,
            Claim::None => false,
        }
    }

    pub(super) fn retry_at(&self, now: Instant) -> Option<Instant> {
        match self.phase {
            CreatorPhase::Idle(at) if at > now => Some(at),
            _ => None,
        }
    }

    pub(super) fn update(&mut self, now: Instant, peers: &Peers, rng: &mut ChaCha8Rng) {
        if let Some(own) = self.unpublished {
            // Other members publish the same deletion, and their tombstones may evict this one.
            let is_named = |view: &View| own.origins().all(|it| view.tombstones.name(it));
            if self.has_quorum(now, peers, self.agreeing(is_named)) {
                self.unpublished = None;
            }
        }
        let waiting = match self.claim.clone() {
            _ if !self.is_busy() => None,
            Claim::Candidate => self.create(now, peers, rng),
            Claim::Member(own) => self.confirm(now, peers, &own),
            Claim::None => None,
        };
        if waiting != self.waiting {
            self.waiting.clone_from(&waiting);
            self.outputs.push_back(GroupOutput::Waiting(waiting));
        }
    }

    fn has_quorum(&self, now: Instant, peers: &Peers, agreeing: BTreeSet<PeerId>) -> bool {
        // A node that has lost its only bootstrap peer falls back to the highest-ranked nodes. That
        // quorum need not intersect the original one, so it may be unaware of an existing
        // generation. Do not use it to create a group that may already have data.
        let is_new = !self.was_registered || !matches!(self.claim, Claim::Candidate);
        let allows_fallback = self.settings.storage == Storage::InMemory && is_new;
        peers.has_quorum(
            agreeing,
            now.since(self.since) >= FAILURE_TIMEOUT,
            allows_fallback,
        )
    }

    fn agreeing(&self, agrees: impl Fn(&View) -> bool) -> BTreeSet<PeerId> {
        let views = self.views.iter().filter(|(_, view)| agrees(view));
        views.map(|(peer, _)| *peer).collect()
    }

    fn create(&mut self, now: Instant, peers: &Peers, rng: &mut ChaCha8Rng) -> Option<Waiting> {
        let is_failed = match &mut self.phase {
            CreatorPhase::Idle(retry_at) => {
                let is_due = now >= *retry_at;
                return self.query(now, peers, is_due);
            }
            CreatorPhase::Creating(until) => now >= *until,
            CreatorPhase::Attempting {
                versions,
                accepted,
                until,
            } => {
                for (peer, view) in &self.views {
                    versions.remove(peer);
                    if view.is_accepted {
                        accepted.insert(*peer);
                    }
                }
                let possible = accepted.iter().chain(versions.keys()).copied().collect();
                let accepted = accepted.clone();
                let until = *until;
                if self.has_quorum(now, peers, accepted) {
                    let epoch = self.deleted.next_epoch();
                    let is_restore = false;
                    self.outputs
                        .push_back(GroupOutput::Create { epoch, is_restore });
                    self.phase = CreatorPhase::Creating(now + ATTEMPT_TIMEOUT);
                    return None;
                }
                now >= until || !self.has_quorum(now, peers, possible)
            }
        };
        if is_failed {
            let delay = RETRY.nth(self.failures).mul_f64(rng.random());
            self.failures = self.failures.saturating_add(1);
            self.restate(CreatorPhase::Idle(now + delay));
        }
        None
    }

    /// Begins an attempt if a quorum reports that the group does not exist.
    fn query(&mut self, now: Instant, peers: &Peers, is_due: bool) -> Option<Waiting> {
        if let Some(waiting) = self.obstacle(peers) {
            return Some(waiting);
        }
        if self.settings.join_only {
            return Some(Waiting::JoinOnly);
        }
        if self.settings.needs_ticket {
            return Some(Waiting::Ticket);
        }
        let free = self.agreeing(|view| view.version.is_some());
        if !self.has_quorum(now, peers, free) {
            return self.missing_quorum(now, peers);
        }
        let waited = now.since(self.since);
        // The catalog may list a member that this quorum does not know, for example because the
        // member's registration has expired. Such a catalog entry delays the attempt but does not
        // prevent it. The entry does not prove that the group exists, because it is not signed by a
        // writer and remains after its node has failed.
        if is_due && (!self.is_advertised || waited >= ADVERTISED_TIMEOUT) {
            let views = self.views.iter();
            let versions = views.filter_map(|(peer, view)| Some((*peer, view.version?)));
            self.restate(CreatorPhase::Attempting {
                versions: versions.collect(),
                accepted: BTreeSet::new(),
                until: now + ATTEMPT_TIMEOUT,
            });
        }
        None
    }

    fn confirm(&mut self, now: Instant, peers: &Peers, own: &Registration) -> Option<Waiting> {
        let rival = self.obstacle(peers);
        let has_quorum = self.has_quorum(now, peers, self.agreeing(|view| view.is_accepted));
        self.is_confirmed = match (self.forced, own.unconfirmed) {
            (Some(ForcedCreation::Restoring), _) => return Some(Waiting::Restore),
            (Some(ForcedCreation::Complete), _) => true,
            // A recovered generation is confirmed after a timeout even without a quorum, because an
            // existing group must stay available without its bootstrap peers.
            (None, Some(Unconfirmed::Recovered)) => {
                rival.is_none() && (has_quorum || now.since(self.since) >= RECOVERY_TIMEOUT)
            }
            (None, _) => has_quorum,
        };
        if self.is_confirmed {
            self.outputs.push_back(GroupOutput::Confirm(own.generation));
            return None;
        }
        match rival {
            Some(Waiting::Members { members, .. }) => Some(Waiting::CompetingGeneration(members)),
            other => other.or_else(|| self.missing_quorum(now, peers)),
        }
    }

    /// Returns the highest epoch that any registrar reports as registered.
    fn registered_epoch(&self) -> Option<u32> {
        let epochs = self.views.values().filter_map(|view| match view.obstacle {
            Some(Obstacle::Registered { epoch, .. }) => Some(epoch),
            _ => None,
        });
        epochs.max()
    }

    // ---- Reasons ----

    /// Returns the first refusal of a listed registrar. One refusal stops the creation, even if a
    /// quorum would agree.
    fn obstacle(&self, peers: &Peers) -> Option<Waiting> {
        let mut views = self
            .views
            .iter()
            .filter(|(peer, _)| peers.listed().contains(peer));
        views.find_map(|(peer, view)| {
            Some(match view.obstacle.as_ref()? {
                Obstacle::Registered {
                    is_durable,
                    members,
                    ..
                } => Waiting::Members {
                    is_durable: *is_durable,
                    members: members[..].into(),
                },
                Obstacle::Attempt(creator) => Waiting::Attempt(*creator),
                Obstacle::Full => Waiting::TableFull(*peer),
            })
        })
    }

    /// Returns why the registrars form no quorum, or `None` if their replies are in flight.
    fn missing_quorum(&self, now: Instant, peers: &Peers) -> Option<Waiting> {
        if peers.list().entries.is_empty() {
            return Some(Waiting::Searching);
        }
        let unreachable = || {
            peers
                .unreachable()
                .into_iter()
                .take(super::messages::NAMED_MAX)
                .map(|it| it.0.into())
                .collect()
        };
        if !self.has_quorum(now, peers, peers.connected().collect()) {
            let expected = peers
                .expected()
                .filter(|it| peers.listed().len() < *it as usize);
            return Some(
                expected.map_or_else(|| Waiting::Unreachable(unreachable()), Waiting::Expected),
            );
        }
        peers
            .listed()
            .iter()
            .find_map(|peer| match peers.status(peer)?.stage {
                stage if stage.serves(self.settings.storage) => None,
                RegistrarStage::Cold => Some(Waiting::ColdStart(*peer)),
                _ => Some(Waiting::FirstSync {
                    peer: *peer,
                    unreachable: unreachable(),
                }),
            })
    }
}
