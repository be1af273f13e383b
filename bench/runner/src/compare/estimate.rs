//! Estimates the ratio of two noisy measurements, with a confidence interval.
//!
//! Noise affects a metric multiplicatively, so all arithmetic is done on logarithms.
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

/// The minimum detectable difference, in half-widths of the confidence interval: a true difference of this size is
/// detected in 80 % of comparisons. The value is (3.02 + 0.84) / 3.02, from the normal quantiles for a false-positive
/// rate of 1 in 400 and for a power of 80 %.
const DETECTABLE_HALF_WIDTHS: f64 = 1.28;

/// An estimate of the ratio B / A.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Estimate {
    /// The point estimate.
    pub ratio: f64,
    /// The lower end of the confidence interval.
    pub ratio_low: f64,
    /// The upper end of the confidence interval.
    pub ratio_high: f64,
    /// The smallest true difference that this measurement detects with a probability of about 80 %.
    pub resolution_percent: f64,
}

impl Estimate {
    /// Estimates the ratio from pairs `[a, b]` of positive values. The interval misses the true ratio with a probability
    /// of at most `alpha`. Returns `None` if there are too few pairs for that: 2 / 2^pairs must not exceed `alpha`.
    ///
    /// If the order within each pair is random, equal systems appear different with a probability of at most `alpha`,
    /// under any noise and drift. Up to 29 % of the pairs may be outliers. The running time is cubic in the number of
    /// pairs.
    pub fn from_pairs(pairs: &[[f64; 2]], alpha: f64) -> Option<Estimate> {
        let critical_value = rank_sums_within(pairs.len(), alpha / 2.0).checked_sub(1)?;
        let log_ratios: Vec<f64> = pairs.iter().map(|[a, b]| (b / a).ln()).collect();
        // The Walsh averages are the means of all pairs of values. Their median is the Hodges-Lehmann estimate, and
        // dropping `critical_value` of them at each end leaves Tukey's interval.
        let mut walsh_averages = Vec::new();
        for (i, first) in log_ratios.iter().enumerate() {
            walsh_averages.extend(log_ratios[i..].iter().map(|second| (first + second) / 2.0));
        }
        walsh_averages.sort_by(f64::total_cmp);
        let low = walsh_averages[critical_value];
        let high = walsh_averages[walsh_averages.len() - 1 - critical_value];
        Some(Estimate::from_logs(Spread::of(&walsh_averages)?.median, low, high))
    }

    /// Estimates the ratio from the positive values of the rounds of two separate runs. Returns `None` if a run has
    /// fewer than two rounds.
    ///
    /// The host may have been faster throughout one of the runs, which the rounds cannot reveal. Welch's interval is
    /// therefore widened by the factor `drift` (1 or more), or by the standard deviation of a run's rounds if that is
    /// larger.
    pub fn from_runs(a: &[f64], b: &[f64], alpha: f64, drift: f64) -> Option<Estimate> {
        let [a, b] = [LogMoments::of(a)?, LogMoments::of(b)?];
        let [squared_error_a, squared_error_b] = [a, b].map(|logs| logs.variance / logs.count);
        let degrees_of_freedom = (squared_error_a + squared_error_b).powi(2)
            / (squared_error_a.powi(2) / (a.count - 1.0) + squared_error_b.powi(2) / (b.count - 1.0));
        // If there is no variance, `degrees_of_freedom` is NaN, which `max` ignores.
        let noise_half_width = student_t_critical(degrees_of_freedom.max(1.0) as u32, alpha)
            * (squared_error_a + squared_error_b).sqrt();
        let half_width = noise_half_width + drift.ln().max(a.variance.max(b.variance).sqrt());
        let centre = b.mean - a.mean;
        Some(Estimate::from_logs(centre, centre - half_width, centre + half_width))
    }

