//! The ratio of two noisy figures, with its confidence interval.
//!
//! Disturbances multiply a figure, so all arithmetic is on logarithms.
//!
//! Sources:
//! - Hollander, Wolfe, Chicken: *Nonparametric Statistical Methods*, 3rd ed., 2014, sections 3.1 to 3.3. Wilcoxon's
//!   signed-rank test, the estimator of Hodges and Lehmann, and Tukey's interval.
//! - Welch: *The generalization of "Student's" problem*, Biometrika 34, 1947.
//! - Kalibera, Jones: *Rigorous benchmarking in reasonable time*, ISMM 2013. Repetitions within a run say nothing about
//!   the variation between runs.
//! - Abramowitz, Stegun: *Handbook of Mathematical Functions*, 26.7.3 and 26.7.4. Student's distribution.

use crate::report::Spread;
use core::f64::consts::FRAC_PI_2;
use serde::Serialize;

/// A true difference of this many half-widths of the interval is found in four comparisons of five. It is
/// (3.02 + 0.84) / 3.02: the normal quantiles of a false alarm in 400, and of a power of 80 %.
const HALF_WIDTHS_FOUND: f64 = 1.28;

/// The ratio B / A.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Estimate {
    /// The best guess.
    pub ratio: f64,
    /// The lower end of the confidence interval.
    pub ratio_low: f64,
    /// The upper end of the confidence interval.
    pub ratio_high: f64,
    /// The smallest true difference that this measurement finds in about four cases of five.
    pub resolution_percent: f64,
}

impl Estimate {
    /// Estimates the ratio from pairs `[a, b]` of positive values. The interval misses the true ratio with a probability
    /// of at most `alpha`. Returns `None` if there are too few pairs for that: 2 / 2^pairs must not exceed `alpha`.
    ///
    /// If a coin decides the order within each pair, equal subjects differ with a probability of at most `alpha` under
    /// any noise and drift. Up to 29 % of the pairs may be outliers. The work grows with the cube of the pairs.
    pub fn of_pairs(pairs: &[[f64; 2]], alpha: f64) -> Option<Estimate> {
        let outside = rank_sums_within(pairs.len(), alpha / 2.0).checked_sub(1)?;
        let logs: Vec<f64> = pairs.iter().map(|[a, b]| (b / a).ln()).collect();
        let mut means = Vec::new();
        for (at, first) in logs.iter().enumerate() {
            means.extend(logs[at..].iter().map(|second| (first + second) / 2.0));
        }
        means.sort_by(f64::total_cmp);
        let (low, high) = (means[outside], means[means.len() - 1 - outside]);
        Some(Estimate::of_logs(Spread::of(&means)?.median, low, high))
    }

    /// Estimates the ratio from the positive values of the rounds of two separate runs. Returns `None` if a run has
    /// fewer than two rounds.
    ///
    /// The machine may have been faster in one run as a whole, and the rounds cannot show that. So Welch's interval is
    /// widened by the factor `drift` (1 or more), or by the standard deviation of a run's rounds if that is larger.
    pub fn of_runs(a: &[f64], b: &[f64], alpha: f64, drift: f64) -> Option<Estimate> {
        let [a, b] = [LogMoments::of(a)?, LogMoments::of(b)?];
        let [error_a, error_b] = [a, b].map(|logs| logs.variance / logs.count);
        let freedom = (error_a + error_b).powi(2)
            / (error_a.powi(2) / (a.count - 1.0) + error_b.powi(2) / (b.count - 1.0));
        // Without any variance, `freedom` is not a number, and `max` ignores it.
        let noise = student(freedom.max(1.0) as u32, alpha) * (error_a + error_b).sqrt();
        let half = noise + drift.ln().max(a.variance.max(b.variance).sqrt());
        let middle = b.mean - a.mean;
        Some(Estimate::of_logs(middle, middle - half, middle + half))
    }

    fn of_logs(middle: f64, low: f64, high: f64) -> Estimate {
        Estimate {
            ratio: middle.exp(),
            ratio_low: low.exp(),
            ratio_high: high.exp(),
            resolution_percent: 100.0 * (HALF_WIDTHS_FOUND * (high - low) / 2.0).exp_m1(),
        }
    }
}

/// The moments of the logarithms of a sample.
#[derive(Clone, Copy)]
struct LogMoments {
    count: f64,
    mean: f64,
    variance: f64,
}

