//! Shrinks a failure: looks for a shorter run with fewer switches that violates the same invariant.
//!
//! Any change of the options changes the whole schedule, so a failure can vanish although its cause is still there. If
//! that happens, the shrinker tries nearby seeds with exactly the same switches before it gives up on the change.

use super::run_seeds;
use crate::SimOptions;
use crate::report::{Failure, NoticedBy, SeedReport};
use crate::switches::{self, Overrides};
use std::collections::BTreeSet;
use std::io;

/// A run that fails.
#[derive(Clone, Debug)]
pub(crate) struct FailingRun {
    pub(crate) options: SimOptions,
    pub(crate) report: SeedReport,
}

/// The search for a smaller failing run.
pub(crate) struct Shrinker<'a> {
    pub(crate) run: &'a (dyn Fn(&SimOptions) -> io::Result<SeedReport> + Sync),
    pub(crate) threads: usize,
    /// The number of further seeds that are tried before a change is given up.
    pub(crate) nearby_seeds: u64,
}

impl Shrinker<'_> {
    /// Returns the smallest run that was found to fail like `original`. `on_step` is called after each reduction.
    pub(crate) fn shrink(
        &self,
        original: FailingRun,
        mut on_step: impl FnMut(&FailingRun),
    ) -> io::Result<FailingRun> {
        let mut smallest = original;
        // The reductions that keep the seed come first, because they are cheap and make the later runs cheaper too.
        for nearby_seeds in [0, self.nearby_seeds] {
            let mut tried = BTreeSet::new();
            while let Some(reduction) = Reduction::all(&smallest).find(|reduction| !tried.contains(reduction))
            {
                let candidate = reduction.apply(&smallest);
                tried.insert(reduction);
                if let Some(smaller) = self.reproduce(&candidate, nearby_seeds, &smallest.report)? {
                    smallest = smaller;
                    on_step(&smallest);
                }
            }
        }
        self.drop_needless_overrides(smallest)
    }

    /// Tries the candidate's seed and the following ones, and returns the first that fails like `original`.
    fn reproduce(
        &self,
        candidate: &SimOptions,
        nearby_seeds: u64,
        original: &SeedReport,
    ) -> io::Result<Option<FailingRun>> {
        let mut found = Vec::new();
        let seeds = candidate.seed..=candidate.seed.saturating_add(nearby_seeds);
        run_seeds(candidate, seeds, self.threads, self.run, |report| {
            if report.failure.as_ref().map(signature) == original.failure.as_ref().map(signature) {
                found.push(report.clone());
            }
            Ok(found.is_empty())
        })?;
        let first = found.into_iter().min_by_key(|report| report.seed);
        Ok(first.map(|report| FailingRun {
            options: SimOptions { seed: report.seed, ..candidate.clone() },
            report,
        }))
    }

    /// Returns the same run with only the overrides that differ from what its seed draws anyway.
    fn drop_needless_overrides(&self, failing: FailingRun) -> io::Result<FailingRun> {
        let mut options = SimOptions { overrides: Overrides::new(), ..failing.options.clone() };
        loop {
            let report = (self.run)(&options)?;
            let has_same_failure =
                report.failure.as_ref().map(signature) == failing.report.failure.as_ref().map(signature);
            if has_same_failure && report.switches == failing.report.switches {
                return Ok(FailingRun { options, report });
            }
            let overrides_before = options.overrides.len();
            for (name, is_on) in &failing.options.overrides {
                if report.switches.contains(name) != failing.report.switches.contains(name) {
                    options.overrides.insert(name.clone(), *is_on);
                }
            }
            if options.overrides.len() == overrides_before {
                return Ok(failing);
            }
        }
    }
}

/// Returns what two failures must share to count as the same. For panics, that includes their source location.
fn signature(failure: &Failure) -> (u8, NoticedBy, Option<&str>) {
    let location = failure.message.rsplit(" at ").next().filter(|_| failure.noticed_by == NoticedBy::Panic);
    (failure.invariant, failure.noticed_by, location)
}

/// One way to make a run smaller.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Reduction {
    Seconds(u64),
    Without(String),
}

impl Reduction {
    /// Returns the reductions of a run, beginning with those that save the most.
    fn all(failing: &FailingRun) -> impl Iterator<Item = Reduction> + use<> {
        let seconds = failing.report.seconds;
        let shorter = [seconds / 4, seconds / 2, seconds * 3 / 4].into_iter().filter(|seconds| *seconds > 0);
        let switches =
            failing.report.switches.clone().into_iter().filter(|name| switches::NAMES.contains(&&**name));
        shorter.map(Reduction::Seconds).chain(switches.map(Reduction::Without))
    }

    /// Returns the options of the reduced run. They force every switch, so that nearby seeds have no further ones.
    fn apply(&self, failing: &FailingRun) -> SimOptions {
        let is_on = |name: &str| failing.report.switches.iter().any(|on| on == name);
        let overrides = switches::NAMES.iter().map(|name| ((*name).to_owned(), is_on(name))).collect();
        let mut options =
            SimOptions { overrides, seconds: Some(failing.report.seconds), ..failing.options.clone() };
        match self {
            Reduction::Seconds(seconds) => options.seconds = Some(*seconds),
            Reduction::Without(name) => drop(options.overrides.insert(name.clone(), false)),
        }
        options
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAUSE: &str = switches::NAMES[0];
    const BYSTANDER: &str = switches::NAMES[1];

    /// Each seed draws both switches. A run of four seconds with the cause violates invariant 7, but without the
    /// bystander only every fourth seed does. All other runs violate another invariant.
    fn run(options: &SimOptions) -> io::Result<SeedReport> {
        let is_on = |name: &str| options.overrides.get(name).copied().unwrap_or(true);
        let has_schedule = is_on(BYSTANDER) || options.seed.is_multiple_of(4);
        let seconds = options.seconds.unwrap_or(32);
        let invariant = if is_on(CAUSE) && has_schedule && seconds >= 4 { 7 } else { 18 };
        let switches = [CAUSE, BYSTANDER].into_iter().filter(|name| is_on(name)).map(String::from).collect();
        Ok(SeedReport { switches, seconds, ..SeedReport::failed(options.seed, invariant) })
    }

    fn shrink(nearby_seeds: u64) -> SimOptions {
        let options = SimOptions { seed: 1, ..SimOptions::default() };
        let original = FailingRun { report: run(&options).unwrap(), options };
        Shrinker { run: &run, threads: 2, nearby_seeds }.shrink(original, |_| {}).unwrap().options
    }

    #[test]
    fn shrinking_keeps_the_invariant_and_only_the_overrides_that_matter() {
        assert_eq!(shrink(0), SimOptions { seed: 1, seconds: Some(4), ..SimOptions::default() });
        let overrides = [(BYSTANDER.to_owned(), false)].into();
        assert_eq!(shrink(8), SimOptions { seed: 4, seconds: Some(4), overrides, ..SimOptions::default() });
    }
}
