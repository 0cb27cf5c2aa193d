use std::ffi::OsString;
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::arguments::Shape;
use super::{Campaign, Excuse, Nodes, Options, Outcome, Scenario, run_arguments};
use crate::time::SimTime;
use crate::trace::{EventKind, Trace};
use crate::{Coverage, NodeIndex};

/// A scenario that fails or panics for certain seeds.
struct Brittle;

impl Scenario for Brittle {
    fn name(&self) -> &'static str {
        "brittle"
    }

    fn description(&self) -> &'static str {
        "every seventh seed fails, every eleventh panics"
    }

    fn nodes(&self) -> Nodes {
        Nodes {
            default: 3,
            min: 2,
            max: 9,
        }
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &["a seed above two", "a seed above a hundred"]
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        assert!(seed % 11 != 10, "seed {seed}\nis out of order");
        let mut trace = Trace::new();
        trace.record_lines(options.lines.clone());
        for number in 0..u64::from(options.nodes(self.nodes())) {
            let time = SimTime::from_nanos(number);
            trace.record(time, NodeIndex(0), EventKind::Note, seed, || {
                format!("note {number}")
            });
        }
        let mut coverage = Coverage::default();
        coverage.reach_times("a seed above two", u64::from(seed > 2));
        Outcome {
            trace,
            simulated: Duration::from_secs(60),
            generated: vec!["nothing".to_owned()],
            coverage,
            failure: (seed % 7 == 6).then(|| "the seed is brittle".to_owned()),
            ..Outcome::default()
        }
    }
}

/// A nondeterministic scenario.
struct Nondeterministic(AtomicU64);

impl Scenario for Nondeterministic {
    fn name(&self) -> &'static str {
        "fickle"
    }

    fn description(&self) -> &'static str {
        "is never the same twice"
    }

    fn nodes(&self) -> Nodes {
        Brittle.nodes()
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[]
    }

    fn run(&self, _: u64, options: &Options) -> Outcome {
        let call_number = self.0.fetch_add(1, Ordering::Relaxed);
        Brittle.run(call_number * 77, options)
    }
}

fn campaign(line: &str) -> (u8, String) {
    let fickle = Nondeterministic(AtomicU64::new(0));
    let arguments = std::iter::once("campaign").chain(line.split_whitespace());
    let mut out = Vec::new();
    let code = run_arguments(
        arguments.map(OsString::from),
        &[&Brittle, &fickle],
        &mut out,
    )
    .unwrap();
    (code, String::from_utf8(out).unwrap())
}

#[test]
#[cfg(unix)]
fn interrupted_campaign_prints_results_and_resume_hint() {
    use crate::interrupt::tests::{press_ctrl_c, stderr_after_interrupt};

    let interrupted = super::Simulated::new("cut-short", "", |seed| match seed {
        7 => press_ctrl_c(),
        _ => crate::Simulation::new(seed).host("a", move |_| async move {
            (seed != 4).then_some(()).ok_or("four".into())
        }),
    });
    let output = stderr_after_interrupt(|| {
        let arguments = "campaign run all --seeds 2..100 --jobs 1".split(' ');
        run_arguments(
            arguments.map(OsString::from),
            &[&interrupted, &Brittle],
            &mut io::sink(),
        )
        .unwrap();
    });
    let line = "not started: brittle\ncut-short was interrupted: 4 seeds passed, seed 4 failed; \
         resume with run cut-short --seeds 7..100\n";
    assert!(output.ends_with(line), "{output}");
}

#[test]
fn all_scenarios_are_listed() {
    let (code, text) = campaign("list");
    assert_eq!(code, 0);
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(
        lines[0],
        "brittle      3 nodes  every seventh seed fails, every eleventh panics"
    );
    assert!(lines[1].starts_with("fickle"));
}

#[test]
fn passing_campaign_prints_totals_and_exits_with_zero() {
    let (code, text) = campaign("run brittle --seeds 0..6");
    assert_eq!(code, 0, "{text}");
    assert!(text.contains("360 simulated seconds, 18 events"), "{text}");
    assert!(
        text.contains("never reached: a seed above a hundred"),
        "{text}"
    );
    assert!(!text.contains("never reached: a seed above two"), "{text}");
    assert_eq!(text.lines().last(), Some("6 seeds, 0 failures"));
}

