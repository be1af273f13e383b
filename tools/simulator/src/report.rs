//! The result of a run, for people and for scripts.

use serde::Serialize;
use std::collections::BTreeMap;

/// The minimum number of commits for a seed to count.
pub const COMMITS_MIN: u64 = 1_000;
/// The minimum number of recoveries for a seed to count.
pub const RECOVERIES_MIN: u64 = 3;

/// How a seed ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// Nothing was wrong, and enough happened for that to mean something.
    Ok,
    /// Nothing was wrong, but too little happened: it does not count.
    Thin,
    /// Nothing was wrong, but a partition is rightly blocked at the end. No replica can tell whether an entry was
    /// committed, so progress could not be required.
    Undecided,
    /// An invariant was broken.
    Failed,
}

/// The component that noticed a failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum NoticedBy {
    /// One of the simulator's checkers.
    Checker,
    /// An assertion of the product, or another panic in it.
    Panic,
}

/// The description of a failure.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Failure {
    /// Number in `docs/INVARIANTS.md`; a panic counts as 17.
    pub invariant: u8,
    /// The component that noticed the failure.
    pub noticed_by: NoticedBy,
    /// Number of the world's event at which it was noticed.
    pub event: u64,
    /// Simulated time.
    pub at_ms: u64,
    /// The failure in words.
    pub message: String,
    /// The command that replays it.
    pub replay: String,
    /// The state of every node and replica at that moment.
    pub state: Vec<String>,
    /// The last lines of the trace, if they were asked for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub trace: Vec<String>,
}

/// One seed's run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct SeedReport {
    /// The seed.
    pub seed: u64,
    /// How it ended.
    pub outcome: Outcome,
    /// The hash of every operation, completion, time and payload. It is equal for equal seeds of one build.
    pub trace_hash: String,
    /// Events of the world.
    pub events: u64,
    /// Simulated time.
    pub simulated_ms: u64,
    /// Nodes of the cluster.
    pub nodes: u64,
    /// Partitions of the cluster.
    pub partitions: u64,
    /// Entries committed.
    pub commits: u64,
    /// Elections won.
    pub elections: u64,
    /// Power losses and deaths of processes.
    pub crashes: u64,
    /// WALs reopened.
    pub recoveries: u64,
    /// Appends acknowledged.
    pub acked: u64,
    /// Appends whose outcome the client never learned.
    pub unknown: u64,
    /// Appends refused.
    pub refused: u64,
    /// Reads answered.
    pub reads: u64,
    /// How often each fault fired.
    pub faults: BTreeMap<String, u64>,
    /// How often each coverage mark was reached: see [`tidelog_types::Branch`].
    pub marks: BTreeMap<String, u64>,
    /// The failure, if the seed failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<Failure>,
}

/// How often a campaign has reached a coverage mark.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct CoverageCount {
    /// The total count.
    pub times: u64,
    /// Seeds that reached it at least once.
    pub seeds: u64,
}

/// Many seeds' runs.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Summary {
    /// Seeds run.
    pub seeds: u64,
    /// The number of seeds that passed and count.
    pub ok: u64,
    /// Seeds in which too little happened.
    pub thin: Vec<u64>,
    /// Seeds that ended with a partition rightly blocked.
    pub undecided: Vec<u64>,
    /// Seeds that failed.
    pub failed: Vec<u64>,
    /// See `SeedReport::commits`. This and the following counters are sums over all seeds.
    pub commits: u64,
    /// See [`SeedReport::elections`].
    pub elections: u64,
    /// See [`SeedReport::crashes`].
    pub crashes: u64,
    /// See [`SeedReport::recoveries`].
    pub recoveries: u64,
    /// See [`SeedReport::events`].
    pub events: u64,
    /// See [`SeedReport::simulated_ms`].
    pub simulated_ms: u64,
    /// How often each fault fired.
    pub faults: BTreeMap<String, u64>,
    /// Faults that a campaign of at least [`Summary::FAULTS_EXPECTED_FROM`] seeds never saw: a failure.
    pub faults_never_fired: Vec<String>,
    /// How often each coverage mark was reached.
    pub marks: BTreeMap<String, CoverageCount>,
    /// Coverage marks that no seed reached. The campaign says nothing about these branches; it does not fail for them.
    pub marks_never_reached: Vec<String>,
}

impl Summary {
    /// In a campaign of at least this many seeds, each fault must have fired.
    pub const FAULTS_EXPECTED_FROM: u64 = 200;
    /// One in this many seeds may end undecided. With more, a campaign proves too little.
    pub const UNDECIDED_ONE_IN: u64 = 50;
    /// Faults that a campaign may miss. The driver injects its own misdirected writes, where the fault atlas allows.
    /// Damage below the start of every other replica's log is rare here, but common in the random runs of the consensus
    /// crate.
    pub const FAULTS_NOT_DRAWN: &'static [&'static str] =
        &["misdirected write", "retention: a base makes a log whole"];

    /// Adds one seed's report.
    pub fn add(&mut self, report: &SeedReport) {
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
            let reached = self.marks.entry(mark.clone()).or_default();
            reached.times += times;
            reached.seeds += u64::from(*times > 0);
        }
    }

    /// Finishes the summary after the last seed.
    pub fn close(&mut self) {
        self.thin.sort_unstable();
        self.undecided.sort_unstable();
        self.failed.sort_unstable();
        let never = self.marks.iter().filter(|(_, reached)| reached.times == 0);
        self.marks_never_reached = never.map(|(name, _)| name.clone()).collect();
        if self.seeds >= Summary::FAULTS_EXPECTED_FROM {
            let never = self
                .faults
                .iter()
                .filter(|(name, count)| **count == 0 && !Summary::FAULTS_NOT_DRAWN.contains(&name.as_str()));
            self.faults_never_fired = never.map(|(name, _)| name.clone()).collect();
        }
    }

    /// Whether too many seeds ended undecided.
    pub fn too_undecided(&self) -> bool {
        let undecided = u64::try_from(self.undecided.len()).unwrap_or(u64::MAX);
        undecided > 1 + self.seeds / Summary::UNDECIDED_ONE_IN
    }

    /// Whether there are ten seeds or more, and none of them counts.
    pub fn too_thin(&self) -> bool {
        self.seeds >= 10 && self.ok == 0
    }

    /// Whether the campaign passed.
    pub fn passed(&self) -> bool {
        self.failed.is_empty()
            && self.faults_never_fired.is_empty()
            && !self.too_undecided()
            && !self.too_thin()
    }
}
