//! The state of one peer: the wanted bonds, the link and the dial schedule.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::{GroupId, PeerId};
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::ProofKey;

use super::config::Config;
use super::io::{Event, LinkId, Output, Stats, UnbondReason};
use super::link::{BondLink, LinkClosure};
use super::proof::WriteGuard;

/// The state that all peers of [`Bonds`](super::Bonds) share.
pub(super) struct BondsContext {
    pub(super) local: PeerId,
    pub(super) config: Config,
    pub(super) rng: ChaCha8Rng,
    /// The groups that this node is in.
    pub(super) groups: BTreeMap<GroupId, BondKeys>,
    /// The groups in which this node is a leaf.
    pub(super) leaf_in: BTreeSet<GroupId>,
    pub(super) outputs: VecDeque<Output>,
    pub(super) stats: Stats,
}

/// The keys with which this node creates and verifies proofs in one group.
pub(super) struct BondKeys {
    pub(super) key: ProofKey,
    pub(super) write: WriteGuard,
    pub(super) kind: Membership,
}

/// The kind of this node's membership in a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Membership {
    /// The node bonds with every peer that knows the group key.
    Open,
    /// The node bonds only with peers that also have a valid ticket.
    ByTicket,
    /// The node has left the group, and only accepts offers.
    Departed,
}

impl BondKeys {
    pub(super) fn is_departed(&self) -> bool {
        self.kind == Membership::Departed
    }

    pub(super) fn requires_tickets(&self) -> bool {
        self.kind == Membership::ByTicket
    }
}

impl BondsContext {
    /// Returns whether this node is a current member, and therefore offers bonds in the group.
    fn is_member(&self, group: &GroupId) -> bool {
        self.groups
            .get(group)
            .is_some_and(|keys| !keys.is_departed())
    }

    fn requires_tickets(&self, group: &GroupId) -> bool {
        self.groups
            .get(group)
            .is_some_and(BondKeys::requires_tickets)
    }

