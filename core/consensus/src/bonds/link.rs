//! One link to a peer, and the handshakes of the bonds on that link.

use std::collections::BTreeMap;

use bytes::Bytes;
use smalti_base::crossing::Candidate;
use smalti_base::id::{GroupId, PeerId, Signature};
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::{CloseCode, Side};

use super::io::{BondRefusal, BondState, Event, LinkId, Loss, Output};
use super::line::Line;
use super::messages::Item;
use super::outbox::Said;
use super::peer::{Interest, Shared};
use super::proof::{Ends, Proof};

/// The maximum number of redundant or rejected offers within one link timeout. Exceeding the limit
/// is a protocol violation.
pub(super) const IDLE_OFFERS_MAX: u32 = 4_096;

/// The cost of an offer with a write proof, relative to other offers. Verifying the signature takes
/// much longer than verifying a proof of the group key.
pub(super) const WRITE_PROOF_WEIGHT: u32 = 16;

#[derive(Debug)]
pub(super) struct Link {
    pub(super) id: LinkId,
    pub(super) candidate: Candidate,
    peer: PeerId,
    ends: Ends,
    /// The state of each group in which either end has offered a bond. An entry outlasts the
    /// membership, so that messages which the peer sent before it learned of the end are not
    /// treated as violations.
    bonds: BTreeMap<GroupId, Bond>,
    /// The peer's offers that wait for the validation of its tickets.
    held: BTreeMap<GroupId, (Proof, Option<Signature>)>,
    /// The number of established bonds.
    bonded: usize,
    line: Line,
    /// The time since which no bond has been established or wanted.
    unused_since: Option<Instant>,
    /// A lower bound of the bonds' deadlines.
    bonds_due_at: Instant,
    idle_offers: u32,
    idle_offers_since: Instant,
}

#[derive(Debug)]
struct Bond {
    phase: Phase,
    own: OwnProof,
    /// This node's cached write proof, which is deterministic and expensive to compute.
    own_write: Option<Signature>,
    /// The peer's write proof with which the bond was established.
    write: Option<Signature>,
    /// Whether the peer may write. Valid only while the bond is established.
    may_write: bool,
    failures: u32,
    /// The refusal that was reported last.
    reported: Option<BondRefusal>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// This node waits for the peer's proof.
    Offered { until: Instant },
    /// Both proofs have been exchanged.
    Bonded { since: Instant },
    /// The bond was refused, or the peer has left (`None`). If the bond is still wanted, it is
    /// offered again at `retry_at`.
    Apart {
        why: Option<BondRefusal>,
        retry_at: Instant,
    },
    /// This node is not in the group.
    Left,
}

/// The state of this node's proof on the peer, once all queued items have arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OwnProof {
    /// The proof was never sent on this link.
    Unsent,
    /// The proof is valid.
    Stands,
    /// The proof was withdrawn.
    Withdrawn,
}

/// The reason why this node closes a link, and how it closes the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Closing {
    pub(super) code: CloseCode,
    pub(super) loss: Loss,
    pub(super) at_once: bool,
}

impl Closing {
    pub(super) const fn violation(code: CloseCode) -> Self {
        Self {
            code,
            loss: Loss::Violation(code),
            at_once: true,
        }
    }

    /// Closes the link immediately, because the peer is unresponsive.
    pub(super) const fn timed_out(loss: Loss) -> Self {
        Self {
            code: CloseCode::TIMED_OUT,
            loss,
            at_once: true,
        }
    }

    pub(super) const fn orderly(code: CloseCode, loss: Loss) -> Self {
        Self {
            code,
            loss,
            at_once: false,
        }
    }
}

impl Link {
    pub(super) fn new(
        now: Instant,
        id: LinkId,
        peer: PeerId,
        candidate: Candidate,
        exporter: [u8; 32],
        shared: &mut Shared,
    ) -> Self {
        let (dialer, acceptor) = match candidate.side {
            Side::Dialer => (shared.local, peer),
            Side::Acceptor => (peer, shared.local),
        };
        let is_unbound = mutant!(shared.config, ProofOfAnyLink);
        let ends = Ends {
            // The exporter prevents the replay of a proof from an earlier connection.
            exporter: if is_unbound { [0; 32] } else { exporter },
            dialer,
            acceptor,
        };
        Self {
            id,
            candidate,
            peer,
            ends,
            bonds: BTreeMap::new(),
            held: BTreeMap::new(),
            bonded: 0,
            line: Line::new(now, id, shared),
            unused_since: Some(now),
            bonds_due_at: Instant::FAR_FUTURE,
            idle_offers: 0,
            idle_offers_since: now,
        }
    }

