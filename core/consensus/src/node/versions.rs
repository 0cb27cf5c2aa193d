//! The application versions of the other members.
//!
//! During a rolling upgrade, members run different versions. Each member that may vote announces
//! its version, and the others submit only commands that this version supports. Nomad gates new
//! kinds of log entries in the same way.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::PeerId;
use smalti_base::mutant;

use crate::application::{MemberVersion, VersionLimit};
use crate::context::Context;
use crate::messages::{Message, VersionAnnouncement};
use crate::raft::Raft;
use crate::replica::Replica;

/// The number of announcements of former members above which all of them are discarded. A recent
/// one is still useful, because a disconnected learner may turn out to be a voter.
const FORMER_MAX: usize = 64;

/// The messages that an announcement requires in response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct VersionResponse {
    /// Whether to send all known versions to the sender of the announcement. They were already sent
    /// when the bond was established on this node. The peer may have dropped them, because its end
    /// of the bond may not have been established yet.
    reply: bool,
    /// Whether to forward the announcement to the other peers. An upgraded member may be connected
    /// to only one peer for a while. The remaining peers must still learn its version, so that they
    /// submit no command that it cannot decode.
    forward: bool,
}

/// The versions that members have announced.
///
/// The version of a disconnected member is retained, because a member usually returns unchanged.
#[derive(Debug)]
pub(crate) struct Versions {
    me: PeerId,
    /// The local version. A member without a version announces nothing.
    own: Option<u32>,
    in_use: u32,
    known: BTreeMap<PeerId, VersionAnnouncement>,
    /// The peers that have announced their own version on their current connection.
    confirmed: BTreeSet<PeerId>,
    voters: Vec<PeerId>,
    has_changed: bool,
}

impl Versions {
    pub(super) const fn new(me: PeerId, own: Option<u32>) -> Self {
        Self {
            me,
            own,
            in_use: 0,
            known: BTreeMap::new(),
            confirmed: BTreeSet::new(),
            voters: Vec::new(),
            has_changed: false,
        }
    }

    /// Records that a connection to `peer` has started or ended. The peer may have been upgraded.
    pub(crate) fn connection_changed(&mut self, peer: PeerId) {
        self.has_changed |= self.confirmed.remove(&peer);
    }

    /// Processes the changes of the voters and of the local state at the end of a turn.
    pub(crate) fn update(&mut self, ctx: &mut Context, raft: Option<&Raft>, replica: &Replica) {
        // A voter stops at a command that requires a later version. Its version therefore counts
        // even while it is disconnected.
        if !mutant!(ctx.config, VersionsIgnored) {
            let voters = raft.into_iter().flat_map(|it| &it.configuration().voters);
            // A member that is not connected to a new voter would assume that it has version 0.
            if self.set_voters(voters.map(|voter| voter.peer))
                && raft.is_some_and(Raft::is_leader)
                && self.of_voters().any(|voter| voter.version > 0)
            {
                for peer in ctx.bonded_peers() {
                    self.announce(ctx, peer);
                }
            }
        }
        if !replica.is_lent() {
            self.set_in_use(replica.state().highest_required_version());
        }
    }

    /// Sends `peer` the versions of the voters, and the local version if this member may vote.
    pub(crate) fn announce(&self, ctx: &mut Context, peer: PeerId) {
        let own = self.own.filter(|_| !ctx.profile.is_observer());
        let own = own.map(|version| VersionAnnouncement {
            of: ctx.me(),
            run: ctx.run(),
            version,
        });
        for announcement in own.into_iter().chain(self.of_voters().cloned()) {
            ctx.send_unaddressed(peer, Message::AppVersion(Box::new(announcement)));
        }
    }

    pub(crate) fn on_announcement(
        &mut self,
        ctx: &mut Context,
        sender: PeerId,
        announcement: &VersionAnnouncement,
    ) {
        let response = self.receive(sender, announcement);
        if response.reply {
            self.announce(ctx, sender);
        }
        if response.forward {
            for peer in ctx.bonded_peers().into_iter().filter(|it| *it != sender) {
                ctx.send_unaddressed(peer, Message::AppVersion(Box::new(announcement.clone())));
            }
        }
    }

