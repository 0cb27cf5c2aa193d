//! One link to a peer, and the handshakes of the bonds on that link.

use std::collections::BTreeMap;

use bytes::Bytes;
use smalti_base::id::{GroupId, PeerId, Signature};
use smalti_base::mutant;
use smalti_base::tie_break::Candidate;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::{ChannelBinding, CloseCode, Proof, Purpose, WireVersion};

use super::io::{BondRefusal, BondState, Event, LinkId, Output, UnbondReason};
use super::messages::{Item, LinkStream};
use super::ordering::{ReceivedFrame, Sequencer};
use super::outbox::QueuedItem;
use super::peer::{BondsContext, Interest};
use super::reassembly::Reassembly;
use super::transmitter::Transmitter;
use crate::messages::Priority;

/// The maximum number of redundant or rejected offers within one link timeout. Exceeding the limit
/// is a protocol violation.
pub(super) const WASTED_OFFERS_MAX: u32 = 4_096;

/// The cost of an offer with a write proof, relative to other offers. Verifying the signature takes
/// much longer than verifying a proof of the group key.
pub(super) const WRITE_PROOF_COST: u32 = 16;

/// The credentials in a peer's offer of a bond.
#[derive(Clone, Copy, Debug)]
struct OfferProofs {
    /// The proof of the group key.
    proof: Proof,
    /// The proof of the write key, if the peer has one.
    write: Option<Signature>,
}

#[derive(Debug)]
pub(super) struct BondLink {
    pub(super) id: LinkId,
    pub(super) candidate: Candidate,
    peer: PeerId,
    binding: ChannelBinding,
    version: WireVersion,
    /// The state of each group in which either end has offered a bond. An entry is retained after
    /// this node leaves the group, because the peer may keep sending until it learns of the
    /// departure. Those messages must not be treated as protocol violations.
    bonds: BTreeMap<GroupId, Bond>,
    /// The peer's offers that wait for the validation of its tickets.
    held: BTreeMap<GroupId, OfferProofs>,
    /// The number of established bonds.
    bonded: usize,
    transmitter: Transmitter,
    sequencer: Sequencer,
    reassembly: Reassembly,
    /// The time since which no bond has been established or wanted.
    unused_since: Option<Instant>,
    /// A lower bound of the bonds' deadlines.
    bonds_due_at: Instant,
    wasted_offers: u32,
    wasted_offers_since: Instant,
}

#[derive(Debug)]
struct Bond {
    phase: BondPhase,
    own: OwnProof,
    /// This node's cached write proof, which is deterministic and expensive to compute.
    own_write: Option<Signature>,
    /// The peer's write proof with which the bond was established.
    write: Option<Signature>,
    failures: u32,
    /// The refusal that was reported last.
    reported: Option<BondRefusal>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BondPhase {
    /// This node waits for the peer's proof.
    Offered { until: Instant },
    /// Both proofs have been exchanged.
    Bonded { since: Instant },
    /// The bond was refused, or the peer has left (`None`). If the bond is still wanted, it is
    /// offered again at `retry_at`.
    Backoff {
        reason: Option<BondRefusal>,
        retry_at: Instant,
    },
    /// This node is not in the group.
    Left,
}

/// The status of this node's proof, as the peer will see it once all queued items have arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OwnProof {
    /// The proof was never sent on this link.
    Unsent,
    /// The proof is valid.
    Active,
    /// The proof was withdrawn.
    Withdrawn,
}

/// The reason why this node closes a link, and how it closes the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LinkClosure {
    pub(super) code: CloseCode,
    pub(super) loss: UnbondReason,
    pub(super) immediate: bool,
}

impl LinkClosure {
    pub(super) const fn violation(code: CloseCode) -> Self {
        Self {
            code,
            loss: UnbondReason::Violation(code),
            immediate: true,
        }
    }