    pub(super) const fn line(&self) -> &Line {
        &self.line
    }

    pub(super) const fn line_mut(&mut self) -> &mut Line {
        &mut self.line
    }

    pub(super) const fn bonded(&self) -> usize {
        self.bonded
    }

    pub(super) fn deadline(&self) -> Instant {
        self.line.deadline().min(self.bonds_due_at)
    }

    /// Returns the state of the bond in `group`, or `None` if none was offered or this node has
    /// left.
    pub(super) fn state(&self, group: GroupId) -> Option<BondState> {
        Some(match self.bonds.get(&group)?.phase {
            Phase::Offered { .. } => BondState::Proving,
            Phase::Bonded { since } => BondState::Bonded { since },
            Phase::Apart { why, .. } => BondState::Refused(why),
            Phase::Left => return None,
        })
    }

    /// Returns whether a bond is established in `group` and the peer may write.
    pub(super) fn may_write(&self, group: GroupId) -> bool {
        let bond = self.bonds.get(&group);
        bond.is_some_and(|bond| bond.may_write && matches!(bond.phase, Phase::Bonded { .. }))
    }

    /// Offers each wanted bond that is not established, pending or backing off.
    pub(super) fn offer_wanted(&mut self, now: Instant, interest: &Interest, shared: &mut Shared) {
        for &group in interest.wanted() {
            let is_due = match self.bonds.get(&group).map(|bond| bond.phase) {
                None | Some(Phase::Left) => true,
                Some(Phase::Apart { retry_at, .. }) => {
                    retry_at <= now || retry_at == Instant::FAR_FUTURE
                }
                Some(Phase::Offered { .. } | Phase::Bonded { .. }) => false,
            };
            if is_due {
                self.offer(now, group, shared);
            }
        }
    }

    fn offer(&mut self, now: Instant, group: GroupId, shared: &mut Shared) {
        let until = now + shared.config.handshake_timeout;
        if self.send_proof(group, false, shared) {
            self.bond(group).phase = Phase::Offered { until };
            self.bonds_due_at = self.bonds_due_at.min(until);
        }
    }

    /// Sends this node's proof. Returns `false` if this node is not in the group.
    fn send_proof(&mut self, group: GroupId, reply: bool, shared: &mut Shared) -> bool {
        let Some(keys) = shared.groups.get(&group) else {
            return false;
        };
        let side = self.candidate.side;
        let proof = keys.key.prove(side, group, &self.ends);
        let known = self.bonds.get(&group).and_then(|bond| bond.own_write);
        let write = known.or_else(|| keys.write.prove(side, group, &self.ends));
        let bond = self.bond(group);
        (bond.own, bond.own_write) = (OwnProof::Stands, write);
        let offer = Said::Offer {
            proof,
            reply,
            write,
        };
        self.say(group, offer, shared);
        true
    }

    fn bond(&mut self, group: GroupId) -> &mut Bond {
        self.bonds.entry(group).or_insert(Bond {
            phase: Phase::Left,
            own: OwnProof::Unsent,
            own_write: None,
            write: None,
            may_write: false,
            failures: 0,
            reported: None,
        })
    }

    fn say(&mut self, group: GroupId, said: Said, shared: &mut Shared) {
        shared.stats.dropped += self.line.say(group, said);
    }

    /// Records that a frame from the peer has arrived.
    pub(super) fn heard(&mut self, now: Instant, shared: &mut Shared) {
        self.line.heard(now, &shared.config);
    }

    /// Queues a message. Returns `false` if there is no bond.
    pub(super) fn send(
        &mut self,
        now: Instant,
        group: GroupId,
        payload: Bytes,
        can_wait: bool,
        shared: &mut Shared,
    ) -> bool {
        let phase = self.bonds.get(&group).map(|bond| bond.phase);
        let is_bonded = matches!(phase, Some(Phase::Bonded { .. }));
        if is_bonded {
            let said = Said::Message(payload);
            shared.stats.dropped += if can_wait {
                self.line
                    .say_by(now + shared.config.batch_delay, group, said)
            } else {
                // Piggyback the next ping, so that a busy link needs no separate frames for pings.
                self.ping_early(now, now + shared.config.earliest_ping(), shared);
                self.line.say(group, said)
            };
        }
        is_bonded
    }

