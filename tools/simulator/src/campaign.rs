//! Campaigns: many seeds on a few threads. Each seed has a world of its own.

use crate::SimOptions;
use crate::report::{SeedReport, Summary};
use crate::run::run_seed;
use std::ops::RangeInclusive;
use std::sync::{Mutex, mpsc};

/// Runs `seeds` with the other settings of `options` on `threads` threads. `told` is called with each report and
/// returns whether to continue.
pub fn run_campaign(
    options: &SimOptions,
    seeds: RangeInclusive<u64>,
    threads: usize,
    mut told: impl FnMut(&SeedReport) -> bool,
) -> Summary {
    // The remaining seeds, or `None` once the campaign is stopped.
    let left = Mutex::new(Some(seeds));
    let left = || left.lock().expect("no thread panics while it takes a seed");
    let next = || left().as_mut()?.next();
    let (reports, incoming) = mpsc::channel();
    let mut summary = Summary::default();
    std::thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            let reports = reports.clone();
            scope.spawn(move || {
                while let Some(seed) = next() {
                    if reports.send(run_seed(&SimOptions { seed, ..options.clone() })).is_err() {
                        break;
                    }
                }
            });
        }
        drop(reports);
        let mut stopped = false;
        for report in incoming {
            summary.add(&report);
            if !stopped && !told(&report) {
                stopped = true;
                *left() = None;
            }
        }
    });
    summary.close();
    summary
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the seed counter wrapped around, and the campaign continued with seed 0.
    #[test]
    fn a_campaign_ends_with_the_largest_seed() {
        let options = SimOptions { seconds: 1, ..SimOptions::default() };
        let summary = run_campaign(&options, u64::MAX..=u64::MAX, 1, |report| report.seed == u64::MAX);
        assert_eq!(summary.seeds, 1);
    }

    #[test]
    fn a_campaign_fails_if_none_of_its_seeds_counts() {
        let passed = |seeds, ok| Summary { seeds, ok, ..Summary::default() }.passed();
        assert_eq!([passed(1, 0), passed(10, 1), passed(10, 0)], [true, true, false]);
    }
}
