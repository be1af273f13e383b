//! `bench compare`: whether B is better than A, on a machine that is noisy and drifts.
//!
//! - **Guarantees.** If A and B take turns and are equal, at most one comparison in 100 reports a difference in any
//!   figure. The figures share that risk equally (Bonferroni's correction).
//! - **Not guaranteed.** The same for two separate runs. Their drift cannot be measured afterwards, so the caller
//!   states a bound, and the intervals are wider by it.
//!
//! [`Estimate`] has the statistics and their sources.

mod estimate;
#[cfg(test)]
pub(crate) mod noise;
mod row;
#[cfg(test)]
mod tests;

pub use estimate::Estimate;
pub(crate) use row::Table;
pub use row::{Row, Verdict};

use crate::clock;
use crate::error::BenchError;
use crate::progress::Progress;
use crate::random::Random;
use crate::report::{Report, Shape, Spread, Workload, number};
use crate::rounds::OTHER_CORES_MAX;
use core::fmt::{self, Display, Formatter};
use serde::Serialize;

/// The probability that a comparison of equal subjects reports a difference.
const FALSE_ALARMS: f64 = 0.01;
/// The fewest pairs that give a verdict on five figures.
pub const PAIRS_MIN: u32 = 10;
/// The most pairs of a comparison.
pub const PAIRS_MAX: u32 = 500;

/// The result of a comparison.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Comparison {
    /// How B did, in all figures together.
    pub verdict: Verdict,
    /// The confidence of all intervals together.
    pub confidence_percent: f64,
    /// The loads that both sides ran.
    pub loads: Vec<LoadComparison>,
    /// Caveats.
    pub notes: Vec<String>,
}

/// The figures of one load.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct LoadComparison {
    /// The kind of measurement.
    pub workload: Workload,
    /// The load.
    pub shape: Shape,
    /// The names of the subjects of A and B.
    pub names: [String; 2],
    /// The rounds of A and B.
    pub rounds: [usize; 2],
    /// The drift that the intervals allow for at least. It is zero for turns.
    pub drift_percent: f64,
    /// The figures, the most important one first.
    pub figures: Vec<Row>,
}

/// Runs side 0 and side 1, in an order that a coin decides.
pub(crate) fn pair<T, E>(coin: &mut Random, mut run: impl FnMut(usize) -> Result<T, E>) -> Result<[T; 2], E> {
    let first = (coin.next() >> 63) as usize;
    let mut both = [run(first)?, run(1 - first)?];
    both.rotate_left(first);
    Ok(both)
}

/// Lets A and B take turns, for [`Comparison::of_turns`]. `round` measures one round of A (0) or of B (1).
///
/// # Errors
/// The first error of `round`.
pub fn take_turns<E>(
    pairs: u32,
    progress: &dyn Progress,
    mut round: impl FnMut(usize) -> Result<Report, E>,
) -> Result<Vec<[Report; 2]>, E> {
    let mut coin = Random::new(clock::wall().as_nanos() as u64);
    progress.stage("A and B take turns", u64::from(pairs));
    let one = |_| {
        let both = pair(&mut coin, &mut round)?;
        let first = both[0].figures().into_iter().next().unwrap_or_default();
        let [a, b] = both.each_ref().map(|report| report.spread(&first).map_or(0.0, |spread| spread.median));
        progress.step(&format!("{first} {} and {}", number(a), number(b)));
        Ok(both)
    };
    (0..pairs).map(one).collect()
}

impl Comparison {
    /// Compares pairs `[A, B]` of reports with one round each.
    ///
    /// # Errors
    /// If there is no pair, or the reports are not all of one load.
    pub fn of_turns(turns: &[[Report; 2]]) -> Result<Comparison, BenchError> {
        let [a, b] = turns.first().ok_or_else(|| BenchError::Options("no round was measured".into()))?;
        if let Some(other) = turns.iter().flatten().find(|report| !same_load(a, report)) {
            return Err(no_common_load(a, other));
        }
        // A first round that stalled lacks its latencies.
        let figures = turns.iter().flatten().map(Report::figures).max_by_key(Vec::len).unwrap_or_default();
        let alpha = FALSE_ALARMS / figures.len() as f64;
        let rows = figures.iter().map(|figure| Row::of_turns(figure, turns, alpha)).collect();
        let mut notes = Vec::new();
        if (&a.build, &a.settings) == (&b.build, &b.settings) {
            notes.push("A and B ran the same build with the same settings".to_owned());
        }
        notes.extend(caveats([0, 1].map(|side| turns.iter().map(|pair| &pair[side]).collect())));
        let load = LoadComparison { rounds: [turns.len(); 2], ..LoadComparison::new([a, b], 1.0, rows) };
        Ok(Comparison::new(vec![load], notes))
    }

    /// Compares the reports of two result files, load by load. The machine's speed may differ between the runs by
    /// `drift_percent`, or by as much as the raw device's did on the same host.
    ///
    /// # Errors
    /// If the files have no load in common.
    pub fn of_runs(a: &[Report], b: &[Report], drift_percent: f64) -> Result<Comparison, BenchError> {
        let runs = partners(a, b);
        if runs.is_empty() {
            let empty = || BenchError::Options("a result file has no report".into());
            return Err(a.first().zip(b.first()).map_or_else(empty, |(a, b)| no_common_load(a, b)));
        }
        let alpha = FALSE_ALARMS / runs.iter().map(|run| common_figures(*run).len()).sum::<usize>() as f64;
        let compare = |&run: &[&Report; 2]| {
            let drift = device_drift(run).max(1.0 + drift_percent / 100.0);
            let row = |figure: &String| Row::of_runs(figure, run, alpha, drift);
            LoadComparison::new(run, drift, common_figures(run).iter().map(row).collect())
        };
        let mut notes = caveats([0, 1].map(|side| runs.iter().map(|run| run[side]).collect()));
        if runs.iter().any(|[a, b]| a.host != b.host) {
            notes.push("the hosts or disks differ, and that is part of the change".to_owned());
        }
        for (name, all) in [("A", a), ("B", b)].into_iter().filter(|(_, all)| all.len() > runs.len()) {
            notes.push(format!(
                "{} of the {} reports of {name} have no partner",
                all.len() - runs.len(),
                all.len()
            ));
        }
        Ok(Comparison::new(runs.iter().map(compare).collect(), notes))
    }

