//! The results of runs and of campaigns (runs of many seeds), for people and for scripts.

use serde::Serialize;
use std::collections::BTreeMap;

/// The minimum number of commits for a seed to count as a meaningful test.
pub(crate) const COMMITS_MIN: u64 = 100;
/// The minimum number of WAL recoveries for a seed to count as a meaningful test.
pub(crate) const RECOVERIES_MIN: u64 = 1;

/// How a seed ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    /// No invariant was violated, and the run had enough commits and recoveries to be meaningful.
    Ok,
    /// No invariant was violated, but the run had too few commits or recoveries to count.
    Thin,
    /// No invariant was violated, but a partition is legitimately blocked at the end. No replica can tell whether an
    /// entry was committed, so progress could not be required.
    Undecided,
    /// An invariant was violated.
    Failed,
}

/// The component that noticed a failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum NoticedBy {
    /// One of the simulator's checkers.
    Checker,
    /// A failed assertion or another panic in the product.
    Panic,
}

/// The description of a failure.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct Failure {
    /// The invariant's number in `docs/internals/invariants.md`. A panic counts as invariant 17.
    pub(crate) invariant: u8,
    /// The component that noticed the failure.
    pub(crate) noticed_by: NoticedBy,
    /// The number of the simulation event at which the failure was noticed.
    pub(crate) event: u64,
    /// The simulated time of the failure.
    pub(crate) at_ms: u64,
    /// What went wrong.
    pub(crate) message: String,
    /// The command that reproduces the failure.
    pub(crate) replay: String,
    /// The state of every node and replica at that moment.
    pub(crate) state: Vec<String>,
    /// The last lines of the trace, if they were requested.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) trace: Vec<String>,
}

/// The report of one seed's run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct SeedReport {
    /// The seed.
    pub(crate) seed: u64,
    /// How it ended.
    pub(crate) outcome: Outcome,
    /// The hash of every operation, completion, time and payload. It is equal for equal seeds of one build.
    pub(crate) trace_hash: String,
    /// The number of simulation events.
    pub(crate) events: u64,
    /// The simulated duration of the run.
    pub(crate) simulated_ms: u64,
    /// The number of nodes.
    pub(crate) nodes: u64,
    /// The number of partitions.
    pub(crate) partitions: u64,
    /// Entries committed.
    pub(crate) commits: u64,
    /// Elections won.
    pub(crate) elections: u64,
    /// Power losses and killed processes.
    pub(crate) crashes: u64,
    /// WALs reopened.
    pub(crate) recoveries: u64,
    /// Appends acknowledged.
    pub(crate) acked: u64,
    /// Appends whose outcome the client never learned.
    pub(crate) unknown: u64,
    /// Appends rejected.
    pub(crate) rejected: u64,
    /// Reads that got a response.
    pub(crate) reads: u64,
    /// How often each fault fired.
    pub(crate) faults: BTreeMap<String, u64>,
    /// The [switches](crate::switches) that were on.
    pub(crate) switches: Vec<&'static str>,
    /// How often each coverage mark (an instrumented rare branch) was reached. See [`tidelog_types::Branch`].
    pub(crate) marks: BTreeMap<String, u64>,
    /// The failure, if the seed failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failure: Option<Failure>,
}

/// How often a campaign has reached a coverage mark.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub(crate) struct CoverageCount {
    /// The total count.
    pub(crate) times: u64,
    /// Seeds that reached it at least once.
    pub(crate) seeds: u64,
}