    /// Sets the voters, and returns whether they have changed.
    fn set_voters(&mut self, voters: impl Iterator<Item = PeerId> + Clone) -> bool {
        if voters.clone().eq(self.voters.iter().copied()) {
            return false;
        }
        self.voters = voters.collect();
        self.has_changed = true;
        true
    }

    /// Returns the highest version that an applied command has required.
    pub(crate) const fn in_use(&self) -> u32 {
        self.in_use
    }

    /// Sets the highest version that an applied command has required.
    const fn set_in_use(&mut self, version: u32) {
        self.has_changed |= self.in_use != version;
        self.in_use = version;
    }

    /// Records an announcement that `sender` has made or forwarded, unless it is stale.
    fn receive(&mut self, sender: PeerId, announcement: &VersionAnnouncement) -> VersionResponse {
        let peer = announcement.of.peer;
        let is_direct = peer == sender;
        if peer == self.me || (!is_direct && self.is_stale(announcement)) {
            return VersionResponse::default();
        }
        if self.known.len() > self.confirmed.len() + self.voters.len() + FORMER_MAX {
            let is_current =
                |peer: &PeerId| self.confirmed.contains(peer) || self.voters.contains(peer);
            self.known.retain(|peer, _| is_current(peer));
        }
        let assumed = match self.known.insert(peer, announcement.clone()) {
            Some(previous) => previous.version,
            None if self.voters.contains(&peer) => 0,
            // Forwarding the version of each new learner would cost a message per pair of members.
            None => self.own.unwrap_or_default(),
        };
        self.has_changed = true;
        VersionResponse {
            reply: is_direct && self.confirmed.insert(sender),
            // Forwarding a forwarded announcement could loop.
            forward: is_direct && assumed != announcement.version,
        }
    }

    /// Returns whether a forwarded announcement may be older than the recorded one. If the recorded
    /// announcement came directly from the member on its current connection, only an announcement
    /// from a provably later run replaces it.
    fn is_stale(&self, forwarded: &VersionAnnouncement) -> bool {
        let peer = forwarded.of.peer;
        self.known.get(&peer).is_some_and(|recorded| {
            if self.confirmed.contains(&peer) {
                recorded.of != forwarded.of || forwarded.run.boot <= recorded.run.boot
            } else {
                recorded.of == forwarded.of && forwarded.run.boot < recorded.run.boot
            }
        })
    }

    /// Returns the recorded announcements of the other voters.
    fn of_voters(&self) -> impl Iterator<Item = &VersionAnnouncement> {
        self.voters.iter().filter_map(|peer| self.known.get(peer))
    }

    pub(crate) fn limit(&self) -> VersionLimit {
        let own = MemberVersion {
            version: self.own,
            peer: self.me,
        };
        let peers = self.confirmed.iter().chain(&self.voters);
        let others = peers
            .filter(|peer| **peer != self.me)
            .map(|peer| MemberVersion {
                version: self.known.get(peer).map(|known| known.version),
                peer: *peer,
            });
        VersionLimit {
            oldest: others.fold(own, Ord::min),
            in_use: self.in_use,
        }
    }