    /// Sends the next ping now if it is due by `due_by`. Returns how early the ping was sent.
    pub(super) fn ping_early(
        &mut self,
        now: Instant,
        due_by: Instant,
        shared: &mut Shared,
    ) -> Option<Duration> {
        // A link without bonds waits for its own timer, which also checks the idle timeout.
        if self.bonded == 0 {
            return None;
        }
        self.line.ping_early(now, due_by, shared)
    }

    /// Handles an item from the peer.
    pub(super) fn take(
        &mut self,
        now: Instant,
        item: Item,
        interest: &mut Interest,
        shared: &mut Shared,
    ) -> Result<(), Closing> {
        match item {
            Item::Ping(number) => self.line.take_ping(now, number),
            Item::Pong(number) => self.line.take_pong(now, number),
            Item::Offer {
                group,
                proof,
                reply,
                write,
            } => {
                let proofs = (&proof, write);
                return self.take_offer(now, group, proofs, reply, interest, shared);
            }
            Item::Refuse { group, code } => {
                self.take_refusal(now, group, BondRefusal::of(code), interest, shared);
            }
            Item::Depart(group) => {
                self.held.remove(&group);
                let phase = self.bonds.get(&group).map(|bond| bond.phase);
                if let Some(Phase::Offered { .. } | Phase::Bonded { .. }) = phase {
                    self.unbond(group, Loss::Departed, shared);
                    self.part(now, group, None, shared);
                }
            }
            Item::Message { group, payload } => return self.take_message(group, payload, shared),
        }
        Ok(())
    }

    fn take_offer(
        &mut self,
        now: Instant,
        group: GroupId,
        (proof, write): (&Proof, Option<Signature>),
        reply: bool,
        interest: &mut Interest,
        shared: &mut Shared,
    ) -> Result<(), Closing> {
        let Some(keys) = shared.groups.get(&group) else {
            shared.stats.not_member += 1;
            // A reply comes from a peer that does not know yet that this node has left.
            if !reply {
                self.say(group, Said::Refuse(CloseCode::GROUP_NOT_MEMBER), shared);
            }
            return self.count_idle_offer(now, 1, shared);
        };
        let peer_side = match self.candidate.side {
            Side::Dialer => Side::Acceptor,
            Side::Acceptor => Side::Dialer,
        };
        // Reject a reflection of this node's own proof, which only shows that the peer has received
        // it.
        let is_reflected_taken = mutant!(shared.config, ProofOfEitherEnd);
        let is_proved = keys.key.verify(peer_side, group, &self.ends, proof)
            || (is_reflected_taken
                && keys
                    .key
                    .verify(self.candidate.side, group, &self.ends, proof));
        if !is_proved {
            return self.take_wrong_proof(now, group, BondRefusal::NotProved, interest, shared);
        }
        // If the group requires tickets, a peer without one is not a member, even if it knows the
        // keys.
        let is_unchecked = mutant!(shared.config, TicketNotAsked);
        match interest.is_admitted(&group, shared) {
            Some(true) => {}
            _ if is_unchecked => {}
            Some(false) => {
                if !reply {
                    let code = CloseCode::GROUP_TICKET_REJECTED;
                    self.say(group, Said::Refuse(code), shared);
                }
                return self.count_idle_offer(now, 1, shared);
            }
            None => {
                // A reply belongs to an offer that has since been withdrawn.
                if !reply {
                    self.held.insert(group, (*proof, write));
                }
                if interest.judge(group, shared) {
                    let peer = self.peer;
                    shared.outputs.push_back(Output::Judge { group, peer });
                }
                return self.count_idle_offer(now, 1, shared);
            }
        }
        let Some(keys) = shared.groups.get(&group) else {
            return Ok(());
        };
        let (phase, own, known) = match self.bonds.get(&group) {
            Some(bond) => (bond.phase, bond.own, bond.write),
            None => (Phase::Left, OwnProof::Unsent, None),
        };
        if let Phase::Bonded { .. } = phase {
            // The write access of a bond is fixed. A peer that gains write access departs first and
            // offers a new bond. The signature, which is much more expensive than the proof of the
            // group key, is therefore verified only once for each bond.
            if write != known {
                return Err(Closing::violation(CloseCode::GROUP_WRITE_NOT_PROVED));
            }
        } else if !(keys.write).verify(peer_side, group, &self.ends, write.as_ref()) {
            self.take_wrong_proof(now, group, BondRefusal::WriteNotProved, interest, shared)?;
            return self.count_idle_offer(now, WRITE_PROOF_WEIGHT, shared);
        }
        let weight = write.map_or(1, |_| WRITE_PROOF_WEIGHT);
        interest.trust(group, shared);
        match phase {
            // Links preserve order, so the peer receives this node's proof before any message.
            Phase::Offered { .. } => self.make_bond(now, group, write, shared),
            Phase::Bonded { .. } if reply => {}
            Phase::Bonded { .. } => {
                self.send_proof(group, true, shared);
                return self.count_idle_offer(now, 1, shared);
            }
            Phase::Apart { .. } | Phase::Left if reply => {
                // This is a late reply to an offer that has timed out. If the offer was withdrawn
                // instead, the peer will learn of that.
                if own == OwnProof::Stands {
                    self.make_bond(now, group, write, shared);
                } else {
                    return self.count_idle_offer(now, weight, shared);
                }
            }
            Phase::Apart { .. } | Phase::Left => {
                self.send_proof(group, true, shared);
                self.make_bond(now, group, write, shared);
                if own != OwnProof::Unsent {
                    return self.count_idle_offer(now, weight, shared);
                }
            }
        }
        Ok(())
    }