    pub(super) fn event(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    pub(super) fn random_up_to(&mut self, max: Duration) -> Duration {
        let nanos = u64::try_from(max.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(self.rng.random_range(0..=nanos))
    }
}

/// The groups in which this node wants a bond with a peer. These are the groups that both nodes are
/// known to be in, except those in which a proof has failed or both nodes are leaves.
#[derive(Debug, Default)]
pub(super) struct Interest {
    named: BTreeSet<GroupId>,
    /// The groups in which the peer is a leaf.
    leaf_in: BTreeSet<GroupId>,
    /// The groups in which a bond is wanted even if the catalog does not list the peer.
    targeted: BTreeSet<GroupId>,
    distrusted: BTreeSet<GroupId>,
    /// Whether the peer has a valid ticket, for each group that requires one. The value is `None`
    /// while the validation is pending.
    admitted: BTreeMap<GroupId, Option<bool>>,
    wanted: BTreeSet<GroupId>,
}

impl Interest {
    pub(super) const fn wanted(&self) -> &BTreeSet<GroupId> {
        &self.wanted
    }

    fn set_named(&mut self, named: BTreeSet<GroupId>, shared: &BondsContext) {
        self.named = named;
        self.distrusted.clear();
        let all = self.named.union(&self.targeted).copied();
        self.wanted = all.filter(|it| self.is_wanted(it, shared)).collect();
    }

    /// Returns whether the peer is admitted to the group, or `None` if its tickets have not been
    /// validated yet.
    pub(super) fn is_admitted(&self, group: &GroupId, shared: &BondsContext) -> Option<bool> {
        if shared.requires_tickets(group) {
            self.admitted.get(group).copied().flatten()
        } else {
            Some(true)
        }
    }

    /// Marks the peer's tickets for `group` as pending validation. Returns whether a validation
    /// must be requested.
    pub(super) fn request_validation(&mut self, group: GroupId, shared: &BondsContext) -> bool {
        let is_new = shared.requires_tickets(&group) && !self.admitted.contains_key(&group);
        if is_new {
            self.admitted.insert(group, None);
        }
        is_new
    }

    pub(super) fn is_target(&self, group: GroupId) -> bool {
        self.targeted.contains(&group)
    }

    /// Resets the state of `group` after this node has joined or left it.
    fn membership_changed(&mut self, group: GroupId, shared: &BondsContext) {
        self.distrusted.remove(&group);
        self.admitted.remove(&group);
        self.update(group, shared);
    }

    pub(super) fn distrust(&mut self, group: GroupId, shared: &BondsContext) {
        self.distrusted.insert(group);
        self.update(group, shared);
    }

    pub(super) fn trust(&mut self, group: GroupId, shared: &BondsContext) {
        if self.distrusted.remove(&group) {
            self.update(group, shared);
        }
    }

    fn update(&mut self, group: GroupId, shared: &BondsContext) {
        if self.is_wanted(&group, shared) {
            self.wanted.insert(group);
        } else {
            self.wanted.remove(&group);
        }
    }

    /// Returns whether the bond in `group` is unnecessary, because both nodes are leaves.
    fn is_omitted(&self, group: &GroupId, shared: &BondsContext) -> bool {
        self.leaf_in.contains(group)
            && shared.leaf_in.contains(group)
            && !self.targeted.contains(group)
    }

    fn is_wanted(&self, group: &GroupId, shared: &BondsContext) -> bool {
        (self.named.contains(group) || self.targeted.contains(group))
            && shared.is_member(group)
            && !self.is_omitted(group, shared)
            && !self.distrusted.contains(group)
            && self.is_admitted(group, shared) == Some(true)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dial {
    /// No dial is needed.
    Idle,
    /// The peer is dialed at this time.
    Waiting(Instant),
    /// A dial is in progress.
    InProgress,
}

pub(super) struct BondPeer {
    pub(super) id: PeerId,
    pub(super) interest: Interest,
    /// The groups in which the bond was omitted at the last change.
    pub(super) omitted: BTreeSet<GroupId>,
    pub(super) link: Option<BondLink>,
    pub(super) dial: Dial,
    /// The number of consecutive failed dials and links.
    failures: u32,
    /// Whether the wanted bonds or the link have changed, so that offers may be due before any
    /// deadline.
    offers_due: bool,
    /// The deadline that is registered in [`Bonds`](super::Bonds).
    pub(super) deadline: Instant,
}

impl BondPeer {
    pub(super) fn new(id: PeerId) -> Self {
        Self {
            id,
            interest: Interest::default(),
            omitted: BTreeSet::new(),
            link: None,
            dial: Dial::Idle,
            failures: 0,
            offers_due: false,
            deadline: Instant::FAR_FUTURE,
        }
    }

    /// Returns whether this peer has no state worth retaining.
    pub(super) fn is_unused(&self) -> bool {
        let Interest {
            named, targeted, ..
        } = &self.interest;
        let is_listed = !named.is_empty() || !targeted.is_empty();
        !is_listed && self.link.is_none() && self.dial == Dial::Idle
    }

    /// Returns whether the peer has a link on which no bond is established or wanted.
    pub(super) fn is_guest(&self) -> bool {
        let link = self.link.as_ref();
        self.interest.wanted.is_empty() && link.is_some_and(|link| link.bonded() == 0)
    }

    pub(super) fn set_named(
        &mut self,
        named: BTreeSet<GroupId>,
        leaf_in: BTreeSet<GroupId>,
        shared: &BondsContext,
    ) {
        self.interest.leaf_in = leaf_in;
        self.interest.set_named(named, shared);
        self.offers_due = true;
    }

    /// Updates the bond in `group` after this node has become a leaf or has ceased to be one.
    pub(super) fn leaf_changed(&mut self, group: GroupId, shared: &BondsContext) {
        self.interest.update(group, shared);
        self.offers_due = true;
    }

    /// Ends the bonds in which both nodes have just become leaves. A bond that the peer offers
    /// later remains, because the peer has then ceased to be a leaf before the catalog shows it.
    fn end_omitted_bonds(&mut self, shared: &mut BondsContext) {
        let groups = self.interest.leaf_in.iter().copied();
        let omitted = groups.filter(|it| self.interest.is_omitted(it, shared));
        let before = std::mem::replace(&mut self.omitted, omitted.collect());
        if let Some(link) = &mut self.link {
            for &group in self.omitted.difference(&before) {
                link.leave(group, shared);
            }
        }
    }

    /// Updates the bond in `group` after this node has joined or left the group.
    pub(super) fn membership_changed(&mut self, group: GroupId, shared: &mut BondsContext) {
        self.offers_due = true;
        self.interest.membership_changed(group, shared);
        if let Some(link) = &mut self.link
            && !shared.groups.contains_key(&group)
        {
            link.leave(group, shared);
        }
    }

    /// Sets whether a bond in `group` is wanted regardless of the catalog.
    pub(super) fn seek(&mut self, group: GroupId, is_target: bool, shared: &mut BondsContext) {
        let has_changed = if is_target {
            self.interest.targeted.insert(group)
        } else {
            self.interest.targeted.remove(&group)
        };
        if has_changed {
            self.offers_due = true;
            self.interest.update(group, shared);
        }
        // End a bond that was wanted only because of a `Seek` input. If the peer is a current
        // member and the catalog is merely out of date, the peer immediately offers a new bond. A
        // peer that has left the group sends no offer.
        if has_changed && !is_target && !self.interest.named.contains(&group) {
            self.end_bond(group, shared);
        }
    }

    /// Applies the result of validating the peer's tickets for `group`.
    pub(super) fn admit(
        &mut self,
        now: Instant,
        group: GroupId,
        is_admitted: Option<bool>,
        shared: &mut BondsContext,
    ) {
        self.offers_due = true;
        match is_admitted {
            Some(_) => drop(self.interest.admitted.insert(group, is_admitted)),
            // The tickets are validated again if the bond is still of interest.
            None => drop(self.interest.admitted.remove(&group)),
        }
        self.interest.update(group, shared);
        let Some(link) = &mut self.link else {
            return;
        };
        let result = match is_admitted {
            Some(true) => link.admitted(now, group, &mut self.interest, shared),
            Some(false) | None => {
                link.rejected(now, group, shared);
                Ok(())
            }
        };
        if let Err(closing) = result {
            self.close_link(closing, shared);
        }
    }

    /// Requests the validation of the peer's tickets in each group that requires them.
    fn request_validation(&mut self, shared: &mut BondsContext) {
        let peer = self.id;
        let all = self.interest.named.union(&self.interest.targeted).copied();
        let all: Vec<GroupId> = all.filter(|it| shared.requires_tickets(it)).collect();
        for group in all {
            if self.interest.request_validation(group, shared) {
                shared
                    .outputs
                    .push_back(Output::ValidateTickets { group, peer });
            }
        }
    }

    /// Ends the bond in `group`.
    pub(super) fn end_bond(&mut self, group: GroupId, shared: &mut BondsContext) {
        self.offers_due = true;
        if let Some(link) = &mut self.link {
            link.leave(group, shared);
        }
    }

    pub(super) fn set_link(&mut self, link: BondLink) {
        self.link = Some(link);
        self.offers_due = true;
    }

    pub(super) fn dial_failed(&mut self) {
        if self.dial == Dial::InProgress {
            self.dial = Dial::Idle;
            self.failures = self.failures.saturating_add(1);
        }
    }

    /// Ends all bonds of the link, and returns the link's id.
    pub(super) fn link_lost(
        &mut self,
        reason: UnbondReason,
        shared: &mut BondsContext,
    ) -> Option<LinkId> {
        let mut link = self.link.take()?;
        link.unbond_all(reason, shared);
        if matches!(reason, UnbondReason::Violation(_)) {
            shared.stats.violations += 1;
        }
        if reason != UnbondReason::Replaced {
            self.failures = self.failures.saturating_add(1);
        }
        Some(link.id)
    }

    /// Closes the link, if there is one.
    pub(super) fn close_link(&mut self, closing: LinkClosure, shared: &mut BondsContext) {
        let LinkClosure {
            code,
            loss,
            immediate,
        } = closing;
        if let Some(link) = self.link_lost(loss, shared) {
            shared.outputs.push_back(Output::Close {
                link,
                code,
                immediate,
            });
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant, shared: &mut BondsContext) {
        if let Some(link) = &mut self.link {
            let result = link.handle_timeout(now, &self.interest, shared);
            if let Err(closing) = result {
                self.close_link(closing, shared);
            }
        }
        if let Dial::Waiting(at) = self.dial
            && at <= now
        {
            self.dial(shared);
        }
    }

    fn dial(&mut self, shared: &mut BondsContext) {
        self.dial = Dial::InProgress;
        shared.outputs.push_back(Output::Dial(self.id));
    }

    /// Sends the offers and schedules the dial that the wanted bonds require.
    pub(super) fn reconcile(&mut self, now: Instant, shared: &mut BondsContext) {
        let offers_due = std::mem::take(&mut self.offers_due);
        if offers_due {
            self.request_validation(shared);
            self.end_omitted_bonds(shared);
        }
        if let Some(link) = &mut self.link {
            if link.bonded() > 0 {
                self.failures = 0;
            }
            if offers_due {
                link.offer_wanted(now, &self.interest, shared);
            }
            link.update_idle_timer(now, &self.interest);
            link.transmitter_mut().flush(now, shared);
        }
        let needs_link = self.link.is_none() && !self.interest.wanted.is_empty();
        match self.dial {
            Dial::Idle if needs_link => {
                let mut delay = Duration::ZERO;
                if self.failures > 0 {
                    delay += shared.config.redial.delay(self.failures, &mut shared.rng);
                }
                if self.id < shared.local {
                    delay += shared.config.second_dial_delay;
                }
                if delay.is_zero() {
                    self.dial(shared);
                } else {
                    self.dial = Dial::Waiting(now + delay);
                }
            }
            Dial::Waiting(_) if !needs_link => self.dial = Dial::Idle,
            Dial::Idle | Dial::Waiting(_) | Dial::InProgress => {}
        }
    }

    /// Returns the next deadline of the link or the dial.
    pub(super) fn due_at(&self) -> Instant {
        let link = self.link.as_ref().map(BondLink::deadline);
        let dial = match self.dial {
            Dial::Waiting(at) => Some(at),
            Dial::Idle | Dial::InProgress => None,
        };
        let deadlines = link.into_iter().chain(dial);
        deadlines.min().unwrap_or(Instant::FAR_FUTURE)
    }

    pub(super) fn check_invariants(&self, shared: &BondsContext) {
        assert_eq!(
            self.deadline,
            self.due_at(),
            "the registered deadline is stale"
        );
        assert!(!self.is_unused(), "an unused peer was not removed");
        let all = self.interest.named.union(&self.interest.targeted).copied();
        let wanted: BTreeSet<_> = all
            .filter(|group| self.interest.is_wanted(group, shared))
            .collect();
        assert_eq!(
            self.interest.wanted, wanted,
            "the set of wanted bonds is stale"
        );
        match &self.link {
            Some(link) => {
                link.check_invariants(&self.interest, shared);
                assert!(
                    !matches!(self.dial, Dial::Waiting(_)),
                    "a dial is scheduled although a link exists"
                );
            }
            None => assert!(
                wanted.is_empty() || self.dial != Dial::Idle,
                "a peer with a common group is not dialed"
            ),
        }
    }
}
