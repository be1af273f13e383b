//! Progress reporting for long-running measurements.

/// A receiver of progress updates. It is only called between rounds, so that rendering does not disturb a measurement.
pub trait Progress {
    /// Ends the previous stage, and begins a new stage of `steps` steps.
    fn begin_stage(&self, title: &str, steps: u64);

    /// Blocks until the next round may begin.
    fn wait_for_next_round(&self) {}

    /// Reports one finished step. `result` is a short summary of the step.
    fn step(&self, result: &str);

    /// Prints a line that later progress updates do not overwrite.
    fn print_line(&self, line: &str);
}

/// Ignores all progress.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoProgress;

impl Progress for NoProgress {
    fn begin_stage(&self, _: &str, _: u64) {}
    fn step(&self, _: &str) {}
    fn print_line(&self, _: &str) {}
}
