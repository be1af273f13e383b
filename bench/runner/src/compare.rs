//! `bench compare`: a statistical test of whether system B performs better than system A, on a host that is noisy and
//! whose speed drifts.
//!
//! A and B are the two *sides* of a comparison. Their rounds are *interleaved* if they are measured in pairs, one round
//! of each side directly after the other.
//!
//! - **Guarantees.** If A and B are equal and their rounds are interleaved, at most one comparison in 100 reports a
//!   difference in any metric. That false-positive rate is divided equally among the metrics (Bonferroni correction).
//! - **Not guaranteed.** The same bound for two separate runs. The drift between them cannot be measured afterwards, so
//!   the caller supplies a bound for it, and the confidence intervals are widened by that bound.
//!
//! [`Estimate`] implements the statistics and cites their sources.

mod estimate;
#[cfg(test)]
mod noise;
mod row;
#[cfg(test)]
mod tests;

pub use estimate::Estimate;
pub(crate) use row::Table;
pub use row::{ComparisonOutcome, ComparisonRow};

use crate::clock;
use crate::error::BenchError;
use crate::progress::Progress;
use crate::random::Random;
use crate::report::{Report, Shape, Spread, Workload};
use crate::rounds::OTHER_CORES_MAX;
use crate::statistics::format_number;
use core::fmt::{self, Display, Formatter};
use serde::Serialize;

/// The probability that a comparison of equal systems reports a difference.
const FALSE_POSITIVE_RATE: f64 = 0.01;
/// The minimum number of pairs of rounds that yields confidence intervals for five metrics.
pub const PAIRS_MIN: u32 = 10;
/// The maximum number of pairs of rounds in a comparison.
pub const PAIRS_MAX: u32 = 500;

/// The result of a comparison.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Comparison {
    /// How B performed relative to A, across all metrics.
    pub outcome: ComparisonOutcome,
    /// The joint confidence level of all intervals.
    pub confidence_percent: f64,
    /// One comparison for each load that both sides ran.
    pub loads: Vec<LoadComparison>,
    /// Caveats for interpreting the result.
    pub notes: Vec<String>,
}

/// The comparison of A and B under one load.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct LoadComparison {
    /// The kind of measurement.
    pub workload: Workload,
    /// The parameters of the load.
    pub shape: Shape,
    /// The names of systems A and B.
    pub names: [String; 2],
    /// The number of rounds of A and of B.
    pub rounds: [usize; 2],
    /// The minimum drift in host speed that the intervals allow for. It is zero if the rounds were interleaved.
    pub drift_percent: f64,
    /// The compared metrics, starting with the most important one.
    pub metrics: Vec<ComparisonRow>,
}

/// Runs side 0 (A) and side 1 (B) in random order, and returns the results as `[A, B]`.
fn run_pair<T, E>(random: &mut Random, mut run: impl FnMut(usize) -> Result<T, E>) -> Result<[T; 2], E> {
    // The top bit of the random number is a coin toss.
    let first_side = (random.next() >> 63) as usize;
    let mut results = [run(first_side)?, run(1 - first_side)?];
    results.rotate_left(first_side);
    Ok(results)
}

/// Measures `pairs` interleaved pairs of rounds, as input for [`Comparison::from_pairs`]. `measure_round` measures one
/// round of A (0) or of B (1).
///
/// # Errors
/// The first error of `measure_round`.
pub fn run_interleaved<E>(
    pairs: u32,
    progress: &dyn Progress,
    mut measure_round: impl FnMut(usize) -> Result<Report, E>,
) -> Result<Vec<[Report; 2]>, E> {
    let mut random = Random::new(clock::wall().as_nanos() as u64);
    progress.begin_stage("measuring A and B alternately", u64::from(pairs));
    let measure_pair = |_| {
        let results = run_pair(&mut random, &mut measure_round)?;
        let primary_metric = results[0].metric_names().into_iter().next().unwrap_or_default();
        let [a, b] = results
            .each_ref()
            .map(|report| report.spread(&primary_metric).map_or(0.0, |spread| spread.median));
        progress.step(&format!("{primary_metric} {} and {}", format_number(a), format_number(b)));
        Ok(results)
    };
    (0..pairs).map(measure_pair).collect()
}

