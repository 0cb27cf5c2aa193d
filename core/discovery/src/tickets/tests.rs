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
struct Case {
    machine: Machine,
    now: Instant,
    /// The offset of the wall clock from `now`.
    wall: Duration,
    asked: Vec<(PeerId, TicketClass)>,
    /// The version of the latest request, which is used for the response.
    asked_for: Mark,
    judged: usize,
    decided: Vec<Decision>,
}

fn marks(ticket: u64) -> Option<Marks> {
    let data = Bytes::copy_from_slice(&ticket.to_le_bytes());
    let mark = Mark::of(&[0; 16], [(0, &data)].into_iter());
    Some(Marks::default().with(class(), Some(mark)))
}

fn shows(ticket: u64) -> Input {
    let data = Bytes::copy_from_slice(&ticket.to_le_bytes());
    Input::Answered {
        peer: PEER,
        class: class(),
        mark: Mark::default(),
        tickets: Some(Arc::new([data])),
    }
}

fn wants(marks: Option<Marks>) -> Input {
    Input::Wanted {
        gate: GATE,
        peer: PEER,
        marks,
    }
}

fn says(marks: Option<Marks>) -> Input {
    Input::Marked { peer: PEER, marks }
}

impl Case {
    fn new() -> Self {
        let mut case = Self {
            machine: Machine::new(ChaCha8Rng::seed_from_u64(1)),
            now: Instant::ZERO,
            wall: Duration::ZERO,
            asked: Vec::new(),
            asked_for: Mark::default(),
            judged: 0,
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
        if let Input::Answered { mark, .. } = &mut input {
            *mark = self.asked_for;
        }
        self.machine.handle(self.now, Input::Wall(self.wall()));
        self.drain();
        self.machine.handle(self.now, input);
        self.drain();
    }

    fn drain(&mut self) {
        while let Some(output) = self.machine.poll_output() {
            match output {
                Output::Ask { peer, class, mark } => {
                    self.asked.push((peer, class));
                    self.asked_for = mark;
                }
                Output::Judge {
                    gate,
                    peer,
                    tickets,
                } => {
                    self.judged += 1;
                    let until = tickets[&class()].first().map(|ticket| {
                        let seconds = u64::from_le_bytes(ticket[..].try_into().unwrap());
                        Expiration::At(
                            WallTime::default() + SECOND * u32::try_from(seconds).unwrap(),
                        )
                    });
                    let judged = Input::Judged {
                        gate,
                        peer,
                        admitted: until.filter(|until| !until.is_over(self.wall())),
                    };
                    self.machine.handle(self.now, judged);
                }
                Output::Decided { decision, .. } => self.decided.push(decision),
            }
        }
        self.machine.check_invariants();
    }

    /// Advances time to `second`, and handles all timeouts until then.
    fn pass_to(&mut self, second: u64) {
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

    fn asked(&mut self) -> usize {
        std::mem::take(&mut self.asked).len()
    }

    fn decided(&mut self) -> Vec<Decision> {
        std::mem::take(&mut self.decided)
    }
}

#[test]
fn ticket_admits_until_it_expires() {
    let mut case = Case::new();
    case.input(wants(marks(100)));
    assert_eq!((case.asked(), case.decided()), (1, vec![]));
    case.input(shows(100));
    assert_eq!(case.decided(), [Decision::Admitted]);
    case.pass_to(99);
    assert_eq!(case.decided(), []);
    case.pass_to(100);
    assert_eq!(case.decided(), [Decision::Refused]);
    assert_eq!(
        (case.asked(), case.judged),
        (0, 2),
        "the known tickets are validated again on expiry, without a request"
    );
}

#[test]
fn timely_renewal_preserves_admission_and_late_renewal_restores_it() {
    let mut case = Case::new();
    case.input(wants(marks(100)));
    case.input(shows(100));
    case.pass_to(67);
    case.input(says(marks(200)));
    case.pass_to(80);
    // The decision remains in effect while the new tickets are fetched.
    assert_eq!(
        (case.asked(), case.decided()),
        (2, vec![Decision::Admitted])
    );
    case.input(shows(200));
    case.pass_to(200);
    assert_eq!(case.decided(), [Decision::Refused]);
    case.input(says(marks(300)));
    case.input(shows(300));
    assert_eq!(case.decided(), [Decision::Admitted]);
    case.input(says(Some(Marks::default())));
    assert_eq!(
        case.decided(),
        [Decision::Refused],
        "the peer has removed its tickets"
    );
    assert_eq!(
        case.asked(),
        1,
        "tickets that the catalog does not list are not requested"
    );
}

#[test]
fn forward_clock_jump_expires_admissions() {
    let mut case = Case::new();
    case.input(wants(marks(10_000)));
    case.input(shows(10_000));
    case.wall = SECOND * 20_000;
    case.pass_to(61);
    assert_eq!(case.decided(), [Decision::Admitted, Decision::Refused]);
}

#[test]
fn peer_is_admitted_after_the_clock_is_corrected() {
    let mut case = Case::new();
    case.wall = SECOND * 20_000;
    case.input(wants(marks(10_000)));
    case.input(shows(10_000));
    assert_eq!(case.decided(), [Decision::Refused]);
    case.pass_to(600);
    assert!(case.judged < 20, "validated {} times", case.judged);
    case.wall = Duration::ZERO;
    case.pass_to(661);
    assert_eq!(case.decided(), [Decision::Admitted]);
    assert_eq!(case.asked(), 1);
}

#[test]
fn flapping_peer_is_not_validated_each_time() {
    let mut case = Case::new();
    case.input(wants(marks(9_999)));
    case.input(shows(9_999));
    for _ in 0..100 {
        case.input(says(None));
        case.input(says(marks(9_999)));
    }
    assert_eq!(case.judged, 1);
    // After a key change, the peer is validated again when it returns.
    case.input(says(None));
    case.input(Input::KeysChanged(GATE));
    assert_eq!(case.decided(), [Decision::Admitted, Decision::Undecided]);
    case.input(says(marks(9_999)));
    assert_eq!((case.judged, case.decided()), (2, vec![Decision::Admitted]));
}

#[test]
fn absent_peers_are_bounded_and_the_newest_are_retained() {
    let mut case = Case::new();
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
                marks: None,
            },
        );
    }
    case.input(wants(None));
    case.input(says(marks(9_999)));
    case.input(shows(9_999));
    assert_eq!(case.decided().last(), Some(&Decision::Admitted));
}

