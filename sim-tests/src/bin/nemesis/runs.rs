//! Executes the runs in sequence and prints a table of results.

use std::fs::{self, File};
use std::io::{BufWriter, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::ValueEnum;
use smalti_sim::rng::Streams;
use tokio::signal::unix::{SignalKind, signal};

use crate::checker::CheckReport;
use crate::cluster::{ProcessCluster, RunEnv};
use crate::history::Entry;
use crate::hosts::Hosts;
use crate::schedule::{Schedule, shuffled};
use crate::switch::Switch;
use crate::{Failure, Options, Storage};

/// A row of the table.
type Row = [String; 7];

const HEAD: [&str; 7] = [
    "schedule",
    "storage",
    "operations",
    "acknowledged",
    "lost",
    "longest pause",
    "result",
];

/// Executes the selected runs, and returns whether all passed.
pub(crate) fn run(options: &Options) -> Result<bool, Failure> {
    let mut schedules = options.schedule.iter();
    if let (None, Some(schedule)) = (&options.other, schedules.find(|it| it.needs_other())) {
        let name = name(schedule);
        let text = format!("the schedule `{name}` requires another build: pass it with --other");
        return Err(Failure::Other(text));
    }
    let runs = selected(options, options.seed);
    let is_skipped = |schedule: &&Schedule| runs.iter().all(|(it, _)| it != *schedule);
    if let Some(schedule) = options.schedule.iter().find(is_skipped) {
        let name = name(schedule);
        return Err(format!("the schedule `{name}` requires --storage durable").into());
    }
    let interrupted = watch_signals()?;
    let needs_switch = runs.iter().any(|(it, _)| !it.runs_on_loopback());
    let switch = needs_switch
        .then(|| Switch::new(options.nodes))
        .transpose()?;
    let directory = std::env::temp_dir().join(format!("smalti-nemesis-{}", std::process::id()));
    let mut rows = Vec::new();
    let result = run_all(
        options,
        switch.as_ref(),
        &interrupted,
        &directory,
        &mut rows,
    );
    if !rows.is_empty() {
        print(&rows);
    }
    match result {
        Ok(true) | Err(Failure::Interrupted) => fs::remove_dir_all(&directory)?,
        _ => println!("logs and histories: {}", directory.display()),
    }
    result
}

/// Runs each schedule with each storage in random order. With `--minutes`, repeats this with the
/// next seed until the time is up.
fn run_all(
    options: &Options,
    switch: Option<&Switch>,
    interrupted: &AtomicBool,
    directory: &Path,
    rows: &mut Vec<Row>,
) -> Result<bool, Failure> {
    let begun = Instant::now();
    let mut all_passed = true;
    for seed in options.seed.. {
        for (schedule, storage) in selected(options, seed) {
            let is_over = |minutes| begun.elapsed() >= Duration::from_secs(60 * minutes);
            if !rows.is_empty() && options.minutes.is_some_and(is_over) {
                return Ok(all_passed);
            }
            let kind = name(&storage);
            let name = name(&schedule);
            println!(
                "nemesis --schedule {name} --storage {kind} --seed {seed} --nodes {}",
                options.nodes
            );
            let directory = directory.join(format!("{}-{name}-{kind}", rows.len() + 1));
            fs::create_dir_all(&directory)?;
            let hosts = match switch {
                Some(switch) if !schedule.runs_on_loopback() => {
                    switch.connect(|_, _| true)?;
                    Hosts::Namespaces(switch)
                }
                _ => Hosts::loopback(options.nodes)?,
            };
            let env = RunEnv {
                hosts,
                interrupted,
                other: options.other.as_deref(),
                directory: &directory,
            };
            let mut cluster = ProcessCluster::new(env, options.nodes, storage);
            let rng = &mut Streams::new(seed).stream("strikes");
            let mut report = match schedule.run(&mut cluster, rng, options) {
                Err(Failure::Violation) => CheckReport::default(),
                result => result?,
            };
            cluster.stop_all();
            report.violations.append(&mut cluster.violations);
            for violation in &report.violations {
                println!("     violation: {violation}");
            }
            if report.violations.is_empty() {
                fs::remove_dir_all(&directory)?;
            } else {
                all_passed = false;
                save(&cluster.history, &directory.join("history"))?;
            }
            rows.push(row(&name, &kind, &report));
        }
        if options.minutes.is_none() {
            break;
        }
    }
    Ok(all_passed)
}

/// Returns the selected combinations of schedule and storage, shuffled using `seed`.
fn selected(options: &Options, seed: u64) -> Vec<(Schedule, Storage)> {
    let schedules = some_or_all(&options.schedule).iter();
    let has_other = options.other.is_some();
    let schedules = schedules.filter(|it| has_other || !it.needs_other());
    let is_named = !options.schedule.is_empty();
    let schedules = schedules.filter(|it| {
        is_named
            || !matches!(
                it,
                Schedule::Availability | Schedule::Orders | Schedule::Disks | Schedule::Soak
            )
    });
    let storages = some_or_all(&options.storage);
    let pairs = schedules.flat_map(|schedule| {
        let storages = storages.iter();
        storages.map(|storage| (*schedule, *storage))
    });
    let pairs =
        pairs.filter(|(it, storage)| !it.has_own_workload() || *storage == Storage::Durable);
    shuffled(&mut Streams::new(seed).stream("order"), pairs.collect())
}

fn some_or_all<T: ValueEnum + Clone>(some: &[T]) -> &[T] {
    if some.is_empty() {
        T::value_variants()
    } else {
        some
    }
}

/// Returns the command-line name of a value.
pub(crate) fn name(value: &impl ValueEnum) -> String {
    let value = value.to_possible_value();
    value.map_or_else(String::new, |it| it.get_name().to_owned())
}

/// Returns a flag that is set on Ctrl-C or SIGTERM. These signals only end the run, so that the
/// process can clean up before it exits.
fn watch_signals() -> Result<Arc<AtomicBool>, Failure> {
    let interrupted = Arc::new(AtomicBool::new(false));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let mut signals = {
        let _guard = runtime.enter();
        let interrupt = signal(SignalKind::interrupt())?;
        (interrupt, signal(SignalKind::terminate())?)
    };
    let flag = interrupted.clone();
    std::thread::spawn(move || {
        runtime.block_on(async {
            smalti::select! {
                _ = signals.0.recv() => (),
                _ = signals.1.recv() => (),
            }
        });
        flag.store(true, Ordering::Relaxed);
    });
    Ok(interrupted)
}

/// Writes a history to `file`, as one line of JSON per entry.
fn save(history: &[Entry], file: &Path) -> Result<(), Failure> {
    let mut file = BufWriter::new(File::create(file)?);
    for entry in history {
        serde_json::to_writer(&mut file, entry).map_err(std::io::Error::from)?;
        writeln!(file)?;
    }
    Ok(file.flush()?)
}

fn row(schedule: &str, storage: &str, report: &CheckReport) -> Row {
    let has_passed = report.violations.is_empty();
    [
        schedule.to_owned(),
        storage.to_owned(),
        report.operations.to_string(),
        report.acknowledged.to_string(),
        report.lost.len().to_string(),
        format!("{:.1} s", report.longest_pause.as_secs_f64()),
        if has_passed { "passed" } else { "FAILED" }.to_owned(),
    ]
}

/// Prints the table in Markdown, as the book uses it.
fn print(rows: &[Row]) {
    let head = HEAD.map(str::to_owned);
    let rule = HEAD.map(|_| "---".to_owned());
    let all = || [&head, &rule].into_iter().chain(rows);
    println!();
    for row in all() {
        let cells = row.iter().enumerate().map(|(column, cell)| {
            let widths = all().map(|row| row[column].len());
            format!("{cell:<width$}", width = widths.max().unwrap_or(0))
        });
        println!("| {} |", cells.collect::<Vec<_>>().join(" | "));
    }
}