    /// Closes the link immediately, because the peer is unresponsive.
    pub(super) const fn timed_out(loss: UnbondReason) -> Self {
        Self {
            code: CloseCode::TIMED_OUT,
            loss,
            immediate: true,
        }
    }

    pub(super) const fn graceful(code: CloseCode, loss: UnbondReason) -> Self {
        Self {
            code,
            loss,
            immediate: false,
        }
    }
}

impl BondLink {
    pub(super) fn new(
        now: Instant,
        id: LinkId,
        peer: PeerId,
        candidate: Candidate,
        exporter: [u8; 32],
        version: WireVersion,
        shared: &mut BondsContext,
    ) -> Self {
        let binding = ChannelBinding {
            local: shared.local,
            peer,
            exporter,
        };
        Self {
            id,
            candidate,
            peer,
            binding,
            version,
            bonds: BTreeMap::new(),
            held: BTreeMap::new(),
            bonded: 0,
            transmitter: Transmitter::new(now, id, shared),
            sequencer: Sequencer::default(),
            reassembly: Reassembly::default(),
            unused_since: Some(now),
            bonds_due_at: Instant::FAR_FUTURE,
            wasted_offers: 0,
            wasted_offers_since: now,
        }
    }

    pub(super) const fn transmitter(&self) -> &Transmitter {
        &self.transmitter
    }

    pub(super) const fn transmitter_mut(&mut self) -> &mut Transmitter {
        &mut self.transmitter
    }

    pub(super) const fn bonded(&self) -> usize {
        self.bonded
    }

    pub(super) fn deadline(&self) -> Instant {
        self.transmitter.deadline().min(self.bonds_due_at)
    }

    /// Returns the state of the bond in `group`, or `None` if none was offered or this node has
    /// left.
    pub(super) fn state(&self, group: GroupId) -> Option<BondState> {
        Some(match self.bonds.get(&group)?.phase {
            BondPhase::Offered { .. } => BondState::Proving,
            BondPhase::Bonded { since } => BondState::Bonded { since },
            BondPhase::Backoff { reason, .. } => BondState::Refused(reason),
            BondPhase::Left => return None,
        })
    }

    /// Offers each wanted bond that is not established, pending or backing off.
    pub(super) fn offer_wanted(
        &mut self,
        now: Instant,
        interest: &Interest,
        shared: &mut BondsContext,
    ) {
        for &group in interest.wanted() {
            let is_due = match self.bonds.get(&group).map(|bond| bond.phase) {
                None | Some(BondPhase::Left) => true,
                Some(BondPhase::Backoff { retry_at, .. }) => {
                    retry_at <= now || retry_at == Instant::FAR_FUTURE
                }
                Some(BondPhase::Offered { .. } | BondPhase::Bonded { .. }) => false,
            };
            if is_due {
                self.offer(now, group, shared);
            }
        }
    }

    fn offer(&mut self, now: Instant, group: GroupId, shared: &mut BondsContext) {
        let until = now + shared.config.handshake_timeout;
        if self.send_proof(group, false, shared) {
            self.bond(group).phase = BondPhase::Offered { until };
            self.bonds_due_at = self.bonds_due_at.min(until);
        }
    }

    /// Sends this node's proof. Returns `false` if this node is not in the group.
    fn send_proof(&mut self, group: GroupId, reply: bool, shared: &mut BondsContext) -> bool {
        let Some(keys) = shared.groups.get(&group) else {
            return false;
        };
        let transcript = self.binding.local_transcript(Purpose::Bond(group));
        let proof = keys.key.prove(&transcript);
        let known = self.bonds.get(&group).and_then(|bond| bond.own_write);
        let write = known.or_else(|| keys.write.prove(&transcript));
        let bond = self.bond(group);
        bond.own = OwnProof::Active;
        bond.own_write = write;
        let offer = QueuedItem::Offer {
            proof,
            reply,
            write,
        };
        self.enqueue(group, offer, shared);
        true
    }

