//! Campaigns: runs of many seeds, a few at a time. Each seed has its own simulated world.

pub(crate) mod build;
pub(crate) mod history;
pub(crate) mod isolation;
pub(crate) mod journal;
pub(crate) mod shrink;

use crate::SimOptions;
use crate::report::SeedReport;
use std::io;
use std::sync::Mutex;

/// Calls `run` for each of the `seeds`, with the other settings of `options`, on `threads` threads.
///
/// `on_report` gets each report, and returns whether further seeds may start. The seeds that have already started are
/// reported in any case. An error of either function also lets no further seed start, and is returned.
pub(crate) fn run_seeds(
    options: &SimOptions,
    seeds: impl Iterator<Item = u64> + Send,
    threads: usize,
    run: impl Fn(&SimOptions) -> io::Result<SeedReport> + Sync,
    on_report: impl FnMut(&SeedReport) -> io::Result<bool> + Send,
) -> io::Result<()> {
    // The remaining seeds, or `None` once the campaign is stopped.
    let remaining_seeds = Mutex::new(Some(seeds));
    let remaining_seeds = || remaining_seeds.lock().expect("no thread panics while it takes a seed");
    let next_seed = || remaining_seeds().as_mut()?.next();
    let on_report = Mutex::new(on_report);
    let work = || {
        while let Some(seed) = next_seed() {
            let report = run(&SimOptions { seed, ..options.clone() });
            let may_continue =
                report.and_then(|report| on_report.lock().expect("no report causes a panic")(&report));
            if !matches!(may_continue, Ok(true)) {
                *remaining_seeds() = None;
                return may_continue.map(drop);
            }
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let workers = Vec::from_iter((0..threads.max(1)).map(|_| scope.spawn(work)));
        workers.into_iter().try_for_each(|worker| worker.join().expect("no worker panics"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::{Outcome, Summary};
    use crate::run::run_seed;

    fn options(seed: u64) -> SimOptions {
        SimOptions { seed, ..SimOptions::default() }
    }

    /// Runs seeds in this process, because the test binary cannot be started as a simulator.
    fn run_campaign(
        options: &SimOptions,
        seeds: std::ops::RangeInclusive<u64>,
        threads: usize,
        mut on_report: impl FnMut(&SeedReport) -> bool + Send,
    ) -> Summary {
        let mut summary = Summary::default();
        let on_report = |report: &SeedReport| {
            summary.add(report);
            Ok(on_report(report))
        };
        run_seeds(options, seeds, threads, |options| Ok(run_seed(options)), on_report).unwrap();
        summary.finish();
        summary
    }

    /// Runs the first seeds, which must all pass.
    fn campaign(seeds: u64) -> Summary {
        let mut failures = Vec::new();
        let mut traces = std::collections::BTreeSet::new();
        let summary = run_campaign(&options(0), 1..=seeds, 2, |report| {
            failures.extend(
                report.failure.clone().map(|f| format!("seed {}: {}: {}", report.seed, f.message, f.replay)),
            );
            traces.insert(report.trace_hash.clone());
            true
        });
        assert!(failures.is_empty(), "{failures:#?}");
        assert_eq!((summary.seeds, traces.len() as u64), (seeds, seeds), "each seed has a different trace");
        summary
    }

    #[test]
    fn seeds_satisfy_every_invariant() {
        let summary = campaign(48);
        assert!(summary.ok > 36 && summary.commits > 5_000 && summary.recoveries > 200, "{summary:?}");
        assert!(summary.faults.values().filter(|count| **count > 0).count() > 100, "{:?}", summary.faults);
    }

    #[test]
    fn campaign_fails_if_fault_kind_never_fires() {
        let report = run_seed(&SimOptions { seed: 1, seconds: Some(1), ..SimOptions::default() });
        assert_ne!(report.outcome, Outcome::Failed, "{:?}", report.failure);
        let unfired_fault = "a fault that nothing draws";
        let mut summary = Summary::default();
        for _ in 0..Summary::FAULTS_EXPECTED_FROM {
            let mut report = report.clone();
            report.faults.values_mut().for_each(|count| *count += 1);
            report.faults.insert(unfired_fault.into(), 0);
            // This fault is exempt from the rule that every fault must fire.
            report.faults.insert("misdirected write".into(), 0);
            report.marks = [("often".into(), 2), ("never".into(), 0)].into();
            summary.add(&report);
        }
        summary.finish();
        assert_eq!(summary.faults_never_fired, [unfired_fault]);
        assert!(!summary.passed());
        let often = summary.marks["often"];
        assert_eq!((often.seeds, often.times), (summary.seeds, 2 * summary.seeds));
        assert_eq!(summary.marks_never_reached, ["never"]);
    }

    #[test]
    fn large_campaign_fails_if_mark_is_never_reached_unless_it_forces_a_switch() {
        let passed = |seeds, has_overrides| {
            let mut summary = Summary { has_overrides, ..Summary::default() };
            let switches = Vec::from_iter(crate::switches::NAMES.iter().map(|name| (*name).to_owned()));
            for seed in 0..seeds {
                let marks = [("never".into(), 0)].into();
                summary.add(&SeedReport { marks, switches: switches.clone(), ..SeedReport::passed(seed) });
            }
            summary.finish();
            summary.passed()
        };
        let large = Summary::MARKS_EXPECTED_FROM;
        assert_eq!(
            [passed(large - 1, false), passed(large, false), passed(large, true)],
            [true, false, true]
        );
    }

    #[test]
    fn campaign_fails_if_switch_is_not_listed() {
        let mut summary = Summary::default();
        summary.add(&SeedReport { switches: vec!["unlisted".into()], ..SeedReport::passed(0) });
        assert!(!summary.passed());
    }

    /// Regression: the seed counter wrapped around, and the campaign continued with seed 0.
    #[test]
    fn campaign_ends_at_largest_seed() {
        let options = SimOptions { seconds: Some(1), ..SimOptions::default() };
        let summary = run_campaign(&options, u64::MAX..=u64::MAX, 1, |report| report.seed == u64::MAX);
        assert_eq!(summary.seeds, 1);
    }

    #[test]
    fn campaign_fails_if_no_seed_is_conclusive() {
        // A seed is `ok` if it passed with enough activity to count. A campaign of ten or more seeds needs one.
        let passed = |seeds, ok| Summary { seeds, ok, ..Summary::default() }.passed();
        assert_eq!([passed(1, 0), passed(10, 1), passed(10, 0)], [true, true, false]);
    }
}