    /// Handles the acceptance of the peer's tickets. Processes the peer's held offer, and cancels
    /// the backoff of this node's offer.
    pub(super) fn admitted(
        &mut self,
        now: Instant,
        group: GroupId,
        interest: &mut Interest,
        shared: &mut Shared,
    ) -> Result<(), Closing> {
        if let Some(bond) = self.bonds.get_mut(&group)
            && let Phase::Apart { retry_at, .. } = &mut bond.phase
        {
            *retry_at = Instant::FAR_FUTURE;
        }
        match self.held.remove(&group) {
            Some((proof, write)) => {
                self.take_offer(now, group, (&proof, write), false, interest, shared)
            }
            None => Ok(()),
        }
    }

    /// Handles the rejection or expiry of the peer's tickets.
    pub(super) fn rejected(&mut self, now: Instant, group: GroupId, shared: &mut Shared) {
        let is_held = self.held.remove(&group).is_some();
        let bond = self.bonds.get(&group);
        let phase = bond.map(|bond| bond.phase);
        // The peer can still accept an offer that has timed out locally, which would leave a
        // half-open bond.
        let proof_stands = bond.is_some_and(|bond| bond.own == OwnProof::Stands);
        if is_held || proof_stands {
            let code = CloseCode::GROUP_TICKET_REJECTED;
            self.say(group, Said::Refuse(code), shared);
        }
        if let Some(Phase::Offered { .. } | Phase::Bonded { .. }) = phase {
            let why = BondRefusal::NoTicket;
            self.unbond(group, Loss::Refused(why), shared);
            self.part(now, group, Some(why), shared);
        }
        if proof_stands {
            // The peer discards this node's proof when it receives the refusal.
            self.bond(group).own = OwnProof::Withdrawn;
        }
    }

    fn take_wrong_proof(
        &mut self,
        now: Instant,
        group: GroupId,
        why: BondRefusal,
        interest: &mut Interest,
        shared: &mut Shared,
    ) -> Result<(), Closing> {
        shared.stats.wrong_proofs += 1;
        let code = match why {
            BondRefusal::WriteNotProved => CloseCode::GROUP_WRITE_NOT_PROVED,
            _ => CloseCode::GROUP_NOT_PROVED,
        };
        let phase = self.bond(group).phase;
        if let Phase::Apart {
            why: Some(BondRefusal::NotProved | BondRefusal::WriteNotProved),
            ..
        } = phase
        {
            return Err(Closing::violation(code));
        }
        self.say(group, Said::Refuse(code), shared);
        self.unbond(group, Loss::Refused(why), shared);
        interest.distrust(group, shared);
        self.part(now, group, Some(why), shared);
        Ok(())
    }