impl Comparison {
    /// Compares interleaved rounds, given as pairs `[A, B]` of single-round reports.
    ///
    /// # Errors
    /// If there is no pair, or the reports do not all have the same load.
    pub fn from_pairs(pairs: &[[Report; 2]]) -> Result<Comparison, BenchError> {
        let [a, b] = pairs.first().ok_or_else(|| BenchError::Options("no round was measured".into()))?;
        if let Some(other) = pairs.iter().flatten().find(|report| !same_load(a, report)) {
            return Err(load_mismatch_error(a, other));
        }
        // Use the longest list of metrics, because a round that stalled has no latencies, and it may be the first
        // round.
        let metrics =
            pairs.iter().flatten().map(Report::metric_names).max_by_key(Vec::len).unwrap_or_default();
        let alpha = FALSE_POSITIVE_RATE / metrics.len() as f64;
        let rows = metrics.iter().map(|metric| ComparisonRow::from_pairs(metric, pairs, alpha)).collect();
        let mut notes = Vec::new();
        if (&a.build, &a.settings) == (&b.build, &b.settings) {
            notes.push("A and B ran the same build with the same settings".to_owned());
        }
        notes.extend(caveats([0, 1].map(|side| pairs.iter().map(|pair| &pair[side]).collect())));
        // Drift affects both rounds of a pair alike, so the intervals need no allowance for it.
        let drift_factor = 1.0;
        let load =
            LoadComparison { rounds: [pairs.len(); 2], ..LoadComparison::new([a, b], drift_factor, rows) };
        Ok(Comparison::new(vec![load], notes))
    }

    /// Compares the reports of two result files, load by load. The intervals allow the host's speed to differ between
    /// the runs by `drift_percent`, or by the change in the raw device's speed if that is larger and the host is the
    /// same.
    ///
    /// # Errors
    /// If the files have no load in common.
    pub fn from_runs(a: &[Report], b: &[Report], drift_percent: f64) -> Result<Comparison, BenchError> {
        let runs = match_reports(a, b);
        if runs.is_empty() {
            let no_report_error = || BenchError::Options("a result file has no report".into());
            return Err(a
                .first()
                .zip(b.first())
                .map_or_else(no_report_error, |(a, b)| load_mismatch_error(a, b)));
        }
        let alpha =
            FALSE_POSITIVE_RATE / runs.iter().map(|run| common_metrics(*run).len()).sum::<usize>() as f64;
        let compare = |&run: &[&Report; 2]| {
            let drift_factor = device_drift(run).max(1.0 + drift_percent / 100.0);
            let row = |metric: &String| ComparisonRow::from_runs(metric, run, alpha, drift_factor);
            LoadComparison::new(run, drift_factor, common_metrics(run).iter().map(row).collect())
        };
        let mut notes = caveats([0, 1].map(|side| runs.iter().map(|run| run[side]).collect()));
        if runs.iter().any(|[a, b]| a.host != b.host) {
            notes.push(
                "A and B ran on different hosts or disks, which may explain part of the difference"
                    .to_owned(),
            );
        }
        for (name, reports) in
            [("A", a), ("B", b)].into_iter().filter(|(_, reports)| reports.len() > runs.len())
        {
            notes.push(format!(
                "{} of the {} reports of {name} were skipped: the other file has no matching report",
                reports.len() - runs.len(),
                reports.len()
            ));
        }
        Ok(Comparison::new(runs.iter().map(compare).collect(), notes))
    }

    fn new(loads: Vec<LoadComparison>, notes: Vec<String>) -> Comparison {
        let outcome = ComparisonOutcome::combine(loads.iter().flat_map(|load| &load.metrics));
        Comparison { outcome, confidence_percent: 100.0 * (1.0 - FALSE_POSITIVE_RATE), loads, notes }
    }
}

impl LoadComparison {
    fn new(reports: [&Report; 2], drift_factor: f64, metrics: Vec<ComparisonRow>) -> LoadComparison {
        LoadComparison {
            workload: reports[0].workload,
            shape: reports[0].shape.clone(),
            names: reports.map(|report| report.name.clone()),
            rounds: reports.map(|report| report.rounds.len()),
            drift_percent: (100.0 * (drift_factor - 1.0)).round(),
            metrics,
        }
    }
}

fn same_load(a: &Report, b: &Report) -> bool {
    (a.workload, &a.shape) == (b.workload, &b.shape)
}