    fn from_logs(centre: f64, low: f64, high: f64) -> Estimate {
        Estimate {
            ratio: centre.exp(),
            ratio_low: low.exp(),
            ratio_high: high.exp(),
            resolution_percent: 100.0 * (DETECTABLE_HALF_WIDTHS * (high - low) / 2.0).exp_m1(),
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

/// Returns how many of the lowest values of Wilcoxon's signed-rank statistic for `pairs` pairs have a cumulative
/// probability of at most `tail`.
fn rank_sums_within(pairs: usize, tail: f64) -> usize {
    // Each rank is in the sum with a probability of one half. The upper half of the distribution is not needed.
    let mut probabilities = vec![0.0; pairs * (pairs + 1) / 4 + 1];
    probabilities[0] = 1.0;
    for rank in 1..=pairs {
        for sum in (0..probabilities.len()).rev() {
            probabilities[sum] =
                (probabilities[sum] + if sum >= rank { probabilities[sum - rank] } else { 0.0 }) / 2.0;
        }
    }
    let mut cumulative = 0.0;
    let is_within_tail = |probability: &&f64| {
        cumulative += **probability;
        cumulative <= tail
    };
    probabilities.iter().take_while(is_within_tail).count()
}

/// Returns the two-sided critical value of Student's t-distribution for the significance level `alpha`.
fn student_t_critical(degrees_of_freedom: u32, alpha: f64) -> f64 {
    // The probability that |T| < sqrt(degrees_of_freedom) * tan(angle).
    let probability_within = |angle: f64| {
        let odd = degrees_of_freedom % 2;
        let cos = angle.cos();
        let mut term = if odd == 1 { cos } else { 1.0 };
        let mut sum = 0.0;
        for power in (odd..degrees_of_freedom - 1).step_by(2) {
            sum += term;
            term *= cos * cos * f64::from(power + 1) / f64::from(power + 2);
        }
        if odd == 1 { (angle + angle.sin() * sum) / FRAC_PI_2 } else { angle.sin() * sum }
    };
    // Bisect for the angle at which that probability is 1 - alpha. Forty steps leave an error of about 1e-12.
    let mut low = 0.0;
    let mut high = FRAC_PI_2;
    for _ in 0..40 {
        let middle = (low + high) / 2.0;
        *(if probability_within(middle) < 1.0 - alpha { &mut low } else { &mut high }) = middle;
    }
    f64::from(degrees_of_freedom).sqrt() * high.tan()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn critical_values_match_published_tables() {
        for (pairs, alpha, critical_rank_sum) in
            [(6, 0.05, 0), (10, 0.05, 8), (20, 0.01, 37), (30, 0.05, 137)]
        {
            assert_eq!(rank_sums_within(pairs, alpha / 2.0) - 1, critical_rank_sum, "{pairs} pairs");
        }
        let student_t_table = [(1, 0.05, 12.706), (2, 0.01, 9.925), (5, 0.05, 2.571), (30, 0.01, 2.750)];
        for (degrees_of_freedom, alpha, t) in student_t_table {
            assert!(
                (student_t_critical(degrees_of_freedom, alpha) - t).abs() < 0.001,
                "{degrees_of_freedom}: {}",
                student_t_critical(degrees_of_freedom, alpha)
            );
        }
    }

    /// The first example of Hollander, Wolfe and Chicken, chapter 3: nine differences on a depression scale.
    #[test]
    fn estimate_matches_textbook_example() {
        let differences = [-0.952, 0.147, -1.022, -0.43, -0.62, -0.59, -0.49, 0.08, -0.01];
        let estimate = Estimate::from_pairs(&differences.map(|d: f64| [1.0, d.exp()]), 0.04).unwrap();
        let logs =
            [estimate.ratio, estimate.ratio_low, estimate.ratio_high].map(|ratio| (ratio.ln() * 1e3).round());
        assert_eq!(logs, [-460.0, -786.0, -10.0]);
    }

    #[test]
    fn too_few_values_give_no_estimate() {
        // An alpha of 0.05 needs six pairs, because 2 / 2^5 is still above it.
        assert_eq!(Estimate::from_pairs(&[], 0.05), None);
        assert_eq!(Estimate::from_pairs(&[[1.0, 9.0]; 5], 0.05), None);
        assert!(Estimate::from_pairs(&[[1.0, 9.0]; 6], 0.05).is_some());
        assert_eq!(Estimate::from_runs(&[1.0], &[1.0, 2.0], 0.05, 1.0), None);
    }

    #[test]
    fn interval_of_noiseless_rounds_equals_drift() {
        // The ratio is 2 and the drift factor is 1.25, so the interval extends from 2 / 1.25 to 2 * 1.25.
        let estimate = Estimate::from_runs(&[1.0; 3], &[2.0; 3], 0.01, 1.25).unwrap();
        assert!(
            (estimate.ratio_low - 1.6).abs() < 1e-9 && (estimate.ratio_high - 2.5).abs() < 1e-9,
            "{estimate:?}"
        );
    }
}