#[test]
fn campaign_fails_if_its_limit_expires_before_the_first_seed() {
    let (code, text) = campaign("run brittle --for 0s");
    assert_eq!((code, text.lines().last()), (1, Some("0 seeds, 1 failure")));
    assert!(text.contains("no seed has run"), "{text}");
}

#[test]
fn failures_and_panics_fail_their_own_seeds_with_cause_and_replay_command() {
    let (code, text) = campaign("run brittle --seeds 5..=10 --jobs 3 --nodes 4");
    assert_eq!(code, 1, "{text}");
    assert_eq!(text.lines().last(), Some("6 seeds, 2 failures"));
    let line_of = |seed: &str| text.lines().find(|line| line.contains(seed)).unwrap();
    let replay =
        "replay: cargo run --release -p smalti-sim --bin campaign -- replay brittle --seed";
    assert_eq!(
        line_of("seed 6 failed"),
        format!("brittle seed 6 failed: the seed is brittle; {replay} 6 --nodes 4")
    );
    let panicked = line_of("seed 10 failed");
    assert!(
        panicked.contains("tests.rs:") && panicked.contains("seed 10 is out of order;"),
        "{panicked}"
    );
    assert!(
        panicked.ends_with(&format!("{replay} 10 --nodes 4")),
        "{panicked}"
    );
}

/// A pipe whose reader closes it after the first line.
#[derive(Default)]
struct OneLineRead(Vec<u8>);

impl Write for OneLineRead {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.contains(&b'\n') {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn broken_pipe_does_not_change_the_exit_code() {
    for (line, expected) in [
        ("run brittle --seeds 5..=10", 1),
        ("run brittle --seeds 0..6", 0),
        ("replay brittle --seed 6 --dump", 1),
        ("check-determinism fickle --seeds 0..2", 1),
        ("list", 0),
    ] {
        let mut out = OneLineRead::default();
        let fickle = Nondeterministic(AtomicU64::new(0));
        let arguments = std::iter::once("campaign").chain(line.split_whitespace());
        let arguments = arguments.map(OsString::from);
        let code = run_arguments(arguments, &[&Brittle, &fickle], &mut out).unwrap();
        assert_eq!(code, expected, "{line}");
    }
}

#[test]
fn replay_prints_hash_events_time_and_requested_details() {
    let (code, text) = campaign("replay brittle --seed 6");
    assert_eq!(code, 1);
    for part in [
        "brittle seed 6",
        "\ntrace hash: ",
        "\nevents: 3\n",
        "\nsimulated time: 60.000 s\n",
        "\nfailed: the seed is brittle\n",
    ] {
        assert!(text.contains(part), "{text} lacks {part}");
    }
    assert!(
        !text.contains("note") && !text.contains("generated"),
        "{text}"
    );

    let (code, text) = campaign("replay brittle --seed 5 --dump=1..3 --faults");
    assert_eq!(code, 0);
    assert!(
        !text.contains("note 0") && text.contains("note 1"),
        "{text}"
    );
    assert!(text.contains("generated: nothing"), "{text}");
    let (_, text) = campaign("replay brittle --seed 5 --dump");
    assert_eq!(text.matches("note").count(), 3);
}

#[test]
fn invalid_arguments_exit_with_code_two() {
    for line in [
        "",
        "dance",
        "run",
        "run nothing --seeds 0..3",
        "run brittle --seeds 3..3",
        "run brittle --jobs 0",
        "run brittle --nodes 1",
        "replay brittle",
        "replay brittle --seed x",
        "replay brittle --seed 1 --dump=7",
    ] {
        assert_eq!(campaign(line), (2, String::new()), "{line}");
    }
    let campaign = Campaign {
        scenarios: &[&Brittle],
        program: String::new(),
    };
    let unknown = campaign.select("nothing", Shape::default()).err().unwrap();
    assert_eq!(
        unknown.to_string(),
        "unknown scenario 'nothing'; the scenarios are brittle"
    );
    let one = Shape {
        nodes: Some(1),
        ..Shape::default()
    };
    let few = campaign.select("all", one).err().unwrap();
    assert_eq!(few.to_string(), "brittle requires 2 to 9 nodes, not 1");
}

#[test]
fn check_determinism_detects_a_nondeterministic_scenario() {
    let (code, text) = campaign("check-determinism brittle --seeds 0..5");
    assert_eq!(
        (code, text.lines().last()),
        (0, Some("5 seeds, 0 failures"))
    );
    let (code, text) = campaign("check-determinism fickle --seeds 0..2 --jobs 1");
    assert_eq!(code, 1);
    let line = "fickle seed 1 failed: the run is not deterministic: two runs of this seed first \
                differ on host n0";
    assert!(text.contains(line), "{text}");
    assert_eq!(text.lines().last(), Some("2 seeds, 2 failures"));
}

#[test]
fn a_seed_that_fails_or_panics_the_same_way_twice_fails_the_check() {
    let (code, text) = campaign("check-determinism brittle --seeds 5..=10 --jobs 2");
    assert_eq!(code, 1, "{text}");
    assert_eq!(text.lines().last(), Some("6 seeds, 2 failures"));
    for seed in [6, 10] {
        let failed = format!("brittle seed {seed} failed: ");
        assert_eq!(text.matches(&failed).count(), 1, "{text}");
    }
    assert!(!text.contains("not deterministic"), "{text}");
}

/// A scenario that excuses five of its 20 writes in every tenth run.
struct Excused(&'static [Excuse]);

const fn excuse(out_of: Option<&'static str>, limit_ppm: u32) -> Excuse {
    Excuse {
        name: "an excuse",
        basis: "a timeout",
        out_of,
        limit_ppm,
    }
}

impl Scenario for Excused {
    fn name(&self) -> &'static str {
        "excused"
    }

    fn description(&self) -> &'static str {
        "makes an excuse in every tenth run"
    }

