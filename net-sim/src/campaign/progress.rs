//! Progress reporting for commands.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

/// A progress indicator on standard error. It shows a bar on a terminal, and otherwise prints a
/// line after each tenth of the seeds.
pub struct Progress {
    name: &'static str,
    seeds: u64,
    bar: ProgressBar,
}

impl std::fmt::Debug for Progress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Progress").finish_non_exhaustive()
    }
}

impl Progress {
    /// Creates an indicator with the label `name` for a total of `seeds` seeds.
    pub fn new(name: &'static str, seeds: u64) -> Self {
        let bar = ProgressBar::with_draw_target(Some(seeds), ProgressDrawTarget::stderr());
        let style = "{prefix} [{bar:40}] {pos}/{len} seeds, {msg} failures, {eta} left";
        // If the template is invalid, use the default style. The mistake would be visible in every
        // run, so it needs no error.
        if let Ok(style) = ProgressStyle::with_template(style) {
            bar.set_style(style.progress_chars("=> "));
        }
        bar.set_prefix(name);
        bar.set_message("0");
        Self { name, seeds, bar }
    }

    /// Sets the numbers of completed and failed seeds.
    pub fn step(&self, seeds: u64, failures: u64) {
        if !self.bar.is_hidden() {
            self.bar.set_message(failures.to_string());
            self.bar.set_position(seeds);
        } else if (seeds * 10) / self.seeds > ((seeds - 1) * 10) / self.seeds {
            eprintln!(
                "{}: {seeds} of {} seeds, {failures} failures",
                self.name, self.seeds
            );
        }
    }

    /// Hides the bar while `print` writes other output.
    pub fn pause<T>(&self, print: impl FnOnce() -> T) -> T {
        self.bar.suspend(print)
    }

    /// Removes the bar.
    pub fn end(&self) {
        self.bar.finish_and_clear();
    }
}