    /// Returns the limit if it may have changed since the last call.
    pub(crate) fn poll_limit(&mut self) -> Option<VersionLimit> {
        std::mem::take(&mut self.has_changed).then(|| self.limit())
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Incarnation;

    use super::*;
    use crate::ids::{Member, Run};

    const ME: PeerId = PeerId::from_bytes([1; 32]);
    const A: PeerId = PeerId::from_bytes([2; 32]);
    const B: PeerId = PeerId::from_bytes([3; 32]);

    const OLD: u32 = 1;
    /// The local version.
    const NEW: u32 = 2;

    fn versions() -> Versions {
        Versions::new(ME, Some(NEW))
    }

    fn announcement(peer: PeerId, boot: u64, version: u32) -> VersionAnnouncement {
        let incarnation = Incarnation::from_bytes([0; 16]);
        VersionAnnouncement {
            of: Member { peer, incarnation },
            run: Run { boot, id: boot },
            version,
        }
    }

    /// Returns the member that prevents commands of the local version. The limit must have changed.
    fn obstacle(versions: &mut Versions) -> Option<(PeerId, Option<u32>)> {
        let oldest = versions.poll_limit().unwrap().check(NEW).err()?;
        Some((oldest.peer, oldest.version))
    }

    #[test]
    fn a_learner_counts_while_connected_and_a_voter_always() {
        let mut versions = versions();
        versions.receive(A, &announcement(A, 1, OLD));
        assert_eq!(obstacle(&mut versions), Some((A, Some(OLD))));
        assert_eq!(versions.limit().check(OLD), Ok(()));
        versions.connection_changed(A);
        assert_eq!(obstacle(&mut versions), None);
        assert_eq!(versions.limit().check(NEW + 1).unwrap_err().peer, ME);
        versions.set_voters([ME, A].into_iter());
        assert_eq!(obstacle(&mut versions), Some((A, Some(OLD))));
        versions.set_voters([ME, A].into_iter());
        assert_eq!(versions.poll_limit(), None);
    }

    #[test]
    fn an_unknown_or_old_voter_blocks_only_versions_that_are_not_in_use() {
        let mut versions = versions();
        versions.set_voters([ME, A, B].into_iter());
        versions.receive(A, &announcement(A, 1, OLD));
        assert_eq!(obstacle(&mut versions), Some((B, None)));
        assert_eq!(versions.limit().check(0), Ok(()));
        versions.set_in_use(NEW);
        assert_eq!(obstacle(&mut versions), None);
    }

    #[test]
    fn only_a_direct_announcement_of_an_unexpected_version_is_forwarded() {
        let mut versions = versions();
        versions.set_voters([ME, A].into_iter());
        let mut receive = |sender, peer, boot, version| {
            let response = versions.receive(sender, &announcement(peer, boot, version));
            (response.reply, response.forward)
        };
        assert_eq!(receive(A, A, 1, NEW), (true, true));
        assert_eq!(receive(A, A, 1, NEW), (false, false));
        assert_eq!(receive(B, B, 1, NEW), (true, false));
        assert_eq!(receive(A, B, 2, OLD), (false, false));
        assert_eq!(receive(B, B, 3, NEW), (false, true));
        assert_eq!(versions.of_voters().count(), 1);
    }

    #[test]
    fn a_forwarded_announcement_replaces_only_that_of_an_earlier_run() {
        let mut versions = versions();
        versions.receive(B, &announcement(B, 2, NEW));
        versions.poll_limit();
        for boot in [1, 2] {
            versions.receive(A, &announcement(B, boot, OLD));
            assert_eq!(versions.poll_limit(), None);
        }
        // B was downgraded, and has reconnected to A first.
        versions.receive(A, &announcement(B, 3, OLD));
        assert_eq!(obstacle(&mut versions), Some((B, Some(OLD))));
        // The runs of two incarnations are not ordered, so the direct announcement wins.
        let mut other_incarnation = announcement(B, 9, NEW);
        other_incarnation.of.incarnation = Incarnation::from_bytes([1; 16]);
        versions.receive(A, &other_incarnation);
        assert_eq!(versions.poll_limit(), None);
    }

    #[test]
    fn former_members_are_forgotten() {
        let mut versions = versions();
        versions.set_voters([ME, A].into_iter());
        versions.receive(B, &announcement(A, 1, NEW));
        versions.receive(B, &announcement(B, 1, OLD));
        for peer in (4..=u8::MAX).map(|byte| PeerId::from_bytes([byte; 32])) {
            versions.receive(peer, &announcement(peer, 1, NEW));
            versions.connection_changed(peer);
        }
        assert!(versions.known.len() < 2 * FORMER_MAX);
        assert_eq!(obstacle(&mut versions), Some((B, Some(OLD))));
    }

    #[test]
    fn announcements_about_this_member_are_ignored() {
        let mut versions = versions();
        versions.receive(A, &announcement(ME, 1, OLD));
        assert_eq!(versions.poll_limit(), None);
    }
}