impl LogMoments {
    fn of(values: &[f64]) -> Option<LogMoments> {
        let count = values.len() as f64;
        let mean = values.iter().map(|value| value.ln()).sum::<f64>() / count;
        let variance = values.iter().map(|value| (value.ln() - mean).powi(2)).sum::<f64>() / (count - 1.0);
        (values.len() >= 2).then_some(LogMoments { count, mean, variance })
    }
}

/// Counts the lowest sums of signed ranks of `pairs` pairs that together have a probability of at most `tail`.
fn rank_sums_within(pairs: usize, tail: f64) -> usize {
    // Each rank is in the sum with a probability of one half. The upper half of the distribution is not needed.
    let mut chances = vec![0.0; pairs * (pairs + 1) / 4 + 1];
    chances[0] = 1.0;
    for rank in 1..=pairs {
        for sum in (0..chances.len()).rev() {
            chances[sum] = (chances[sum] + if sum >= rank { chances[sum - rank] } else { 0.0 }) / 2.0;
        }
    }
    let mut total = 0.0;
    let within = |chance: &&f64| {
        total += **chance;
        total <= tail
    };
    chances.iter().take_while(within).count()
}

/// Returns the t that Student's distribution exceeds, in either direction, with the probability `alpha`.
fn student(freedom: u32, alpha: f64) -> f64 {
    // The probability of |T| < sqrt(freedom) * tan(angle).
    let within = |angle: f64| {
        let (odd, cos) = (freedom % 2, angle.cos());
        let (mut term, mut sum) = (if odd == 1 { cos } else { 1.0 }, 0.0);
        for power in (odd..freedom - 1).step_by(2) {
            sum += term;
            term *= cos * cos * f64::from(power + 1) / f64::from(power + 2);
        }
        if odd == 1 { (angle + angle.sin() * sum) / FRAC_PI_2 } else { angle.sin() * sum }
    };
    let (mut low, mut high) = (0.0, FRAC_PI_2);
    for _ in 0..40 {
        let middle = (low + high) / 2.0;
        *(if within(middle) < 1.0 - alpha { &mut low } else { &mut high }) = middle;
    }
    f64::from(freedom).sqrt() * high.tan()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_critical_values_are_those_of_the_tables() {
        for (pairs, alpha, sum) in [(6, 0.05, 0), (10, 0.05, 8), (20, 0.01, 37), (30, 0.05, 137)] {
            assert_eq!(rank_sums_within(pairs, alpha / 2.0) - 1, sum, "{pairs} pairs");
        }
        let table = [(1, 0.05, 12.706), (2, 0.01, 9.925), (5, 0.05, 2.571), (30, 0.01, 2.750)];
        for (freedom, alpha, t) in table {
            assert!((student(freedom, alpha) - t).abs() < 0.001, "{freedom}: {}", student(freedom, alpha));
        }
    }

    /// The first example of Hollander, Wolfe and Chicken, chapter 3: nine differences on a depression scale.
    #[test]
    fn the_estimate_is_that_of_the_textbook() {
        let differences = [-0.952, 0.147, -1.022, -0.43, -0.62, -0.59, -0.49, 0.08, -0.01];
        let found = Estimate::of_pairs(&differences.map(|d: f64| [1.0, d.exp()]), 0.04).unwrap();
        let logs = [found.ratio, found.ratio_low, found.ratio_high].map(|ratio| (ratio.ln() * 1e3).round());
        assert_eq!(logs, [-460.0, -786.0, -10.0]);
    }

    #[test]
    fn too_few_values_give_no_estimate() {
        assert_eq!(Estimate::of_pairs(&[], 0.05), None);
        assert_eq!(Estimate::of_pairs(&[[1.0, 9.0]; 5], 0.05), None);
        assert!(Estimate::of_pairs(&[[1.0, 9.0]; 6], 0.05).is_some());
        assert_eq!(Estimate::of_runs(&[1.0], &[1.0, 2.0], 0.05, 1.0), None);
    }

    #[test]
    fn rounds_without_noise_leave_the_drift() {
        let found = Estimate::of_runs(&[1.0; 3], &[2.0; 3], 0.01, 1.25).unwrap();
        assert!((found.ratio_low - 1.6).abs() < 1e-9 && (found.ratio_high - 2.5).abs() < 1e-9, "{found:?}");
    }
}
