//! Runs a client against every combination of three kinds of members.

use smalti_base::{Mutant, MutantTest, assert_noticed};

use super::*;

const LOCAL: PeerId = PeerId::from_bytes([9; 32]);
const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Healthy,
    /// Healthy, but accepts only after 3 s.
    Slow,
    /// Never answers a request.
    Silent,
    /// Never answers, and is suspected.
    Suspected,
    /// Accepts, and then sends nothing.
    Hanging,
    /// Fails right after it has accepted.
    Failing,
}

use Kind::{Failing, Hanging, Healthy, Silent, Slow, Suspected};

const KINDS: [Kind; 6] = [Healthy, Slow, Silent, Suspected, Hanging, Failing];

const fn peer(number: u8) -> PeerId {
    PeerId::from_bytes([number; 32])
}

/// A driver whose members behave according to their kind.
struct Client {
    now: Instant,
    machine: MemberSelection,
    members: BTreeMap<PeerId, Kind>,
    stale: BTreeSet<PeerId>,
    /// The members whose round-trip time is known.
    measured: BTreeSet<PeerId>,
    gateway: Option<PeerId>,
    /// The time of the next reply of each member.
    replies: BTreeMap<PeerId, Instant>,
    requests: Vec<PeerId>,
    listings: usize,
}

impl Client {
    fn new(kinds: &[Kind]) -> Self {
        let members = BTreeMap::from_iter((0..).map(peer).zip(kinds.iter().copied()));
        let suspects = members.iter().filter(|(_, kind)| **kind == Suspected);
        let suspects = Arc::new(suspects.map(|(peer, _)| *peer).collect());
        Self {
            now: Instant::ZERO,
            machine: MemberSelection::new(LOCAL, suspects),
            members,
            stale: BTreeSet::new(),
            measured: BTreeSet::new(),
            gateway: None,
            replies: BTreeMap::new(),
            requests: Vec::new(),
            listings: 0,
        }
    }

    fn handle(&mut self, input: SelectionInput) {
        self.machine.handle(self.now, input);
        self.drain();
    }

    fn drain(&mut self) {
        let mut must_list = false;
        while let Some(output) = self.machine.poll_output() {
            match output {
                SelectionOutput::ListCandidates => must_list = true,
                SelectionOutput::Request(peer, _) => {
                    self.requests.push(peer);
                    match self.members[&peer] {
                        Silent | Suspected => None,
                        Slow => self.replies.insert(peer, self.now + 3 * SECOND),
                        _ => self.replies.insert(peer, self.now + MS),
                    };
                }
                SelectionOutput::Cancel(peer) => drop(self.replies.remove(&peer)),
                SelectionOutput::Use(peer) => {
                    if let Some(previous) = self.gateway.replace(peer) {
                        self.replies.remove(&previous);
                    }
                    if self.members[&peer] != Hanging {
                        self.replies.insert(peer, self.now + MS);
                    }
                }
                SelectionOutput::Leave(peer, _) => {
                    assert_eq!(self.gateway.take(), Some(peer));
                    self.replies.remove(&peer);
                }
                SelectionOutput::ReportFailure(..) | SelectionOutput::ReportNoMember => {}
            }
        }
        self.machine.check_invariants();
        if must_list {
            self.listings += 1;
            let candidates = self.members.keys().map(|peer| Candidate {
                peer: *peer,
                rtt: self.measured.contains(peer).then_some(MS),
                is_stale: self.stale.contains(peer),
            });
            self.handle(SelectionInput::Candidates(candidates.collect()));
        }
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        self.drain();
        loop {
            let timeout = self.machine.poll_timeout().map_or(end, |(at, _)| at);
            self.now = self
                .replies
                .values()
                .copied()
                .fold(timeout.min(end), Instant::min);
            if let Some((&peer, _)) = self.replies.iter().find(|(_, at)| **at <= self.now) {
                self.reply(peer);
            } else if timeout <= self.now && self.machine.poll_timeout().is_some() {
                self.machine.handle_timeout(self.now);
                self.drain();
            } else {
                return;
            }
        }
    }

    fn reply(&mut self, peer: PeerId) {
        self.replies.remove(&peer);
        if self.gateway != Some(peer) {
            return self.handle(SelectionInput::Accepted(peer));
        }
        if self.members[&peer] == Failing {
            return self.handle(SelectionInput::Failed(peer, FollowEnd::Lost));
        }
        self.replies.insert(peer, self.now + 2 * SECOND);
        self.handle(SelectionInput::Received);
        self.handle(SelectionInput::Served);
        self.handle(SelectionInput::Progressed);
    }

    fn suspect(&mut self, peer: PeerId) {
        self.handle(SelectionInput::Suspects(Arc::new([peer].into())));
    }
}

