use smalti_base::{Mutant, MutantTest};

use super::*;

const SLOW: SubscriptionId = SubscriptionId(0);
const OTHER: SubscriptionId = SubscriptionId(1);
const MILLISECOND: Duration = Duration::from_millis(1);

/// A waiting producer with a slow consumer and another one, connected without delay.
struct Stream {
    now: Instant,
    detector: LagDetector,
    slow: Observation,
    other: Observation,
    reporter: Reporter,
    activity: Activity,
    extension: u64,
}

impl Stream {
    fn new(mutant: Option<Mutant>) -> Self {
        let observation = |id| Observation {
            id,
            is_blocking: id == SLOW,
            taken: 1,
            report: Report::default(),
            written: 0,
            grace: Duration::ZERO,
        };
        let mut stream = Self {
            now: Instant::ZERO,
            detector: LagDetector::default(),
            slow: observation(SLOW),
            other: observation(OTHER),
            reporter: Reporter::default(),
            activity: Activity::default(),
            extension: 0,
        };
        stream.detector.mutant = mutant;
        stream.reporter.mutant = mutant;
        stream
    }

    fn slow_reads(&mut self) {
        self.slow.report.read += 1;
        self.slow.report.total_read += 1;
    }

    /// Delivers a message to the other consumer, which then waits for `idle`.
    fn other_reads(&mut self, idle: Duration) {
        self.reporter.receive(self.now, 1, 100);
        self.other.taken += 1;
        self.activity.read += 1;
        self.activity.waiting += idle;
    }

    /// Calls `step` before each inspection, and returns the seconds until the slow one is dropped.
    fn run(&mut self, mut step: impl FnMut(&mut Self, u32)) -> Option<f64> {
        (1..600).find_map(|tick| {
            self.now += INTERVAL;
            step(self, tick);
            for action in self.detector.examine(self.now, vec![self.slow, self.other]) {
                match action {
                    (SLOW, Action::Drop) => return Some(f64::from(tick) / 10.0),
                    (SLOW, Action::Extend(messages)) => self.extension += messages,
                    (OTHER, Action::Probe) => {
                        self.other.report = self.reporter.probe(self.now, self.activity);
                    }
                    _ => panic!("unexpected {action:?}"),
                }
            }
            None
        })
    }
}

fn a_slightly_faster_consumer_is_not_starved(mut stream: Stream) {
    let dropped = stream.run(|it, _| {
        it.slow_reads();
        it.other_reads(45 * MILLISECOND);
    });
    assert_eq!(dropped, None, "dropped without a benefit");
}

fn a_consumer_on_a_busy_link_is_not_starved(mut stream: Stream) {
    let dropped = stream.run(|it, _| {
        it.slow_reads();
        it.other_reads(INTERVAL);
        it.activity.receiving += 80 * MILLISECOND;
    });
    assert_eq!(dropped, None, "dropped without a benefit");
}

fn a_subscriber_of_a_silent_topic_is_not_starved(mut stream: Stream) {
    stream.other_reads(Duration::ZERO);
    stream.now += WINDOW;
    let dropped = stream.run(|it, _| {
        it.slow_reads();
        it.activity.waiting += INTERVAL;
    });
    assert_eq!(dropped, None, "dropped without a benefit");
}

const DETECTED_BY: [MutantTest<Stream>; 3] = [
    (
        Mutant::SoleSlowConsumerDropped,
        a_slightly_faster_consumer_is_not_starved,
        "dropped without a benefit",
    ),
    (
        Mutant::BusyLinkCountsAsStarved,
        a_consumer_on_a_busy_link_is_not_starved,
        "dropped without a benefit",
    ),
    (
        Mutant::SilentTopicCountsAsStarved,
        a_subscriber_of_a_silent_topic_is_not_starved,
        "dropped without a benefit",
    ),
];

#[test]
fn the_scripts_pass_without_mutants() {
    for (_, script, _) in DETECTED_BY {
        script(Stream::new(None));
    }
}

#[test]
fn the_scripts_detect_their_mutants() {
    smalti_base::assert_noticed(&DETECTED_BY, |mutant| Stream::new(Some(mutant)));
}

#[test]
fn a_consumer_that_starves_another_one_for_half_of_the_time_is_dropped() {
    for (idle, expected) in [(100, 1.1), (60, 1.8)] {
        let dropped = Stream::new(None).run(|it, _| {
            it.slow_reads();
            it.other_reads(idle * MILLISECOND);
        });
        assert_eq!(dropped, Some(expected));
    }
}

#[test]
fn a_consumer_that_rarely_blocks_the_queue_is_not_dropped() {
    let dropped = Stream::new(None).run(|it, tick| {
        it.slow.is_blocking = tick % 20 < 9;
        it.slow.taken = 0;
        it.other_reads(INTERVAL);
    });
    assert_eq!(dropped, None);
}

#[test]
fn a_consumer_that_reads_nothing_is_dropped_after_the_timeout_and_a_limited_grace() {
    for (grace, expected) in [(0, 15.0), (5, 20.0), (3_600, 45.0)] {
        let dropped = Stream::new(None).run(|it, tick| {
            it.slow.grace = Duration::from_secs(grace);
            // The application reads the messages of another producer for five seconds.
            it.slow.report.total_read = tick.min(50).into();
        });
        assert_eq!(dropped, Some(expected));
    }
}

#[test]
fn reads_in_batches_extend_the_queue_evenly() {
    let mut stream = Stream::new(None);
    stream.run(|it, tick| {
        let extension = std::mem::take(&mut it.extension);
        assert!(
            tick <= 400 || (9..=11).contains(&extension),
            "{extension} at {tick}"
        );
        if tick % 50 == 0 {
            (0..500).for_each(|_| it.slow_reads());
        }
    });
}

#[test]
fn a_consumer_reports_only_new_reads_after_enough_bytes_and_time() {
    let mut reporter = Reporter::default();
    let now = Instant::ZERO;
    assert!(!reporter.receive(now, 1, REPORT_LEN - 1));
    assert!(reporter.receive(now, 1, 1));
    let activity = Activity {
        total_read: 1,
        ..Activity::default()
    };
    assert!(reporter.report(now, activity).is_some());
    assert!(!reporter.receive(now, 1, REPORT_LEN));
    assert!(reporter.receive(now + INTERVAL, 1, 1));
    assert_eq!(reporter.report(now + INTERVAL, activity), None);
}