    fn take_refusal(
        &mut self,
        now: Instant,
        group: GroupId,
        why: BondRefusal,
        interest: &mut Interest,
        shared: &mut Shared,
    ) {
        // A refusal withdraws the peer's earlier offer.
        self.held.remove(&group);
        let phase = self.bonds.get(&group).map(|bond| bond.phase);
        if let Some(Phase::Offered { .. } | Phase::Bonded { .. }) = phase {
            self.unbond(group, Loss::Refused(why), shared);
            if why.is_final() {
                interest.distrust(group, shared);
            }
            self.part(now, group, Some(why), shared);
        }
    }

    fn take_message(
        &mut self,
        group: GroupId,
        payload: Bytes,
        shared: &mut Shared,
    ) -> Result<(), Closing> {
        let peer = self.peer;
        match self.bonds.get(&group) {
            Some(bond) if matches!(bond.phase, Phase::Bonded { .. }) => {
                shared.outputs.push_back(Output::Message {
                    group,
                    peer,
                    may_write: bond.may_write,
                    payload,
                });
            }
            // The peer sent the message before it learned that the bond had ended.
            Some(bond) if bond.own != OwnProof::Unsent => shared.stats.stray += 1,
            Some(_) | None => return Err(Closing::violation(CloseCode::GROUP_NOT_BONDED)),
        }
        Ok(())
    }

    fn count_idle_offer(
        &mut self,
        now: Instant,
        weight: u32,
        shared: &Shared,
    ) -> Result<(), Closing> {
        if now.since(self.idle_offers_since) >= shared.config.silence() {
            self.idle_offers = 0;
            self.idle_offers_since = now;
        }
        self.idle_offers += weight;
        if self.idle_offers > IDLE_OFFERS_MAX {
            return Err(Closing::violation(CloseCode::TOO_MANY));
        }
        Ok(())
    }

    fn make_bond(
        &mut self,
        now: Instant,
        group: GroupId,
        write: Option<Signature>,
        shared: &mut Shared,
    ) {
        let keys = shared.groups.get(&group);
        let may_write = keys.is_some_and(|keys| keys.write.admits(write.as_ref()));
        let bond = self.bond(group);
        bond.phase = Phase::Bonded { since: now };
        (bond.write, bond.may_write) = (write, may_write);
        bond.reported = None;
        self.bonded += 1;
        self.unused_since = None;
        shared.event(Event::Bonded {
            group,
            peer: self.peer,
            may_write,
        });
    }

    /// Ends the bond in `group` if there is one, and discards its queued messages.
    fn unbond(&mut self, group: GroupId, why: Loss, shared: &mut Shared) {
        let peer = self.peer;
        if matches!(self.bond(group).phase, Phase::Bonded { .. }) {
            self.bonded -= 1;
            // A leaving member's last messages are still sent, ahead of its departure notice.
            if why != Loss::Left {
                shared.stats.dropped += self.line.drop_messages(group);
            }
            shared.event(Event::Unbonded { group, peer, why });
        }
    }

    /// Records that the bond has failed, and schedules the next offer.
    fn part(
        &mut self,
        now: Instant,
        group: GroupId,
        why: Option<BondRefusal>,
        shared: &mut Shared,
    ) {
        let peer = self.peer;
        let patience = shared.config.silence();
        let bond = self.bond(group);
        // Only a long-lived bond resets the backoff, so a flapping bond is offered less and less
        // often.
        if matches!(bond.phase, Phase::Bonded { since } if now.since(since) >= patience) {
            bond.failures = 0;
        }
        bond.failures = bond.failures.saturating_add(1);
        let retry_at = if why.is_some_and(BondRefusal::is_final) {
            Instant::FAR_FUTURE
        } else {
            now + shared
                .config
                .offer_backoff
                .delay(bond.failures, &mut shared.rng)
        };
        bond.phase = Phase::Apart { why, retry_at };
        if let Some(why) = why
            && bond.reported != Some(why)
        {
            bond.reported = Some(why);
            shared.event(Event::Refused { group, peer, why });
        }
        self.bonds_due_at = self.bonds_due_at.min(retry_at);
    }

