//! Step-by-step tests of one state machine, and randomized tests against a model.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::Machine as _;
use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant, WallTime};

use super::*;

const PEER: PeerId = PeerId::from_bytes([1; 32]);
const GATE: GateId = GateId(1);
const SECOND: Duration = Duration::from_secs(1);

fn class() -> TicketClass {
    TicketClass::from("jwt")
}

/// A state machine and its driver. A ticket is the number of the second at which it expires.
struct TicketFixture {
    machine: Machine,
    now: Instant,
    /// The offset of the wall clock from `now`.
    wall: Duration,
    requests: Vec<(PeerId, TicketClass)>,
    /// The version of the latest request, which is used for the response.
    requested_version: TicketVersionTag,
    validations: usize,
    decided: Vec<Decision>,
}

fn marks(ticket: u64) -> Option<TicketVersionTags> {
    let data = Bytes::copy_from_slice(&ticket.to_le_bytes());
    let mark = TicketVersionTag::of(&[0; 16], [(0, &data)].into_iter());
    Some(TicketVersionTags::default().with(class(), Some(mark)))
}

fn presents(ticket: u64) -> Input {
    let data = Bytes::copy_from_slice(&ticket.to_le_bytes());
    Input::Fetched {
        peer: PEER,
        class: class(),
        version_tag: TicketVersionTag::default(),
        tickets: Some(Arc::new([data])),
    }
}

fn wants(marks: Option<TicketVersionTags>) -> Input {
    Input::Wanted {
        gate: GATE,
        peer: PEER,
        version_tags: marks,
    }
}

fn announces(marks: Option<TicketVersionTags>) -> Input {
    Input::VersionsChanged {
        peer: PEER,
        version_tags: marks,
    }
}

impl TicketFixture {
    fn new() -> Self {
        let mut case = Self {
            machine: Machine::new(ChaCha8Rng::seed_from_u64(1)),
            now: Instant::ZERO,
            wall: Duration::ZERO,
            requests: Vec::new(),
            requested_version: TicketVersionTag::default(),
            validations: 0,
            decided: Vec::new(),
        };
        let classes = BTreeSet::from([class()]);
        let gate = GATE;
        case.input(Input::Opened { gate, classes });
        case
    }

    fn wall(&self) -> WallTime {
        WallTime::default() + self.now.since(Instant::ZERO) + self.wall
    }

    fn input(&mut self, mut input: Input) {
        if let Input::Fetched {
            version_tag: mark, ..
        } = &mut input
        {
            *mark = self.requested_version;
        }
        self.machine.handle(self.now, Input::Wall(self.wall()));
        self.drain();
        self.machine.handle(self.now, input);
        self.drain();
    }

    fn drain(&mut self) {
        while let Some(output) = self.machine.poll_output() {
            match output {
                Output::Fetch {
                    peer,
                    class,
                    version_tag: mark,
                } => {
                    self.requests.push((peer, class));
                    self.requested_version = mark;
                }
                Output::Validate {
                    gate,
                    peer,
                    tickets,
                } => {
                    self.validations += 1;
                    let until = tickets[&class()].first().map(|ticket| {
                        let seconds = u64::from_le_bytes(ticket[..].try_into().unwrap());
                        Expiration::At(
                            WallTime::default() + SECOND * u32::try_from(seconds).unwrap(),
                        )
                    });
                    let validations = Input::Validated {
                        gate,
                        peer,
                        admitted: until.filter(|until| !until.is_expired(self.wall())),
                    };
                    self.machine.handle(self.now, validations);
                }
                Output::Decided { decision, .. } => self.decided.push(decision),
            }
        }
        self.machine.check_invariants();
    }

    /// Advances time to `second`, and handles all timeouts until then.
    fn advance_to(&mut self, second: u64) {
        let end = Instant::ZERO + SECOND * u32::try_from(second).unwrap();
        while let Some((at, _)) = self.machine.poll_timeout()
            && at <= end
        {
            self.now = self.now.max(at);
            self.machine.handle(self.now, Input::Wall(self.wall()));
            self.drain();
            self.machine.handle_timeout(self.now);
            self.drain();
        }
        self.now = end;
    }

    fn requests(&mut self) -> usize {
        std::mem::take(&mut self.requests).len()
    }

    fn decided(&mut self) -> Vec<Decision> {
        std::mem::take(&mut self.decided)
    }
}

#[test]
fn ticket_admits_until_it_expires() {
    let mut case = TicketFixture::new();
    case.input(wants(marks(100)));
    assert_eq!((case.requests(), case.decided()), (1, vec![]));
    case.input(presents(100));
    assert_eq!(case.decided(), [Decision::Admitted]);
    case.advance_to(99);
    assert_eq!(case.decided(), []);
    case.advance_to(100);
    assert_eq!(case.decided(), [Decision::Refused]);
    assert_eq!(
        (case.requests(), case.validations),
        (0, 2),
        "the known tickets are validated again on expiry, without a request"
    );
}

