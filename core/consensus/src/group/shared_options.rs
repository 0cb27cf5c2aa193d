//! The options that all members must share.
//!
//! Two nodes compare these options in their hellos. Options that affect how entries are applied are
//! also recorded in the log.

use smalti_base::id::{PeerId, UniqueId};
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::state::{Group, Handshake};
use crate::raft::RaftPeer;
use crate::{Difference, Entry, Event, Generation, Hello, Member, Payload, Rules, SharedOptions};

/// The state machine and the rules that this node supports.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Capabilities {
    /// The signature of the node's state machine.
    pub(crate) machine: UniqueId,
    /// The latest release of the rules that the node supports.
    pub(super) supported_release: u16,
}

/// The release to use if it is unknown which releases the voters support.
const FIRST_RELEASE: u16 = 1;

impl Capabilities {
    /// Returns why this node cannot apply `entry`, if the entry specifies incompatible rules.
    pub(super) fn difference_from(self, entry: &Entry) -> Option<Difference> {
        let rules = match &entry.payload {
            Payload::Genesis(genesis) => &genesis.rules,
            Payload::Rules(rules) => rules,
            _ => return None,
        };
        rules.difference(self.machine, self.supported_release)
    }
}

impl Group {
    /// Returns the options that this node announces in its hello.
    pub(super) fn shared_options(&self) -> SharedOptions {
        let rules = self.rules.filter(|_| self.raft.generation().is_some());
        SharedOptions {
            storage: self.config.storage,
            machine: self.capabilities.machine,
            knows: self.capabilities.supported_release,
            uses: rules.map_or(0, |rules| rules.release),
        }
    }

    /// Returns whether the peer and this node can be members of the same group. Reports each
    /// difference once.
    ///
    /// Incompatible nodes ignore each other. Neither node stops, because neither can determine
    /// which one is misconfigured. A node without a generation
    /// [waits](Self::incompatible_member) until the other node has disconnected or restarted.
    pub(super) fn check_compatibility(
        &mut self,
        now: Instant,
        id: PeerId,
        generation: Option<Generation>,
        hello: &Hello,
    ) -> bool {
        let ours = self.shared_options();
        let difference = ours.difference(&hello.options);
        let Some(handshake) = self.handshakes.get_mut(&id) else {
            return true;
        };
        let known = handshake.difference;
        handshake.difference = difference;
        handshake.is_formed = generation.is_some();
        if let Some(difference) = handshake.difference.filter(|it| Some(*it) != known) {
            self.event(Event::Differs(id, difference));
        }
        // Safety: in-memory acknowledgements would otherwise count as durable, or one log would
        // produce two states.
        let is_compatible = difference.is_none() || mutant!(self.config, DifferencesIgnored);
        if !is_compatible {
            self.reset_peer(now, id);
        }
        is_compatible
    }

    /// Returns a connected peer that has incompatible options and belongs to a generation. This
    /// node must not create the group in that case, because the result would be a second, empty
    /// generation.
    pub(crate) fn incompatible_member(&self) -> Option<(PeerId, Difference)> {
        self.handshakes.iter().find_map(|(id, handshake)| {
            let difference = handshake.difference?;
            handshake.is_formed.then_some((*id, difference))
        })
    }

    /// Resets the state of a peer as if the peer had not sent a hello.
    fn reset_peer(&mut self, now: Instant, id: PeerId) {
        let Some(peer) = self.ctx.peers.get(&id) else {
            return;
        };
        if peer.incarnation.is_none() {
            return;
        }
        let liveness = peer.liveness;
        let known = self.handshakes.get(&id);
        let (difference, is_formed) =
            known.map_or((None, false), |it| (it.difference, it.is_formed));
        self.disconnected(now, id);
        let peer = RaftPeer {
            liveness,
            ..RaftPeer::new()
        };
        self.ctx.peers.insert(id, peer);
        let handshake = Handshake {
            difference,
            is_formed,
            // Delay the next hello, because the peer may answer each hello with another one.
            ..Handshake::new(now + self.config.heartbeat_interval)
        };
        self.handshakes.insert(id, handshake);
    }

    /// Returns the latest release of the rules that all `members` support, or `None` if the release
    /// of any member is unknown.
    fn common_release(&self, members: impl IntoIterator<Item = Member>) -> Option<u16> {
        let known = |voter: Member| {
            if voter == self.raft.me() {
                return Some(self.capabilities.supported_release);
            }
            let peer = self.ctx.peers.get(&voter.peer)?;
            (peer.incarnation == Some(voter.incarnation)).then_some(peer.supported_release)
        };
        members.into_iter().map(known).min().flatten()
    }

    /// Returns the rules of a new generation, which all connected members must support.
    pub(crate) fn first_rules(&self) -> Rules {
        let members = self.members().map(|(member, _)| member);
        let release = self
            .common_release(members.chain([self.raft.me()]))
            .unwrap_or(FIRST_RELEASE);
        self.own_rules(release)
    }

    /// Returns the rules of a generation that continues the current one.
    pub(crate) fn recovery_rules(&self) -> Rules {
        let release = self.rules.map_or(FIRST_RELEASE, |rules| rules.release);
        self.own_rules(release)
    }

    /// Returns the rules of `release` with this node's settings.
    const fn own_rules(&self, release: u16) -> Rules {
        Rules::new(release, self.capabilities.machine, &self.config)
    }

    /// Appends the leader's rules if they differ from the active rules.
    ///
    /// The effect of an entry must not depend on the settings of the member that applies it. The
    /// log therefore records the index from which each set of rules applies.
    pub(super) fn update_rules(&mut self) {
        let Some(active) = self.rules.filter(|_| self.accepts_commands()) else {
            return;
        };
        let Some(leading) = self.raft.leader_state() else {
            return;
        };
        // Wait until all entries of earlier leaders have been applied, so that the active rules are
        // up to date.
        let is_applied = self.raft.log().term_at(self.applied) == Some(leading.term)
            && self.applied >= leading.rules_index;
        if !self.raft.has_committed_in_term() || !is_applied {
            return;
        }
        let voters = self.raft.configuration().voters.iter().copied();
        // Learners count too, because they would stop at an unsupported release.
        let members = voters.chain(self.members().map(|(member, _)| member));
        // Never lower the release, because the log may already contain entries that an earlier
        // release does not support.
        let release = self.common_release(members).max(Some(active.release));
        let release = release.unwrap_or(active.release);
        let wanted = self.own_rules(release);
        if wanted != active {
            let at = self.append_own(Payload::Rules(wanted));
            if let Some(leading) = self.raft.leader_state_mut() {
                leading.rules_index = at;
            }
        }
    }
}
