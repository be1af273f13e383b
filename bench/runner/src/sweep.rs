//! A rate sweep, which runs one load at increasing offered rates to find the knee of the latency curve.
//!
//! A rate is *sustained* if the system under test misses at most 5 % of its records, and its median latency is at most
//! five times the lowest median of the sweep. The *knee* is the highest sustained rate. The median is used because
//! isolated disk stalls affect the higher percentiles at any rate.

use crate::error::BenchError;
use crate::load::RATE_MAX;
use crate::report::{Report, Shape};

const MISSED_FRACTION_MAX: f64 = 0.05;
const LATENCY_FACTOR_MAX: f64 = 5.0;
/// The number of bisection runs between the knee and the next higher rate. After two, the knee is known to within 20 %.
const REFINEMENTS: usize = 2;

/// Doubles the rate, starting at `from`, until it reaches `to` or two consecutive rates are not sustained, and then
/// narrows down the knee by bisection. `measure` performs the run for one rate. The reports are returned in order of
/// increasing rate.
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
            "the first rate must not exceed the last, and both must be between 1 and {RATE_MAX} records/s"
        )));
    }
    let knee_of = |reports: &[Report]| knee(&Vec::from_iter(reports));
    let mut reports = vec![measure(from)?];
    let mut rate = from;
    // The subtraction gives the number of rates above the knee, none of which was sustained.
    while rate < to && reports.len() - knee_of(&reports).map_or(0, |index| index + 1) < 2 {
        // If the system already misses a quarter of the records, a higher rate would only lengthen its backlog.
        if reports.last().is_some_and(|last| last.missed_fraction() > 0.25) {
            break;
        }
        rate = to.min(2.0 * rate);
        reports.push(measure(rate)?);
    }
    for _ in 0..REFINEMENTS {
        let Some(index) = knee_of(&reports).filter(|index| index + 1 < reports.len()) else { break };
        let low = offered_rate(&reports[index]);
        let high = offered_rate(&reports[index + 1]);
        let midpoint = (low * high).sqrt().round();
        if low < midpoint && midpoint < high {
            reports.insert(index + 1, measure(midpoint)?);
        }
    }
    Ok(reports)
}

fn offered_rate(report: &Report) -> f64 {
    report.shape.offered_per_s.unwrap_or(0.0)
}

/// Returns the index of the highest sustained rate in `reports`, which are sorted by rate, or `None` if no rate is
/// sustained.
pub fn knee(reports: &[&Report]) -> Option<usize> {
    let median =
        |report: &Report| report.spread("p50_us").map_or(report.latency_us.p50, |spread| spread.median);
    let lowest_median_us =
        reports.iter().map(|report| median(report)).filter(|us| *us > 0.0).fold(f64::INFINITY, f64::min);
    reports.iter().rposition(|report| {
        report.missed_fraction() <= MISSED_FRACTION_MAX
            && median(report) <= LATENCY_FACTOR_MAX * lowest_median_us
    })
}

/// Finds the sweeps among `reports`. A sweep is a group of three or more rates with the same system, load and settings,
/// and is sorted by rate.
pub fn find_sweeps(reports: &[Report]) -> Vec<Vec<&Report>> {
    let shape_without_rate = |report: &Report| Shape { offered_per_s: None, ..report.shape.clone() };
    let same_sweep = |a: &Report, b: &Report| {
        (a.workload, &a.name, &a.settings, &a.build) == (b.workload, &b.name, &b.settings, &b.build)
            && shape_without_rate(a) == shape_without_rate(b)
    };
    let mut groups: Vec<Vec<&Report>> = Vec::new();
    for report in reports.iter().filter(|report| report.shape.offered_per_s.is_some()) {
        match groups.iter_mut().find(|group| same_sweep(group[0], report)) {
            Some(group) => group.push(report),
            None => groups.push(vec![report]),
        }
    }
    groups.iter_mut().for_each(|group| group.sort_by(|a, b| offered_rate(a).total_cmp(&offered_rate(b))));
    groups.retain(|group| group.chunk_by(|a, b| offered_rate(a) == offered_rate(b)).count() >= 3);
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The report of a queue that serves `capacity` records a second, with the latency of an M/M/1 queue.
    fn queue_report(capacity: f64, rate: f64) -> Report {
        let mut report =
            Report { due: Some(rate as u64), records: rate.min(capacity) as u64, ..Report::default() };
        report.shape.offered_per_s = Some(rate);
        report.latency_us.p50 = 100.0 / (1.0 - rate / capacity).max(1e-3);
        report
    }

    /// Returns the rates that the sweep measured, and the rate at its knee.
    fn run_sweep(from: f64, to: f64, model: impl Fn(f64) -> Report) -> (Vec<f64>, Option<f64>) {
        let reports = sweep(from, to, |rate| Ok(model(rate))).unwrap();
        let knee = knee(&Vec::from_iter(&reports)).map(|index| offered_rate(&reports[index]));
        (reports.iter().map(offered_rate).collect(), knee)
    }

    #[test]
    fn knee_is_found_within_twenty_percent() {
        for capacity in [30_000.0, 100_000.0, 777_000.0] {
            let (rates, knee) = run_sweep(1000.0, RATE_MAX, |rate| queue_report(capacity, rate));
            // The model's latency reaches five times its minimum at 80 % of the capacity, so that is the true knee.
            assert!((0.8 / 1.2..=0.81).contains(&(knee.unwrap() / capacity)), "{capacity}: {knee:?}");
            assert!(rates.is_sorted() && *rates.last().unwrap() < 4.0 * capacity, "{rates:?}");
        }
    }

    #[test]
    fn single_outlier_does_not_end_sweep() {
        let report_with_outlier = |rate| queue_report(if rate == 4000.0 { rate } else { 100_000.0 }, rate);
        assert!(run_sweep(1000.0, RATE_MAX, report_with_outlier).1.unwrap() > 60_000.0);
    }

    #[test]
    fn sweep_stops_at_its_bounds() {
        assert_eq!(
            run_sweep(1000.0, 3000.0, |rate| queue_report(1e6, rate)),
            (vec![1000.0, 2000.0, 3000.0], Some(3000.0))
        );
        assert_eq!(run_sweep(1000.0, 3000.0, |rate| queue_report(10.0, rate)), (vec![1000.0], None));
        assert!(
            sweep(10.0, 5.0, |_| unreachable!()).is_err()
                && sweep(f64::NAN, 5.0, |_| unreachable!()).is_err()
        );
    }

    #[test]
    fn sweep_requires_three_rates_of_one_system() {
        let other = Report { name: "other".into(), ..queue_report(1e6, 5.0) };
        let reports = [
            queue_report(1e6, 3.0),
            other.clone(),
            queue_report(1e6, 1.0),
            other.clone(),
            other,
            queue_report(1e6, 2.0),
        ];
        let rates: Vec<Vec<f64>> = find_sweeps(&reports)
            .iter()
            .map(|reports| reports.iter().map(|r| offered_rate(r)).collect())
            .collect();
        assert_eq!(rates, [[1.0, 2.0, 3.0]]);
    }
}