#[test]
fn timely_renewal_preserves_admission_and_late_renewal_restores_it() {
    let mut case = TicketFixture::new();
    case.input(wants(marks(100)));
    case.input(presents(100));
    case.advance_to(67);
    case.input(announces(marks(200)));
    case.advance_to(80);
    // The decision remains in effect while the new tickets are fetched.
    assert_eq!(
        (case.requests(), case.decided()),
        (2, vec![Decision::Admitted])
    );
    case.input(presents(200));
    case.advance_to(200);
    assert_eq!(case.decided(), [Decision::Refused]);
    case.input(announces(marks(300)));
    case.input(presents(300));
    assert_eq!(case.decided(), [Decision::Admitted]);
    case.input(announces(Some(TicketVersionTags::default())));
    assert_eq!(
        case.decided(),
        [Decision::Refused],
        "the peer has removed its tickets"
    );
    assert_eq!(
        case.requests(),
        1,
        "tickets that the catalog does not list are not requested"
    );
}

#[test]
fn forward_clock_jump_expires_admissions() {
    let mut case = TicketFixture::new();
    case.input(wants(marks(10_000)));
    case.input(presents(10_000));
    case.wall = SECOND * 20_000;
    case.advance_to(61);
    assert_eq!(case.decided(), [Decision::Admitted, Decision::Refused]);
}

#[test]
fn peer_is_admitted_after_the_clock_is_corrected() {
    let mut case = TicketFixture::new();
    case.wall = SECOND * 20_000;
    case.input(wants(marks(10_000)));
    case.input(presents(10_000));
    assert_eq!(case.decided(), [Decision::Refused]);
    case.advance_to(600);
    assert!(
        case.validations < 20,
        "validated {} times",
        case.validations
    );
    case.wall = Duration::ZERO;
    case.advance_to(661);
    assert_eq!(case.decided(), [Decision::Admitted]);
    assert_eq!(case.requests(), 1);
}

#[test]
fn flapping_peer_is_not_validated_each_time() {
    let mut case = TicketFixture::new();
    case.input(wants(marks(9_999)));
    case.input(presents(9_999));
    for _ in 0..100 {
        case.input(announces(None));
        case.input(announces(marks(9_999)));
    }
    assert_eq!(case.validations, 1);
    // After a key change, the peer is validated again when it returns.
    case.input(announces(None));
    case.input(Input::KeysChanged(GATE));
    assert_eq!(case.decided(), [Decision::Admitted, Decision::Undecided]);
    case.input(announces(marks(9_999)));
    assert_eq!(
        (case.validations, case.decided()),
        (2, vec![Decision::Admitted])
    );
}

#[test]
fn absent_peers_are_bounded_and_the_newest_are_retained() {
    let mut case = TicketFixture::new();
    for number in 0..5_000_u32 {
        let mut id = [0; 32];
        id[..4].copy_from_slice(&number.to_le_bytes());
        let peer = PeerId::from_bytes(id);
        case.now += Duration::from_millis(1);
        case.machine.handle(
            case.now,
            Input::Wanted {
                gate: GATE,
                peer,
                version_tags: None,
            },
        );
    }
    case.input(wants(None));
    case.input(announces(marks(9_999)));
    case.input(presents(9_999));
    assert_eq!(case.decided().last(), Some(&Decision::Admitted));
}

#[test]
fn unresponsive_holder_is_retried_with_backoff_and_stays_undecided() {
    let mut case = TicketFixture::new();
    case.input(wants(marks(9_999)));
    let no_response = || Input::Fetched {
        peer: PEER,
        class: class(),
        version_tag: TicketVersionTag::default(),
        tickets: None,
    };
    let mut times = 0;
    let mut requested_at = 0;
    for second in 1..=600 {
        let requests = case.requests();
        times += requests;
        if requests > 0 {
            requested_at = second;
        }
        assert!(second - requested_at <= 5, "a return would go unnoticed");
        (0..requests).for_each(|_| case.input(no_response()));
        case.advance_to(second);
    }
    assert!(times < 200, "{times} requests in ten minutes");
    assert_eq!(case.decided(), []);
    // A peer that changes its tickets constantly receives one request per second.
    let mut case = TicketFixture::new();
    case.input(wants(marks(9_999)));
    for n in 0..100 {
        case.input(presents(9_999));
        case.input(announces(marks(10_000 + n)));
    }
    assert_eq!(case.requests(), 1);
    case.advance_to(2);
    assert_eq!(case.requests(), 1);
}