    /// Ends the bond in `group` and withdraws this node's offer, because this node has left.
    pub(super) fn leave(&mut self, group: GroupId, shared: &mut Shared) {
        // Treat a held offer as if it arrived now. Without a refusal, the peer would assume that
        // this node has its proof.
        if !shared.groups.contains_key(&group) && self.held.remove(&group).is_some() {
            self.say(group, Said::Refuse(CloseCode::GROUP_NOT_MEMBER), shared);
        }
        if !self.bonds.contains_key(&group) {
            return;
        }
        self.unbond(group, Loss::Left, shared);
        let bond = self.bond(group);
        bond.phase = Phase::Left;
        bond.reported = None;
        bond.own_write = None;
        if bond.own == OwnProof::Stands {
            bond.own = OwnProof::Withdrawn;
            self.say(group, Said::Depart, shared);
        }
    }

    /// Ends all bonds, because the link is closing.
    pub(super) fn unbond_all(&mut self, why: Loss, shared: &mut Shared) {
        let groups: Vec<GroupId> = self.bonds.keys().copied().collect();
        for group in groups {
            self.unbond(group, why, shared);
            self.bond(group).phase = Phase::Left;
        }
    }

    /// Starts or stops the idle timeout, depending on whether any bond is established or wanted.
    pub(super) fn note_use(&mut self, now: Instant, interest: &Interest) {
        if self.bonded > 0 || !interest.wanted().is_empty() {
            self.unused_since = None;
        } else if self.unused_since.is_none() {
            self.unused_since = Some(now);
        }
    }

    /// Handles the offer timeouts, the idle timeout and the heartbeat.
    pub(super) fn handle_timeout(
        &mut self,
        now: Instant,
        interest: &Interest,
        shared: &mut Shared,
    ) -> Result<(), Closing> {
        if self.bonds_due_at <= now {
            self.look_after_bonds(now, interest, shared);
        }
        if self.line.is_beat_due(now) {
            let unused = self.unused_since.map(|since| now.since(since));
            if unused.is_some_and(|time| time >= shared.config.handshake_timeout) {
                return Err(Closing::orderly(CloseCode::IDLE, Loss::Closed(None)));
            }
        }
        self.line.handle_timeout(now, shared)
    }

    fn look_after_bonds(&mut self, now: Instant, interest: &Interest, shared: &mut Shared) {
        self.bonds_due_at = Instant::FAR_FUTURE;
        let mut unanswered = Vec::new();
        for (&group, bond) in &mut self.bonds {
            match &mut bond.phase {
                Phase::Offered { until } if *until <= now => unanswered.push(group),
                Phase::Offered { until } => self.bonds_due_at = self.bonds_due_at.min(*until),
                // The bond is offered below, or as soon as it is wanted.
                Phase::Apart { retry_at, .. } if *retry_at <= now => {
                    *retry_at = Instant::FAR_FUTURE;
                }
                Phase::Apart { retry_at, .. } => {
                    self.bonds_due_at = self.bonds_due_at.min(*retry_at);
                }
                Phase::Bonded { .. } | Phase::Left => {}
            }
        }
        for group in unanswered {
            self.part(now, group, Some(BondRefusal::NoAnswer), shared);
        }
        self.offer_wanted(now, interest, shared);
    }

    pub(super) fn check_invariants(&self, interest: &Interest, shared: &Shared) {
        self.line.check_invariants();
        let mut bonded = 0;
        for (group, bond) in &self.bonds {
            let deadline = match bond.phase {
                Phase::Bonded { .. } => {
                    bonded += 1;
                    assert_eq!(
                        bond.own,
                        OwnProof::Stands,
                        "a bond is established without the local proof"
                    );
                    assert!(
                        shared.groups.contains_key(group),
                        "a bond is established in a group that this node is not in"
                    );
                    continue;
                }
                Phase::Offered { until } => {
                    assert_eq!(
                        bond.own,
                        OwnProof::Stands,
                        "an offer is pending without the local proof"
                    );
                    assert!(
                        shared.groups.contains_key(group),
                        "an offer is pending in a group that this node is not in"
                    );
                    until
                }
                Phase::Apart { retry_at, .. } => retry_at,
                Phase::Left => {
                    assert_ne!(
                        bond.own,
                        OwnProof::Stands,
                        "the offer was not withdrawn after leaving"
                    );
                    continue;
                }
            };
            assert!(
                self.bonds_due_at <= deadline,
                "a bond's deadline is not scheduled"
            );
        }
        assert_eq!(
            self.bonded, bonded,
            "the count of established bonds is wrong"
        );
        for group in interest.wanted() {
            assert!(
                self.state(*group).is_some(),
                "a wanted bond was not offered"
            );
        }
    }
}
