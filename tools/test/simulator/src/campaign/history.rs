//! The history of a campaign: which seeds ran on which build, and every failure, even if a later build passes its seed.

use super::build::Build;
use crate::report::SeedReport;
use serde::Serialize;
use std::collections::BTreeSet;

/// The seeds that one build has run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub(crate) struct BuildRuns {
    #[serde(flatten)]
    pub(crate) build: Build,
    /// The seeds that the campaign ran for the first time with this build.
    #[serde(serialize_with = "serialize_ranges")]
    pub(crate) seeds: BTreeSet<u64>,
    /// The CPU time of those seeds.
    pub(crate) cpu_ms: u64,
    /// The number of failures, including those of repeated seeds.
    pub(crate) failures: u64,
    /// The number of new seeds that have passed since this build's last failure.
    pub(crate) passed_in_a_row: u64,
}

/// One failure of a seed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct FailedRun {
    pub(crate) seed: u64,
    pub(crate) build: Build,
    pub(crate) invariant: u8,
    pub(crate) message: String,
    pub(crate) replay: String,
    /// The later build with which the seed has passed.
    pub(crate) passes_with: Option<Build>,
}

/// The builds and the failures of a campaign, both in the order in which they occurred.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub(crate) struct History {
    pub(crate) builds: Vec<BuildRuns>,
    pub(crate) failures: Vec<FailedRun>,
}

impl History {
    /// Attributes the following seeds to `build`. Returns whether it differs from the previous build.
    pub(crate) fn use_build(&mut self, build: &Build) -> bool {
        let is_new = self.builds.last().is_none_or(|last| last.build.checksum != build.checksum);
        if is_new {
            self.builds.push(BuildRuns { build: build.clone(), ..BuildRuns::default() });
        }
        is_new
    }

    /// Records a run, unless no build is in use.
    pub(crate) fn add(&mut self, report: &SeedReport) {
        let is_new = !self.has_run(report.seed);
        let Some(runs) = self.builds.last_mut() else { return };
        if is_new {
            runs.seeds.insert(report.seed);
            runs.cpu_ms += report.cpu_ms;
            runs.passed_in_a_row += 1;
        }
        let Some(failure) = &report.failure else {
            let earlier_failures = self.failures.iter_mut().filter(|failed| failed.seed == report.seed);
            return earlier_failures.for_each(|failed| failed.passes_with = Some(runs.build.clone()));
        };
        runs.failures += 1;
        runs.passed_in_a_row = 0;
        self.failures.push(FailedRun {
            seed: report.seed,
            build: runs.build.clone(),
            invariant: failure.invariant,
            message: failure.message.clone(),
            replay: failure.replay.clone(),
            passes_with: None,
        });
    }

    pub(crate) fn has_run(&self, seed: u64) -> bool {
        self.builds.iter().any(|runs| runs.seeds.contains(&seed))
    }

    /// Returns the seeds that the current build must run: first those that have failed and that it has not tried yet,
    /// and then those of `requested` that no build has run.
    pub(crate) fn remaining(self, requested: impl Iterator<Item = u64>) -> impl Iterator<Item = u64> {
        let current = self.builds.last().map(|runs| &runs.build.checksum);
        let unresolved = || self.failures.iter().filter(|failed| failed.passes_with.is_none());
        let mut repeated = BTreeSet::from_iter(unresolved().map(|failed| failed.seed));
        for failed in unresolved().filter(|failed| Some(&failed.build.checksum) == current) {
            repeated.remove(&failed.seed);
        }
        repeated.into_iter().chain(requested.filter(move |seed| !self.has_run(*seed)))
    }
}

/// Formats seeds as ranges in the syntax of `--seeds`.
pub(crate) fn format_ranges(seeds: &BTreeSet<u64>) -> Vec<String> {
    let seeds = Vec::from_iter(seeds.iter().copied());
    let ranges = seeds.chunk_by(|seed, next| seed + 1 == *next);
    ranges.map(|range| format!("{}..={}", range[0], range[range.len() - 1])).collect()
}

fn serialize_ranges<S: serde::Serializer>(seeds: &BTreeSet<u64>, serializer: S) -> Result<S::Ok, S::Error> {
    format_ranges(seeds).serialize(serializer)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(checksum: &str) -> Build {
        Build { checksum: checksum.into(), commit: "unknown".into() }
    }

    #[test]
    fn failed_seed_is_repeated_once_by_each_later_build_until_it_passes() {
        let remaining = |history: &History| Vec::from_iter(history.clone().remaining(0..5));
        let mut history = History::default();
        history.use_build(&build("a"));
        for report in [SeedReport::passed(0), SeedReport::failed(1, 7), SeedReport::passed(3)] {
            history.add(&report);
        }
        assert!(!history.use_build(&build("a")));
        assert_eq!(remaining(&history), [2, 4]);

        history.use_build(&build("b"));
        assert_eq!(remaining(&history), [1, 2, 4]);
        history.add(&SeedReport::failed(1, 7));
        assert_eq!(remaining(&history), [2, 4]);

        history.use_build(&build("c"));
        [1, 2].into_iter().for_each(|seed| history.add(&SeedReport::passed(seed)));
        assert_eq!(remaining(&history), [4]);

        let failures =
            history.failures.iter().map(|failed| (failed.build.clone(), failed.passes_with.clone()));
        assert_eq!(Vec::from_iter(failures), ["a", "b"].map(|failed| (build(failed), Some(build("c")))));
        let counts =
            history.builds.iter().map(|runs| (runs.seeds.len(), runs.failures, runs.passed_in_a_row));
        assert_eq!(Vec::from_iter(counts), [(3, 1, 1), (0, 1, 0), (1, 0, 1)]);
        assert_eq!(format_ranges(&history.builds[0].seeds), ["0..=1", "3..=3"]);
    }
}