#[test]
fn late_response_is_ignored_and_withheld_tickets_are_requested_again() {
    let mut case = TicketFixture::new();
    case.input(wants(marks(100)));
    let late = Input::Fetched {
        peer: PEER,
        class: class(),
        version_tag: case.requested_version,
        tickets: Some(Arc::default()),
    };
    let classes = BTreeSet::from([class()]);
    case.input(Input::Closed(GATE));
    case.input(Input::Opened {
        gate: GATE,
        classes,
    });
    case.input(wants(marks(200)));
    case.machine.handle(case.now, late);
    case.drain();
    assert_eq!((case.requests(), case.decided()), (2, vec![]));
    case.input(Input::Fetched {
        peer: PEER,
        class: class(),
        version_tag: case.requested_version,
        tickets: Some(Arc::default()),
    });
    assert_eq!(case.decided(), [Decision::Refused]);
    case.advance_to(3);
    assert_eq!(case.requests(), 1);
    case.input(presents(200));
    assert_eq!(case.decided(), [Decision::Admitted]);
}

#[test]
fn key_change_revalidates_known_tickets() {
    let mut case = TicketFixture::new();
    case.input(wants(marks(100)));
    case.input(presents(100));
    case.input(Input::KeysChanged(GATE));
    assert_eq!((case.requests(), case.validations), (1, 2));
}

#[test]
fn absent_peer_is_evicted_after_its_ttl() {
    let mut case = TicketFixture::new();
    case.input(wants(None));
    case.input(announces(marks(9_999)));
    case.input(presents(9_999));
    assert_eq!(case.decided(), [Decision::Admitted]);
    case.input(announces(None));
    case.advance_to(599);
    assert_eq!(
        case.decided(),
        [],
        "the peer may still be connected although it is not in the catalog"
    );
    case.advance_to(601);
    assert_eq!(case.decided(), [Decision::Undecided]);
    case.input(wants(marks(9_999)));
    case.input(presents(9_999));
    assert_eq!(case.decided(), [Decision::Admitted]);
}

#[derive(Clone, Debug)]
enum Step {
    Want,
    Mark(Option<u64>),
    Absent,
    Answer(bool),
    SetClock(u64),
    Pass(u64),
    Reopen,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        2 => Just(Step::Want),
        3 => prop::option::weighted(0.8, 0..2_000u64).prop_map(Step::Mark),
        1 => Just(Step::Absent),
        6 => prop::bool::weighted(0.8).prop_map(Step::Answer),
        1 => (0..1_000u64).prop_map(Step::SetClock),
        3 => (0..200u64).prop_map(Step::Pass),
        1 => Just(Step::Reopen),
    ];
    prop::collection::vec(step, 0..60)
}

proptest! {
    /// An expired ticket never admits a peer, which the state machine's invariants check. Once the
    /// peer responds again, the decision matches its latest ticket.
    #[test]
    fn decision_matches_the_latest_ticket(steps in steps()) {
        let mut case = TicketFixture::new();
        let mut has = None;
        let mut second = 0;
        let mut last = Decision::Undecided;
        let answer = |case: &mut TicketFixture, has: Option<u64>, answers: bool| {
            for _ in 0..case.requests() {
                case.input(match has {
                    Some(ticket) if answers => presents(ticket),
                    _ => Input::Fetched {
                        peer: PEER,
                        class: class(),
                        version_tag: TicketVersionTag::default(),
                        tickets: answers.then(Arc::default),
                    },
                });
            }
        };
        let mut version_tags = Some(TicketVersionTags::default());
        for (number, step) in (0..).zip(steps) {
            match step {
                Step::Want => case.input(wants(version_tags.clone())),
                Step::Mark(ticket) => {
                    has = ticket;
                    // A node never repeats a version tag, even if it returns to an earlier ticket.
                    version_tags = has.map_or(Some(TicketVersionTags::default()), |_| marks(number));
                    case.input(announces(version_tags.clone()));
                }
                Step::Absent => case.input(announces(None)),
                Step::Answer(answers) => answer(&mut case, has, answers),
                Step::SetClock(ahead) => case.wall = SECOND * u32::try_from(ahead).unwrap(),
                Step::Pass(seconds) => {
                    second += seconds;
                    case.advance_to(second);
                }
                Step::Reopen => {
                    case.input(Input::Closed(GATE));
                    let classes = BTreeSet::from([class()]);
                    case.input(Input::Opened { gate: GATE, classes });
                    last = Decision::Undecided;
                    case.decided.clear();
                }
            }
            last = case.decided().pop().unwrap_or(last);
        }
        case.input(wants(version_tags));
        for _ in 0..100 {
            answer(&mut case, has, true);
            second += 1;
            case.advance_to(second);
        }
        last = case.decided().pop().unwrap_or(last);
        let wall = case.wall().as_micros() / 1_000_000;
        let is_good = has.is_some_and(|until| until > wall);
        prop_assert_eq!(last == Decision::Admitted, is_good, "{:?}, has {:?} at {}", last, has, wall);
    }
}
