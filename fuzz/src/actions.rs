//! The mutator, the shrinking and the report of the targets whose input is a list of actions.

use std::path::Path;
use std::sync::LazyLock;
use std::{env, fmt, fs, io};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use smalti_base::Mutant;
use smalti_sim::internal::{digest, kind_of, minimize};

/// The cause of a failure in which two runs of an input differ.
pub(crate) const NOT_DETERMINISTIC: &str = "the same input produced two different traces";

/// The maximum number of runs with which a failure is shrunk.
const SHRINK_RUNS_MAX: u32 = 2_000;
/// The width of a report in characters.
const COLUMNS: usize = 100;
/// The maximum number of lines of a cause in a report. The log file has the whole cause.
const CAUSE_LINES_MAX: usize = 6;

/// The deliberate bug that the environment variable `SMALTI_MUTANT` names.
static MUTANT: LazyLock<Option<Mutant>> = LazyLock::new(|| {
    let name = env::var("SMALTI_MUTANT").ok()?;
    let mut all = Mutant::ALL.iter().map(|(mutant, _)| *mutant);
    let found = all.find(|mutant| format!("{mutant:?}") == name);
    Some(found.unwrap_or_else(|| panic!("unknown mutant '{name}'; see core/base/src/mutants.rs")))
});

/// A target whose input consists of a header and of actions that all have the same length.
///
/// # Examples
/// ```
/// use smalti_base::Mutant;
/// use smalti_fuzz::catalog_merge::TARGET;
///
/// let mutant = Some(Mutant::EntryAgeIgnored);
/// let mut inputs = (0..100).map(TARGET.generate);
/// let failure = inputs.find_map(|input| (TARGET.check)(&input, mutant).err()).unwrap();
/// println!("{}", TARGET.shrink(failure, mutant));
/// ```
#[derive(Clone, Copy, Debug)]
pub struct ScheduleTarget {
    /// The name of the target.
    pub name: &'static str,
    /// The length of the header in bytes.
    pub header_len: usize,
    /// The length of an action in bytes.
    pub action_len: usize,
    /// The maximum number of actions. The rest of an input is ignored.
    pub actions_max: usize,
    /// The function that generates the input of a seed.
    pub generate: fn(u64) -> Vec<u8>,
    /// The function that runs an input with a deliberate bug, or without one.
    pub check: fn(&[u8], Option<Mutant>) -> Result<(), Failure>,
    /// The function that returns all events of a run, if there are any besides the actions.
    pub trace: Option<Tracer>,
}

/// A function that runs an input, and returns one line for each event.
pub type Tracer = fn(&[u8], Option<Mutant>) -> Vec<String>;

/// An input that fails a check. It is displayed as its actions and the beginning of its cause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The bytes of the input.
    pub input: Vec<u8>,
    /// One line for each action that has run.
    pub actions: Vec<String>,
    /// The description of the violated rule.
    pub cause: String,
}

impl ScheduleTarget {
    /// Runs one input, with the deliberate bug that `SMALTI_MUTANT` names.
    ///
    /// # Panics
    /// Panics if a check fails. Before that, the function shrinks the input, saves it in
    /// `fuzz/artifacts` and prints a report.
    pub fn run(&self, input: &[u8]) {
        let Err(failure) = (self.check)(input, *MUTANT) else {
            return;
        };
        println!("{}: an input has failed, shrinking it", self.name);
        let failure = self.shrink(failure, *MUTANT);
        println!("\n{failure}");
        let file = format!(
            "artifacts/{}/shrunk-{:08x}",
            self.name,
            digest(&(&failure.input, *MUTANT)) as u32
        );
        let option = MUTANT.map(|mutant| format!(" --mutant {mutant:?}"));
        let option = option.unwrap_or_default();
        match self.save(&failure, &Path::new(env!("CARGO_MANIFEST_DIR")).join(&file)) {
            Ok(()) => {
                println!("details: fuzz/{file}.log");
                println!("replay:  fuzz/run {}{option} fuzz/{file}", self.name);
            }
            Err(error) => println!("failed to save fuzz/{file}: {error}"),
        }
        panic!("an input of {} has failed", self.name);
    }

    fn save(&self, failure: &Failure, path: &Path) -> io::Result<()> {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::write(path, &failure.input)?;
        let mut lines = failure.actions.clone();
        if let Some(trace) = self.trace {
            lines.extend(trace(&failure.input, *MUTANT));
        }
        lines.push(format!("{}\n", failure.cause));
        fs::write(path.with_extension("log"), lines.join("\n"))
    }

