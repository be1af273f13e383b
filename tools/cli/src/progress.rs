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
        let (done_steps, planned_steps) = self.steps.get();
        let (done_steps, planned_steps) = (done_steps + 1, planned_steps.max(done_steps + 1));
        self.steps.set((done_steps, planned_steps));
        match &self.bar {
            Some(bar) => {
                bar.set_length(planned_steps);
                bar.set_position(done_steps);
                bar.set_message(result.to_owned());
            }
            None => logging::eprint_line(&format!("  {done_steps}/{planned_steps} {result}")),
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
        // The bar shows MiB, but the steps count bytes, so that small transfers add up.
        self.0.steps.set((0, bytes));
    }

    fn on_transferred(&self, bytes: u64) {
        let (bytes_before, planned_bytes) = self.0.steps.get();
        let done_bytes = bytes_before + bytes;
        let planned_bytes = planned_bytes.max(bytes_before + bytes).max(1);
        self.0.steps.set((done_bytes, planned_bytes));
        if let Some(bar) = &self.0.bar {
            bar.set_length(planned_bytes >> 20);
            bar.set_position(done_bytes >> 20);
            bar.set_message("MiB");
        } else if done_bytes >> 20 > bytes_before >> 20
            && bytes_before * 10 / planned_bytes < (done_bytes * 10 / planned_bytes).min(9)
        {
            logging::eprint_line(&format!("  {}/{} MiB", done_bytes >> 20, planned_bytes >> 20));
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
    let completed_work = initial.checked_sub(remaining).filter(|completed_work| *completed_work > 0)?;
    Duration::try_from_secs_f64(elapsed.as_secs_f64() * remaining as f64 / completed_work as f64).ok()
}