fn a_healthy_member_is_eventually_used((): ()) {
    let works = |kind: &Kind| matches!(kind, Healthy | Slow);
    for number in 0..KINDS.len().pow(3) {
        let kinds = [0, 1, 2].map(|digit| KINDS[number / KINDS.len().pow(digit) % KINDS.len()]);
        let mut client = Client::new(&kinds);
        client.run(30 * SECOND);
        assert!(client.requests.len() < 150, "{kinds:?}: no backoff");
        if kinds.iter().any(works) {
            let gateway = client.gateway.map(|peer| client.members[&peer]);
            assert!(gateway.as_ref().is_some_and(works), "{kinds:?} starve");
            let listings = client.listings;
            client.run(30 * SECOND);
            assert_eq!(client.listings, listings, "a served client lists members");
        }
    }
}

fn suspicion_ends_only_the_use_of_a_replaceable_member((): ()) {
    let mut client = Client::new(&[Healthy]);
    client.run(SECOND);
    client.suspect(peer(0));
    client.handle(SelectionInput::Unheard);
    assert_eq!(client.gateway, Some(peer(0)), "the only member was left");
    assert!(client.machine.awaits_members());
    client.members.insert(peer(1), Healthy);
    client.suspect(peer(0));
    client.run(10 * MS);
    assert_eq!(client.gateway, Some(peer(1)));
}

fn a_move_delays_commands_only_briefly((): ()) {
    for kind in KINDS {
        let mut client = Client::new(&[Healthy]);
        client.run(SECOND);
        client.members.insert(peer(1), kind);
        let mut delay = Duration::ZERO;
        client.handle(SelectionInput::Prefer(peer(1)));
        // The commands in flight never complete.
        for _ in 0..490 {
            client.run(10 * MS);
            delay += 10 * MS * u32::from(client.machine.is_draining());
        }
        assert!(delay <= DRAIN_TIMEOUT, "{kind:?} delays commands");
        let expected = u8::from(matches!(kind, Healthy | Slow | Hanging));
        assert_eq!(client.gateway, Some(peer(expected)), "{kind:?}");
    }
}

const RULES: [MutantTest<()>; 4] = [
    (
        Mutant::SlowMemberStarved,
        a_healthy_member_is_eventually_used,
        "starve",
    ),
    (
        Mutant::HangingSourceRetained,
        a_healthy_member_is_eventually_used,
        "starve",
    ),
    (
        Mutant::OnlyMemberAbandoned,
        suspicion_ends_only_the_use_of_a_replaceable_member,
        "the only member was left",
    ),
    (
        Mutant::MoveDrainsForever,
        a_move_delays_commands_only_briefly,
        "delays commands",
    ),
];

#[test]
fn all_rules_hold() {
    RULES.iter().for_each(|(_, test, _)| test(()));
}

#[test]
fn each_deliberate_bug_is_detected() {
    assert_noticed(&RULES, |mutant| Mutant::enable_on_thread(Some(mutant)));
}

#[test]
fn a_move_completes_as_soon_as_the_commands_have_drained() {
    let mut client = Client::new(&[Healthy]);
    client.run(SECOND);
    client.members.insert(peer(1), Healthy);
    client.handle(SelectionInput::Prefer(peer(1)));
    client.handle(SelectionInput::Drained);
    client.run(10 * MS);
    assert_eq!(client.gateway, Some(peer(0)));
    client.handle(SelectionInput::Drained);
    assert_eq!(client.gateway, Some(peer(1)));
}

#[test]
fn a_later_move_replaces_one_that_is_not_answered() {
    let mut client = Client::new(&[Healthy]);
    client.run(SECOND);
    client
        .members
        .extend([(peer(1), Silent), (peer(2), Healthy)]);
    client.handle(SelectionInput::Prefer(peer(1)));
    client.handle(SelectionInput::Prefer(peer(2)));
    client.run(2 * SECOND);
    assert_eq!(client.gateway, Some(peer(2)));
}

#[test]
fn stale_members_are_tried_last() {
    for fresh in (0..3).map(peer) {
        let mut client = Client::new(&[Silent; 3]);
        client.stale = (0..3).map(peer).filter(|it| *it != fresh).collect();
        client.run(SECOND);
        assert_eq!(client.requests[0], fresh);
        assert_eq!(client.requests.len(), 3);
    }
}

#[test]
fn made_up_members_delay_the_return_to_a_real_one_by_one_hedge_at_most() {
    let mut client = Client::new(&[Silent; 200]);
    client.members.insert(peer(0), Healthy);
    client.members.remove(&LOCAL);
    client.measured.insert(peer(0));
    client.run(10 * MS);
    assert_eq!(client.gateway, Some(peer(0)));
    client.handle(SelectionInput::Failed(peer(0), FollowEnd::Lost));
    client.run(HEDGE_INTERVAL + RETRY_BACKOFF.nth(0) + 10 * MS);
    assert_eq!(client.gateway, Some(peer(0)));
}
