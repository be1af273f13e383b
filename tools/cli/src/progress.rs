//! The progress of a long command, on stderr: a bar on a terminal, and plain lines elsewhere.

use crate::clock;
use crate::logging;
use indicatif::{ProgressBar, ProgressStyle};
use std::cell::Cell;
use std::io::IsTerminal;
use std::time::Duration;
use tidelog_types::Monotonic;

/// Shows progress. It draws only when it is called, so it takes no processor time from a measurement. Dropping it
/// removes the bar.
pub(crate) struct Bar {
    /// `None` if stderr is not a terminal that can show one.
    bar: Option<ProgressBar>,
    /// The finished and the planned steps of the stage.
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
        self.say(title);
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
            None => logging::say(&format!("  {done}/{planned} {result}")),
        }
    }

    /// Prints a line that stays.
    pub(crate) fn say(&self, line: &str) {
        match &self.bar {
            Some(bar) => bar.println(line),
            None => logging::say(line),
        }
    }
}

/// Shows bytes that are copied. The bar counts MiB. Without a terminal, each tenth of a stage gets a line.
pub(crate) struct CopyProgress(Bar);

impl CopyProgress {
    pub(crate) fn new() -> CopyProgress {
        CopyProgress(Bar::new())
    }
}

impl tidelog_backup::Progress for CopyProgress {
    fn stage(&self, title: &str, bytes: u64) {
        self.0.stage(title, bytes >> 20);
        self.0.steps.set((0, bytes));
    }

    fn moved(&self, bytes: u64) {
        let (before, planned) = self.0.steps.get();
        let (done, planned) = (before + bytes, planned.max(before + bytes).max(1));
        self.0.steps.set((done, planned));
        if let Some(bar) = &self.0.bar {
            bar.set_length(planned >> 20);
            bar.set_position(done >> 20);
            bar.set_message("MiB");
        } else if done >> 20 > before >> 20 && before * 10 / planned < (done * 10 / planned).min(9) {
            logging::say(&format!("  {}/{} MiB", done >> 20, planned >> 20));
        }
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        self.bar.iter().for_each(ProgressBar::finish_and_clear);
        logging::flush();
    }
}

/// Least time between two plain lines of a [`WaitIndicator`].
const TOLD_EVERY: Duration = Duration::from_secs(1);

/// Shows what a command waits for while the cluster does the work. Drop it before the result is printed.
pub(crate) struct WaitIndicator {
    bar: Bar,
    /// The most work that was left at any time.
    total: u64,
    /// The time at which that much was first left.
    began: Monotonic,
    /// The last plain line, and its time.
    told: (String, Monotonic),
}

impl WaitIndicator {
    pub(crate) fn new() -> WaitIndicator {
        WaitIndicator { bar: Bar::new(), total: 1, began: clock::now(), told: (String::new(), clock::now()) }
    }

    /// Shows the obstacle. `left` counts the remaining work, if that is known.
    pub(crate) fn tell(&mut self, why: &str, left: Option<u64>) {
        if let Some(left) = left.filter(|left| *left >= self.total) {
            if left > self.total {
                self.began = clock::now();
            }
            self.total = left;
        }
        let time = left.and_then(|left| time_left(self.total, left, clock::now().since(self.began)));
        let time =
            time.filter(|time| *time >= TOLD_EVERY).map(|time| crate::health::age(time.as_millis() as u64));
        let time = time.map_or(String::new(), |time| format!("; about {time} left"));
        if let Some(bar) = &self.bar.bar {
            bar.set_length(self.total);
            bar.set_position(left.map_or(bar.position(), |left| self.total - left));
            bar.set_message(format!("{why}{time}"));
        } else if self.told.0 != why && clock::now().since(self.told.1) >= TOLD_EVERY {
            logging::say(&format!("waiting: {why}{time}"));
            self.told = (why.to_owned(), clock::now());
        }
    }
}

/// The time that the work `left` will take, if it has shrunk from `before` within `elapsed`.
pub(crate) fn time_left(before: u64, left: u64, elapsed: Duration) -> Option<Duration> {
    let done = before.checked_sub(left).filter(|done| *done > 0)?;
    Duration::try_from_secs_f64(elapsed.as_secs_f64() * left as f64 / done as f64).ok()
}
