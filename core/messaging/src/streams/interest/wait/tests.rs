//! Runs the wait in every order of the events of a node with two consuming peers.

use super::*;

const PEERS: [PeerId; 2] = [PeerId::from_bytes([1; 32]), PeerId::from_bytes([2; 32])];

/// The wait, and what its driver has seen.
#[derive(Clone, Debug)]
struct WaitModel {
    wait: ConsumerWait,
    now: Instant,
    known: KnownNodes,
    /// The listed nodes when the node had done all it could to find consumers.
    expected: Option<BTreeSet<PeerId>>,
    syncs: usize,
    has_subscriber: bool,
    is_online: bool,
    /// The invitations without a result, with the times at which they were sent.
    open: BTreeMap<PeerId, Instant>,
    answered: BTreeSet<PeerId>,
    suspects: BTreeSet<PeerId>,
    skipped: BTreeSet<PeerId>,
    has_ended: bool,
}

impl WaitModel {
    fn new(sync: SyncState) -> Self {
        let known = KnownNodes {
            sync,
            ..KnownNodes::default()
        };
        let model = Self {
            wait: ConsumerWait::default(),
            now: Instant::ZERO,
            known: known.clone(),
            expected: None,
            syncs: 0,
            has_subscriber: false,
            is_online: false,
            open: BTreeMap::new(),
            answered: BTreeSet::new(),
            suspects: BTreeSet::new(),
            skipped: BTreeSet::new(),
            has_ended: false,
        };
        model.after(Some(WaitInput::Catalog(known)))
    }

    /// Returns the state after an input, or after the next timeout.
    fn after(&self, input: Option<WaitInput>) -> Self {
        let mut next = self.clone();
        match &input {
            Some(WaitInput::Catalog(known)) => next.known = known.clone(),
            Some(WaitInput::Subscribed(_)) => next.has_subscriber = true,
            Some(WaitInput::Online) => next.is_online = true,
            Some(WaitInput::Suspects(suspects)) => next.suspects = BTreeSet::clone(suspects),
            Some(WaitInput::Answered(peer)) => {
                next.open.remove(peer);
                next.answered.insert(*peer);
            }
            Some(WaitInput::Failed(peer)) => drop(next.open.remove(peer)),
            Some(WaitInput::SyncFailed | WaitInput::Interrupted(_)) => {}
            None => next.now = self.wait.poll_timeout().unwrap().0,
        }
        let has_peer = next.known.any_peer.is_some() || next.has_subscriber;
        let is_alone = next.known.sync == SyncState::Isolated && !has_peer && next.is_online;
        if next.known.sync == SyncState::Synced || input == Some(WaitInput::SyncFailed) || is_alone
        {
            next.expected.get_or_insert(next.known.consumers.clone());
        }
        let mut interrupted = match input {
            Some(WaitInput::Interrupted(peer)) => Some(peer),
            _ => None,
        };
        interrupted.take_if(|peer| next.now.since(next.open[peer]) >= ANSWER_TIMEOUT);
        match input {
            Some(input) => next.wait.handle(next.now, input),
            None => next.wait.handle_timeout(next.now),
        }
        while let Some(output) = next.wait.poll_output() {
            match output {
                WaitOutput::Sync(_) => next.syncs += 1,
                WaitOutput::Invite(peer) if interrupted == Some(peer) => interrupted = None,
                WaitOutput::Invite(peer) => assert_eq!(next.open.insert(peer, next.now), None),
                WaitOutput::Skipped(peer, _) => drop(next.skipped.insert(peer)),
                WaitOutput::Ended => next.has_ended = true,
            }
        }
        assert_eq!(interrupted, None, "an invitation has ended early");
        next.wait.check_invariants();
        next.check(has_peer);
        next
    }

    fn check(&self, has_peer: bool) {
        let is_pending = |peer: &PeerId| {
            let is_recent = |sent: &Instant| self.now.since(*sent) < ANSWER_TIMEOUT;
            self.open.get(peer).is_some_and(is_recent) && !self.suspects.contains(peer)
        };
        let Some(expected) = &self.expected else {
            assert!(!self.has_ended, "ended early: {self:?}");
            assert!(!has_peer || self.syncs > 0, "no sync is running: {self:?}");
            return;
        };
        if self.has_ended {
            assert!(!expected.iter().any(is_pending), "ended early: {self:?}");
            assert_eq!(self.skipped, expected - &self.answered);
        } else {
            assert!(expected.iter().any(is_pending), "not ended: {self:?}");
            assert!(self.wait.poll_timeout().is_some());
        }
    }

    fn inputs(&self) -> Vec<Option<WaitInput>> {
        let mut inputs = vec![WaitInput::Online, WaitInput::Subscribed(PEERS[1])];
        for peer in PEERS {
            let mut known = self.known.clone();
            known.consumers.insert(peer);
            known.any_peer.get_or_insert(peer);
            inputs.push(WaitInput::Catalog(known));
            inputs.push(WaitInput::Suspects(Arc::new([peer].into())));
        }
        for sync in [SyncState::Isolated, SyncState::Synced] {
            if self.known.sync != SyncState::Synced {
                let known = self.known.clone();
                inputs.push(WaitInput::Catalog(KnownNodes { sync, ..known }));
            }
        }
        for peer in self.open.keys() {
            inputs.extend([WaitInput::Answered(*peer), WaitInput::Failed(*peer)]);
            inputs.push(WaitInput::Interrupted(*peer));
        }
        inputs.extend((self.syncs > 0).then_some(WaitInput::SyncFailed));
        let timeout = self.wait.poll_timeout().map(|_| None);
        inputs.into_iter().map(Some).chain(timeout).collect()
    }
}

fn explore() {
    let states = [SyncState::Dialling, SyncState::Isolated, SyncState::Synced];
    let mut open = Vec::from(states.map(WaitModel::new));
    let mut seen = BTreeSet::new();
    while let Some(model) = open.pop() {
        if !model.has_ended && seen.insert(format!("{model:?}")) {
            open.extend(model.inputs().into_iter().map(|input| model.after(input)));
        }
    }
    assert!(seen.len() > 1_000, "{} states", seen.len());
}

#[test]
fn the_wait_ends_exactly_when_the_synced_nodes_have_answered_or_failed() {
    explore();
}

#[cfg(feature = "testing")]
#[test]
fn the_deliberate_bugs_are_detected() {
    use smalti_base::Mutant;

    for mutant in [
        Mutant::KnownConsumersNotAwaited,
        Mutant::UnsyncedCatalogTrusted,
        Mutant::InterruptedInvitationFails,
    ] {
        Mutant::enable_on_thread(Some(mutant));
        let panic = std::panic::catch_unwind(explore).expect_err("the bug should be detected");
        let message = panic.downcast_ref::<String>().unwrap();
        assert!(message.contains("ended early"), "{message}");
    }
}
