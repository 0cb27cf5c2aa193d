//! Creates and confirms one group through the bootstrap quorum, and publishes its deletions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use smalti_base::backoff::Backoff;
use smalti_base::id::{GroupId, PeerId};
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::io::{Config, GroupInput, GroupOutput, GroupSettings};
use super::messages::{Attempt, NAMED_MAX, Obstacle, RegistrarStage, Statement, View, VoterReport};
use super::peers::Peers;
use super::proof::{Credential, Tombstones};
use super::waiting::Waiting;
use super::{FAILURE_TIMEOUT, LINK_TIMEOUT};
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

/// A creation by an operator or by `recover_after`, which needs no quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ForcedCreation {
    Restoring,
    Complete,
}

/// A wait for unreachable nodes, which `recover_after` ends.
#[derive(Clone, Copy, Debug)]
struct Blocked {
    since: Instant,
    /// Whether the latest reason has named a member that was recently alive.
    names_member: bool,
    /// When the creation is forced, once the wait has lasted long enough.
    ends_at: Option<Instant>,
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
    /// The voters, while this node leads the group in memory.
    pub(super) voters: Option<VoterReport>,
    blocked: Option<Blocked>,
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
            voters: None,
            blocked: None,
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
                    self.blocked = None;
                }
                self.forced = self
                    .forced
                    .filter(|_| is_member(&claim) && !is_member(&self.claim));
                self.claim = claim;
                self.is_confirmed = false;
                self.restate(CreatorPhase::Idle(now));
            }
            GroupInput::Advertised(is_advertised) => self.is_advertised = is_advertised,
            GroupInput::Voters(voters) => self.voters = voters,
            GroupInput::Admitted => self.settings.needs_ticket = false,
            GroupInput::JoinOnly(join_only) => self.settings.join_only = join_only,
            GroupInput::Storage(storage) => {
                self.settings.storage = storage;
                self.restate(CreatorPhase::Idle(now));
            }
            GroupInput::Force { is_restore } => {
                let known = self.registered_epoch().unwrap_or(0);
                let epoch = known.saturating_add(1).max(self.deleted.next_epoch());
                let forced = if is_restore {
                    ForcedCreation::Restoring
                } else {
                    ForcedCreation::Complete
                };
                self.force(now, epoch, forced);
            }
            GroupInput::Restored => self.forced = self.forced.map(|_| ForcedCreation::Complete),
            GroupInput::Deleted(deletions) => self.publish(now, &deletions),
            GroupInput::Verified(deletions) => self.accept(now, &deletions),
        }
    }

    /// Creates the group without a quorum. If the node has lost its quorum between the creation and
    /// the confirmation, it confirms its own generation instead.
    fn force(&mut self, now: Instant, epoch: u32, forced: ForcedCreation) {
        let is_restore = forced == ForcedCreation::Restoring;
        match self.claim {
            Claim::Candidate => {
                self.forced = Some(forced);
                self.restate(CreatorPhase::Creating(now + ATTEMPT_TIMEOUT));
                self.outputs
                    .push_back(GroupOutput::Create { epoch, is_restore });
            }
            Claim::Member(_) if !is_restore => self.forced = self.forced.or(Some(forced)),
            _ => {}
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
        let retry_at = match self.phase {
            CreatorPhase::Idle(at) => Some(at),
            _ => None,
        };
        let ends_at = self.blocked.and_then(|it| it.ends_at);
        let times = retry_at.into_iter().chain(ends_at);
        times.filter(|at| *at > now).min()
    }

    pub(super) fn update(
        &mut self,
        now: Instant,
        config: &Config,
        peers: &Peers,
        rng: &mut ChaCha8Rng,
    ) {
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
            Claim::Member(own) => self.confirm(now, config, peers, &own),
            Claim::None => None,
        };
        if let Some(waiting) = &waiting {
            self.apply_recover_after(now, config, peers, waiting, rng);
        }
        if waiting != self.waiting {
            self.waiting.clone_from(&waiting);
            self.outputs.push_back(GroupOutput::Waiting(waiting));
        }
    }

    /// Forces the creation once the node has waited for unreachable nodes for `recover_after`.
    fn apply_recover_after(
        &mut self,
        now: Instant,
        config: &Config,
        peers: &Peers,
        waiting: &Waiting,
        rng: &mut ChaCha8Rng,
    ) {
        let may_create = !self.settings.join_only
            && !self.settings.needs_ticket
            && peers.connected().count() >= peers.expected().unwrap_or(0) as usize;
        let recover_after = self.settings.recover_after.filter(|_| may_create);
        let earlier = self.blocked.take();
        let (names_member, earlier) = match waiting {
            Waiting::Members {
                is_durable: false,
                members,
            }
            | Waiting::CompetingGeneration(members) => (!members.is_empty(), earlier),
            Waiting::MissingVoters(_) => (false, earlier),
            // The member that a lost registrar has named may still be alive, so the wait restarts.
            Waiting::Unreachable(_) | Waiting::FirstSync { .. } => {
                (false, earlier.filter(|it| !it.names_member))
            }
            _ => return,
        };
        let Some(recover_after) = recover_after else {
            return;
        };
        let since = earlier.map_or(now, |it| it.since);
        // Safety: a member that a registrar has recently heard is running, whatever the timeout.
        let is_over = now.since(since) >= recover_after.max(FAILURE_TIMEOUT)
            && (!names_member || mutant!(config, RecoverAfterIgnoresMembers));
        // All candidates reach the timeout together. The random delay lets them join the first one.
        let ends_at = is_over.then(|| {
            let ends_at = earlier.and_then(|it| it.ends_at);
            ends_at.unwrap_or_else(|| now + RETRY.nth(u32::MAX).mul_f64(rng.random()))
        });
        if ends_at.is_some_and(|at| now >= at) {
            // The epoch is not raised, so a generation that was only partitioned can still win.
            return self.force(now, self.deleted.next_epoch(), ForcedCreation::Complete);
        }
        self.blocked = Some(Blocked {
            since,
            names_member,
            ends_at,
        });
    }

    fn has_quorum(&self, now: Instant, peers: &Peers, agreeing: BTreeSet<PeerId>) -> bool {
        peers.has_quorum(agreeing, now.since(self.since) >= FAILURE_TIMEOUT)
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
        // member has not registered yet. Such a catalog entry delays the attempt but does not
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

    fn confirm(
        &mut self,
        now: Instant,
        config: &Config,
        peers: &Peers,
        own: &Registration,
    ) -> Option<Waiting> {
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
            // Safety: the first write would have one copy, although other writers have asked for
            // the group. The wait is limited, because a candidate may lack a ticket or a
            // connection.
            (None, _) if has_quorum && self.awaits_candidate(now, config) => return None,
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

    fn awaits_candidate(&self, now: Instant, config: &Config) -> bool {
        let mut views = self.views.values();
        views.any(|view| matches!(view.obstacle, Some(Obstacle::Attempt(_))))
            && now.since(self.since) < LINK_TIMEOUT
            && !mutant!(config, CandidatesNotAwaited)
    }

    /// Returns the highest epoch that any registrar reports as registered.
    fn registered_epoch(&self) -> Option<u32> {
        let epochs = self.views.values().filter_map(|view| match view.obstacle {
            Some(Obstacle::Registered { epoch, .. } | Obstacle::Silent { epoch, .. }) => {
                Some(epoch)
            }
            _ => None,
        });
        epochs.max()
    }

    // ---- Reasons ----

    /// Returns a refusal of a listed registrar. One refusal stops the creation, even if a quorum
    /// would agree.
    fn obstacle(&self, peers: &Peers) -> Option<Waiting> {
        let views = self.views.iter();
        let refusing =
            views.filter(|(peer, view)| peers.listed().contains(peer) && !view.is_accepted);
        let reasons = refusing.filter_map(|(peer, view)| {
            Some(match view.obstacle.as_ref()? {
                Obstacle::Registered {
                    is_durable,
                    members,
                    ..
                } => Waiting::Members {
                    is_durable: *is_durable,
                    members: members[..].into(),
                },
                Obstacle::Silent { voters, .. } => Waiting::MissingVoters(voters[..].into()),
                Obstacle::Attempt(creator) => Waiting::Attempt(*creator),
                Obstacle::Full => Waiting::TableFull(*peer),
            })
        });
        // Safety: the reason decides whether a creation can be forced, so a registrar that still
        // hears a member overrides one that does not.
        reasons.min_by_key(|reason| !reason.names_live_node())
    }

    /// Returns why the registrars form no quorum, or `None` if their replies are in flight.
    fn missing_quorum(&self, now: Instant, peers: &Peers) -> Option<Waiting> {
        let statuses = || {
            let listed = peers.listed().iter();
            listed.filter_map(|peer| Some((*peer, peers.status(peer)?)))
        };
        let unreachable = || {
            let named = peers.describe_unreachable().take(NAMED_MAX);
            named.map(Into::into).collect()
        };
        let is_searching =
            statuses().any(|(_, it)| it.list.entries.is_empty()) && peers.unreachable().is_empty();
        if peers.list().entries.is_empty() || is_searching {
            return Some(Waiting::Searching);
        }
        if !self.has_quorum(now, peers, peers.connected().collect()) {
            let expected = peers
                .expected()
                .filter(|it| peers.listed().len() < *it as usize);
            return Some(
                expected.map_or_else(|| Waiting::Unreachable(unreachable()), Waiting::Expected),
            );
        }
        statuses().find_map(|(peer, status)| match status.stage {
            RegistrarStage::Serving => None,
            RegistrarStage::Cold => Some(Waiting::ColdStart(peer)),
            RegistrarStage::Syncing | RegistrarStage::Partial => Some(Waiting::FirstSync {
                peer,
                unreachable: unreachable(),
            }),
        })
    }
}