#[test]
fn unresponsive_holder_is_retried_with_backoff_and_stays_undecided() {
    let mut case = Case::new();
    case.input(wants(marks(9_999)));
    let silence = || Input::Answered {
        peer: PEER,
        class: class(),
        mark: Mark::default(),
        tickets: None,
    };
    let mut times = 0;
    for second in 1..=600 {
        let asked = case.asked();
        times += asked;
        (0..asked).for_each(|_| case.input(silence()));
        case.pass_to(second);
    }
    assert!((20..60).contains(&times), "{times} requests in ten minutes");
    assert_eq!(case.decided(), []);
    // A peer that changes its tickets constantly receives one request per second.
    let mut case = Case::new();
    case.input(wants(marks(9_999)));
    for n in 0..100 {
        case.input(shows(9_999));
        case.input(says(marks(10_000 + n)));
    }
    assert_eq!(case.asked(), 1);
    case.pass_to(2);
    assert_eq!(case.asked(), 1);
}

#[test]
fn late_response_is_ignored_and_withheld_tickets_are_requested_again() {
    let mut case = Case::new();
    case.input(wants(marks(100)));
    let late = Input::Answered {
        peer: PEER,
        class: class(),
        mark: case.asked_for,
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
    assert_eq!((case.asked(), case.decided()), (2, vec![]));
    case.input(Input::Answered {
        peer: PEER,
        class: class(),
        mark: case.asked_for,
        tickets: Some(Arc::default()),
    });
    assert_eq!(case.decided(), [Decision::Refused]);
    case.pass_to(3);
    assert_eq!(case.asked(), 1);
    case.input(shows(200));
    assert_eq!(case.decided(), [Decision::Admitted]);
}

#[test]
fn key_change_revalidates_known_tickets() {
    let mut case = Case::new();
    case.input(wants(marks(100)));
    case.input(shows(100));
    case.input(Input::KeysChanged(GATE));
    assert_eq!((case.asked(), case.judged), (1, 2));
}

#[test]
fn absent_peer_is_evicted_after_its_ttl() {
    let mut case = Case::new();
    case.input(wants(None));
    case.input(says(marks(9_999)));
    case.input(shows(9_999));
    assert_eq!(case.decided(), [Decision::Admitted]);
    case.input(says(None));
    case.pass_to(599);
    assert_eq!(
        case.decided(),
        [],
        "the peer may still be connected although it is not in the catalog"
    );
    case.pass_to(601);
    assert_eq!(case.decided(), [Decision::Undecided]);
    case.input(wants(marks(9_999)));
    case.input(shows(9_999));
    assert_eq!(case.decided(), [Decision::Admitted]);
}

#[derive(Clone, Debug)]
enum Step {
    Want,
    Mark(Option<u64>),
    Gone,
    Answer(bool),
    SetClock(u64),
    Pass(u64),
    Reopen,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        2 => Just(Step::Want),
        3 => prop::option::weighted(0.8, 0..2_000u64).prop_map(Step::Mark),
        1 => Just(Step::Gone),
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
        let mut case = Case::new();
        let mut has = None;
        let mut second = 0;
        let mut last = Decision::Undecided;
        let answer = |case: &mut Case, has: Option<u64>, answers: bool| {
            for _ in 0..case.asked() {
                case.input(match has {
                    Some(ticket) if answers => shows(ticket),
                    _ => Input::Answered {
                        peer: PEER,
                        class: class(),
                        mark: Mark::default(),
                        tickets: answers.then(Arc::default),
                    },
                });
            }
        };
        let named = |has: Option<u64>| has.map_or(Some(Marks::default()), marks);
        for step in steps {
            match step {
                Step::Want => case.input(wants(named(has))),
                Step::Mark(ticket) => {
                    has = ticket;
                    case.input(says(named(has)));
                }
                Step::Gone => case.input(says(None)),
                Step::Answer(answers) => answer(&mut case, has, answers),
                Step::SetClock(ahead) => case.wall = SECOND * u32::try_from(ahead).unwrap(),
                Step::Pass(seconds) => {
                    second += seconds;
                    case.pass_to(second);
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
        case.input(wants(named(has)));
        for _ in 0..100 {
            answer(&mut case, has, true);
            second += 1;
            case.pass_to(second);
        }
        last = case.decided().pop().unwrap_or(last);
        let wall = case.wall().as_micros() / 1_000_000;
        let is_good = has.is_some_and(|until| until > wall);
        prop_assert_eq!(last == Decision::Admitted, is_good, "{:?}, has {:?} at {}", last, has, wall);
    }
}
