//! How a long measurement tells its caller where it is.

/// A receiver of progress. Calls come only between rounds, so that drawing does not disturb a measurement.
pub trait Progress {
    /// Begins a stage of `steps` steps. It ends the stage before.
    fn stage(&self, title: &str, steps: u64);

    /// Returns when the next round may begin.
    fn wait_for_turn(&self) {}

    /// Counts one finished step. `result` is a few words about it.
    fn step(&self, result: &str);

    /// Shows a line that stays.
    fn say(&self, line: &str);
}

/// Ignores all progress.
#[derive(Clone, Copy, Debug, Default)]
pub struct Silent;

impl Progress for Silent {
    fn stage(&self, _: &str, _: u64) {}
    fn step(&self, _: &str) {}
    fn say(&self, _: &str) {}
}
