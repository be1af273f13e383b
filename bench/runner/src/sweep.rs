//! A sweep: runs of one load at rising offered rates, and the knee of their latencies.
//!
//! A rate is *sustained* if the subject misses at most 5 % of its records, and its median latency is at most five times
//! the lowest median of the sweep. The *knee* is the highest sustained rate. The median decides because single stalls
//! of a disk move the higher percentiles at any rate.

use crate::error::BenchError;
use crate::load::RATE_MAX;
use crate::report::{Report, Shape};

const MISSED_MAX: f64 = 0.05;
const LATENCY_FACTOR_MAX: f64 = 5.0;
/// Runs between the knee and the next rate. After two, the knee is known to a fifth.
const REFINEMENTS: usize = 2;

/// Doubles the rate from `from` on, up to `to` or until two rates in a row are not sustained. Then narrows down the
/// knee. `measure` makes the run of one rate. The reports are returned by rising rate.
///
/// # Errors
/// If the rates are out of bounds, or a run fails.
pub fn sweep(
    from: f64,
    to: f64,
    mut measure: impl FnMut(f64) -> Result<Report, BenchError>,
) -> Result<Vec<Report>, BenchError> {
    if !(from >= 1.0 && from <= to && to <= RATE_MAX) {
        return Err(BenchError::Options(format!(
            "the rates of a sweep must rise, between 1 and {RATE_MAX} records/s"
        )));
    }
    let knee_of = |reports: &[Report]| knee(&Vec::from_iter(reports));
    let mut reports = vec![measure(from)?];
    let mut rate = from;
    while rate < to && reports.len() - knee_of(&reports).map_or(0, |at| at + 1) < 2 {
        // A higher rate only lengthens the backlog of a subject that misses a quarter.
        if reports.last().is_some_and(|last| last.missed() > 0.25) {
            break;
        }
        rate = to.min(2.0 * rate);
        reports.push(measure(rate)?);
    }
    for _ in 0..REFINEMENTS {
        let Some(at) = knee_of(&reports).filter(|at| at + 1 < reports.len()) else { break };
        let (low, high) = (offered(&reports[at]), offered(&reports[at + 1]));
        let between = (low * high).sqrt().round();
        if low < between && between < high {
            reports.insert(at + 1, measure(between)?);
        }
    }
    Ok(reports)
}

fn offered(report: &Report) -> f64 {
    report.shape.offered_per_s.unwrap_or(0.0)
}

/// Returns the index of the highest sustained rate among reports of rising rates, or `None` if none is sustained.
pub fn knee(reports: &[&Report]) -> Option<usize> {
    let median =
        |report: &Report| report.spread("p50_us").map_or(report.latency_us.p50, |spread| spread.median);
    let lowest =
        reports.iter().map(|report| median(report)).filter(|us| *us > 0.0).fold(f64::INFINITY, f64::min);
    reports
        .iter()
        .rposition(|report| report.missed() <= MISSED_MAX && median(report) <= LATENCY_FACTOR_MAX * lowest)
}

/// Finds the sweeps among reports: three or more rates of one subject, load and settings. Each is sorted by rate.
pub fn sweeps(reports: &[Report]) -> Vec<Vec<&Report>> {
    let load = |report: &Report| Shape { offered_per_s: None, ..report.shape.clone() };
    let alike = |a: &Report, b: &Report| {
        (a.workload, &a.name, &a.settings, &a.build) == (b.workload, &b.name, &b.settings, &b.build)
            && load(a) == load(b)
    };
    let mut groups: Vec<Vec<&Report>> = Vec::new();
    for report in reports.iter().filter(|report| report.shape.offered_per_s.is_some()) {
        match groups.iter_mut().find(|group| alike(group[0], report)) {
            Some(group) => group.push(report),
            None => groups.push(vec![report]),
        }
    }
    groups.iter_mut().for_each(|group| group.sort_by(|a, b| offered(a).total_cmp(&offered(b))));
    groups.retain(|group| group.chunk_by(|a, b| offered(a) == offered(b)).count() >= 3);
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The report of a queue that serves `capacity` records a second, with the latency of an M/M/1 queue.
    fn queue(capacity: f64, rate: f64) -> Report {
        let mut report =
            Report { due: Some(rate as u64), records: rate.min(capacity) as u64, ..Report::default() };
        report.shape.offered_per_s = Some(rate);
        report.latency_us.p50 = 100.0 / (1.0 - rate / capacity).max(1e-3);
        report
    }

    fn rates(from: f64, to: f64, model: impl Fn(f64) -> Report) -> (Vec<f64>, Option<f64>) {
        let reports = sweep(from, to, |rate| Ok(model(rate))).unwrap();
        let knee = knee(&Vec::from_iter(&reports)).map(|at| offered(&reports[at]));
        (reports.iter().map(offered).collect(), knee)
    }

    #[test]
    fn the_knee_is_within_a_fifth_of_the_rate_at_which_latency_is_five_times_its_lowest() {
        for capacity in [30_000.0, 100_000.0, 777_000.0] {
            let (rates, knee) = rates(1000.0, RATE_MAX, |rate| queue(capacity, rate));
            assert!((0.8 / 1.2..=0.81).contains(&(knee.unwrap() / capacity)), "{capacity}: {knee:?}");
            assert!(rates.is_sorted() && *rates.last().unwrap() < 4.0 * capacity, "{rates:?}");
        }
    }

    #[test]
    fn one_disturbed_run_does_not_end_a_sweep() {
        let disturbed = |rate| queue(if rate == 4000.0 { rate } else { 100_000.0 }, rate);
        assert!(rates(1000.0, RATE_MAX, disturbed).1.unwrap() > 60_000.0);
    }

    #[test]
    fn a_sweep_ends_at_its_bounds() {
        assert_eq!(
            rates(1000.0, 3000.0, |rate| queue(1e6, rate)),
            (vec![1000.0, 2000.0, 3000.0], Some(3000.0))
        );
        assert_eq!(rates(1000.0, 3000.0, |rate| queue(10.0, rate)), (vec![1000.0], None));
        assert!(
            sweep(10.0, 5.0, |_| unreachable!()).is_err()
                && sweep(f64::NAN, 5.0, |_| unreachable!()).is_err()
        );
    }

    #[test]
    fn a_sweep_has_three_rates_of_one_subject() {
        let other = Report { name: "other".into(), ..queue(1e6, 5.0) };
        let reports =
            [queue(1e6, 3.0), other.clone(), queue(1e6, 1.0), other.clone(), other, queue(1e6, 2.0)];
        let found: Vec<Vec<f64>> =
            sweeps(&reports).iter().map(|all| all.iter().map(|r| offered(r)).collect()).collect();
        assert_eq!(found, [[1.0, 2.0, 3.0]]);
    }
}