    fn nodes(&self) -> Nodes {
        Brittle.nodes()
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[]
    }

    fn required_points(&self) -> &'static [&'static str] {
        &["a seed below 1,000"]
    }

    fn excuses(&self) -> &'static [Excuse] {
        self.0
    }

    fn run(&self, seed: u64, _: &Options) -> Outcome {
        let mut outcome = Outcome::default();
        outcome
            .coverage
            .reach_times("an excuse", 5 * u64::from(seed.is_multiple_of(10)));
        outcome.coverage.reach_times("writes", 20);
        if seed < 1_000 {
            outcome.coverage.reach("a seed below 1,000");
        }
        outcome
    }
}

#[test]
fn campaign_prints_excuses_and_fails_if_one_is_too_frequent() {
    let run = |limit, line: &str| {
        let mut out = Vec::new();
        let arguments = line.split_whitespace().map(OsString::from);
        let code = run_arguments(arguments, &[&Excused(limit)], &mut out).unwrap();
        (code, String::from_utf8(out).unwrap())
    };
    const OF_SEEDS: [Excuse; 2] = [excuse(None, 100_000), excuse(None, 99_000)];
    const OF_WRITES: [Excuse; 2] = [
        excuse(Some("writes"), 25_000),
        excuse(Some("writes"), 24_000),
    ];
    for (excuses, share) in [
        (&OF_SEEDS, "100 of 1000 seeds (10.00%)"),
        (&OF_WRITES, "500 of 20000 writes (2.50%)"),
    ] {
        let (sufficient, exceeded) = excuses.split_at(1);
        let (code, text) = run(sufficient, "campaign run excused --seeds 0..1000");
        assert_eq!(code, 0, "{text}");
        let line = format!("excused {share}: an excuse (a timeout)");
        assert!(text.contains(&line), "{text}");
        let (code, text) = run(exceeded, "campaign run excused --seeds 0..1000");
        assert_eq!(code, 1, "{text}");
        assert!(text.contains("may apply to at most"), "{text}");
        // A campaign of fewer than 1,000 seeds may exceed the limit by chance, so it passes.
        let (code, text) = run(exceeded, "campaign run excused --seeds 0..900");
        assert_eq!(code, 0, "{text}");
    }
}

#[test]
fn campaign_fails_if_no_seed_reaches_a_required_point() {
    for (options, fails) in [
        ("--seeds 999..1999", false),
        ("--seeds 1000..2000", true),
        ("--seeds 1000..1010", false),
        ("--seeds 1000..2000 --nodes 2", false),
    ] {
        let mut out = Vec::new();
        let line = format!("campaign run excused {options}");
        let arguments = line.split_whitespace().map(OsString::from);
        let code = run_arguments(arguments, &[&Excused(&[])], &mut out).unwrap();
        let text = String::from_utf8(out).unwrap();
        assert_eq!(code, u8::from(fails), "{options}: {text}");
        assert_eq!(
            text.contains("required point: a seed below"),
            fails,
            "{text}"
        );
    }
}