    fn new(loads: Vec<LoadComparison>, notes: Vec<String>) -> Comparison {
        let verdict = Verdict::of_all(loads.iter().flat_map(|load| &load.figures));
        Comparison { verdict, confidence_percent: 100.0 * (1.0 - FALSE_ALARMS), loads, notes }
    }
}

impl LoadComparison {
    fn new(run: [&Report; 2], drift: f64, figures: Vec<Row>) -> LoadComparison {
        LoadComparison {
            workload: run[0].workload,
            shape: run[0].shape.clone(),
            names: run.map(|report| report.name.clone()),
            rounds: run.map(|report| report.rounds.len()),
            drift_percent: (100.0 * (drift - 1.0)).round(),
            figures,
        }
    }
}

fn same_load(a: &Report, b: &Report) -> bool {
    (a.workload, &a.shape) == (b.workload, &b.shape)
}

fn no_common_load(a: &Report, b: &Report) -> BenchError {
    let [a, b] = [a, b].map(|Report { workload, shape, .. }| match shape.connections {
        Some(connections) => format!("{workload} ({shape}, connections: {connections})"),
        None => format!("{workload} ({shape})"),
    });
    BenchError::Options(format!(
        "A and B measured different loads: {a} and {b}. Run both with the same workload and flags"
    ))
}

/// Pairs each report of `a` with one of `b` that has its load. Equal names are paired first.
fn partners<'a>(a: &'a [Report], b: &'a [Report]) -> Vec<[&'a Report; 2]> {
    let mut free: Vec<&Report> = b.iter().collect();
    let mut found = vec![None; a.len()];
    for by_name in [true, false] {
        for (report, partner) in a.iter().zip(&mut found).filter(|(_, partner)| partner.is_none()) {
            let fits = |other: &&Report| same_load(report, other) && (!by_name || report.name == other.name);
            *partner = free.iter().position(fits).map(|at| free.remove(at));
        }
    }
    a.iter().zip(found).filter_map(|(report, partner)| Some([report, partner?])).collect()
}

fn common_figures([a, b]: [&Report; 2]) -> Vec<String> {
    let of_b = b.figures();
    a.figures().into_iter().filter(|figure| of_b.contains(figure)).collect()
}

/// Returns the factor by which the raw device of one host changed between two runs, or 1 if that is not known.
fn device_drift(run: [&Report; 2]) -> f64 {
    let syncs = |report: &Report| {
        let rates: Vec<f64> =
            report.rounds.iter().filter_map(|round| Some(round.device?.syncs_per_s)).collect();
        Spread::of(&rates).map(|spread| spread.median).filter(|median| *median > 0.0)
    };
    match run.map(syncs) {
        [Some(a), Some(b)] if run[0].host == run[1].host => (a / b).max(b / a),
        _ => 1.0,
    }
}

/// Returns the reasons to distrust the figures of either side.
fn caveats(sides: [Vec<&Report>; 2]) -> Vec<String> {
    let mut notes = Vec::new();
    for (name, reports) in ["A", "B"].into_iter().zip(sides) {
        let errors = reports.iter().map(|report| report.errors).fold(0, u64::saturating_add);
        if errors > 0 {
            notes.push(format!("{errors} records of {name} were not acknowledged"));
        }
        let short = reports.iter().filter(|report| report.shortfall().is_some()).count();
        if short > 0 {
            notes.push(format!("{name} did not reach the offered rate in {short} of {} runs", reports.len()));
        }
        if reports.iter().any(|report| report.build.optimised == Some(false)) {
            notes.push(format!("{name} is a debug build: measure with `cargo build --release`"));
        }
        let others: Vec<f64> = reports.iter().map(|report| report.other_cores).collect();
        if let Some(busy) = Spread::of(&others).filter(|busy| busy.median > OTHER_CORES_MAX) {
            notes.push(format!("other processes kept {:.1} cores busy beside {name}", busy.median));
        }
    }
    notes
}

impl Display for Comparison {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for LoadComparison { workload, shape, names: [a, b], rounds, drift_percent, figures } in &self.loads {
            let subjects = if a == b { a.clone() } else { format!("{a} and {b}") };
            write!(f, "{workload}, {subjects}: {shape}; {} and {} rounds", rounds[0], rounds[1])?;
            if *drift_percent > 0.0 {
                write!(f, "; allowing for a drift of {drift_percent} %")?;
            }
            write!(f, "\n{}", Table(["A", "B"], figures))?;
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "note: {note}"))?;
        let confidence = self.confidence_percent;
        match self.verdict {
            Verdict::TooFewRounds => write!(f, "No verdict: measure more rounds."),
            Verdict::NoDifference => write!(f, "No difference was found, at {confidence} % confidence."),
            verdict => write!(f, "B is {verdict}, at {confidence} % confidence."),
        }
    }
}