fn load_mismatch_error(a: &Report, b: &Report) -> BenchError {
    let [a, b] = [a, b].map(|Report { workload, shape, .. }| match shape.connections {
        Some(connections) => format!("{workload} ({shape}, connections: {connections})"),
        None => format!("{workload} ({shape})"),
    });
    BenchError::Options(format!(
        "A and B measured different loads: {a} and {b}. Run both with the same workload and flags"
    ))
}

/// Pairs each report of `a` with a report of `b` that has the same load, preferring a report with the same name.
fn match_reports<'a>(a: &'a [Report], b: &'a [Report]) -> Vec<[&'a Report; 2]> {
    let mut unmatched: Vec<&Report> = b.iter().collect();
    let mut partners = vec![None; a.len()];
    for by_name in [true, false] {
        for (report, partner) in a.iter().zip(&mut partners).filter(|(_, partner)| partner.is_none()) {
            let is_match =
                |other: &&Report| same_load(report, other) && (!by_name || report.name == other.name);
            *partner = unmatched.iter().position(is_match).map(|index| unmatched.remove(index));
        }
    }
    a.iter().zip(partners).filter_map(|(report, partner)| Some([report, partner?])).collect()
}

fn common_metrics([a, b]: [&Report; 2]) -> Vec<String> {
    let b_metrics = b.metric_names();
    a.metric_names().into_iter().filter(|metric| b_metrics.contains(metric)).collect()
}

/// Returns the factor by which the raw device's fsync rate changed between two runs on the same host, or 1 if that is
/// not known.
fn device_drift(reports: [&Report; 2]) -> f64 {
    let median_sync_rate = |report: &Report| {
        let rates: Vec<f64> =
            report.rounds.iter().filter_map(|round| Some(round.device?.syncs_per_s)).collect();
        Spread::of(&rates).map(|spread| spread.median).filter(|median| *median > 0.0)
    };
    match reports.map(median_sync_rate) {
        [Some(a), Some(b)] if reports[0].host == reports[1].host => (a / b).max(b / a),
        _ => 1.0,
    }
}

/// Returns the reasons to distrust the results of either side.
fn caveats(sides: [Vec<&Report>; 2]) -> Vec<String> {
    let mut notes = Vec::new();
    for (name, reports) in ["A", "B"].into_iter().zip(sides) {
        let errors = reports.iter().map(|report| report.errors).fold(0, u64::saturating_add);
        if errors > 0 {
            notes.push(format!("{errors} records of {name} were not acknowledged"));
        }
        let shortfalls = reports.iter().filter(|report| report.shortfall_warning().is_some()).count();
        if shortfalls > 0 {
            notes.push(format!(
                "{name} did not reach the offered rate in {shortfalls} of {} runs",
                reports.len()
            ));
        }
        if reports.iter().any(|report| report.build.optimised == Some(false)) {
            notes.push(format!("{name} is a debug build: measure with `cargo build --release`"));
        }
        let other_cores: Vec<f64> = reports.iter().map(|report| report.other_cores).collect();
        if let Some(busy_cores) =
            Spread::of(&other_cores).filter(|busy_cores| busy_cores.median > OTHER_CORES_MAX)
        {
            notes.push(format!(
                "other processes kept {:.1} cores busy while {name} was measured",
                busy_cores.median
            ));
        }
    }
    notes
}

impl Display for Comparison {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for LoadComparison { workload, shape, names: [a, b], rounds, drift_percent, metrics } in &self.loads {
            let system_names = if a == b { a.clone() } else { format!("{a} and {b}") };
            write!(f, "{workload}, {system_names}: {shape}; {} and {} rounds", rounds[0], rounds[1])?;
            if *drift_percent > 0.0 {
                write!(f, "; allowing for a drift of {drift_percent} %")?;
            }
            write!(f, "\n{}", Table(["A", "B"], metrics))?;
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "note: {note}"))?;
        let confidence = self.confidence_percent;
        match self.outcome {
            ComparisonOutcome::TooFewRounds => write!(f, "Inconclusive: measure more rounds."),
            ComparisonOutcome::NoDifference => {
                write!(f, "No difference was found, at {confidence} % confidence.")
            }
            outcome => write!(f, "B is {outcome}, at {confidence} % confidence."),
        }
    }
}