    fn bond(&mut self, group: GroupId) -> &mut Bond {
        self.bonds.entry(group).or_insert(Bond {
            phase: BondPhase::Left,
            own: OwnProof::Unsent,
            own_write: None,
            write: None,
            failures: 0,
            reported: None,
        })
    }

    fn enqueue(&mut self, group: GroupId, item: QueuedItem, shared: &mut BondsContext) {
        shared.stats.dropped += self.transmitter.enqueue(group, item);
    }

    /// Queues a message. Returns `false` if there is no bond.
    pub(super) fn send(
        &mut self,
        now: Instant,
        group: GroupId,
        payload: Bytes,
        priority: Priority,
        shared: &mut BondsContext,
    ) -> bool {
        let phase = self.bonds.get(&group).map(|bond| bond.phase);
        let is_bonded = matches!(phase, Some(BondPhase::Bonded { .. }));
        if !is_bonded {
            return false;
        }
        let transmitter = &mut self.transmitter;
        shared.stats.dropped +=
            transmitter.enqueue_message(now, group, payload, priority, &shared.config);
        if priority != Priority::Deferred {
            // Piggyback the next ping, so that a busy link needs no separate frames for pings.
            self.ping_early(now, now + shared.config.max_ping_advance(), shared);
        }
        true
    }

    /// Sends the next ping now if it is due by `due_by`. Returns how early the ping was sent.
    pub(super) fn ping_early(
        &mut self,
        now: Instant,
        due_by: Instant,
        shared: &mut BondsContext,
    ) -> Option<Duration> {
        // Never ping early on a link without bonds. Such a link waits for its own timer, which also
        // checks the idle timeout.
        if self.bonded == 0 {
            return None;
        }
        self.transmitter.ping_early(now, due_by, shared)
    }

    pub(super) fn is_bulk_blocked(&self) -> bool {
        self.sequencer.is_bulk_blocked()
    }

    /// Handles a frame from the peer, and the items that were waiting for it.
    pub(super) fn on_frame(
        &mut self,
        now: Instant,
        stream: LinkStream,
        frame: ReceivedFrame,
        interest: &mut Interest,
        shared: &mut BondsContext,
    ) -> Result<(), LinkClosure> {
        let items = self.sequencer.push(stream, frame, &shared.config);
        let items = items.map_err(LinkClosure::violation)?;
        let processed = self.sequencer.processed();
        self.transmitter
            .record_received(now, processed, &shared.config);
        for item in items {
            self.on_item(now, item, interest, shared)?;
        }
        Ok(())
    }

    fn on_item(
        &mut self,
        now: Instant,
        item: Item,
        interest: &mut Interest,
        shared: &mut BondsContext,
    ) -> Result<(), LinkClosure> {
        match item {
            Item::Ping(number) => self.transmitter.on_ping(now, number),
            Item::Pong(number) => self.transmitter.on_pong(now, number),
            Item::Offer {
                group,
                proof,
                reply,
                write,
            } => {
                let proofs = OfferProofs { proof, write };
                return self.on_offer(now, group, proofs, reply, interest, shared);
            }
            Item::Refuse { group, code } => {
                self.on_refusal(now, group, BondRefusal::of(code), interest, shared);
            }
            Item::Depart(group) => {
                self.held.remove(&group);
                let phase = self.bonds.get(&group).map(|bond| bond.phase);
                if let Some(BondPhase::Offered { .. } | BondPhase::Bonded { .. }) = phase {
                    self.unbond(group, UnbondReason::Departed, shared);
                    self.back_off(now, group, None, shared);
                }
            }
            Item::Message { group, payload } => {
                if self.accepts_messages(group, shared)? {
                    self.deliver(group, payload, shared);
                }
            }
            Item::Fragment(group, fragment) => {
                if self.accepts_messages(group, shared)? {
                    if self
                        .reassembly
                        .is_progress_due(now, group, shared.config.heartbeat_interval)
                    {
                        shared
                            .outputs
                            .push_back(Output::Receiving(group, self.peer));
                    }
                    let message = self.reassembly.push(group, &fragment);
                    if let Some(payload) = message.map_err(LinkClosure::violation)? {
                        self.deliver(group, payload, shared);
                    }
                }
            }
            Item::Ack(ack) => self.transmitter.on_ack(now, ack),
            Item::After(_) => {}
        }
        Ok(())
    }

