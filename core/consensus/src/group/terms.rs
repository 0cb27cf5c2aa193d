//! The options that members must share: compared when two nodes meet, and in the log where applying it depends on them.

use smalti_base::id::{PeerId, UniqueId};
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::state::{Contact, Group};
use crate::raft::Peer;
use crate::{Difference, Entry, Event, Generation, Hello, Member, Payload, Rules, Terms};

/// What this node has and knows, whatever the group has.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Own {
    /// Names its state machine.
    pub(super) machine: UniqueId,
    /// The latest release of the rules that it knows.
    pub(super) knows: u16,
}

/// The release in force where nobody can say which one all voters know.
const FIRST_RELEASE: u16 = 1;

impl Own {
    /// Why this node cannot apply the entry, where it names rules that are not its own.
    pub(super) fn difference_from(self, entry: &Entry) -> Option<Difference> {
        let rules = match &entry.payload {
            Payload::Genesis(genesis) => &genesis.rules,
            Payload::Rules(rules) => rules,
            _ => return None,
        };
        rules.difference(self.machine, self.knows)
    }
}

impl Group {
    /// What this node says of its options.
    pub(super) fn terms(&self) -> Terms {
        let rules = self.rules.filter(|_| self.raft.generation().is_some());
        Terms {
            storage: self.config.storage,
            machine: self.own.machine,
            knows: self.own.knows,
            uses: rules.map_or(0, |rules| rules.release),
        }
    }

    /// Whether the peer and this node can be members of one group. Tells once where they differ.
    ///
    /// Where they cannot, neither counts the other. Which of the two was started with a wrong option nobody can tell, so neither stops:
    /// one without a generation [waits](Self::meets_another) until the other has gone, or has been started anew.
    pub(super) fn agrees_with(
        &mut self,
        now: Instant,
        id: PeerId,
        generation: Option<Generation>,
        hello: &Hello,
    ) -> bool {
        let ours = self.terms();
        let difference = ours.difference(&hello.terms);
        let Some(contact) = self.contacts.get_mut(&id) else {
            return true;
        };
        let known = contact.difference;
        contact.difference = difference;
        contact.is_formed = generation.is_some();
        if let Some(difference) = contact.difference.filter(|it| Some(*it) != known) {
            self.event(Event::Differs(id, difference));
        }
        let agrees = difference.is_none() || mutant!(self.config, DifferencesIgnored);
        if !agrees {
            self.forget(now, id);
        }
        agrees
    }

    /// Whether a member of a group with this key and other options is connected. Then this node creates no group: it would be an empty
    /// one beside that.
    pub(super) fn meets_another(&self) -> bool {
        self.contacts.iter().any(|(id, contact)| {
            let differs = contact.difference.is_some();
            let may_write = self.ctx.peers.get(id).is_some_and(|peer| peer.may_write);
            contact.is_formed && differs && may_write
        })
    }

    /// Takes back what was known of a peer, as if it had not said who it is.
    fn forget(&mut self, now: Instant, id: PeerId) {
        let Some(peer) = self.ctx.peers.get(&id) else {
            return;
        };
        if peer.incarnation.is_none() {
            return;
        }
        let (may_write, pulse) = (peer.may_write, peer.pulse);
        let known = self.contacts.get(&id);
        let (difference, is_formed) =
            known.map_or((None, false), |it| (it.difference, it.is_formed));
        self.disconnected(now, id);
        let peer = Peer {
            pulse,
            ..Peer::new(may_write)
        };
        self.ctx.peers.insert(id, peer);
        let contact = Contact {
            difference,
            is_formed,
            // Not at once: the peer may answer each hello by one.
            ..Contact::new(now + self.config.heartbeat_interval)
        };
        self.contacts.insert(id, contact);
    }

    /// The latest release of the rules that all of `members` know; `None` where that is not known of one of them.
    fn release_of(&self, members: impl IntoIterator<Item = Member>) -> Option<u16> {
        let known = |voter: Member| {
            if voter == self.raft.me() {
                return Some(self.own.knows);
            }
            let peer = self.ctx.peers.get(&voter.peer)?;
            (peer.incarnation == Some(voter.incarnation)).then_some(peer.knows)
        };
        members.into_iter().map(known).min().flatten()
    }

    /// Returns the rules of a new generation, which all connected writers must support.
    pub(super) fn first_rules(&self) -> Rules {
        let writers = self.writers().map(|(member, _)| member);
        let release = self
            .release_of(writers.chain([self.raft.me()]))
            .unwrap_or(FIRST_RELEASE);
        self.own_rules(release)
    }

    /// The rules of a generation that goes on from the present one.
    pub(super) fn rules_of_recovery(&self) -> Rules {
        let release = self.rules.map_or(FIRST_RELEASE, |rules| rules.release);
        self.own_rules(release)
    }

    /// Those of this release that the settings of this node ask for.
    const fn own_rules(&self, release: u16) -> Rules {
        Rules::new(release, self.own.machine, &self.config)
    }

    /// A leader whose settings are not those in force puts its own in force. What applying an entry does must not depend on the
    /// settings of the member that applies it: the log says from which entry on they hold.
    pub(super) fn settle_rules(&mut self) {
        let Some(in_force) = self.rules.filter(|_| self.takes_commands()) else {
            return;
        };
        let Some(leading) = self.raft.leading() else {
            return;
        };
        // All that earlier leaders have appended is applied then.
        let is_applied = self.applied >= self.raft.commit().max(leading.ruled_at);
        if !self.raft.has_committed_in_term() || !is_applied {
            return;
        }
        let voters = self.raft.configuration().voters.iter().copied();
        // Learners as well: they would stop.
        let members = voters.chain(self.writers().map(|(member, _)| member));
        // It never falls: kinds of entries may follow that the former release does not know.
        let release = self.release_of(members).max(Some(in_force.release));
        let release = release.unwrap_or(in_force.release);
        let wanted = self.own_rules(release);
        if wanted != in_force {
            let at = self.append_own(Payload::Rules(wanted));
            if let Some(leading) = self.raft.leading_mut() {
                leading.ruled_at = at;
            }
        }
    }
}