/// The summary of a campaign: the runs of many seeds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub(crate) struct Summary {
    /// Seeds run.
    pub(crate) seeds: u64,
    /// The number of seeds that passed with enough commits and recoveries to count.
    pub(crate) ok: u64,
    /// Seeds that had too few commits or recoveries to count.
    pub(crate) thin: Vec<u64>,
    /// Seeds that ended with a legitimately blocked partition.
    pub(crate) undecided: Vec<u64>,
    /// Seeds that failed.
    pub(crate) failed: Vec<u64>,
    /// See `SeedReport::commits`. This and the following counters are sums over all seeds.
    pub(crate) commits: u64,
    /// See [`SeedReport::elections`].
    pub(crate) elections: u64,
    /// See [`SeedReport::crashes`].
    pub(crate) crashes: u64,
    /// See [`SeedReport::recoveries`].
    pub(crate) recoveries: u64,
    /// See [`SeedReport::events`].
    pub(crate) events: u64,
    /// See [`SeedReport::simulated_ms`].
    pub(crate) simulated_ms: u64,
    /// How often each fault fired.
    pub(crate) faults: BTreeMap<String, u64>,
    /// Faults that never fired in a campaign of at least [`Summary::FAULTS_EXPECTED_FROM`] seeds. Any such fault fails
    /// the campaign.
    pub(crate) faults_never_fired: Vec<String>,
    /// How often each coverage mark was reached.
    pub(crate) marks: BTreeMap<String, CoverageCount>,
    /// Coverage marks that no seed reached. These branches went untested, but that does not fail the campaign.
    pub(crate) marks_never_reached: Vec<String>,
}

impl Summary {
    /// In a campaign of at least this many seeds, each fault must have fired.
    pub(crate) const FAULTS_EXPECTED_FROM: u64 = 200;
    /// At most one in this many seeds may end undecided. With more, a campaign would prove too little.
    pub(crate) const UNDECIDED_ONE_IN: u64 = 50;
    /// Faults that need not fire in a campaign.
    ///
    /// The first is never drawn, because the simulator injects its own misdirected writes, and only where the cluster
    /// can repair them (see [`crate::corruption`]). The second counts repairs of corruption below the start of every
    /// other replica's log. That is rare here, so the consensus crate's test `corruption_below_peer_log_start` covers
    /// it.
    pub(crate) const OPTIONAL_FAULTS: &'static [&'static str] =
        &["misdirected write", "retention: a snapshot point repairs a log"];

    /// Adds one seed's report.
    pub(crate) fn add(&mut self, report: &SeedReport) {
        self.seeds += 1;
        match report.outcome {
            Outcome::Ok => self.ok += 1,
            Outcome::Thin => self.thin.push(report.seed),
            Outcome::Undecided => self.undecided.push(report.seed),
            Outcome::Failed => self.failed.push(report.seed),
        }
        self.commits += report.commits;
        self.elections += report.elections;
        self.crashes += report.crashes;
        self.recoveries += report.recoveries;
        self.events += report.events;
        self.simulated_ms += report.simulated_ms;
        for (fault, count) in &report.faults {
            *self.faults.entry(fault.clone()).or_insert(0) += count;
        }
        for (mark, times) in &report.marks {
            let coverage = self.marks.entry(mark.clone()).or_default();
            coverage.times += times;
            coverage.seeds += u64::from(*times > 0);
        }
    }

    /// Finishes the summary after the last seed.
    pub(crate) fn finish(&mut self) {
        self.thin.sort_unstable();
        self.undecided.sort_unstable();
        self.failed.sort_unstable();
        let unreached_marks = self.marks.iter().filter(|(_, coverage)| coverage.times == 0);
        self.marks_never_reached = unreached_marks.map(|(name, _)| name.clone()).collect();
        if self.seeds >= Summary::FAULTS_EXPECTED_FROM {
            let unfired_faults = self
                .faults
                .iter()
                .filter(|(name, count)| **count == 0 && !Summary::OPTIONAL_FAULTS.contains(&name.as_str()));
            self.faults_never_fired = unfired_faults.map(|(name, _)| name.clone()).collect();
        }
    }

    /// Whether too many seeds ended undecided.
    pub(crate) fn has_too_many_undecided(&self) -> bool {
        let undecided = u64::try_from(self.undecided.len()).unwrap_or(u64::MAX);
        undecided > 1 + self.seeds / Summary::UNDECIDED_ONE_IN
    }

    /// Whether there are at least ten seeds, and none of them passed with enough activity to count.
    pub(crate) fn has_no_meaningful_seed(&self) -> bool {
        self.seeds >= 10 && self.ok == 0
    }

    /// Whether the campaign passed.
    pub(crate) fn passed(&self) -> bool {
        self.failed.is_empty()
            && self.faults_never_fired.is_empty()
            && !self.has_too_many_undecided()
            && !self.has_no_meaningful_seed()
    }
}