    fn on_offer(
        &mut self,
        now: Instant,
        group: GroupId,
        proofs: OfferProofs,
        reply: bool,
        interest: &mut Interest,
        shared: &mut BondsContext,
    ) -> Result<(), LinkClosure> {
        let proof = &proofs.proof;
        let write = proofs.write;
        let Some(keys) = shared.groups.get(&group) else {
            shared.stats.not_member += 1;
            // Do not refuse an offer that is a reply. The peer sent it before learning that this
            // node has left.
            if !reply {
                self.enqueue(
                    group,
                    QueuedItem::Refuse(CloseCode::GROUP_NOT_MEMBER),
                    shared,
                );
            }
            return self.count_wasted_offer(now, 1, shared);
        };
        let transcript = self.binding.peer_transcript(Purpose::Bond(group));
        if !keys.key.verify(&transcript, proof) {
            return self.on_invalid_proof(now, group, BondRefusal::InvalidProof, interest, shared);
        }
        // If the group requires tickets, a peer without one is not a member, even if it knows the
        // keys.
        let is_unchecked = mutant!(shared.config, TicketNotRequired);
        match interest.is_admitted(&group, shared) {
            Some(true) => {}
            _ if is_unchecked => {}
            Some(false) => {
                if !reply {
                    let code = CloseCode::GROUP_TICKET_REJECTED;
                    self.enqueue(group, QueuedItem::Refuse(code), shared);
                }
                return self.count_wasted_offer(now, 1, shared);
            }
            None => {
                // If this is a reply, it answers an offer that this node has since withdrawn.
                if !reply {
                    self.held.insert(group, proofs);
                }
                if interest.request_validation(group, shared) {
                    let peer = self.peer;
                    shared
                        .outputs
                        .push_back(Output::ValidateTickets { group, peer });
                }
                return self.count_wasted_offer(now, 1, shared);
            }
        }
        let Some(keys) = shared.groups.get(&group) else {
            return Ok(());
        };
        let (phase, own, known) = match self.bonds.get(&group) {
            Some(bond) => (bond.phase, bond.own, bond.write),
            None => (BondPhase::Left, OwnProof::Unsent, None),
        };
        // Safety: members trust each other. Without the proof of the write key, any node that knows
        // the group key could write, lead, or make the members discard their state.
        let is_exempt = write.is_none() && mutant!(shared.config, WriteProofNotRequired);
        if let BondPhase::Bonded { .. } = phase {
            // Verify the write signature only once for each bond, because it is much more expensive
            // than the proof of the group key. The signature is deterministic, so it never changes.
            if write != known {
                return Err(LinkClosure::violation(CloseCode::GROUP_WRITE_NOT_PROVED));
            }
        } else if !is_exempt && !keys.write.verify(&transcript, write.as_ref()) {
            self.on_invalid_proof(now, group, BondRefusal::InvalidWriteProof, interest, shared)?;
            return self.count_wasted_offer(now, WRITE_PROOF_COST, shared);
        }
        let cost = write.map_or(1, |_| WRITE_PROOF_COST);
        interest.trust(group, shared);
        match phase {
            // Links preserve order, so the peer receives this node's proof before any message.
            BondPhase::Offered { .. } => self.establish_bond(now, group, write, shared),
            BondPhase::Bonded { .. } if reply => {}
            BondPhase::Bonded { .. } => {
                self.send_proof(group, true, shared);
                return self.count_wasted_offer(now, 1, shared);
            }
            BondPhase::Backoff { .. } | BondPhase::Left if reply => {
                // This is a late reply to this node's offer. If the offer has only timed out, it is
                // still valid, so establish the bond. If the offer was withdrawn, the peer will
                // receive the withdrawal.
                if own == OwnProof::Active {
                    self.establish_bond(now, group, write, shared);
                } else {
                    return self.count_wasted_offer(now, cost, shared);
                }
            }
            BondPhase::Backoff { .. } | BondPhase::Left => {
                self.send_proof(group, true, shared);
                self.establish_bond(now, group, write, shared);
                if own != OwnProof::Unsent {
                    return self.count_wasted_offer(now, cost, shared);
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
        shared: &mut BondsContext,
    ) -> Result<(), LinkClosure> {
        if let Some(bond) = self.bonds.get_mut(&group)
            && let BondPhase::Backoff { retry_at, .. } = &mut bond.phase
        {
            *retry_at = Instant::FAR_FUTURE;
        }
        match self.held.remove(&group) {
            Some(proofs) => self.on_offer(now, group, proofs, false, interest, shared),
            None => Ok(()),
        }
    }

    /// Handles the rejection or expiry of the peer's tickets.
    pub(super) fn rejected(&mut self, now: Instant, group: GroupId, shared: &mut BondsContext) {
        let is_held = self.held.remove(&group).is_some();
        let bond = self.bonds.get(&group);
        let phase = bond.map(|bond| bond.phase);
        // Withdraw this node's offer even if it has timed out locally. The peer could otherwise
        // still accept it, and only the peer would consider the bond established.
        let is_proof_active = bond.is_some_and(|bond| bond.own == OwnProof::Active);
        if is_held || is_proof_active {
            let code = CloseCode::GROUP_TICKET_REJECTED;
            self.enqueue(group, QueuedItem::Refuse(code), shared);
        }
        if let Some(BondPhase::Offered { .. } | BondPhase::Bonded { .. }) = phase {
            let reason = BondRefusal::NoTicket;
            self.unbond(group, UnbondReason::Refused(reason), shared);
            self.back_off(now, group, Some(reason), shared);
        }
        if is_proof_active {
            // The peer discards this node's proof when it receives the refusal.
            self.bond(group).own = OwnProof::Withdrawn;
        }
    }

    fn on_invalid_proof(
        &mut self,
        now: Instant,
        group: GroupId,
        reason: BondRefusal,
        interest: &mut Interest,
        shared: &mut BondsContext,
    ) -> Result<(), LinkClosure> {
        shared.stats.wrong_proofs += 1;
        let code = match reason {
            BondRefusal::InvalidWriteProof => CloseCode::GROUP_WRITE_NOT_PROVED,
            _ => CloseCode::GROUP_NOT_PROVED,
        };
        let phase = self.bond(group).phase;
        if let BondPhase::Backoff {
            reason: Some(BondRefusal::InvalidProof | BondRefusal::InvalidWriteProof),
            ..
        } = phase
        {
            return Err(LinkClosure::violation(code));
        }
        self.enqueue(group, QueuedItem::Refuse(code), shared);
        self.unbond(group, UnbondReason::Refused(reason), shared);
        interest.distrust(group, shared);
        self.back_off(now, group, Some(reason), shared);
        Ok(())
    }

    fn on_refusal(
        &mut self,
        now: Instant,
        group: GroupId,
        reason: BondRefusal,
        interest: &mut Interest,
        shared: &mut BondsContext,
    ) {
        // A refusal withdraws the peer's earlier offer.
        self.held.remove(&group);
        let phase = self.bonds.get(&group).map(|bond| bond.phase);
        if let Some(BondPhase::Offered { .. } | BondPhase::Bonded { .. }) = phase {
            self.unbond(group, UnbondReason::Refused(reason), shared);
            if reason.is_final() {
                interest.distrust(group, shared);
            }
            self.back_off(now, group, Some(reason), shared);
        }
    }

    /// Returns whether a message or fragment that has arrived in `group` belongs to a bond.
    fn accepts_messages(
        &self,
        group: GroupId,
        shared: &mut BondsContext,
    ) -> Result<bool, LinkClosure> {
        match self.bonds.get(&group) {
            Some(bond) if matches!(bond.phase, BondPhase::Bonded { .. }) => Ok(true),
            // The peer sent the message before it learned that the bond had ended.
            Some(bond) if bond.own != OwnProof::Unsent => {
                shared.stats.stray += 1;
                Ok(false)
            }
            Some(_) | None => Err(LinkClosure::violation(CloseCode::GROUP_NOT_BONDED)),
        }
    }

    fn deliver(&self, group: GroupId, payload: Bytes, shared: &mut BondsContext) {
        shared.outputs.push_back(Output::Message {
            group,
            peer: self.peer,
            payload,
        });
    }

    fn count_wasted_offer(
        &mut self,
        now: Instant,
        cost: u32,
        shared: &BondsContext,
    ) -> Result<(), LinkClosure> {
        if now.since(self.wasted_offers_since) >= shared.config.link_timeout() {
            self.wasted_offers = 0;
            self.wasted_offers_since = now;
        }
        self.wasted_offers += cost;
        if self.wasted_offers > WASTED_OFFERS_MAX {
            return Err(LinkClosure::violation(CloseCode::TOO_MANY));
        }
        Ok(())
    }

    fn establish_bond(
        &mut self,
        now: Instant,
        group: GroupId,
        write: Option<Signature>,
        shared: &mut BondsContext,
    ) {
        let bond = self.bond(group);
        bond.phase = BondPhase::Bonded { since: now };
        bond.write = write;
        bond.reported = None;
        self.bonded += 1;
        self.unused_since = None;
        shared.event(Event::Bonded {
            group,
            peer: self.peer,
            version: self.version,
        });
    }

    /// Ends the bond in `group` if there is one, and discards its queued messages.
    fn unbond(&mut self, group: GroupId, reason: UnbondReason, shared: &mut BondsContext) {
        let peer = self.peer;
        if matches!(self.bond(group).phase, BondPhase::Bonded { .. }) {
            self.bonded -= 1;
            self.reassembly.discard(group);
            // A leaving member's last messages are still sent, ahead of its departure notice.
            if reason != UnbondReason::Left {
                shared.stats.dropped += self.transmitter.drop_messages(group);
            }
            shared.event(Event::Unbonded {
                group,
                peer,
                reason,
            });
        }
    }

    /// Records that the bond has failed, and schedules the next offer.
    fn back_off(
        &mut self,
        now: Instant,
        group: GroupId,
        reason: Option<BondRefusal>,
        shared: &mut BondsContext,
    ) {
        let peer = self.peer;
        let stable_after = shared.config.link_timeout();
        let bond = self.bond(group);
        // Only a long-lived bond resets the backoff, so a flapping bond is offered less and less
        // often.
        if matches!(bond.phase, BondPhase::Bonded { since } if now.since(since) >= stable_after) {
            bond.failures = 0;
        }
        bond.failures = bond.failures.saturating_add(1);
        let retry_at = if reason.is_some_and(BondRefusal::is_final) {
            Instant::FAR_FUTURE
        } else {
            now + shared
                .config
                .offer_backoff
                .delay(bond.failures, &mut shared.rng)
        };
        bond.phase = BondPhase::Backoff { reason, retry_at };
        if let Some(reason) = reason
            && bond.reported != Some(reason)
        {
            bond.reported = Some(reason);
            shared.event(Event::Refused {
                group,
                peer,
                reason,
            });
        }
        self.bonds_due_at = self.bonds_due_at.min(retry_at);
    }

    /// Ends the bond in `group` and withdraws this node's offer, because this node has left.
    pub(super) fn leave(&mut self, group: GroupId, shared: &mut BondsContext) {
        // Refuse an offer that still waits for ticket validation, as if it had arrived now.
        // Otherwise, the peer would assume that this node still holds the peer's proof.
        if !shared.groups.contains_key(&group) && self.held.remove(&group).is_some() {
            self.enqueue(
                group,
                QueuedItem::Refuse(CloseCode::GROUP_NOT_MEMBER),
                shared,
            );
        }
        if !self.bonds.contains_key(&group) {
            return;
        }
        self.unbond(group, UnbondReason::Left, shared);
        let bond = self.bond(group);
        bond.phase = BondPhase::Left;
        bond.reported = None;
        bond.own_write = None;
        if bond.own == OwnProof::Active {
            bond.own = OwnProof::Withdrawn;
            self.enqueue(group, QueuedItem::Depart, shared);
        }
    }

    /// Ends all bonds, because the link is closing.
    pub(super) fn unbond_all(&mut self, reason: UnbondReason, shared: &mut BondsContext) {
        let groups: Vec<GroupId> = self.bonds.keys().copied().collect();
        for group in groups {
            self.unbond(group, reason, shared);
            self.bond(group).phase = BondPhase::Left;
        }
    }

    /// Starts or stops the idle timeout, depending on whether any bond is established or wanted.
    pub(super) fn update_idle_timer(&mut self, now: Instant, interest: &Interest) {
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
        shared: &mut BondsContext,
    ) -> Result<(), LinkClosure> {
        if self.bonds_due_at <= now {
            self.handle_bond_timeouts(now, interest, shared);
        }
        if self.transmitter.is_heartbeat_due(now) {
            let unused = self.unused_since.map(|since| now.since(since));
            if unused.is_some_and(|time| time >= shared.config.handshake_timeout) {
                return Err(LinkClosure::graceful(
                    CloseCode::IDLE,
                    UnbondReason::Closed(None),
                ));
            }
        }
        self.transmitter.handle_timeout(now, shared)
    }

    fn handle_bond_timeouts(
        &mut self,
        now: Instant,
        interest: &Interest,
        shared: &mut BondsContext,
    ) {
        self.bonds_due_at = Instant::FAR_FUTURE;
        let mut unanswered = Vec::new();
        for (&group, bond) in &mut self.bonds {
            match &mut bond.phase {
                BondPhase::Offered { until } if *until <= now => unanswered.push(group),
                BondPhase::Offered { until } => self.bonds_due_at = self.bonds_due_at.min(*until),
                // The bond is offered below, or as soon as it is wanted.
                BondPhase::Backoff { retry_at, .. } if *retry_at <= now => {
                    *retry_at = Instant::FAR_FUTURE;
                }
                BondPhase::Backoff { retry_at, .. } => {
                    self.bonds_due_at = self.bonds_due_at.min(*retry_at);
                }
                BondPhase::Bonded { .. } | BondPhase::Left => {}
            }
        }
        for group in unanswered {
            self.back_off(now, group, Some(BondRefusal::NoResponse), shared);
        }
        self.offer_wanted(now, interest, shared);
    }

    pub(super) fn check_invariants(&self, interest: &Interest, shared: &BondsContext) {
        self.transmitter.check_invariants();
        let mut bonded = 0;
        for (group, bond) in &self.bonds {
            let deadline = match bond.phase {
                BondPhase::Bonded { .. } => {
                    bonded += 1;
                    assert_eq!(
                        bond.own,
                        OwnProof::Active,
                        "a bond is established without the local proof"
                    );
                    assert!(
                        shared.groups.contains_key(group),
                        "a bond is established in a group that this node is not in"
                    );
                    continue;
                }
                BondPhase::Offered { until } => {
                    assert_eq!(
                        bond.own,
                        OwnProof::Active,
                        "an offer is pending without the local proof"
                    );
                    assert!(
                        shared.groups.contains_key(group),
                        "an offer is pending in a group that this node is not in"
                    );
                    until
                }
                BondPhase::Backoff { retry_at, .. } => retry_at,
                BondPhase::Left => {
                    assert_ne!(
                        bond.own,
                        OwnProof::Active,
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