    /// Removes and simplifies actions for as long as the input violates the same rule.
    #[must_use]
    pub fn shrink(&self, mut failure: Failure, mutant: Option<Mutant>) -> Failure {
        if failure.cause == NOT_DETERMINISTIC {
            // Two short runs are often equal by chance, so a shrunk input would not replay.
            return failure;
        }
        let kind = kind_of(&failure.cause);
        let mut runs = 0;
        let mut reproduces = |input: &[u8], smallest: &mut Failure| {
            runs += 1;
            if runs <= SHRINK_RUNS_MAX
                && let Err(smaller) = (self.check)(input, mutant)
                && kind_of(&smaller.cause) == kind
            {
                *smallest = smaller;
                return true;
            }
            false
        };
        loop {
            let before = failure.input.clone();
            let header = &before[..self.header_len.min(before.len())];
            minimize(self.actions(&before), |actions| {
                reproduces(&[header, &actions.concat()].concat(), &mut failure)
            });
            // Zero is the simplest value of each field. It may make further actions unnecessary.
            for index in (self.header_len..failure.input.len()).rev() {
                let mut simpler = failure.input.clone();
                if std::mem::take(&mut simpler[index]) != 0 {
                    reproduces(&simpler, &mut failure);
                }
            }
            if failure.input == before {
                return failure;
            }
        }
    }

    /// Mutates the first `len` bytes of `buffer` for libFuzzer, and returns the new length, which
    /// is at most `len_max`.
    ///
    /// libFuzzer's own mutations insert and remove single bytes, which changes all later actions.
    pub fn mutate(&self, buffer: &mut [u8], len: usize, len_max: usize, seed: u32) -> usize {
        let input = self.vary(&buffer[..len], seed.into());
        let len = input.len().min(len_max);
        buffer[..len].copy_from_slice(&input[..len]);
        len
    }

    /// Returns a variation of `input`, or a newly generated input.
    #[must_use]
    pub fn vary(&self, input: &[u8], seed: u64) -> Vec<u8> {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed);
        let generated = (self.generate)(rng.random());
        let mut actions = self.actions(input);
        if actions.is_empty() || rng.random() {
            return generated;
        }
        let donor = self.actions(&generated);
        let donated = &donor[rng.random_range(0..donor.len())..];
        let index = rng.random_range(0..actions.len());
        let mut changed = actions[index].to_vec();
        match rng.random_range(0..4) {
            0 => drop(actions.remove(index)),
            1 => actions.insert(index, donated[0]),
            2 => drop(actions.splice(index.., donated.iter().copied())),
            _ => {
                changed[rng.random_range(0..self.action_len)] = rng.random();
                actions[index] = &changed;
            }
        }
        actions.truncate(self.actions_max);
        [&input[..self.header_len], &actions.concat()].concat()
    }

    fn actions<'a>(&self, input: &'a [u8]) -> Vec<&'a [u8]> {
        let actions = input.get(self.header_len..).unwrap_or_default();
        actions
            .chunks_exact(self.action_len)
            .take(self.actions_max)
            .collect()
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\n", self.actions.join("\n"))?;
        let panic = self.cause.strip_prefix("panic at ");
        match panic.and_then(|panic| panic.split_once(": ")) {
            Some((location, rule)) => {
                write_cause(f, rule)?;
                write!(f, "\ncheck:   {location}")
            }
            None => write_cause(f, &self.cause),
        }
    }
}

/// Wraps a cause, and omits the lines beyond the maximum.
fn write_cause(f: &mut fmt::Formatter<'_>, cause: &str) -> fmt::Result {
    const LABEL: &str = "failed: ";
    const OMISSION: &str = " ...";
    f.write_str(LABEL)?;
    let mut lines = 1;
    let mut column = LABEL.len();
    for word in cause.split_whitespace() {
        if column + 1 + word.len() + OMISSION.len() > COLUMNS {
            if lines == CAUSE_LINES_MAX {
                return f.write_str(OMISSION);
            }
            lines += 1;
            column = LABEL.len();
            write!(f, "\n{:column$}", "")?;
        }
        column += 1 + word.len();
        write!(f, " {word}")?;
    }
    Ok(())
}
