//! Progress of long-running commands, on stderr: a progress bar on a terminal, and plain lines otherwise.

use crate::clock;
use crate::logging;
use indicatif::{ProgressBar, ProgressStyle};
use std::cell::Cell;
use std::io::IsTerminal;
use std::time::Duration;
use tidelog_types::Monotonic;

/// A progress display. It redraws only when one of its methods is called, so it takes no CPU time from a running
/// benchmark. Dropping it clears the bar.
pub(crate) struct Bar {
    /// `None` if stderr is not a terminal that can display a bar.
    bar: Option<ProgressBar>,
    /// The numbers of completed and planned steps in the current stage.
    steps: Cell<(u64, u64)>,
}

impl Bar {
    pub(crate) fn new() -> Bar {
        let style =
            ProgressStyle::with_template("{bar:20} {pos}/{len} {wide_msg}").expect("the template is valid");
        let bar = Some(ProgressBar::new(0).with_style(style));
        Bar {
            bar: bar.filter(|bar| std::io::stderr().is_terminal() && !bar.is_hidden()),
            steps: Cell::default(),
        }
    }

    /// Begins a stage of `steps` steps.
    pub(crate) fn stage(&self, title: &str, steps: u64) {
        self.steps.set((0, steps));
        self.println(title);
        if let Some(bar) = &self.bar {
            bar.reset();
            bar.set_length(steps);
            bar.set_message("");
        }
    }

    /// Counts one finished step, and shows its result.
    pub(crate) fn step(&self, result: &str) {
        let (done, planned) = self.steps.get();
        let (done, planned) = (done + 1, planned.max(done + 1));
        self.steps.set((done, planned));
        match &self.bar {
            Some(bar) => {
                bar.set_length(planned);
                bar.set_position(done);
                bar.set_message(result.to_owned());
            }
            None => logging::eprint_line(&format!("  {done}/{planned} {result}")),
        }
    }

    /// Prints a permanent line above the bar.
    pub(crate) fn println(&self, line: &str) {
        match &self.bar {
            Some(bar) => bar.println(line),
            None => logging::eprint_line(line),
        }
    }
}

/// Shows the progress of a copy, in MiB. Without a terminal, it prints a line for every 10% of a stage.
pub(crate) struct CopyProgress(Bar);

impl CopyProgress {
    pub(crate) fn new() -> CopyProgress {
        CopyProgress(Bar::new())
    }
}

impl tidelog_backup::Progress for CopyProgress {
    fn begin_stage(&self, title: &str, bytes: u64) {
        self.0.stage(title, bytes >> 20);
        self.0.steps.set((0, bytes));
    }

    fn on_transferred(&self, bytes: u64) {
        let (before, planned) = self.0.steps.get();
        let (done, planned) = (before + bytes, planned.max(before + bytes).max(1));
        self.0.steps.set((done, planned));
        if let Some(bar) = &self.0.bar {
            bar.set_length(planned >> 20);
            bar.set_position(done >> 20);
            bar.set_message("MiB");
        } else if done >> 20 > before >> 20 && before * 10 / planned < (done * 10 / planned).min(9) {
            logging::eprint_line(&format!("  {}/{} MiB", done >> 20, planned >> 20));
        }
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        self.bar.iter().for_each(ProgressBar::finish_and_clear);
        logging::flush();
    }
}

/// The minimum time between two lines of a [`WaitIndicator`] when there is no terminal.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Shows what a command is waiting for while the cluster does the work. Drop it before printing the result.
pub(crate) struct WaitIndicator {
    bar: Bar,
    /// The largest amount of remaining work seen so far.
    total: u64,
    /// When `total` was first seen.
    started_at: Monotonic,
    /// The reason that was last printed without a terminal, and when it was printed.
    last_report: (String, Monotonic),
}

impl WaitIndicator {
    pub(crate) fn new() -> WaitIndicator {
        WaitIndicator {
            bar: Bar::new(),
            total: 1,
            started_at: clock::now(),
            last_report: (String::new(), clock::now()),
        }
    }

    /// Shows the reason for the wait. `remaining` is the amount of work left, if known.
    pub(crate) fn report(&mut self, reason: &str, remaining: Option<u64>) {
        if let Some(remaining) = remaining.filter(|remaining| *remaining >= self.total) {
            if remaining > self.total {
                self.started_at = clock::now();
            }
            self.total = remaining;
        }
        let eta = remaining.and_then(|remaining| {
            estimate_time_left(self.total, remaining, clock::now().since(self.started_at))
        });
        let eta = eta
            .filter(|eta| *eta >= REPORT_INTERVAL)
            .map(|eta| crate::health::format_age(eta.as_millis() as u64));
        let eta = eta.map_or(String::new(), |eta| format!("; about {eta} left"));
        if let Some(bar) = &self.bar.bar {
            bar.set_length(self.total);
            bar.set_position(remaining.map_or(bar.position(), |remaining| self.total - remaining));
            bar.set_message(format!("{reason}{eta}"));
        } else if self.last_report.0 != reason && clock::now().since(self.last_report.1) >= REPORT_INTERVAL {
            logging::eprint_line(&format!("waiting: {reason}{eta}"));
            self.last_report = (reason.to_owned(), clock::now());
        }
    }
}

/// Estimates how long the `remaining` work will take, given that it shrank from `initial` within `elapsed`.
pub(crate) fn estimate_time_left(initial: u64, remaining: u64, elapsed: Duration) -> Option<Duration> {
    let done = initial.checked_sub(remaining).filter(|done| *done > 0)?;
    Duration::try_from_secs_f64(elapsed.as_secs_f64() * remaining as f64 / done as f64).ok()
}
